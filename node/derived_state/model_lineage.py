"""Remembers the column lineage of each dbt model's compiled SQL, which later intents declare in place of a forecast.

dbt checks the compiled SQL against the permit before each build, so an outdated or lost row can't remove a class.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import msgspec

from comity.node.client.model_lineage import ModelLineage
from comity.node.client.step_schemas import ColumnAnnotationSpec, OutputSpec, replace_column_sources
from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import ModelLineageRow
from comity.protocol.serialization.name_escaping import escape_asset_name


def save_model_lineage(core: CoalitionCore, lineage: ModelLineage) -> None:
    row = ModelLineageRow(escape_asset_name(lineage.asset), core.clock.now(), msgspec.json.encode(lineage))
    core.coalitions.node_state.save(row)


def find_model_lineage(core: CoalitionCore, asset: str) -> ModelLineage | None:
    if row := core.coalitions.node_state.find(ModelLineageRow, escape_asset_name(asset)):
        with suppress(msgspec.DecodeError):
            return replace(msgspec.json.decode(row.lineage, type=ModelLineage), asset=asset)
    return None


def list_output_annotations(core: CoalitionCore, output: OutputSpec) -> list[ColumnAnnotationSpec]:
    """Return an output's column annotations, with the remembered sources if the same code has been built before."""
    lineage = find_model_lineage(core, output.asset) if output.model_code else None
    if lineage is None or lineage.code != output.model_code:
        return output.column_notes
    return replace_column_sources(output.column_notes, lineage.columns)
