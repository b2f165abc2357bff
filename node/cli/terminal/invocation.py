"""Tracks the running CLI command and the node directory that it uses.

This state is used to add `--home` or `--coalition` to suggested commands, to fall back to the local development node,
to query a remote node, and to warn about unavailable coalitions.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from comity.node.client.local_node import find_latest_local_node
from comity.node.messages.commands import (
    COMMANDS_NEEDING_COALITION,
    COMMANDS_NEEDING_HOME,
    READ_ONLY_COMMANDS,
    add_option_to_commands,
    find_command,
)
from comity.protocol.errors import ComityError, ConfigError

if TYPE_CHECKING:
    from comity.node.cli.terminal.remote_node import RemoteNode
    from comity.node.client.coalition_choice import CoalitionMembership
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.node_dir.node_directory import NodeDirectory
    from comity.node.signing.context import SigningContext

REMOTE_COMMANDS: Final = frozenset({"lineage export", "lineage show", "policy review", "waiting", "why"})
"""The commands that work with a read-only token. `node/api/viewer_routes.py` lists the routes that they call."""
_NODE_DIRECTORY_COMMANDS: Final = (READ_ONLY_COMMANDS | COMMANDS_NEEDING_HOME) - REMOTE_COMMANDS
_LOCAL_NODE_COMMANDS: Final = READ_ONLY_COMMANDS | {"config check", "node stop", "page"}
"""The commands that fall back to the project's local node. None of them signs a record or changes a node's files."""
_SELF_REPORTING_COMMANDS: Final = frozenset(
    {"coalition join", "config check", "node doctor", "node start", "node status"}
)
"""The commands that report unavailable coalitions themselves, and so need no additional warning."""


@dataclass(slots=True)
class RunningCommand:
    """The state of the current CLI invocation.

    Attributes:
        names: the possible names of the running command. A name can have one or two words, so both readings are stored,
            such as `node` and `node status`.
        home: the node directory that the command uses, once it has been resolved.
        remote: the node that the command queries with a read-only token, if any. `home` is then on that node's machine.
        warned: the unavailable coalitions that the user has already been warned about.
        is_brief: whether the command prints text and has a `--verbose` option, which the user didn't pass.
    """

    names: frozenset[str] = frozenset()
    home: NodeDirectory | None = None
    is_local: bool = False
    remote: RemoteNode | None = None
    warned: set[str] = field(default_factory=set[str])
    is_brief: bool = False

    @property
    def is_read_only(self) -> bool:
        return not self.names.isdisjoint(READ_ONLY_COMMANDS)


class VerbatimText(str):
    """A line of output that must be printed unchanged, because it contains user-supplied text.

    In other lines, the CLI adds `--home` or `--coalition` to any suggested `comity` commands.
    """

    __slots__ = ()


_RUNNING: Final[ContextVar[RunningCommand | None]] = ContextVar("running", default=None)


def set_running_command(argv: Sequence[str]) -> None:
    _RUNNING.set(RunningCommand(frozenset({" ".join(argv[:1]), " ".join(argv[:2])})))


def get_running_command() -> RunningCommand:
    return _RUNNING.get() or RunningCommand()


def add_command_options(text: str) -> str:
    """Add `--home` or `--coalition` to the `comity` commands suggested in a line of output, where needed.

    This lets the user run the commands exactly as printed. A line is left unchanged if it is marked as `VerbatimText`,
    or if it is a comment from a policy's rules.
    """
    if isinstance(text, VerbatimText) or "comity " not in text or text.lstrip().startswith(("//", "#")):
        return text
    running_command = get_running_command()
    if running_command.is_local and (home := running_command.home) is not None:
        return add_option_to_commands(text, COMMANDS_NEEDING_HOME, "--home", lambda: str(home.path))
    return add_option_to_commands(
        text, COMMANDS_NEEDING_COALITION, "--coalition", lambda: _get_coalition_argument(running_command.home)
    )


def format_remote_note(text: str) -> str:
    """Return the note to append to a line that suggests a command which the user's read-only token can't run."""
    command = get_running_command()
    # A remote review already explains that the operator publishes the policy.
    if command.remote is None or "policy review" in command.names or isinstance(text, VerbatimText):
        return ""
    if not (name := find_command(text, _NODE_DIRECTORY_COMMANDS)):
        return ""
    # A shell comment keeps a bare command valid when the rest of the line is copied.
    return f" (`comity {name}` needs the node directory.)" if "`" in text else "  # needs the node directory"


def _get_coalition_argument(home: NodeDirectory | None) -> str:
    """Return the `--coalition` value to include in suggested commands.

    The result is the placeholder `NAME` if no coalition has been chosen, or an empty string if the option is not
    needed.
    """
    from comity.node.client.coalition_choice import filter_active_coalitions, get_coalition_label
    from comity.node.node_dir.node_directory import find_node_directory

    with suppress(ComityError, OSError, RuntimeError):
        directory = home or find_node_directory(None, os.environ)
        if get_running_command().remote is not None or directory.has_multiple_coalitions:
            by_directory = list_all_coalitions(directory)
            memberships = list(by_directory.values())
            current = (
                by_directory.get(directory)
                if home is not None and directory.selection_error is None
                else None
            )
            active = filter_active_coalitions(memberships)
            if current is None:
                return "NAME" if len(active) > 1 else ""
            return "" if active == [current] else get_coalition_label(current, memberships)
    return ""


def find_local_node_directory(explicit_home: Path | None) -> Path | None:
    """Return the directory of the current project's local development node, or `None` if it should not be used.

    The local node is used only if all of the following are true:

    - The running command is one of `_LOCAL_NODE_COMMANDS`.
    - The user didn't specify a node directory.
    - The default node directory hasn't been initialized.
    """
    from comity.node.node_dir.node_directory import HOME_VARIABLE, find_node_directory

    is_explicit = explicit_home is not None or HOME_VARIABLE in os.environ
    if (
        is_explicit
        or get_running_command().names.isdisjoint(_LOCAL_NODE_COMMANDS)
        or find_node_directory(None, os.environ).config.exists()
    ):
        return None

    node = find_latest_local_node(Path.cwd())
    return node.home if node is not None else None


def has_worker_environment() -> bool:
    """Check whether the environment points to a node's worker port."""
    # The constant for this name is in a module that loads `ssl`, which many commands don't need.
    return bool(os.environ.get("COMITY_NODE"))


