"""Decides what happens to an invalidated version, and which derived versions are tainted.

An invalidated version is either rolled back to an earlier version, or quarantined (blocked without a replacement).

A node acts on a failure report or revocation only if voters would also accept it (see
`comity.attestation.evaluation.adverse`). The consequences depend only on which records are known, not on the order in
which they arrived. This module does no I/O.

Spec: docs/spec/lineage.md section 5.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.findings import shorten_record_id
from comity.attestation.evaluation.adverse import (
    ANCESTOR_FAILED,
    OUT_OF_DATE,
    AdverseEffects,
    evaluate_adverse_records,
    is_out_of_date,
    is_out_of_date_report,
)
from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.attestation.state_machines.evaluation_context import find_adverse_records
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Metering, Observation
from comity.protocol.bodies.governance import Revocation
from comity.protocol.bodies.outcome import Obligation, Parameter
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, VALUE_OBLIGATIONS
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]

VERIFICATION_FAILED: Final = "verification_failed"
"""The cause code that makes a writer roll back or quarantine its own version."""
ROLLBACK_DEPTH_MAX: Final = 64
"""The maximum number of versions that a rollback goes back through. Each of them was committed and then invalidated."""
TAINT_RECORDS_MAX: Final = 8
"""The maximum number of taint records that a node writes for one version.

A member can repeatedly report an input and withdraw the report. Without this limit, other members would have to write
as many records for every version that is derived from the input.
"""


class VersionValidity(enum.IntEnum):
    """The validity of a version, as it affects derived versions. The worst value among the inputs applies."""

    SOUND = 0
    WRONG = 1
    OUT_OF_DATE = 2


@dataclass(frozen=True, slots=True)
class VersionFindings:
    """The problems reported for one version, evaluated as this node would evaluate them when voting.

    Attributes:
        codes: the cause codes that count against the version. If its record was disqualified, for example by a
            conflicting record, the code for that reason is included.
        tainted: whether one of the version's inputs was invalidated.
    """

    codes: frozenset[str] = frozenset()
    tainted: bool = False


def get_version_findings(
    record_set: RecordSet, materialization: VersionRecord, now: int
) -> VersionFindings | None:
    """Return the problems that currently count against a version.

    Return `None` until the epoch's taxonomy and policies have arrived.
    """
    effects = compute_version_adverse_effects(record_set, materialization, now)
    if effects is None:
        return None
    codes = {finding.cause.code for finding in effects.findings_by_id.get(materialization.id, ())}
    if materialization.id in effects.voided:
        codes.add(effects.voided[materialization.id])
    return VersionFindings(frozenset(codes), materialization.id in effects.tainted)


def is_version_out_of_date(record_set: RecordSet, version: bytes, now: int) -> bool:
    """Check whether a person's withdrawal of consent has made a version out of date."""
    is_reported = any(
        is_out_of_date_report(adverse.body) for adverse in record_set.list_adverse_records({version})
    )
    record = record_set.get(version, MaterializationRecord) if is_reported else None
    effects = compute_version_adverse_effects(record_set, record, now) if record is not None else None
    return effects is not None and is_out_of_date(effects, version)


def compute_version_adverse_effects(
    record_set: RecordSet, version: VersionRecord, now: int
) -> AdverseEffects | None:
    """Return the current effects of failed checks, conflicting records, and similar records on a version.

    Return `None` if the epoch's taxonomy and policies haven't arrived yet.

    The version's intent isn't needed. This matters because the intent may have been pruned from the store while another
    coalition still has data derived from the version.
    """
    governance = record_set.get_governance()
    if governance is None:
        return None
    candidates, links = find_adverse_records({version.id}, record_set)
    reporting_rights = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    adverse = (*candidates.values(), *record_set.find_conflicting_versions(version))
    return evaluate_adverse_records(adverse, version, None, {version.id: version}, {}, reporting_rights, now)


# The latest version that wasn't rolled back


