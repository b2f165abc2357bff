"""Publishes and fetches recipients, and reports and fetches the attempts to send an export or an erasure notice."""
# ruff: noqa: SLF001  # a subclass would lose the retry behavior of a step's client
# pyright: reportPrivateUsage=false

from __future__ import annotations

from urllib.parse import urlencode

from comity.node.client.erasure_schemas import (
    DeliveredNotice,
    DeliveredNoticesResponse,
    ErasureKeysResponse,
    ErasureListRequest,
    ErasureListResponse,
    ErasureRecipientRequest,
    NoticeFileRequest,
    NoticeFileResponse,
)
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


def fetch_erasure_keys(client: NodeClient, request: ErasureListRequest) -> ErasureKeysResponse:
    """Fetch the keys with which to hash a recipient's list of erasures, and the formats of its IDs."""
    return client._post("/v1/erasure-keys", request, ErasureKeysResponse)


def report_erasure_list(client: NodeClient, request: ErasureListRequest) -> ErasureListResponse:
    return client._post("/v1/erasure-lists", request, ErasureListResponse)


def check_notice(client: NodeClient, request: NoticeFileRequest) -> str:
    """Get the last check before an erasure notice is uploaded, and return the ID of its record."""
    return client._post("/v1/notice-checks", request, NoticeFileResponse).record


def confirm_notice(client: NodeClient, request: NoticeFileRequest) -> str:
    """Report that an erasure notice was uploaded, and return the ID of the delivery's record."""
    return client._post("/v1/notice-deliveries", request, NoticeFileResponse).record


def fetch_delivered_notices(client: NodeClient) -> list[DeliveredNotice]:
    """Fetch the confirmed erasure notices. This needs the `reader` or `operator` role."""
    return _decode_response(
        client._request_bytes("GET", "/v1/erasure-notices", None), DeliveredNoticesResponse
    ).notices


def record_told_by_hand(client: NodeClient, recipient: str) -> None:
    """State that someone has told a recipient what no notice can. This needs the `operator` role."""
    client._post("/v1/erasures-told", ErasureRecipientRequest(recipient), ErasureRecipientRequest)
