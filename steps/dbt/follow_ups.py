"""Requests a follow-up decision when a model's compiled SQL or values show that its permit lacks a column's class.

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
    StepRequest,
    StepResponse,
)
from comity.node.client.column_schemas import SUPERSEDED
from comity.node.client.permit_values import PermitValues
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import UntracedBuild
from comity.node.client.step_schemas import replace_column_sources
from comity.node.client.subject_client import fetch_permit_values
from comity.protocol.bodies.stops import MODEL_SKIPPED
from comity.protocol.decision_inputs.value_obligations import CLASS_KEYS
from comity.protocol.serialization.name_escaping import AssetName, AssetPartitionKey, escape_asset_name
from comity.steps.dbt.plan import ModelResult
from comity.steps.engines.lost_classes import (
    compute_column_key_hex,
    compute_matching_hex_keys,
    split_column_keys,
)
from comity.steps.lifecycle.errors import StepDeferred, StepError, StepRefused, translate_node_error
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.lifecycle.second_intent import (
    build_second_intent_request,
    is_less_restrictive,
    request_second_decision,
)
from comity.steps.lifecycle.starts import get_output_slot
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.samples_and_previews import get_output_folder

_RERUN_HINT: Final = (
    "Once that requirement is met, build the remaining models again, with `comity dbt retry` or in a new Dagster run."
    " That run may need its own approval."
)

SourcesByModel = dict[str, list[ColumnAnnotationSpec]]


@dataclass(frozen=True, slots=True)
class FollowUpRequest:
    """A dbt process's request for the changes to its plan since `revision`.

    If `traced` has models, keyed by unique ID, the step first requests a follow-up decision with their sources.
    `changed_views` has the current content of the views that the step must record again before any model is built,
    with sources before their readers. `untraced` has the builds to report to the node, by their models' unique IDs.
    `hook_targets` is as in `ModelLineageRequest`. `hidden_source` is the unique ID of a source that dbt didn't parse.
    """

    revision: int
    traced: SourcesByModel
    changed_views: list[ModelResult] = field(default_factory=list[ModelResult])
    untraced: dict[str, UntracedBuild] = field(default_factory=dict[str, UntracedBuild])
    hook_targets: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    hidden_source: str = ""


@dataclass(frozen=True, slots=True)
class FollowUpResponse:
    """What follow-up decisions have changed in a `DbtPlan`. The first four fields are as in that class."""

    revision: int
    models: dict[str, PermittedOutput] = field(default_factory=dict[str, PermittedOutput])
    stopped: dict[str, CodedReason] = field(default_factory=dict[str, CodedReason])
    values: PermitValues | None = None
    is_source_unknown: bool = False
    """Whether the node has neither a record nor column classes for the request's `hidden_source`."""


def request_follow_up(
    step: StepLifecycle,
    traced: SourcesByModel,
    started: Collection[str],
    columns: Collection[str],
    log: Callable[[str, int], None],
    *,
    overwritten: Collection[str],
) -> dict[str, StepError]:
    """Continue a step under a permit that declares the traced sources, and return the errors of the stopped models.

    Models are identified by their asset names. `started` has those that must keep their terms, and `columns`
    has the column names of those that have been built. The tables of `overwritten` have already been replaced.

    Raises:
        `StepError`: if the step stays under its earlier permit, and only the traced models must fail.
    """
    unrecorded = step.list_unrecorded_outputs()
    complete = declare_columns(step.request, traced)
    request = build_second_intent_request(complete, step.response, unrecorded, step.recorded_outputs, [])
    names = format_truncated_list(sorted(traced))
    log(
        f"{names} may have renamed or copied classified columns. Requesting a follow-up decision.",
        logging.INFO,
    )
    response = request_second_decision(
        step.client, request, step.wait_max_s, step.name, _RERUN_HINT, lambda text: log(text, logging.WARNING)
    )
    permitted = {get_output_slot(output): output for output in response.outputs}
    omitted = _explain_omitted_models(response, unrecorded.keys() - permitted.keys())
    if omitted.keys() >= traced.keys():
        return {name: omitted[name] for name in traced}
    # A permit that lists its columns doesn't show their classes, so dbt may report a copy that already has its class.
    if response.intent == step.response.intent and all(map(_are_copies, traced.values())):
        return {}
    _require_same_work(step, response, permitted, started, columns)
    # dbt hasn't touched these models' tables under the earlier permit, so their starts leave no gap.
    untouched = {_get_name(slot.asset) for slot in unrecorded}.difference(started, traced)
    skipped = {name: [SUPERSEDED, MODEL_SKIPPED] for name in untouched}
    # The new intent has no start for an omitted model, so only this report can open its gap.
    step.report_failure([SUPERSEDED], skipped, omitted.keys() & overwritten)
    outputs = [output for output in response.outputs if _get_name(output.asset) not in omitted]
    try:
        step.continue_under(request, response, outputs)
    except StepError as error:
        # The node has been told that the untouched models are skipped, so the earlier permit must not build them.
        return dict.fromkeys((*untouched, *traced), error)
    step.request = complete
    return omitted


def declare_columns(request: StepRequest, traced: SourcesByModel) -> StepRequest:
    """Add to a request the traced sources of its models' columns, or the classes of their copied columns."""
    return replace(request, outputs=[_declare(spec, traced) for spec in request.outputs])


def _are_copies(columns: list[ColumnAnnotationSpec]) -> bool:
    return any(note.classes for note in columns)


