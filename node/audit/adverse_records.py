"""Finds the revocations, invalidations, code reviews, and vouchers to show in a row of an audit report.

Each row has a "Found since" field, which lists revoked keys, revoked approvals, and invalidated versions, regardless of
when they were recorded. A revocation or invalidation counts only if its signer was authorized. This module checks that
authorization with the same functions that nodes use to vote, so a report lists the same records as `comity why`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.offline import build_vote_context, find_common_code_statements
from comity.attestation.evaluation.adverse import (
    OUT_OF_DATE,
    is_effective_revocation,
    is_out_of_date_report,
    is_taint_report,
)
from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.evaluation.evaluation_context import EvaluationContext
from comity.attestation.evaluation.recognition import list_vouched_origins
from comity.attestation.evaluation.reporting_rights import (
    ReportingRights,
    is_report,
    may_report,
    trace_report_credentials,
)
from comity.attestation.evaluation.reviews import ValidCodeStatements
from comity.attestation.state_machines.releases import COPY_DECLINED
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_grants import describe_grant, get_grant_outcome
from comity.node.messages.vouchers import build_voucher_rows
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.contradictions import CONTRADICTION_RULES
from comity.protocol.bodies.execution import PartitionGroup, Permit, Vote
from comity.protocol.decision_inputs.code_reviews import AUTHORED, OUTCOMES
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import CHAIN_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import AnyRecord

RelatedRecordLookup = Callable[[bytes], Sequence[StoredRecord]]
ADVERSE_RECORD_KINDS: Final = (
    "revocation",
    "suspension",
    "actuation",
    "observation",
    "verification",
    "misbehaviour",
)
"""The kinds of records that can count against another record, as a revocation does."""
_REPORTABLE_KINDS: Final = ("actuation", "observation", "intent")
"""The kinds of records for which voting nodes take a member's report into account."""
_EVENT_BY_RECORD_KIND: Final = {
    "revocation": "revoked",
    "suspension": "suspended",
    "misbehaviour": "contradicted",
}


@dataclass(frozen=True, slots=True)
class AdverseFinding:
    """A finding that one record, such as a revocation or an invalidation, undermines another record.

    Attributes:
        record: The revocation, invalidation, or similar record.
        target: The record that it applies to.
        what: A one-word label, such as `revoked` or `marked`.
        proof: The IDs of the records from which a third party can derive the same finding.
    """

    record: StoredRecord
    target: StoredRecord
    what: str
    proof: tuple[bytes, ...]

    def format_report_entry(self) -> str:
        """Format the finding for the `found_since` field of an audit report.

        The entry contains no prose, because wording changes between Comity versions.
        """
        body = self.record.body
        details = {
            "by": self.record.header.member,
            "reason": getattr(body, "reason", ""),
            "stolen_since": format_utc_timestamp(since)
            if (since := getattr(body, "compromised_since", 0))
            else "",
            "until": format_utc_timestamp(body.until) if self.what == "suspended" else "",
        }
        first = (
            f"{format_utc_timestamp(self.record.header.at)} {self.what} {self.target.header.kind}"
            f" {self.target.id.hex()[:16]}"
        )
        return " ".join((first, *(f"{name}={value}" for name, value in details.items() if value)))

    def format_sentence(self, history: GovernanceHistory) -> str:
        """Describe the finding in a sentence that starts with a lowercase letter."""
        body = self.record.body
        header = self.record.header
        messages = history.wording
        reason = getattr(body, "reason", "")
        since = getattr(body, "compromised_since", 0)
        kind = self.target.header.kind
        is_withdrawn = self.what == "revoked" and kind in ("observation", "intent", "offer")
        event = "withdrawn" if is_withdrawn else self.what
        has_reason = reason not in ("", "withdrawn")
        return messages(
            "adverse.sentence",
            record=_describe_record(self.target, history),
            event=messages.sections["event"].get(event) or messages("adverse.event", what=event),
            at=format_utc_timestamp(header.at),
            member=header.member,
            until=messages("adverse.until", at=format_utc_timestamp(body.until))
            if event == "suspended"
            else "",
            reason=messages("adverse.reason", reason=reason.replace("_", " ")) if has_reason else "",
            stolen=messages("adverse.stolen", at=format_utc_timestamp(since)) if since else "",
        )


