"""The `comity exec` command, which runs another program as a governed step.

This module parses the options and the intent file, prints the result, and sets the exit status. The `steps/exec`
package runs the program and enforces the permit. `comity exec` needs no orchestrator, but produces the same decisions
and lineage as an orchestrated step.
"""

from __future__ import annotations

import base64
import sys
import uuid
from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE, UNREACHABLE, USAGE
from comity.node.cli.terminal.formatting import format_reason, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    TicketOption,
    declare_argument,
    declare_number_option,
    declare_option,
    load_signing_context,
)
from comity.node.cli.terminal.output import print_json, print_to_stderr, print_warnings
from comity.node.messages.escaping import escape_invisible
from comity.node.messages.trust_commands import format_trust_command
from comity.protocol.errors import ConfigError
from comity.protocol.limits import RECORD_BYTES_MAX

app = create_command_group()

if TYPE_CHECKING:
    from comity.node.client.responses import ReasonEntry
    from comity.node.client.version_responses import ExecReport
    from comity.protocol.serialization.toml_document import TomlDocument

INTENT_BYTES_MAX: Final = 262_144
"""The size limit for an intent file, which allows for several hundred lines."""
ENTRY_POINT_GROUP: Final = "comity.process"
REQUIRED_PACKAGES: Final = frozenset({"pandas", "pyarrow"})
"""The packages needed to read output tables. The `tables` extra installs them."""

ProcessRunner: TypeAlias = Callable[["TomlDocument", Callable[[str], None]], "ExecReport"]
"""A function that runs a governed process and returns its report. It takes the intent file and a callback that displays
what the process is waiting for.
"""

_EXIT_STATUS_HELP: Final = (
    f"[bold]Exit status:[/bold] If Comity does not start your command, it exits with status {NEGATIVE} if the"
    f" step was refused, {USAGE} if an option, file, or setting is invalid, {UNREACHABLE} if the node is"
    f" unreachable, or {DEFERRED} if the decision is still pending."
)
_OUTPUT_LABELS: Final = {
    "promoted": "committed",
    "kept_apart": "stored in isolation",
    "not_made": "not written",
    "not_recorded": "not recorded",
    "unanswered": "not confirmed by the node",
    "not_in_place": "recorded, but could not be moved into place",
}
"""Display labels for output states. States that are not listed are printed unchanged."""


@register_command(
    app,
    "exec",
    "comity exec --intent release.toml -- Rscript release.R",
    "comity exec --intent release.toml --wait 600 --json -- ./release.sh all",
    statuses=_EXIT_STATUS_HELP,
)
def exec_process(
    at: CommonOptions,
    command: Annotated[
        list[str], declare_argument("COMMAND", "The command to run, followed by its arguments.")
    ],
    intent: Annotated[
        Path,
        declare_option(
            "FILE",
            "Intent file that declares the outputs, inputs, and purpose. See docs/python.md#run-any-command.",
            "--intent",
        ),
    ],
    wait: Annotated[
        int,
        declare_number_option(
            0,
            7 * 24 * 3_600,
            "Maximum time to wait for a deferred decision or a quorum.",
            metavar="SECONDS",
        ),
    ] = 0,
    run: Annotated[
        str,
        declare_option(
            "ID",
            "ID of a deferred run to resume under its existing intent. By default, a new run is started.",
        ),
    ] = "",
    credential: RunCredentialOption = "",
    ticket: TicketOption = None,
) -> None:
    """Run a command under a permit, and record lineage for its outputs.

    Declare your command's outputs, inputs, and purpose in the file that you pass to --intent. Comity obtains
    a permit, verifies the inputs, and records that the step is starting. It then runs your command.

    Your command receives the path of each input and output in an environment variable named
    `COMITY_INPUT_<NAME>` or `COMITY_OUTPUT_<NAME>`. The COMITY_PERMITTED variable contains JSON that
    describes what each output may contain.

    If your command exits with status 0, Comity applies the permit to each output. By default, it removes any
    data that the permit does not allow from a table. It then commits the output, which replaces the previous
    version, and stores the signed records alongside it. An output that still does not comply with the permit
    is discarded, and the reason is recorded. If your command exits with any other status, no outputs are
    committed.

    Comity forwards signals to your command, and writes its own messages to stderr. With --json, Comity prints
    a JSON report to stdout and redirects your command's output to stderr.

    Once your command has run, `comity exec` exits with your command's exit status. If a signal terminated
    your command, the status is 128 plus the signal number. If your command succeeded but Comity could not
    commit one of its outputs, the status is 1, or 75 if the outputs need a new decision that is still
    pending.
    """
    document = _read_intent_file(intent, command, wait, run, credential, ticket, at)
    run_process = _load_process_runner()
    _warn_if_purpose_unknown(document.values)
    report = run_process(document, print_to_stderr)
    if at.as_json:
        print_json(report)
    else:
        _print_exec_report(report)
    if status := _compute_exit_status(report):
        raise typer.Exit(status)