def get_retraction_outcomes(record_set: RecordSet, materialization: AnyRecord) -> frozenset[str]:
    """Return the ways in which a version's writer has retracted it, or an empty set if it hasn't.

    The possible values are `rolled_back` (an earlier version was restored) and `quarantined` (blocked without a
    replacement).
    """
    adverse = record_set.list_adverse_records({materialization.id})
    own = (
        record
        for record in adverse
        if record.header.kind == "actuation" and record.member == materialization.member
    )
    return frozenset(record.header.outcome for record in own if record.header.outcome)


def resolve_head_version(record_set: RecordSet, newest: bytes) -> bytes | None:
    """Return the ID of a partition's effective latest version, taking rollbacks into account.

    `newest` is the ID of the committed version with the highest version number. If that version was rolled back, the
    result is the latest earlier version that was neither rolled back nor quarantined (blocked from use). The result is
    `None` if no such version is known.
    """
    # Most versions have no adverse records, so avoid loading them. An asset may have thousands of partitions.
    version = (
        record_set.get(newest, MaterializationRecord) if record_set.list_adverse_records({newest}) else None
    )
    if version is None or "rolled_back" not in get_retraction_outcomes(record_set, version):
        return newest
    earlier = _find_rollback_target(record_set, version)
    return earlier.id if earlier is not None else None


def _find_rollback_target(record_set: RecordSet, version: VersionRecord) -> VersionRecord | None:
    return next(
        (
            old
            for old in iter_previous_versions(record_set, version)
            if not get_retraction_outcomes(record_set, old)
        ),
        None,
    )


def iter_previous_versions(record_set: RecordSet, version: VersionRecord) -> Iterator[VersionRecord]:
    """Yield the known earlier versions that `version` replaced in the same environment, newest first.

    A chain that an older node wrote may pass through preview versions. Those are skipped, because production never
    replaces a preview.
    """
    realm = version.header.realm
    for _ in range(ROLLBACK_DEPTH_MAX):
        previous = record_set.get(version.body.previous, MaterializationRecord)
        if previous is None:
            return
        version = previous
        if version.header.realm == realm:
            yield version


# Rollbacks, quarantines, and taint records


def retract_failed_version(
    record_set: RecordSet,
    identity: SigningIdentity,
    materialization: VersionRecord,
    now: int,
    *,
    is_newest: bool,
    passes_access_check: Callable[[VersionRecord], bool],
) -> SignedRecord | None:
    """Roll back or quarantine one of this organization's versions after it has failed verification.

    A quarantine only blocks the failed version. A rollback also restores the latest earlier version in the same
    environment, skipping any that were rolled back or quarantined. The version is quarantined unless all of the
    following are true:

    - The failed version is its partition's latest, and its intent declares the step reversible.
    - It wasn't written by a dry run, a sample, or an isolated run (`ISOLATED_ENVIRONMENTS`).
    - No filter list was applied to it, because the earlier version may contain people who have since been excluded.
    - `passes_access_check` accepts the earlier version.
    - The earlier version contains no more than the failed version's permit allows.

    Args:
        is_newest: whether the failed version is the effective latest version of its partition.
        passes_access_check: a predicate for whether the node allows rolling back to an earlier version.

    Returns:
        The signed record of the rollback or quarantine, or `None` if neither is needed.
    """
    if (
        materialization.member != identity.member
        or materialization.header.outcome != "promoted"
        or get_retraction_outcomes(record_set, materialization)
    ):
        return None
    findings = get_version_findings(record_set, materialization, now)
    if (
        findings is None
        or VERIFICATION_FAILED not in findings.codes
        or record_set.get(materialization.body.intent, Intent) is None
    ):
        return None
    outcome: Literal["rolled_back", "quarantined"] = "quarantined"
    if is_newest and _can_roll_back(record_set, materialization, passes_access_check):
        outcome = "rolled_back"
    body = msgspec.structs.replace(
        materialization.body,
        salt=NO_SALT,
        metering=Metering(authority=materialization.body.metering.authority),
    )
    header = materialization.header
    try:
        return identity.create_record(
            "actuation",
            body,
            now,
            subject=(materialization.id,),
            outcome=outcome,
            realm=header.realm,
            governance=header.governance,
        )
    except DecodeError:
        # The owners' obligations fill the header, so the version's ID doesn't fit. The failed verification blocks the
        # version anyway.
        return None


