"""Defines the records for offers and pooled queries, and the names that steps use to refer to them.

Computing a site's response and combining the responses are both governed steps. Their intents reuse the fields that
normally identify a step's code: `code.digest` contains the ID of the query. For a site's response, `code.revision` also
contains the ID of the site's offer.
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
SITE_RESPONSE_MEDIA_TYPE: Final = "application/vnd.comity.answer+json"
POOLED_RESULT_MEDIA_TYPE: Final = "application/vnd.comity.pooled+json"
OFFER_EXTRACT_MEDIA_TYPE: Final = "application/vnd.comity.offered+arrow"
"""The permitted rows of an offered table. They are recorded as discarded, and never stored."""
QUERY_OPEN_S_MAX: Final = 14 * 86_400
"""The longest time that a pooled query stays open, which allows for an approver's vacation."""
QUERY_CHARS_MAX: Final = 20_000
"""The maximum length of a pooled query's SQL, which is enough to list 2,000 codes. Every member stores each query
forever.
"""
NO_REASON: Final = "no reason is given"
"""The reason that a site gives whenever it declines to respond."""
AGGREGATES_RELEASED: Final = "figures_let_go"
"""The claim with which an approver releases the aggregates in a response that were withheld because of earlier
responses. The observation's outcome is `approved`.
"""
_ASSET: Final = re.compile(rf"[^/]+/({SITE_RESPONSES}|{POOLED})/[^/]+/([0-9a-f]{{16}})-[0-9a-f]{{16}}")


class Offer(CanonicalStruct, frozen=True):
    """A site's consent to let members query its table and pool the responses. A revocation withdraws the offer.

    The site can set its own minimum group size (`least_group`), allowed requesters (`askers`), required approval, and
    daily query limit. The policy's definition of the table has the same settings, and both apply.

    Attributes:
        terms: the digest of the table definition that the site agrees to.
        memory: the ID of the site's history of the responses that it has already sent.
        lacks: the columns that the site doesn't offer.
        forgets: whether the site's operator has agreed to restart the history that `memory` identifies.
        cut: the time of the data cut. Rows added after this time are excluded from all responses under this offer.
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
    """One `SELECT` statement that is sent to a set of sites, under one of the requester's credentials.

    Attributes:
        terms: the digest of the policy's definition of the queried table.
        fixed_sites: whether the result must account for every site in `sites`. If so, the file that proves the result
            must either include each site's response or list the site as missing. Comity 0.5 and earlier don't set this
            field, and can reuse a query for a subset of its sites.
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
    """Return the asset ID for a member's site response or pooled result for one query.

    `kind` is `SITE_RESPONSES` or `POOLED`. Each query gets its own asset, so one response never supersedes another.
    """
    return f"{member}/{kind}/{table}/{coalition.hex()[:16]}-{query_id.hex()[:16]}"


def is_site_response_asset(asset: str) -> bool:
    parts = _ASSET.fullmatch(asset)
    return parts is not None and parts[1] == SITE_RESPONSES


def belongs_to_other_coalition(asset: str, coalition: bytes) -> bool:
    """Check whether `asset` is a response or result of a pooled query from a coalition other than `coalition`."""
    parts = _ASSET.fullmatch(asset)
    return parts is not None and not coalition.hex().startswith(parts[2])


def is_pooled_query_pattern(pattern: str) -> bool:
    return AssetName.from_id(pattern).parts[0] in (SITE_RESPONSES, POOLED)


def parse_offer_id(revision: str) -> bytes | None:
    return bytes.fromhex(revision) if re.fullmatch("[0-9a-f]{64}", revision) else None
