"""Finds a project's rules and state directory, and starts its local development node (`COMITY_LOCAL`).

A local node is the only member of its coalition. It is never started merely because no node is configured. There must
also be an indication of development: `dagster dev`, a notebook, or `COMITY_LOCAL=1`. In a cluster, only
`COMITY_LOCAL=1` counts. A container launched by Dagster never starts a local node. The program that creates the
coalition and runs the node is `comity.node.local_node`.

A project's state is stored outside the project, under the user's state directory, because the project may be read-only
and keys must not end up in container images. The state includes two node directories. One is used while the project has
no rules, and the other once it has rules.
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
"""The variable that `dagster dev` sets in all of its processes."""
LAUNCHED_VARIABLE: Final = "DAGSTER_RUN_JOB_NAME"
"""The variable that Dagster's launchers and executors set in the containers that they start."""
CLUSTER_VARIABLES: Final = ("KUBERNETES_SERVICE_HOST", "ECS_CONTAINER_METADATA_URI_V4")
"""The variables that Kubernetes and ECS set in every container, including a developer's workspace."""
ROOT_MARKERS: Final = (".git", "pyproject.toml")
"""The names that mark a project's root directory, in order of precedence."""
RULES_FOLDER: Final = "comity"
POLICY_FILE: Final = "policy.toml"
"""A project has rules if its rules folder contains this file."""
PUBLISHED_PROJECT_FILE: Final = "published-project.txt"
"""The file in a node directory that contains the path of the project whose policy was last published."""
LOCAL_ENVIRONMENT: Final = "preview/local"
EXTERNAL_DOMAIN: Final = "outside.local.test"
"""The domain of assets that a project only reads. A local node's policies never cover this domain."""
START_TIMEOUT_S: Final = 60.0
"""How long to wait for the node to respond after starting it. Startup takes about two seconds on an idle machine."""
POLL_INTERVAL_S: Final = 0.05
LOG_BYTES_MAX: Final = 1_048_576
_PROJECT_FILE: Final = ".comity-local"
"""The file next to the node directories that contains the project's path."""
_ACTIVE_DIGEST_FILE: Final = "rules.sha256"
_REPORT_BYTES_MAX: Final = 65_536
_NEEDS_REVIEW: Final = re.compile(rb'(?m)^(?:(?!//).)*@needs\s*\(\s*"[^"]*\b(?:code_review|voucher)\b')


@dataclass(frozen=True, slots=True)
class LocalNode:
    """The local development node for one project.

    `project` is the project's directory. The project's rules, if any, are in its `comity/` subdirectory. `ruled` says
    whether the project has rules. If it doesn't, all assets are in audit mode.
    """

    project: Path
    ruled: bool

    @property
    def state_dir(self) -> Path:
        """The project's own directory under the user's state directory."""
        return get_state_root() / hashlib.sha256(os.fsencode(self.project)).hexdigest()[:12]

    @property
    def home(self) -> Path:
        return self.state_dir / ("preview" if self.ruled else "observed")

    @property
    def data_dir(self) -> Path:
        """The directory for the data that the project writes when the local node is enforcing the project's rules."""
        return self.state_dir / "data"

    @property
    def log_path(self) -> Path:
        return self.state_dir / "node.log"

    @property
    def rules_dir(self) -> Path:
        return self.project / RULES_FOLDER

    @property
    def samples_dir(self) -> Path:
        """The directory of sample rows that stand in for partners' assets."""
        return self.rules_dir / "samples"

    def format_startup_message(self) -> str:
        """Return the message that a step logs when it starts the local node."""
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
        """Return a notice that the local node skips rules that require a code review or a voucher.

        The result is an empty string unless both of these are true:

        - The project has such a rule.
        - The node is about to start, or is about to load changed rules.
        """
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
        """Hash the project's `.toml` and `.cedar` rule files. The node reloads the rules when this digest changes.

        Raises:
            `ConfigError`: if a file cannot be read.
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
        """Return the digest of the rules that the node has loaded, or an empty string if it has not loaded any yet."""
        try:
            return (self.home / _ACTIVE_DIGEST_FILE).read_text()
        except OSError:
            return ""

    def save_active_digest(self, digest: str) -> None:
        (self.home / _ACTIVE_DIGEST_FILE).write_text(digest)

    def start(self) -> None:
        """Ensure that the node is running with the project's current rules, starting it if necessary.

        Raises:
            `ConfigError`: if the rules contain an error (reported with its file and line), or if the node fails to
                start.
        """
        if self.read_active_digest() != self.compute_rules_digest() or not is_listening(self.home):
            self._spawn_if_needed("start")
        # `find_latest_local_node` uses this file's modification time.
        (self.home / _ACTIVE_DIGEST_FILE).touch()

    def resume(self) -> None:
        """Ensure that the node is running with the rules that it last loaded, even if the rule files have changed.

        Use this method for queries and for work that is already in progress.

        Raises:
            `ConfigError`: if the node fails to start.
        """
        if not is_listening(self.home):
            self._spawn_if_needed("resume")

    def _spawn_if_needed(self, action: str) -> None:
        try:
            self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _acquire_start_lock(self.state_dir / "start.lock", self.log_path) as lock:
                # Another process may have started the node while this one waited for the lock.
                if not is_listening(self.home) or (
                    action == "start" and self.read_active_digest() != self.compute_rules_digest()
                ):
                    # Write while holding the lock, so that a node spawned by another process never finds this file
                    # empty.
                    (self.state_dir / _PROJECT_FILE).write_text(str(self.project))
                    self._spawn(action, lock)
        except OSError as exc:
            raise ConfigError(f"Cannot start the local node in {self.state_dir}: {exc}") from exc

    def _spawn(self, action: str, lock: int) -> None:
        """Run `comity.node.local_node` in a subprocess, and wait until it reports success or an error."""
        if self.log_path.exists() and self.log_path.stat().st_size > LOG_BYTES_MAX:
            self.log_path.unlink()
        argv = (sys.executable, "-P", "-m", "comity.node.local_node", action, str(self.home), str(lock))
        with (
            self.log_path.open("ab") as log,
            # The subprocess runs the node in a child of its own and exits immediately.
            subprocess.Popen(  # noqa: S603  the arguments are not user input
                argv,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=self.state_dir,
                env={name: value for name, value in os.environ.items() if not name.startswith("COMITY_")},
                # Keep the node running after Ctrl-C and after this process exits.
                start_new_session=True,
                # Pass on the lock, so that if this process is killed, other processes still wait for startup to finish.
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
    """Check whether a node is listening on the Unix socket in the node directory `home`."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(str(home / "node.sock"))
        except BlockingIOError:
            # The node is listening, but its listen queue is full.
            return True
        except OSError:
            return False
    return True


