"""Derives the rows of format 1 audit reports, which Comity 0.2.0 wrote and later releases only verify.

Format 1 has one row for each asset in an intent. If the intent received several permits, the row shows only the last
permit, but lists the versions written under all of them. A dishonest node could therefore choose this format to hide a
decision. To expose that, verification also lists the rows that the current format derives from the same records.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from comity.attestation.evaluation.approvals import DECLINED
from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import ReportRow
from comity.node.audit.rows_from_records import IntentRowBuilder, RowSource, build_copy_row, sort_unique
from comity.node.store.history import StoredRecord

LEGACY_FORMAT_NOTE: Final = (
    "this report uses the format of an earlier Comity version. It shows only the last permit for each request, omits"
    " declines that were later overturned, and does not include later findings about keys. Ask the member for a new"
    " report"
)


def derive_v1_rows(
    row_source: RowSource, history: GovernanceHistory, findings: AdverseRecordFinder
) -> list[ReportRow]:
    if row_source.root.header.kind == "intent":
        return list(_V1IntentRowBuilder(row_source, history, findings).iter_rows())
    row = build_copy_row(row_source, history, _find_revocations(row_source.root, row_source))
    row.rows_made = 0
    return [row]


def is_omitted_from_v1(row: ReportRow, v1_rows: Sequence[ReportRow]) -> bool:
    """Check whether an audit report in the old format 1 omits or contradicts a row that the current format has.

    `row` is the row in the current format. `v1_rows` are the format 1 report's rows for the same asset.
    """
    if row.answer:
        return not any(
            {*row.approved_by} <= {*old.approved_by} and {*row.declined_by} <= {*old.declined_by}
            for old in v1_rows
        )
    return not any((old.decision, old.versions) == (row.decision, row.versions) for old in v1_rows)


def _find_revocations(record: StoredRecord, row_source: RowSource) -> list[StoredRecord]:
    """Return the revocations of `record` that were signed by any key of the record's own organization."""
    return [
        other
        for other in row_source.related
        if other.header.kind == "revocation"
        and record.id in other.header.subject
        and other.header.member == record.header.member
    ]


class _V1IntentRowBuilder(IntentRowBuilder):
    def iter_rows(self) -> Iterator[ReportRow]:
        ordered = sorted(
            self.decisions,
            key=lambda decision: (decision.header.kind == "permit", decision.header.at, decision.id),
        )
        permits = [decision for decision in ordered if decision.header.kind == "permit"]
        permit_by_group = {claim.index: permit for permit in permits for claim in permit.body.claims}
        for index, group in enumerate(self.intent.body.classes):
            decision = permit_by_group.get(index) or (ordered[-1] if ordered else None)
            row = self.build_base_row(index, group, decision)
            self._add_latest_approver_responses(row, decision)
            row.orchestrator = ""
            if decision is None:
                is_withdrawn = bool(_find_revocations(self.intent, self.row_source))
                row.outcome = self.get_undecided_outcome(
                    row, is_withdrawn=is_withdrawn, is_declined=bool(row.declined_by)
                )
            versions = self.add_versions(row, self.list_materializations(group))
            row.rows_made = sum(version.body.content.rows for version in versions)
            yield row

    def _add_latest_approver_responses(self, row: ReportRow, decision: StoredRecord | None) -> None:
        evidence_ids = self.get_evidence_ids(decision)
        approved = set[str]()
        declined = dict[str, str]()
        for response in sorted(self.responses, key=lambda record: (record.header.at, record.id)):
            who = self.history.describe_approver(response)
            is_active = not _find_revocations(response, self.row_source)
            if response.body.claim == DECLINED and is_active:
                declined[who] = self.format_decline_reason(response)
            elif response.header.outcome == "approved" and (
                is_active if evidence_ids is None else response.id in evidence_ids
            ):
                approved.add(who)
                declined.pop(who, None)
        row.approved_by, row.declined_by = sort_unique(approved), sort_unique(declined)
        row.text = " ".join(filter(None, (row.text, *declined.values())))
