"""Lists the questions of pooled queries and their versions, and says why a site declines one. Functions of the core.

Spec: docs/spec/pooling.md section 3.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.attestation.authority.credentials import CredentialChain, bound_problem, read_chain
from comity.attestation.state_machines.pooling import QuestionRecord, offers_of, tables_in_force, why_ended
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.results import VersionRecord, versions_in
from comity.node.derived_state.revocations import state_of
from comity.node.messages.coded_reasons import cause_form
from comity.protocol.limits import ASK_AHEAD_S
from comity.protocol.pooling.records import ANSWERS, POOLED, QUESTION_S_MAX, PooledQuery, asset_of
from comity.protocol.serialization.identifiers import PRODUCTION


def questions(core: CoalitionCore, *, since: int = 0, asker: str | None = None) -> Iterator[QuestionRecord]:
    """The questions of a coalition, the newest first."""
    before = core.clock.now() + ASK_AHEAD_S + 1, b""
    while page := core.store.of_kind(
        "question", coalition=core.coalition, member=asker, since=since, before=before
    ):
        before = page[-1].header.at, page[-1].id
        yield from core.holdings.get_all((record.id for record in page), PooledQuery)


def own_asset(core: CoalitionCore, question: QuestionRecord, kind: str) -> str:
    """The id of this organization's answer (`ANSWERS`), or of its pooled figures (`POOLED`)."""
    return asset_of(core.identity.member, kind, question.body.table, core.coalition, question.id)


def own_versions(
    core: CoalitionCore, question: QuestionRecord, kind: str = ANSWERS
) -> Iterator[VersionRecord]:
    """The versions of `own_asset`, the newest first."""
    for head in core.store.heads(own_asset(core, question, kind), "", coalition=core.coalition):
        yield from versions_in(core, head)


def why_not_taken(core: CoalitionCore, question: QuestionRecord) -> str:
    """Why this organization does not answer a question; empty if it does. Every member could derive the reason."""
    body, now = question.body, core.clock.now()
    if core.identity.member not in body.sites:
        return "the query is addressed to other sites"
    offer = offers_of(core.holdings, body.table).get(core.identity.member)
    if offer is None:
        return f"the site does not offer {body.table}"
    if reason := why_not_asked(core, question):
        return reason
    if reason := why_ended(core.holdings, offer, now):
        return f"{reason}, so the site must offer the table again"
    if offer.body.askers and question.member not in offer.body.askers:
        return f"the site's offer does not allow queries from {question.member}"
    return ""


def why_not_asked(core: CoalitionCore, question: QuestionRecord) -> str:
    """Why a question counts at no site; empty if it counts."""
    body, now = question.body, core.clock.now()
    if reason := why_ended(core.holdings, question, now):
        return reason
    if question.header.at > now + ASK_AHEAD_S:
        return "the query's timestamp is in the future; check the clocks on both nodes"
    if body.not_after > question.header.at + QUESTION_S_MAX:
        return "the query's expiration time is too far in the future"
    askers = tables_in_force(core.holdings)[body.table].askers
    if askers and question.member not in askers:
        return f"the table definition of {body.table} allows queries only from {', '.join(askers)}"
    return _credential_problem(core, question)


def _credential_problem(core: CoalitionCore, question: QuestionRecord) -> str:
    """The asker's credential has to allow the step that pools the answers."""
    body, governance = question.body, governance_in(core)
    links = {link.id: link for link in chain_of(body.credential, core.holdings)}
    chain = read_chain(body.credential, links, governance.epoch, governance.taxonomy, core.clock.now())
    if not isinstance(chain, CredentialChain):
        return cause_form(chain.cause).in_words()
    if chain.links[0].member != question.member:
        return "the query uses another member's credential"
    if chain.own.subject_kind != "automation":
        return "a query must use an automation credential, not the credential of a person or agent"
    if any(state_of(core, link) for link in chain.links):
        return "the requester's credential is revoked or suspended"
    pooled = asset_of(question.member, POOLED, body.table, core.coalition, question.id)
    beyond = bound_problem(chain, "materialize", pooled, PRODUCTION, body.purpose)
    return cause_form(beyond.cause).in_words() if beyond is not None else ""
