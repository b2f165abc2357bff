"""Resolves the inputs for which a dbt step specifies a version, because it reads the table of another dbt target."""

from __future__ import annotations

from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.relations import RelationIndex
from comity.node.derived_state.versions import Version
from comity.protocol.bodies.execution import MaterializationRecord


def resolve_chosen_versions(
    core: CoalitionCore, request: StepRequest, realm: str
) -> dict[tuple[str, str], dict[CoalitionCore, Version]]:
    """Return each specified version's record in every coalition that has one, keyed by asset ID and partition.

    Raises:
        `RequestRefusedError`: `input_without_lineage`, unless the version is the latest one, or is still in a relation
            and has the latest one's protections.
    """
    index = RelationIndex(core, realm)
    chosen = dict[tuple[str, str], dict[CoalitionCore, Version]]()
    for entry in (entry for entry in request.inputs if entry.generation):
        asset = resolve_asset_id(core, entry.asset)
        recorded = index.describe_input(PartitionName(entry.asset, entry.partition), with_permits=False)
        slot = (core.identity.member, asset, entry.partition, entry.generation)
        records = dict(core.coalitions.find_versions_in_slot(slot))
        if not (records and recorded and recorded.can_cite(entry.generation)):
            raise RequestRefusedError(
                "input_without_lineage",
                f"Version {entry.generation} of {entry.asset} is no longer in any table that this step may read.",
                409,
                f"Materialize {entry.asset} in the same run.",
            )
        chosen[asset, entry.partition] = records
    return chosen


def substitute_chosen_versions(
    core: CoalitionCore, request: StepRequest, realm: str, inputs: set[bytes]
) -> set[bytes]:
    """Return the IDs of an intent's inputs in one coalition, with the versions that the step specified."""
    if not (chosen := resolve_chosen_versions(core, request, realm)):
        return inputs
    if missing := [asset for (asset, _), records in chosen.items() if core not in records]:
        text = f"The version of {missing[0]} that this step reads has no record in {core.name}."
        raise RequestRefusedError("input_without_lineage", text, 409, "Materialize it in the same run.")
    versions = core.record_set.get_all(inputs, MaterializationRecord)
    replaced = {version.id for version in versions if (version.body.asset, version.body.partition) in chosen}
    return (inputs - replaced) | {records[core].id for records in chosen.values()}
