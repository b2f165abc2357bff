"""Tracks the running CLI command and the node directory that it uses.

This state is used to add `--home` or `--coalition` to suggested commands, to fall back to the local development node,
and to warn about unavailable coalitions.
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
)
from comity.protocol.errors import ComityError

if TYPE_CHECKING:
    from comity.node.node_dir.node_directory import NodeDirectory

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
        warned: the unavailable coalitions that the user has already been warned about.
    """

    names: frozenset[str] = frozenset()
    home: NodeDirectory | None = None
    is_local: bool = False
    warned: set[str] = field(default_factory=set[str])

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


def _get_coalition_argument(home: NodeDirectory | None) -> str:
    """Return the `--coalition` value to include in suggested commands.

    The result is the placeholder `NAME` if no coalition has been chosen, or an empty string if the option is not
    needed.
    """
    from comity.node.client.coalition_choice import filter_active_coalitions, get_coalition_label
    from comity.node.node_dir.node_directory import find_node_directory

    with suppress(ComityError, OSError, RuntimeError):
        directory = home or find_node_directory(None, os.environ)
        if directory.has_multiple_coalitions:
            from comity.node.coalition.memberships import list_all_coalitions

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

    - The running command is read-only.
    - The user didn't specify a node directory.
    - The default node directory hasn't been initialized.
    """
    from comity.node.node_dir.node_directory import HOME_VARIABLE, find_node_directory

    is_explicit = explicit_home is not None or HOME_VARIABLE in os.environ
    if (
        is_explicit
        or not get_running_command().is_read_only
        or find_node_directory(None, os.environ).config.exists()
    ):
        return None

    node = find_latest_local_node(Path.cwd())
    return node.home if node is not None else None


def collect_coalition_warnings(home: NodeDirectory) -> list[str]:
    """Return a warning for each unavailable coalition that the running command has not warned about yet."""
    running_command = get_running_command()
    if not home.has_multiple_coalitions or not running_command.names.isdisjoint(_SELF_REPORTING_COMMANDS):
        return []
    from comity.node.coalition.memberships import find_coalition_problems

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
