"""Accounts for the partitions of a source that a dbt step can read, although its request doesn't list them.

A model's SQL can read every row of a source, whichever partitions Dagster maps to it. Citing them all would make each
record grow with the table, so one partition represents all those that have the same classes and owners. If a
dbt build has replaced the whole table, its partition also represents those that were built before it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import replace
from zlib import crc32

from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import InputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, require_governance, resolve_asset_id
from comity.node.derived_state.record_gaps import find_record_gaps, is_known_view
from comity.node.derived_state.relations import RelationIndex
from comity.node.derived_state.table_digests import is_masked_or_filtered
from comity.node.derived_state.versions import is_adopted, list_records_across_coalitions
from comity.node.derived_state.whole_tables import (
    PartitionWrite,
    is_dbt_build,
    list_partition_writes,
    select_partitions_in_table,
)
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.serialization.identifiers import PRODUCTION


def require_recorded_partitions(core: CoalitionCore, request: StepRequest) -> None:
    """Refuse a dbt step if a source's rows are masked or filtered, but no record describes some of its partitions.

    Raises:
        `RequestRefusedError`: `input_without_lineage`.
    """
    for name, materialized in request.materialized.items():
        asset = resolve_asset_id(core, name)
        writes = list_partition_writes(core, asset, PRODUCTION)
        last = writes[-1] if writes else None
        if last is None or last.row.member != core.identity.member or not is_masked_or_filtered(last.state):
            continue
        latest = {write.body.partition: write for write in writes}
        unrecorded = set(materialized)
        for partition, write in latest.items():
            if not find_record_gaps(*write.load(), only_blocking=True):
                unrecorded.discard(crc32(partition.encode()))
        if unrecorded:
            source = format_local_asset_name(core, asset)
            message = (
                f"A dbt model can read every partition of {source}, but {len(unrecorded)} of them may have been written"
                " without a record, and therefore without their masks and filters."
            )
            hint = (
                f"Run `comity adopt {source}`, and materialize the partitions that it skips. If you have deleted a"
                " partition's rows, wipe its materializations in Dagster."
            )
            raise RequestRefusedError("input_without_lineage", message, 409, hint)


def update_replaced_partitions(core: CoalitionCore, request: StepRequest) -> StepRequest:
    """Return a copy of a dbt step's request that cites the builds that have replaced the rows of its inputs."""
    partitioned = {entry.asset for entry in request.inputs if entry.partition}
    if not partitioned or not all(output.is_dbt_model for output in request.outputs):
        return request
    realm = predict_environment(core, request.credential, request.ticket)
    # A step that has chosen earlier versions reads the table of another target.
    partitioned.difference_update(entry.asset for entry in request.inputs if entry.generation)
    partitioned.difference_update(output.asset for output in request.outputs)
    successors = {
        name: _map_replaced_partitions(core, resolve_asset_id(core, name), realm) for name in partitioned
    }
    inputs: dict[tuple[str, str], InputSpec] = {}
    for entry in request.inputs:
        if successor := successors.get(entry.asset, {}).get(entry.partition):
            inputs.setdefault((entry.asset, successor), InputSpec(entry.asset, successor))
        else:
            inputs[entry.asset, entry.partition] = entry
    return replace(request, inputs=list(inputs.values()))


def _map_replaced_partitions(core: CoalitionCore, asset: str, realm: str) -> dict[str, str]:
    """Map each partition whose rows dbt has discarded to the partition of the build that last replaced the table."""
    writes = list_partition_writes(core, asset, realm)
    last = next((write for write in reversed(writes) if _may_replace_table(write)), None)
    if last is None or not is_dbt_build(*(version := last.load())) or is_known_view(*version):
        return {}
    # With several targets, only dbt will know which table the step reads.
    if len(RelationIndex(core, realm).list_asset_relations(asset)) > 1:
        return {}
    # The step that replaced the table may have built several partitions, in several coalitions.
    intents = {record.body.intent for _, record in list_records_across_coalitions(*version)}
    start = next(index for index, write in enumerate(writes) if write.body.intent in intents)
    current = {write.body.partition for write in writes[start:]}
    replaced = {write.body.partition for write in writes[:start]} - current
    return dict.fromkeys(select_partitions_in_table(*version, replaced), last.body.partition)


def _may_replace_table(write: PartitionWrite) -> bool:
    # Earlier releases gave partitions no media type.
    media_type = write.body.content.media_type
    return (
        bool(media_type)
        and not media_type.endswith(OLDER_ROWS_SUFFIX)
        and not is_adopted(write.core, write.body)
    )


def add_classified_partitions(core: CoalitionCore, request: StepRequest) -> StepRequest:
    """Return a copy of a step request whose dbt models also read the partitions with other classes or owners."""
    if not any(output.is_dbt_model for output in request.outputs):
        return request
    cited = defaultdict[str, set[str]](set)
    for entry in request.inputs:
        if entry.partition:
            cited[entry.asset].add(entry.partition)
    added = [
        InputSpec(name, partition)
        for name, partitions in cited.items()
        for partition in _select_partitions(core, resolve_asset_id(core, name), partitions)
    ]
    return replace(request, inputs=[*request.inputs, *added])


def _select_partitions(core: CoalitionCore, asset: str, cited: Collection[str]) -> list[str]:
    writes = list_partition_writes(core, asset, PRODUCTION)
    if not writes or writes[-1].row.member != core.identity.member or is_dbt_build(*writes[-1].load()):
        return []

    # Examine the cited partitions first, and then the others from the newest to the oldest.
    latest = {write.body.partition: write for write in writes}
    ordered = sorted(latest.values(), key=lambda write: (write.body.partition not in cited, -write.row.at))
    distinct: dict[object, PartitionWrite] = {}
    for write in ordered:
        if state := write.state:
            distinct.setdefault((state.owners, state.data_classes, state.column_classes), write)
    columns = sorted({name for write in latest.values() for name in write.body.content.columns})

    selected: list[str] = []
    covered = set[tuple[str, ...]]()
    for write in distinct.values():
        labels = _list_labels(write, columns)
        if write.body.partition not in cited and not labels <= covered:
            selected.append(write.body.partition)
        covered |= labels
    return selected


def _list_labels(write: PartitionWrite, columns: list[str]) -> set[tuple[str, ...]]:
    """Return the owners and classes that a reader would inherit from a version, if it had all of these columns."""
    state = write.state
    if state is None:
        return set()
    labels: set[tuple[str, ...]] = {("owner", owner) for owner in state.owners}
    labels.update(("data", name) for name in state.data_classes)
    by_column = get_column_labels(
        require_governance(write.core), state.column_classes, columns, write.body.asset
    )
    labels.update(
        ("column", name, label) for name in by_column for label, _ in by_column[name] if label != PLAIN
    )
    return labels
