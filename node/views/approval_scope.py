"""Tells an approver what an approval of an agent's query or an export allows, and which queries were declined."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from comity.node.client.responses import RequestFact
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.declined_approvals import collect_requested_approval_classes
from comity.node.derived_state.deliveries import summarize_export_run
from comity.node.derived_state.query_approvals import DeclinedQuery, is_agent_read, list_declined_queries
from comity.node.views import fact_formatting as words
from comity.node.views.export_facts import build_export_facts
from comity.protocol.bodies.execution import Intent
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord


def build_scope_facts(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    list_declined: Callable[[str], list[DeclinedQuery]] | None = None,
) -> list[RequestFact]:
    """Return the facts about the scope of an approval, or an empty list unless it is for an agent's read or an export.

    Only this coalition's declines are shown, and without their SQL, which the approver may not be allowed to see.

    Args:
        list_declined: a cached `list_declined_queries`, for callers that describe many intents.
    """
    if (export := summarize_export_run(core, intent)) is not None:
        return build_export_facts(export, is_for_approver=True)
    if not is_agent_read(intent.body) or not collect_requested_approval_classes(core, intent):
        return []
    list_declined = list_declined or partial(list_declined_queries, core)
    lines_by_extract: list[tuple[str, list[str]]] = []
    for group in intent.body.classes:
        others = (query for query in list_declined(group.asset) if query.intent.id != intent.id)
        lines_by_extract.append((group.asset, [_describe_decline(query, intent.body) for query in others]))
    facts = {
        "An approval covers": _describe_scope(core, intent.body),
        "Earlier declines": words.merge_asset_lines(lines_by_extract),
    }
    return words.to_api_facts(facts)


def _describe_scope(core: CoalitionCore, intent: Intent) -> list[str]:
    tables = words.format_assets(group.asset for group in intent.classes)
    is_signed = any(core.record_set.list_by_subject(group.source) for group in intent.classes if group.source)
    return [
        f"Only this SQL on these versions of {tables}, because someone has signed it as its reviewer or author."
        if is_signed
        else f"Any query by this agent on these versions of {tables}, not only this SQL. Declined SQL stays"
        " blocked, but a reworded query can return the same rows.",
        "Saving the results as a table with `make`, if the agent's credential allows it to write one.",
    ]


def _describe_decline(query: DeclinedQuery, intent: Intent) -> str:
    decline = query.decline
    declined = query.intent
    sql = "the same SQL" if declined.body.code.digest == intent.code.digest else "another query"
    return (
        f"{words.format_subject(decline['by'])} declined {sql} by {words.format_subject(declined.body.requester)}"
        f" at {format_utc_timestamp(decline['at'])} (intent {declined.id.hex()[:12]}):"
        f" {words.mark_name(decline['reason'])}"
    )
