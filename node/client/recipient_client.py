"""Publishes and fetches recipients, and reports and fetches the attempts to send an export."""
# ruff: noqa: SLF001  # a subclass would lose the retry behavior of a step's client
# pyright: reportPrivateUsage=false

from __future__ import annotations

from urllib.parse import urlencode

from comity.node.client.node_client import NodeClient, _decode_response
from comity.node.client.recipient_schemas import (
    Attempt,
    AttemptFailureRequest,
    AttemptsResponse,
    RecipientsRequest,
    RecipientsResponse,
)


def publish_recipients(client: NodeClient, request: RecipientsRequest) -> RecipientsResponse:
    """Replace the node's recipients. This needs the `operator` role."""
    return client._post("/v1/recipients", request, RecipientsResponse)


def fetch_recipients(client: NodeClient) -> RecipientsResponse:
    """Fetch all recipients and the state of each feed. This needs the `reader` or `operator` role."""
    return _decode_response(client._request_bytes("GET", "/v1/recipients", None), RecipientsResponse)


def fetch_job_recipients(client: NodeClient) -> RecipientsResponse:
    """Fetch the recipients that an export job may serve, with only the feeds in its scope."""
    return _decode_response(client._request_bytes("GET", "/v1/feeds", None), RecipientsResponse)


def fetch_attempts(client: NodeClient, asset: str, since: int = 0) -> list[Attempt]:
    """Fetch the attempts to send an export in a job's scope, oldest first."""
    path = f"/v1/attempts?{urlencode({'asset': asset, 'since': since})}"
    return _decode_response(client._request_bytes("GET", path, None), AttemptsResponse).attempts


def report_attempt_failure(client: NodeClient, request: AttemptFailureRequest) -> Attempt:
    """Report that an export job didn't deliver a file. A repeated report changes nothing."""
    return client._post("/v1/attempt-failures", request, Attempt)