def _describe_record(record: StoredRecord, history: GovernanceHistory) -> str:
    kind = record.header.kind
    short_id = record.id.hex()[:16]
    messages = history.wording
    if get_grant_outcome(record, history.format_version):
        return describe_grant(record, history, "record")
    if kind == "credential":
        return messages("record.credential", holder=history.describe_credential_holder(record.id)[0])
    if kind == "offer":
        return messages("record.offer", id=short_id, table=record.body.table)
    if kind == "actuation":
        return messages("record.version", id=short_id, asset=unescape_asset_names(record.body.asset))
    if kind == "observation" and record.body.claim in OUTCOMES:
        key = "record.authorship" if record.body.claim == AUTHORED else "record.review"
        return messages(key, id=short_id, signer=history.describe_signer(record))
    if kind == "observation" and (approver := history.describe_approver(record)):
        is_decline = record.body.claim in (DECLINED, COPY_DECLINED)
        return messages("record.decline" if is_decline else "record.approval", name=approver)
    return messages(
        "record.other", kind=messages.format_name("kind", kind), id=short_id, member=record.header.member
    )


class _LazyVerifiedRecords(dict[bytes, Any]):
    """A mapping from ID to verified record, for the evaluation code, that loads each record on first access."""

    def __init__(self, read: Callable[[bytes], AnyRecord | None]) -> None:
        self._read = read

    def __missing__(self, wanted: bytes) -> Any:
        if (record := self.get(wanted)) is None:
            raise KeyError(wanted)
        return record

    def __contains__(self, wanted: Any) -> bool:
        return self.get(wanted) is not None

    def get(self, wanted: bytes, _: Any = None) -> Any:
        return super().get(wanted) or self.setdefault(wanted, self._read(wanted))