def connect_to_remote_node(explicit_home: Path | None) -> RemoteNode | None:
    """Return the node in `COMITY_NODE` if the running command should query it, or `None` to use a node directory.

    `--home` and an existing `COMITY_HOME` take precedence over a read-only token, but the default directory and the
    project's local node don't. A token for steps is ignored if there is any node directory to use.

    Raises:
        `ConfigError`: if the variables are invalid, or if the token is for steps and there is no node directory.
        `NodeError`: if the node doesn't respond, or rejects the token.
    """
    running_command = get_running_command()
    if explicit_home is not None or running_command.names.isdisjoint(REMOTE_COMMANDS):
        return None
    if running_command.home is not None or not has_worker_environment():
        # Once the command has a `home`, an earlier call has already made the choice.
        return running_command.remote
    from comity.node.cli.terminal.remote_node import RemoteNode
    from comity.node.client import NodeClient, NotFoundError, RoleForbiddenError, read_worker_access
    from comity.node.client.connections import READ_ONLY_MARKER, TOKEN_VARIABLE
    from comity.node.node_dir.node_directory import HOME_VARIABLE, find_node_directory

    has_directory = find_node_directory(None, os.environ).config.exists()
    if READ_ONLY_MARKER in os.environ.get(TOKEN_VARIABLE, ""):
        is_local = has_directory and HOME_VARIABLE in os.environ
    else:
        is_local = has_directory or find_local_node_directory(None) is not None
    if is_local or (access := read_worker_access()) is None:
        return None
    try:
        return RemoteNode(NodeClient.from_worker_access(access))
    except (NotFoundError, RoleForbiddenError) as exc:
        raise ConfigError(
            "This command needs a read-only token, but COMITY_TOKEN is a token for steps or agents. Run the"
            " command on the node's machine, or use the variables that the node's operator gets from:",
            command="comity worker issue NAME --read",
        ) from exc


def read_own_member(signing: SigningContext) -> str:
    """Return the domain of the organization that runs the command's node, which may be remote."""
    remote = get_running_command().remote
    return signing.read_config().member if remote is None else remote.member


def list_all_coalitions(home: NodeDirectory) -> dict[NodeDirectory, CoalitionMembership]:
    """Return every coalition of the command's node, which may be remote."""
    if (remote := get_running_command().remote) is not None:
        return remote.memberships
    from comity.node.coalition import memberships

    return memberships.list_all_coalitions(home)


def find_coalition_problems(home: NodeDirectory) -> dict[NodeDirectory, tuple[str, str]]:
    """Return the name and problem of each unavailable coalition of the command's node, which may be remote."""
    if (remote := get_running_command().remote) is not None:
        return remote.problems
    from comity.node.coalition import memberships

    return memberships.find_coalition_problems(home)


def list_active_coalition_files(home: NodeDirectory) -> list[CoalitionFile]:
    """Return the readable files of the active coalitions of the command's node, which may be remote."""
    from comity.node.client.coalition_choice import filter_active_coalitions
    from comity.node.coalition.memberships import list_active_memberships

    if (remote := get_running_command().remote) is None:
        return [membership.file for membership in list_active_memberships(home)]
    active = filter_active_coalitions(list(remote.memberships.values()))
    return [file for path, file in remote.coalition_files.items() if remote.memberships.get(path) in active]


def collect_coalition_warnings(home: NodeDirectory) -> list[str]:
    """Return a warning for each unavailable coalition that the running command has not warned about yet."""
    running_command = get_running_command()
    may_have_several = running_command.remote is not None or home.has_multiple_coalitions
    if not may_have_several or not running_command.names.isdisjoint(_SELF_REPORTING_COMMANDS):
        return []
    new = {
        name: problem
        for name, problem in find_coalition_problems(home).values()
        if name not in running_command.warned
    }
    running_command.warned.update(new)
    effect = (
        "its records are missing from the results"
        if running_command.is_read_only
        else "this command does not apply to it"
    )
    return [f"Coalition {name} is unavailable, so {effect}: {problem}" for name, problem in new.items()]
