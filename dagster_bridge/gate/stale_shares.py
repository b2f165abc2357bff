"""Warns when the node still serves an asset or a partition that Dagster no longer has, or that an opt-out affects.

Scripts, other code locations, and other Dagster instances can use the same node, so it isn't enough that this project
lacks an asset. Each warning also needs evidence that the data came from here, which is normally the run that wrote it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_inventory import (
    find_missing_partitions,
    get_repository_label,
    map_defined_assets,
)
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.node.client import NodeClient
from comity.node.client.problems import format_truncated_list
from comity.node.client.share_client import list_served_assets
from comity.node.client.share_commands import format_share_command
from comity.node.client.share_schemas import ServedAsset
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import AssetName

PROJECT_TAG: Final = "comity/project"
"""A run tag, set only if the node shares assets. A digest that identifies the definitions that the run came from."""
BATCH_SIZE: Final = 400
"""The number of runs in one database query, and of partitions in one suggested command."""


def warn_about_stale_shares(
    context: StepExecutionContext, client: NodeClient, definitions: dg.Definitions, project: str
) -> None:
    """Log a warning for each stale share. `project` identifies the definitions in runs that have no code location."""
    try:
        digest = sha256(project.encode()).hex()[:16]
        context.instance.add_run_tags(context.run_id, {PROJECT_TAG: digest})
        defined = map_defined_assets(context, definitions)
        for served in list_served_assets(client, context.run_id):
            spec = defined.get(AssetName.from_id(served.asset).path)
            if spec is None and _was_written_here(context, served, digest):
                context.log.warning("Comity: %s", _describe_removed_asset(served))
            elif spec is not None and (stale := sorted(_iter_stale_partitions(context, served, spec))):
                context.log.warning("Comity: %s", _describe_stale_partitions(served, spec, stale))
            if spec is not None:
                for warning in served.warnings:
                    context.log.warning("Comity: %s", warning)
    except Exception as exc:  # noqa: BLE001  # neither the node nor Dagster's storage may fail a step over a warning
        context.log.warning("Comity: Could not compare the node's shares with Dagster's assets: %s", exc)


def _was_written_here(context: StepExecutionContext, served: ServedAsset, project: str) -> bool:
    """Check whether an asset's latest version came from an earlier run of this instance and code location."""
    latest = served.runs[-1]
    run = context.instance.get_run_by_id(latest.run) if latest.run else None
    if run is None or not run.is_finished:
        return False
    earlier = get_repository_label(run)
    current = get_repository_label(context.dagster_run)
    return earlier == current if earlier and current else run.tags.get(PROJECT_TAG) == project


def _iter_stale_partitions(
    context: StepExecutionContext, served: ServedAsset, spec: dg.AssetSpec
) -> Iterator[str]:
    writes = [write for write in served.runs if write.run]
    missing = find_missing_partitions(context, spec, {key for write in writes for key in write.partitions})
    keys = missing.undefined | missing.unmaterialized
    if not keys:
        return
    suspects = [write for write in writes if not keys.isdisjoint(write.partitions)]
    ids = sorted({write.run for write in (*suspects, writes[-1])})
    is_finished = {
        run.run_id: run.is_finished
        for first in range(0, len(ids), BATCH_SIZE)
        for run in context.instance.get_runs(dg.RunsFilter(run_ids=ids[first : first + BATCH_SIZE]))
    }
    # One of those runs may have logged its materialization and finished since the first query.
    keys = missing.undefined | find_missing_partitions(context, spec, keys).unmaterialized
    for write in suspects:
        # An unfinished run may not have logged its materialization yet. An unknown run may have been deleted.
        if is_finished.get(write.run, write.written_at <= missing.wiped_at):
            yield from keys.intersection(write.partitions)
        elif write.run not in is_finished and writes[-1].run in is_finished:
            yield from missing.undefined.intersection(write.partitions)


def _describe_removed_asset(served: ServedAsset) -> str:
    stops = ""
    if keys := format_truncated_list([repr(key) for key in served.stopped_partitions]):
        stops = f" Stopped partitions don't follow a rename either, so stop these again under the new name: {keys}."
    return (
        f"The node still serves {AssetName.from_id(served.asset).unescaped_path} to partners, but this code location"
        " no longer defines that asset, so partners are reading data that won't be updated. If you renamed the asset,"
        " first rename its entry in every policy, including your own, because its masks and filters don't follow it."
        f" Then share the new name, and notify your partners.{stops}"
        " To stop sharing the old asset, run:\n" + format_share_command(served.asset, stop=True)
    )


def _describe_stale_partitions(served: ServedAsset, spec: dg.AssetSpec, stale: list[str]) -> str:
    name = AssetName.from_id(served.asset).unescaped_path
    if spec.partitions_def is None and "" in stale:
        return (
            f"The node still serves {name} to partners, but Dagster no longer has a materialization of it."
            f" Rematerialize the asset, or stop sharing it by running:\n{format_share_command(served.asset, stop=True)}"
        )
    commands = (
        format_share_command(served.asset, stale[first : first + BATCH_SIZE], stop=True)
        for first in range(0, len(stale), BATCH_SIZE)
    )
    keys = format_truncated_list([key or "(unpartitioned)" for key in stale])
    return (
        f"The node still serves partitions of {name} that Dagster no longer has: {keys}. Unless you plan to"
        " rematerialize them, stop sharing them and delete the node's copies by running:\n"
        + "\n".join(commands)
    )
