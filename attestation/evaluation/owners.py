"""Determines an output's owners, whose consent it needs, and whether the owners allow a lower trust tier."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from comity.attestation.authority.credentials import DependencyRecords
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, defer
from comity.protocol.bodies.execution import Transition
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.bodies.outcome import Need
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type


class SourceVersion(Protocol):
    """An asset version that an output is derived from."""

    @property
    def asset(self) -> str: ...
    @property
    def state(self) -> GovernanceState: ...
    @property
    def marked(self) -> bool: ...


def find_trust_downgrades(
    tier: int,
    asset: str,
    inputs: Iterable[SourceVersion],
    transitions: tuple[VerifiedRecord[Transition], ...],
) -> list[Finding]:
    """Return reasons to defer a step whose tier is lower than the tier of one of its inputs.

    There is one deferral for each owner of such an input that hasn't allowed the lower tier in a transition.
    """
    findings: list[Finding] = []
    consenting_owners = {r.member for r in transitions if r.body.type == "trust" and r.body.tier_to <= tier}
    for version in inputs:
        if version.state.tier <= tier:
            continue
        for owner in version.state.owners:
            if owner in consenting_owners:
                continue
            need = Need(code="transition", parameters={"member": owner, "type": "trust", "tier": tier})
            source = version.asset
            findings.append(
                defer(
                    "trust_slope", need, asset=asset, input=source, tier_from=version.state.tier, tier_to=tier
                )
            )
    return findings


def find_applicable_transitions(
    asset: str, purpose: str, dependency_records: DependencyRecords, epoch: EpochState, t: int
) -> tuple[VerifiedRecord[Transition], ...]:
    """Return the transitions in `dependency_records` that apply to `asset` and `purpose` at time `t`."""
    return tuple(
        record
        for record in filter_by_body_type(Transition, map(dependency_records.get, sorted(dependency_records)))
        if record.header.key in epoch.get_organization_key_ids(record.member)
        and record.body.not_before <= t < record.body.not_after
        and matches_pattern(record.body.asset, asset)
        and record.body.purpose in ("", purpose)
    )


def compute_output_owners(
    writer: str, inputs: Iterable[SourceVersion], transitions: tuple[VerifiedRecord[Transition], ...]
) -> tuple[str, ...]:
    """Return an output's owners: its writer, plus the inputs' owners that haven't waived their right to consent."""
    released = {record.member for record in transitions if record.body.type == "release"}
    inherited = {owner for source in inputs for owner in source.state.owners}
    return tuple(sorted({writer} | (inherited - released)))


def find_class_waivers(transitions: Iterable[VerifiedRecord[Transition]], edition: Edition) -> set[str]:
    """Return the owners that have waived their data's column classes. Before edition 7, every waiver does so."""
    return {
        record.member
        for record in transitions
        if record.body.type == "release" and (record.body.waives_classes or edition < Edition.SEVENTH)
    }


def was_member(epochs: Iterable[EpochState], organization: str) -> bool:
    """Check whether `organization` is a member in any of `epochs`."""
    return any(organization in epoch.members for epoch in epochs)


def find_latest_owner_policies(
    dependency_records: DependencyRecords, epoch: EpochState
) -> dict[str, VerifiedRecord[OwnerPolicy]]:
    """Return each member's newest owner policy in `dependency_records` that a current organization key signed."""
    newest: dict[str, VerifiedRecord[OwnerPolicy]] = {}
    for record in filter_by_body_type(OwnerPolicy, map(dependency_records.get, sorted(dependency_records))):
        if record.header.key not in epoch.get_organization_key_ids(record.member):
            continue
        current = newest.get(record.member)
        if current is None or record.header.number > current.header.number:
            newest[record.member] = record
    return newest


def is_owner_vote_required(policy: OwnerPolicy | None, data_classes: tuple[str, ...], t: int) -> bool:
    """Check whether an owner must vote for a step before the step may use that owner's data.

    An owner can consent in advance in its own policy, by giving a data class the mode `standing`. The vote is required
    unless every class of the data has such consent, and the consent hasn't expired.
    """
    if policy is None:
        return True
    by_class = {consent.data_class: consent for consent in policy.consents}
    for name in data_classes or ("*",):
        consent = by_class.get(name, by_class.get("*"))
        if consent is None or consent.mode != "standing" or t >= consent.until:
            return True
    return False


def list_required_owners(
    inputs: Iterable[SourceVersion], policies: Mapping[str, VerifiedRecord[OwnerPolicy]], t: int
) -> tuple[str, ...]:
    """Return the owners of `inputs` whose supporting votes a permit requires."""
    required_owners: set[str] = set()
    for source in inputs:
        for owner in source.state.owners:
            policy = policies.get(owner)
            if is_owner_vote_required(
                policy.body if policy is not None else None, source.state.data_classes, t
            ):
                required_owners.add(owner)
    return tuple(sorted(required_owners))
