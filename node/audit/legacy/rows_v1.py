"""The rows of a statement with `v` = 1, which version 0.2.0 wrote. They are only checked, and never written.

That form has one row for each asset of a request: its last permit, with the versions of all permits. A node could
choose it to hide a row, so the check also names the rows that the same records give today.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from comity.attestation.evaluation.approvals import DECLINED
from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import ReportRow
from comity.node.audit.rows_from_records import IntentRowBuilder, RowSource, copy_row, in_order
from comity.node.store.history import StoredRecord

NOTE: Final = (
    "this report uses the format of an earlier Comity version. It shows only the last permit for each request, omits"
    " declines that were later overturned, and does not include later findings about keys. Ask the member for a new"
    " report"
)


def rows_of(matter: RowSource, past: GovernanceHistory, findings: AdverseRecordFinder) -> list[ReportRow]:
    if matter.root.header.kind == "intent":
        return list(_V1IntentRowBuilder(matter, past, findings).rows())
    row = copy_row(matter, past, _revocations(matter.root, matter))
    row.rows_made = 0
    return [row]


def is_hidden(row: ReportRow, shown: Sequence[ReportRow]) -> bool:
    """Whether the rows of an asset in the first form lack a row of today, or contradict it."""
    if row.answer:
        return not any(
            {*row.approved_by} <= {*old.approved_by} and {*row.declined_by} <= {*old.declined_by}
            for old in shown
        )
    return not any((old.decision, old.versions) == (row.decision, row.versions) for old in shown)


def _revocations(record: StoredRecord, matter: RowSource) -> list[StoredRecord]:
    """The revocations of a record by any key of its organization."""
    return [
        other
        for other in matter.about
        if other.header.kind == "revocation"
        and record.id in other.header.subject
        and other.header.member == record.header.member
    ]


class _V1IntentRowBuilder(IntentRowBuilder):
    def rows(self) -> Iterator[ReportRow]:
        ordered = sorted(
            self.decisions,
            key=lambda decision: (decision.header.kind == "permit", decision.header.at, decision.id),
        )
        permits = [decision for decision in ordered if decision.header.kind == "permit"]
        claiming = {claim.index: permit for permit in permits for claim in permit.body.claims}
        for index, group in enumerate(self.intent.body.classes):
            decision = claiming.get(index) or (ordered[-1] if ordered else None)
            row = self.judged(index, group, decision)
            self._add_last_answers(row, decision)
            row.orchestrator = ""
            if decision is None:
                is_withdrawn = bool(_revocations(self.intent, self.matter))
                row.outcome = self.standing(row, is_withdrawn=is_withdrawn, is_declined=bool(row.declined_by))
            versions = self.add_results(row, self.results_of(group))
            row.rows_made = sum(version.body.content.rows for version in versions)
            yield row

    def _add_last_answers(self, row: ReportRow, decision: StoredRecord | None) -> None:
        relied = self.relied(decision)
        approved, declined = set[str](), dict[str, str]()
        for word in sorted(self.words, key=lambda answer: (answer.header.at, answer.id)):
            who, stands = self.past.approver(word), not _revocations(word, self.matter)
            if word.body.claim == DECLINED and stands:
                declined[who] = self.reason(word)
            elif word.header.outcome == "approved" and (stands if relied is None else word.id in relied):
                approved.add(who)
                declined.pop(who, None)
        row.approved_by, row.declined_by = in_order(approved), in_order(declined)
        row.text = " ".join(filter(None, (row.text, *declined.values())))
