"""Derives an audit report's rows from signed records.

A row includes the outcome, approvers, reviewers, withheld columns, versions, and copies. A node derives rows from its
store, and an outside verifier derives the same rows from the report's bundles.

Rows come from a `RowSource`, which contains one main record and the records about it. The main record is an intent, or
an event such as copying a version to a partner or approving a version's release.

The report's bundles contain the records in each `RowSource`, and any records that count against them, such as
revocations. Bundles also contain the dependencies of all these records, which covers everything else that a row needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.evaluation.claims import PermittedGroup, get_unpermitted_outcome_kind
from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.evaluation.reviews import ValidCodeStatements
from comity.attestation.policy.releases import EVERYBODY, find_approval_problem
from comity.attestation.state_machines.deletions import DELETED, STORE, compute_deletion_subject
from comity.attestation.state_machines.releases import (
    COPY_DECLINED,
    COPY_WAITS,
    MEMBER,
    RELEASED_TO,
    is_fetch,
    is_fetch_permission_only,
)
from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_classes import (
    add_pseudonym_class,
    find_contained_classes,
    find_dropped_classes,
    find_input_classes,
    find_output_classes,
    has_pseudonyms,
)
from comity.node.audit.row_columns import describe_enforcement, find_version_classes, set_column_fields
from comity.node.audit.row_deliveries import set_attempt_fields, set_delivery_fields, set_delivery_status
from comity.node.audit.row_entries import set_entry_fields
from comity.node.audit.row_grants import build_grant_row, get_grant_outcome
from comity.node.audit.row_keys import build_key_row
from comity.node.audit.row_recipients import set_recipient_fields
from comity.node.audit.row_status import (
    PermitUse,
    describe_unwritten_partitions,
    get_undecided_status,
    list_writing_runs,
    set_decision_status,
)
from comity.node.audit.row_uploads import set_upload_fields
from comity.node.audit.row_workloads import WORKLOADS_FORMAT, set_workload_fields
from comity.node.audit.rows import (
    DELIVERY_FORMAT,
    DELIVERY_OUTCOME,
    DISCLOSING_OUTCOMES,
    ENTRY_OUTCOME,
    FAILURE_OUTCOME,
    PERMIT_USE_FORMAT,
    READS_FORMAT,
    RECIPIENT_OUTCOME,
    RECIPIENTS_FORMAT,
    RETURNED_COLUMNS_FORMAT,
    SERVED_STATUS,
    STATUS_FORMAT,
    UNCONFIRMED_OUTCOME,
    UPLOAD_OUTCOMES,
    ReportRow,
    Strings,
)
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.derived_state.disclosure_rules import is_agent_extract
from comity.node.derived_state.signer_owners import collect_counted_approver_ids, was_reviewer_ignored
from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM, read_delivery
from comity.protocol.bodies.delivery_attempts import FAILURE_CLAIM, START_CLAIM, read_attempt
from comity.protocol.bodies.engine_media_types import is_written_externally
from comity.protocol.bodies.execution import (
    Content,
    GroupEvaluation,
    MaterializationRecord,
    PartitionGroup,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.outcome import Cause, Need, OutcomeKind, count_range_indices
from comity.protocol.bodies.recipient_changes import RECIPIENT_CLAIM
from comity.protocol.bodies.recipient_entries import RECIPIENT_ENTRY_CLAIM
from comity.protocol.bodies.stops import Stop, read_stop
from comity.protocol.decision_inputs.code_reviews import OUTCOMES
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name
from comity.protocol.serialization.toml_values import format_utc_timestamp

DESCRIBED_FINDINGS_MAX: Final = 12
"""The maximum number of findings described in a row's text. The `found_since` field lists all of them."""
COPY_EVENT_OUTCOMES: Final = {
    (RELEASED_TO, "observed"): "copied",
    (RELEASED_TO, "approved"): "copy_approved",
    (COPY_WAITS, "observed"): "result_waits",
    (COPY_DECLINED, "observed"): "result_declined",
    (PREVIEW_CLAIM, "observed"): "looked",
    (DELETED, "withdrawn"): "deleted",
    (DELIVERY_CLAIM, "observed"): DELIVERY_OUTCOME,
    (RECIPIENT_CLAIM, "observed"): RECIPIENT_OUTCOME,
    (START_CLAIM, "observed"): UNCONFIRMED_OUTCOME,
    (FAILURE_CLAIM, "observed"): FAILURE_OUTCOME,
    (RECIPIENT_ENTRY_CLAIM, "observed"): ENTRY_OUTCOME,
}
"""The outcome of the report row for an observation, by the observation's claim and its header's outcome."""