def _can_roll_back(
    record_set: RecordSet, version: VersionRecord, passes_access_check: Callable[[VersionRecord], bool]
) -> bool:
    """Check whether `version` can be rolled back to an earlier version.

    The intent must declare the step reversible. The earlier version must be accepted by the `passes_access_check`
    callback, and must comply with the permit of `version`. A version from a dry run, a sample, or an isolated run
    replaces no earlier version, so it can't be rolled back.
    """
    permitted = find_permitted_partition(version.body, record_set.get)
    if version.header.realm in ISOLATED_ENVIRONMENTS or permitted is None or not permitted.group.reversible:
        return False
    withheld = set(permitted.list_withheld_columns(record_set.get))
    earlier = _find_rollback_target(record_set, version)
    if earlier is None:
        return False
    if permitted.group.listed:
        withheld.update(permitted.find_disallowed_columns(earlier.body.content.columns))
    return passes_access_check(earlier) and _satisfies_later_permit(earlier, version, withheld)


def _satisfies_later_permit(earlier: VersionRecord, later: VersionRecord, withheld: set[str]) -> bool:
    """Check whether an earlier version complies with a later version's permit, which may have a stricter policy."""
    earlier_restrictions = (
        earlier.header.governance.restrictions if earlier.header.governance is not None else ()
    )
    required_restrictions = (
        later.header.governance.restrictions if later.header.governance is not None else ()
    )
    if not all(
        any(is_as_strict(applied, required) for applied in earlier_restrictions)
        for required in required_restrictions
    ):
        return False
    return withheld.isdisjoint(earlier.body.content.columns)


def is_as_strict(obligation: Obligation, other: Obligation) -> bool:
    """Check whether `obligation` withholds at least as much as `other`. Larger numeric parameters withhold more."""
    if obligation.code != other.code or obligation.parameters.keys() != other.parameters.keys():
        return False
    if obligation.code in VALUE_OBLIGATIONS:
        # An earlier version may contain rows of people who have since been added to the list.
        return obligation == other and obligation.code not in LIST_FILTERS
    pairs = ((obligation.parameters[name], value) for name, value in other.parameters.items())
    return all(a >= b if isinstance(a, int) and isinstance(b, int) else a == b for a, b in pairs)


