"""Records the current rows of the unselected views that a dbt step reads, so that its records can cite them.

If a source was loaded outside Comity, the new version is an adoption, which lists the version that it replaces and
inherits its classes, owners, and lineage. If a source has a newer version, an ordinary step records the view instead,
so that it lists that version and inherits from it. `steps/dbt/changed_views.py` finds the views.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from comity.node.client import ColumnAnnotationSpec, InputSpec, NodeError, OutputSpec, StepRequest
from comity.node.client.relation_schemas import InputRelation
from comity.protocol.bodies.execution import ADOPTION
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.changed_views import explain_unadoptable_view
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.view_records import has_rebuilt_source
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.permit_requests import format_reasons, request_decision
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import as_sentence

MEASURING_STEP: Final = "measure-view"
"""The name of the step in the record of a view that was recorded over new versions of its sources, but not built."""


def adopt_views(
    step: StepLifecycle, measured: Mapping[str, ModelResult], latest: Mapping[str, InputRelation]
) -> dict[str, str]:
    """Adopt changed views, and return the reason for each that still has no current record, keyed by asset name."""
    problems = dict[str, str]()
    for name, view in measured.items():
        recorded = latest[name]
        # An overlapping job may have recorded these rows in the meantime.
        if recorded.digest and recorded.digest == view.digest and not has_rebuilt_source(recorded):
            continue
        try:
            problem = explain_unadoptable_view(recorded, view) or _adopt_view(step, recorded, view)
        except (StepError, NodeError) as exc:
            problem = f"It could not be recorded again: {as_sentence(str(exc))}"
        if problem:
            problems[name] = problem
    return problems


def _adopt_view(step: StepLifecycle, recorded: InputRelation, view: ModelResult) -> str:
    """Record one view, or return the reason why its permit doesn't allow that."""
    name = recorded.asset
    if has_rebuilt_source(recorded):
        request = _build_measuring_request(step, recorded, view)
    else:
        orchestrator, kind = ADOPTION
        output = OutputSpec(name, reads=[], has_reader=True)
        request = StepRequest(
            orchestrator, f"{kind}-{step.request.run}", kind, kind, step.request.code, [output]
        )
    request = replace(
        request,
        purpose=step.request.purpose,
        # A launch ticket covers only the assets of its run.
        credential="" if step.request.ticket else step.request.credential,
        context=step.request.context,
        wait_s=step.request.wait_s,
    )
    response = request_decision(
        step.client, request, step.wait_max_s, lambda _response, _needs, _remaining_s: None
    )
    adoption = StepLifecycle(step.client, request, response)
    if not adoption.has_permit:
        return f"A new record of it was not permitted: {format_reasons(response.causes or response.needs)}."
    permitted = adoption.require_permitted_output(name, "")
    has_all_columns = permitted.filter_allowed_columns(view.columns) == view.columns
    if permitted.obligations or permitted.export is not None or not has_all_columns:
        return "Only a build can apply the rules that it now has."
    adoption.view_outputs[permitted.asset] = recorded.view_sources
    adoption.start([permitted], input_kinds=adoption.classify_inputs(unread="unhashed"), has_read=True)
    adoption.record_existing_data({AssetPartition.from_name(name, ""): view.get_content("")})
    return ""


def _build_measuring_request(step: StepLifecycle, recorded: InputRelation, view: ModelResult) -> StepRequest:
    """Describe a view as the output of its sources' latest versions, with the lineage of its stored query."""
    member = AssetName.from_id(step.response.outputs[0].asset).member
    sources = [source.removeprefix(f"{member}/") for source in recorded.view_sources]
    # A recorded class may come from a source without a record, which the node knows nothing about.
    notes = {note.name: note for note in view.column_notes}
    for name, classes in recorded.column_classes.items():
        if classes and name in view.columns:
            note = notes.get(name, ColumnAnnotationSpec(name))
            notes[name] = replace(note, classes=sorted({*note.classes, *classes}))
    output = OutputSpec(recorded.asset, reads=sources, column_notes=list(notes.values()), has_reader=True)
    return StepRequest(
        orchestrator=step.request.orchestrator,
        run=f"{MEASURING_STEP}-{step.request.run}",
        step=MEASURING_STEP,
        job=step.request.job,
        code=step.request.code,
        outputs=[output],
        inputs=list(map(InputSpec, sources)),
    )
