"""Stores the columns that a step returned for an export, and which assets have downstream readers.

Signed records do not contain this information.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import msgspec

from comity.node.client.export_schemas import ReaderStatus, ReturnedColumns
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.exports import (
    get_export_kind,
    has_exact_entry,
    is_likely_export_without_entry,
)
from comity.node.derived_state.returned_columns import find_returned_columns
from comity.node.derived_state.unclassified_assets import (
    check_reported_columns_classified,
    is_any_policy_closed,
    is_internal_by_default,
    may_be_unclassified,
)
from comity.node.intents.drafting.credentials_and_tickets import PREVIEW_PREFIX, predict_environment
from comity.node.store.state_rows import ReturnedColumnsRow
from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX, NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import AssetId, matches_type

STORED_INPUTS_MAX: Final = 64
"""Maximum number of inputs stored per asset. An export review searches these inputs for the sources of a column."""
STORED_SOURCES_MAX: Final = 16
"""Maximum number of sources stored per column. An export review shows only the first few."""
ROUTE_CHARS_MAX: Final = 4_096
"""Maximum stored length of the source and the destination of an export."""
OWN_WRITES_MAX: Final = 32
"""Maximum number of calls stored per asset in which the step's code appears to write data directly."""


def record_returned_columns(core: CoalitionCore, request: ReturnedColumns) -> ReturnedColumns:
    """Store the columns that a step returned for an asset that is or may be an export, replacing the previous list.

    A column may come with a profile, which summarizes its values. If a profile is already stored for the column, the
    one that was computed from more rows is retained. However, a new profile that found contact details always wins.

    Raises:
        `RequestRefusedError`: `form_invalid` if the asset name is invalid.
    """
    asset = resolve_asset_id(core, request.asset)
    if not matches_type(asset, AssetId):
        raise RequestRefusedError("form_invalid", f"Invalid asset name {request.asset!r:.80}.", 422)
    is_candidate = is_possible_export(core, asset, request.sign)
    # These results get no record, so the check of a later direct write relies on their reported columns.
    is_unrecorded = bool(request.own_writes) or core.read_audit_mode().covers(asset)
    if not is_candidate and not (is_unrecorded and is_any_policy_closed(core)):
        return ReturnedColumns(asset, [])
    names = [name for name in request.columns[:COLUMNS_MAX] if 0 < len(name) <= COLUMN_CHARS_MAX]
    earlier = find_returned_columns(core, asset)
    profiles = {profile.name: profile for profile in earlier.shapes} if earlier is not None else {}
    for profile in request.shapes:
        stored_profile = profiles.get(profile.name, profile)
        profiles[profile.name] = (
            profile if profile.rows >= stored_profile.rows or profile.contact else stored_profile
        )
    returned_columns = replace(
        request,
        asset=asset,
        columns=names,
        shapes=[profiles[name] for name in names if name in profiles],
        inputs=[
            resolve_asset_id(core, name)
            for name in request.inputs[:STORED_INPUTS_MAX]
            if len(name) <= NAME_BYTES_MAX
        ],
        sources={
            name: request.sources[name][:STORED_SOURCES_MAX] for name in names if name in request.sources
        },
        personal=[name for name in names if name in set(request.personal)],
        sign=request.sign[:NAME_BYTES_MAX],
        source=request.source[:ROUTE_CHARS_MAX],
        destination=request.destination[:ROUTE_CHARS_MAX],
        own_writes=[call[:NAME_BYTES_MAX] for call in request.own_writes[:OWN_WRITES_MAX]],
        reader=earlier.reader if earlier is not None else "unknown",
        warnings=[],
        exact_entry_in=[
            other.name for other in core.coalitions.list_active_cores() if has_exact_entry(other, asset)
        ],
    )
    _save_returned_columns(core, returned_columns)
    if not is_candidate:
        return ReturnedColumns(asset, [])
    return ReturnedColumns(asset, names, warnings=check_reported_columns_classified(core, returned_columns))


def _save_returned_columns(core: CoalitionCore, returned_columns: ReturnedColumns) -> None:
    row = ReturnedColumnsRow(
        core.identity.member, returned_columns.asset, core.clock.now(), msgspec.json.encode(returned_columns)
    )
    core.coalitions.node_state.save(row)


def record_downstream_readers(core: CoalitionCore, request: StepRequest) -> None:
    """Store, for each input and output of a step, whether any step uses that asset as an input.

    When the node later records a new version of the asset, it can look up this answer instead of searching for
    downstream steps.
    """
    if not request.outputs or not is_any_policy_closed(core):
        return
    outputs = {output.asset: output.has_reader for output in request.outputs}
    readers: dict[str, ReaderStatus] = {}
    if not predict_environment(core, request.credential, request.ticket).startswith(PREVIEW_PREFIX):
        readers = {source.asset: "observed" for source in request.inputs if source.asset not in outputs}
    for name, has_reader in outputs.items():
        if has_reader is not None:
            readers[name] = "declared" if has_reader else "none"
    for name, reader in readers.items():
        asset = resolve_asset_id(core, name)
        if not matches_type(asset, AssetId) or not is_internal_by_default(core, asset):
            continue
        returned_columns = find_returned_columns(core, asset) or ReturnedColumns(asset, [])
        # A code location can retract only the readers that it declared, and not readers that the node observed.
        if (returned_columns.reader, reader) not in (
            (reader, reader),
            ("declared", "observed"),
            ("observed", "none"),
        ):
            _save_returned_columns(core, replace(returned_columns, reader=reader))


def is_possible_export(core: CoalitionCore, asset: str, export_hint: str) -> bool:
    """Check whether an asset is an export in any coalition, or might be one."""
    if is_likely_export_without_entry(core, asset, export_hint) or may_be_unclassified(core, asset):
        return True
    governances = (coalition.record_set.get_governance() for coalition in core.coalitions.list_active_cores())
    return any(get_export_kind(governance, asset) for governance in governances if governance is not None)
