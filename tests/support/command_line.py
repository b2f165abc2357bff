"""Runs `comity` commands inside the test process, and validates command lines without running them."""

from __future__ import annotations

import functools
import json
import os
import shlex
import sys
from dataclasses import dataclass
from typing import Any

import typer.main
from typer.testing import CliRunner

from comity.libraries.os_utils import process_lock
from comity.node.cli.app import app
from comity.node.cli.terminal.commands import _USAGE_ERROR
from node_barrier import settle_other_threads


@dataclass(frozen=True)
class CommandResult:
    """The exit status and captured output of a command."""

    status: int
    output: str
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.output)


@functools.cache
def get_root_command() -> Any:
    """Return the CLI's command tree, which is cached because building it takes longer than most commands."""
    return typer.main.get_command(app)


def run_comity(*arguments: object, status: int | None = 0) -> CommandResult:
    """Run a `comity` command in this process, and assert that it exits with `status` unless `status` is `None`.

    Nodes in other threads settle before and after the command, so that no message is in flight at either point.
    """
    settle_other_threads()
    command = get_root_command()
    exit_code = None
    with CliRunner().isolation(env={"COMITY_HOME": None}) as (output, errors, _):
        try:
            command.main([str(argument) for argument in arguments], prog_name=command.name)
        except SystemExit as exc:
            exit_code = exc.code
        # Release the lock taken by `comity node start`, as the exit of a real process would.
        while arguments[:2] == ("node", "start") and process_lock._locked_descriptors:
            os.close(process_lock._locked_descriptors.pop())
        sys.stdout.flush()
        sys.stderr.flush()
        result = CommandResult(
            exit_code if isinstance(exit_code, int) else 1,
            output.getvalue().decode(),
            errors.getvalue().decode(),
        )
    settle_other_threads()
    assert status is None or result.status == status, (arguments, result)
    return result


PLACEHOLDERS = {
    "DAYS": "90",
    "HEX": "0" * 64,
    "MINUTES": "5",
    "N": "1",
    "TIER": "0",
}
"""Sample values for the numeric placeholders in example commands. Other placeholders are valid as plain strings."""


def find_usage_error(line: str) -> str:
    """Return the reason that `comity` would reject a command line, or an empty string if the line is valid."""
    program, *tokens = shlex.split(line)
    if program != "comity":
        return f"{line}: no command of comity"
    if tokens == ["--version"]:
        return ""
    command = get_root_command()
    while tokens and hasattr(command, "commands"):
        name = tokens.pop(0)
        if name not in command.commands:
            return f"{line}: there is no {name}"
        command = command.commands[name]
    if hasattr(command, "commands"):
        return f"{line}: a group of commands"
    arguments = [PLACEHOLDERS.get(word, word) for word in tokens]
    try:
        command.make_context(command.name, arguments)
    except _USAGE_ERROR as exc:
        return f"{line}: {exc}"
    return ""


def confirm_list_losses(home) -> None:
    """Confirm every removal from an opt-out list, as the operator of the node in the directory `home`."""
    command = ("policy", "confirm-list", "--home", home)
    for loss in run_comity(*command, "--json", status=None).json["unconfirmed"]:
        run_comity(*command, loss["asset"], loss["change"], status=0)