@contextlib.contextmanager
def _acquire_start_lock(path: Path, log: Path) -> Generator[int]:
    """Acquire the file lock that serializes starting the local node, and yield its file descriptor."""
    # Imported lazily, because every command imports this module and Windows has no `fcntl`.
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


# Finding the project, and deciding whether a local node may start


def is_development(environment: Mapping[str, str], *, notebook: bool = False) -> bool:
    """Check whether the process is in a development environment, in which a local node may be started.

    This is the case if `COMITY_LOCAL=1` is set, or if the process runs under `dagster dev` or in a notebook outside a
    cluster. It is never the case in a container launched by Dagster.
    """
    in_cluster = any(map(environment.get, CLUSTER_VARIABLES))
    is_hinted = bool(environment.get(DEV_VARIABLE) or notebook) and not in_cluster
    return (is_hinted or environment.get(LOCAL_VARIABLE) == "1") and not environment.get(LAUNCHED_VARIABLE)


def find_local_node_for_code(code: Path) -> LocalNode:
    """Return the local node of the project whose source code is in the directory `code`.

    Rules are searched for in that directory and its parents, up to the root of the repository or Python project.
    """
    code = code.resolve()
    ancestors = [code, *code.parents]
    roots = (i for marker in ROOT_MARKERS for i, folder in enumerate(ancestors) if (folder / marker).exists())
    # Stop at the project root, because directories above it may belong to someone else.
    root = next(roots, 1 if (code / "__init__.py").is_file() else 0)
    for folder in ancestors[: root + 1]:
        if (folder / RULES_FOLDER / POLICY_FILE).is_file():
            return LocalNode(folder, ruled=True)
    return LocalNode(ancestors[root], ruled=False)


def find_local_node_by_directory(home: Path) -> LocalNode | None:
    """Return the local node whose node directory is `home`, or `None` if `home` does not belong to a local node."""
    try:
        project = Path((home.parent / _PROJECT_FILE).read_text())
    except (OSError, ValueError):
        return None
    return next((n for n in (LocalNode(project, True), LocalNode(project, False)) if n.home == home), None)


def find_latest_local_node(folder: Path) -> LocalNode | None:
    """Return the most recently used local node of the project that contains `folder`, or `None` if there is none."""
    folder = folder.resolve()
    current = find_local_node_for_code(folder)
    candidates: list[tuple[int, float, LocalNode]] = []
    with contextlib.suppress(ConfigError, OSError):
        for marker in get_state_root().glob(f"*/*/{_ACTIVE_DIGEST_FILE}"):
            node = find_local_node_by_directory(marker.parent)
            if node is None:
                continue
            # The code and its rules may be in a subdirectory of the repository root.
            is_below = (folder / ".git").exists() and node.project.is_relative_to(folder)
            has_other_rules = current.ruled and node.project != current.project
            contains_folder = folder.is_relative_to(node.project) and not has_other_rules
            if contains_folder or (is_below and not current.ruled):
                candidates.append(
                    (len(node.project.parts) if contains_folder else 0, marker.stat().st_mtime, node)
                )
    return max(candidates, key=lambda candidate: candidate[:2])[2] if candidates else None


def get_state_root() -> Path:
    """Return the directory that contains the state of all of this user's local nodes.

    Raises:
        `ConfigError`: if the user has no home directory.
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
