"""Refuses a step that seems to be a test if it would write a production filter list.

A test's made-up IDs would replace the real list, and the next export would include the people who opted out.
"""

from __future__ import annotations

from typing import Final

from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.client.suspected_tests import ALLOW_TEST_LISTS_VARIABLE
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.filter_lists import is_filter_list
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import resolve_output_asset_ids
from comity.protocol.serialization.identifiers import PRODUCTION

_LOCAL_NODE_ADVICE: Final = "unset COMITY_HOME, and set COMITY_LOCAL=1 to use a local node"
_TEST_ADVICE: Final = {
    "dagster": (
        'add `pytest_plugins = ["comity.dagster_bridge.ungoverned_tests"]` to conftest.py, or use'
        " `with ungoverned_tests():`"
    ),
    "comity-step": _LOCAL_NODE_ADVICE,
    "dbt": _LOCAL_NODE_ADVICE,
}
"""How a test can run without the production node, by orchestrator."""


def block_lists_from_tests(core: CoalitionCore, request: StepRequest) -> list[CodedReason]:
    """Return a cause for each production filter list that a step would write although it seems to be a test."""
    if not request.test_sign or predict_environment(core, request.credential, request.ticket) != PRODUCTION:
        return []
    assets = sorted(set(resolve_output_asset_ids(core, request).values()))
    return [
        CodedReason("list_unusable", {"asset": asset}, message=_explain_refusal(core, request, asset))
        for asset in assets
        if is_filter_list(core, asset)
    ]


def _explain_refusal(core: CoalitionCore, request: StepRequest, asset: str) -> str:
    where = f"under {request.test_sign}"
    remedy = f"set {ALLOW_TEST_LISTS_VARIABLE}=1"
    if request.test_sign == "ephemeral_instance":
        where = "on an ephemeral Dagster instance"
        remedy = f"pass `instance=DagsterInstance.get()`, or {remedy}"
    advice = _TEST_ADVICE.get(request.orchestrator, "use a separate node")
    return (
        f"{format_local_asset_name(core, asset)} is an opt-out or consent list, and this step runs {where}, so it"
        f" could replace the production list with test data. In a test, {advice}. If this is the real"
        f" list, or if the node is only for tests, {remedy}"
    )
