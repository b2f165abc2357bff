"""The `comity node doctor` command, which prints diagnostic findings and the commands that fix them.

The checks are in `node/maintenance/doctor.py`.
"""

from __future__ import annotations

import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.invocation import VerbatimText, find_local_node_directory
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_output
from comity.node.clock import SystemClock

if TYPE_CHECKING:
    from comity.node.maintenance.doctor_findings import DoctorFinding

app = create_command_group()

_VERDICT_LABELS: Final = {
    "ok": "ok       ",
    "warning": "warning  ",
    "wrong": "ERROR    ",
    "not tried": "skipped  ",
}


@register_command(
    app, "doctor", "comity node doctor", "comity node doctor --home NODE_DIR --json", has_details=True
)
def doctor(at: CommonOptions) -> None:
    """Diagnose problems with a node and its directory, and suggest commands to fix them.

    This command does not change anything. If the node is not running, checks that require it are reported as
    skipped. Exits with status 1 if any check finds an error. Warnings alone do not affect the exit status.

    To list the checks that passed or were skipped, add --verbose.
    """
    from comity.node.maintenance.doctor import run_doctor
    from comity.node.node_dir.node_directory import find_node_directory

    home = find_node_directory(find_local_node_directory(at.home) or at.home, os.environ)
    findings = run_doctor(home, SystemClock(), os.environ)
    has_errors = any(finding.verdict == "wrong" for finding in findings)
    value = {
        "home": str(home.path),
        "sound": not has_errors,
        "checks": [asdict(finding) for finding in findings],
    }
    print_output(value, at.as_json, lambda out: _print_findings(out, findings))
    if has_errors:
        raise typer.Exit(NEGATIVE)


def _print_findings(out: Console, findings: list[DoctorFinding]) -> None:
    verdicts: list[str] = [finding.verdict for finding in findings]
    errors = format_count(verdicts.count("wrong"), "error")
    warnings = format_count(verdicts.count("warning"), "warning")
    out.print(f"{errors}, {warnings}, {verdicts.count('not tried')} skipped.")
    for finding in findings:
        print_line = out.print if finding.verdict in ("wrong", "warning") else out.print_details
        subject = f" {finding.about}:" if finding.about else ""
        print_line(f"{_VERDICT_LABELS[finding.verdict]}  {finding.check}:{subject} {finding.sentence}")
        if finding.command and finding.verdict != "ok":
            print_line(VerbatimText(f"             {finding.command}"))
