"""Defines what a node stores about its partners' shares. `node/api/partner_terms.py` keeps it up to date."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from comity.protocol.exchange.frames import ShareTerms


@dataclass(frozen=True, slots=True)
class PartnerListing:
    """The sharing terms of every asset that one partner node has ever listed as shared."""

    revision: bytes | None = None
    terms: list[ShareTerms] = field(default_factory=list[ShareTerms])
    restores: int = 0
    """How many times this node had been restored when the listing arrived. A later restore makes the listing stale."""


@dataclass(frozen=True, slots=True)
class PartnerShares:
    """The lists of shared assets that this node has received from the partner nodes in one coalition."""

    by_node: dict[str, PartnerListing] = field(default_factory=dict[str, PartnerListing])
    was_damaged: bool = False
    """Whether the file was once unreadable, in which case a missing listing may have been lost."""


def index_share_terms(coalitions: Iterable[PartnerShares]) -> dict[str, ShareTerms]:
    """Return partners' sharing terms, keyed by asset. If an asset is listed more than once, an active share wins."""
    listings = (listing for shares in coalitions for listing in shares.by_node.values())
    listed = (terms for listing in listings for terms in listing.terms)
    return {terms.asset: terms for terms in sorted(listed, key=lambda terms: terms.is_shared)}