def _read_intent_file(
    intent: Path,
    command: list[str],
    wait: int,
    run: str,
    credential: str,
    ticket: Path | None,
    at: CommonOptions,
) -> TomlDocument:
    """Read the intent file for `comity exec`, and merge in the values from the command line.

    The file must not set a value that the command line supplies, even one that comes from an option's default. The
    exception is `credential`, for which the command line overrides the file.
    """
    from comity.node.client import read_worker_access
    from comity.node.node_dir.private_files import read_file, read_toml

    document = read_toml(intent, INTENT_BYTES_MAX)
    # A worker has no node directory. Its environment variables are read later, when the node is contacted.
    signing = at.load_signing_context() if at.home is not None or read_worker_access() is None else None
    if signing is not None:
        signing.require_node_directory()
    options = {
        "home": str(signing.home.path) if signing is not None else "",
        "folder": str(intent.resolve().parent),
        "run": run or uuid.uuid4().hex,
        "command": command,
        "wait_s": wait,
        "quiet_output": at.as_json,
    }
    if ticket is not None:
        options["ticket"] = base64.b64encode(read_file(ticket, RECORD_BYTES_MAX)[0]).decode("ascii")
    if credential:
        options["credential"] = (
            signing.resolve_record_id(credential, "credential") if signing is not None else credential
        )
    repeated = sorted(options.keys() & document.values.keys() - {"credential"})
    if repeated:
        raise document.build_error(
            (repeated[0],), "this value is set on the command line, so remove it from the intent file"
        )
    return replace(document, values=document.values | options)


def _warn_if_purpose_unknown(values: Mapping[str, Any]) -> None:
    """Warn if no rule mentions the intent's purpose, before the command starts waiting for a decision."""
    from comity.node.signing.known_names import list_requested_purpose_warnings

    purpose = values.get("purpose")
    if isinstance(purpose, str) and values["home"]:
        print_warnings(
            list_requested_purpose_warnings(load_signing_context(Path(values["home"])), purpose), strict=False
        )


def _load_process_runner() -> ProcessRunner:
    from importlib.metadata import entry_points

    entries = list(entry_points(group=ENTRY_POINT_GROUP))
    require_tables_extra(has_entry_point=bool(entries))
    run_process: ProcessRunner = entries[0].load()
    return run_process


def require_tables_extra(*, has_entry_point: bool = True) -> None:
    """Raise `ConfigError`, with the installation command, unless the packages that read tables are installed."""
    missing = sorted(name for name in REQUIRED_PACKAGES if find_spec(name) is None)
    if not has_entry_point or missing:
        missing_name = missing[0] if missing else "Comity's file storage support"
        raise ConfigError(
            f"This command requires the `tables` extra, but {missing_name} is not installed. Install the extra from"
            " the same source as Comity:",
            command="pip install '/path/to/comity[tables]'",
        )


_SUCCESSFUL_OUTPUT_STATES: Final = frozenset({"promoted", "kept_apart", "taken_away", "ungoverned"})
"""The output states that count as success."""


