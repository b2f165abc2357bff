"""Implements `comity node doctor`, which runs read-only checks for each coalition and merges the findings.

A finding says what is wrong with a node or its directory, and which command fixes it. A check is skipped if something
that it depends on is invalid, and its finding then names that dependency.

This module defines the order of the checks, which are implemented in these modules:

- `node/maintenance/doctor_node_dir.py`: files and their contents.
- `node/maintenance/doctor_machine.py`: clock, port, disk, store, and packages.
- `node/maintenance/doctor_workers.py`: processes that run steps.
- `node/maintenance/doctor_export_writers.py`: the workers that can write each export.
- `node/maintenance/doctor_releases.py`: members that a class's own releases leave out.
- `node/maintenance/doctor_web_ui.py`: the web UI behind a proxy.
- `node/maintenance/doctor_node.py`: responses from a running node.
- `node/maintenance/stored_data_findings.py`: inspections, and records that may no longer describe the stored data.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from comity.node.client.coalition_choice import (
    CoalitionMembership,
    filter_active_coalitions,
    get_coalition_label,
)
from comity.node.client.expiry_schemas import HealthProblem
from comity.node.clock import Clock
from comity.node.coalition.expiring_items import list_expiring_tokens
from comity.node.coalition.expiry_messages import EXPIRY_CHECKS, build_expiry_problem
from comity.node.coalition.memberships import find_coalition_problems, list_all_coalitions
from comity.node.maintenance import (
    doctor_machine,
    doctor_node,
    doctor_node_dir,
    doctor_web_ui,
    doctor_workers,
)
from comity.node.maintenance.doctor_export_writers import check_export_writers
from comity.node.maintenance.doctor_findings import (
    CHECKS,
    Check,
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.doctor_releases import check_narrower_releases
from comity.node.maintenance.restores import check_restore
from comity.node.maintenance.stored_data_findings import check_stored_data
from comity.node.messages.commands import add_coalition_option
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.expiry_dismissals import read_expiry_dismissals
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError

_AVAILABILITY_CHECKS: Final = ("coalition", "membership", "certificate", "store")
"""The checks that can explain why a coalition is unavailable."""


def run_doctor(home: NodeDirectory, clock: Clock, environment: Mapping[str, str]) -> list[DoctorFinding]:
    """Run every applicable check for each of a node's coalitions, and return the findings in `CHECKS` order."""
    coalitions: dict[NodeDirectory, CoalitionMembership] = {}
    unavailable: dict[NodeDirectory, tuple[str, str]] = {}
    # Ignore errors here, because the file checks will report them.
    with suppress(ConfigError, OSError):
        coalitions, unavailable = (
            (list_all_coalitions(home), find_coalition_problems(home))
            if home.has_multiple_coalitions
            else (coalitions, unavailable)
        )
    if not coalitions:
        return _run_coalition_checks(home, clock, environment)
    entries = list(coalitions.values())
    names = {
        coalition_home: get_coalition_label(entry, entries) for coalition_home, entry in coalitions.items()
    }
    active = filter_active_coalitions(entries)
    available = [
        coalition_home
        for coalition_home, entry in coalitions.items()
        if entry in active and coalition_home not in unavailable
    ]
    findings_by_home = {
        coalition_home: _run_coalition_checks(coalition_home, clock, environment)
        for coalition_home in available or [*coalitions][:1]
    }
    if len(active) > 1:
        findings_by_home = {
            coalition_home: [
                replace(f, command=add_coalition_option(f.command, names[coalition_home])) for f in findings
            ]
            for coalition_home, findings in findings_by_home.items()
        }
    merged = [
        finding
        if all(finding in others for others in findings_by_home.values())
        else replace(finding, about=f"{finding.about} in {names[coalition_home]}".lstrip())
        for coalition_home, findings in findings_by_home.items()
        for finding in findings
    ]
    for coalition_home, (_, problem) in unavailable.items():
        merged += [
            replace(cause, about=f"in {names[coalition_home]}")
            for cause in _diagnose_unavailable_coalition(coalition_home, problem, clock)
        ]
    for coalition_home, membership in coalitions.items():
        if membership.part == "left" and membership not in active and not coalition_home.left_marker.exists():
            text = (
                "This organization is not a member in the coalition's latest epoch. If that is expected,"
                " confirm it by running:"
            )
            leave_command = (
                f"comity coalition leave --immediately --coalition {quote_for_shell(names[coalition_home])}"
                f" --home {home.quoted_path}"
            )
            merged.append(
                build_warning_finding("membership", text, leave_command, about=f"in {names[coalition_home]}")
            )
    return sorted(dict.fromkeys(merged), key=lambda finding: CHECKS.index(finding.check))


