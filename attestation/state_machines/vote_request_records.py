"""Selects the approvals, reviews, and other records to include in a vote request, and sets the request's timeout.

The module gathers every known record that may help the intent. Listing more records than necessary is harmless, because
the evaluation uses only those that apply.

A request can list only a limited number of records. The most important ones therefore come first, and the remaining
space is divided among the members that signed the rest. The lineage of the inputs doesn't count toward the limit,
because a request can depend on the lineage without listing its records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sized
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.epochs import EpochState
from comity.attestation.evaluation.adverse import evaluate_adverse_records
from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.evaluation.certifications import get_certified_class, is_valid_certification
from comity.attestation.evaluation.evidence import matches_software
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import (
    collect_version_evidence,
    get_credential_chain,
)
from comity.attestation.state_machines.voucher_lookup import (
    collect_required_voucher_keys,
    find_covering_vouchers,
)
from comity.protocol.bodies.execution import (
    Attestation,
    Intent,
    MaterializationRecord,
    Observation,
    ScopeEpoch,
    Transition,
    Verification,
    VoteRequest,
)
from comity.protocol.bodies.governance import Endorsement, OwnerPolicy, ReferenceValues
from comity.protocol.bodies.workloads import has_workload_claim
from comity.protocol.decision_inputs.code_reviews import AUTHORED, covers_asset, get_review_authors
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch, Voucher
from comity.protocol.limits import (
    ADVERSE_PER_VOTE_MAX,
    DEPENDENCY_RECORDS_MAX,
    ENDORSEMENTS_MAX,
    VOTE_REQUEST_BYTES_MAX,
    VOTE_REQUEST_RECORDS_MAX,
)
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

ADVERSE_RECORD_BUDGET: Final = ADVERSE_PER_VOTE_MAX // 2
"""How many adverse records a vote may have to list because of other parties' favorable records.

