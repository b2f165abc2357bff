"""Looks in the data sources of agents and pooled queries for the filter lists whose records predate a restore."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from comity.node.client import ReadRequest, ReadResponse
from comity.node.client.runner_pipe import ExtractTableSpec
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.agent_queries.sources import DataSource, PartitionLookup
from comity.steps.lifecycle.input_evidence import ListState
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.samples_and_previews import get_output_folder


def compare_restored_lists(lifecycle: StepLifecycle, sources: Sequence[DataSource]) -> None:
    """Add the state of each of a step's restored lists to its input facts."""
    for asset in lifecycle.response.restored_lists:
        table = ExtractTableSpec(asset, AssetName.from_id(asset).path, is_own=True, partitions=[""], met=[])
        lifecycle.input_facts.lists[table.path] = _compare_list(lifecycle, table, sources)


def _compare_list(
    lifecycle: StepLifecycle, table: ExtractTableSpec, sources: Sequence[DataSource]
) -> ListState:
    states = set[ListState]()

    def compare_content(digest: str, size: int) -> ReadResponse:
        response = lifecycle.client.verify_input(
            ReadRequest(lifecycle.response.intent, table.asset, digest, size)
        )
        if response.admitted and response.bound:
            states.add("matches")
        # A source that passes no size is only asking how the version was hashed.
        elif size and any(cause.code == "content_changed" for cause in response.causes):
            states.add("differs")
        # The step doesn't need the list's rows, so keep the source from loading them.
        return replace(response, admitted=False)

    lookup = PartitionLookup(table, "", get_output_folder(lifecycle.response), compare_content)
    for source in list(sources):
        # A project's own code may raise anything.
        with suppress(Exception, SystemExit):
            source.read(lookup)
    if "matches" in states:
        return "matches"
    return "differs" if states else "unknown"
