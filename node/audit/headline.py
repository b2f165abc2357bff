"""Builds an audit report's headline and the text that describes what the report proves.

The headline answers three yes-or-no questions: whether the policies were enforced, whether the history is complete, and
whether it was witnessed. The HTML page and the commands both display it.

Spec: docs/spec/report.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, get_args

from comity.node.audit.log_files import LogManifest
from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.statement import ReportStatement
from comity.node.audit.timeline import HeadlineQuestion
from comity.node.audit.wording import Wording
from comity.protocol.serialization.toml_values import format_utc_timestamp


@dataclass(frozen=True, slots=True)
class HeadlineResult:
    """The yes-or-no answer to one of the three questions at the top of an audit report, with at least one reason.

    The questions are whether the policies were enforced, whether the history is complete, and whether it was witnessed.
    A "no" means only that the report does not prove a "yes".
    """

    words: Wording
    part: HeadlineQuestion
    is_yes: bool
    reasons: list[str]
    until: int = 0

    def describe(self) -> str:
        question = self.words(f"question.{self.part}")
        if self.until:
            key = "headline.yes_until" if self.is_yes else "headline.no_until"
            return self.words(key, question=question, at=format_utc_timestamp(self.until))
        return self.words("headline.yes" if self.is_yes else "headline.no", question=question)


@dataclass(frozen=True, slots=True)
class Headline:
    answers: tuple[HeadlineResult, HeadlineResult, HeadlineResult]
    tone: Literal["green", "calm", "warning"]

    def to_json(self) -> dict[str, object]:
        """Return the value of the `headline` key in `--json` output."""
        parts = {str(answer.part): answer.is_yes for answer in self.answers}
        reasons = {answer.part: answer.reasons for answer in self.answers}
        return {
            **parts,
            "witnessed_until": self.answers[-1].until or None,
            "tone": self.tone,
            "reasons": reasons,
        }


def build_headline(audit: ReportStatement, verdict: LogVerdict, unproved: int) -> Headline:
    """Build the three yes-or-no answers that are shown at the top of an audit report.

    They state whether the policies were enforced, whether the history is complete, and whether it was witnessed.

    Args:
        unproved: the number of report rows that are not backed by a bundle of signed records.
    """
    wording = audit.wording
    objections: dict[HeadlineQuestion, list[str]] = {part: [] for part in get_args(HeadlineQuestion)}
    if count := verdict.coverage.missing_count:
        objections = {part: [wording("headline.findings", count=count)] for part in objections}
    for doubt in verdict.list_all_doubts():
        for part in doubt.parts:
            objections[part].append(label_if_operator_claim(doubt.text, audit))
    objections["whole"] += verdict.gaps
    if unproved:
        objections["whole"].append(wording("headline.unproved", count=unproved))
    enforced = _build_headline_result(wording, "enforced", objections, _explain_enforced_result(audit))
    rows = wording("headline.all_rows" if audit.must_include_all_rows else "headline.chosen_rows")
    log = wording("headline.whole_witnessed" if verdict.confirmation.until else "headline.whole_unwitnessed")
    whole = _build_headline_result(wording, "whole", objections, f"{log} {rows}")
    witnessed = _build_witnessed_result(audit, verdict, objections["witnessed"])
    answers = enforced, whole, witnessed
    if any(objections.values()):
        return Headline(answers, "warning")
    if _is_self_reported(verdict):
        return Headline(answers, "calm")
    if _list_lagging_witnesses(audit, verdict):
        return Headline(answers, "warning")
    return Headline(answers, "green" if witnessed.is_yes else "warning")


def _omits_earlier_headers(audit: ReportStatement) -> bool:
    headers = (audit.log or LogManifest()).headers
    return headers is None or headers[0] > 0


def _explain_enforced_result(audit: ReportStatement) -> str:
    text = audit.wording("headline.enforced")
    return f"{text} {audit.wording('headline.enforced_at_start')}" if _omits_earlier_headers(audit) else text


def _build_headline_result(
    wording: Wording,
    part: HeadlineQuestion,
    objections: dict[HeadlineQuestion, list[str]],
    success_reason: str,
) -> HeadlineResult:
    return HeadlineResult(wording, part, not objections[part], objections[part] or [success_reason])


def _is_self_reported(verdict: LogVerdict) -> bool:
    if not verdict.confirmation.is_alone:
        return False
    former = {witness.member for witness in verdict.witnesses}
    return former.issuperset(verdict.confirmation.until)


def _list_lagging_witnesses(audit: ReportStatement, verdict: LogVerdict) -> list[str]:
    """Return the members whose cosignatures do not cover the entire reporting period.

    The node may have shown these members a different history.
    """
    until = verdict.confirmation.until
    last = audit.question.before - 1
    return [member for member in verdict.confirmation.members if until.get(member, 0) < last]


def _build_witnessed_result(
    audit: ReportStatement, verdict: LogVerdict, objections: list[str]
) -> HeadlineResult:
    until = verdict.confirmation.until
    last = audit.question.before - 1
    latest = max(until.values(), default=0)
    wording = audit.wording
    if objections:
        return HeadlineResult(wording, "witnessed", is_yes=False, reasons=objections)
    if confirming := [name for name, at in until.items() if at >= max(last, 1)]:
        text = wording("headline.cosigned", names=", ".join(confirming))
        if lagging := _list_lagging_witnesses(audit, verdict):
            text += " " + wording("headline.not_cosigned", names=", ".join(lagging))
        return HeadlineResult(wording, "witnessed", is_yes=True, reasons=[text], until=latest)
    if _is_self_reported(verdict):
        text = wording("headline.one_member")
        latest = 0
    elif latest:
        text = wording("headline.rest_unconfirmed")
    elif until:
        text = wording("headline.period_unconfirmed")
    else:
        text = wording("headline.no_cosignature")
    return HeadlineResult(wording, "witnessed", is_yes=False, reasons=[text], until=latest)


def label_if_operator_claim(text: str, audit: ReportStatement) -> str:
    """Return a sentence from an audit report, labeled as the operator's own claim if the operator supplied it."""
    coverage = audit.coverage
    is_operator_claim = (
        text in coverage.missing or text in coverage.uncovered or text in coverage.restore_notes
    )
    return audit.wording("headline.attributed", text=text) if is_operator_claim else text