@dataclass(slots=True)
class RowSource:
    """An intent or copy event, together with the related records from which its audit report rows are derived.

    A copy event is a signed record about a version's release, such as a copy, an approval, or a deletion.

    Attributes:
        proofs: for each asset, the IDs of the records that prove the problems (such as revocations) and deliveries
            shown in its rows. `derive_rows` fills this in.
        workload_observations: for each version's ID, the writer's observations of the workload that committed it.
        discards: the records of staged results that were discarded, by permit ID and asset. One is added to `proofs`
            only if a status depends on it.
        deliveries: for each version's ID, the records in which its writer's node passed on a report of its upload.
        attempts: for each version's ID, the records of the starts and failures of its uploads.
        details: if `root` shows only a salted digest, such as a delivery's, the encoded details that it should have
            the digest of.
    """

    root: StoredRecord
    related: list[StoredRecord]
    proofs: dict[str, set[bytes]] = field(default_factory=dict[str, set[bytes]])
    workload_observations: dict[bytes, list[StoredRecord]] = field(
        default_factory=dict[bytes, list[StoredRecord]]
    )
    discards: dict[tuple[bytes, str], list[StoredRecord]] = field(
        default_factory=dict[tuple[bytes, str], list[StoredRecord]]
    )
    deliveries: dict[bytes, list[StoredRecord]] = field(default_factory=dict[bytes, list[StoredRecord]])
    attempts: dict[bytes, list[StoredRecord]] = field(default_factory=dict[bytes, list[StoredRecord]])
    details: bytes = b""

    def derive_rows(self, history: GovernanceHistory, findings: AdverseRecordFinder) -> list[ReportRow]:
        if self.root.header.kind == "intent":
            return list(IntentRowBuilder(self, history, findings).iter_rows())
        if self.root.header.kind == "share_release":
            return [build_key_row(self.root, history)]
        if get_grant_outcome(self.root, history.format_version):
            grant_row = build_grant_row(self.root, history)
            self.add_findings(grant_row, [self.root], self.root.header.at, history, findings)
            return [grant_row]
        adverse = findings.find_adverse_records([self.root], self.root.header.at)
        row = build_copy_row(
            self, history, [f.record for f in adverse if (f.what, f.target.id) == ("revoked", self.root.id)]
        )
        if row.outcome == RECIPIENT_OUTCOME:
            set_recipient_fields(row, self.root, self.details, history.wording)
        elif row.outcome == ENTRY_OUTCOME:
            set_entry_fields(row, self.root, self.details, history)
        if row.outcome == "copy_approved" and history.format_version >= READS_FORMAT:
            _mark_ignored_approval(row, self, history)
        # The version that accompanies an approval of copies serves only to identify the asset.
        copied = [record for record in self.related if record.id == get_observed_version_id(self.root)]
        if history.format_version >= STATUS_FORMAT:
            row.status = "written" if row.outcome == "copied" else ""
            row.written_by = list_writing_runs(copied, history)
            for version in copied:
                row.classes = sort_unique(
                    find_contained_classes(history, history.find_version_epoch(version), version)
                )
            _append_row_text(row, add_pseudonym_class(row, history, copied))
        if (
            history.format_version >= READS_FORMAT
            and row.outcome == "copied"
            and any(v.body.seal for v in copied)
        ):
            _append_row_text(row, history.wording("read.sealed_copy"))
        supporting_records = [
            self.root,
            *_iter_versions_and_credentials(history, copied),
            *self.list_approvals(),
        ]
        self.add_findings(row, supporting_records, self.root.header.at, history, findings)
        return [row]

    def list_approvals(self) -> list[StoredRecord]:
        """Return the approvals under which a version was copied to a partner, as cited in the record of that copy.

        These approvals apply to the individual version, rather than to the whole asset.
        """
        return [record for record in self.related if record.header.kind == "observation"]

    def add_findings(
        self,
        row: ReportRow,
        records: Iterable[StoredRecord | None],
        at: int,
        history: GovernanceHistory,
        findings: AdverseRecordFinder,
    ) -> None:
        """Add to `row` any problems, such as revocations, found with the `records` that the row depends on."""
        if adverse := findings.find_adverse_records(records, at):
            row.found_since = tuple(dict.fromkeys(finding.format_report_entry() for finding in adverse))
            wording = history.wording
            shown = adverse[:DESCRIBED_FINDINGS_MAX]
            texts = [wording("adverse.in_row", finding=finding.format_sentence(history)) for finding in shown]
            omitted = len(adverse) - len(shown)
            _append_row_text(row, *texts, wording("row.more_findings", count=omitted) if omitted else "")
            self.proofs.setdefault(row.asset, set()).update(i for finding in adverse for i in finding.proof)


def get_observed_version_id(observation: StoredRecord) -> bytes:
    """Return the ID of the asset version that an `observation` record (a signed statement of fact) is about.

    If the record is about something other than a version, return the ID in its header's `subject` field.
    """
    if observation.body.claim == DELETED:
        with suppress(ValueError):
            version = bytes.fromhex(str(observation.body.parameters.get("version")))
            return version if observation.header.subject == (compute_deletion_subject(version),) else b""
    return observation.header.subject[0]


def sort_unique(texts: Iterable[str]) -> Strings:
    return tuple(sorted(set(texts)))


def _append_row_text(row: ReportRow, *sentences: str) -> None:
    row.text = " ".join(dict.fromkeys(filter(None, (row.text, *sentences))))


def _iter_versions_and_credentials(
    history: GovernanceHistory, versions: Iterable[StoredRecord | None]
) -> Iterator[StoredRecord | None]:
    """Yield each asset version in `versions`, followed by the credential under which it was written."""
    for version in versions:
        if version is not None and isinstance(version.body, MaterializationRecord):
            yield from (version, history.find(version.body.metering.authority))


def _is_approval(response: StoredRecord) -> bool:
    return response.body.claim == "approval" and response.header.outcome == "approved"


def _format_decline_reason(decline: StoredRecord, history: GovernanceHistory) -> str:
    # The reason is free text and may contain names, so show it only if the report includes names.
    reason = decline.body.parameters.get("reason", "") if history.names else ""
    if not reason:
        return ""
    return history.wording(
        "row.reason",
        name=history.describe_approver(decline),
        at=format_utc_timestamp(decline.header.at),
        reason=reason,
    )


def _may_have_recipient(row: ReportRow, group: PartitionGroup) -> bool:
    return not (row.realm.startswith("preview/") or get_extract_source(group.asset))


