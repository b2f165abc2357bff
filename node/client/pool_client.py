# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # these functions are a part of the client
"""Sends the requests of pooled queries to the node, and decrypts a sealed file of figures.

Each request raises `NodeError` if the node refuses, or does not answer.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.key_transport import ciphers
from comity.node.client.node_client import NodeClient, _decoded
from comity.node.client.pool_schemas import (
    CollectForm,
    OfferChange,
    OfferedTable,
    OfferForm,
    OwnOffer,
    PooledAnswer,
    PooledForm,
    QuestionEntry,
    QuestionForm,
    SiteAnswer,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, ENDING, heading_in
from comity.protocol.limits import BUNDLE_BYTES_MAX
from comity.protocol.pooling.display_tables import FigureTable
from comity.protocol.pooling.files import FiguresFile

READ_S: Final = 600.0
"""The time in which a site reads an offered table."""
PARTNERS_S: Final = 60.0
"""The time in which the node asks partners for an answer or for records."""


def offered_tables(client: NodeClient) -> list[OfferedTable]:
    return client._get("/v1/offered-tables", list[OfferedTable])


def ask(client: NodeClient, form: QuestionForm) -> QuestionEntry:
    return client._post("/v1/questions", form, QuestionEntry)


def collect(client: NodeClient, form: CollectForm) -> SiteAnswer:
    return client._post("/v1/site-answers", form, SiteAnswer, PARTNERS_S)


def keep_pooled(client: NodeClient, form: PooledForm) -> PooledAnswer:
    data = client._exchange("POST", "/v1/pooled", msgspec.json.encode(form), PARTNERS_S, 2 * BUNDLE_BYTES_MAX)
    return _decoded(data, PooledAnswer)


def offer(client: NodeClient, form: OfferForm) -> OwnOffer:
    return client._post("/v1/offers", form, OwnOffer, READ_S)


def change_offer(client: NodeClient, form: OfferChange) -> OwnOffer:
    return client._post("/v1/offer-changes", form, OwnOffer, READ_S)


def own_offers(client: NodeClient) -> list[OwnOffer]:
    return client._get("/v1/offers", list[OwnOffer], READ_S)


def questions(client: NodeClient, limit: int, beginning: str = "") -> list[QuestionEntry]:
    return client._get(f"/v1/questions?limit={limit}&beginning={beginning}", list[QuestionEntry], PARTNERS_S)


def figures(client: NodeClient, version: str) -> FigureTable:
    return client._get(f"/v1/figures/{version}", FigureTable)


def unsealed(file: FiguresFile, key: bytes | None) -> FiguresFile:
    """A sealed file in clear.

    Raises:
        DecodeError: there is no key, or the file is cut or changed.
    """
    from cryptography.exceptions import InvalidTag

    heading = heading_in(file.content).written()
    try:
        decryptor = ciphers().Cobblestone256Decryptor(key or b"", heading)
        plain = decryptor.update(file.content[len(heading) : -ENDING.size]) + decryptor.finalize()
    except (InvalidTag, ValueError):
        raise DecodeError("the sealed file was modified, or the key does not match it") from None
    opened = FiguresFile(plain[:-CONTENT_SALT_BYTES], plain[-CONTENT_SALT_BYTES:])
    if opened.is_sealed or opened.digest != file.digest:
        raise DecodeError("the sealed file's content does not match its digest")
    return opened
