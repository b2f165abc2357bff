"""Fetches the list of versions that left the organization."""
# ruff: noqa: SLF001  # a subclass would lose the retry behavior of a step's client
# pyright: reportPrivateUsage=false

from __future__ import annotations

from typing import Final

from comity.node.client.node_client import NodeClient, _decode_response
from comity.node.client.transfer_schemas import TransfersResponse

TRANSFERS_BYTES_MAX: Final = 512 * 1_048_576
"""The maximum size of the response, which fits millions of deliveries."""
TRANSFERS_WAIT_S: Final = 600.0
"""The additional time for the first request after the node starts, which reads all of its records."""


def fetch_transfers(client: NodeClient) -> TransfersResponse:
    """Fetch everything that left the organization. This needs the `reader` or `operator` role."""
    response = client._request_bytes(
        "GET", "/v1/transfers", None, TRANSFERS_WAIT_S, bytes_max=TRANSFERS_BYTES_MAX
    )
    return _decode_response(response, TransfersResponse)
