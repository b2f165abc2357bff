"""Keeps the columns that a step has returned for an export, and which assets have readers. No record has them."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import msgspec

from comity.node.client.export_schemas import ReaderStatus, ReturnedColumns
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id
from comity.node.derived_state.exports import has_exact_entry, is_closed, kind_in, lacks_entry
from comity.node.derived_state.returned_columns import note_of
from comity.node.derived_state.unclassified_assets import (
    check_observed_columns,
    is_internal_by_default,
    may_be_unclassified,
)
from comity.node.intents.drafting.credentials_and_tickets import PREVIEW, realm_foreseen
from comity.node.store.state_rows import ReturnedColumnsRow
from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX, NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import AssetId, has_form

INPUTS_NOTED_MAX: Final = 64
"""Inputs among which a review looks for the sources of a column."""
SOURCES_NOTED_MAX: Final = 16
"""Sources that a note keeps for one column. A review shows only the first few."""
OWN_WRITES_MAX: Final = 32
"""Calls that one note names."""


def note_returned(core: CoalitionCore, form: ReturnedColumns) -> ReturnedColumns:
    """Replace the note of an asset that leaves or seems to. A column keeps its shape from the most rows.

    Raises:
        Refused: `form_invalid`.
    """
    asset = asset_id(core, form.asset)
    if not has_form(asset, AssetId):
        raise RequestRefusedError("form_invalid", f"Invalid asset name {form.asset!r:.80}.", 422)
    if not is_of_interest(core, asset, form.sign):
        return ReturnedColumns(asset, [])
    names = [name for name in form.columns[:COLUMNS_MAX] if 0 < len(name) <= COLUMN_CHARS_MAX]
    earlier = note_of(core, asset)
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
            asset_id(core, name) for name in form.inputs[:INPUTS_NOTED_MAX] if len(name) <= NAME_BYTES_MAX
        ],
        sources={name: form.sources[name][:SOURCES_NOTED_MAX] for name in names if name in form.sources},
        personal=[name for name in names if name in set(form.personal)],
        sign=form.sign[:NAME_BYTES_MAX],
        own_writes=[call[:NAME_BYTES_MAX] for call in form.own_writes[:OWN_WRITES_MAX]],
        reader=earlier.reader if earlier is not None else "unknown",
        warnings=[],
        exact_entry_in=[other.name for other in core.coalitions.present() if has_exact_entry(other, asset)],
    )
    _save(core, note)
    return ReturnedColumns(asset, names, warnings=check_observed_columns(core, note))


def _save(core: CoalitionCore, note: ReturnedColumns) -> None:
    row = ReturnedColumnsRow(core.identity.member, note.asset, core.clock.now(), msgspec.json.encode(note))
    core.coalitions.first.store.save(row)


def track_readers(core: CoalitionCore, form: StepRequest) -> None:
    """Store which of a step's assets have downstream readers, so that recording a version needs no search."""
    if not form.outputs or not any(map(is_closed, core.coalitions.present())):
        return
    outputs = {output.asset: output.has_reader for output in form.outputs}
    readers: dict[str, ReaderStatus] = {}
    if not realm_foreseen(core, form.credential, form.ticket).startswith(PREVIEW):
        readers = {source.asset: "observed" for source in form.inputs if source.asset not in outputs}
    for name, has_reader in outputs.items():
        if has_reader is not None:
            readers[name] = "declared" if has_reader else "none"
    for name, reader in readers.items():
        asset = asset_id(core, name)
        if not has_form(asset, AssetId) or not is_internal_by_default(core, asset):
            continue
        note = note_of(core, asset) or ReturnedColumns(asset, [])
        # A code location can withdraw only the readers that it has declared.
        if (note.reader, reader) not in ((reader, reader), ("declared", "observed"), ("observed", "none")):
            _save(core, replace(note, reader=reader))


def is_of_interest(core: CoalitionCore, asset: str, sign: str) -> bool:
    """Whether an asset is an export in any coalition, or may be one."""
    if lacks_entry(core, asset, sign) or may_be_unclassified(core, asset):
        return True
    governances = (coalition.holdings.governance() for coalition in core.coalitions.present())
    return any(kind_in(governance, asset) for governance in governances if governance is not None)