def update_taint_records(
    record_set: RecordSet,
    identity: SigningIdentity,
    materialization: VersionRecord,
    now: int,
    origins: Iterable[tuple[VersionValidity, bytes]] = (),
    *,
    knows_origins: bool = True,
) -> tuple[SignedRecord, ...]:
    """Sign or revoke the records that mark a version as tainted by its inputs, and return the new records.

    This applies only to versions that this organization wrote or partly owns. The node signs a taint record in these
    cases:

    - An input is *out of date*, meaning that a withdrawal of consent affects it. The record states that cause. It is
      skipped if the version is already out of date.
    - No input is out of date, but one has a reported problem or is itself tainted. The record is skipped if any member
      has already marked the version as tainted.

    If the node has the records of all inputs, it also revokes its own taint records whose cause no longer applies.
    After it has signed `TAINT_RECORDS_MAX` taint records for a version, it never revokes the last one.

    Args:
        origins: the version's inputs from other coalitions, each with its validity as known to the writer.
        knows_origins: whether the writer has the other coalitions' records of all those inputs.
    """
    state = materialization.header.governance
    if materialization.header.outcome != "promoted" or state is None:
        return ()
    if identity.member not in {materialization.member, *state.owners}:
        return ()
    taint_records = _list_own_taint_records(record_set, identity, materialization.id)
    active = [
        r
        for r in taint_records
        if not any(b.header.kind == "revocation" for b in record_set.list_adverse_records({r.id}))
    ]
    inputs = [
        *((get_version_validity(record_set, i, now), i) for i in sorted(materialization.body.inputs)),
        *origins,
    ]
    worst, worst_input_id = max(inputs, key=lambda pair: pair[0], default=(VersionValidity.SOUND, b""))
    obsolete = [record for record in active if _get_taint_cause(record) > worst]
    may_revoke = knows_origins and len(taint_records) < TAINT_RECORDS_MAX
    if obsolete and not (may_revoke and all(map(record_set.get, materialization.body.inputs))):
        return ()
    revocation = Revocation(salt=NO_SALT, reason="inputs_stand_again")
    records = [
        identity.create_record("revocation", revocation, now, subject=(record.id,)) for record in obsolete
    ]
    if (
        worst
        and worst not in map(_get_taint_cause, active)
        and (findings := get_version_findings(record_set, materialization, now)) is not None
    ):
        # Without a sequence number, this record could be identical to one that was revoked in the same second.
        cause: dict[str, Parameter] = (
            {"cause": OUT_OF_DATE, "number": len(taint_records)}
            if worst is VersionValidity.OUT_OF_DATE
            else {}
        )
        if not (OUT_OF_DATE in findings.codes if cause else findings.tainted):
            body = Observation(
                NO_SALT, ANCESTOR_FAILED, parameters={"input": shorten_record_id(worst_input_id), **cause}
            )
            realm = materialization.header.realm
            records.append(
                identity.create_record(
                    "observation", body, now, subject=(materialization.id,), outcome="disputed", realm=realm
                )
            )
    return tuple(records)


def infer_input_validity(record_set: RecordSet, version: VersionRecord, now: int) -> VersionValidity:
    """Return the most severe problem among a version's inputs, such as being invalidated or out of date.

    The result is inferred from the records that mark the version itself as tainted, so the inputs' own records don't
    have to be available.
    """
    effects = compute_version_adverse_effects(record_set, version, now)
    inputs = set(map(shorten_record_id, version.body.inputs))
    observations = record_set.get_all(effects.ids if effects is not None else (), Observation)
    taint_records = (
        r
        for r in observations
        if r.body.claim == ANCESTOR_FAILED and r.body.parameters.get("input") in inputs
    )
    return max(map(_get_taint_cause, taint_records), default=VersionValidity.SOUND)


def _get_taint_cause(observation: AnyRecord) -> VersionValidity:
    return VersionValidity.OUT_OF_DATE if is_out_of_date_report(observation.body) else VersionValidity.WRONG


def get_version_validity(record_set: RecordSet, version: bytes, now: int) -> VersionValidity:
    if is_version_out_of_date(record_set, version, now):
        return VersionValidity.OUT_OF_DATE
    return (
        VersionValidity.WRONG
        if is_invalidated_or_tainted(record_set, version, now)
        else VersionValidity.SOUND
    )


def is_invalidated_or_tainted(record_set: RecordSet, version: bytes, now: int) -> bool:
    """Check whether a reported problem or a taint record currently applies to a version.

    If so, the versions that are derived from it must be marked as tainted.
    """
    # Most inputs have no adverse records, so avoid loading them again.
    if not record_set.list_adverse_records({version}):
        return False
    record = record_set.get(version, MaterializationRecord)
    if record is None:
        return False
    findings = get_version_findings(record_set, record, now)
    return findings is not None and (bool(findings.codes) or findings.tainted)


def _list_own_taint_records(
    record_set: RecordSet, identity: SigningIdentity, version: bytes
) -> list[VerifiedRecord[Observation]]:
    """Return the taint records that this node signed for a version, including those that it has revoked."""
    observations = filter_by_body_type(Observation, record_set.list_adverse_records({version}))
    return [
        r for r in observations if r.header.key == identity.signer.key_id and r.body.claim == ANCESTOR_FAILED
    ]
