"""Keeps the columns that a step has returned for an export, and which assets have readers. No record has them."""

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
    has_closed_policy,
    has_exact_entry,
    is_likely_export_without_entry,
)
from comity.node.derived_state.returned_columns import find_returned_columns
from comity.node.derived_state.unclassified_assets import (
    check_reported_columns_classified,
    is_internal_by_default,
    may_be_unclassified,
)
from comity.node.intents.drafting.credentials_and_tickets import PREVIEW, predict_environment
from comity.node.store.state_rows import ReturnedColumnsRow
from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX, NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import AssetId, matches_type

INPUTS_NOTED_MAX: Final = 64
"""Inputs among which a review looks for the sources of a column."""
SOURCES_NOTED_MAX: Final = 16
"""Sources that a note keeps for one column. A review shows only the first few."""
OWN_WRITES_MAX: Final = 32
"""Calls that one note names."""


def record_returned_columns(core: CoalitionCore, form: ReturnedColumns) -> ReturnedColumns:
    """Replace the note of an asset that leaves or seems to. A column keeps its shape from the most rows.

    Raises:
        Refused: `form_invalid`.
    """
    asset = resolve_asset_id(core, form.asset)
    if not matches_type(asset, AssetId):
        raise RequestRefusedError("form_invalid", f"Invalid asset name {form.asset!r:.80}.", 422)
    if not is_possible_export(core, asset, form.sign):
        return ReturnedColumns(asset, [])
    names = [name for name in form.columns[:COLUMNS_MAX] if 0 < len(name) <= COLUMN_CHARS_MAX]
    earlier = find_returned_columns(core, asset)
    shapes = {shape.name: shape for shape in earlier.shapes} if earlier is not None else {}
    for shape in form.shapes:
        known = shapes.get(shape.name, shape)
        shapes[shape.name] = shape if shape.rows >= known.rows or shape.contact else known
    note = replace(
        form,
        asset=asset,
        columns=names,
        shapes=[shapes[name] for name in names if name in shapes],
        inputs=[
            resolve_asset_id(core, name)
            for name in form.inputs[:INPUTS_NOTED_MAX]
            if len(name) <= NAME_BYTES_MAX
        ],
        sources={name: form.sources[name][:SOURCES_NOTED_MAX] for name in names if name in form.sources},
        personal=[name for name in names if name in set(form.personal)],
        sign=form.sign[:NAME_BYTES_MAX],
        own_writes=[call[:NAME_BYTES_MAX] for call in form.own_writes[:OWN_WRITES_MAX]],
        reader=earlier.reader if earlier is not None else "unknown",
        warnings=[],
        exact_entry_in=[
            other.name for other in core.coalitions.list_active_cores() if has_exact_entry(other, asset)
        ],
    )
    _save_returned_columns(core, note)
    return ReturnedColumns(asset, names, warnings=check_reported_columns_classified(core, note))


def _save_returned_columns(core: CoalitionCore, note: ReturnedColumns) -> None:
    row = ReturnedColumnsRow(core.identity.member, note.asset, core.clock.now(), msgspec.json.encode(note))
    core.coalitions.first.store.save(row)


def record_downstream_readers(core: CoalitionCore, form: StepRequest) -> None:
    """Store which of a step's assets have downstream readers, so that recording a version needs no search."""
    if not form.outputs or not any(map(has_closed_policy, core.coalitions.list_active_cores())):
        return
    outputs = {output.asset: output.has_reader for output in form.outputs}
    readers: dict[str, ReaderStatus] = {}
    if not predict_environment(core, form.credential, form.ticket).startswith(PREVIEW):
        readers = {source.asset: "observed" for source in form.inputs if source.asset not in outputs}
    for name, has_reader in outputs.items():
        if has_reader is not None:
            readers[name] = "declared" if has_reader else "none"
    for name, reader in readers.items():
        asset = resolve_asset_id(core, name)
        if not matches_type(asset, AssetId) or not is_internal_by_default(core, asset):
            continue
        note = find_returned_columns(core, asset) or ReturnedColumns(asset, [])
        # A code location can withdraw only the readers that it has declared.
        if (note.reader, reader) not in ((reader, reader), ("declared", "observed"), ("observed", "none")):
            _save_returned_columns(core, replace(note, reader=reader))


def is_possible_export(core: CoalitionCore, asset: str, sign: str) -> bool:
    """Whether an asset is an export in any coalition, or may be one."""
    if is_likely_export_without_entry(core, asset, sign) or may_be_unclassified(core, asset):
        return True
    governances = (coalition.holdings.get_governance() for coalition in core.coalitions.list_active_cores())
    return any(get_export_kind(governance, asset) for governance in governances if governance is not None)
