"""Offers and questions, and the names by which the records of steps refer to them.

The intent of an answer, and that of a pooled result, has the id of the question as the digest of its code. An answer's
intent also has, as the revision of its code, the id of the offer.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec

from comity.protocol.limits import COLUMNS_MAX, MEMBERS_MAX
from comity.protocol.pooling.terms import DailyLimit, MinGroupSize, Name, TableTerms
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.identifiers import (
    ClassName,
    Code,
    Digest,
    MemberId,
    Salt,
    ShortText,
    Timestamp,
    sha256,
)
from comity.protocol.serialization.name_escaping import AssetName

ORCHESTRATOR: Final = "comity-pool"
SITE_RESPONSES: Final = "_answers"
POOLED: Final = "_pooled"
ANSWER_TYPE: Final = "application/vnd.comity.answer+json"
POOLED_TYPE: Final = "application/vnd.comity.pooled+json"
EXTRACT_TYPE: Final = "application/vnd.comity.offered+arrow"
"""The permitted rows of an offered table. They are recorded as discarded, and never stored."""
QUERY_OPEN_S_MAX: Final = 14 * 86_400
"""A question stays open so long: an officer's holiday."""
QUERY_CHARS_MAX: Final = 20_000
"""SQL with a list of two thousand codes. Every member keeps each question for ever."""
NO_REASON: Final = "no reason is given"
"""The reason in each decline of an answer."""
AGGREGATES_RELEASED: Final = "figures_let_go"
"""The claim about an answer by which an officer lets the figures go that earlier answers hold back (`approved`)."""
_ASSET: Final = re.compile(rf"[^/]+/({SITE_RESPONSES}|{POOLED})/[^/]+/([0-9a-f]{{16}})-[0-9a-f]{{16}}")


class Offer(CanonicalStruct, frozen=True):
    """A site's consent that members ask about its table, and pool the answers. A revocation withdraws it.

    `terms` is the digest of the terms that the site agrees to. `least_group`, `askers`, `approval` and
    `questions_per_day` hold beside those of the terms. `lacks` are the columns that the site does not offer. `memory`
    names the site's memory of earlier answers. With `forgets`, its operator accepts the loss of the memory before.
    `cut` is the time of a data cut: rows that the table has got since then are in no answer under this offer.
    """

    salt: Salt
    table: Code
    terms: Digest
    not_after: Timestamp
    least_group: MinGroupSize
    questions_per_day: DailyLimit
    memory: Digest
    askers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    approval: ClassName | None = None
    lacks: Annotated[tuple[Name, ...], msgspec.Meta(max_length=COLUMNS_MAX)] = ()
    forgets: bool = False
    cut: Timestamp = 0
    critical: tuple[ShortText, ...] = ()


class PooledQuery(CanonicalStruct, frozen=True):
    """One `SELECT` for some sites, under a credential of the asker. `terms` is the digest of the table's terms.

    With `fixed_sites`, a proof must include each of `sites` or list it as missing. Releases up to 0.5 did not set the
    field, and reused a question for a subset of its sites.
    """

    salt: Salt
    table: Code
    terms: Digest
    sql: Annotated[str, msgspec.Meta(min_length=1, max_length=QUERY_CHARS_MAX)]
    purpose: Code
    credential: Digest
    sites: Annotated[tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    not_after: Timestamp
    fixed_sites: bool = False
    critical: tuple[ShortText, ...] = ()


def compute_terms_digest(terms: TableTerms) -> bytes:
    return sha256(encode(terms))


def build_query_asset_id(member: str, kind: str, table: str, coalition: bytes, query_id: bytes) -> str:
    """The id of a member's `ANSWERS` or `POOLED` figures for one question. So one answer never outdates another."""
    return f"{member}/{kind}/{table}/{coalition.hex()[:16]}-{query_id.hex()[:16]}"


def is_site_response_asset(asset: str) -> bool:
    parts = _ASSET.fullmatch(asset)
    return parts is not None and parts[1] == SITE_RESPONSES


def belongs_to_other_coalition(asset: str, coalition: bytes) -> bool:
    """Whether an asset belongs to a question of another coalition."""
    parts = _ASSET.fullmatch(asset)
    return parts is not None and not coalition.hex().startswith(parts[2])


def is_pooled_query_pattern(pattern: str) -> bool:
    return AssetName.from_id(pattern).parts[0] in (SITE_RESPONSES, POOLED)


def parse_offer_id(revision: str) -> bytes | None:
    return bytes.fromhex(revision) if re.fullmatch("[0-9a-f]{64}", revision) else None
