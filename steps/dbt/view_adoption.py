"""Records the current rows of the unselected views that a dbt step reads, so that its records can cite them.

The new version is an adoption, because nothing was built. It lists the version that it replaces, and inherits that
version's classes, owners, and lineage. `steps/dbt/changed_views.py` finds the views.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from comity.node.client import NodeError, OutputSpec, StepRequest
from comity.node.client.relation_schemas import InputRelation
from comity.protocol.bodies.execution import ADOPTION
from comity.steps.dbt.changed_views import explain_unadoptable_view
from comity.steps.dbt.plan import ModelResult
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.permit_requests import format_reasons, request_decision
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import as_sentence


def adopt_views(
    step: StepLifecycle, measured: Mapping[str, ModelResult], latest: Mapping[str, InputRelation]
) -> dict[str, str]:
    """Adopt changed views, and return the reason for each that still has no current record, keyed by asset name."""
    problems = dict[str, str]()
    for name, view in measured.items():
        recorded = latest[name]
        # An overlapping job may have recorded these rows in the meantime.
        if recorded.digest and recorded.digest == view.digest:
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
    orchestrator, kind = ADOPTION
    output = OutputSpec(name, reads=[], has_reader=True)
    request = StepRequest(orchestrator, f"{kind}-{step.request.run}", kind, kind, step.request.code, [output])
    request = replace(
        request,
        purpose=step.request.purpose,
        # A launch ticket covers only the assets of its run.
        credential="" if step.request.ticket else step.request.credential,
        context=step.request.context,
        wait_s=step.request.wait_s,
    )
    response = request_decision(step.client, request, step.wait_max_s, lambda *_: None)
    adoption = StepLifecycle(step.client, request, response)
    if not adoption.has_permit:
        return f"A new record of it was not permitted: {format_reasons(response.causes or response.needs)}."
    permitted = adoption.require_permitted_output(name, "")
    has_all_columns = permitted.filter_allowed_columns(view.columns) == view.columns
    if permitted.obligations or permitted.export is not None or not has_all_columns:
        return "Only a build can apply the rules that it now has."
    adoption.view_outputs[permitted.asset] = recorded.view_sources
    adoption.start([permitted], input_kinds={}, has_read=True)
    adoption.record_existing_data({AssetPartition.from_name(name, ""): view.get_content("")})
    return ""
