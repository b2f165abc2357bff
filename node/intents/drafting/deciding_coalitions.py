"""Determines which coalitions decide on each output of a step, for a node that belongs to several.

A coalition decides on an output in any of these cases:

- The coalition's policy covers the output, or anything that the output is derived from.
- A partner in the coalition owns some of the output's data, no matter which assets the data has passed through.
- A partner in the coalition has waived its consent over some of that data, which still has column classes or is sealed.

Spec: docs/spec/crossing.md section 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter

from comity.attestation.evaluation.owners import was_member
from comity.attestation.state_machines.invalidation import VersionRecord
from comity.attestation.state_machines.releases import find_release_needs, was_exported_to
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import InputSpec, OutputSpec, StepRequest
from comity.node.core.coalitions import get_certificate_expiry
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.core.heads import find_latest_heads
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.node.derived_state.class_carriers import find_protected_partners, is_carrying_classes
from comity.node.derived_state.stopped_inputs import find_skipped_inputs
from comity.node.intents.drafting.chosen_versions import resolve_chosen_versions
from comity.node.intents.drafting.drafts import require_coalitions_available, resolve_output_asset_ids
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.vouchers import is_placeholder_owner
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord


@dataclass(frozen=True, slots=True)
class InputVersion:
    """The latest version of an input, with its record in each coalition that has one."""

    records: dict[CoalitionCore, VerifiedRecord[MaterializationRecord]]

    @property
    def slot(self) -> VersionSlot:
        record = next(iter(self.records.values()))
        return record.member, record.body.asset, record.body.partition, record.body.generation

    def get_governance_states(self) -> dict[CoalitionCore, GovernanceState]:
        return {
            core: coalition_record.header.governance
            for core, coalition_record in self.records.items()
            if coalition_record.header.governance
        }

    def map_owners_to_coalitions(self) -> dict[str, list[CoalitionCore]]:
        """Map each partner that owns data in this version to the coalitions in which to request its consent.

        Only coalitions that have a record of the version are considered:

        - Normally, the owner is a member of some of these coalitions, and is asked there. Only the records of those
          coalitions show whether the owner has waived its right to consent.
        - The owner may be a member of none, because it agreed to transfer its data out of its own coalition. The
          coalition that received the data then decides on the owner's behalf.
        """
        states = self.get_governance_states()
        coalitions_by_owner = dict[str, list[CoalitionCore]]()
        for owner in sorted(
            {owner for core, state in states.items() for owner in _iter_other_owners(core, state)}
        ):
            member_in = [core for core in states if was_member(core.record_set.chain, owner)]
            if not member_in and any(is_placeholder_owner(owner, core.coalition) for core in states):
                # This placeholder represents a coalition whose own record lists the actual owners.
                continue
            if not member_in and _is_represented_by_placeholder(owner, states):
                continue
            if not member_in and _has_waived_upstream(owner, self.records):
                continue
            if not member_in:
                coalitions_by_owner[owner] = [core for core in states if not core.is_sole_member]
            elif owning := [core for core in member_in if owner in states[core].owners]:
                coalitions_by_owner[owner] = [_follow_successors(core, owner) for core in owning]
        return coalitions_by_owner


def _is_represented_by_placeholder(owner: str, states: Mapping[CoalitionCore, GovernanceState]) -> bool:
    """Check whether the records that partners see list a version's owner only through a placeholder name.

    The placeholder represents the owner's whole coalition. If the result is true, the owner's real name appears only in
    the records of this organization's single-member coalition.
    """
    shared_owners = {
        name for core, state in states.items() if not core.is_sole_member for name in state.owners
    }
    regions = (core for core in next(iter(states)).coalitions if was_member(core.record_set.chain, owner))
    return owner not in shared_owners and any(
        is_placeholder_owner(name, core.coalition) for core in regions for name in shared_owners
    )


def _has_waived_upstream(owner: str, records: Mapping[CoalitionCore, VersionRecord]) -> bool:
    """Check whether `owner` waived its consent on every path by which its data reached a version.

    A waiver is recorded only in the owner's coalition, so a single-member coalition keeps listing the owner downstream.
    """
    listing = [core for core, record in records.items() if _is_owned_by(owner, record)]
    if not all(core.is_sole_member for core in listing):
        return False
    pending = [(core, records[core]) for core in listing]
    visited = set[bytes]()
    while pending:
        core, version = pending.pop()
        if version.id in visited:
            continue
        visited.add(version.id)
        # A coalition with the owner has the last word on each version that it has a record of.
        twins = core.coalitions.find_counterpart_records(core, version)
        if any(_is_owned_by(owner, twin) for other, twin in twins if not other.is_sole_member):
            return False
        if any(was_member(other.record_set.chain, owner) for other, _ in twins):
            continue
        # Otherwise, the version must have inherited the owner only from inputs that can be traced.
        intent = core.record_set.get(version.body.intent, Intent)
        inputs = list(core.record_set.get_all(version.body.inputs, MaterializationRecord))
        owned = [(core, parent) for parent in inputs if _is_owned_by(owner, parent)]
        if intent is None or not owned or len(inputs) < len(set(version.body.inputs)):
            return False
        groups = (group for group in intent.body.classes if group.asset == version.body.asset)
        if any(owner in crossing.state.owners for group in groups for crossing in group.crossings):
            return False
        pending += owned
    return True


def _is_owned_by(owner: str, version: VersionRecord) -> bool:
    return version.header.governance is not None and owner in version.header.governance.owners


def _iter_other_owners(core: CoalitionCore, state: GovernanceState) -> Iterator[str]:
    return (owner for owner in state.owners if owner != core.identity.member)


def _follow_successors(core: CoalitionCore, owner: str) -> CoalitionCore:
    """Follow the chain of coalitions that replaced a coalition, and return the last one that `owner` joined.

    If the member `owner` joined no replacement, the original coalition is returned.
    """
    successor = core.coalitions.find_successor(core)
    return (
        _follow_successors(successor, owner)
        if successor is not None and owner in successor.record_set.epoch.members
        else core
    )


def find_latest_input_version(
    cores: Iterable[CoalitionCore], asset: str, partition: str, realm: str
) -> InputVersion | None:
    """Return the latest version of an asset partition across the given coalitions, or `None` if none has a record."""
    heads = find_latest_heads(cores, asset, partition, realm).items()
    records = {
        core: coalition_record
        for core, i in heads
        if (coalition_record := core.record_set.get(i, MaterializationRecord)) is not None
    }
    return InputVersion(records) if records else None


@dataclass(frozen=True, slots=True)
class RequestedOutput:
    """One asset that a step materializes, with its dependencies and the coalitions that decide on it.

    Attributes:
        inputs: The fully qualified IDs of the step's inputs that the asset is derived from.
        parents: The step's other outputs that the asset is derived from.
    """

    specs: list[OutputSpec]
    inputs: frozenset[str]
    parents: frozenset[str]
    deciders: frozenset[CoalitionCore] = frozenset()


@dataclass(frozen=True, slots=True)
class StepCoalitionPlan:
    """A step's inputs and outputs, with the coalitions that decide on each output.

    Attributes:
        inputs: For each input asset, the partitions that the step reads, each with its latest version if it has one.
        outputs: The outputs, keyed by asset and ordered so that each comes after its parents.
        deciders: The deciding coalitions, starting with those that have partners. Empty if no policy covers the step.
    """

    request: StepRequest
    realm: str
    inputs: dict[str, list[tuple[InputSpec, InputVersion | None]]]
    outputs: dict[str, RequestedOutput]
    deciders: list[CoalitionCore]

    def list_input_versions(self, asset: str) -> list[InputVersion]:
        return [version for _, version in self.inputs[asset] if version is not None]


def split_step_by_coalition(
    cores: Sequence[CoalitionCore], request: StepRequest, realm: str
) -> StepCoalitionPlan:
    """Determine which of the node's coalitions decide on each output of a step.

    Raises:
        `RequestRefusedError`: `member_left` if the organization has left a coalition that would have to decide,
            `intent_unwritable` if the assets have a circular dependency, `governance_missing`, or `owner_departed`.
    """
    first = cores[0]
    require_coalitions_available(first, request)
    inputs: dict[str, list[tuple[InputSpec, InputVersion | None]]] = {}
    chosen = resolve_chosen_versions(first, request, realm)
    skipped = find_skipped_inputs(first, ((entry.asset, entry.partition) for entry in request.inputs))
    for entry in request.inputs:
        asset = resolve_asset_id(first, entry.asset)
        if (asset, entry.partition) in skipped:
            continue
        records = chosen.get((asset, entry.partition))
        version = (
            InputVersion(records)
            if records
            else find_latest_input_version(cores, asset, entry.partition, realm)
        )
        inputs.setdefault(asset, []).append((entry, version))
    step = StepCoalitionPlan(request, realm, inputs, _plan_outputs(first, request, frozenset(inputs)), [])
    present = [core for core in cores if first.coalitions.get_membership_status(core) == "member"] or list(
        cores
    )
    covering = {
        asset: _find_governing_coalitions(cores, asset, output) for asset, output in step.outputs.items()
    }
    covered = set[CoalitionCore]().union(*covering.values())
    if covered.isdisjoint(present):
        _require_still_member(covered, present, "governs this step")
        return step
    _require_not_removed(covered)
    alliances = [core for core in present if all(map(require_governance(core).is_governed, step.outputs))]
    owner_coalitions_by_input = {
        asset: _find_owner_coalitions(step.list_input_versions(asset), alliances)
        | _find_protecting_coalitions(step.list_input_versions(asset), alliances, present)
        for asset in inputs
    }
    owner_coalitions: dict[str, set[CoalitionCore]] = {}
    deciders: dict[str, set[CoalitionCore]] = {}
    for asset, output in step.outputs.items():
        upstream = (
            *(owner_coalitions_by_input[name] for name in output.inputs),
            *(owner_coalitions[name] for name in output.parents),
        )
        owner_coalitions[asset] = set[CoalitionCore]().union(*upstream)
        _require_still_member(
            owner_coalitions[asset], present, f"has members that own data upstream of {asset}"
        )
        deciders[asset] = owner_coalitions[asset] | covering[asset].intersection(present)
    # Every output of a governed step needs a record, so the organization's own coalition decides on outputs that no
    # policy covers.
    fallbacks = [core for core in present if core.is_sole_member] + [
        core for core in present if core in covered
    ]
    if not all(deciders.values()) and not fallbacks[0].is_sole_member:
        for unavailable in fallbacks[0].coalitions.unavailable:
            if not unavailable.has_partners:
                raise unavailable.build_unavailable_error()
    outputs = {
        asset: replace(output, deciders=frozenset(deciders[asset] or fallbacks[:1]))
        for asset, output in step.outputs.items()
    }
    deciding = [core for core in present if any(core in output.deciders for output in outputs.values())]
    _require_unexpired_certificates(deciding)
    return replace(step, outputs=outputs, deciders=sorted(deciding, key=lambda core: core.is_sole_member))


def _plan_outputs(
    core: CoalitionCore, request: StepRequest, inputs: frozenset[str]
) -> dict[str, RequestedOutput]:
    specs: dict[str, list[OutputSpec]] = {}
    ids = resolve_output_asset_ids(core, request)
    for output in request.outputs:
        specs.setdefault(ids[output.asset], []).append(output)
    outputs: dict[str, RequestedOutput] = {}
    for asset, asset_specs in specs.items():
        names = next((output.reads for output in asset_specs if output.reads is not None), None)
        read = frozenset(resolve_asset_id(core, name) for name in names or ())
        outputs[asset] = RequestedOutput(
            asset_specs, inputs if names is None else inputs & read, read.intersection(specs) - {asset}
        )
    try:
        order = TopologicalSorter({asset: output.parents for asset, output in outputs.items()}).static_order()
        return {asset: outputs[asset] for asset in order}
    except CycleError as exc:
        raise RequestRefusedError(
            "intent_unwritable", f"These assets have a circular dependency: {', '.join(exc.args[1])}.", 422
        ) from exc


def _find_governing_coalitions(
    cores: Iterable[CoalitionCore], asset: str, output: RequestedOutput
) -> set[CoalitionCore]:
    """Return the coalitions that govern one output of a step.

    A coalition governs the output in any of these cases:

    - The coalition's policy covers the output, or an asset that the output is derived from.
    - An input has inherited column classes in that coalition, which has no other members.
    - In that coalition, the output asset's writer is a partner rather than this organization.
    """
    return {
        core
        for core in cores
        if any(map(require_governance(core).is_governed, (asset, *output.inputs, *output.parents)))
        or core.record_set.epoch.find_asset_writer(asset) not in (None, core.identity.member)
        or any(is_carrying_classes(core, name) for name in output.inputs)
    }


def _find_owner_coalitions(
    versions: Iterable[InputVersion], alliances: Sequence[CoalitionCore]
) -> set[CoalitionCore]:
    """Return the coalitions in which partners must consent because they own data in the given versions.

    There is one exemption. If this node has already carried a version into an alliance with a voucher, the version's
    source coalition (region) is not asked again. The node reads that version like any other member of the alliance.
    Without the exemption, the node could combine data from several regions only by first transferring all of it into
    its own region.

    Args:
        alliances: The coalitions that govern all of the step's outputs. The exemption applies only to versions carried
            into these coalitions.
    """
    owner_coalitions: set[CoalitionCore] = set()
    for version in versions:
        exempt_regions = _find_exempt_regions(version, alliances)
        for owner, coalitions in version.map_owners_to_coalitions().items():
            if not coalitions:
                text = (
                    f"{owner} owns data in {version.slot[1]}, but this node no longer shares a coalition"
                    " with it and cannot request its consent."
                )
                raise RequestRefusedError(
                    "owner_departed", text, 409, "Rejoin the coalition that the data came from."
                )
            owner_coalitions.update(core for core in coalitions if core not in exempt_regions)
    return owner_coalitions


def _find_protecting_coalitions(
    versions: Sequence[InputVersion], alliances: Sequence[CoalitionCore], present: Sequence[CoalitionCore]
) -> set[CoalitionCore]:
    """Return the coalitions that enforce the column classes and sealing of partners that waived their consent.

    Otherwise, this organization's own policy could remove those protections from anything that it derives next.
    """
    protecting = set[CoalitionCore]()
    for core in {core for version in versions for core in version.records}:
        records = (
            version.records[core]
            for version in versions
            if core in version.records and core not in _find_exempt_regions(version, alliances)
        )
        protecting.update(
            _follow_successors(core, partner) for partner in find_protected_partners(core, records)
        )
    return protecting.intersection(present)


def _find_exempt_regions(version: InputVersion, alliances: Sequence[CoalitionCore]) -> set[CoalitionCore]:
    """Return the source coalitions (regions) that have vouched for a version and released it to one of `alliances`."""
    exempt_regions: set[CoalitionCore] = set()
    for core, state in version.get_governance_states().items():
        if not state.vouched or core not in alliances:
            continue
        for region in version.records:
            is_source = any(is_placeholder_owner(owner, region.coalition) for owner in state.owners)
            if is_source and _is_released_to_alliance(version, region, core):
                exempt_regions.add(region)
    return exempt_regions


def _is_released_to_alliance(version: InputVersion, region: CoalitionCore, alliance: CoalitionCore) -> bool:
    """Check whether a source coalition (region) allows every member of an alliance to receive a version.

    If some member may not receive the version, the region's release rules must also apply to anything derived from it.
    """
    record = version.records[region]
    governance = require_governance(region)
    now = region.clock.now()
    if not any(bundle.policy.releases for bundle in governance.policies):
        return True
    for member in alliance.record_set.epoch.members.keys() - {alliance.identity.member}:
        if was_exported_to(alliance.record_set, version.records[alliance], member):
            continue
        blockers = find_release_needs(region.record_set, governance, record, member, now)
        # A version with a per-version approval can still be declined or become outdated.
        if blockers or blockers.each_version:
            return False
    return True


def _require_unexpired_certificates(cores: Iterable[CoalitionCore]) -> None:
    """Raise a retryable error if this node's certificate has expired in any of the given coalitions.

    The step has to wait, because an intent signed under an expired certificate would be refused even after renewal.
    """
    for core in cores:
        if (expires_at := get_certificate_expiry(core)) is not None and expires_at <= core.clock.now():
            message = (
                f"The coalition {core.name} governs this step but is unavailable, because this node's"
                " certificate for it expired"
            )
            raise RequestRefusedError(
                GOVERNANCE_MISSING,
                f"{message} on {format_utc_timestamp(expires_at)}.",
                503,
                "Run `comity renew`.",
            )


def _require_not_removed(covering: Iterable[CoalitionCore]) -> None:
    """Refuse a step that is governed by a coalition that has removed this organization.

    Otherwise, other members could lift their rules from a step without anyone in this organization noticing.
    """
    for core in covering:
        if core.coalitions.has_unconfirmed_dismissal(core):
            message = (
                f"This step is governed by the coalition {core.name}, which has removed your organization."
            )
            leave = f"comity coalition leave --immediately --coalition {core.coalition.hex()[:16]}"
            raise RequestRefusedError(
                "member_left", message, 409, f"To continue without that coalition's rules, run: {leave}"
            )


def _require_still_member(
    needed: Iterable[CoalitionCore], present: Sequence[CoalitionCore], reason: str
) -> None:
    left_coalitions = sorted(core.name for core in needed if core not in present)
    if left_coalitions:
        raise RequestRefusedError(
            "member_left",
            f"The coalition {left_coalitions[0]} {reason}, but your organization is no longer part of it.",
            409,
            "Run `comity coalition list` to see your coalitions. You can move your own assets to a policy"
            " in another coalition.",
        )
