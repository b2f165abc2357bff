"""Lists pooled queries and the versions that they produced, and explains why a site declines a query.

These functions run in the node's worker thread.

Spec: docs/spec/pooling.md section 3.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.state_machines.pooling import (
    PooledQueryRecord,
    explain_why_inactive,
    get_current_pool_tables,
    get_latest_offers,
)
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.results import VersionRecord, iter_versions_from_head
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.pooling.records import (
    POOLED,
    QUERY_OPEN_S_MAX,
    SITE_RESPONSES,
    PooledQuery,
    build_query_asset_id,
)
from comity.protocol.serialization.identifiers import PRODUCTION


def iter_pooled_queries(
    core: CoalitionCore, *, since: int = 0, requester: str | None = None
) -> Iterator[PooledQueryRecord]:
    """Yield the records of a coalition's pooled queries, newest first."""
    before = core.clock.now() + VOTE_REQUEST_AHEAD_S + 1, b""
    while page := core.store.find_by_kind(
        "question", coalition=core.coalition, member=requester, since=since, before=before
    ):
        before = page[-1].header.at, page[-1].id
        yield from core.record_set.get_all((record.id for record in page), PooledQuery)


def get_own_query_asset_id(core: CoalitionCore, question: PooledQueryRecord, kind: str) -> str:
    """Return the ID of the asset in which this organization stores its output for a pooled query.

    `kind` selects the output: `SITE_RESPONSES` for the organization's own response as a site, or `POOLED` for the
    combined result of all sites.
    """
    return build_query_asset_id(core.identity.member, kind, question.body.table, core.coalition, question.id)


def iter_own_query_versions(
    core: CoalitionCore, question: PooledQueryRecord, kind: str = SITE_RESPONSES
) -> Iterator[VersionRecord]:
    """Yield the versions of this organization's output for a pooled query, newest first.

    `kind` selects the output: either the organization's own response as a site, or the combined result of all sites.
    """
    for head in core.store.list_heads(
        get_own_query_asset_id(core, question, kind), "", coalition=core.coalition
    ):
        yield from iter_versions_from_head(core, head)


def explain_query_declined(core: CoalitionCore, question: PooledQueryRecord) -> str:
    """Explain why this organization doesn't respond to a pooled query, or return an empty string if it does.

    The reason reveals nothing private, because every member could derive it.
    """
    body = question.body
    now = core.clock.now()
    if core.identity.member not in body.sites:
        return "the query is addressed to other sites"
    offer = get_latest_offers(core.record_set, body.table).get(core.identity.member)
    if offer is None:
        return f"the site does not offer {body.table}"
    if reason := explain_query_invalid(core, question):
        return reason
    if reason := explain_why_inactive(core.record_set, offer, now):
        return f"{reason}, so the site must offer the table again"
    if offer.body.askers and question.member not in offer.body.askers:
        return f"the site's offer does not allow queries from {question.member}"
    return ""


def explain_query_invalid(core: CoalitionCore, question: PooledQueryRecord) -> str:
    """Explain why a pooled query is invalid at every site, or return an empty string if it is valid."""
    body = question.body
    now = core.clock.now()
    if reason := explain_why_inactive(core.record_set, question, now):
        return reason
    if question.header.at > now + VOTE_REQUEST_AHEAD_S:
        return "the query's timestamp is in the future; check the clocks on both nodes"
    if body.not_after > question.header.at + QUERY_OPEN_S_MAX:
        return "the query's expiration time is too far in the future"
    allowed_requesters = get_current_pool_tables(core.record_set)[body.table].askers
    if allowed_requesters and question.member not in allowed_requesters:
        return (
            f"the table definition of {body.table} allows queries only from {', '.join(allowed_requesters)}"
        )
    return _explain_credential_problem(core, question)


def _explain_credential_problem(core: CoalitionCore, question: PooledQueryRecord) -> str:
    """Explain why the requester's credential doesn't allow the step that pools a query's responses.

    Returns an empty string if the credential allows that step.
    """
    body = question.body
    governance = require_governance(core)
    links = {link.id: link for link in get_credential_chain(body.credential, core.record_set)}
    chain = verify_credential_chain(
        body.credential, links, governance.epoch, governance.taxonomy, core.clock.now()
    )
    if not isinstance(chain, CredentialChain):
        return convert_cause_to_reason(chain.cause).describe()
    if chain.links[0].member != question.member:
        return "the query uses another member's credential"
    if chain.subject_credential.subject_kind != "automation":
        return "a query must use an automation credential, not the credential of a person or agent"
    if any(get_revocation_status(core, link) for link in chain.links):
        return "the requester's credential is revoked or suspended"
    pooled = build_query_asset_id(question.member, POOLED, body.table, core.coalition, question.id)
    scope_problem = check_credential_scope(chain, "materialize", pooled, PRODUCTION, body.purpose)
    return convert_cause_to_reason(scope_problem.cause).describe() if scope_problem is not None else ""
