"""Defines the CLI's exit statuses, and converts errors to a message and an exit status."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn

import typer

from comity.node.cli.terminal import invocation
from comity.node.cli.terminal.output import print_json
from comity.node.client.problems import RequestRefusedError
from comity.node.messages.escaping import escape_invisible
from comity.protocol.errors import (
    ComityError,
    ConfigError,
    DecodeError,
    DeviceError,
    StoreError,
    VerificationError,
)

OK: Final = 0
NEGATIVE: Final = 1
"""The request was refused, or the result of a check is negative."""
USAGE: Final = 2
"""An option, file, or setting is invalid."""
UNREACHABLE: Final = 3
"""The node is not responding."""
UNMET: Final = 4
"""An audit report is authentic, but one of its required summary checks fails."""
DEFERRED: Final = 75
"""The decision is still pending. In `sysexits.h`, 75 means a temporary failure."""
INTERRUPTED: Final = 130
EXIT_STATUS_MEANINGS: Final = {
    OK: ("success", ""),
    NEGATIVE: (
        "request refused or check failed",
        (
            "A record was not found, a step would not be allowed to run, a bundle failed verification, a"
            " fingerprint does not match, a draft is missing a signature, the `--until` condition was not"
            " met in time, or `comity node doctor` found an error."
        ),
    ),
    USAGE: (
        "invalid option, file, or setting",
        (
            "A file is missing or corrupted, a token is invalid, a package is not installed, or a disk is"
            " not writable."
        ),
    ),
    UNREACHABLE: (
        "node unreachable",
        (
            "The node is stopped or timed out. The hardware token or signing command that provides the"
            " organization key is unavailable, failed, or timed out. For `comity launch`, the Dagster"
            " webserver is not responding."
        ),
    ),
    UNMET: (
        "authentic report with a failed summary check",
        "`comity verify` found that an audit report doesn't prove enforcement or a complete history.",
    ),
    DEFERRED: (
        "decision pending",
        (
            "A `comity exec` step was deferred or could not reach a quorum, `comity pool` is still missing"
            " a site's response, or the run started by `comity launch --wait` did not finish in time."
        ),
    ),
    INTERRUPTED: ("interrupted", "The command was interrupted with Ctrl-C."),
}
"""The meaning of each exit status, with examples for the manual."""
EXIT_STATUS_HELP: Final = "[bold]Exit status:[/bold] {}.".format(
    "; ".join(f"{status} {EXIT_STATUS_MEANINGS[status][0]}" for status in (OK, NEGATIVE, USAGE, UNREACHABLE))
)


@contextmanager
def prefix_errors_with_path(file: Path) -> Generator[None]:
    """Prefix the message of any `ConfigError` raised in the `with` block with the path `file`."""
    try:
        yield
    except ConfigError as exc:
        if str(exc).startswith(str(file)):
            raise
        problem = str(exc).removesuffix(f" {exc.command}") if exc.command else str(exc)
        raise ConfigError(f"{file}: {problem}", command=exc.command) from exc


def flush_and_confirm(question: str) -> bool:
    """Ask the user a yes/no question, first discarding earlier keystrokes so that they can't count as the answer."""
    with suppress(ImportError, OSError, ValueError):
        import termios

        with suppress(termios.error):
            termios.tcflush(sys.stdin.fileno(), termios.TCIFLUSH)
    return typer.confirm(question)


def require_confirmation(question: str, *, flush_input: bool = False) -> None:
    """Ask the user a yes/no question, and exit with status 1 unless the answer is yes."""
    if not (flush_and_confirm if flush_input else typer.confirm)(question):
        raise typer.Exit(NEGATIVE)


def exit_with_error(exc: ComityError, *, as_json: bool) -> NoReturn:
    """Print an error to stderr and exit with the matching status. With `as_json`, also print it to stdout as JSON."""
    code, message, hint = describe_error(exc)
    message = invocation.add_command_options(message)
    hint = invocation.add_command_options(hint)
    if as_json:
        print_json({"error": {"code": code, "message": message, "hint": hint}})
    lines = message.split("\n") if exc.of_lines else [message]
    if isinstance(exc, ConfigError) and exc.command:
        problem = str(exc).removesuffix(f" {exc.command}")
        lines = [invocation.add_command_options(problem), f"  {invocation.add_command_options(exc.command)}"]
    text = "\n".join(map(escape_invisible, lines))
    sys.stderr.write(f"comity: {text}\n" + (f"  {escape_invisible(hint)}\n" if hint else ""))
    raise typer.Exit(get_exit_status(exc))


def describe_error(exc: ComityError) -> tuple[str, str, str]:
    """Return an error's code, message, and hint."""
    from comity.node.client import NodeError

    if isinstance(exc, NodeError | RequestRefusedError):
        return exc.code, exc.message, exc.hint
    if isinstance(exc, VerificationError):
        return exc.reason, str(exc), ""
    codes: dict[type[ComityError], str] = {
        ConfigError: "config_wrong",
        DecodeError: "unreadable",
        DeviceError: "key_unreachable",
        StoreError: "store_failed",
    }
    return next((code for kind, code in codes.items() if isinstance(exc, kind)), "failed"), str(exc), ""


def get_exit_status(exc: ComityError) -> int:
    from comity.node.client import (
        InvalidRequestError,
        InvalidTokenError,
        NodeCertificateError,
        NodeUnreachableError,
        RoleForbiddenError,
    )
    from comity.node.client.coalition_choice import AMBIGUOUS_COALITION_CODE, UNKNOWN_COALITION_CODE
    from comity.node.client.node_errors import NodeOutdatedError
    from comity.node.launching.dagster_webserver import OrchestratorUnreachableError

    if isinstance(exc, NodeOutdatedError):
        return USAGE
    if isinstance(exc, NodeUnreachableError | OrchestratorUnreachableError | DeviceError):
        return UNREACHABLE
    if isinstance(
        exc, ConfigError | StoreError | InvalidTokenError | NodeCertificateError | RoleForbiddenError
    ):
        return USAGE
    if isinstance(exc, InvalidRequestError) and exc.code == InvalidRequestError.default_code:
        return USAGE
    if describe_error(exc)[0] in (AMBIGUOUS_COALITION_CODE, UNKNOWN_COALITION_CODE):
        return USAGE
    return NEGATIVE
