"""Asks the node whether an export's file would be within the limits on its rows."""

from __future__ import annotations

from comity.node.client import NodeClient, NodeError
from comity.node.client.export_prediction_client import check_rows
from comity.node.client.row_contract import RowCheckRequest
from comity.steps.lifecycle.errors import StepRefused, translate_node_error


def require_predicted_rows(client: NodeClient, request: RowCheckRequest) -> None:
    """Raise the `StepError` that the last check before an upload would cause. The node saves nothing."""
    try:
        check_rows(client, request)
    except NodeError as exc:
        raise translate_node_error(StepRefused, f"Cannot send {request.asset}", exc) from exc
