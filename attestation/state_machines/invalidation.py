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
from comity.protocol.decision_inputs.execution_modes import APART
from comity.protocol.decision_inputs.value_obligations import LISTS, VALUE_OBLIGATIONS
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

VersionRecord: TypeAlias = VerifiedRecord[MaterializationRecord]

FAILED: Final = "verification_failed"
"""The code of the finding on which a writer takes back its own version."""
VERSIONS_BACK_MAX: Final = 64
"""The most versions that one slot goes back. Each of them was promoted and then found wrong."""
MARKS_MAX: Final = 8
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
    marked: bool = False


def get_version_findings(holdings: RecordSet, made: VersionRecord, now: int) -> VersionFindings | None:
    """The findings that count against a version now; None until the epoch's taxonomy and policies have arrived."""
    effects = compute_version_adverse_effects(holdings, made, now)
    if effects is None:
        return None
    codes = {finding.cause.code for finding in effects.against.get(made.id, ())}
    if made.id in effects.struck:
        codes.add(effects.struck[made.id])
    return VersionFindings(frozenset(codes), made.id in effects.marked)


def is_version_out_of_date(holdings: RecordSet, version: bytes, now: int) -> bool:
    """Whether a withdrawal has reached a version."""
    is_reported = any(
        is_out_of_date_report(adverse.body) for adverse in holdings.list_adverse_records({version})
    )
    record = holdings.get(version, MaterializationRecord) if is_reported else None
    effects = compute_version_adverse_effects(holdings, record, now) if record is not None else None
    return effects is not None and is_out_of_date(effects, version)


def compute_version_adverse_effects(
    holdings: RecordSet, version: VersionRecord, now: int
) -> AdverseEffects | None:
    """The adverse records that count against a version now; None if they cannot be weighed yet.

    The intent is not needed. It may have been pruned while a result in another coalition descends from the version.
    """
    governance = holdings.get_governance()
    if governance is None:
        return None
    candidates, links = find_adverse_records({version.id}, holdings)
    speakers = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, links)
    adverse = (*candidates.values(), *holdings.find_conflicting_versions(version))
    return evaluate_adverse_records(adverse, version, None, {version.id: version}, {}, speakers, now)


# The newest version that stands


def get_retraction_outcomes(holdings: RecordSet, made: AnyRecord) -> frozenset[str]:
    """The outcomes with which a writer has taken its version back: `rolled_back` or `quarantined`. Otherwise empty."""
    adverse = holdings.list_adverse_records({made.id})
    own = (record for record in adverse if record.header.kind == "actuation" and record.member == made.member)
    return frozenset(record.header.outcome for record in own if record.header.outcome)


def resolve_head_version(holdings: RecordSet, newest: bytes) -> bytes | None:
    """The version that counts as a slot's newest, given the promoted version of the highest generation.

    If `newest` was rolled back, this is the last earlier version that was not taken back, or None if none is held.
    """
    # Most versions have no adverse records, and need not be read for this: an asset may have thousands of slots.
    version = holdings.get(newest, MaterializationRecord) if holdings.list_adverse_records({newest}) else None
    if version is None or "rolled_back" not in get_retraction_outcomes(holdings, version):
        return newest
    before = _find_rollback_target(holdings, version)
    return before.id if before is not None else None


def _find_rollback_target(holdings: RecordSet, version: VersionRecord) -> VersionRecord | None:
    return next(
        (
            old
            for old in iter_previous_versions(holdings, version)
            if not get_retraction_outcomes(holdings, old)
        ),
        None,
    )


def iter_previous_versions(holdings: RecordSet, version: VersionRecord) -> Iterator[VersionRecord]:
    """The earlier versions of the same realm that a version replaced, the newest first, if they are held.

    A chain by an older node may lead through previews. These are skipped, because production never replaces a preview.
    """
    realm = version.header.realm
    for _ in range(VERSIONS_BACK_MAX):
        previous = holdings.get(version.body.previous, MaterializationRecord)
        if previous is None:
            return
        version = previous
        if version.header.realm == realm:
            yield version


