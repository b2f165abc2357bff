"""Sends the result of a Dagster asset check or a dbt test to the node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from comity.node.client import CheckRequest, NodeClient, NodeError
from comity.node.client.verification_withdrawals import format_withdraw_command
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.lifecycle.errors import build_node_access_error

CHECK_NAME_MAX: Final = 255
"""The maximum length of a check's name in a record, in characters."""


def send_check_result(client: NodeClient, request: CheckRequest, warn: Callable[[str], None]) -> None:
    """Have the node record a check result. If it can't, raise `StepError` only if the check failed."""
    try:
        response = client.record_check(replace(request, check=request.check[:CHECK_NAME_MAX]))
    except NodeError as exc:
        if not request.passed:
            what = f"Cannot record that check {request.check} failed for {request.asset}"
            raise build_node_access_error(what, exc) from exc
        # The run can continue, because a passed check doesn't block anything.
        warn(f"Comity: Could not record that check {request.check} passed: {exc}")
        return
    for failure in response.remaining_failures:
        warn(
            f"Comity: Check {request.check} passed, but its earlier failure still blocks"
            f" {unescape_asset_names(request.asset)}. The node can't withdraw that failure, because it was signed with"
            f" a different node key. To withdraw it, run: {format_withdraw_command(failure)}"
        )