class AdverseRecordFinder:
    """Finds the valid adverse records, such as revocations and invalidations, that apply to given records.

    Args:
        lookup_related_records: A function that takes a record ID and returns every record that refers to it, regardless
            of author.
    """

    def __init__(self, history: GovernanceHistory, lookup_related_records: RelatedRecordLookup) -> None:
        self._history = history
        self._lookup_related_records = lookup_related_records
        self._directory: KeyDirectory | None = None
        self._verified_authorities: dict[bytes, AnyRecord] = {}
        self._findings_by_record: dict[bytes, list[AdverseFinding]] = {}
        self._findings_by_authority: dict[bytes, list[AdverseFinding]] = {}

    def find_adverse_records(self, records: Iterable[StoredRecord | None], at: int) -> list[AdverseFinding]:
        """Return the problems, such as revocations and invalidations, that affect the given records, oldest first.

        A problem also affects a record if it concerns a certificate or credential that the record relies on.
        Suspensions that ended before the time `at` are omitted.
        """
        findings = {
            (finding.record.header.at, finding.record.id, finding.target.id): finding
            for record in records
            if record is not None
            for finding in (
                *self._get_record_findings(record),
                *self._get_authority_findings(record.authority),
            )
            if finding.what != "suspended" or finding.record.body.until > at
        }
        return [findings[key] for key in sorted(findings)]

    def is_revoked(self, record: StoredRecord) -> bool:
        """Check whether `record` has been revoked by someone who is authorized to revoke it."""
        return any(finding.what == "revoked" for finding in self._get_record_findings(record))

    def list_counted_code_statements(self, votes: Iterable[StoredRecord]) -> list[ValidCodeStatements]:
        """Return the code reviews and authorship statements that all given votes on an intent accepted as valid.

        An intent divides its output partitions into groups that are evaluated together, and the result has one entry
        per group. The result is empty if a required record is missing.
        """
        verified_records = _LazyVerifiedRecords(self._find_verified)
        try:
            distinct_votes = {(vote.body.ask, vote.body.adverse): vote for vote in votes}.values()
            return find_common_code_statements(
                build_vote_context(
                    verified_records[vote.id].as_type(Vote),
                    verified_records,
                    self._history.build_epoch_governance(vote.body.epoch),
                )
                for vote in distinct_votes
            )
        except (KeyError, DecodeError):
            return []

    def rebuild_vote_context(self, vote: StoredRecord) -> EvaluationContext | None:
        """Return the records and the edition with which a vote was cast, or `None` if any is unavailable."""
        records = _LazyVerifiedRecords(self._find_verified)
        try:
            governance = self._history.build_epoch_governance(vote.body.epoch)
            governance = replace(governance, edition=ENGINES[vote.body.engine])
            return build_vote_context(records[vote.id].as_type(Vote), records, governance)
        except (KeyError, DecodeError):
            return None

    def format_permit_vouchers(self, permit: Permit, group: PartitionGroup) -> Iterator[str]:
        """Yield the vouchers that a permit relies on, formatted for the `vouched_by` field of an audit report.

        `group` is a set of the intent's output partitions. Only the vouchers that those partitions rely on are
        included.
        """
        vote_request = (
            self._history.find(permit.ask)
            if self._history.recognizes_other_coalitions(permit.epoch)
            else None
        )
        if vote_request is None:
            return
        verified_records = _LazyVerifiedRecords(self._find_verified)
        for row in build_voucher_rows(
            list_vouched_origins(
                permit, [group], verified_records.get, self._history.build_epoch_governance(permit.epoch)
            )
        ):
            asset = unescape_asset_names(row["asset"])
            signers = " ".join(row["signers"])
            yield self._history.wording(
                "name.voucher",
                name=row["name"],
                coalition=row["coalition"][:16],
                asset=asset,
                signers=signers,
            )

    def _get_authority_findings(self, authority: bytes | None) -> list[AdverseFinding]:
        if authority is None:
            return []
        if authority not in self._findings_by_authority:
            self._findings_by_authority[authority] = [
                f for link in self._list_authority_chain(authority) for f in self._get_record_findings(link)
            ]
        return self._findings_by_authority[authority]

    def _list_authority_chain(self, authority: bytes | None) -> list[StoredRecord]:
        """Return the certificate or credential with the ID `authority`, followed by its delegation chain."""
        links: list[StoredRecord] = []
        while authority is not None and len(links) <= CHAIN_MAX and (link := self._history.find(authority)):
            links.append(link)
            authority = link.authority
        return links

    def _get_record_findings(self, record: StoredRecord) -> list[AdverseFinding]:
        if not self._lookup_related_records(record.id):
            return []
        if record.id not in self._findings_by_record:
            self._findings_by_record[record.id] = list(self._iter_valid_objections(record))
        return self._findings_by_record[record.id]

    def _iter_valid_objections(self, record: StoredRecord) -> Iterator[AdverseFinding]:
        for objection in self._lookup_related_records(record.id):
            adverse = self._verify_stored_record(objection)
            target = self._verify_stored_record(record)
            if adverse is None or target is None:
                continue
            kind = objection.header.kind
            # Accept misbehavior proofs only for `CONTRADICTION_RULES`. Nodes store proofs for other rules without
            # checking them, whatever their headers refer to.
            if (
                kind == "misbehaviour" and objection.body.rule in CONTRADICTION_RULES
            ) or is_effective_revocation(adverse, target, self._verified_authorities, None):
                yield AdverseFinding(objection, record, _EVENT_BY_RECORD_KIND[kind], (objection.id,))
            elif kind == "actuation":
                if target.header.kind == kind and adverse.member == target.member:
                    yield AdverseFinding(objection, record, str(objection.header.outcome), (objection.id,))
            elif is_report(adverse) and target.header.kind in _REPORTABLE_KINDS:
                rules = self._find_rules_allowing_report(adverse, target)
                event = "marked" if is_taint_report(adverse, target) else str(objection.header.outcome)
                if target.header.kind == "actuation" and is_out_of_date_report(objection.body):
                    event = OUT_OF_DATE
                if rules:
                    yield AdverseFinding(
                        objection, record, event, (objection.id, *(rule.id for rule in rules))
                    )

    def _find_rules_allowing_report(self, report: AnyRecord, target: AnyRecord) -> list[StoredRecord]:
        """Return the rules that entitle someone to report a problem with a record, such as an incorrect version.

        `report` is the signed report, and `target` is the record that it is about. The rules are returned as the latest
        taxonomy and policy records.

        The result is empty if those rules don't entitle the report's signer. It is also empty if the report or the
        signer's credential has been revoked.
        """
        rules = self._history.get_latest_policy_records()
        for link in trace_report_credentials(report, self._verified_authorities):
            adverse = (
                self._verify_stored_record(record)
                for record in self._lookup_related_records(link.id)
                if record.header.kind in REVOKING_KINDS
            )
            if any(
                record
                and is_effective_revocation(record, link, self._verified_authorities, self._history.now)
                for record in adverse
            ):
                return []
        if not rules:
            return []
        observers = frozenset[str](name for policy in rules[1:] for name in policy.body.observers)
        reporting_rights = ReportingRights(
            self._history.get_latest_epoch(), rules[0].body, observers, self._verified_authorities
        )
        return rules if may_report(report, target, reporting_rights) else []

    def _find_verified(self, record_id: bytes) -> AnyRecord | None:
        record = self._history.find(record_id)
        return self._verify_stored_record(record) if record else None

    def _verify_stored_record(self, record: StoredRecord) -> AnyRecord | None:
        """Convert a stored record to the verified form that the evaluation code uses.

        Return `None` if no member has certified the record's signing key.
        """
        if self._directory is None:
            self._directory = KeyDirectory()
            for epoch in self._history.epochs.values():
                self._directory.add_member_keys(epoch.members)
        try:
            for link in reversed(self._list_authority_chain(record.authority)):
                if link.id not in self._verified_authorities:
                    self._verified_authorities[link.id] = verify_record(
                        link.to_signed_record(), self._directory, verified_before=True
                    )
                    self._directory.add_certified_key(self._verified_authorities[link.id])
            return verify_record(record.to_signed_record(), self._directory, verified_before=True)
        except (DecodeError, VerificationError):
            return None
