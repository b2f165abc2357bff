"""Looks up the records behind the views that a dbt step reads or changes without building them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from comity.node.client.relation_schemas import InputRelation, RelationsRequest, RelationsResponse
from comity.node.client.stored_data_schemas import BLOCKING_GAPS, PartitionName
from comity.protocol.serialization.name_escaping import AssetName


def list_source_names(view: InputRelation) -> list[str]:
    """Return the names of the assets that a view's record lists as its sources, without their members."""
    return [AssetName.from_id(source).path for source in view.view_sources]


def is_recorded_view(recorded: InputRelation) -> bool:
    """Check whether a version was built as a view. The project may have changed its materialization since."""
    return bool(recorded.view_sources or recorded.view_definition or recorded.columns)


def has_rebuilt_source(recorded: InputRelation) -> bool:
    """Check whether an unrestricted view's record is outdated only by a source's newer version."""
    is_comparable = bool(recorded.digest and recorded.view_definition)
    if not is_comparable or recorded.is_protected or recorded.has_unrecorded_source:
        return False
    blocking = set[str](BLOCKING_GAPS.intersection(recorded.gaps))
    return blocking == {"view_source"}


def fetch_records_behind(
    fetch: Callable[[RelationsRequest], RelationsResponse], names: Iterable[str]
) -> dict[str, InputRelation]:
    """Return the latest records of some assets and of those whose rows they show, keyed by asset name."""
    records = dict[str, InputRelation]()
    request = RelationsRequest(with_permits=True, with_gaps=True)
    requested = set[str]()
    pending = set(names)
    while pending:
        requested |= pending
        found = fetch(replace(request, inputs=list(map(PartitionName, sorted(pending))))).inputs
        pending = set[str]()
        for recorded in found:
            records[recorded.asset] = recorded
            pending |= set(list_source_names(recorded)) - requested
    return records
