# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # these functions extend the client
"""Sends pooled query requests to the node, and decrypts sealed files of aggregates.

Each request raises `NodeError` if the node refuses it or does not respond.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.key_transport import import_crypto_module
from comity.node.client.node_client import NodeClient, _decode_response
from comity.node.client.pool_schemas import (
    CollectRequest,
    CollectResponse,
    OfferChangeRequest,
    OfferedTable,
    OfferRequest,
    OwnOffer,
    PooledQueryEntry,
    PooledQueryRequest,
    PooledResultRequest,
    PooledResultResponse,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, SEALED_FOOTER, parse_sealed_header
from comity.protocol.limits import BUNDLE_BYTES_MAX
from comity.protocol.pooling.display_tables import DisplayTable
from comity.protocol.pooling.files import AggregatesFile

TABLE_READ_WAIT_S: Final = 600.0
"""The time allowed for a site to read an offered table."""
PARTNER_WAIT_S: Final = 60.0
"""The time allowed for the node to request a site response or records from partners."""


def list_offered_tables(client: NodeClient) -> list[OfferedTable]:
    return client._get("/v1/offered-tables", list[OfferedTable])


def submit_query(client: NodeClient, request: PooledQueryRequest) -> PooledQueryEntry:
    return client._post("/v1/questions", request, PooledQueryEntry)


def fetch_site_response(client: NodeClient, request: CollectRequest) -> CollectResponse:
    return client._post("/v1/site-answers", request, CollectResponse, PARTNER_WAIT_S)


def save_pooled_result(client: NodeClient, request: PooledResultRequest) -> PooledResultResponse:
    data = client._request_bytes(
        "POST", "/v1/pooled", msgspec.json.encode(request), PARTNER_WAIT_S, 2 * BUNDLE_BYTES_MAX
    )
    return _decode_response(data, PooledResultResponse)


def offer_table(client: NodeClient, request: OfferRequest) -> OwnOffer:
    return client._post("/v1/offers", request, OwnOffer, TABLE_READ_WAIT_S)


def update_offer(client: NodeClient, request: OfferChangeRequest) -> OwnOffer:
    return client._post("/v1/offer-changes", request, OwnOffer, TABLE_READ_WAIT_S)


def list_own_offers(client: NodeClient) -> list[OwnOffer]:
    return client._get("/v1/offers", list[OwnOffer], TABLE_READ_WAIT_S)


def list_queries(client: NodeClient, limit: int, id_prefix: str = "") -> list[PooledQueryEntry]:
    return client._get(
        f"/v1/questions?limit={limit}&beginning={id_prefix}", list[PooledQueryEntry], PARTNER_WAIT_S
    )


def get_aggregates(client: NodeClient, version: str) -> DisplayTable:
    return client._get(f"/v1/figures/{version}", DisplayTable)


def decrypt_aggregates_file(file: AggregatesFile, key: bytes | None) -> AggregatesFile:
    """Decrypt a sealed file of pooled query aggregates, and verify the content against the file's digest.

    Raises:
        `DecodeError`: if the key is missing or wrong, or if the file is truncated or modified.
    """
    from cryptography.exceptions import InvalidTag

    header = parse_sealed_header(file.content).to_bytes()
    try:
        decryptor = import_crypto_module().Cobblestone256Decryptor(key or b"", header)
        plaintext = decryptor.update(file.content[len(header) : -SEALED_FOOTER.size]) + decryptor.finalize()
    except (InvalidTag, ValueError):
        raise DecodeError("the sealed file was modified, or the key does not match it") from None
    decrypted = AggregatesFile(plaintext[:-CONTENT_SALT_BYTES], plaintext[-CONTENT_SALT_BYTES:])
    if decrypted.is_sealed or decrypted.digest != file.digest:
        raise DecodeError("the sealed file's content does not match its digest")
    return decrypted
