"""Verifies that an input version was written as permitted, and returns its owners, classes, and restrictions.

An input is valid if it was committed exactly as its permit allowed, and valid votes justify that permit. The owners,
classes, and restrictions (together called the governance state) are thus confirmed by the voters, not just claimed by
the writer. Those voters already verified the versions that the input was derived from, so this module needn't check
further upstream (docs/spec/lineage.md section 3).

This module also refuses an input from a preview, unless the step runs in that same preview.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

import msgspec

from comity.attestation.authority.credentials import DependencyRecords
from comity.attestation.authority.epochs import EpochState, find_next_epoch
from comity.attestation.authority.findings import (
    Finding,
    build_version_parameters,
    defer,
    refuse,
    shorten_record_id,
)
from comity.attestation.authority.signing import ED25519, verify_signature
from comity.attestation.evaluation.claims import PermittedPartition, match_permitted_partition
from comity.attestation.evaluation.owners import (
    SourceVersion,
)
from comity.attestation.evaluation.tally import find_permit_problem, is_superseded
from comity.protocol.bodies.execution import (
    Claim,
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    Start,
)
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.bodies.outcome import Need, Obligation, Outcome, merge_reasons
from comity.protocol.decision_inputs.editions import EDITION_LIMITS, Edition
from comity.protocol.decision_inputs.evidence import encode_output_statement
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

Epochs: TypeAlias = Mapping[bytes, EpochState]
PermitChecker: TypeAlias = Callable[
    [VerifiedRecord[Permit], VerifiedRecord[Intent], DependencyRecords, EpochState], Finding | None
]


@dataclass(frozen=True, slots=True)
class ParentOutput:
    """An output that a step also uses as the input of a later output.

    Both outputs are written under the same permit. `outcome` is the decision on the earlier output.
    """

    asset: str
    outcome: Outcome
    state: GovernanceState
    marked: bool


@dataclass(frozen=True, slots=True)
class VerifiedInput:
    """An input version whose materialization record and permit have been verified."""

    actuation: VerifiedRecord[MaterializationRecord]
    state: GovernanceState
    marked: bool = False
    """Whether an authority under which the input was written was later revoked, or one of its own inputs was
    invalidated.
    """

    @property
    def asset(self) -> str:
        return self.actuation.body.asset


class PermitCheckCache:
    """A cache that checks each permit once against a fixed set of records.

    One permit may cover thousands of versions.
    """

    def __init__(self, records: DependencyRecords) -> None:
        self.records = records
        self._results: dict[tuple[bytes, bytes], Finding | None] = {}

    def check_permit(
        self,
        permit: VerifiedRecord[Permit],
        intent: VerifiedRecord[Intent],
        records: Mapping[bytes, AnyRecord],
        epoch: EpochState,
    ) -> Finding | None:
        """Return the reason why the votes don't justify `permit`, or `None` if they do.

        This caches the result of `find_permit_problem`. The epoch isn't part of the cache key, because the permit
        specifies its epoch.
        """
        if records is not self.records:
            raise LocalProtocolError("the certificate cache was built for a different set of records")
        cache_key = (permit.id, intent.id)
        if cache_key not in self._results:
            self._results[cache_key] = find_permit_problem(permit, intent, records, epoch)
        return self._results[cache_key]


def verify_input(
    materialization_id: bytes, permit_cache: PermitCheckCache, epochs: Epochs, edition: Edition
) -> VerifiedInput | Finding:
    """Verify one input version using the records that the vote request depends on.

    Return the verified input, or a reason to defer or refuse. A missing record causes a deferral that identifies the
    record. The input is refused if it contradicts its own permit, if the permit lacks valid votes, or if the permit was
    issued too long after the next epoch was drafted.
    """
    dependency_records = permit_cache.records
    materialization = dependency_records.get(materialization_id)
    if materialization is None:
        return defer(
            "lineage_missing", Need(code="record", parameters={"id": shorten_record_id(materialization_id)})
        )
    state = materialization.header.governance
    if (
        not has_body_type(materialization, MaterializationRecord)
        or state is None
        or materialization.header.outcome != "promoted"
    ):
        return refuse(
            "input_not_promoted",
            id=shorten_record_id(materialization_id),
            **build_version_parameters(materialization),
        )
    body = materialization.body
    for required_id in (body.permit, body.intent, body.start):
        if required_id not in dependency_records:
            need = Need(code="record", parameters={"id": shorten_record_id(required_id)})
            return defer("lineage_missing", need, **build_version_parameters(materialization))

    def check_permit_is_usable(
        permit: VerifiedRecord[Permit],
        intent: VerifiedRecord[Intent],
        records: DependencyRecords,
        epoch: EpochState,
    ) -> Finding | None:
        problem = permit_cache.check_permit(permit, intent, records, epoch)
        late_s = EDITION_LIMITS[edition].late_s
        if problem is None and is_superseded(permit.body, find_next_epoch(epoch, epochs), late_s):
            return refuse("permit_superseded", id=shorten_record_id(permit.id))
        return problem

    problem = find_materialization_problem(
        materialization,
        dependency_records[body.permit],
        dependency_records[body.intent],
        dependency_records,
        epochs,
        check_permit_is_usable,
    )
    return problem or VerifiedInput(materialization, state)


def find_materialization_problem(
    materialization: VerifiedRecord[MaterializationRecord],
    permit: AnyRecord,
    intent: AnyRecord,
    records: Mapping[bytes, AnyRecord],
    epochs: Epochs,
    check_permit: PermitChecker = find_permit_problem,
) -> Finding | None:
    """Return a refusal if a materialization record doesn't comply with a valid permit, or `None` if it does.

    All of the following must be true:

    - The step started before the permit expired, and within the intent's maximum number of attempts.
    - The permit covers the version, and allows its columns and inputs.
    - The version has the governance state (owners, classes, and restrictions) that the permit specifies.
    - If the permit specifies the key of an attested process, the version is signed with that key.

    Args:
        check_permit: the function that verifies the permit's votes. It is `find_permit_problem`, or a replacement that
            adds checks or caches the results.
    """
    if not has_body_type(permit, Permit) or not has_body_type(intent, Intent):
        return refuse("lineage_wrong", asset=materialization.body.asset)
    epoch = epochs.get(permit.body.epoch)
    if epoch is None:
        return refuse("epoch_unknown", asset=materialization.body.asset)
    if materialization.header.coalition != epoch.coalition:
        return refuse("lineage_foreign", asset=materialization.body.asset)
    problem = check_permit(permit, intent, records, epoch)
    if problem is not None:
        return problem
    problem = _find_start_problem(materialization, permit, intent.body, records)
    if problem is not None:
        return problem
    permitted = match_permitted_partition(materialization.body, intent.body, permit.body)
    if permitted is None or materialization.member != intent.member:
        return refuse("not_permitted", asset=materialization.body.asset)
    return _find_content_problem(materialization, permitted, records)


def _find_start_problem(
    materialization: VerifiedRecord[MaterializationRecord],
    permit: VerifiedRecord[Permit],
    intent: Intent,
    records: DependencyRecords,
) -> Finding | None:
    """Return a refusal if a materialization record has no valid start record, or `None` if it has one.

    The start record must describe the same work under the same permit, and must precede the permit's expiry.
    """
    body = materialization.body
    start = records.get(body.start)
    if start is None:
        return refuse("start_missing", asset=body.asset)
    start_body = start.body
    if not isinstance(start_body, Start) or start.member != materialization.member:
        return refuse("start_foreign", asset=body.asset)
    expected = (body.permit, body.intent, body.asset, body.attempt)
    if (
        start_body.permit,
        start_body.intent,
        start_body.asset,
        start_body.attempt,
    ) != expected or not start_body.covers(body.partition):
        return refuse("start_foreign", asset=body.asset)
    if start.header.at >= permit.body.expires:
        return refuse("permit_expired", asset=body.asset)
    if body.attempt > intent.attempts_max:
        return refuse("attempts_used", asset=body.asset)
    return None


def _is_parent_version(
    version: AnyRecord | None,
    child: VerifiedRecord[MaterializationRecord],
    intent: Intent,
    group: PartitionGroup,
) -> bool:
    """Check whether `version` is a valid input of the version `child` because the same step wrote both.

    `version` must be committed under the same permit as `child`. The intent must also declare that the asset of `child`
    is derived from the asset of `version`.
    """
    if not has_body_type(version, MaterializationRecord) or version.header.outcome != "promoted":
        return False
    parents = {intent.classes[i].asset for i in group.parents if i < len(intent.classes)}
    return version.body.permit == child.body.permit and version.body.asset in parents


def _find_content_problem(
    materialization: VerifiedRecord[MaterializationRecord],
    permitted: PermittedPartition,
    records: Mapping[bytes, AnyRecord],
) -> Finding | None:
    """Return a refusal if a version's columns, inputs, or metadata violate its permit, or else `None`.

    The metadata includes the version's owners, classes, and restrictions. Each input must be listed in the intent,
    unless it is an earlier output of the same step. Such an output must be declared as a parent of the version, and be
    committed under the same permit.

    If the step ran in a hardware-attested process, the permit may specify that process's key. The content must then be
    signed with that key.
    """
    body = materialization.body
    group = permitted.group
    claim = permitted.claim
    if extra_columns := permitted.find_disallowed_columns(body.content.columns):
        return refuse("column_not_permitted", asset=body.asset, column=extra_columns[0])
    unlisted_inputs = set(body.inputs).difference(group.inputs)
    if unlisted_inputs:
        unlisted_inputs -= group.collect_input_ids()
    if any(
        not _is_parent_version(records.get(input_id), materialization, permitted.intent, group)
        for input_id in unlisted_inputs
    ):
        return refuse("lineage_wrong", asset=body.asset)
    if materialization.header.governance != compute_output_state(claim):
        return refuse("governance_state_wrong", asset=body.asset)
    if materialization.header.realm != claim.state.realm:
        return refuse("governance_state_wrong", asset=body.asset)
    if materialization.header.outcome == "promoted" and lacks_output_signature(body, claim):
        return refuse("output_unsigned", asset=body.asset)
    return None


def lacks_output_signature(body: MaterializationRecord, claim: Claim) -> bool:
    """Check whether the permit requires a signature on the version's content that is missing or invalid.

    A signature is required if the permit specifies a context key, which is the attested key of the step's process.
    """
    if not claim.state.context_key:
        return False
    content = body.content
    key = PublicKey(suite=ED25519, value=claim.state.context_key)
    message = encode_output_statement(
        body.asset, body.partition, content.digest, content.size, content.bound_by
    )
    return not verify_signature(key, message, body.signature)


def compute_output_state(claim: Claim) -> GovernanceState:
    """Return the governance state (owners, classes, and restrictions) that an output must record.

    `claim` is the part of the permit that applies to the output. The claim's obligations are added to the restrictions.
    """
    return add_obligations_to_state(claim.state, claim.obligations)


def add_obligations_to_state(state: GovernanceState, obligations: tuple[Obligation, ...]) -> GovernanceState:
    """Return the metadata (owners, classes, and restrictions) to record for an output.

    The result is a copy of `state` with `obligations` added to the restrictions. It omits `context_key`, the key with
    which a hardware-attested process signs the output.
    """
    return msgspec.structs.replace(
        state, restrictions=merge_reasons(state.restrictions, obligations), context_key=b""
    )


def find_environment_problem(realm: str, inputs: Iterable[SourceVersion]) -> Finding | None:
    """Return a refusal if an input comes from a preview environment other than `realm`, or else `None`.

    A preview's outputs must not reach production or another preview.
    """
    for source in inputs:
        if source.state.realm not in (PRODUCTION, realm):
            return refuse("preview_input", asset=source.asset, realm=source.state.realm)
    return None
