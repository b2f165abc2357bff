"""Runs a temporary PostgreSQL server on a Unix socket, for tests that need a real database.

The server and its temporary directory are removed when the context exits.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PG_CTL_TIMEOUT_S = 60.0


def find_pg_ctl() -> str | None:
    """Return the path of `pg_ctl`, or `None` if it isn't installed.

    Debian doesn't put the server's programs on `PATH`, so its installation directory is searched too.
    """
    if configured_path := os.environ.get("COMITY_PG_CTL"):
        return configured_path
    debian_paths = sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    return str(debian_paths[-1]) if debian_paths else shutil.which("pg_ctl")


@contextmanager
def run_postgresql(zone: str, settings: str = "") -> Generator[str]:
    """Run a temporary PostgreSQL server in the time zone `zone`, and yield the URL of its database."""
    control = find_pg_ctl()
    if control is None:
        from system_tools import skip_or_fail_in_ci

        skip_or_fail_in_ci("no pg_ctl is on this machine: apt-get install postgresql")
    with tempfile.TemporaryDirectory(prefix="pg-") as folder:
        # PostgreSQL refuses to run as root.
        run_as: dict[str, Any] = {"user": "nobody", "extra_groups": []} if os.getuid() == 0 else {}
        if run_as:
            shutil.chown(folder, "nobody")

        def run_pg_ctl(*arguments: str) -> None:
            subprocess.run(
                [control, *arguments, "--pgdata", f"{folder}/data", "--silent"],
                **run_as,
                cwd=folder,
                env={"PATH": os.environ["PATH"], "LC_ALL": "C"},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                timeout=PG_CTL_TIMEOUT_S,
                check=True,
            )

        run_pg_ctl("init", "-o", "--username=comity --auth=trust --no-sync --encoding=UTF8")
        options = f"-k {folder} -c listen_addresses= -c fsync=off -c timezone={zone} {settings}"
        run_pg_ctl("start", "--wait", "--log", f"{folder}/log", "-o", options)
        try:
            yield f"postgresql+psycopg2://comity@/postgres?host={folder}"
        finally:
            run_pg_ctl("stop", "--mode", "immediate")
