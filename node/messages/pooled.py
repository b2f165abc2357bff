"""Message text for pooled queries.

This includes the display names of site responses, results, and extracts, as well as advice on rerunning a query.
"""

from __future__ import annotations

from typing import Final

from comity.protocol.pooling.records import (
    OFFER_EXTRACT_MEDIA_TYPE,
    POOLED_RESULT_MEDIA_TYPE,
    SITE_RESPONSE_MEDIA_TYPE,
    is_site_response_asset,
)

PADDED_CONTENT_DESCRIPTIONS: Final = {
    SITE_RESPONSE_MEDIA_TYPE: "a site response to a pooled query",
    POOLED_RESULT_MEDIA_TYPE: "a pooled query result",
    OFFER_EXTRACT_MEDIA_TYPE: "an extract of an offered table",
}
"""Descriptions, by media type, of the content whose records always report 0 rows and a padded size."""
PENDING_RESPONSE_HINT: Final = (
    "the requester receives the response by rerunning the query, unless it conflicts with another response"
    " that is sent first"
)


def suggest_rerunning_query(asset: str) -> str:
    """Return advice on how to get a new version of a site response or a pooled query result."""
    if is_site_response_asset(asset):
        return "While the site's offer is active, rerunning the query produces a new response"
    return "To get an updated result, rerun the query with `comity pool`"
