"""Decides whether a wrong version is rolled back or quarantined, and which versions made from it are marked.

This machine does no IO, like the other machines. The same records count against a version as against an input
(`comity.attestation.evaluation.adverse`), so a node acts only on records that voters would weigh, too. The order in
which records arrive does not matter: the consequences follow from the records that are held.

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
"""The code of the finding on which a writer takes back its own version."""
ROLLBACK_DEPTH_MAX: Final = 64
"""The most versions that one slot goes back. Each of them was promoted and then found wrong."""
TAINT_RECORDS_MAX: Final = 8
"""The most marks that a node writes for one version.

A member may report an input and withdraw the report again and again. Without this limit, others would have to write as
many records for each version that was made from the input."""


class VersionValidity(enum.IntEnum):
    """The state of a version, as it bears on the versions that were made from it. The worst input counts."""

    SOUND = 0
    WRONG = 1
    OUT_OF_DATE = 2


@dataclass(frozen=True, slots=True)
class VersionFindings:
    """The findings against one version, weighed as this node would weigh them as a voter.

    Attributes:
        codes: the codes of the findings against the version, and the reason if it was struck.
        marked: an input of the version was found wrong.
    """

    codes: frozenset[str] = frozenset()
    tainted: bool = False


def get_version_findings(
    record_set: RecordSet, materialization: VersionRecord, now: int
) -> VersionFindings | None:
    """The findings that count against a version now; None until the epoch's taxonomy and policies have arrived."""
    effects = compute_version_adverse_effects(record_set, materialization, now)
    if effects is None:
        return None
    codes = {finding.cause.code for finding in effects.findings_by_id.get(materialization.id, ())}
    if materialization.id in effects.voided:
        codes.add(effects.voided[materialization.id])
    return VersionFindings(frozenset(codes), materialization.id in effects.tainted)


def is_version_out_of_date(record_set: RecordSet, version: bytes, now: int) -> bool:
    """Whether a withdrawal has reached a version."""
    is_reported = any(
        is_out_of_date_report(adverse.body) for adverse in record_set.list_adverse_records({version})
    )
    record = record_set.get(version, MaterializationRecord) if is_reported else None
    effects = compute_version_adverse_effects(record_set, record, now) if record is not None else None
    return effects is not None and is_out_of_date(effects, version)


def compute_version_adverse_effects(
    record_set: RecordSet, version: VersionRecord, now: int
) -> AdverseEffects | None:
    """The adverse records that count against a version now; None if they cannot be weighed yet.

    The intent is not needed. It may have been pruned while a result in another coalition descends from the version.
    """
    governance = record_set.get_governance()
    if governance is None:
        return None
    candidates, links = find_adverse_records({version.id}, record_set)
    reporting_rights = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    adverse = (*candidates.values(), *record_set.find_conflicting_versions(version))
    return evaluate_adverse_records(adverse, version, None, {version.id: version}, {}, reporting_rights, now)


# The newest version that stands


def get_retraction_outcomes(record_set: RecordSet, materialization: AnyRecord) -> frozenset[str]:
    """The outcomes with which a writer has taken its version back: `rolled_back` or `quarantined`. Otherwise empty."""
    adverse = record_set.list_adverse_records({materialization.id})
    own = (
        record
        for record in adverse
        if record.header.kind == "actuation" and record.member == materialization.member
    )
    return frozenset(record.header.outcome for record in own if record.header.outcome)


def resolve_head_version(record_set: RecordSet, newest: bytes) -> bytes | None:
    """The version that counts as a slot's newest, given the promoted version of the highest generation.

    If `newest` was rolled back, this is the last earlier version that was not taken back, or None if none is held.
    """
    # Most versions have no adverse records, and need not be read for this: an asset may have thousands of slots.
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
    """The earlier versions of the same realm that a version replaced, the newest first, if they are held.

    A chain by an older node may lead through previews. These are skipped, because production never replaces a preview.
    """
    realm = version.header.realm
    for _ in range(ROLLBACK_DEPTH_MAX):
        previous = record_set.get(version.body.previous, MaterializationRecord)
        if previous is None:
            return
        version = previous
        if version.header.realm == realm:
            yield version


# Rollbacks, quarantines and marks


def retract_failed_version(
    record_set: RecordSet,
    identity: SigningIdentity,
    materialization: VersionRecord,
    now: int,
    *,
    is_newest: bool,
    passes_access_check: Callable[[VersionRecord], bool],
) -> SignedRecord | None:
    """Take back this organization's own version if a verification that counts has failed.

    The newest version of a slot is rolled back if the work is reversible, and an earlier version is cleared and has no
    more than the permit of this one allows. Otherwise the version is quarantined.
    The only candidate is the last earlier version of the same realm that was not taken back. There is no rollback in
    the realms `APART`, or if this version was restricted by a list: the list may have grown since the earlier one.

    Args:
        is_newest: whether the version counts as the newest of its slot.
        is_cleared: whether the node clears an earlier version for a rollback.

    Returns the record that takes the version back; None if there is nothing to take back.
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
        # The header is full of the owners' obligations, and the version's id does not fit. The failed verification
        # blocks the version anyway.
        return None


def _can_roll_back(
    record_set: RecordSet, version: VersionRecord, passes_access_check: Callable[[VersionRecord], bool]
) -> bool:
    """Whether the work is reversible by its intent, and an earlier version is cleared and keeps to the newer permit.

    Versions in one of the realms `APART` replace no earlier version.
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
    """Whether an earlier version keeps to the permit of a later one. Policy may have become stricter between them."""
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
    """Whether an obligation leaves out all that another one leaves out. A larger number leaves out more."""
    if obligation.code != other.code or obligation.parameters.keys() != other.parameters.keys():
        return False
    if obligation.code in VALUE_OBLIGATIONS:
        # An earlier version may have rows of people who are in the list by now.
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
    """Mark a version because of its inputs, or take this node's marks back.

    An organization marks versions that it made or owns in part.

    - If an input was found wrong and no member's mark counts yet, the node writes a mark.
    - If an input is out of date and the version is not yet, the node writes a mark with that cause.
    - If every input is held, the node takes back those of its marks whose cause has ended. After `TAINT_RECORDS_MAX` marks the
      last mark stays.

    An input is wrong if a finding or a mark counts against it, and out of date if a withdrawal has reached it. The
    worst input or origin decides; out of date is worse than wrong.

    Args:
        origins: the origins of the crossings into the version, with what the writer knows of the data behind them.
        knows_origins: whether the writer holds all versions behind the crossings.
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
        # Without a number, the mark could be the same record as one that was taken back in the same second.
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
    """The worst state of a version's inputs, by the marks that count against it. The inputs need not be held."""
    effects, inputs = (
        compute_version_adverse_effects(record_set, version, now),
        set(map(shorten_record_id, version.body.inputs)),
    )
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
    """Whether a finding or a mark counts against a version now. Versions made from it are then to be marked."""
    # Most inputs have no adverse records, and need not be read again for this.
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
    """The marks of a version that this node signed, including marks that it has taken back."""
    observations = filter_by_body_type(Observation, record_set.list_adverse_records({version}))
    return [
        r for r in observations if r.header.key == identity.signer.key_id and r.body.claim == ANCESTOR_FAILED
    ]
