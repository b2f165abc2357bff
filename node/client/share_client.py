# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # these functions extend the client
"""Sends the node the requests for managing shares and transferring shared files.

Each request raises `NodeError` if the node refuses it or does not respond.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

import msgspec

from comity.node.client.node_client import NodeClient, _decode_response, _quote_url_part
from comity.node.client.node_errors import InvalidResponseError
from comity.node.client.share_schemas import (
    FetchRangeRequest,
    FilePartResponse,
    PartitionShareRequest,
    PartnerFile,
    ServedAsset,
    ServedAssetsRequest,
    ShareRequest,
    ShareState,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeHeader, parse_file_range_response

TRANSFER_WAIT_S: Final = 570.0
"""The time allowed for transferring a byte range over a slow link, or for hashing a large file. The node detects an
unresponsive writer sooner than this.
"""


def list_shares(client: NodeClient) -> list[ShareState]:
    return client._get("/v1/shares", list[ShareState])


def list_served_assets(client: NodeClient, run: str) -> list[ServedAsset]:
    return client._post("/v1/served-assets", ServedAssetsRequest(run), list[ServedAsset])


def update_share(client: NodeClient, request: ShareRequest) -> list[ShareState]:
    return client._post("/v1/shares", request, list[ShareState], TRANSFER_WAIT_S)


def update_shared_partitions(client: NodeClient, request: PartitionShareRequest) -> list[ShareState]:
    return client._post("/v1/shared-partitions", request, list[ShareState], TRANSFER_WAIT_S)


def upload_file_part(client: NodeClient, data: bytes, **query: str | int) -> bool:
    """Upload part of a new version's file to the node for sharing, and return whether the node stored the part."""
    response = client._request_bytes("POST", f"/v1/shared-files?{urlencode(query)}", data, TRANSFER_WAIT_S)
    return _decode_response(response, FilePartResponse).kept


def list_partner_files(client: NodeClient, intent: str, asset: str) -> list[PartnerFile]:
    return client._get(
        f"/v1/steps/{_quote_url_part(intent)}/files?asset={_quote_url_part(asset)}", list[PartnerFile]
    )


def fetch_file_range(client: NodeClient, request: FetchRangeRequest) -> tuple[FileRangeHeader, memoryview]:
    response = client._request_bytes("POST", "/v1/file-ranges", msgspec.json.encode(request), TRANSFER_WAIT_S)
    try:
        return parse_file_range_response(response, request.offset)
    except DecodeError as exc:
        raise InvalidResponseError(str(exc)) from exc
