"""Names answers, pooled figures and extracts in messages, and advises how to ask a pooled query again."""

from __future__ import annotations

from typing import Final

from comity.protocol.pooling.records import ANSWER_TYPE, EXTRACT_TYPE, POOLED_TYPE, is_site_response_asset

PADDED_CONTENT_DESCRIPTIONS: Final = {
    ANSWER_TYPE: "a site response to a pooled query",
    POOLED_TYPE: "a pooled query result",
    EXTRACT_TYPE: "an extract of an offered table",
}
"""By media type: the contents whose records have 0 rows and a padded size, whatever they hold."""
PENDING_RESPONSE_HINT: Final = (
    "the requester receives the response by rerunning the query, unless it conflicts with another response"
    " that is sent first"
)


def suggest_rerunning_query(asset: str) -> str:
    """The way to a new version of an answer, or of pooled figures."""
    if is_site_response_asset(asset):
        return "While the site's offer is active, rerunning the query produces a new response"
    return "To get an updated result, rerun the query with `comity pool`"
