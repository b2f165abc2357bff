"""`comity node doctor`: runs the checks for each coalition, and merges their findings. The doctor changes nothing.

A finding says what is wrong with a node or its home, and which command repairs it.
This module orders the checks. They are in `doctor_home` (files and their contents), `doctor_machine`
(clock, port, disk, store, packages), `doctor_workers` (programs that run steps), `doctor_page` (the web page behind a
proxy) and `doctor_node` (answers of a running node). If a check needs something that is not sound, it is not tried, and
its finding says what it needs.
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
from comity.node.coalition.expiry_messages import ENDING_CHECKS, build_expiry_problem
from comity.node.coalition.memberships import find_coalition_problems, list_all_coalitions
from comity.node.maintenance import (
    doctor_machine,
    doctor_node,
    doctor_node_dir,
    doctor_web_ui,
    doctor_workers,
)
from comity.node.maintenance.doctor_findings import (
    CHECKS,
    Check,
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.restores import check_restore
from comity.node.messages.commands import add_coalition_option
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.expiry_dismissals import read_expiry_dismissals
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError

_OF_ONE_OUT: Final = ("coalition", "membership", "certificate", "store")
"""The checks that can say why a coalition is out."""


def run_doctor(home: NodeDirectory, clock: Clock, environment: Mapping[str, str]) -> list[DoctorFinding]:
    """Run every check that can be tried, for each coalition of a home. The findings are in the order of `CHECKS`."""
    coalitions: dict[NodeDirectory, CoalitionMembership] = {}
    out: dict[NodeDirectory, tuple[str, str]] = {}
    # The checks of the files say what is wrong with them.
    with suppress(ConfigError, OSError):
        coalitions, out = (
            (list_all_coalitions(home), find_coalition_problems(home))
            if home.has_multiple_coalitions
            else (coalitions, out)
        )
    if not coalitions:
        return _run_coalition_checks(home, clock, environment)
    listed = list(coalitions.values())
    names, parts = (
        {place: get_coalition_label(entry, listed) for place, entry in coalitions.items()},
        filter_active_coalitions(listed),
    )
    sound = [place for place, entry in coalitions.items() if entry in parts and place not in out]
    by_place = {
        place: _run_coalition_checks(place, clock, environment) for place in sound or [*coalitions][:1]
    }
    if len(parts) > 1:
        by_place = {
            place: [replace(f, command=add_coalition_option(f.command, names[place])) for f in findings]
            for place, findings in by_place.items()
        }
    merged = [
        finding
        if all(finding in others for others in by_place.values())
        else replace(finding, about=f"{finding.about} in {names[place]}".lstrip())
        for place, findings in by_place.items()
        for finding in findings
    ]
    for place, (_, problem) in out.items():
        merged += [
            replace(cause, about=f"in {names[place]}")
            for cause in _diagnose_unavailable_coalition(place, problem, clock)
        ]
    for place, belonging in coalitions.items():
        if belonging.part == "left" and belonging not in parts and not place.left.exists():
            text = (
                "This organization is not a member in the coalition's latest epoch. If that is expected,"
                " confirm it by running:"
            )
            leave = (
                f"comity coalition leave --immediately --coalition {quote_for_shell(names[place])} --home"
                f" {home.quoted_path}"
            )
            merged.append(build_warning_finding("membership", text, leave, about=f"in {names[place]}"))
    return sorted(dict.fromkeys(merged), key=lambda finding: CHECKS.index(finding.check))


def _diagnose_unavailable_coalition(home: NodeDirectory, problem: str, clock: Clock) -> list[DoctorFinding]:
    """The findings of a coalition that is out. The node has not opened its store, even if it runs."""
    examined = DoctorContext(home, clock, {}, entered=True)
    checks = (
        doctor_node_dir.check_settings,
        doctor_node_dir.check_keys,
        *doctor_node_dir.CHECKS_OF_COALITION,
        doctor_machine.check_store_file,
    )
    findings = [finding for check in checks for finding in check(examined)]
    reasons = [f for f in findings if f.check in _OF_ONE_OUT and f.verdict == "wrong"]
    text = (
        "The coalition is unavailable, so the steps that it governs will wait until you fix the problem and"
        f" restart the node: {problem}"
    )
    return [build_error_finding("coalition", text), *reasons]


def _run_coalition_checks(
    home: NodeDirectory, clock: Clock, environment: Mapping[str, str]
) -> list[DoctorFinding]:
    examined = DoctorContext(home, clock, environment)
    findings = [*doctor_node_dir.check_directory_access(examined)]
    if not examined.entered:
        return [
            *findings,
            *(
                build_skipped_finding(name, "Requires a node directory that the current user can read.")
                for name in CHECKS[1:]
            ),
        ]
    checks: tuple[Check, ...] = (
        # The other checks depend on whether the node runs.
        doctor_node.check_node_responds,
        *doctor_node_dir.CHECKS_OF_FILES,
        *doctor_node_dir.CHECKS_OF_COALITION,
        *doctor_machine.CHECKS,
        *doctor_workers.CHECKS,
        check_restore,
        doctor_web_ui.check_web_ui,
        doctor_web_ui.check_login_provider,
        *doctor_node.CHECKS,
        doctor_node_dir.check_wildcard_publishing,
    )
    findings += [finding for check in checks for finding in check(examined)]
    return sorted(_merge_health_problems(examined, findings), key=lambda finding: CHECKS.index(finding.check))


def _to_finding(problem: HealthProblem) -> DoctorFinding:
    """Convert a health problem to a finding, formatting an expiration notice as a complete sentence."""
    finding = DoctorFinding(**problem)
    if finding.check not in ENDING_CHECKS:
        return finding
    text = finding.sentence.removesuffix(".")
    return replace(finding, sentence=f"{text[:1].upper()}{text[1:]}.")


def _merge_health_problems(examined: DoctorContext, findings: list[DoctorFinding]) -> list[DoctorFinding]:
    """Add the problems of the node's health, unless a check has said more about them. Tokens need no running node."""
    problems: list[HealthProblem] = examined.answers.get("status", {}).get("problems", [])
    if not examined.is_responding:
        now, ignored = examined.clock.now(), read_expiry_dismissals(examined.home)
        due = (ending for ending in list_expiring_tokens(examined.home, "") if ending.is_due(now))
        problems = [
            build_expiry_problem(ending, now, examined.home) for ending in due if ending.id not in ignored
        ]
    explained = {finding.check for finding in findings if finding.verdict in ("warning", "wrong")}
    explained = (explained - set(ENDING_CHECKS)) | (explained & {"certificate"}) | {"coalition"}
    added = [_to_finding(problem) for problem in problems if problem["check"] not in explained]
    troubled = {finding.check for finding in added if finding.check in ENDING_CHECKS}
    return [*(f for f in findings if f.verdict != "ok" or f.check not in troubled), *added]