def _diagnose_unavailable_coalition(home: NodeDirectory, problem: str, clock: Clock) -> list[DoctorFinding]:
    """Return the findings that explain why a coalition is unavailable.

    These checks read files directly, because even a running node hasn't opened the store of an unavailable coalition.
    """
    context = DoctorContext(home, clock, {}, is_home_readable=True)
    checks = (
        doctor_node_dir.check_settings,
        doctor_node_dir.check_keys,
        *doctor_node_dir.COALITION_CHECKS,
        doctor_machine.check_store_file,
    )
    findings = [finding for check in checks for finding in check(context)]
    reasons = [f for f in findings if f.check in _AVAILABILITY_CHECKS and f.verdict == "wrong"]
    text = (
        "The coalition is unavailable, so the steps that it governs will wait until you fix the problem and"
        f" restart the node: {problem}"
    )
    return [build_error_finding("coalition", text), *reasons]


def _run_coalition_checks(
    home: NodeDirectory, clock: Clock, environment: Mapping[str, str]
) -> list[DoctorFinding]:
    context = DoctorContext(home, clock, environment)
    findings = [*doctor_node_dir.check_directory_access(context)]
    if not context.is_home_readable:
        return [
            *findings,
            *(
                build_skipped_finding(name, "Requires a node directory that the current user can read.")
                for name in CHECKS[1:]
            ),
        ]
    checks: tuple[Check, ...] = (
        # This comes first, because the other checks depend on whether the node is running.
        doctor_node.check_node_responds,
        *doctor_node_dir.FILE_CHECKS,
        *doctor_node_dir.COALITION_CHECKS,
        *doctor_machine.CHECKS,
        *doctor_workers.CHECKS,
        check_export_writers,
        check_narrower_releases,
        check_restore,
        doctor_web_ui.check_web_ui,
        doctor_web_ui.check_login_provider,
        *doctor_node.CHECKS,
        check_stored_data,
        doctor_node_dir.check_wildcard_publishing,
    )
    findings += [finding for check in checks for finding in check(context)]
    return sorted(_merge_health_problems(context, findings), key=lambda finding: CHECKS.index(finding.check))


def _to_finding(problem: HealthProblem) -> DoctorFinding:
    """Convert a health problem to a finding, formatting an expiration notice as a complete sentence."""
    finding = DoctorFinding(**problem)
    if finding.check not in EXPIRY_CHECKS:
        return finding
    text = finding.sentence.removesuffix(".")
    return replace(finding, sentence=f"{text[:1].upper()}{text[1:]}.")


def _merge_health_problems(context: DoctorContext, findings: list[DoctorFinding]) -> list[DoctorFinding]:
    """Add the node's health problems to the findings, unless a check has already reported them in more detail.

    Expiring tokens are reported even if the node isn't running.
    """
    problems: list[HealthProblem] = context.responses.get("status", {}).get("problems", [])
    if not context.is_responding:
        now = context.clock.now()
        ignored = read_expiry_dismissals(context.home)
        due = (expiring for expiring in list_expiring_tokens(context.home, "") if expiring.is_due(now))
        problems = [
            build_expiry_problem(expiring, now, context.home)
            for expiring in due
            if expiring.id not in ignored
        ]
    reported_checks = {finding.check for finding in findings if finding.verdict in ("warning", "wrong")}
    reported_checks = (
        (reported_checks - set(EXPIRY_CHECKS)) | (reported_checks & {"certificate"}) | {"coalition"}
    )
    added = [_to_finding(problem) for problem in problems if problem["check"] not in reported_checks]
    failing_checks = {finding.check for finding in added if finding.check in EXPIRY_CHECKS}
    return [*(f for f in findings if f.verdict != "ok" or f.check not in failing_checks), *added]
