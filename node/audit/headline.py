"""The three answers at the top of a report, and the sentences on what it proves. The page and the commands show them.

Spec: docs/spec/report.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from comity.node.audit.log_files import Stated
from comity.node.audit.log_verdict import Verdict
from comity.node.audit.statement import Audit
from comity.node.audit.timeline import Part
from comity.protocol.writing.toml_values import date_of

_QUESTIONS: Final[dict[Part, str]] = {
    "enforced": "Rules were enforced",
    "whole": "The history is whole",
    "witnessed": "Others confirm it",
}
_SHOWS: Final = {
    "rows": "The log lists each record of the period, and the rows were compared with that list.",
    "records": "The report has a filter. Its log shows only that no record is missing, not that all rows are here.",
}


@dataclass(frozen=True, slots=True)
class Answer:
    """A part of the headline, with at least one reason. *No* means that the report does not show it."""

    part: Part
    is_yes: bool
    reasons: list[str]
    until: int = 0

    def in_words(self) -> str:
        until = f", {'' if self.is_yes else 'only '}up to {date_of(self.until)}" if self.until else ""
        return f"{_QUESTIONS[self.part]}: {'yes' if self.is_yes else 'no'}{until}."


@dataclass(frozen=True, slots=True)
class Headline:
    answers: tuple[Answer, Answer, Answer]
    tone: Literal["green", "calm", "warning"]

    def value(self) -> dict[str, object]:
        """The key `headline` of `--json`."""
        parts = {str(answer.part): answer.is_yes for answer in self.answers}
        reasons = {answer.part: answer.reasons for answer in self.answers}
        return {
            **parts,
            "witnessed_until": self.answers[-1].until or None,
            "tone": self.tone,
            "reasons": reasons,
        }


def headline_of(audit: Audit, verdict: Verdict, unproved: int) -> Headline:
    """The headline of a report in which no bundle proves `unproved` rows."""
    against: dict[Part, list[str]] = {part: [] for part in _QUESTIONS}
    if count := verdict.coverage.missing_count:
        against = {part: [f"Records are missing or were changed. Findings: {count}."] for part in _QUESTIONS}
    for doubt in verdict.reasons():
        for part in doubt.parts:
            against[part].append(attributed(doubt.text, audit))
    against["whole"] += verdict.gaps
    if unproved:
        against["whole"].append(
            f"Rows that no bundle proves, and that are the operator's word: {unproved:,}."
        )
    enforced = _answer("enforced", against, _why_enforced(audit))
    rows = "Each request is listed." if audit.has_all_rows else "The choice of rows is the operator's word."
    log = "The log" if verdict.confirmation.until else "The log, for which only the operator vouches,"
    whole = _answer("whole", against, f"{log} lacks no record of the period. {rows}")
    witnessed = _witnessed_answer(audit, verdict, against["witnessed"])
    answers = enforced, whole, witnessed
    if any(against.values()):
        return Headline(answers, "warning")
    if _is_own_word(verdict):
        return Headline(answers, "calm")
    if _members_behind(audit, verdict):
        return Headline(answers, "warning")
    return Headline(answers, "green" if witnessed.is_yes else "warning")


def _omits_the_past(audit: Audit) -> bool:
    headers = (audit.log or Stated()).headers
    return headers is None or headers[0] > 0


def _why_enforced(audit: Audit) -> str:
    text = "The log shows no time in the period with enforcement turned off."
    return (
        f"{text} That it was on at the beginning is the operator's word." if _omits_the_past(audit) else text
    )


def _answer(part: Part, against: dict[Part, list[str]], otherwise: str) -> Answer:
    return Answer(part, not against[part], against[part] or [otherwise])


def _is_own_word(verdict: Verdict) -> bool:
    if not verdict.confirmation.is_alone:
        return False
    former = {witness.member for witness in verdict.witnesses}
    return former.issuperset(verdict.confirmation.until)


def _members_behind(audit: Audit, verdict: Verdict) -> list[str]:
    """The members that do not confirm the whole period. The node may have shown them another history."""
    until, last = verdict.confirmation.until, audit.question.before - 1
    return [member for member in verdict.confirmation.members if until.get(member, 0) < last]


def _witnessed_answer(audit: Audit, verdict: Verdict, against: list[str]) -> Answer:
    until, last = verdict.confirmation.until, audit.question.before - 1
    latest = max(until.values(), default=0)
    if against:
        return Answer("witnessed", is_yes=False, reasons=against)
    if confirming := [name for name, at in until.items() if at >= max(last, 1)]:
        text = f"{', '.join(confirming)} cosigned the log of the whole period against later changes."
        if behind := _members_behind(audit, verdict):
            text += f" {', '.join(behind)} did not, and may know another history."
        return Answer("witnessed", is_yes=True, reasons=[text], until=latest)
    if _is_own_word(verdict):
        text, latest = "The coalition has one member, so this report is the operator's word.", 0
    elif latest:
        text = "The rest of the period is the operator's word."
    elif until:
        text = "No witness confirms which records of the log belong to the period."
    else:
        text = "The report has no cosignature of another member, so it is the operator's word."
    return Answer("witnessed", is_yes=False, reasons=[text], until=latest)


def attributed(text: str, audit: Audit) -> str:
    """A finding or a doubt, marked if the operator has written it."""
    is_stated = text in audit.coverage.missing or text in audit.coverage.uncovered
    return f"The operator's word: {text}" if is_stated else text


def not_covered(audit: Audit, verdict: Verdict) -> Iterator[str]:
    """The limits of a report, for its first screen."""
    yield (
        "Work outside of Comity, which applies the rules. Data sets (assets) without rules, and steps in audit mode,"
        " which turns enforcement off."
    )
    yield "Other servers (nodes) and coalitions, the content of the data, and whether the rules are adequate."
    if earlier := (audit.log or Stated()).after:
        yield f"Earlier periods. Verify also --after the report that the operator dates {date_of(earlier.made)}."
    hidden = ["work that the node never logged, or a second log"]
    if verdict.confirmation.until:
        hidden.append("records that no witness confirms")
    else:
        hidden.append("any record, by writing the log anew")
    if not audit.has_all_rows:
        hidden.append("rows, because the report has a filter or no bundles")
    if _omits_the_past(audit):
        hidden.append("events before the period")
    if not verdict.confirmation.is_alone:
        hidden.append("decisions on partners' requests")
    hidden.append("that a result or a key was later found to be bad")
    yield f"The operator could have hidden: {'; '.join(hidden)}."


def proofs(audit: Audit, verdict: Verdict) -> Iterator[str]:
    """How far the log is proved, and by whom."""
    stated, confirmation = audit.log or Stated(), verdict.confirmation
    if not verdict.logs:
        yield "The store has no log."
        return
    if verdict.shows in _SHOWS and not verdict.coverage.missing_count:
        yield _SHOWS[verdict.shows]
    if verdict.has_losses:
        yield "The node has signed that it pruned or lost records, in this period or at another time."
    if stated.after is None:
        yield "The report has all ids of the log. `comity verify --after` can compare it with any earlier report."
    else:
        yield (
            f"This short report names the report of {date_of(stated.after.made)} (the operator's word). Only"
            " `comity verify --after` with that report proves that none of its ids was removed. The node has not"
            " checked that it still holds the records of other periods."
        )
    for name, until in confirmation.until.items():
        is_member = any(mark.member == name for mark in verdict.marks)
        who = f"the member {name}" if is_member else f"{name}, whose key you have named,"
        yield f"Witnessed by {who} {f'up to {date_of(until)}' if until else 'without proof of the period'}."
    for key in confirmation.unconfirmed:
        yield f"Unconfirmed, and not counted: the key {key}. If its owner confirms it to you, name it with --witness."
    node = verdict.logs[-1].node.removeprefix("spiffe://") or "the node"
    if begun := [record.header.at for record in verdict.controls("log_begins")]:
        yield f"The log began at {date_of(begun[0])}."
    yield f"Records in the log of {node}: {stated.size}. Not witnessed, and so only its word: {verdict.unwitnessed}."
    yield from verdict.remarks
    if verdict.late_count:
        yield f"Late records: {verdict.late_count}."
    for late in verdict.late:
        yield (
            f"Late: the {late.kind.replace('_', ' ')} {late.record[:16]} of {late.member} states {date_of(late.at)},"
            f" and the log still lacked it at {date_of(late.absent)}."
        )


def notes_on_witnesses(verdict: Verdict) -> list[str]:
    """Why witnesses are behind. The operator chooses the names of outside witnesses, and the reasons."""
    return [doubt.text for doubt in verdict.doubts if not doubt.parts]
