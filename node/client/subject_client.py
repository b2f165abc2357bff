"""Client functions for data subject indexes, which list the people that an asset version contains decisions about.

The functions upload an index to the node and list the versions that have an index. This module also has a function that
fetches the keys and filter lists that are needed to apply a permit's obligations, and functions that list and confirm
the loss of entries from opt-out lists. All functions work with any node client.
"""
# ruff: noqa: SLF001  # a subclass would lose the retry behavior of a step's client
# pyright: reportPrivateUsage=false

from __future__ import annotations

import hashlib
import secrets
import urllib.parse
from collections.abc import Iterator
from typing import Final

import msgspec

from comity.libraries.data_subjects.subject_index import SubjectSet, build_subject_index
from comity.node.client.list_loss_schemas import ListConfirmationRequest, ListExemption, ListLoss
from comity.node.client.node_client import NodeClient, _decode_response
from comity.node.client.permit_values import VALUES_BYTES_MAX, PermitValues, PermitValuesRequest
from comity.node.client.person_index_schemas import PersonIndexRequest, PersonIndexResponse, UploadedColumn
from comity.node.client.subject_index_schemas import (
    IndexedPage,
    IndexedVersion,
    IndexKeyRequest,
    IndexKeyResponse,
    IndexPartRequest,
    IndexPartResponse,
)

CHUNK_BYTES: Final = 2 * 1_048_576
"""The number of index bytes to send in one request. After base64 encoding, they are still within the node's request
limit.
"""


def upload_subject_index(
    client: NodeClient, start: str, partition: str, subjects: SubjectSet, *, salted: bool = False
) -> str:
    """Build a version's data subject index, upload it to the node, and return its digest.

    Raises:
        NodeError: if the node doesn't store the index.
    """
    response = client._post("/v1/subject-keys", IndexKeyRequest(start, partition), IndexKeyResponse)
    index = build_subject_index(
        subjects, response.salt, bytes.fromhex(response.key), secrets.token_hex(16) if salted else ""
    )
    digest = hashlib.sha256(index).hexdigest()
    for offset in range(0, len(index), CHUNK_BYTES):
        part = IndexPartRequest(start, digest, len(index), offset, index[offset : offset + CHUNK_BYTES])
        # The node already has the index of a list that hasn't changed.
        if client._post("/v1/subject-indexes", part, IndexPartResponse).complete:
            break
    return digest


def upload_person_index(
    client: NodeClient, actuation: str, rows: int, columns: list[UploadedColumn], hashes: bytes
) -> None:
    """Upload the hashed IDs of the people in a recorded version.

    Raises:
        NodeError: if the node doesn't index the version.
    """
    for offset in range(0, len(hashes) or 1, CHUNK_BYTES):
        part = PersonIndexRequest(actuation, rows, columns, offset, hashes[offset : offset + CHUNK_BYTES])
        client._post("/v1/person-indexes", part, PersonIndexResponse)


def fetch_list_losses(client: NodeClient) -> list[ListLoss]:
    """Fetch the opt-out lists that have lost entries without an operator's confirmation."""
    return _decode_response(client._request_bytes("GET", "/v1/list-losses", None), list[ListLoss])


def confirm_list_loss(client: NodeClient, request: ListConfirmationRequest) -> ListLoss:
    """Confirm that entries were removed from an opt-out list intentionally, and return the confirmed loss."""
    return client._post("/v1/list-confirmations", request, ListLoss)


def exempt_export(client: NodeClient, request: ListExemption) -> ListExemption:
    """Confirm that an export is meant to be sent without being filtered with a list."""
    return client._post("/v1/list-exemptions", request, ListExemption)


def fetch_permit_values(client: NodeClient, intent: str) -> PermitValues:
    """Fetch the keys and filter lists that a permit's obligations refer to.

    Raises:
        NodeError: if the node is missing any of them.
    """
    request = msgspec.json.encode(PermitValuesRequest(intent))
    return _decode_response(
        client._request_bytes("POST", "/v1/values", request, bytes_max=VALUES_BYTES_MAX), PermitValues
    )


def iter_indexed_versions(client: NodeClient, asset: str = "") -> Iterator[IndexedVersion]:
    """Yield this organization's versions that have a data subject index, for one asset or for all assets."""
    after = 0
    while True:
        query = urllib.parse.urlencode({"asset": asset, "after": after}, errors="replace")
        page = client._get(f"/v1/indexed-versions?{query}", IndexedPage)
        yield from page["versions"]
        if not (after := page["next"]):
            return
