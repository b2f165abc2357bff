"""A loopback S3 server through which Clinic North delivers its data to the institute in the demo.

The server keeps objects in memory and accepts any access key. Each organization that uses the bucket receives its
address and keys as environment variables.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from comity.node.dev.lifeline import build_lifeline_command
from demo_main.accounts import Account
from demo_main.nodes import poll_until
from demo_main.processes import Supervisor

BUCKET: Final = "s3://for-the-institute/study"
READY_TIMEOUT_S: Final = 60.0


class ObjectStore:
    """The demo's S3 server and its bucket."""

    def __init__(self, port: int = 0) -> None:
        self._port = port
        self.variables: Mapping[str, str] = {
            "STUDY_BUCKET": BUCKET,
            "STUDY_STORE": f"http://127.0.0.1:{port}",
            "STUDY_KEY": "study",
            "STUDY_SECRET": "no-secret-in-a-demo",
        }

    def start(self, supervisor: Supervisor, account: Account, place: Path) -> None:
        """Start the S3 server without waiting for it. `create_bucket` waits until the server responds."""
        argv = build_lifeline_command(
            sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self._port)
        )
        log = place / "object-store.log"
        supervisor.start("the object store", argv, account, {"PATH": "/usr/bin:/bin"}, place, log)

    def create_bucket(self) -> None:
        """Create the bucket as soon as the server responds.

        Raises:
            `DemoError`: if the server does not respond in time.
        """

        def try_create() -> bool:
            try:
                self._open_filesystem().makedirs(BUCKET, exist_ok=True)
            except OSError:
                return False
            return True

        poll_until(try_create, READY_TIMEOUT_S, "the object store")

    def contains_version(self, name: str, data: bytes) -> bool:
        """Check whether any version of the file `name` in the bucket contains exactly `data`.

        All versions are compared, because a version is named after its salted digest, which cannot be computed from the
        bytes alone.
        """
        filesystem = self._open_filesystem()
        folder = f"{BUCKET}/{name}.versions/"
        # If the first version is uploaded during the search, s3fs lists the folder itself.
        versions = (path for path in filesystem.find(folder) if not path.rstrip("/").endswith(".versions"))
        return any(filesystem.cat_file(path) == data for path in versions)

    def _open_filesystem(self) -> Any:
        import s3fs

        variables = self.variables
        options: dict[str, Any] = {"key": variables["STUDY_KEY"], "secret": variables["STUDY_SECRET"]}
        return s3fs.S3FileSystem(endpoint_url=variables["STUDY_STORE"], use_listings_cache=False, **options)
