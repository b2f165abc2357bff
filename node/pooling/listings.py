"""Offers, questions and figures, as commands and the page list them. Functions of the core."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    QuestionRecord,
    explain_why_inactive,
    get_current_pool_tables,
    get_latest_offers,
    list_required_approvals,
)
from comity.attestation.state_machines.releases import list_copy_recipients
from comity.node.access_checks.authorization import authorize_access
from comity.node.access_checks.request import AccessRequest
from comity.node.agents.result_rows import read_aggregate_table
from comity.node.client.pool_schemas import OfferedTable, OfferEntry, OwnOffer, PooledQueryEntry
from comity.node.client.problems import RequestRefusedError, join_sentences
from comity.node.client.runner_pipe import JobResult
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.pooled_queries import (
    get_own_query_asset_id,
    iter_own_query_versions,
    iter_pooled_queries,
)
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.pooling import site_responses
from comity.node.pooling.site_responses import ResponseStatus
from comity.protocol.bodies.execution import ShareRelease
from comity.protocol.pooling.display_tables import DisplayTable
from comity.protocol.pooling.records import ANSWERS, POOLED, Offer, is_site_response_asset

IN_ONE_TURN: Final = 16
"""Questions that are read before other work gets its turn."""


def list_offered_tables(core: CoalitionCore) -> list[OfferedTable]:
    return [
        OfferedTable(
            core.coalition.hex(),
            core.name,
            terms,
            [_build_offer_entry(core, offer) for offer in get_latest_offers(core.holdings, name).values()],
            sorted(core.holdings.epoch.members.keys() - {core.identity.member}),
        )
        for name, terms in get_current_pool_tables(core.holdings).items()
    ]


def _build_offer_entry(core: CoalitionCore, offer: OfferRecord) -> OfferEntry:
    body = offer.body
    of_site = (earlier for earlier in core.holdings.list_by_type(Offer) if earlier.member == offer.member)
    losses = (earlier for earlier in of_site if earlier.body.forgets and earlier.body.memory == body.memory)
    return OfferEntry(
        offer=offer.id.hex(),
        site=offer.member,
        until=body.not_after,
        least_group=body.least_group,
        approvals=list(list_required_approvals(core.holdings, offer)),
        askers=list(body.askers),
        lacks=list(body.lacks),
        ended=explain_why_inactive(core.holdings, offer, core.clock.now()),
        loss_accepted=max((loss.header.at for loss in losses), default=0),
        cut=body.cut,
    )


def describe_job_failure(done: JobResult) -> str:
    """Why a job has failed, for the site's own people."""
    return join_sentences(done.message, done.private)


def describe_own_offer(
    core: CoalitionCore, home: NodeDirectory, offer: OfferRecord, checked: JobResult
) -> OwnOffer:
    form, table = pool_files.load_offer_details(home, offer.id), offer.body.table
    problems = [*filter(None, [describe_job_failure(checked)]), *checked.misfits]
    if checked.lacks_memory:
        leaves = "no responses are sent" if offer.body.cut else "only count ranges are sent"
        problems.append(
            f"The history of earlier responses is lost, is full, or does not match these rows, so {leaves}."
            f" To continue without it, run: comity offer --accept-loss {table}"
        )
    source = (form.asset or form.file) if form is not None else ""
    entry = _build_offer_entry(core, offer)
    rows, persons = checked.rows_made, checked.persons
    offered = OwnOffer(table, core.name, source, entry, problems, rows, persons, form, checked.assumptions)
    return replace(
        offered,
        waiting_rows=checked.waiting_rows,
        figures_held=checked.figures_held,
        figures_max=checked.figures_max,
    )


def load_query_entries(
    core: CoalitionCore,
    home: NodeDirectory,
    failures: Mapping[bytes, ResponseStatus],
    limit: int,
    beginning: str = "",
) -> Iterator[list[PooledQueryEntry] | None]:
    """The newest questions whose ids have a beginning. Yields None in between, so that other work gets its turn."""
    entries: list[PooledQueryEntry] = []
    for question in islice(
        (asked for asked in iter_pooled_queries(core) if asked.id.hex().startswith(beginning)), limit
    ):
        entry = build_query_entry(core, question)
        if core.identity.member in question.body.sites:
            entry = _add_response_status(core, home, question, entry, failures.get(question.id))
        if beginning and (kept := pool_files.load_statistics(home, bytes.fromhex(entry.answer))):
            entry = replace(entry, withheld=kept.withheld)
        entries.append(entry)
        if len(entries) % IN_ONE_TURN == 0:
            yield None
    yield entries


def build_query_entry(core: CoalitionCore, question: QuestionRecord) -> PooledQueryEntry:
    body, is_own = question.body, question.member == core.identity.member
    pooled = next(iter_own_query_versions(core, question, POOLED), None)
    return PooledQueryEntry(
        question=question.id.hex(),
        coalition=core.coalition.hex(),
        coalition_name=core.name,
        at=question.header.at,
        asker=question.member,
        table=body.table,
        sql=body.sql,
        purpose=body.purpose,
        credential=body.credential.hex(),
        sites=list(body.sites),
        pooled_asset=get_own_query_asset_id(core, question, POOLED) if is_own else "",
        pooled=pooled.id.hex() if pooled is not None else "",
    )


def _add_response_status(
    core: CoalitionCore,
    home: NodeDirectory,
    question: QuestionRecord,
    entry: PooledQueryEntry,
    failure: ResponseStatus | None,
) -> PooledQueryEntry:
    left = [answer.id.hex() for answer in site_responses.list_sent_responses(core, question)]
    newest = next((answer.id.hex() for answer in iter_own_query_versions(core, question)), "")
    standing = failure or (
        ResponseStatus("left") if newest in left else site_responses.get_response_status(core, home, question)
    )
    asset = get_own_query_asset_id(core, question, ANSWERS)
    return replace(
        entry, state=standing.state, reason=standing.reason, answer_asset=asset, answer=newest, left=left
    )


def read_aggregates(core: CoalitionCore, home: NodeDirectory, version: bytes) -> DisplayTable:
    """The figures that this organization has pooled, or those of an own answer that has left.

    Raises:
        Refused: there are none, or they are invalidated or out of date.
    """
    core = core.coalitions.find_core_with_record(version, core)
    record = get_version_record(core, version)
    if is_site_response_asset(record.body.asset) and not list_copy_recipients(core.holdings, record):
        raise RequestRefusedError(
            "look_refused",
            "This response has not been sent, so only an approver can view it.",
            hint="An approver can view it with `comity release show`.",
        )
    cleared = authorize_access(AccessRequest("check", core, [(core, record)]))
    return read_aggregate_table(cleared, home, ShareRelease(NO_SALT, to=core.identity.node, role="check"))
