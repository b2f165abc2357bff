"""Asks the node what it would decide on a run of `comity export`."""
# ruff: noqa: SLF001  # a subclass would lose the retry behavior of a step's client
# pyright: reportPrivateUsage=false

from __future__ import annotations

from comity.node.client.node_client import NodeClient
from comity.node.client.row_contract import RowCheckRequest, RowCheckResponse
from comity.node.client.step_schemas import StepRequest, StepResponse


def predict_export(client: NodeClient, request: StepRequest) -> StepResponse:
    """Return the predicted response, which has no intent or permit, or raise the error that the run would get."""
    return client._post("/v1/export-predictions", request, StepResponse)


def check_rows(client: NodeClient, request: RowCheckRequest) -> RowCheckResponse:
    """Raise the error that a file would get for being empty, too small, or much smaller than the last delivery."""
    return client._post("/v1/row-checks", request, RowCheckResponse)
