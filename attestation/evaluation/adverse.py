"""Applies adverse records, such as revocations, suspensions, and failed checks, to a vote request.

An adverse record states that another record should no longer be trusted. It takes effect as soon as a voter receives
it, but only if its author is entitled to make that statement. One dishonest member therefore can't block others by
inventing a failure.

- A credential can be revoked by its issuer or by the holder that delegated it.
- A failed check can be reported by the writer, an owner, or a member that the policy lists as an observer.
- Anyone can submit a proof of misbehavior, or a newer epoch of a recognized coalition, because neither requires trust
  in its author.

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
"""The `claim` value of a report that taints a version because one of its inputs was later invalidated."""
OUT_OF_DATE: Final = "out_of_date"
"""The code for a version that is affected by a withdrawal of consent. It is used as the check in the version's failed
verification, as the `cause` in a taint report, and as the code of the resulting finding.
"""


@dataclass(frozen=True, slots=True)
class AdverseEffects:
    """The combined effect on one vote request of *adverse* records, such as revocations and failed checks.

    Attributes:
        ids: the sorted IDs of the adverse records that apply. The vote lists these IDs.
        voided: the IDs of the records that are no longer valid, each mapped to a reason code.
        findings_by_id: the reasons to refuse the intent or one of its inputs, keyed by the ID of that intent or input.
        replacements: newer records to use in place of those that the vote request listed.
        overflows: whether `ids` has reached the maximum that a vote can list. If so, the request is refused.
        tainted: the IDs of earlier intents and materialization records that are flagged but remain valid. An intent is
            tainted if its certificate or credential was later revoked. A materialization record is tainted if one of
            its inputs was later invalidated.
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
    """Check whether a person's withdrawal of consent has made a version out of date.

    This happens if the version, or an upstream version, was built with a filter list that later excluded someone.
    """
    return any(finding.cause.code == OUT_OF_DATE for finding in adverse.findings_by_id.get(version, ()))


def is_out_of_date_report(body: object) -> bool:
    """Check whether a report's body gives a withdrawal of consent as its cause."""
    if isinstance(body, Observation):
        return body.claim == ANCESTOR_FAILED and body.parameters.get("cause") == OUT_OF_DATE
    return isinstance(body, Verification) and [check.code for check in body.checks] == [OUT_OF_DATE]


