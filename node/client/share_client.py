# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # these functions are a part of the client
"""Sends the requests about shares to the node. Each raises `NodeError` if the node refuses, or does not answer."""

from __future__ import annotations

from typing import Final
from urllib.parse import urlencode

import msgspec

from comity.node.client.node_client import NodeClient, _decoded, _quoted
from comity.node.client.node_errors import InvalidResponseError
from comity.node.client.share_schemas import (
    FetchRangeRequest,
    FilePartResponse,
    PartnerFile,
    ShareRequest,
    ShareState,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeHeader, split_answer

RANGE_S: Final = 570.0
"""The time for a range on a slow link, or for the digest of a large file. The node notices a silent writer sooner."""


def shares(client: NodeClient) -> list[ShareState]:
    return client._get("/v1/shares", list[ShareState])


def change_share(client: NodeClient, form: ShareRequest) -> list[ShareState]:
    return client._post("/v1/shares", form, list[ShareState], RANGE_S)


def send_part(client: NodeClient, data: bytes, **query: str | int) -> bool:
    """Give the node a part of a new version's file. Returns whether it has kept the part."""
    answer = client._exchange("POST", f"/v1/shared-files?{urlencode(query)}", data, RANGE_S)
    return _decoded(answer, FilePartResponse).kept


def partner_files(client: NodeClient, intent: str, asset: str) -> list[PartnerFile]:
    return client._get(f"/v1/steps/{_quoted(intent)}/files?asset={_quoted(asset)}", list[PartnerFile])


def fetch(client: NodeClient, form: FetchRangeRequest) -> tuple[FileRangeHeader, memoryview]:
    answer = client._exchange("POST", "/v1/file-ranges", msgspec.json.encode(form), RANGE_S)
    try:
        return split_answer(answer, form.offset)
    except DecodeError as exc:
        raise InvalidResponseError(str(exc)) from exc
