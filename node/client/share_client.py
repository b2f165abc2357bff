# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # these functions are a part of the client
"""Sends the requests about shares to the node. Each raises `NodeError` if the node refuses, or does not answer."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

import msgspec

from comity.node.client.node_client import NodeClient, _decode_response, _quote_url_part
from comity.node.client.node_errors import InvalidResponseError
from comity.node.client.share_schemas import (
    FetchRangeRequest,
    FilePartResponse,
    PartnerFile,
    ShareRequest,
    ShareState,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeHeader, parse_file_range_response

TRANSFER_WAIT_S: Final = 570.0
"""The time for a range on a slow link, or for the digest of a large file. The node notices a silent writer sooner."""


def list_shares(client: NodeClient) -> list[ShareState]:
    return client._get("/v1/shares", list[ShareState])


def update_share(client: NodeClient, request: ShareRequest) -> list[ShareState]:
    return client._post("/v1/shares", request, list[ShareState], TRANSFER_WAIT_S)


def upload_file_part(client: NodeClient, data: bytes, **query: str | int) -> bool:
    """Give the node a part of a new version's file. Returns whether it has kept the part."""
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