def collect_relevant_ids(
    records: Iterable[AnyRecord], intent: AnyRecord, vote_request: AnyRecord | None
) -> frozenset[bytes]:
    """Return the IDs of the records whose revocation, or reported failure, could affect a vote request.

    The result covers:

    - The vote request and its intent.
    - The supporting records that the request depends on.
    - The certificates or credentials of the keys that signed the request and the intent.
    - The certificate or credential of the key that signed a supporting record, if revoking it would invalidate that
      kind of record.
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
    """A mutable accumulator for the effects of adverse records, which are applied one at a time."""

    ids: list[bytes] = field(default_factory=list[bytes])
    voided: dict[bytes, str] = field(default_factory=dict[bytes, str])
    findings_by_id: dict[bytes, tuple[Finding, ...]] = field(default_factory=dict[bytes, tuple[Finding, ...]])
    replacements: dict[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    tainted: set[bytes] = field(default_factory=set[bytes])


def collect_input_authorities(
    dependency_records: Mapping[bytes, AnyRecord], find: Callable[[bytes], AnyRecord | None]
) -> dict[bytes, dict[bytes, AnyRecord]]:
    """Return the certificates and credentials under which a step's inputs were written, keyed by intent ID.

    Revoking one of these certificates or credentials taints the inputs. `dependency_records` contains the supporting
    records of the step's vote request. For each intent among them, the result includes the following, if available:

    - The certificate for the key that signed the intent.
    - The intent's credential, and the credentials that it was delegated from.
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
    """Return the combined effect of revocations, failed checks, and similar records on an intent.

    There are three kinds of effect:

    - A record is *voided* (ignored) if it is revoked, is currently suspended, or conflicts with another record. Voiding
      a certificate or credential also voids what was signed under it: credentials, tickets, attestation evidence, and
      statements such as approvals.
    - The intent or one of its inputs is *refused* if someone with the right to do so reports that it failed.
    - Earlier work is *tainted* (flagged, but still valid) if its certificate or credential was revoked, or if its input
      was invalidated.

    Args:
        candidates: the voter's records that may count against the intent, such as revocations and conflicting or newer
            records. Revocations of those records are included too.
        known: certificates and credentials that the vote request doesn't have to list, by ID.
        now: the time to evaluate at if there is no vote request.
    """
    records_by_id = {**known, **dependency_records, intent.id: intent}
    if vote_request is not None:
        records_by_id[vote_request.id] = vote_request
    relevant_ids = collect_relevant_ids(dependency_records.values(), intent, vote_request)
    # Ignore reports about any other records. Otherwise, a member that voted for a permit could fill later votes with
    # reports about its own vote.
    reportable_ids = {
        i for i, r in dependency_records.items() if isinstance(r.body, MaterializationRecord | Observation)
    } | {intent.id}
    effects = _EffectCollector()
    conflicts = _ConflictIndex(dependency_records.values())
    vouchers = filter_by_body_type(Voucher, dependency_records.values())
    input_authorities = collect_input_authorities(dependency_records, records_by_id.get)
    # Also compare the dependency records with each other, so that anyone who re-evaluates the vote sees the same pairs.
    all_records = {**{r.id: r for r in candidates}, **dependency_records}
    t = vote_request.body.t if vote_request is not None else now
    withdrawn = _find_withdrawn_reports(all_records, dependency_records, reporting_rights.links, t)
    ordered = [all_records[i] for i in sorted(all_records) if i not in withdrawn]
    voided_ids: frozenset[bytes] = frozenset()
    # Process reports last, because a report has no effect if it or its authority has been voided.
    for reporting in (False, True):
        for record in ordered:
            if is_report(record) is not reporting or record.id in voided_ids:
                continue
            if record.id not in dependency_records and len(effects.ids) == ADVERSE_PER_VOTE_MAX:
                # Skip a record that the vote has no room to list, because anyone who re-evaluates the vote sees only
                # listed records.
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
    """Return the IDs of failure reports to ignore because the report or its author's credential was revoked.

    The voter acts as if it had never seen these reports, so anyone who re-evaluates the vote needs neither the reports
    nor the revocations. The result excludes reports that the vote request itself relies on. Other code marks those as
    invalid, and the vote then lists the revocation.

    A record can be revoked by its organization, by the key that signed it, or by a key higher up in that key's
    credential chain. A suspension counts as a revocation until it expires.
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
        for link in trace_report_credentials(record, links):
            revocations = revocations_by_subject.get(link.id, ())
            if any(is_effective_revocation(revocation, link, links, t) for revocation in revocations):
                withdrawn.add(record_id)
                break
    return frozenset(withdrawn)


def _get_governance_sequence_key(record: AnyRecord) -> object | None:
    """Return a tuple that must be unique to a record, so that two records with the same tuple conflict.

    The tuple consists of the record's kind, member, signing key, name, and sequence number. It applies only to named
    records in the governance log, which stores coalition-wide records such as policies and credentials. Return `None`
    for any other record. Votes, for example, can share a name without conflicting.
    """
    return get_sequence_key(record) if record.record.kind.log == "governance" else None


class _ConflictIndex:
    """An index of the records that a vote request depends on, for detecting conflicting or newer records.

    Only one record can be valid for each of the following index keys:

    - A governance record's name and sequence number.
    - A version's writer, asset, partition, and version number.
    - The name of an owner's policy.
    """

    def __init__(self, dependency_records: Iterable[AnyRecord]) -> None:
        self._by_unique_key: dict[object, list[AnyRecord]] = {}
        self._policies: dict[tuple[str, str], list[AnyRecord]] = {}
        for record in dependency_records:
            for key in (_get_governance_sequence_key(record), get_version_slot(record)):
                if key is not None:
                    self._by_unique_key.setdefault(key, []).append(record)
            if isinstance(record.body, OwnerPolicy):
                self._policies.setdefault((record.member, record.header.name), []).append(record)

    def void_conflicting_records(self, record: AnyRecord, effects: _EffectCollector) -> bool:
        """Mark the indexed records that conflict with `record` as invalid, and return whether there were any.

        Two records conflict, and both become invalid, in either of these cases:

        - They are named governance records with the same kind, signer, name, and sequence number.
        - They describe the same version number of an asset partition.

        In addition, if `record` is a data owner's own policy, it invalidates and replaces earlier versions of that
        policy.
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
    """Apply a revocation, suspension, or failure report to its targets, and return whether it had an effect.

    A target is a record that is being revoked, suspended, or reported.

    A revocation makes its target invalid, and so does a suspension that is active at time `t`. Either must be signed by
    the target's organization, by the key that signed the target, or by a key higher up in that key's credential chain.

    The effect of a failure report depends on the target:

    - A signed statement, such as an approval or a check result, becomes invalid.
    - A version is tainted if the report says that one of the version's inputs was invalidated.
    - Any other target causes a refusal.

    A failure can be reported by the member that signed the target, by a version's owners, or by members that the policy
    lists as observers. People and agents can report only within the scope of their credential.
    """
    had_effect = False
    for subject in record.header.subject:
        target = records_by_id.get(subject)
        if subject not in relevant_ids or target is None:
            continue
        if record.header.kind in REVOKING_KINDS:
            # A repeated revocation has no effect, so nobody can overflow a vote's list of adverse records by repeating
            # it.
            code = "revoked" if record.header.kind == "revocation" else "suspended"
            is_new = effects.voided.get(subject) not in (code, "revoked")
            if is_new and is_effective_revocation(record, target, records_by_id, t):
                effects.voided[subject] = code
                had_effect = True
        elif record.header.outcome is not None and may_report(record, target, reporting_rights):
            # For the same reason, a repeated report on an observation and a repeated taint report have no effect.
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
                    effects.findings_by_id[subject] = (*earlier, finding)
                    had_effect = True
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
    """Return `{"check": name}` for the first check that a failure report lists, or `{}` if it lists none."""
    name: object = None
    if isinstance(report.body, Verification) and report.body.checks:
        name = report.body.checks[0].code
    elif isinstance(report.body, Observation) and report.body.claim == ASSET_CHECK:
        name = report.body.parameters.get("check")
    return {"check": name} if isinstance(name, str) else {}


