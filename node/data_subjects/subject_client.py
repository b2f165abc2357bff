"""Sends a version's index of subjects to the node, lists indexed versions, and fetches a permit's keys and lists.

These requests work with any client of a node.
"""
# ruff: noqa: SLF001  # a subclass would lose the patience of the client that a step has
# pyright: reportPrivateUsage=false

from __future__ import annotations

import hashlib
import secrets
import urllib.parse
from collections.abc import Iterator
from typing import Final

import msgspec

from comity.node.client.node_client import NodeClient, _decode_response
from comity.node.client.permit_values import VALUES_BYTES_MAX, PermitValues, PermitValuesRequest
from comity.node.client.subject_index_schemas import (
    IndexedPage,
    IndexedVersion,
    IndexKeyRequest,
    IndexKeyResponse,
    IndexPartRequest,
    IndexPartResponse,
)
from comity.node.data_subjects.subject_index import SubjectSet, build_subject_index

CHUNK_BYTES: Final = 2 * 1_048_576
"""Bytes of an index in one request. In base64 they are less than the node takes."""


def upload_subject_index(
    client: NodeClient, start: str, partition: str, subjects: SubjectSet, *, salted: bool = False
) -> str:
    """Make the index of a version, and have the node keep it. Returns its digest.

    Raises:
        NodeError: the node does not keep it.
    """
    response = client._post("/v1/subject-keys", IndexKeyRequest(start, partition), IndexKeyResponse)
    index = build_subject_index(
        subjects, response.salt, bytes.fromhex(response.key), secrets.token_hex(16) * salted
    )
    digest = hashlib.sha256(index).hexdigest()
    for offset in range(0, len(index), CHUNK_BYTES):
        part = IndexPartRequest(start, digest, len(index), offset, index[offset : offset + CHUNK_BYTES])
        client._post("/v1/subject-indexes", part, IndexPartResponse)
    return digest


def fetch_permit_values(client: NodeClient, intent: str) -> PermitValues:
    """The keys and lists that the obligations of a permit name.

    Raises:
        NodeError: the node lacks one.
    """
    request = msgspec.json.encode(PermitValuesRequest(intent))
    return _decode_response(
        client._request_bytes("POST", "/v1/values", request, bytes_max=VALUES_BYTES_MAX), PermitValues
    )


def iter_indexed_versions(client: NodeClient, asset: str = "") -> Iterator[IndexedVersion]:
    """The versions of this organization that have an index of subjects, of one asset or of all."""
    after = 0
    while True:
        query = urllib.parse.urlencode({"asset": asset, "after": after}, errors="replace")
        page = client._get(f"/v1/indexed-versions?{query}", IndexedPage)
        yield from page["versions"]
        if not (after := page["next"]):
            return
