"""Locates the node that a step should use, and reads the project's policy files.

An explicit option specifies a node directory. Otherwise, the node comes from the environment: `COMITY_HOME` or, for a
worker that connects over TLS, `COMITY_NODE`, `COMITY_TOKEN`, and `COMITY_CA`. If neither is set, a local node is used
during development.
"""

from __future__ import annotations

import contextlib
import os
import stat
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Final, TypeAlias

from comity.node.client import NodeClient, WorkerAccess, read_worker_access
from comity.node.client.connections import (
    HOME_VARIABLE,
    WORKER_TIMEOUT_S,
    WORKER_VARIABLES,
    resolve_outage_wait,
)
from comity.node.client.local_node import (
    LAUNCHED_VARIABLE,
    LOCAL_VARIABLE,
    POLICY_FILE,
    ROOT_MARKERS,
    RULES_FOLDER,
    LocalNode,
    find_local_node_for_code,
    is_development,
)
from comity.node.client.node_client import TIMEOUT_S
from comity.node.client.step_schemas import ProjectPolicyFiles
from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.local_paths import parse_local_path

NodeLocation: TypeAlias = Path | WorkerAccess | LocalNode

POLICY_FILE_BYTES_MAX: Final = 1_048_576
"""The size of the largest policy file that a node reads."""
NO_NODE_MESSAGE: Final = (
    f"No node is configured. Set {HOME_VARIABLE} to your organization's node directory or, on a worker, set"
    f" the variables that `comity worker issue` prints. For local development, set {LOCAL_VARIABLE}=1 to"
    " start a local node."
)


def find_configured_node(home: Path | str | None = None) -> NodeLocation | None:
    """Return the node that `home` specifies, or else the node in the environment, or `None` if there is neither.

    Raises:
        `ConfigError`: if the environment specifies two nodes, or a worker's variables are incomplete.
    """
    if home:
        return Path(home)
    access = read_worker_access()
    if access is not None:
        return access
    home_path = os.environ.get(HOME_VARIABLE, "")
    return Path(home_path) if home_path else None


def resolve_project_node(home: Path | str | None, code_dir: Path, *, notebook: bool) -> NodeLocation | None:
    """Return the node for the project in `code_dir`: the configured node, or else a local development node.

    A local node is used only if `should_use_local_node` allows it. If neither kind of node applies, the result is
    `None`.

    Raises:
        `ConfigError`: if `find_configured_node` fails, or the node directory isn't a local path.
    """
    location = find_configured_node(home) or (
        find_local_node_for_code(code_dir) if should_use_local_node(notebook=notebook) else None
    )
    if isinstance(location, WorkerAccess):
        # Report an invalid variable now instead of at the first step.
        location.parse_address()
        resolve_outage_wait()
    return Path(parse_local_path("home", location)) if isinstance(location, Path) else location


def read_project_policies(code_dir: Path) -> list[ProjectPolicyFiles]:
    """Read the current policy files of the project that contains `code_dir`."""
    try:
        project = find_policy_project(code_dir)
        paths = sorted(project.glob(f"{RULES_FOLDER}/{POLICY_FILE}"))
        paths += sorted(project.glob(f"{RULES_FOLDER}/*/{POLICY_FILE}"))
    except OSError:
        return []
    return [_read_policy_files(project, path.relative_to(project)) for path in paths]


def find_policy_project(code_dir: Path) -> Path:
    """Return the directory whose `comity` folder has the policy for the code in `code_dir`."""
    node = find_local_node_for_code(code_dir)
    project = node.project
    has_root = any(
        (folder / name).exists() for folder in (project, *project.parents) for name in ROOT_MARKERS
    )
    if node.ruled or has_root or any(project.glob(f"{RULES_FOLDER}/*/{POLICY_FILE}")):
        return project

    # Nothing marks the project's root, as in a deployed copy. Stop at a directory that unrelated projects may share.
    owner = project.stat().st_uid
    home = Path(os.path.expanduser("~")).resolve()  # noqa: PTH111 - `Path.home` raises if the user has none
    for folder in project.parents[:-1]:
        status = folder.stat()
        if home.is_relative_to(folder) or status.st_uid != owner or status.st_mode & stat.S_IWOTH:
            break
        if (folder / RULES_FOLDER / POLICY_FILE).is_file():
            return folder
    return project


def _read_policy_files(project: Path, policy: Path) -> ProjectPolicyFiles:
    from comity.protocol.serialization.text_decoding import decode_text

    files = dict[str, str]()
    times = [0]

    def read_file(path: Path) -> str:
        with contextlib.suppress(OSError, ValueError, ConfigError):
            if (project / path).is_file() and (project / path).stat().st_size <= POLICY_FILE_BYTES_MAX:
                files[str(path)] = decode_text((project / path).read_bytes(), str(path))
                times.append(int((project / path).stat().st_mtime))
        return files.get(str(path), "")

    for name in _list_referenced_files(read_file(policy)):
        read_file(policy.parent / name)
    return ProjectPolicyFiles(str(policy), files, "".join(policy.parts[1:-1]), max(times))


@lru_cache(maxsize=8)
def _list_referenced_files(policy: str) -> tuple[str, ...]:
    """Return the rule and roots files that the text of a `policy.toml` refers to.

    Return nothing if the text is malformed. The node reports that error.
    """
    try:
        values = tomllib.loads(policy)
        roots = [str(entry["roots"]) for entry in values.get("recognises", ())]
    except (ValueError, TypeError, KeyError, RecursionError):
        return ()
    return str(values.get("rules") or "policy.cedar"), *roots


def should_use_local_node(*, notebook: bool = False) -> bool:
    """Check whether to use a local node for a project whose options don't specify a node."""
    # An empty variable counts as set, because it usually means that the value couldn't be filled in.
    is_configured = any(name in os.environ for name in (HOME_VARIABLE, *WORKER_VARIABLES))
    return not is_configured and is_development(os.environ, notebook=notebook)


def _explain_no_local_node() -> str:
    """Return a sentence that says which environment variable prevents a local node from starting.

    The result is empty if the user didn't request a local node, or if no variable prevents it from starting.
    """
    if os.environ.get(LOCAL_VARIABLE) != "1":
        return ""
    set_variables = [name for name in (HOME_VARIABLE, *WORKER_VARIABLES) if name in os.environ]
    set_variables += [LAUNCHED_VARIABLE] if os.environ.get(LAUNCHED_VARIABLE) else []
    return (
        f" In this environment, no local node is started, because {set_variables[0]} is set."
        if set_variables
        else ""
    )


def create_node_client(location: NodeLocation | None, timeout_s: float = TIMEOUT_S) -> NodeClient:
    """Create a client for a node, starting the node first if it is a local node.

    A worker gets a longer timeout, because it connects over the network.

    Raises:
        `ConfigError`: if no node is configured, its token can't be read, a worker variable is invalid, or a local node
            fails to start.
    """
    if location is None:
        raise ConfigError(NO_NODE_MESSAGE + _explain_no_local_node())
    if isinstance(location, WorkerAccess):
        return NodeClient.from_worker_access(location, max(timeout_s, WORKER_TIMEOUT_S))
    if isinstance(location, LocalNode):
        location.start()
        location = location.home
    return NodeClient.from_directory(location, timeout_s=timeout_s)