def is_taint_report(report: AnyRecord, target: AnyRecord) -> bool:
    """Check whether `report` says that an input of the version `target` was later invalidated.

    Such a report taints the version, but doesn't invalidate it.
    """
    is_ancestor_failure = isinstance(report.body, Observation) and report.body.claim == ANCESTOR_FAILED
    return is_ancestor_failure and isinstance(target.body, MaterializationRecord)


def _taint_affected_intents(
    record: AnyRecord,
    input_authorities: Mapping[bytes, Mapping[bytes, AnyRecord]],
    records_by_id: Mapping[bytes, AnyRecord],
    effects: _EffectCollector,
    t: int | None,
) -> bool:
    """Flag (taint) the intents that wrote a step's inputs, if `record` revokes their certificate or credential.

    Return whether any intent is newly tainted. `record` must be a revocation, or a suspension that is active at time
    `t`. It must be signed by one of the following:

    - The organization that the certificate or credential belongs to.
    - The key that issued the certificate or credential.
    - A key higher up in the issuer's credential chain.
    """
    subjects = frozenset(record.header.subject)
    newly_tainted: set[bytes] = set()
    for intent, authorities in input_authorities.items():
        if intent in effects.tainted:
            continue
        targets = [authorities[i] for i in subjects & authorities.keys()]
        if any(is_effective_revocation(record, target, records_by_id, t) for target in targets):
            newly_tainted.add(intent)
    effects.tainted |= newly_tainted
    return bool(newly_tainted)


def _apply_misbehavior_proof(
    proof: VerifiedRecord[MisbehaviorProof],
    dependency_records: Mapping[bytes, AnyRecord],
    vote_request: VerifiedRecord[VoteRequest] | None,
    effects: _EffectCollector,
) -> bool:
    """Apply a proof that a member signed two contradictory records, and return whether it had an effect.

    Two contradictory records of a version make that version invalid, and two contradictory vote requests cause a
    refusal. Further proofs of the same contradiction have no effect. The proof's author needn't be trusted, because
    both records were verified along with the proof.

    Two contradictory votes have no effect here, and decisions that include them remain valid. They count against the
    voter in a separate check, which runs before a step starts (docs/spec/decision.md section 7).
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
    """Void the vouchers whose epoch has been replaced by `later`, and return whether any was newly voided.

    `later` must be the verified direct successor of the voucher's epoch, and must have started by `t` unless `t` is
    `None`.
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
    """Refuse `intent` if another run already used its launch ticket, and return whether a refusal was added.

    `record` is the other run's intent. The check applies only if the ticket doesn't specify a run and both intents
    belong to the same member. If `intent` was already refused for this reason, nothing is added.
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
    """Mark records as invalid if they were signed under a certificate or credential that is listed in `voided`.

    Each such record is added to `voided`. This repeats, so that an invalid credential also invalidates those that were
    delegated from it.
    """
    records = [r for r in dependency_records if r.authority is not None and r.header.kind in _LAPSING_KINDS]
    for _ in range(CHAIN_MAX + 1):
        newly_voided = [r for r in records if r.id not in voided and r.authority in voided]
        if not newly_voided:
            return
        for record in newly_voided:
            voided[record.id] = voided[record.authority or b""]


def get_allowed_revokers(target: AnyRecord, links: Mapping[bytes, AnyRecord]) -> frozenset[tuple[str, bytes]]:
    """Return the (member, key ID) pairs that may revoke or suspend `target`.

    `ORGANIZATION_KEYS` represents the organization keys, and `NODE_KEYS` represents the keys of the organization's
    nodes.

    Args:
        links: records by ID, including the target's chain of credentials.
    """
    # A member must still be able to withdraw a voucher or an offer after its node's key has been replaced.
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
    """Check whether `record` is an authorized revocation, or an authorized active suspension, of `target`.

    `record` may be signed by the organization key, by the key that signed the target, or by a key higher up in that
    key's credential chain. A member's voucher or offer may also be revoked by any of that member's nodes. Votes,
    permits, and versions can't be revoked.

    Args:
        records_by_id: records by ID, including the target's chain of credentials.
        t: the time at which a suspension must be active. If it is `None`, even expired suspensions apply.
    """
    if record.header.kind not in REVOKING_KINDS or target.header.kind not in _REVOCABLE_KINDS:
        return False
    if isinstance(record.body, Suspension) and t is not None and t >= record.body.until:
        return False
    if target.id not in record.header.subject or record.member != target.member:
        return False
    return not get_allowed_revokers(target, records_by_id).isdisjoint(get_signer_keys(record))
