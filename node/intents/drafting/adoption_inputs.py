"""Makes an adoption inherit from the versions that it replaces, by listing them as its inputs.

Spec: docs/spec/crossing.md section 1.
"""

from __future__ import annotations

from dataclasses import replace

from comity.node.client.step_schemas import ColumnAnnotationSpec, InputSpec, OutputSpec, StepRequest
from comity.node.client.stored_data_schemas import INSPECTION
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.replaced_versions import ReplacedVersion


def add_replaced_versions_as_inputs(core: CoalitionCore, request: StepRequest, realm: str) -> StepRequest:
    """Return the request to adopt or inspect data with the replaced versions as inputs, next to any filter lists.

    The data then inherits the owners, classes, and restrictions of those versions.

    Voters refuse an input that is invalidated or has failed a check. If such a version inherited nothing itself, it is
    left out so that a corrected source can be adopted, and the request states its column classes instead. An inspection
    signs nothing, so it always leaves such a version out.
    """
    is_inspection = (request.orchestrator, request.step) == INSPECTION
    inputs = list(request.inputs)
    notes = dict[str, list[ColumnAnnotationSpec]]()
    lists = [entry.asset for entry in request.inputs]
    for output in request.outputs:
        replaced = ReplacedVersion.find(core, resolve_asset_id(core, output.asset), output.partition, realm)
        if replaced is None:
            continue
        if replaced.objections and (is_inspection or replaced.is_own_source):
            notes.setdefault(output.asset, []).extend(replaced.iter_unassigned_classes())
        else:
            inputs.append(InputSpec(output.asset, output.partition))
    outputs = [
        replace(
            output,
            reads=list(dict.fromkeys([output.asset, *(lists if output.reads is None else output.reads)])),
            column_notes=_merge_classes(output, notes[output.asset])
            if output.asset in notes
            else output.column_notes,
        )
        for output in request.outputs
    ]
    return replace(request, inputs=list(dict.fromkeys(inputs)), outputs=outputs)


def _merge_classes(output: OutputSpec, added: list[ColumnAnnotationSpec]) -> list[ColumnAnnotationSpec]:
    notes = {note.name: note for note in output.column_notes}
    for note in added:
        existing = notes.get(note.name, note)
        notes[note.name] = replace(existing, classes=sorted({*existing.classes, *note.classes}))
    return list(notes.values())