def _declare(spec: OutputSpec, traced: SourcesByModel) -> OutputSpec:
    if (columns := traced.get(escape_asset_name(spec.asset))) is None:
        return spec
    if _are_copies(columns):
        by_name = {note.name: note for note in spec.column_notes}
        for copy in columns:
            note = by_name.get(copy.name, copy)
            by_name[copy.name] = replace(note, classes=sorted({*note.classes, *copy.classes}))
        return replace(spec, column_notes=list(by_name.values()))
    # Without `model_code`, the existing sources may come from the asset's definition instead of a forecast.
    notes = replace_column_sources(spec.column_notes, columns, keeps_sources=not spec.model_code)
    return replace(spec, column_notes=notes, model_code="")


def _get_name(asset: str) -> str:
    return AssetName.from_id(asset).path


def _explain_omitted_models(
    response: StepResponse, slots: Collection[AssetPartitionKey]
) -> dict[str, StepError]:
    left_out = {output.asset: output for output in response.left_out}
    waiting = {output.asset for output in response.left_waiting}
    omitted: dict[str, StepError] = {}
    for slot in slots:
        output = left_out.get(slot.asset)
        needs = output.needs if output else []
        causes = (output and output.causes) or needs or response.causes or [CodedReason("output_not_listed")]
        name = _get_name(slot.asset)
        if slot.asset in waiting:
            text = f"{name} is waiting for {format_reasons(needs or causes)}. {_RERUN_HINT}"
            deferral = replace(response, outcome="defer", permit="", intent="", needs=needs)
            omitted[name] = StepDeferred(text, causes, deferral, is_local=False)
        else:
            omitted[name] = StepRefused(f"{name} was refused: {format_reasons(causes)}.", causes)
    return omitted


def _require_same_work(
    step: StepLifecycle,
    response: StepResponse,
    permitted: Mapping[AssetPartitionKey, PermittedOutput],
    started: Collection[str],
    columns: Collection[str],
) -> None:
    earlier = step.response
    problem = ""
    if response.intent == earlier.intent:
        problem = "The node can't add these sources to the permit. List the columns' classes in the policy."
    elif (response.way, get_output_folder(response)) != (earlier.way, get_output_folder(earlier)):
        problem = "The follow-up decision has another execution mode. Run the build again."
    elif response.holds_sources and not earlier.holds_sources:
        problem = "The follow-up decision requires a check of the project's files. Run the build again."
    elif _have_keys_changed(step, response):
        problem = "A pseudonym key was rotated during the build. Run the build again."
    for slot, before in step.list_unrecorded_outputs().items():
        name = _get_name(slot.asset)
        if name not in started:
            continue
        if slot not in permitted or _is_stricter(permitted[slot], _add_matching_keys(before, columns)):
            problem = (
                f"The follow-up decision is stricter for {name}, which has started. Run the build again."
            )
    if problem:
        raise StepRefused(problem, [CodedReason("columns_undeclared", message=problem)])


def _have_keys_changed(step: StepLifecycle, response: StepResponse) -> bool:
    values = next((output.values for output in step.list_unrecorded_outputs().values()), None)
    if values is None or not values.keys:
        return False
    try:
        keys = fetch_permit_values(step.client, response.intent).keys
    except NodeError as exc:
        raise translate_node_error(StepRefused, "Cannot fetch the pseudonym keys", exc) from exc
    return any(keys.get(name, key) != key for name, key in values.keys.items())


def _add_matching_keys(permitted: PermittedOutput, columns: Collection[str]) -> PermittedOutput:
    """Add to a permit the keys of the columns that its name patterns match, which doesn't change what it allows.

    A later permit lists those keys too, if a parent with such a column has been recorded in the meantime.
    """

    def extend(joined: str) -> str:
        keys = split_column_keys(joined)
        matched = {compute_column_key_hex(name) for name in columns if keys & compute_matching_hex_keys(name)}
        return "".join(sorted(keys | matched))

    obligations = list(permitted.obligations)
    for index, obligation in enumerate(obligations):
        if CLASS_KEYS in obligation.parameters:
            keys, space, rest = str(obligation.parameters[CLASS_KEYS]).partition(" ")
            parameters = {**obligation.parameters, CLASS_KEYS: f"{extend(keys)}{space}{rest}"}
            obligations[index] = replace(obligation, parameters=parameters)
    classed = [replace(entry, made=extend(entry.made)) for entry in permitted.classed]
    return replace(
        permitted, classed=classed, withheld_keys=extend(permitted.withheld_keys), obligations=obligations
    )


def _is_stricter(output: PermittedOutput, before: PermittedOutput) -> bool:
    """Check whether a permit withholds more, or classifies a column that the compiled SQL wasn't checked for."""
    checked = {entry.column_class: entry for entry in before.classed}
    # With declared columns, `classed` also grows when a parent gets its record, so it can't be compared.
    for entry in () if output.columns else output.classed:
        earlier = checked.get(entry.column_class)
        if earlier is None:
            return True
        if not split_column_keys(entry.read + entry.made) <= split_column_keys(earlier.read + earlier.made):
            return True
        for asset, keys in earlier.absent.items():
            classified = split_column_keys(entry.read) - split_column_keys(entry.absent.get(asset, ""))
            if not classified.isdisjoint(split_column_keys(keys)):
                return True
    return is_less_restrictive(before, output)


def describe_failure(error: StepError) -> CodedReason:
    # `comity policy review` learns of an export's personal columns from this cause.
    causes = [cause for cause in error.causes if cause.code == "personal_kept"] or error.causes
    message = (
        f"A model renames or copies a classified column, so the build needed a follow-up decision. {error}"
    )
    return replace(next(iter(causes), CodedReason("columns_undeclared")), message=message)
