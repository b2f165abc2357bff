"""Finds a step's node (`COMITY_HOME`, a worker's over TLS, or a local one), and reads the project's policy files.

An option names a home. Otherwise the environment names the node: `COMITY_HOME`, or for a worker `COMITY_NODE`,
`COMITY_TOKEN` and `COMITY_CA`. If neither does, somebody who develops the project gets a local node.
"""

from __future__ import annotations

import contextlib
import os
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Final, TypeAlias

from comity.node.client import NodeClient, WorkerAccess, read_worker_access
from comity.node.client.connections import HOME_VARIABLE, WORKER_TIMEOUT_S, WORKER_VARIABLES
from comity.node.client.local_node import (
    LAUNCHED_VARIABLE,
    LOCAL_VARIABLE,
    POLICY_FILE,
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
"""The longest file of a policy that a node reads."""
NO_NODE_MESSAGE: Final = (
    f"No node is configured. Set {HOME_VARIABLE} to your organization's node directory or, on a worker, set"
    f" the variables that `comity worker issue` prints. For local development, set {LOCAL_VARIABLE}=1 to"
    " start a local node."
)


def find_configured_node(home: Path | str | None = None) -> NodeLocation | None:
    """The node that an option names, else the environment; None if neither does.

    Raises:
        ConfigError: the environment names two nodes, or a worker's variables are not complete.
    """
    if home:
        return Path(home)
    access = read_worker_access()
    if access is not None:
        return access
    home_path = os.environ.get(HOME_VARIABLE, "")
    return Path(home_path) if home_path else None


def resolve_project_node(home: Path | str | None, code_dir: Path, *, notebook: bool) -> NodeLocation | None:
    """The node of the project in the folder `code`: a named node, or a local one. None if another node may be meant.

    Raises:
        ConfigError: as `find_configured_node`, or the home is no place on this machine.
    """
    location = find_configured_node(home) or (
        find_local_node_for_code(code_dir) if should_use_local_node(notebook=notebook) else None
    )
    if isinstance(location, WorkerAccess):
        # A wrong variable is reported now, and not by the first step.
        location.parse_address()
    return Path(parse_local_path("home", location)) if isinstance(location, Path) else location


def read_project_policies(code_dir: Path) -> list[ProjectPolicyFiles]:
    """The policies of the project with some code, as its files are now."""
    try:
        project = find_local_node_for_code(code_dir).project
        paths = sorted(project.glob(f"{RULES_FOLDER}/{POLICY_FILE}"))
        paths += sorted(project.glob(f"{RULES_FOLDER}/*/{POLICY_FILE}"))
    except OSError:
        return []
    return [_read_policy_files(project, path.relative_to(project)) for path in paths]


def _read_policy_files(project: Path, policy: Path) -> ProjectPolicyFiles:
    files, times = dict[str, str](), [0]

    def read_file(path: Path) -> str:
        with contextlib.suppress(OSError, ValueError):
            if (project / path).is_file() and (project / path).stat().st_size <= POLICY_FILE_BYTES_MAX:
                files[str(path)] = (project / path).read_bytes().decode()
                times.append(int((project / path).stat().st_mtime))
        return files.get(str(path), "")

    for name in _list_referenced_files(read_file(policy)):
        read_file(policy.parent / name)
    return ProjectPolicyFiles(str(policy), files, "".join(policy.parts[1:-1]), max(times))


@lru_cache(maxsize=8)
def _list_referenced_files(policy: str) -> tuple[str, ...]:
    """The files that the text of a policy names. If the text is malformed, the node says how."""
    try:
        values = tomllib.loads(policy.removeprefix("\ufeff"))
        roots = [str(entry["roots"]) for entry in values.get("recognises", ())]
    except (ValueError, TypeError, KeyError, RecursionError):
        return ()
    return str(values.get("rules") or "policy.cedar"), *roots


def should_use_local_node(*, notebook: bool = False) -> bool:
    """Whether a project whose options name no node gets a local node."""
    # An empty variable is usually one that could not be filled.
    is_configured = any(name in os.environ for name in (HOME_VARIABLE, *WORKER_VARIABLES))
    return not is_configured and is_development(os.environ, notebook=notebook)


def _explain_no_local_node() -> str:
    """Name the variable that keeps a local node from starting, if somebody has asked for one."""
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
    """A client of the node. A worker waits longer for an answer, because there is a network in between.

    Raises:
        ConfigError: no node is named, its token cannot be read, a worker's variable is not what it has to be, or a
            local node does not start.
    """
    if location is None:
        raise ConfigError(NO_NODE_MESSAGE + _explain_no_local_node())
    if isinstance(location, WorkerAccess):
        return NodeClient.from_worker_access(location, max(timeout_s, WORKER_TIMEOUT_S))
    if isinstance(location, LocalNode):
        location.start()
        location = location.home
    return NodeClient.from_directory(location, timeout_s=timeout_s)
