"""Predicts what the node would answer a run of `comity export`, without signing or saving anything."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import chain

from comity.node.access_checks.list_trust import require_lists_imported
from comity.node.access_checks.recipient_checks import check_step_destination
from comity.node.client.permit_values import compute_pseudonym_key_id
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import Attempt
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.recipients import find_recipient_at
from comity.node.derived_state.versions import list_latest_versions
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting.coalition_drafts import is_step_in_audit_mode
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.filter_lists import list_step_filter_lists
from comity.node.intents.execution import pseudonym_holders
from comity.node.node_dir import data_keys
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import OWN, PSEUDONYM
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION


def predict_export(
    core: CoalitionCore,
    home: NodeDirectory,
    request: StepRequest,
    defaults: StepDefaults,
    reachable: frozenset[str],
) -> StepResponse:
    """Return a response without an intent or a permit, or raise the `RequestRefusedError` that the run would get.

    If the run would wait for something that it can get, such as an approval, the response has both those `needs` and
    the output that would then be permitted.
    """
    if request.route is None or len(request.outputs) != 1:
        raise RequestRefusedError("form_invalid", "The request needs a route and one output.", 422)
    destination = request.route.destination
    request = replace(check_step_destination(core, request), route=None)
    if is_step_in_audit_mode(core, request):
        return StepResponse("", "ungoverned", in_audit_mode=True)

    # A real run imports its lists first, so assume that they exist and are current.
    imported = request.imported_lists or []
    explained = explain_step(
        core, request, defaults, reachable, assume_missing_inputs=True, in_audit_mode=bool(imported)
    )
    outcome = explained.outcome
    outputs = list(chain(explained.outputs, *explained.lifted))[:1]
    if outputs and outcome != "refuse":
        outcome = "restrict"
    obligations = [Obligation(each.code, each.parameters) for out in outputs for each in out.obligations]
    lists = list_step_filter_lists(core, request)
    require_lists_imported(core, lists, imported, obligations)

    if any(each.code == PSEUDONYM and each.parameters.get("key", OWN) == OWN for each in obligations):
        _check_own_pseudonyms(core, home, outputs[0].asset, destination, request.purpose or defaults.purpose)
    return StepResponse(
        "",
        outcome,
        outputs,
        causes=explained.causes,
        needs=explained.needs,
        way=explained.way,
        filter_lists=sorted({*lists, *_list_upstream_lists(core, request)}),
    )


def _check_own_pseudonyms(
    core: CoalitionCore, home: NodeDirectory, asset: str, destination: str, purpose: str
) -> None:
    # A node without a data secret has never created a pseudonym.
    with suppress(ConfigError):
        keys = [compute_pseudonym_key_id(data_keys.derive_data_key(home, f"pseudonym {purpose}")).hex()]
        found = find_recipient_at(core, destination)
        pseudonym_holders.require_no_other_holder(core, asset, keys, found.entry if found else None)
        if found is not None:
            attempt = Attempt(asset, "", 0, "unconfirmed", destination, pseudonym_keys=keys)
            pseudonym_holders.require_same_keys(core, attempt, found.entry)


def _list_upstream_lists(core: CoalitionCore, request: StepRequest) -> set[str]:
    """Return the IDs of the lists that have filtered the export's source."""
    tracer = ListTracer(core)
    lists = set[str]()
    for entry in request.inputs:
        asset = resolve_asset_id(core, entry.asset)
        for coalition, version in list_latest_versions(core, asset, entry.partition, PRODUCTION):
            lists.update(each.asset for each in tracer.trace(coalition, version) if each.asset)
    return lists