# Rollbacks, quarantines and marks


def retract_failed_version(
    holdings: RecordSet,
    author: SigningIdentity,
    made: VersionRecord,
    now: int,
    *,
    is_newest: bool,
    is_cleared: Callable[[VersionRecord], bool],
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
        made.member != author.member
        or made.header.outcome != "promoted"
        or get_retraction_outcomes(holdings, made)
    ):
        return None
    wrong = get_version_findings(holdings, made, now)
    if wrong is None or FAILED not in wrong.codes or holdings.get(made.body.intent, Intent) is None:
        return None
    outcome: Literal["rolled_back", "quarantined"] = "quarantined"
    if is_newest and _can_roll_back(holdings, made, is_cleared):
        outcome = "rolled_back"
    body = msgspec.structs.replace(
        made.body, salt=NO_SALT, metering=Metering(authority=made.body.metering.authority)
    )
    header = made.header
    try:
        return author.create_record(
            "actuation",
            body,
            now,
            subject=(made.id,),
            outcome=outcome,
            realm=header.realm,
            governance=header.governance,
        )
    except DecodeError:
        # The header is full of the owners' obligations, and the version's id does not fit. The failed verification
        # blocks the version anyway.
        return None


def _can_roll_back(
    holdings: RecordSet, version: VersionRecord, is_cleared: Callable[[VersionRecord], bool]
) -> bool:
    """Whether the work is reversible by its intent, and an earlier version is cleared and keeps to the newer permit.

    Versions in one of the realms `APART` replace no earlier version.
    """
    permitted = find_permitted_partition(version.body, holdings.get)
    if version.header.realm in APART or permitted is None or not permitted.group.reversible:
        return False
    withheld = set(permitted.list_withheld_columns(holdings.get))
    before = _find_rollback_target(holdings, version)
    if before is None:
        return False
    if permitted.group.listed:
        withheld.update(permitted.find_disallowed_columns(before.body.content.columns))
    return is_cleared(before) and _satisfies_later_permit(before, version, withheld)


def _satisfies_later_permit(before: VersionRecord, later: VersionRecord, withheld: set[str]) -> bool:
    """Whether an earlier version keeps to the permit of a later one. Policy may have become stricter between them."""
    kept = before.header.governance.restrictions if before.header.governance is not None else ()
    wanted = later.header.governance.restrictions if later.header.governance is not None else ()
    if not all(any(is_as_strict(one, other) for one in kept) for other in wanted):
        return False
    return withheld.isdisjoint(before.body.content.columns)


def is_as_strict(one: Obligation, other: Obligation) -> bool:
    """Whether an obligation leaves out all that another one leaves out. A larger number leaves out more."""
    if one.code != other.code or one.parameters.keys() != other.parameters.keys():
        return False
    if one.code in VALUE_OBLIGATIONS:
        # An earlier version may have rows of people who are in the list by now.
        return one == other and one.code not in LISTS
    pairs = ((one.parameters[name], value) for name, value in other.parameters.items())
    return all(a >= b if isinstance(a, int) and isinstance(b, int) else a == b for a, b in pairs)


