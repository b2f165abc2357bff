"""Finds a project's rules and state folder, and starts its developer's node (`COMITY_LOCAL`), a coalition of one.

A missing node never starts one. There has to be a sign of development: `dagster dev`, a notebook, or
`COMITY_LOCAL=1`. In a cluster only that variable counts, and a container that Dagster has launched never starts one.
The program that founds the coalition and runs the node is `comity.node.local_node`.

Each project has a folder of its own in the user's state folder, because a project may be read-only and keys must not
get into images. The folder has a home for the project without rules, and one for the project with rules.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from comity.protocol.errors import ConfigError

LOCAL_VARIABLE: Final = "COMITY_LOCAL"
"""Environment variable: set to 1 to start a local development node when no other node is configured."""
DEV_VARIABLE: Final = "DAGSTER_IS_DEV_CLI"
"""`dagster dev` sets it for all its processes."""
LAUNCHED_VARIABLE: Final = "DAGSTER_RUN_JOB_NAME"
"""Dagster's launchers and executors set it in the containers that they start."""
CLUSTER_VARIABLES: Final = ("KUBERNETES_SERVICE_HOST", "ECS_CONTAINER_METADATA_URI_V4")
"""Kubernetes and ECS set them in every container, also in a developer's workspace."""
RULES_FOLDER: Final = "comity"
POLICY_FILE: Final = "policy.toml"
"""The file in the rules folder by which a project has rules."""
LOCAL_ENVIRONMENT: Final = "preview/local"
EXTERNAL_DOMAIN: Final = "outside.local.test"
"""The domain of assets that a project only reads. No policy of a local node covers it."""
START_TIMEOUT_S: Final = 60.0
"""Until the node answers. It needs about two seconds on a machine that does nothing else."""
POLL_INTERVAL_S: Final = 0.05
LOG_BYTES_MAX: Final = 1_048_576
_PROJECT_FILE: Final = ".comity-local"
"""The file beside the homes that names the project."""
_ACTIVE_DIGEST_FILE: Final = "rules.sha256"
_REPORT_BYTES_MAX: Final = 65_536
_NEEDS_REVIEW: Final = re.compile(rb'(?m)^(?:(?!//).)*@needs\s*\(\s*"[^"]*\b(?:code_review|voucher)\b')


