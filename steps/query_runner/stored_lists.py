"""Looks for a step's filter lists in the data sources of agents and pooled queries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from comity.node.client.runner_pipe import DatabaseVersion, ExtractTableSpec
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.stored_lists import ListCopy, RecordedList
from comity.steps.query_runner.database_urls import DatabaseUrls
from comity.steps.query_runner.sources import ListSource, PartitionLookup
from comity.steps.storage.samples_and_previews import IN_PLACE


class _TableHashedError(BaseException):
    """Ends a database source's search at the first table that it hashes, before any row is sent."""


def compare_filter_lists(lifecycle: StepLifecycle, sources: Sequence[ListSource | DatabaseUrls]) -> None:
    """Add the state of each list that a step relies on to its input facts."""
    for asset in lifecycle.own_filter_lists:
        recorded = RecordedList(lifecycle.client, lifecycle.response, asset)
        state = recorded.compare(partial(_iter_copies, recorded, sources))
        lifecycle.input_facts.lists[AssetName.from_id(asset).path] = state


def _iter_copies(
    recorded: RecordedList, sources: Sequence[ListSource | DatabaseUrls]
) -> Iterator[ListCopy | None]:
    for source in sources:
        # A project's own code may raise anything.
        with suppress(Exception, SystemExit):
            if isinstance(source, DatabaseUrls):
                yield _hash_recorded_table(source, recorded)
            else:
                yield from source.iter_list_copies(recorded.asset, recorded.record)


def _hash_recorded_table(source: DatabaseUrls, recorded: RecordedList) -> ListCopy | None:
    """Hash the PostgreSQL table that a list was written to. Another table with its name may be the list's source."""
    dataset = recorded.record.dataset
    if dataset is None or not dataset.namespace.startswith("postgres://"):
        return None

    def stop(digest: str, size: int) -> NoReturn:
        raise _TableHashedError(ListCopy(digest, size))

    version = DatabaseVersion(recorded.record.media_type, None, dataset.name)
    # The table's name comes from the version, and no column is read.
    table = ExtractTableSpec(
        recorded.asset,
        "-",
        is_own=True,
        partitions=[""],
        met=[],
        columns=[""],
        database_versions={"": version},
    )
    try:
        source.read(PartitionLookup(table, "", IN_PLACE, stop))
    except _TableHashedError as hashed:
        copy: ListCopy = hashed.args[0]
        return copy
    return None