def _collect_classes(
    history: GovernanceHistory,
    epoch: bytes,
    asset: str,
    state: GovernanceState | None,
    columns: Sequence[str],
) -> set[str]:
    """Return all classes of an asset and its columns, for an audit report row.

    The result combines the classes that an epoch's policies assign with those that a signed record lists (`state`).
    """
    classes = history.find_asset_classes(epoch, asset, columns)
    if state is not None:
        classes |= {*state.data_classes, *(column.column_class for column in state.column_classes)}
    return classes


class IntentRowBuilder:
    """A builder of the audit report rows for one intent, from its decisions, votes, approvals, and written versions."""

    def __init__(
        self, row_source: RowSource, history: GovernanceHistory, findings: AdverseRecordFinder
    ) -> None:
        self.row_source = row_source
        self.intent = row_source.root
        self.history = history
        self.findings = findings
        by_kind: dict[str, list[StoredRecord]] = {}
        for record in sorted(row_source.related, key=lambda record: (record.header.at, record.id)):
            by_kind.setdefault(record.header.kind, []).append(record)
        decisions = (*by_kind.get("refusal", ()), *by_kind.get("permit", ()))
        self.decisions = sorted(
            decisions, key=lambda decision: (decision.body.t, decision.header.at, decision.id)
        )
        self.votes = by_kind.get("vote", [])
        responses = filter(history.describe_approver, by_kind.get("observation", ()))
        # If an approval and a decline have the same timestamp, treat the approval as later.
        self.responses = sorted(responses, key=lambda response: (response.header.at, _is_approval(response)))
        self._results: dict[str, list[StoredRecord]] = {}
        for record in by_kind.get("actuation", ()):
            self._results.setdefault(record.body.asset, []).append(record)
        self._claims = {(p.id, c.index): c for p in by_kind.get("permit", ()) for c in p.body.claims}
        self._votes_by_decision: dict[bytes, list[StoredRecord]] = {}
        self._code: dict[bytes, list[ValidCodeStatements]] = {}
        self._contexts: dict[bytes, EvaluationContext | None] = {}
        self._holder = history.describe_credential_holder(self.intent.body.credential)
        self._has_status = history.format_version >= STATUS_FORMAT
        self._stops: dict[tuple[bytes, int], dict[bytes, Stop]] = {}
        for permit in by_kind.get("permit", ()) if self._has_status else ():
            for record in by_kind.get("observation", ()):
                if (stop := read_stop(permit, record)) is not None:
                    for index in stop.outputs:
                        self._stops.setdefault((permit.id, index), {})[record.id] = stop

    def iter_rows(self) -> Iterator[ReportRow]:
        """Yield each asset's rows in time order: its decisions, approvals, declines, and any pending status."""
        responses = [
            response
            for response in self.responses
            if _is_approval(response) or response.body.claim == DECLINED
        ]
        newest = {decision.body.ask: decision for decision in self.decisions}
        declines = self._list_active_declines() if responses else []
        for index, group in enumerate(self.intent.body.classes):
            versions_by_permit: dict[bytes, list[StoredRecord]] = {}
            for version in self.list_materializations(group):
                versions_by_permit.setdefault(version.body.permit, []).append(version)
            # A node narrows a permit to what its other coalitions allow. The two permit records count as one decision.
            rows = [
                self._build_decision_row(index, group, decision, versions_by_permit.get(decision.id, []))
                for decision in self.decisions
                if decision is newest[decision.body.ask]
                or decision.id in versions_by_permit
                or (decision.id, index) in self._stops
            ]
            if self.votes or not self.decisions:
                rows.append(self._build_undecided_row(index, group, declines))
            response_rows = [
                self._build_approver_response_row(response, rows, is_active=response in declines)
                for response in responses
            ]
            # If an intent is still waiting after a decline, the decline's row replaces the intent's pending row.
            remaining_rows = (row for row in rows if row.outcome != "declined")
            yield from sorted((*response_rows, *remaining_rows), key=lambda row: row.at)

    def build_base_row(self, index: int, group: PartitionGroup, decision: StoredRecord | None) -> ReportRow:
        """Build the initial audit report row for a decision or, if there is no decision, for the newest votes.

        The row doesn't yet list approvers, written versions, or problems such as revocations.
        """
        intent = self.intent.body
        header = self.intent.header
        asked_at = format_utc_timestamp(header.at)
        row = ReportRow(
            at=asked_at,
            outcome="",
            asset=unescape_asset_names(group.asset),
            member=header.member,
            requester=self._holder[0],
            requester_kind=self._holder[1],
            on_behalf_of=self._holder[2],
            purpose=intent.purpose,
            partitions=len(group.items),
            asked_at=asked_at,
            realm=header.realm,
            run=intent.run.run,
            code=intent.code.digest.hex(),
            record=self.intent.id.hex(),
            orchestrator=intent.run.orchestrator,
        )
        if group.media_type == OFFER_EXTRACT_MEDIA_TYPE:
            row.text = self.history.wording("row.offered")
        elif group.media_type in PADDED_CONTENT_DESCRIPTIONS:
            row.text = self.history.wording("row.pooled", query=row.code[:16])
        elif intent.run.is_adoption and self.history.format_version >= PERMIT_USE_FORMAT:
            row.text = self.history.wording("permit.adoption")
        self._add_votes(row, index, group, decision)
        return row

    def _build_decision_row(
        self, index: int, group: PartitionGroup, decision: StoredRecord, results: list[StoredRecord]
    ) -> ReportRow:
        row = self.build_base_row(index, group, decision)
        evidence_ids = self.get_evidence_ids(decision)
        row.columns_withheld = tuple(map(unescape_column_name, row.columns_withheld))
        approvals = [
            response
            for response in self.responses
            if _is_approval(response) and response.id in (evidence_ids or ())
        ]
        # An approver's clock may be ahead of the decision's time.
        until = max((decision.body.t, *(response.header.at for response in approvals)))
        if approvals and (context := self._find_vote_context(decision)):
            counted = collect_counted_approver_ids(context, index)
            approvals = [response for response in approvals if response.authority in counted]
        self._add_approvers_and_decliners(
            row,
            [response for response in approvals if not self._was_approval_revoked(response, decision)],
            until,
        )
        self._add_authors_and_reviewers(row, index, group, decision)
        versions = self.add_versions(row, results)
        if self._has_status:
            row.written_by = list_writing_runs(versions, self.history)
            use = self._find_permit_use(index, group, decision)
            sentences = set_decision_status(row, use, self.history.wording)
            is_staged = row.status == SERVED_STATUS or self.history.wording("use.staged") in sentences
            if use.discard is not None and is_staged:
                self.row_source.proofs.setdefault(row.asset, set()).add(use.discard)
            sentences.append(
                describe_unwritten_partitions(group, self.list_materializations(group), self.history)
            )
            # `describe_row` recognizes an offered table by the start of the text, so these sentences can't go first.
            _append_row_text(row, *sentences)
        contents = [version.body.content for version in versions]
        is_elsewhere = (
            not versions and row.member != self.history.member and row.outcome in ("execute", "restrict")
        )
        is_uncounted = any(content.bound_by == "nothing" and not content.rows for content in contents)
        is_uncounted |= any(content.media_type in PADDED_CONTENT_DESCRIPTIONS for content in contents)
        row.rows_made = None if is_elsewhere or is_uncounted else sum(c.rows for c in contents)
        if row.outcome == "restrict" and any(not content.columns for content in contents):
            row.own_word = f"{row.own_word} {self.history.wording('own.unseen')}".lstrip()
        self._add_enforcement_text(row, contents)
        if self.history.format_version >= RETURNED_COLUMNS_FORMAT:
            _append_row_text(row, *set_column_fields(row, self.history, decision.body.epoch, versions))
        if self._has_status:
            self._refine_classes(row, index, decision, versions)
        if self.history.format_version >= WORKLOADS_FORMAT:
            observations = self.row_source.workload_observations
            _append_row_text(row, *set_workload_fields(row, versions, observations, self.history.wording))
        # A partner's deliveries may never reach this node, so their absence means nothing.
        is_own_export = (row.member, row.orchestrator) == (self.history.member, EXPORT_ORCHESTRATOR)
        if versions and is_own_export and self.history.format_version >= DELIVERY_FORMAT:
            self._add_delivery_status(row, versions)
        evidence = map(self.history.find, (decision.body.ask, *(evidence_ids or ())))
        supporting_records = (decision, *self._get_votes(decision), *evidence, *versions)
        self._add_findings(row, group, supporting_records, decision.body.t)
        return row

    def _add_delivery_status(self, row: ReportRow, versions: list[StoredRecord]) -> None:
        """State whether an export's versions were uploaded, and add the records that show it to the row's proofs."""
        deliveries = self.row_source.deliveries
        attempts = self.row_source.attempts if self.history.format_version >= RECIPIENTS_FORMAT else {}
        _append_row_text(row, set_delivery_status(row, versions, deliveries, attempts, self.history.wording))
        proofs = self.row_source.proofs.setdefault(row.asset, set())
        for version in versions:
            records = deliveries.get(version.id) or attempts.get(version.id) or []
            proofs.update(record.id for record in records)

    def _refine_classes(
        self, row: ReportRow, index: int, decision: StoredRecord, versions: list[StoredRecord]
    ) -> None:
        """Replace the classes that an output could have with those of its versions, and fill in an upload's fields."""
        history = self.history
        epoch = decision.body.epoch
        groups = self.intent.body.classes
        group = groups[index]
        claim = self._claims.get((decision.id, index))
        if claim is None:
            return
        records = map(history.find, group.collect_input_ids().union(*(v.body.inputs for v in versions)))
        inputs = [record for record in records if record and isinstance(record.body, MaterializationRecord)]
        classes = find_output_classes(row, history, epoch, versions)
        classes |= find_dropped_classes(row, history, epoch, group.asset, (*versions, *inputs))
        if not versions and has_pseudonyms(claim.obligations, group.columns):
            classes.add(PERSONAL)
        input_classes = set(row.input_classes)
        for parent in (i for i in group.parents if i < len(groups)):
            if written := [record for record in inputs if record.body.asset == groups[parent].asset]:
                input_classes.update(*(find_input_classes(history, epoch, record) for record in written))
            elif (parent_claim := self._claims.get((decision.id, parent))) is not None:
                input_classes |= _collect_classes(history, b"", "", parent_claim.state, ())
        row.classes, row.input_classes = sort_unique(classes), sort_unique(input_classes)
        _append_row_text(row, add_pseudonym_class(row, history, versions))
        has_table = (
            any(v.body.content.columns for v in versions) if versions else group.columns or not group.listed
        )
        if not has_table and _may_have_recipient(row, group) and history.is_export(epoch, group.asset):
            _append_row_text(row, *set_upload_fields(row, history, inputs))

    def _find_permit_use(self, index: int, group: PartitionGroup, decision: StoredRecord) -> PermitUse:
        claim = self._claims.get((decision.id, index))
        ranges = claim.extent.items if claim is not None else ()
        discards = self.row_source.discards.get((decision.id, group.asset), ())
        discard = min(
            (r for r in discards if group.find_partition_index(r.body.partition) is not None),
            key=lambda record: record.id,
            default=None,
        )
        is_extract = self.history.format_version >= READS_FORMAT and is_agent_extract(group)
        return PermitUse(
            permitted=frozenset(
                item.partition for first, last in ranges for item in group.items[first : last + 1]
            ),
            written=frozenset(version.body.partition for version in self.list_materializations(group)),
            stops=self._stops.get((decision.id, index), {}),
            discard=discard.id if discard is not None else None,
            served_rows=discard.body.content.rows if discard is not None and is_extract else None,
            is_adoption=self.intent.body.run.is_adoption,
            is_replaced=self.intent.member == self.history.member and decision is not self.decisions[-1],
        )

    def _add_enforcement_text(self, row: ReportRow, contents: list[Content]) -> None:
        """Add text to `row` that describes how the permit was enforced on database tables.

        If a table was only checked for compliance, nothing was withheld from it, so `columns_withheld` is cleared.
        """
        wording = self.history.wording
        forbidden = row.columns_withheld
        absent = wording("engine.absent_columns", columns=", ".join(forbidden)) if forbidden else ""
        for content in contents:
            if enforcement := describe_enforcement(content, wording):
                is_checked = is_written_externally(content.media_type)
                row.columns_withheld = () if is_checked else forbidden
                if enforcement not in row.text:
                    _append_row_text(row, enforcement, absent if is_checked else "")

    def _add_authors_and_reviewers(
        self, row: ReportRow, index: int, group: PartitionGroup, decision: StoredRecord | None
    ) -> None:
        """Add to `row` the code authors and code reviewers that the votes took into account."""
        history = self.history
        key = decision.id if decision is not None else b""
        votes = self._get_votes(decision)
        row.code_digest = (group.source or b"").hex()
        if group.source and key not in self._code:
            evidence = (history.find(i) for vote in votes for i in self.get_evidence_ids(vote) or ())
            is_signed = any(record and getattr(record.body, "claim", "") in OUTCOMES for record in evidence)
            self._code[key] = self.findings.list_counted_code_statements(votes) if is_signed else []
        for code in self._code.get(key, [])[index : index + 1]:
            signed = {
                a.chain.subject: history.describe_credential_holder(a.chain.links[0].id)[0]
                for a in code.authorships
            }
            # A review may list anyone as an author, without that person's signature.
            unsigned = (
                name.removeprefix("spiffe://") if history.names else history.wording("name.anonymous")
                for name in code.to_code_facts().authors
                if name not in signed
            )
            listed = (history.wording("name.unsigned_author", name=name) for name in unsigned)
            row.authors = sort_unique((*signed.values(), *listed))
            context = self._find_vote_context(decision) if code.reviews else None
            reviews = [
                (review.by_person, history.describe_approver(stored))
                for review in code.reviews
                if (stored := history.find(review.record.id))
                and not (context and was_reviewer_ignored(context, index, review.chain))
            ]
            row.reviewers = sort_unique(who for by_person, who in reviews if by_person)
            row.forge_reviews = sort_unique(who for by_person, who in reviews if not by_person)

    def _find_vote_context(self, decision: StoredRecord | None) -> EvaluationContext | None:
        """Return the context of one of a decision's votes, in the formats that omit signers whom voters ignored."""
        votes = self._get_votes(decision)
        if not votes or self.history.format_version < READS_FORMAT:
            return None
        vote = min(votes, key=lambda record: record.id)
        if vote.id not in self._contexts:
            self._contexts[vote.id] = self.findings.rebuild_vote_context(vote)
        return self._contexts[vote.id]

    def _was_approval_revoked(self, approval: StoredRecord, decision: StoredRecord) -> bool:
        """Check whether the members that voted on `decision` knew that an approval had been revoked.

        The votes themselves must be checked, because the vote request may have cited the approval even after it was
        revoked.
        """
        known = {record_id for vote in self._get_votes(decision) for record_id in vote.body.adverse}
        return any(
            finding.record.id in known
            for finding in self.findings.find_adverse_records([approval], decision.body.t)
        )

    def _build_undecided_row(
        self, index: int, group: PartitionGroup, declines: list[StoredRecord]
    ) -> ReportRow:
        row = self.build_base_row(index, group, None)
        is_revoked = self.findings.is_revoked
        self._add_approvers_and_decliners(
            row,
            [response for response in self.responses if _is_approval(response) and not is_revoked(response)],
            None,
        )
        row.outcome = self.get_undecided_outcome(
            row, is_withdrawn=is_revoked(self.intent), is_declined=bool(declines)
        )
        row.rows_made = None if row.outcome == "voted" else 0
        self._add_authors_and_reviewers(row, index, group, None)
        if self.decisions:
            row.own_word = self.history.wording("own.no_later_decision")
            _append_row_text(row, self.history.wording("row.asked_again"))
        votes = self._get_votes(None)
        if self._has_status:
            modes = {vote.body.judgements[index].outcome.mode for vote in votes}
            has_objection = not modes.isdisjoint((OutcomeKind.DEFER, OutcomeKind.REFUSE))
            row.status = get_undecided_status(row.outcome, has_objection=has_objection)
            _append_row_text(
                row, describe_unwritten_partitions(group, self.list_materializations(group), self.history)
            )
        at = max((vote.body.t for vote in votes), default=self.intent.header.at)
        self._add_findings(row, group, (*votes, *filter(_is_approval, self.responses)), at)
        return row

    def get_undecided_outcome(self, row: ReportRow, *, is_withdrawn: bool, is_declined: bool) -> str:
        """Return the outcome for an audit report row whose intent has no decision.

        The outcome is `declined` only if an approver has declined and the intent still needs an approval.
        """
        if is_withdrawn:
            return "withdrawn"
        if is_declined and "approval" in row.causes:
            return "declined"
        if row.member != self.history.member:
            return "voted"
        return "expired" if self.intent.body.expires <= self.history.now else "defer"

    def _build_approver_response_row(
        self, response: StoredRecord, rows: list[ReportRow], *, is_active: bool
    ) -> ReportRow:
        """Build the audit report row for an approver's approval or decline of an intent.

        The new row takes its classes and its epoch from the same asset's next row in time order.
        """
        at = format_utc_timestamp(response.header.at)
        who = (self.history.describe_approver(response),)
        is_approval = _is_approval(response)
        is_waiting = is_active and rows[-1].outcome == "declined"
        base_row = rows[-1] if is_waiting else next((row for row in rows if row.at >= at), rows[-1])
        row = msgspec.structs.replace(
            base_row,
            at=at,
            outcome="approved" if is_approval else "declined",
            approved_by=who if is_approval else (),
            declined_by=() if is_approval else who,
            answer=response.id.hex(),
        )
        if not is_waiting:
            row.votes = row.causes = row.columns_withheld = row.obligations = ()
            row.versions = row.taken_back = row.found_since = row.vouched_by = row.classes_left = ()
            row.workloads = row.images = row.written_by = row.stop_causes = row.stops = ()
            row.partitions_withheld = 0
            row.rows_made = 0
            row.decision = row.own_word = row.text = row.status = row.delivery = ""
            _append_row_text(row, "" if is_approval else self.format_decline_reason(response))
        if (removal_epoch := self.history.find_key_removal_epoch(response)) is not None:
            _append_row_text(row, self.history.wording("row.void_answer", epoch=removal_epoch))
        earlier_findings = row.found_since
        row.found_since = ()
        self.row_source.add_findings(row, [response], response.header.at, self.history, self.findings)
        row.found_since = sort_unique((*earlier_findings, *row.found_since))
        return row

    def _list_active_declines(self) -> list[StoredRecord]:
        """Return the declines that were neither withdrawn nor followed by an approval from the same person."""
        declines: dict[str, list[StoredRecord]] = {}
        for response in self.responses:
            if _is_approval(response):
                declines.pop(self.history.describe_approver(response), None)
            elif response.body.claim == DECLINED and not self.findings.is_revoked(response):
                declines.setdefault(self.history.describe_approver(response), []).append(response)
        return [response for responses in declines.values() for response in responses]

    def _add_approvers_and_decliners(
        self, row: ReportRow, approvals: list[StoredRecord], until: int | None
    ) -> None:
        """Add the approvers of an intent to `row`, along with the people who had declined by the time `until`.

        A person who declined is listed even if they responded differently later.
        """
        declines = [
            response
            for response in self.responses
            if response.body.claim == DECLINED and (until is None or response.header.at <= until)
        ]
        removal_epochs = ((response, self.history.find_key_removal_epoch(response)) for response in approvals)
        valid_approvals = (
            response
            for response, removal_epoch in removal_epochs
            if removal_epoch is None or row.epoch is None or row.epoch < removal_epoch
        )
        row.approved_by = sort_unique(map(self.history.describe_approver, valid_approvals))
        row.declined_by = sort_unique(map(self.history.describe_approver, declines))
        _append_row_text(row, *map(self.format_decline_reason, declines))

    def format_decline_reason(self, decline: StoredRecord) -> str:
        return _format_decline_reason(decline, self.history)

    def get_evidence_ids(self, decision: StoredRecord | None) -> set[bytes] | None:
        """Return the IDs of the records cited as evidence in the vote request behind a decision or vote.

        Return `None` if the vote request is not available.
        """
        vote_request = self.history.find(decision.body.ask) if decision is not None else None
        return (
            set(vote_request.body.relied)
            if vote_request is not None and isinstance(vote_request.body, VoteRequest)
            else None
        )

    def _add_findings(
        self, row: ReportRow, group: PartitionGroup, extra_records: Iterable[StoredRecord | None], at: int
    ) -> None:
        """Add to an audit report row any problems, such as revocations, that affect the records behind the row.

        The records checked are the intent, the intent's credential, ticket, and inputs, and any `extra_records`.
        """
        history = self.history
        intent = self.intent
        own = map(history.find, (intent.body.credential, *intent.header.subject))
        inputs = _iter_versions_and_credentials(history, map(history.find, group.collect_input_ids()))
        # A vote request also cites the inputs of the intent's other assets, which don't concern this row.
        others = (
            e for e in extra_records if e and (e.header.kind != "actuation" or e.body.intent == intent.id)
        )
        self.row_source.add_findings(row, (intent, *own, *inputs, *others), at, history, self.findings)

    def _get_votes(self, decision: StoredRecord | None) -> list[StoredRecord]:
        """Return the votes that formed `decision`, or each member's newest vote if `decision` is `None`."""
        key = decision.id if decision is not None else b""
        if key not in self._votes_by_decision:
            candidates = map(self.history.find, decision.body.votes) if decision is not None else self.votes
            count = len(self.intent.body.classes)
            complete_votes = (
                v for v in candidates if v and isinstance(v.body, Vote) and len(v.body.judgements) == count
            )
            self._votes_by_decision[key] = [
                vote for _, vote in sorted({v.header.member: v for v in complete_votes}.items())
            ]
        return self._votes_by_decision[key]

    def _add_votes(
        self, row: ReportRow, index: int, group: PartitionGroup, decision: StoredRecord | None
    ) -> None:
        claim = self._claims.get((decision.id, index)) if decision is not None else None
        votes = self._get_votes(decision)
        evaluations: list[GroupEvaluation] = [vote.body.judgements[index] for vote in votes]
        newest: Any = decision or max(votes, key=lambda vote: vote.body.t, default=None)
        epoch = newest.body.epoch if newest is not None else b""
        state = claim.state if claim is not None else evaluations[0].state if evaluations else None
        if newest is not None:
            row.at, row.epoch = format_utc_timestamp(newest.body.t), self.history.get_epoch_number(epoch)
        row.votes = tuple(
            f"{v.header.member}: {j.outcome.mode}" for v, j in zip(votes, evaluations, strict=True)
        )
        row.classes = sort_unique(_collect_classes(self.history, epoch, group.asset, state, group.columns))
        row.owners = state.owners if state is not None else ()
        causes: list[Cause | Need] = [
            reason for evaluation in evaluations for reason in evaluation.outcome.causes
        ]
        causes += (reason for evaluation in evaluations for reason in evaluation.outcome.needs)
        row.causes = sort_unique(reason.code for reason in causes)
        self._add_inputs(row, group, epoch)
        self._add_policy_fields(row, group, epoch)
        sentences = [self.history.describe_reason(epoch, reason) for reason in causes]
        if decision is None:
            row.own_word = self.history.wording("own.no_decision")
        else:
            row.own_word = self.history.wording("own.alone") if len(votes) == 1 else ""
            # A permit may omit some of its intent's assets.
            fallback_outcome = get_unpermitted_outcome_kind(evaluation.outcome for evaluation in evaluations)
            is_refusal = decision.header.kind == "refusal"
            row.outcome = str(
                claim.mode if claim is not None else OutcomeKind.REFUSE if is_refusal else fallback_outcome
            )
            row.decision = decision.id.hex()
            row.vouched_by = (
                sort_unique(self.findings.format_permit_vouchers(decision.body, group))
                if claim is not None
                else ()
            )
        if claim is not None and claim.mode is OutcomeKind.RESTRICT:
            sentences += self._add_restrictions(row, PermittedGroup(group, claim))
        sentences += (
            self.history.wording(
                "row.column_copy", column=unescape_column_name(note.name), source=unescape_column_name(source)
            )
            for note in group.column_notes
            for source in note.copy_of
        )
        _append_row_text(row, *sentences)

    def _add_policy_fields(self, row: ReportRow, group: PartitionGroup, epoch: bytes) -> None:
        if not self._has_status or row.epoch is None:
            return
        row.epoch_drafted_at = format_utc_timestamp(self.history.epochs[epoch].started)
        row.epoch_signers = self.history.list_epoch_signers(row.epoch)
        if _may_have_recipient(row, group):
            row.declared_recipient = self.history.find_declared_recipient(epoch, group.asset)

    def _add_inputs(self, row: ReportRow, group: PartitionGroup, epoch: bytes) -> None:
        names = set[str]()
        classes = set[str]()
        for version in group.collect_input_ids():
            record = self.history.find(version)
            if record is None or not isinstance(record.body, MaterializationRecord):
                names.add(self.history.wording("name.missing_version"))
                continue
            names.add(record.body.asset)
            if self._has_status:
                classes |= find_input_classes(self.history, epoch, record)
                continue
            columns = record.body.content.columns
            classes |= _collect_classes(
                self.history, epoch, record.body.asset, record.header.governance, columns
            )
        groups = self.intent.body.classes
        for parent in (groups[i] for i in group.parents if i < len(groups)):
            names.add(parent.asset)
            classes |= self.history.find_asset_classes(epoch, parent.asset, parent.columns)
        for crossing in group.crossings:
            names.add(crossing.asset or self.history.wording("name.outside_data"))
            classes |= _collect_classes(self.history, b"", "", crossing.state, ())
        row.inputs, row.input_classes = sort_unique(map(unescape_asset_names, names)), sort_unique(classes)

    def _add_restrictions(self, row: ReportRow, permitted: PermittedGroup) -> list[str]:
        """Add the columns, partitions, and obligations that a permit restricts to `row`.

        Returns:
            A sentence that describes each obligation.
        """
        claim = permitted.claim
        row.columns_withheld = tuple(permitted.list_withheld_columns(self.history.find))
        row.partitions_withheld = len(permitted.group.items) - count_range_indices(claim.extent.items)
        row.obligations = tuple(
            " ".join((reason.code, *(f"{name}={value}" for name, value in sorted(reason.parameters.items()))))
            for reason in claim.obligations
        )
        return [self.history.describe_reason(b"", reason) for reason in claim.obligations]

    def list_materializations(self, group: PartitionGroup) -> list[StoredRecord]:
        # Partitions of the same asset that declare different columns belong to different partition groups.
        asset_results = self._results.get(group.asset, ())
        return [
            record
            for record in asset_results
            if group.find_partition_index(record.body.partition) is not None
        ]

    def add_versions(self, row: ReportRow, results: list[StoredRecord]) -> list[StoredRecord]:
        """Add the asset versions that a step committed to an audit report row, and return those versions.

        `results` contains the step's materialization records. Some of these records, such as rollbacks, don't commit a
        version. They are listed separately, in `row.taken_back`.
        """
        versions = [record for record in results if record.header.outcome == "promoted"]
        row.versions = tuple(version.id.hex() for version in versions)
        later = (record.header for record in results if record.header.outcome != "promoted")
        row.taken_back = sort_unique(f"{header.outcome} {header.subject[0].hex()}" for header in later)
        return versions