@dataclass(frozen=True, slots=True)
class LocalNode:
    """The local node of a project, whose folder has the rules in `comity/`, or could have them.

    Unless it is `ruled`, everything is in audit mode.
    """

    project: Path
    ruled: bool

    @property
    def state_dir(self) -> Path:
        """The folder of the project in the user's state folder."""
        return get_state_root() / hashlib.sha256(os.fsencode(self.project)).hexdigest()[:12]

    @property
    def home(self) -> Path:
        return self.state_dir / ("preview" if self.ruled else "observed")

    @property
    def data_dir(self) -> Path:
        """The data that the project makes under its rules."""
        return self.state_dir / "data"

    @property
    def log_path(self) -> Path:
        return self.state_dir / "node.log"

    @property
    def rules_dir(self) -> Path:
        return self.project / RULES_FOLDER

    @property
    def samples_dir(self) -> Path:
        """The made-up rows that stand for partners' assets."""
        return self.rules_dir / "samples"

    def format_startup_message(self) -> str:
        """The sentences for the log of the step that starts the node."""
        if self.ruled:
            return (
                f"Starting a local node with the rules in {self.rules_dir}. This is a preview, and its data is"
                f" stored in {self.data_dir}"
            )
        return (
            "Starting a local node. The project has no rules yet, so steps run unchanged and the node only"
            f" observes them. To create your first rules, run: comity policy template {self.rules_dir}"
        )

    def format_skipped_rules_notice(self) -> str:
        """The sentence for the step that starts the node or brings new rules into force, if a rule needs a review."""
        with contextlib.suppress(OSError, ConfigError):
            is_new = self.ruled and (
                self.read_active_digest() != self.compute_rules_digest() or not is_listening(self.home)
            )
            if is_new and any(
                _NEEDS_REVIEW.search(path.read_bytes()) for path in self.rules_dir.glob("*.cedar")
            ):
                return (
                    "The local node skips rules that require a code review or a voucher. Those rules still"
                    " apply in production."
                )
        return ""

    def compute_rules_digest(self) -> str:
        """The digest of the files with the rules. A change of it brings the rules into force anew.

        Raises:
            ConfigError: a file cannot be read.
        """
        digest = hashlib.sha256()
        if self.ruled:
            try:
                files = (file for file in self.rules_dir.iterdir() if file.suffix in (".toml", ".cedar"))
                for path in sorted(files):
                    digest.update(f"{path.name}\0{hashlib.sha256(path.read_bytes()).hexdigest()}\0".encode())
            except OSError as exc:
                raise ConfigError(f"Cannot read {exc.filename}: {exc.strerror}.") from exc
        return digest.hexdigest()

    def read_active_digest(self) -> str:
        """The digest of the rules by which the node decides; empty before it has any."""
        try:
            return (self.home / _ACTIVE_DIGEST_FILE).read_text()
        except OSError:
            return ""

    def save_active_digest(self, digest: str) -> None:
        (self.home / _ACTIVE_DIGEST_FILE).write_text(digest)

    def start(self) -> None:
        """Have the node run under the rules that the project has now. It may run already.

        Raises:
            ConfigError: the rules have an error, which is named with its file and line; or the node does not start.
        """
        if self.read_active_digest() != self.compute_rules_digest() or not is_listening(self.home):
            self._spawn_if_needed("start")
        # `find_latest_local_node` looks at the time.
        (self.home / _ACTIVE_DIGEST_FILE).touch()

    def resume(self) -> None:
        """Have the node run under the rules that it has, for work that has begun and for questions.

        Raises:
            ConfigError: the node does not start.
        """
        if not is_listening(self.home):
            self._spawn_if_needed("resume")

    def _spawn_if_needed(self, action: str) -> None:
        try:
            self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _acquire_start_lock(self.state_dir / "start.lock", self.log_path) as lock:
                # Another process may have started it meanwhile.
                if not is_listening(self.home) or (
                    action == "start" and self.read_active_digest() != self.compute_rules_digest()
                ):
                    # Under the lock: the program of another process must not find this file empty.
                    (self.state_dir / _PROJECT_FILE).write_text(str(self.project))
                    self._spawn(action, lock)
        except OSError as exc:
            raise ConfigError(f"Cannot start the local node in {self.state_dir}: {exc}") from exc

    def _spawn(self, action: str, lock: int) -> None:
        """Run `comity.node.local_node`, and wait until it reports that the node answers, or an error."""
        if self.log_path.exists() and self.log_path.stat().st_size > LOG_BYTES_MAX:
            self.log_path.unlink()
        argv = (sys.executable, "-P", "-m", "comity.node.local_node", action, str(self.home), str(lock))
        with (
            self.log_path.open("ab") as log,
            # It leaves the node to a child of its own, and ends at once.
            subprocess.Popen(  # noqa: S603  the words are ours
                argv,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=self.state_dir,
                env={name: value for name, value in os.environ.items() if not name.startswith("COMITY_")},
                # Neither Ctrl-C nor the end of this process ends the node.
                start_new_session=True,
                # If this process is killed, the other ones wait until the program has done its work.
                pass_fds=(lock,),
            ) as process,
        ):
            if process.stdout is None or not select.select([process.stdout], [], [], START_TIMEOUT_S)[0]:
                os.killpg(process.pid, signal.SIGKILL)
                raise ConfigError(
                    f"The local node did not start within {START_TIMEOUT_S:g} s. Check its log: {self.log_path}"
                )
            line = process.stdout.readline(_REPORT_BYTES_MAX)
        if not line:
            raise ConfigError(f"The local node failed to start. Check its log: {self.log_path}")
        report = json.loads(line)
        if "error" in report:
            raise ConfigError(str(report["error"]))


