"""Applies revocations, suspensions, failed checks and other adverse records to an ask, and decides who may revoke.

An adverse record counts against an ask as soon as a voter holds it.
An adverse record counts only if its author is entitled to it for that subject. So one liar's invented failure
blocks nobody.

- The issuer of a credential, or the holder that delegated it, can revoke it.
- The writer, an owner, or an observer that policy names can report a failed check.
- A proof of misbehaviour, or a newer epoch of a recognised coalition, needs no trust in its author.

Spec: docs/spec/decision.md section 3.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final

from comity.attestation.authority.findings import Finding, build_version_parameters, refuse, shorten_record_id
from comity.attestation.authority.recognized_coalitions import is_voucher_superseded
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.evaluation.reporting_rights import (
    ReportingRights,
    collect_author_credentials,
    is_report,
    may_report,
    trace_report_credentials,
)
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Verification,
    VoteRequest,
)
from comity.protocol.bodies.governance import Credential, OwnerPolicy, Suspension
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_index import (
    NODE_KEYS,
    ORGANIZATION_KEYS,
    REVOKING_KINDS,
    get_sequence_key,
    get_signer_keys,
)
from comity.protocol.decision_inputs.launch_tickets import get_ticket_id, is_second_run
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch, Voucher
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX, CHAIN_MAX
from comity.protocol.pooling.records import Offer
from comity.protocol.serialization.kinds import list_kinds_with_trait
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

_LAPSING_KINDS: Final = list_kinds_with_trait("lapses")
_REVOCABLE_KINDS: Final = list_kinds_with_trait("revocable")

ANCESTOR_FAILED: Final = "ancestor_failed"
"""Claim of a report that marks an actuation, because an input of it was found wrong later."""
OUT_OF_DATE: Final = "out_of_date"
"""A withdrawal has reached a version: the check of its failed verification, the `cause` of a mark, and the finding."""


@dataclass(frozen=True, slots=True)
class AdverseEffects:
    """The effect of the adverse records that count.

    Attributes:
        ids: the records, sorted; the vote names them.
        struck: records that no longer count, with the code that says why.
        against: findings by the id that they concern: the intent or one of its inputs.
        added: records that take the place of others that were named.
        overflows: the adverse records that count reach the number that a vote can name. The ask is refused.
        marked: intents of earlier work whose authority was taken back later, and actuations with an input that was
            found wrong later. The earlier work remains valid.
    """

    ids: tuple[bytes, ...] = ()
    voided: Mapping[bytes, str] = field(default_factory=dict[bytes, str])
    findings_by_id: Mapping[bytes, tuple[Finding, ...]] = field(
        default_factory=dict[bytes, tuple[Finding, ...]]
    )
    replacements: Mapping[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    overflows: bool = False
    tainted: frozenset[bytes] = frozenset()

    def has_effect(self) -> bool:
        return bool(self.ids or self.voided or self.findings_by_id or self.tainted)


NO_ADVERSE_EFFECTS = AdverseEffects()


def is_out_of_date(adverse: AdverseEffects, version: bytes) -> bool:
    """Whether a version was made under a list that has since excluded somebody, or from such a version."""
    return any(finding.cause.code == OUT_OF_DATE for finding in adverse.findings_by_id.get(version, ()))


def is_out_of_date_report(body: object) -> bool:
    """Whether the body of a report names a withdrawal as its cause."""
    if isinstance(body, Observation):
        return body.claim == ANCESTOR_FAILED and body.parameters.get("cause") == OUT_OF_DATE
    return isinstance(body, Verification) and [check.code for check in body.checks] == [OUT_OF_DATE]


def collect_relevant_ids(
    records: Iterable[AnyRecord], intent: AnyRecord, vote_request: AnyRecord | None
) -> frozenset[bytes]:
    """The ids that an adverse record must name to concern an ask.

    They are the ids of the records that the ask relies on, of the intent and of the ask. The authorities over the
    keys of intent and ask are included, too, and those of relied records that stop counting with their authority.
    """
    relevant_ids = {record.id for record in records}
    authorities = {
        record.authority
        for record in records
        if record.authority is not None and record.header.kind in _LAPSING_KINDS
    }
    for record in (intent, vote_request):
        if record is not None:
            relevant_ids.add(record.id)
            if record.authority is not None:
                authorities.add(record.authority)
    return frozenset(relevant_ids | authorities)


@dataclass(slots=True)
class _EffectCollector:
    """The effects of adverse records, collected one record after the other."""

    ids: list[bytes] = field(default_factory=list[bytes])
    voided: dict[bytes, str] = field(default_factory=dict[bytes, str])
    findings_by_id: dict[bytes, tuple[Finding, ...]] = field(default_factory=dict[bytes, tuple[Finding, ...]])
    replacements: dict[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    tainted: set[bytes] = field(default_factory=set[bytes])


def collect_input_authorities(
    dependency_records: Mapping[bytes, AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, dict[bytes, AnyRecord]]:
    """The authorities of each intent that is relied on, by the id of the intent.

    They are the certificate over its key, its credential and the credentials above, if they are held. The inputs were
    made under these authorities. If one of the authorities is taken back, the inputs are marked.
    """
    by_intent: dict[bytes, dict[bytes, AnyRecord]] = {}
    for record in filter_by_body_type(Intent, dependency_records.values()):
        authority_ids = (record.body.credential, record.authority)
        direct_authorities = [
            authority for i in authority_ids if i is not None and (authority := find(i)) is not None
        ]
        by_intent[record.id] = {link.id: link for link in direct_authorities} | collect_author_credentials(
            direct_authorities, find
        )
    return by_intent


def evaluate_adverse_records(
    candidates: Iterable[AnyRecord],
    intent: AnyRecord,
    vote_request: VerifiedRecord[VoteRequest] | None,
    dependency_records: Mapping[bytes, AnyRecord],
    known: Mapping[bytes, AnyRecord],
    reporting_rights: ReportingRights,
    now: int | None = None,
) -> AdverseEffects:
    """Sort out which candidates count, and what they do.

    Revocations, running suspensions and conflicting records *strike* a record, which then no longer counts.
    Credentials, tickets, observations and evidence under a struck authority are struck, too. An entitled report refuses
    a version or the intent. Earlier work whose authority or input fell is only *marked*.

    Args:
        candidates: adverse records, rivals and successors that the voter holds, and what takes them back.
        known: further records by id (authorities that the ask need not name).
        now: the time to judge at if there is no ask.
    """
    records_by_id = {**known, **dependency_records, intent.id: intent}
    if vote_request is not None:
        records_by_id[vote_request.id] = vote_request
    relevant_ids = collect_relevant_ids(dependency_records.values(), intent, vote_request)
    # Reports about other records have no effect. A member that voted for a permit could otherwise fill later votes
    # with reports about its own vote.
    reportable_ids = {
        i for i, r in dependency_records.items() if isinstance(r.body, MaterializationRecord | Observation)
    } | {intent.id}
    effects = _EffectCollector()
    conflicts, vouchers = (
        _ConflictIndex(dependency_records.values()),
        filter_by_body_type(Voucher, dependency_records.values()),
    )
    input_authorities = collect_input_authorities(dependency_records, records_by_id.get)
    # The relied records are compared with each other, too: anyone who judges again sees the same pairs.
    all_records = {**{r.id: r for r in candidates}, **dependency_records}
    t = vote_request.body.t if vote_request is not None else now
    withdrawn = _find_withdrawn_reports(all_records, dependency_records, reporting_rights.links, t)
    ordered = [all_records[i] for i in sorted(all_records) if i not in withdrawn]
    voided_ids: frozenset[bytes] = frozenset()
    # Reports come last: a report has no effect if it was struck, or rests on an authority that was struck.
    for reporting in (False, True):
        for record in ordered:
            if is_report(record) is not reporting or record.id in voided_ids:
                continue
            if record.id not in dependency_records and len(effects.ids) == ADVERSE_PER_VOTE_MAX:
                # A record that the vote cannot name has no effect: anyone who judges again sees only named records.
                continue
            if has_body_type(record, MisbehaviorProof):
                had_effect = _apply_misbehavior_proof(record, dependency_records, vote_request, effects)
            elif has_body_type(record, RecognizedEpoch):
                had_effect = _void_superseded_vouchers(record, vouchers, dependency_records, effects, t)
            elif record.is_adverse():
                subjects = reportable_ids if reporting else relevant_ids
                had_effect = _apply_to_subjects(record, subjects, records_by_id, reporting_rights, effects, t)
                had_effect = (
                    _taint_affected_intents(record, input_authorities, records_by_id, effects, t)
                    or had_effect
                )
            elif has_body_type(record, Intent):
                had_effect = _refuse_second_run(record, intent, dependency_records, effects)
            else:
                had_effect = conflicts.void_conflicting_records(record, effects)
            if had_effect and record.id not in dependency_records:
                effects.ids.append(record.id)
        if not reporting:
            _void_records_under_voided_authorities(dependency_records.values(), effects.voided)
            voided_ids = frozenset(effects.voided)
    overflows = len(effects.ids) >= ADVERSE_PER_VOTE_MAX
    return AdverseEffects(
        tuple(sorted(effects.ids)),
        effects.voided,
        effects.findings_by_id,
        effects.replacements,
        overflows,
        frozenset(effects.tainted),
    )


def _find_withdrawn_reports(
    all_records: Mapping[bytes, AnyRecord],
    dependency_records: Mapping[bytes, AnyRecord],
    links: Mapping[bytes, AnyRecord],
    t: int | None,
) -> frozenset[bytes]:
    """The reports among the candidates that were taken back, or whose author's authority was taken back.

    These reports have no effect and no vote names them. Anyone who judges again needs neither the reports nor the
    records that took them back. A report that the ask itself names is different: it is struck, and the vote names the
    record that took it back.
    The organization, the signing key or a key above it may take a record back. A suspension counts until its end.
    """
    revocations_by_subject: dict[bytes, list[AnyRecord]] = {}
    for record in all_records.values():
        if record.header.kind in REVOKING_KINDS:
            for subject in record.header.subject:
                revocations_by_subject.setdefault(subject, []).append(record)
    if not revocations_by_subject:
        return frozenset()
    withdrawn: set[bytes] = set()
    for record_id, record in all_records.items():
        if record_id in dependency_records or not is_report(record):
            continue
        authority_chain = trace_report_credentials(record, links)
        if any(
            is_effective_revocation(revocation, link, links, t)
            for link in authority_chain
            for revocation in revocations_by_subject.get(link.id, ())
        ):
            withdrawn.add(record_id)
    return frozenset(withdrawn)


def _get_governance_sequence_key(record: AnyRecord) -> object | None:
    """Only governance records have a number key here, so votes that share a name are not rivals."""
    return get_sequence_key(record) if record.record.kind.log == "governance" else None


class _ConflictIndex:
    """The relied records by number, by slot and by name of an owner policy. Each of them admits one valid record."""

    def __init__(self, relied: Iterable[AnyRecord]) -> None:
        self._by_unique_key: dict[object, list[AnyRecord]] = {}
        self._policies: dict[tuple[str, str], list[AnyRecord]] = {}
        for record in relied:
            for key in (_get_governance_sequence_key(record), get_version_slot(record)):
                if key is not None:
                    self._by_unique_key.setdefault(key, []).append(record)
            if isinstance(record.body, OwnerPolicy):
                self._policies.setdefault((record.member, record.header.name), []).append(record)

    def void_conflicting_records(self, record: AnyRecord, effects: _EffectCollector) -> bool:
        """Strike relied records that conflict with a record. Returns whether the record had an effect.

        If two records have the same number or the same slot, both are struck. An owner policy with a higher number
        strikes the lower one and takes its place.
        """
        had_effect = False
        for key, code in (
            (_get_governance_sequence_key(record), "rivalled"),
            (get_version_slot(record), "slot_twice"),
        ):
            if key is None:
                continue
            for other in self._by_unique_key.get(key, ()):
                if other.id != record.id:
                    effects.voided[other.id] = effects.voided[record.id] = code
                    had_effect = True
        if isinstance(record.body, OwnerPolicy):
            for other in self._policies.get((record.member, record.header.name), ()):
                if other.header.number < record.header.number:
                    effects.voided.setdefault(other.id, "superseded")
                    effects.replacements[record.id] = record
                    had_effect = True
        return had_effect


def _apply_to_subjects(
    record: AnyRecord,
    relevant_ids: AbstractSet[bytes],
    records_by_id: Mapping[bytes, AnyRecord],
    reporting_rights: ReportingRights,
    effects: _EffectCollector,
    t: int | None,
) -> bool:
    """Apply an adverse record to the records that it names, if its author is entitled to it.

    A revocation or suspension strikes its subject. A report strikes an observation, marks a version whose input was
    found wrong, and otherwise refuses its subject. Returns whether the adverse record had an effect.
    The subject's organization, its signing key and the keys above may revoke it, or suspend it until after t. Its
    member, a version's owners and policy's observers may report: persons and agents only within their credential.
    """
    had_effect = False
    for subject in record.header.subject:
        target = records_by_id.get(subject)
        if subject not in relevant_ids or target is None:
            continue
        if record.header.kind in REVOKING_KINDS:
            # A repeated revocation has no effect, so nobody can make a decision overflow by repeating it.
            code = "revoked" if record.header.kind == "revocation" else "suspended"
            is_new = effects.voided.get(subject) not in (code, "revoked")
            if is_new and is_effective_revocation(record, target, records_by_id, t):
                effects.voided[subject] = code
                had_effect = True
        elif record.header.outcome is not None and may_report(record, target, reporting_rights):
            # A repeated report on an observation and a repeated mark have no effect, for the same reason.
            if isinstance(target.body, Observation):
                had_effect = had_effect or subject not in effects.voided
                effects.voided.setdefault(subject, record.header.outcome)
                continue
            is_version = isinstance(target.body, MaterializationRecord)
            if (
                is_version
                and reporting_rights.edition >= Edition.FOURTH
                and is_out_of_date_report(record.body)
            ):
                earlier = effects.findings_by_id.get(subject, ())
                if all(finding.cause.code != OUT_OF_DATE for finding in earlier):
                    finding = refuse("out_of_date", member=record.member, **build_version_parameters(target))
                    effects.findings_by_id[subject], had_effect = (*earlier, finding), True
                continue
            if is_taint_report(record, target):
                had_effect = had_effect or subject not in effects.tainted
                effects.tainted.add(subject)
                continue
            parameters = build_version_parameters(target) | _get_failed_check_parameter(record)
            code = f"{record.header.kind}_{record.header.outcome}"
            finding = refuse(code, member=record.member, **parameters)
            effects.findings_by_id[subject] = (*effects.findings_by_id.get(subject, ()), finding)
            had_effect = True
    return had_effect


def _get_failed_check_parameter(report: AnyRecord) -> dict[str, Parameter]:
    """The check that a report names as its source, if it names one. If it names several, the first."""
    name: object = None
    if isinstance(report.body, Verification) and report.body.checks:
        name = report.body.checks[0].code
    elif isinstance(report.body, Observation) and report.body.claim == ASSET_CHECK:
        name = report.body.parameters.get("check")
    return {"check": name} if isinstance(name, str) else {}


def is_taint_report(report: AnyRecord, target: AnyRecord) -> bool:
    """Whether a report only marks an actuation, because an input of the actuation was found wrong later."""
    is_ancestor_failure = isinstance(report.body, Observation) and report.body.claim == ANCESTOR_FAILED
    return is_ancestor_failure and isinstance(target.body, MaterializationRecord)


def _taint_affected_intents(
    record: AnyRecord,
    input_authorities: Mapping[bytes, Mapping[bytes, AnyRecord]],
    records_by_id: Mapping[bytes, AnyRecord],
    effects: _EffectCollector,
    t: int | None,
) -> bool:
    """Mark the intents whose authority this record takes back. Returns whether an intent was newly marked.

    A revocation counts, or a suspension that runs at t, by the authority's organization, signer, or a key above that.
    """
    subjects = frozenset(record.header.subject)
    newly_tainted = {
        intent
        for intent, authorities in input_authorities.items()
        if intent not in effects.tainted
        and any(
            is_effective_revocation(record, authorities[i], records_by_id, t)
            for i in subjects & authorities.keys()
        )
    }
    effects.tainted |= newly_tainted
    return bool(newly_tainted)


def _apply_misbehavior_proof(
    proof: VerifiedRecord[MisbehaviorProof],
    dependency_records: Mapping[bytes, AnyRecord],
    vote_request: VerifiedRecord[VoteRequest] | None,
    effects: _EffectCollector,
) -> bool:
    """Apply a proof of misbehaviour to the records that it shows. Returns whether the proof had an effect.

    The proof was verified together with both records, so it needs no trust in its author. If several proofs show the
    same thing, the first has the effect.

    Two contradicting votes have no effect here: certificates that carry them stay valid. The two votes count against
    the member that cast them, and are looked at before the work begins (docs/spec/decision.md section 7).
    """
    had_effect = False
    for subject in proof.header.subject:
        target = dependency_records.get(subject)
        if (
            proof.body.rule == "two_actuations"
            and target is not None
            and get_version_slot(target) is not None
        ):
            had_effect = had_effect or effects.voided.get(subject) != "slot_twice"
            effects.voided[subject] = "slot_twice"
        elif proof.body.rule == "two_asks" and vote_request is not None and subject == vote_request.id:
            finding = refuse("asked_twice", member=vote_request.member)
            earlier = effects.findings_by_id.get(vote_request.body.intent, ())
            if finding not in earlier:
                effects.findings_by_id[vote_request.body.intent] = (*earlier, finding)
                had_effect = True
    return had_effect


def _void_superseded_vouchers(
    later: VerifiedRecord[RecognizedEpoch],
    vouchers: Iterable[VerifiedRecord[Voucher]],
    dependency_records: Mapping[bytes, AnyRecord],
    effects: _EffectCollector,
    t: int | None,
) -> bool:
    """Strike the vouchers from before an epoch of their coalition. Returns whether one was newly struck.

    Only the verified, direct successor of a voucher's epoch counts. It must have begun at t, unless t is None.
    """
    superseded = [
        voucher.id
        for voucher in vouchers
        if voucher.id not in effects.voided
        and voucher.body.statement.epoch in later.header.subject
        and is_voucher_superseded(voucher.body, later.body, dependency_records.get, t)
    ]
    effects.voided.update(dict.fromkeys(superseded, "superseded"))
    return bool(superseded)


def _refuse_second_run(
    record: VerifiedRecord[Intent],
    intent: AnyRecord,
    dependency_records: Mapping[bytes, AnyRecord],
    effects: _EffectCollector,
) -> bool:
    """Refuse an intent if another run used its launch ticket, which is for one run.

    Returns whether a finding was added. One finding per intent is enough.
    This applies only if the ticket names no run, and both intents are of one member.
    """
    ticket = dependency_records.get(get_ticket_id(intent) or b"")
    earlier = effects.findings_by_id.get(intent.id, ())
    if ticket is None or not is_second_run(intent, record, ticket):
        return False
    if any(finding.cause.code == "ticket_used" for finding in earlier):
        return False
    finding = refuse("ticket_used", ticket=shorten_record_id(ticket.id), run=record.body.run.run)
    effects.findings_by_id[intent.id] = (*earlier, finding)
    return True


def _void_records_under_voided_authorities(
    dependency_records: Iterable[AnyRecord], voided: dict[bytes, str]
) -> None:
    """Strike every record whose authority is struck, down the whole chain of authorities."""
    records = [r for r in dependency_records if r.authority is not None and r.header.kind in _LAPSING_KINDS]
    for _ in range(CHAIN_MAX + 1):
        newly_voided = [r for r in records if r.id not in voided and r.authority in voided]
        if not newly_voided:
            return
        for record in newly_voided:
            voided[record.id] = voided[record.authority or b""]


def get_allowed_revokers(target: AnyRecord, links: Mapping[bytes, AnyRecord]) -> frozenset[tuple[str, bytes]]:
    """The keys that may take a record back, as pairs of member and key id.

    `ORGANIZATION` stands for the organization's own key, and `NODES` for the keys of its nodes.

    Args:
        links: records by id, among them the target's chain.
    """
    # A member must be able to withdraw a voucher or an offer after its node has got a new key.
    keys = {ORGANIZATION_KEYS, NODE_KEYS if isinstance(target.body, Voucher | Offer) else target.header.key}
    authority_id = target.authority
    while authority_id is not None and (link := links.get(authority_id)) is not None:
        if isinstance(link.body, Credential):
            keys.add(compute_key_id(link.body.key))
        authority_id = link.authority
    return frozenset((target.member, key) for key in keys)


def is_effective_revocation(
    record: AnyRecord, target: AnyRecord, records_by_id: Mapping[bytes, AnyRecord], t: int | None
) -> bool:
    """Whether a record revokes another record that it names, or suspends it at t, and is entitled to it.

    The organization itself is entitled, the key that signed the target, and every key above it in its chain.
    Any node of the member may take back a voucher or an offer. Nobody can take back votes, permits or versions.

    Args:
        everything: records by id, among them the target's chain.
        t: the time to judge at. If it is None, every suspension counts, whenever it ends.
    """
    if record.header.kind not in REVOKING_KINDS or target.header.kind not in _REVOCABLE_KINDS:
        return False
    if isinstance(record.body, Suspension) and t is not None and t >= record.body.until:
        return False
    if target.id not in record.header.subject or record.member != target.member:
        return False
    return not get_allowed_revokers(target, records_by_id).isdisjoint(get_signer_keys(record))
