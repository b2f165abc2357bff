"""Predicts whether the checks of lists, renames, and exports would refuse the start of a step in audit mode."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import msgspec

from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.node.access_checks.list_trust import require_governed_list
from comity.node.access_checks.output_refusals import OutputRefusals
from comity.node.access_checks.request import CoalitionPermit
from comity.node.access_checks.sending import check_step_lists
from comity.node.client.delivery_schemas import DBT_ORCHESTRATOR
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import RefusalRequest, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import list_lists_in_use
from comity.node.derived_state.renamed_tables import list_project_filtered_assets
from comity.node.derived_state.step_lists import StepLists, list_possible_lists
from comity.node.intents.deciding import explanations
from comity.node.intents.drafting.coalition_drafts import split_audit_mode_request
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, get_coalition_defaults
from comity.node.intents.drafting.drafts import is_governed
from comity.node.intents.drafting.filter_lists import add_filter_list_inputs
from comity.node.intents.runs.audit_mode_counting import record_predicted_refusal
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import Permit


class _PredictedLists(StepLists):
    """Assumes that the lists and inputs in audit mode are current and filtered, because they are enforced first."""

    has_untraced_inputs = False

    def list_relied_lists(self) -> set[str]:
        return {each for each in super().list_relied_lists() if not self._core.read_audit_mode().covers(each)}

    def find_lost_list(self, table: str) -> AppliedList | None:
        return None if self.has_untraced_inputs else super().find_lost_list(table)

    def find_misplaced_list(self, table: str) -> AppliedList | None:
        return None if self.has_untraced_inputs else super().find_misplaced_list(table)


def predict_start(
    core: CoalitionCore, home: NodeDirectory, request: StepRequest, defaults: StepDefaults
) -> tuple[list[str], list[str]]:
    """Add the refusal that a step would get at its start to its audit mode results.

    Returns:
        What only the step can check in its project and run: the `filtered_assets` and `filter_lists` of `StepResponse`.
    """
    lists = list_lists_in_use(core)
    inputs = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    if not request.outputs or (not lists and all(map(core.read_audit_mode().covers, inputs))):
        return [], []
    permits, assumed = _predict_permits(core, add_filter_list_inputs(core, request), defaults)
    if not permits:
        return [], []
    relied_on = list_possible_lists(permits)

    # Only Dagster and dbt can tell a renamed asset from a similar one.
    can_look_up = request.defined_assets is None and request.orchestrator in ("dagster", DBT_ORCHESTRATOR)
    if can_look_up and (filtered := list_project_filtered_assets(core, permits[0].intent.body)):
        return filtered, relied_on

    may_send = request.orchestrator != DBT_ORCHESTRATOR and not any(
        each.model_code for each in request.outputs
    )
    step = _PredictedLists(core, permits, may_send=may_send, defined_assets=request.defined_assets)
    step.has_untraced_inputs = bool(assumed.difference(lists))
    refusals = OutputRefusals(can_stop_outputs=not may_send)
    try:
        for asset in sorted(step.list_relied_lists()):
            with refusals.catch(step.list_outputs_relying_on, asset):
                require_governed_list(core, asset)
        check_step_lists(
            core, home, step, permits[0].intent.header.realm, (), request.defined_assets, refusals
        )
    except RequestRefusedError as exc:
        assets = sorted({output.asset for output in request.outputs})
        message = f"{exc.message} {exc.hint}"
        record_predicted_refusal(core, RefusalRequest(request.run, request.step, assets, message, [exc.code]))
    for asset, cause in refusals.causes.items():
        names = [format_local_asset_name(core, asset)]
        record_predicted_refusal(
            core, RefusalRequest(request.run, request.step, names, cause.message, [cause.code])
        )
    return [], relied_on


def _predict_permits(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> tuple[list[CoalitionPermit], set[str]]:
    """Return unsigned stand-ins for a step's permits, and the IDs of the inputs that have no usable record."""
    permits: list[CoalitionPermit] = []
    assumed: set[str] = set()
    for coalition, part in split_audit_mode_request(core, request, defaults).items():
        if not is_governed(coalition, part):
            continue
        missing = dict.fromkeys(explanations.find_missing_input_partitions(coalition, part))
        inputs = missing | explanations.collect_audit_mode_inputs(coalition, part)
        assumed.update(inputs)
        own_defaults = get_coalition_defaults(coalition, defaults)
        context, _ = explanations.build_hypothetical_context(coalition, part, own_defaults, inputs)
        if claims := tuple(explanations.predict_claims(evaluate_vote_request(context))):
            run = msgspec.structs.replace(context.intent.body.run, orchestrator=request.orchestrator)
            intent = replace(context.intent, body=msgspec.structs.replace(context.intent.body, run=run))
            permit = Permit(b"", intent.id, b"", 0, b"", b"", claims, (), 0)
            permits.append(CoalitionPermit(coalition, intent, replace(cast("Any", intent), body=permit)))
    return permits, assumed