def is_listening(home: Path) -> bool:
    """Whether a node listens on the socket of a home."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(str(home / "node.sock"))
        except BlockingIOError:
            # Its queue is full.
            return True
        except OSError:
            return False
    return True


@contextlib.contextmanager
def _acquire_start_lock(path: Path, log: Path) -> Generator[int, None, None]:
    """Hold the lock of those who start the node. Yields its file descriptor."""
    # Every command imports this module, and Windows has no fcntl.
    import fcntl

    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline = time.monotonic() + 2 * START_TIMEOUT_S
        while True:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise ConfigError(
                        f"Timed out after {2 * START_TIMEOUT_S:g} s waiting for another process to start the local"
                        f" node. Check its log: {log}"
                    ) from None
                time.sleep(POLL_INTERVAL_S)
        yield descriptor
    finally:
        os.close(descriptor)


# Which project, and whether there may be a node


def is_development(environment: Mapping[str, str], *, notebook: bool = False) -> bool:
    """Whether a local node may start: with `COMITY_LOCAL=1`, or outside clusters under `dagster dev` or in a notebook.

    It never may in a container that Dagster has launched.
    """
    in_cluster = any(map(environment.get, CLUSTER_VARIABLES))
    is_hinted = bool(environment.get(DEV_VARIABLE) or notebook) and not in_cluster
    return (is_hinted or environment.get(LOCAL_VARIABLE) == "1") and not environment.get(LAUNCHED_VARIABLE)


def find_local_node_for_code(code: Path) -> LocalNode:
    """The local node of a project, by the folder of its code.

    The rules are beside the code, or in a folder above it, up to the root of the repository or of the Python project.
    """
    code = code.resolve()
    ancestors = [code, *code.parents]
    root_markers = (".git", "pyproject.toml")
    roots = (i for marker in root_markers for i, folder in enumerate(ancestors) if (folder / marker).exists())
    # Folders further up may belong to somebody else.
    root = next(roots, 1 if (code / "__init__.py").is_file() else 0)
    for folder in ancestors[: root + 1]:
        if (folder / RULES_FOLDER / POLICY_FILE).is_file():
            return LocalNode(folder, ruled=True)
    return LocalNode(ancestors[root], ruled=False)


def find_local_node_by_directory(home: Path) -> LocalNode | None:
    """The local node with this home; None if the home is that of another node."""
    try:
        project = Path((home.parent / _PROJECT_FILE).read_text())
    except (OSError, ValueError):
        return None
    return next((n for n in (LocalNode(project, True), LocalNode(project, False)) if n.home == home), None)


def find_latest_local_node(folder: Path) -> LocalNode | None:
    """The local node that was used last, of the project that a folder is in. None if that project has none."""
    folder = folder.resolve()
    current = find_local_node_for_code(folder)
    candidates: list[tuple[int, float, LocalNode]] = []
    with contextlib.suppress(ConfigError, OSError):
        for marker in get_state_root().glob(f"*/*/{_ACTIVE_DIGEST_FILE}"):
            node = find_local_node_by_directory(marker.parent)
            if node is None:
                continue
            # Code may lie below the root of a repository, and have its rules there.
            is_below = (folder / ".git").exists() and node.project.is_relative_to(folder)
            has_other_rules = current.ruled and node.project != current.project
            contains_folder = folder.is_relative_to(node.project) and not has_other_rules
            if contains_folder or (is_below and not current.ruled):
                candidates.append(
                    (len(node.project.parts) if contains_folder else 0, marker.stat().st_mtime, node)
                )
    return max(candidates, key=lambda candidate: candidate[:2])[2] if candidates else None


def get_state_root() -> Path:
    """The folder of all local nodes of this user.

    Raises:
        ConfigError: the user has no home directory.
    """
    xdg_state_home = os.environ.get("XDG_STATE_HOME", "")
    try:
        return (
            Path(xdg_state_home if Path(xdg_state_home).is_absolute() else Path.home() / ".local" / "state")
            / "comity"
        )
    except RuntimeError as exc:
        raise ConfigError(
            f"Cannot find a directory for the local node's state. Set HOME or XDG_STATE_HOME. Details: {exc}"
        ) from exc