def _classify_copy_event(root: StoredRecord, history: GovernanceHistory) -> str:
    """Return the audit report outcome for an event that concerns a copy of a version, such as `copied`.

    A partner's download of a shared asset gets the special value `fetched`, but only in report format 6 and later.
    """
    outcome = COPY_EVENT_OUTCOMES[root.body.claim, str(root.header.outcome)]
    if outcome != "copied":
        return outcome
    if history.format_version < RETURNED_COLUMNS_FORMAT:
        return outcome
    if is_fetch_permission_only(root.body):
        return "may_fetch"
    return "fetched" if is_fetch(root.body) else outcome


def build_copy_row(
    row_source: RowSource, history: GovernanceHistory, revocations: Iterable[StoredRecord]
) -> ReportRow:
    """Build the audit report row for a copy event, such as a release, an approval, a view, or a deletion.

    `COPY_EVENT_OUTCOMES` lists the event types. `row_source` contains the record of the event, along with a version of
    the asset concerned.
    """
    root = row_source.root
    header = row_source.root.header
    wording = history.wording
    event = _classify_copy_event(root, history)
    outcome = "copied" if event == "fetched" else event
    who = history.describe_approver(root) or history.describe_signer(root)
    version = next((record for record in row_source.related if record.header.kind == "actuation"), None)
    row = ReportRow(
        at=format_utc_timestamp(header.at),
        outcome="result_approved" if outcome == "copy_approved" and root.body.shown else outcome,
        asset=wording("name.missing_asset"),
        member=header.member,
        recipient=str(root.body.parameters.get(MEMBER, "")),
        realm=header.realm,
        record=root.id.hex(),
        rows_made=0 if version is not None else None,
    )
    if version is not None and (state := version.header.governance) is not None:
        epoch = history.find_version_epoch(version)
        row.asset, row.purpose, row.owners = (
            unescape_asset_names(version.body.asset),
            state.purpose,
            state.owners,
        )
        row.classes = sort_unique(
            _collect_classes(history, epoch, version.body.asset, state, version.body.content.columns)
        )
        if outcome in ("copied", *DISCLOSING_OUTCOMES) and history.format_version >= RETURNED_COLUMNS_FORMAT:
            row.classes_left = sort_unique(find_version_classes(history, epoch, version))
        row.versions = (version.id.hex(),)
        row.rows_made = None if version.body.content.media_type in PADDED_CONTENT_DESCRIPTIONS else 0
    if outcome == "copied":
        row.own_word = wording("own.copied", member=header.member)
        if event == "fetched":
            row.own_word = wording("own.fetched", member=header.member, marker=wording("own.fetched_marker"))
        row.approved_by = sort_unique(map(history.describe_approver, row_source.list_approvals()))
    elif outcome == "deleted":
        is_own = root.body.parameters.get("place") == STORE
        files = root.body.parameters.get("files")
        action = wording("row.deleted_files", count=files) if files else wording("row.found_no_file")
        row.recipient, row.own_word = (
            "" if is_own else EVERYBODY,
            wording("own.deleted", member=header.member),
        )
        row.text = wording(
            "row.deletion_in_store" if is_own else "row.deletion_in_exchange",
            member=header.member,
            action=action,
        )
    elif outcome in UPLOAD_OUTCOMES:
        _add_upload_details(row, row_source, version, history)
    elif outcome == "looked":
        row.looked_by = (who,)
    elif outcome not in ("result_waits", "may_fetch", RECIPIENT_OUTCOME, ENTRY_OUTCOME):
        row.taken_back = sort_unique(
            f"revoked {format_utc_timestamp(record.header.at)}" for record in revocations
        )
        if outcome == "result_declined":
            row.declined_by, row.text = (who,), _format_decline_reason(root, history)
        else:
            row.approved_by, row.text = (
                (who,),
                wording("row.approval_expires", at=format_utc_timestamp(root.body.not_after)),
            )
    if version is not None and row.outcome in ("result_approved", "result_declined"):
        is_same = root.body.shown in (None, version.body.content.digest)
        if not (is_same and header.member == version.member and history.describe_approver(root)):
            _append_row_text(row, wording("row.invalid_answer"))
    return row


