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

from comity.node.client.coalition_choice import CoalitionMembership, label, present
from comity.node.client.expiry_schemas import HealthProblem
from comity.node.clock import Clock
from comity.node.coalition.expiring_items import token_endings
from comity.node.coalition.expiry_messages import ENDING_CHECKS, ending_problem
from comity.node.coalition.memberships import coalition_problems, home_coalitions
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
    not_tried,
    warning,
    wrong,
)
from comity.node.maintenance.restores import restore_findings
from comity.node.messages.commands import for_coalition
from comity.node.messages.escaping import word
from comity.node.node_dir.expiry_dismissals import let_end
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError

_OF_ONE_OUT: Final = ("coalition", "membership", "certificate", "store")
"""The checks that can say why a coalition is out."""


def examine(home: NodeDirectory, clock: Clock, environment: Mapping[str, str]) -> list[DoctorFinding]:
    """Run every check that can be tried, for each coalition of a home. The findings are in the order of `CHECKS`."""
    coalitions: dict[NodeDirectory, CoalitionMembership] = {}
    out: dict[NodeDirectory, tuple[str, str]] = {}
    # The checks of the files say what is wrong with them.
    with suppress(ConfigError, OSError):
        coalitions, out = (
            (home_coalitions(home), coalition_problems(home)) if home.has_several else (coalitions, out)
        )
    if not coalitions:
        return _examine(home, clock, environment)
    listed = list(coalitions.values())
    names, parts = {place: label(entry, listed) for place, entry in coalitions.items()}, present(listed)
    sound = [place for place, entry in coalitions.items() if entry in parts and place not in out]
    by_place = {place: _examine(place, clock, environment) for place in sound or [*coalitions][:1]}
    if len(parts) > 1:
        by_place = {
            place: [replace(f, command=for_coalition(f.command, names[place])) for f in findings]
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
        merged += [replace(cause, about=f"in {names[place]}") for cause in _why_out(place, problem, clock)]
    for place, belonging in coalitions.items():
        if belonging.part == "left" and belonging not in parts and not place.left.exists():
            text = (
                "This organization is not a member in the coalition's latest epoch. If that is expected,"
                " confirm it by running:"
            )
            leave = (
                f"comity coalition leave --immediately --coalition {word(names[place])} --home {home.word}"
            )
            merged.append(warning("membership", text, leave, about=f"in {names[place]}"))
    return sorted(dict.fromkeys(merged), key=lambda finding: CHECKS.index(finding.check))


def _why_out(home: NodeDirectory, problem: str, clock: Clock) -> list[DoctorFinding]:
    """The findings of a coalition that is out. The node has not opened its store, even if it runs."""
    examined = DoctorContext(home, clock, {}, entered=True)
    checks = (
        doctor_node_dir.settings,
        doctor_node_dir.keys,
        *doctor_node_dir.CHECKS_OF_COALITION,
        doctor_machine.store,
    )
    findings = [finding for check in checks for finding in check(examined)]
    reasons = [f for f in findings if f.check in _OF_ONE_OUT and f.verdict == "wrong"]
    text = (
        "The coalition is unavailable, so the steps that it governs will wait until you fix the problem and"
        f" restart the node: {problem}"
    )
    return [wrong("coalition", text), *reasons]


def _examine(home: NodeDirectory, clock: Clock, environment: Mapping[str, str]) -> list[DoctorFinding]:
    examined = DoctorContext(home, clock, environment)
    findings = [*doctor_node_dir.home(examined)]
    if not examined.entered:
        return [
            *findings,
            *(
                not_tried(name, "Requires a node directory that the current user can read.")
                for name in CHECKS[1:]
            ),
        ]
    checks: tuple[Check, ...] = (
        # The other checks depend on whether the node runs.
        doctor_node.answering,
        *doctor_node_dir.CHECKS_OF_FILES,
        *doctor_node_dir.CHECKS_OF_COALITION,
        *doctor_machine.CHECKS,
        *doctor_workers.CHECKS,
        restore_findings,
        doctor_web_ui.page,
        doctor_web_ui.login,
        *doctor_node.CHECKS,
        doctor_node_dir.published,
    )
    findings += [finding for check in checks for finding in check(examined)]
    return sorted(_with_health(examined, findings), key=lambda finding: CHECKS.index(finding.check))


def _to_finding(problem: HealthProblem) -> DoctorFinding:
    """Convert a health problem to a finding, formatting an expiration notice as a complete sentence."""
    finding = DoctorFinding(**problem)
    if finding.check not in ENDING_CHECKS:
        return finding
    text = finding.sentence.removesuffix(".")
    return replace(finding, sentence=f"{text[:1].upper()}{text[1:]}.")


def _with_health(examined: DoctorContext, findings: list[DoctorFinding]) -> list[DoctorFinding]:
    """Add the problems of the node's health, unless a check has said more about them. Tokens need no running node."""
    problems: list[HealthProblem] = examined.answers.get("status", {}).get("problems", [])
    if not examined.runs:
        now, ignored = examined.clock.now(), let_end(examined.home)
        due = (ending for ending in token_endings(examined.home, "") if ending.is_due(now))
        problems = [ending_problem(ending, now, examined.home) for ending in due if ending.id not in ignored]
    explained = {finding.check for finding in findings if finding.verdict in ("warning", "wrong")}
    explained = (explained - set(ENDING_CHECKS)) | (explained & {"certificate"}) | {"coalition"}
    added = [_to_finding(problem) for problem in problems if problem["check"] not in explained]
    troubled = {finding.check for finding in added if finding.check in ENDING_CHECKS}
    return [*(f for f in findings if f.verdict != "ok" or f.check not in troubled), *added]