def _was_blocked(report: ExecReport) -> bool:
    """Check whether Comity blocked the program that `comity exec` was asked to run.

    A program is blocked in either of these cases:

    - Comity refused to start it.
    - It ran, but Comity blocked all of its outputs because an output column was a copy of an input column.
    """
    return report["status"] is None or report["outcome"] in ("refuse", "defer", "held")


def _compute_exit_status(report: ExecReport) -> int:
    if _was_blocked(report):
        return DEFERRED if report["outcome"] in ("defer", "held") else NEGATIVE
    if report["status"]:
        return int(report["status"])
    results = [output["became"] for output in report["outputs"].values()]
    return 0 if _SUCCESSFUL_OUTPUT_STATES.issuperset(results) else NEGATIVE


def _print_votes(report: ExecReport) -> None:
    # A sole member's vote would only repeat the outcome.
    if len(report["votes"]) > 1:
        for member, vote in report["votes"].items():
            print_to_stderr(f"  vote from {member}: {vote}")


def _print_exec_report(report: ExecReport) -> None:
    """Print the result of `comity exec` to stderr, because stdout belongs to the user's command."""
    intent = f" (intent {shorten_id(report['intent'])})" if report["intent"] else ""
    if _was_blocked(report):
        if report["status"] is not None:
            print_to_stderr(f"Nothing was committed. Outcome: {report['outcome']}{intent}")
        elif report["outcome"] == "refuse" and report["permit"]:
            print_to_stderr(
                "The command was not started. It was permitted, but this machine refused it, so the"
                f" permit was not used{intent}."
            )
        else:
            print_to_stderr(f"The command was not started. Outcome: {report['outcome']}{intent}")
        for cause in report["causes"]:
            _print_cause(cause)
        for need in report["needs"]:
            print_to_stderr(f"  needs {format_reason(need)}")
        for command in _list_trust_commands(report):
            print_to_stderr(f"  To allow the lower tier, the input's owner can run: {command}")
        _print_votes(report)
        if any(need["code"] in ("tier", "fresh") for need in report["needs"]):
            print_to_stderr(f"  To see the evidence checks, run: comity why {report['intent'][:16]}")
        if report["outcome"] in ("defer", "held"):
            print_to_stderr(f"  To resume under the same intent, add: --run {report['run']}")
    elif report["status"]:
        print_to_stderr(
            f"Nothing was committed, because the command exited with status {report['status']}{intent}."
        )
    else:
        _print_output_results(report, intent)


def _print_cause(cause: ReasonEntry) -> None:
    text = format_reason(cause)
    # Only this cause includes a policy entry to paste. Any other line break is untrusted, and stays escaped.
    first, *others = text.split("\n") if cause["code"] == "export_unplaced" else [text]
    print_to_stderr(f"  because {first}")
    sys.stderr.writelines(f"{escape_invisible(line)}\n" for line in others)


def _list_trust_commands(report: ExecReport) -> list[str]:
    """Return the commands that allow the outputs of a deferred step to have a lower trust tier than its inputs."""
    slopes = (cause["parameters"] for cause in report["causes"] if cause["code"] == "trust_slope")
    return sorted({format_trust_command(str(slope["asset"]), int(slope["tier_to"])) for slope in slopes})


def _print_output_results(report: ExecReport, intent: str) -> None:

    for name, output in report["outputs"].items():
        state_label = _OUTPUT_LABELS.get(output["became"], output["became"])
        record = f" (record {shorten_id(output['actuation'])})" if output["actuation"] else ""
        if output["became"] == "taken_away":
            print_to_stderr(
                f"{name}: dry run verified and discarded{record}; {output['file']} is unchanged{intent}"
            )
        else:
            print_to_stderr(f"{name}: {state_label}{record}, {output['file']}{intent}")
        for change in output["changes"]:
            print_to_stderr(f"  {change}")
        for cause in output["causes"]:
            _print_cause(cause)