def update_taint_records(
    holdings: RecordSet,
    author: SigningIdentity,
    made: VersionRecord,
    now: int,
    origins: Iterable[tuple[VersionValidity, bytes]] = (),
    *,
    knows_origins: bool = True,
) -> tuple[SignedRecord, ...]:
    """Mark a version because of its inputs, or take this node's marks back.

    An organization marks versions that it made or owns in part.

    - If an input was found wrong and no member's mark counts yet, the node writes a mark.
    - If an input is out of date and the version is not yet, the node writes a mark with that cause.
    - If every input is held, the node takes back those of its marks whose cause has ended. After `MARKS_MAX` marks the
      last mark stays.

    An input is wrong if a finding or a mark counts against it, and out of date if a withdrawal has reached it. The
    worst input or origin decides; out of date is worse than wrong.

    Args:
        origins: the origins of the crossings into the version, with what the writer knows of the data behind them.
        knows_origins: whether the writer holds all versions behind the crossings.
    """
    state = made.header.governance
    if made.header.outcome != "promoted" or state is None:
        return ()
    if author.member not in {made.member, *state.owners}:
        return ()
    marks = _list_own_taint_records(holdings, author, made.id)
    standing = [
        r
        for r in marks
        if not any(b.header.kind == "revocation" for b in holdings.list_adverse_records({r.id}))
    ]
    inputs = [*((get_version_validity(holdings, i, now), i) for i in sorted(made.body.inputs)), *origins]
    worst, wrong = max(inputs, key=lambda pair: pair[0], default=(VersionValidity.SOUND, b""))
    ended = [record for record in standing if _get_taint_cause(record) > worst]
    may_end = knows_origins and len(marks) < MARKS_MAX
    if ended and not (may_end and all(map(holdings.get, made.body.inputs))):
        return ()
    back = Revocation(salt=NO_SALT, reason="inputs_stand_again")
    records = [author.create_record("revocation", back, now, subject=(record.id,)) for record in ended]
    if (
        worst
        and worst not in map(_get_taint_cause, standing)
        and (findings := get_version_findings(holdings, made, now)) is not None
    ):
        # Without a number, the mark could be the same record as one that was taken back in the same second.
        cause: dict[str, Parameter] = (
            {"cause": OUT_OF_DATE, "number": len(marks)} if worst is VersionValidity.OUT_OF_DATE else {}
        )
        if not (OUT_OF_DATE in findings.codes if cause else findings.marked):
            body = Observation(
                NO_SALT, ANCESTOR_FAILED, parameters={"input": shorten_record_id(wrong), **cause}
            )
            realm = made.header.realm
            records.append(
                author.create_record(
                    "observation", body, now, subject=(made.id,), outcome="disputed", realm=realm
                )
            )
    return tuple(records)


def infer_input_validity(holdings: RecordSet, version: VersionRecord, now: int) -> VersionValidity:
    """The worst state of a version's inputs, by the marks that count against it. The inputs need not be held."""
    effects, inputs = (
        compute_version_adverse_effects(holdings, version, now),
        set(map(shorten_record_id, version.body.inputs)),
    )
    held = holdings.get_all(effects.ids if effects is not None else (), Observation)
    marks = (r for r in held if r.body.claim == ANCESTOR_FAILED and r.body.parameters.get("input") in inputs)
    return max(map(_get_taint_cause, marks), default=VersionValidity.SOUND)


def _get_taint_cause(observation: AnyRecord) -> VersionValidity:
    return VersionValidity.OUT_OF_DATE if is_out_of_date_report(observation.body) else VersionValidity.WRONG


def get_version_validity(holdings: RecordSet, version: bytes, now: int) -> VersionValidity:
    if is_version_out_of_date(holdings, version, now):
        return VersionValidity.OUT_OF_DATE
    return (
        VersionValidity.WRONG if is_invalidated_or_tainted(holdings, version, now) else VersionValidity.SOUND
    )


def is_invalidated_or_tainted(holdings: RecordSet, version: bytes, now: int) -> bool:
    """Whether a finding or a mark counts against a version now. Versions made from it are then to be marked."""
    # Most inputs have no adverse records, and need not be read again for this.
    if not holdings.list_adverse_records({version}):
        return False
    record = holdings.get(version, MaterializationRecord)
    if record is None:
        return False
    findings = get_version_findings(holdings, record, now)
    return findings is not None and (bool(findings.codes) or findings.marked)


def _list_own_taint_records(
    holdings: RecordSet, author: SigningIdentity, version: bytes
) -> list[VerifiedRecord[Observation]]:
    """The marks of a version that this node signed, including marks that it has taken back."""
    held = filter_by_body_type(Observation, holdings.list_adverse_records({version}))
    return [r for r in held if r.header.key == author.signer.key_id and r.body.claim == ANCESTOR_FAILED]
