"""Requests the decision for a dbt step, without the models that depend on an input that has no record.

The node can't draft an intent for such a model, and would otherwise reject the whole step.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from comity.node.client import CodedReason, NodeError, OmittedOutput, StepRequest, StepResponse
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.bodies.stops import MODEL_SKIPPED
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import has_member_prefix
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.node_access.node_location import NodeLocation
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX
from comity.steps.node_access.retrying_client import RetryingClient

MISSING_INPUT: Final = "input_without_lineage"


def decide_on_buildable_models(
    client: RetryingClient,
    request: StepRequest,
    home: NodeLocation | None,
    decide: Callable[[StepRequest], StepResponse],
) -> tuple[StepRequest, StepResponse]:
    """Return the request that `decide` has accepted, and its response, whose `left_out` has the omitted models.

    Raises:
        `NodeError`: as from `decide`, unless omitting some of the models avoids the error.
    """
    try:
        return request, decide(request)
    except NodeError as exc:
        governed = read_governed_assets(home) if exc.code == MISSING_INPUT else None
        if governed is None or not governed.member:
            raise
        unrecorded = _list_unrecorded_inputs(client, request)
        missing = {name for name in unrecorded if _is_governed(governed, name)}
        # A worker can't look up the records of assets outside its token, so only the error shows which are missing.
        if client.is_worker:
            missing = {name for name in missing if name in exc.message}
        causes = _explain_omitted_outputs(request, missing)
        outputs = [spec for spec in request.outputs if spec.asset not in causes]
        if not causes or not outputs:
            raise

    # The remaining models must not depend on the inputs that only the omitted ones read.
    read = {name for spec in outputs for name in spec.reads or ()}
    inputs = [spec for spec in request.inputs if spec.asset in read]
    request = replace(request, outputs=outputs, inputs=inputs)
    response = decide(request)
    omitted = [OmittedOutput(f"{governed.member}/{name}", [cause]) for name, cause in causes.items()]
    return request, replace(response, left_out=[*response.left_out, *omitted])


def _is_governed(governed: GovernedAssets, name: str) -> bool:
    asset = name if has_member_prefix(name) else f"{governed.member}/{name}"
    return any(matches_pattern(pattern, asset) for pattern in governed.patterns)


def _list_unrecorded_inputs(client: RetryingClient, request: StepRequest) -> set[str]:
    """Return the inputs that have no record, except for partitioned ones and the step's own outputs."""
    names = {spec.asset for spec in request.inputs if not spec.partition}
    names -= {spec.asset for spec in request.outputs}
    preview = request.credential if request.credential.startswith(PREVIEW_PREFIX) else ""
    lookup = RelationsRequest(inputs=list(map(PartitionName, sorted(names))), realm=preview)
    return names - {recorded.asset for recorded in fetch_relations(client, lookup).inputs}


def _explain_omitted_outputs(request: StepRequest, missing: Collection[str]) -> dict[str, CodedReason]:
    """Return a cause for each reader of a missing input, and for each of their descendants."""
    causes = dict[str, CodedReason]()
    pending = sorted(missing)
    for name in pending:
        for spec in request.outputs:
            if spec.asset in causes or (spec.reads is not None and name not in spec.reads):
                continue
            pending.append(spec.asset)
            if name in missing:
                message = (
                    f"it reads {name}, which has no record. Build that input first, or in the same run. If its"
                    f" table already exists, you can instead run `comity adopt {shlex.quote(name)}`"
                )
                causes[spec.asset] = CodedReason(MISSING_INPUT, message=message)
            else:
                message = f"it depends on {name}, which can't be built in this run"
                causes[spec.asset] = CodedReason(MODEL_SKIPPED, message=message)
    return causes
