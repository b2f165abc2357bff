"""Requests a follow-up decision when a model's compiled SQL shows that a column inherits a class that its permit lacks.

The decision covers all of the step's unrecorded models, because their classes depend on each other. Models that dbt has
started keep their terms. If the decision doesn't allow that, or doesn't permit the model that needs it, the step stays
under its earlier permit, and only that model fails.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from comity.node.client import (
    CodedReason,
    ColumnAnnotationSpec,
    NodeError,
    OutputSpec,
    PermittedOutput,
    StepResponse,
)
from comity.node.client.column_schemas import SUPERSEDED
from comity.node.client.permit_values import PermitValues
from comity.node.client.problems import format_truncated_list
from comity.node.client.step_schemas import replace_column_sources
from comity.protocol.bodies.stops import MODEL_SKIPPED
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey, escape_asset_name
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import StepError, StepRefused
from comity.steps.lifecycle.second_intent import build_second_intent_request, is_less_restrictive
from comity.steps.lifecycle.starts import get_output_slot
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.samples_and_previews import get_output_folder

_RERUN_HINT: Final = "Once that requirement is met, build the remaining models again."

SourcesByModel = dict[str, list[ColumnAnnotationSpec]]


@dataclass(frozen=True, slots=True)
class FollowUpResult:
    """What a follow-up decision changes in a `DbtPlan`. Each field is as in that class."""

    revision: int
    models: dict[str, PermittedOutput] = field(default_factory=dict[str, PermittedOutput])
    stopped: dict[str, CodedReason] = field(default_factory=dict[str, CodedReason])
    values: PermitValues | None = None


def request_follow_up(
    step: StepLifecycle, traced: SourcesByModel, started: Collection[str], log: Callable[[str, int], None]
) -> dict[str, CodedReason]:
    """Continue a step under a permit that declares the traced sources, and return the causes of the omitted models.

    Models are identified by their asset names. `started` has those that must keep their terms.

    Raises:
        `StepError`: if the step stays under its earlier permit.
    """
    unrecorded = step.list_unrecorded_outputs()
    complete = replace(step.request, outputs=[_declare(spec, traced) for spec in step.request.outputs])
    request = build_second_intent_request(complete, step.response, unrecorded, step.recorded_outputs, [])
    names = format_truncated_list(sorted(traced))
    log(
        f"The compiled SQL of {names} renames classified columns. Requesting a follow-up decision.",
        logging.INFO,
    )

    def log_wait(response: StepResponse, needs: str, remaining_s: float) -> None:
        intent = response.intent[: permit_requests.INTENT_ID_CHARS]
        log(f"Waiting up to {remaining_s:.0f} s for {needs} (intent {intent}).", logging.WARNING)

    requested_at = step.client.clock()
    try:
        response = permit_requests.request_decision(step.client, request, step.wait_max_s, log_wait)
    except NodeError as exc:
        raise permit_requests.build_submission_error(step.name, exc) from exc
    if response.outcome not in permit_requests.RUNNABLE_OUTCOMES:
        waited_s = step.client.clock() - requested_at
        raise permit_requests.build_not_permitted_error(step.name, response, waited_s, _RERUN_HINT)
    permitted = {get_output_slot(output): output for output in response.outputs}
    omitted = _explain_omitted_models(response, unrecorded.keys() - permitted.keys())
    if omitted.keys() >= traced.keys():
        cause = omitted[min(traced)]
        raise StepRefused(cause.message, [cause])
    _require_same_work(step, response, permitted, started)
    # dbt hasn't touched these models' tables under the earlier permit, so their starts leave no gap.
    untouched = {_get_name(slot.asset) for slot in unrecorded}.difference(started, traced)
    step.report_failure([SUPERSEDED], {name: [SUPERSEDED, MODEL_SKIPPED] for name in untouched})
    outputs = [output for output in response.outputs if _get_name(output.asset) not in omitted]
    step.continue_under(request, response, outputs)
    step.request = complete
    return omitted


def _declare(spec: OutputSpec, traced: SourcesByModel) -> OutputSpec:
    if (columns := traced.get(escape_asset_name(spec.asset))) is None:
        return spec
    # Without `model_code`, the existing sources may come from the asset's definition instead of a forecast.
    notes = replace_column_sources(spec.column_notes, columns, keeps_sources=not spec.model_code)
    return replace(spec, column_notes=notes, model_code="")


def _get_name(asset: str) -> str:
    return AssetName.from_id(asset).path


def _explain_omitted_models(
    response: StepResponse, slots: Collection[AssetPartitionKey]
) -> dict[str, CodedReason]:
    reasons = {output.asset: [*output.causes, *output.needs] for output in response.left_out}
    omitted: dict[str, CodedReason] = {}
    for slot in slots:
        causes = reasons.get(slot.asset) or response.causes or [CodedReason("output_not_listed")]
        name = _get_name(slot.asset)
        message = f"The follow-up decision doesn't permit {name}: {permit_requests.format_reasons(causes)}."
        # `comity policy review` learns of an export's personal columns from this cause.
        cause = next((cause for cause in causes if cause.code == "personal_kept"), causes[0])
        omitted[name] = replace(cause, message=message)
    return omitted


def _require_same_work(
    step: StepLifecycle,
    response: StepResponse,
    permitted: Mapping[AssetPartitionKey, PermittedOutput],
    started: Collection[str],
) -> None:
    earlier = step.response
    problem = ""
    if response.intent == earlier.intent:
        problem = "The node can't add these sources to the permit. List the columns' classes in the policy."
    elif (response.way, get_output_folder(response)) != (earlier.way, get_output_folder(earlier)):
        problem = "The follow-up decision has another execution mode. Run the build again."
    for slot, before in step.list_unrecorded_outputs().items():
        name = _get_name(slot.asset)
        if name in started and (slot not in permitted or is_less_restrictive(before, permitted[slot])):
            problem = (
                f"The follow-up decision is stricter for {name}, which has started. Run the build again."
            )
    if problem:
        raise StepRefused(problem, [CodedReason("columns_undeclared", message=problem)])


def describe_failure(error: StepError) -> CodedReason:
    message = f"The model renames a classified column, so it needed a follow-up decision. {error}"
    return replace(next(iter(error.causes), CodedReason("columns_undeclared")), message=message)
