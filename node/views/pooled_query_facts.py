"""Describes a pooled query as labeled facts, for the person who reviews its result.

This code runs on the node's worker thread.
"""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.views import fact_formatting as words
from comity.protocol.bodies.execution import Intent
from comity.protocol.pooling.records import (
    POOLED,
    SITE_RESPONSES,
    Offer,
    PooledQuery,
    build_query_asset_id,
    parse_offer_id,
)
from comity.protocol.serialization.verified import VerifiedRecord


def describe_pooled_query(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> dict[str, list[str]]:
    """Describe an intent's pooled query to an approver, as a mapping from headings to lines of text.

    The result is empty unless the intent writes a site's response to the query, or the query's combined result.
    """
    code = intent.body.code
    core = core.coalitions.find_core_with_record(code.digest, core)
    question = core.record_set.get(code.digest, PooledQuery)
    if question is None:
        return {}
    body = question.body
    assets = {
        build_query_asset_id(intent.member, kind, body.table, core.coalition, question.id)
        for kind in (SITE_RESPONSES, POOLED)
    }
    if assets.isdisjoint(group.asset for group in intent.body.classes):
        return {}
    lines = body.sql.strip().replace("\r\n", "\n").split("\n")
    return {
        "Question": [
            f"{question.member} is querying {words.mark_name(body.table)} at {words.join_items(body.sites)}."
        ],
        # A fact with more lines would be truncated.
        "SQL": list(map(words.mark_name, lines if len(lines) <= words.LINES_MAX else [body.sql])),
        "Minimum group size": [
            f"An aggregate is sent only if it is based on at least {offer.body.least_group:,} people."
            for offer in core.record_set.get_all([parse_offer_id(code.revision)], Offer)
        ],
    }