The rest of a vote's capacity is reserved for adverse records against what the step itself depends on.
"""
VOTES_WAIT_S: Final = 5.0
"""How many seconds to wait for the votes on a request before it times out."""
RECORDS_WITHOUT_EXTRA_WAIT: Final = 256
"""How many records can be attached to a vote request without extending the timeout."""
RECORDS_PER_S: Final = 200
"""How many additional records a busy voter admits per second. An idle voter admits twenty times as many."""


@dataclass(frozen=True, slots=True)
class VoteRequestRecords:
    """The records that a vote request can rely on, such as credentials, approvals, and lineage.

    Attributes:
        listed: the records that the request lists explicitly, by ID, up to `DEPENDENCY_RECORDS_MAX`.
        lineage: the lineage records of the intent's inputs, by ID. Empty if those records are in `listed` instead.
        watched: IDs and names that trigger a recheck of the intent if a new record refers to them. They identify the
            intent, missing records, the inputs' owners, the step's code, the kind of attestation evidence, and any
            coalitions that must supply vouchers.
        epochs: the epochs of other coalitions that are needed to verify the vouchers, by ID.
    """

    listed: dict[bytes, AnyRecord]
    lineage: dict[bytes, AnyRecord]
    watched: frozenset[bytes | str]
    epochs: Mapping[bytes, AnyRecord]

    def to_dict(self) -> dict[bytes, AnyRecord]:
        return {**self.lineage, **self.listed, **self.epochs}

    def build_vote_request(self, intent: bytes, epoch: EpochState, t: int) -> VoteRequest:
        epochs = (ScopeEpoch(scope=epoch.coalition, epoch=epoch.id),)
        return VoteRequest(
            NO_SALT, intent, t, epochs, relied=tuple(sorted(self.listed)), lineage=bool(self.lineage)
        )


def gather_supporting_records(
    intent: VerifiedRecord[Intent], record_set: RecordSet, t: int, offered: Iterable[AnyRecord] = ()
) -> VoteRequestRecords:
    """Select the records that support a vote request for `intent` at time `t`, in whole seconds.

    At most `DEPENDENCY_RECORDS_MAX` records are listed, in this order:

    1. The requester's credentials, and other members' certifications of them.
    2. The records in `offered`.
    3. The inputs' lineage records. These are listed individually only if some are missing, or if the coalition uses the
       first protocol version.
    4. The newest policy of each owner of the inputs.
    5. Vouchers.
    6. Approvals and other supporting records, with the remaining space shared fairly among the members that signed
       them.
    7. The observations of which workloads committed the inputs. These only inform the voters, so they must not displace
       a record that could affect the decision.

    Revocations, failure reports, and the like are omitted. So are credentials that the node temporarily distrusts
    because it was restored from a backup.

    Args:
        offered: the records that came with the intent, such as a launch ticket or attestation evidence.
    """
    chosen: dict[bytes, AnyRecord] = {}
    watched: set[bytes | str] = {intent.id, intent.body.credential}

    def include_record(record: AnyRecord | None) -> None:
        if record is not None and len(chosen) < DEPENDENCY_RECORDS_MAX and not record.is_adverse():
            chosen.setdefault(record.id, record)

    is_set_aside = record_set.is_distrusted_after_restore(intent.body.credential)
    links = [] if is_set_aside else get_credential_chain(intent.body.credential, record_set)
    for link in links:
        include_record(link)
        if link.body.previous is not None:
            watched.add(link.body.previous)
            include_record(record_set.get(link.body.previous))
    certifications = list_certifications(links[0], record_set, t) if links else []
    for record in (*certifications, *offered):
        include_record(record)
        if isinstance(record.body, Attestation):
            for challenge in record.body.challenges:
                include_record(record_set.get(challenge))
    inputs = sorted(intent.body.collect_input_ids())
    lineage, missing = collect_lineage(inputs, record_set.get)
    if record_set.edition is Edition.FIRST or missing:
        # If a record is missing, the request is deferred and the response identifies that record. For this to work, the
        # request must list the available records individually.
        for materialization_id in inputs:
            for record in collect_version_evidence(materialization_id, record_set):
                include_record(record)
        lineage = {}
    owners = _collect_input_owners(inputs, record_set)
    for record in record_set.list_by_type(OwnerPolicy):
        if record.member in owners and not record_set.state.find_successors(record):
            include_record(record)
    needed = collect_required_voucher_keys(record_set, intent, t)
    for voucher in find_covering_vouchers(record_set, needed, t).values():
        include_record(voucher.record)
    epoch_ids = (i for voucher in filter_by_body_type(Voucher, chosen.values()) for i in voucher.body.epochs)
    epochs = {epoch.id: epoch for epoch in record_set.get_all(set(epoch_ids), RecognizedEpoch)}
    watched.update(coalition for _, coalition, _ in needed)
    candidates = _list_candidate_records(intent, inputs, owners, chosen, record_set, t)
    usable = (
        r
        for r in candidates
        if r.authority is None or not record_set.is_distrusted_after_restore(r.authority)
    )
    within_budget = _limit_to_adverse_budget(sorted(usable, key=has_workload_claim), intent, record_set, t)
    for record in sorted(
        _order_by_fair_share(within_budget, len(chosen), record_set), key=has_workload_claim
    ):
        include_record(record)
    attestation_keys = (key for body in _list_attestations(chosen) for key in (body.context.code, body.type))
    watched.update(missing, owners, attestation_keys)
    watched.update(group.source for group in intent.body.classes if group.source is not None)
    return VoteRequestRecords(chosen, lineage, frozenset(watched), epochs)


def list_certifications(credential: AnyRecord, record_set: RecordSet, t: int) -> list[AnyRecord]:
    """Return the valid, unrevoked certifications of a credential: for each class, the one that expires last."""
    governance = record_set.get_governance()
    by_class: dict[str, AnyRecord] = {}
    observations = filter_by_body_type(Observation, record_set.list_by_subject(credential.id))
    for record in sorted(observations, key=lambda r: (r.body.not_after, r.id)):
        is_valid = governance is not None and is_valid_certification(record, credential, governance, t)
        if is_valid and not _count_adverse_records(record, credential, record_set, t):
            by_class[get_certified_class(record)] = record
    return list(by_class.values())


def _list_candidate_records(
    intent: VerifiedRecord[Intent],
    input_ids: list[bytes],
    owners: set[str],
    chosen: Mapping[bytes, AnyRecord],
    record_set: RecordSet,
    t: int,
) -> list[AnyRecord]:
    """Return the records that may help an intent, such as approvals, reviews, and transitions, most useful first.

    A record is *challenged* if a revocation, a conflicting record, or the like affects it or its signer's credentials.
    The result omits the following:

    - Challenged code reviews and statements of who wrote the code.
    - Challenged transitions in which an owner waives its right to consent.
    - Challenged reference values and hardware vendors' files, from version 3 of the evaluation rules on.
    - Revoked check results for the inputs.
    """
    observations = filter_by_body_type(Observation, record_set.list_by_subject(intent.id))
    # Declined approvals are informational, and aren't evidence.
    favorable = [
        record for record in observations if not record.is_adverse() and record.body.claim != DECLINED
    ]
    transitions = [
        record
        for record in list_intent_transitions(record_set, intent.body)
        # An output's state is derived from the vote request alone, so a revoked release would still affect it.
        if record.body.type != "release" or not _count_adverse_records(record, intent, record_set, t)
    ]
    return [
        *(r for r in favorable if r.body.claim == "approval" and r.body.shown == intent.header.body.digest),
        *_select_code_statements(intent, record_set, t),
        *(r for r in transitions if r.member in owners),
        *(
            record
            for record in (
                *_select_reference_values(chosen, record_set, t),
                *_select_endorsements(chosen, intent, record_set, t),
            )
            if record_set.edition < Edition.THIRD or not _count_adverse_records(record, intent, record_set, t)
        ),
        *favorable,
        *_list_favorable_reports(input_ids, record_set),
        *transitions,
    ]


def _select_code_statements(intent: VerifiedRecord[Intent], record_set: RecordSet, t: int) -> list[AnyRecord]:
    """Return the unexpired records of who wrote and who reviewed an intent's code.

    Authorship records come first, because an author may not review their own code. A record is omitted in any of these
    cases:

    - It is redundant, because the same signer made the same statement about the same outputs in records that expire
      later.
    - The node temporarily distrusts it, because the node was restored from a backup.
    - A revocation, a conflicting record, or the like affects the record or its signer's credential.
    """
    covered: dict[bytes, set[str]] = {}
    statements_by_id: dict[bytes, VerifiedRecord[Observation]] = {}
    for group in intent.body.classes:
        for record in filter_by_body_type(
            Observation, record_set.list_by_subject(group.source) if group.source is not None else ()
        ):
            if is_unexpired_code_statement(record, t) and covers_asset(record.body, group.asset):
                statements_by_id[record.id] = record
                covered.setdefault(record.id, set()).add(group.asset)
    statements: list[AnyRecord] = []
    assets_by_statement: dict[tuple[object, ...], set[str]] = {}
    for record in sorted(
        statements_by_id.values(), key=lambda r: (r.body.claim != AUTHORED, -r.body.not_after, r.id)
    ):
        already_covered = assets_by_statement.setdefault(
            (record.authority, record.body.claim, get_review_authors(record.body)), set()
        )
        if covered[record.id] <= already_covered or record_set.is_distrusted_after_restore(record.id):
            continue
        if not _count_adverse_records(record, intent, record_set, t):
            already_covered |= covered[record.id]
            statements.append(record)
    return statements


def _limit_to_adverse_budget(
    records: Iterable[AnyRecord], intent: AnyRecord, record_set: RecordSet, t: int
) -> list[AnyRecord]:
    """Drop supporting records that would force a vote to list too many revocations and similar records.

    A vote must list every revocation of the supporting records, and the step is refused if there are too many. A member
    could therefore block a step by signing many supporting records and then revoking them.

    To prevent that, the selected records may have at most `ADVERSE_RECORD_BUDGET` revocations and similar records
    against them in total. At most `DEPENDENCY_RECORDS_MAX` supporting records are considered per member.
    """
    budget = ADVERSE_RECORD_BUDGET
    count_by_member: Counter[str] = Counter()
    selected: list[AnyRecord] = []
    for record in {record.id: record for record in records}.values():
        count_by_member[record.member] += 1
        if count_by_member[record.member] > DEPENDENCY_RECORDS_MAX:
            continue
        adverse_count = _count_adverse_records(record, intent, record_set, t)
        if adverse_count <= budget:
            budget -= adverse_count
            selected.append(record)
    return selected


def _count_adverse_records(record: AnyRecord, intent: AnyRecord, record_set: RecordSet, t: int) -> int:
    """Count the revocations, conflicting records, and the like that affect `record` or its signer's credentials.

    A vote would have to list all of them if its vote request included `record`.
    """
    links = get_credential_chain(record.authority, record_set)
    rivals = sum(len(record_set.state.find_conflicting_records(link)) for link in (record, *links))
    authority = record_set.get(record.authority)
    dependency_records = {part.id: part for part in (record, authority, *links) if part is not None}
    candidates, reporter_credentials = find_adverse_records(dependency_records, record_set)
    governance = record_set.get_governance() if candidates else None
    if governance is None:
        return rivals
    reporting_rights = ReportingRights(
        governance.epoch, governance.taxonomy, governance.observers, reporter_credentials
    )
    return rivals + len(
        evaluate_adverse_records(
            candidates.values(), intent, None, dependency_records, {}, reporting_rights, t
        ).ids
    )


def _order_by_fair_share(
    records: Iterable[AnyRecord], chosen_count: int, record_set: RecordSet
) -> list[AnyRecord]:
    """Order `records`, with their credential chains, so that members share the space in a vote request fairly.

    Each member gets an equal quota, and records beyond a member's quota go last. A member that publishes many records
    therefore can't crowd out the records of others.
    """
    share = max(1, (DEPENDENCY_RECORDS_MAX - chosen_count) // max(1, len(record_set.epoch.members)))
    used: dict[str, int] = {}
    first: list[AnyRecord] = []
    later: list[AnyRecord] = []
    for record in {record.id: record for record in records}.values():
        with_credentials = [record]
        if record.role == "subject":
            with_credentials += get_credential_chain(record.authority, record_set)
        used[record.member] = used.get(record.member, 0) + len(with_credentials)
        (first if used[record.member] <= share else later).extend(with_credentials)
    return [*first, *later]


def _list_attestations(chosen: Mapping[bytes, AnyRecord]) -> list[Attestation]:
    return [record.body for record in chosen.values() if isinstance(record.body, Attestation)]


def _select_reference_values(
    chosen: Mapping[bytes, AnyRecord], record_set: RecordSet, t: int
) -> list[AnyRecord]:
    """Return the published reference values that are relevant to a step's attestation evidence.

    Values that match the step's software come first, followed by values for its kind of hardware. Among the hardware
    values, those with root certificates come first, and then the newest.
    """
    evidence = _list_attestations(chosen)
    publishers = record_set.epoch.body.publishers
    published = [r for r in record_set.list_by_type(ReferenceValues) if r.member in publishers]
    software = [r for r in published if any(matches_software(r.body, body.context) for body in evidence)]
    kinds = {body.type for body in evidence}
    machines = [r for r in published if r.body.type in kinds and not 0 < r.body.not_after <= t]
    machines.sort(key=lambda r: (not r.body.roots, -r.header.at))
    return [*software, *machines]


def _select_endorsements(
    chosen: Mapping[bytes, AnyRecord], intent: AnyRecord, record_set: RecordSet, t: int
) -> list[VerifiedRecord[Endorsement]]:
    """Return the hardware vendors' files, such as certificates, for verifying a step's attestation evidence.

    A file must have been published by the requester's organization or by a publisher of reference values. If there are
    too many files, those that the evidence needs are chosen first, and then the newest.
    """
    kinds = {body.type for body in _list_attestations(chosen)} - {"software"}
    authors = {intent.member, *record_set.epoch.body.publishers}
    published = record_set.list_by_type(Endorsement) if kinds else ()
    endorsements = [
        r for r in published if r.member in authors and r.body.type in kinds and t < r.body.not_after
    ]
    endorsements.sort(key=lambda record: record.header.at, reverse=True)
    if len(endorsements) <= ENDORSEMENTS_MAX:
        return endorsements
    from comity.attestation.evidence.needed_endorsements import select_needed_endorsements

    device = next(body for body in _list_attestations(chosen) if body.type in kinds)
    needed_indices = select_needed_endorsements(
        device.type, device.blob, [record.body.blob for record in endorsements]
    )
    return [endorsements[index] for index in dict.fromkeys((*needed_indices, *range(len(endorsements))))][
        :ENDORSEMENTS_MAX
    ]


def has_approval_set_aside(records: Iterable[SignedRecord], record_set: RecordSet) -> bool:
    """Check whether `records` contains an approval under a credential that this member temporarily distrusts.

    A member distrusts some of its own credentials after its node is restored from a backup.
    """
    credentials = (record.header.authority for record in records if record.header.outcome == "approved")
    return any(
        credential is not None and record_set.is_distrusted_after_restore(credential)
        for credential in credentials
    )


def list_intent_transitions(record_set: RecordSet, intent: Intent) -> list[VerifiedRecord[Transition]]:
    """Return the transitions that apply to at least one of the intent's outputs."""
    return [
        record
        for record in record_set.list_by_type(Transition)
        if any(matches_pattern(record.body.asset, group.asset) for group in intent.classes)
    ]


