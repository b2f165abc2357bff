"""Finds the recorded assets that an export's source may contain, from the locations that steps have reported.

A source can also be the table of a governed dbt model that `comity adopt` found but couldn't record.
"""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import unquote, urlsplit

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.node.client.source_schemas import RecordedSource, SourceLookupRequest, SourceLookupResponse
from comity.node.client.step_schemas import DatasetLocation
from comity.node.client.stored_data_schemas import Relation, RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.applied_lists import find_own_lists
from comity.node.derived_state.assets import format_local_asset_name, is_asset_governed, resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.store.state_rows import DatasetRow, RelationRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.name_escaping import unescape_column_name


def find_recorded_sources(core: CoalitionCore, request: SourceLookupRequest) -> SourceLookupResponse:
    """Return the assets that were recorded in a source's location, or in a similar one.

    Raises:
        `RequestRefusedError`: if the locations can't be read, or an unavailable coalition may govern a match.
            Also if the source is the table of a governed model that has no record.
    """
    exact: dict[str, DatasetLocation] = {}
    similar: dict[str, DatasetLocation] = {}
    for asset, recorded in _iter_recorded_locations(core):
        for dataset in request.datasets:
            if _is_same_location(recorded, dataset):
                exact[asset] = recorded
            elif _is_similar_location(recorded, dataset):
                similar[asset] = recorded

    def describe_all(matches: dict[str, DatasetLocation]) -> list[RecordedSource]:
        sources = (
            _describe_asset(core, asset, _format_location(location))
            for asset, location in sorted(matches.items())
        )
        return [source for source in sources if source is not None]

    named = [_describe_asset(core, resolve_asset_id(core, name)) for name in request.assets]
    response = SourceLookupResponse(describe_all(exact), describe_all(similar), named)
    # A namesake on another host may be a replica, unless the source is known to be a recorded asset.
    namesakes = {} if response.exact or any(named) else similar
    found = {source.location.casefold() for source in response.exact}
    for asset, location in (namesakes | exact).items():
        is_named = any(_has_same_name(location, dataset) for dataset in request.datasets)
        if is_named and _format_location(location).casefold() not in found:
            _require_record(core, asset, location)
    return response


def remember_unrecorded_table(
    core: CoalitionCore, realm: str, asset: str, partition: str, relation: Relation
) -> None:
    """Save where adoption has found a dbt model without a record, so that it isn't exported as unknown data."""
    state = core.coalitions.node_state
    location = _convert_relation(relation)
    row = DatasetRow(realm, asset, partition, location.namespace, location.name)
    if state.find(DatasetRow, realm, asset, partition) != row:
        state.save(row)


def _require_record(core: CoalitionCore, asset: str, location: DatasetLocation) -> None:
    is_governed = any(is_asset_governed(each, asset) for each in core.coalitions.list_active_cores())
    if is_governed and _describe_asset(core, asset) is None:
        name = format_local_asset_name(core, asset)
        message = (
            f"The source is, or reads, a table with the name of the governed asset {name}"
            f" ({_format_location(location)}). That asset has no record, so its classes are unknown."
        )
        hint = f"Build {name} in a governed run, and export it again."
        raise RequestRefusedError("source_ambiguous", message, 409, hint)


def _format_location(location: DatasetLocation) -> str:
    return f"{location.name} at {location.namespace}"


def _convert_relation(relation: Relation) -> DatasetLocation:
    namespace = f"duckdb://{unquote(urlsplit(relation.file).path)}" if relation.file else relation.warehouse
    return DatasetLocation(namespace, relation.name)


def _iter_recorded_locations(core: CoalitionCore) -> Iterator[tuple[str, DatasetLocation]]:
    """Yield where each partition was last written, and every relation that dbt has built a model into."""
    state = core.coalitions.node_state
    realm = get_default_environment(core)
    for dataset in state.find_all(DatasetRow, realm):
        yield dataset.asset, DatasetLocation(dataset.namespace, dataset.name)
    for row in state.find_all(RelationRow, realm):
        yield row.asset, _convert_relation(msgspec.json.decode(row.build, type=RelationBuild).relation)


def _get_scheme(location: DatasetLocation) -> str:
    return location.namespace.partition("://")[0]


def _has_same_name(recorded: DatasetLocation, source: DatasetLocation) -> bool:
    if _get_scheme(source) in ("file", "s3", "gs"):
        return recorded.name == source.name
    return recorded.name.casefold() == source.name.casefold()


def _is_same_location(recorded: DatasetLocation, source: DatasetLocation) -> bool:
    return recorded.namespace.casefold() == source.namespace.casefold() and _has_same_name(recorded, source)


def _is_similar_location(recorded: DatasetLocation, source: DatasetLocation) -> bool:
    if not source.name:
        return recorded.namespace.casefold() == source.namespace.casefold()
    if recorded.namespace == source.namespace:
        return source.name.startswith(f"{recorded.name.rstrip('/')}/")
    return _get_scheme(recorded) == _get_scheme(source) and _has_same_name(recorded, source)


def _describe_asset(core: CoalitionCore, asset: str, location: str = "") -> RecordedSource | None:
    core.coalitions.require_coalitions_available([asset])
    partitions: set[str] = set()
    columns: set[str] = set()
    is_filtered = False
    for coalition in core.coalitions.list_active_cores():
        if is_asset_governed(coalition, asset):
            heads = list_effective_heads(coalition, asset, None, get_default_environment(core))
            partitions.update(head.partition for head in heads)
            ids = [head.actuation for head in heads]
            for version in coalition.record_set.get_all(ids, MaterializationRecord):
                if version.body.content.bound_by == "nothing":
                    columns.update(map(unescape_column_name, version.body.content.columns))
                    state = version.header.governance
                    is_filtered |= bool(state and find_own_lists(core, asset, state.restrictions, ()))
    if not partitions:
        return None
    return RecordedSource(
        format_local_asset_name(core, asset), sorted(partitions), location, sorted(columns), is_filtered
    )