def describe_filters(audit: ReportStatement) -> Iterator[str]:
    """Yield a line for each condition of a report's filter."""
    wording = audit.wording
    for field, name in wording.sections["filter"].items():
        if values := getattr(audit.question, field):
            yield wording("page.filter", name=name, values=wording("page.either").join(values))


def describe_limitations(audit: ReportStatement, verdict: LogVerdict) -> Iterator[str]:
    """Yield sentences about what an audit report does not cover, to display at the top of the report."""
    wording = audit.wording
    yield wording("limits.outside")
    yield wording("limits.others")
    if earlier := (audit.log or LogManifest()).after:
        yield wording("limits.earlier", at=format_utc_timestamp(earlier.made))
    hidden = [
        wording("limits.unlogged"),
        wording("limits.unwitnessed" if verdict.confirmation.until else "limits.rewritten"),
    ]
    if not audit.must_include_all_rows:
        hidden.append(wording("limits.rows"))
    if _omits_earlier_headers(audit):
        hidden.append(wording("limits.past"))
    if not verdict.confirmation.is_alone:
        hidden.append(wording("limits.partners"))
    hidden.append(wording("limits.findings"))
    yield wording("limits.hidden", items="; ".join(hidden))


def describe_log_evidence(audit: ReportStatement, verdict: LogVerdict) -> Iterator[str]:
    """Yield sentences that describe how much of an audit report's log is proved, and by whom."""
    manifest = audit.log or LogManifest()
    confirmation = verdict.confirmation
    wording = audit.wording
    if not verdict.logs:
        yield wording("proof.no_log")
        return
    if verdict.shows != "ids" and not verdict.coverage.missing_count:
        yield wording("proof.rows" if verdict.shows == "rows" else "proof.records")
    if verdict.has_losses:
        yield wording("proof.losses")
    if manifest.after is None:
        yield wording("proof.all_ids")
    else:
        yield wording("proof.short", at=format_utc_timestamp(manifest.after.made))
    for name, until in confirmation.until.items():
        is_member = any(mark.member == name for mark in verdict.marks)
        who = wording("proof.member" if is_member else "proof.named_key", name=name)
        yield wording(
            "proof.witnessed_until" if until else "proof.witnessed_undated",
            witness=who,
            at=format_utc_timestamp(until),
        )
    for key in confirmation.unconfirmed:
        yield wording("proof.unconfirmed", key=key)
    node = verdict.logs[-1].node.removeprefix("spiffe://") or wording("proof.the_node")
    if start_times := [record.header.at for record in verdict.iter_observations("log_begins")]:
        yield wording("proof.began", at=format_utc_timestamp(start_times[0]))
    yield wording("proof.size", node=node, size=manifest.size, unwitnessed=verdict.unwitnessed)
    yield from verdict.remarks
    if verdict.late_count:
        yield wording("proof.late_count", count=verdict.late_count)
    for late in verdict.late:
        yield wording(
            "proof.late",
            kind=wording.format_name("kind", late.kind),
            id=late.record[:16],
            member=late.member,
            at=format_utc_timestamp(late.at),
            absent=format_utc_timestamp(late.absent),
        )


def list_witness_notes(verdict: LogVerdict) -> list[str]:
    """Return an audit report's notes on why witnesses have not cosigned the newest log entries.

    The notes are unverified. The node's operator supplies the reasons, and also chooses the names of any witnesses that
    are not coalition members.
    """
    return [doubt.text for doubt in verdict.doubts if not doubt.parts]