def _collect_input_owners(input_ids: Iterable[bytes], record_set: RecordSet) -> set[str]:
    owners: set[str] = set()
    for version in record_set.get_all(input_ids, MaterializationRecord):
        if version.header.governance is not None:
            owners.update(version.header.governance.owners)
    return owners


def _list_favorable_reports(input_ids: Iterable[bytes], record_set: RecordSet) -> list[AnyRecord]:
    """Return the passed checks and other favorable reports about an intent's inputs, except revoked ones.

    Including a revoked report would force each vote to list its revocation, and a vote can list only a limited number
    of those.
    """
    about_inputs = (record for input_id in input_ids for record in record_set.list_by_subject(input_id))
    reports: list[AnyRecord] = [
        record
        for record in about_inputs
        if isinstance(record.body, Observation | Verification) and not record.is_adverse()
    ]
    adverse = record_set.list_adverse_records({record.id for record in reports})
    revocations = [record for record in adverse if record.header.kind == "revocation"]
    revoked_ids = {subject for revocation in revocations for subject in revocation.header.subject}
    return [record for record in reports if record.id not in revoked_ids]


def compute_vote_timeout_s(attached: Sized) -> float:
    """Return how many seconds to wait for votes, which grows with the number of records attached to the request."""
    return VOTES_WAIT_S + max(0, len(attached) - RECORDS_WITHOUT_EXTRA_WAIT) / RECORDS_PER_S


def select_attached_records(
    intent: VerifiedRecord[Intent], dependency_records: dict[bytes, AnyRecord]
) -> tuple[SignedRecord, ...]:
    """Return the intent and the execution log records to send with a vote request, up to the size limit.

    Governance records aren't attached, because every member already has most of them. A voter requests any that it
    lacks.
    """
    records = (dependency_records[i].record for i in sorted(dependency_records))
    return select_records_within_size(
        VOTE_REQUEST_BYTES_MAX, (intent.record, *(r for r in records if r.kind.log == "execution"))
    )


def select_records_within_size(bytes_max: int, records: Iterable[SignedRecord]) -> tuple[SignedRecord, ...]:
    """Return the leading `records` that fit in `bytes_max` bytes of a network frame.

    The first record is always included, and the count is limited to half of `VOTE_REQUEST_RECORDS_MAX`.
    """
    chosen: list[SignedRecord] = []
    size = 0
    for record in records:
        size += len(record.header_bytes) + len(record.body_bytes or b"") + 256
        if chosen and (size > bytes_max or len(chosen) == VOTE_REQUEST_RECORDS_MAX // 2):
            break
        chosen.append(record)
    return tuple(chosen)