def _add_upload_details(
    row: ReportRow, row_source: RowSource, version: StoredRecord | None, history: GovernanceHistory
) -> None:
    """Fill in the destination and recipient of a delivery, or of an unconfirmed or failed upload."""
    root = row_source.root
    if row.outcome == DELIVERY_OUTCOME:
        delivery = read_delivery(version, root, row_source.details) if version is not None else None
        set_delivery_fields(row, delivery, history.wording)
    else:
        set_attempt_fields(row, read_attempt(root.body, row_source.details), history.wording)
    if version is not None and history.format_version >= RECIPIENTS_FORMAT:
        epoch = history.find_version_epoch(version)
        row.declared_recipient = history.find_declared_recipient(epoch, version.body.asset)


def _mark_ignored_approval(row: ReportRow, row_source: RowSource, history: GovernanceHistory) -> None:
    """If an approval of copies didn't count under the rules at its time, state why instead of when it expires."""
    root = row_source.root
    epochs = [i for i, epoch in history.epochs.items() if epoch.started <= root.header.at]
    rules = history.get_policy_records(epochs[-1]) if epochs else []
    version = next((record for record in row_source.related if record.header.kind == "actuation"), None)
    if version is None or not rules:
        return
    link = history.find(root.authority) if root.authority is not None else None
    credential = link.body if link is not None and isinstance(link.body, Credential) else None
    taxonomy, *policies = (record.body for record in rules)
    if problem := find_approval_problem(
        policies,
        taxonomy,
        version.body.asset,
        version.member,
        row.owners,
        row.recipient,
        root.member,
        credential,
    ):
        reason = history.wording(f"ignored.{problem}", member=root.member)
        row.text = history.wording(
            "ignored.sentence", epoch=history.get_epoch_number(epochs[-1]), reason=reason
        )
        row_source.proofs.setdefault(row.asset, set()).update(record.id for record in rules)
