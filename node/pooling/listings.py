"""Builds the listings of offers, pooled queries, and aggregates for the CLI and the web UI.

These functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    PooledQueryRecord,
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
from comity.protocol.pooling.records import POOLED, SITE_RESPONSES, Offer, is_site_response_asset

READ_BATCH_SIZE: Final = 16
"""Number of queries to read before yielding to other work."""


def list_offered_tables(core: CoalitionCore) -> list[OfferedTable]:
    return [
        OfferedTable(
            core.coalition.hex(),
            core.name,
            terms,
            [_build_offer_entry(core, offer) for offer in get_latest_offers(core.record_set, name).values()],
            sorted(core.record_set.epoch.members.keys() - {core.identity.member}),
        )
        for name, terms in get_current_pool_tables(core.record_set).items()
    ]


def _build_offer_entry(core: CoalitionCore, offer: OfferRecord) -> OfferEntry:
    body = offer.body
    site_offers = (
        earlier for earlier in core.record_set.list_by_type(Offer) if earlier.member == offer.member
    )
    losses = (
        earlier for earlier in site_offers if earlier.body.forgets and earlier.body.memory == body.memory
    )
    return OfferEntry(
        offer=offer.id.hex(),
        site=offer.member,
        until=body.not_after,
        least_group=body.least_group,
        approvals=list(list_required_approvals(core.record_set, offer)),
        askers=list(body.askers),
        lacks=list(body.lacks),
        ended=explain_why_inactive(core.record_set, offer, core.clock.now()),
        loss_accepted=max((loss.header.at for loss in losses), default=0),
        cut=body.cut,
    )


def describe_job_failure(result: JobResult) -> str:
    """Describe why a site's subprocess for pooled queries failed, including details meant only for the site's staff."""
    return join_sentences(result.message, result.private)


def describe_own_offer(
    core: CoalitionCore, home: NodeDirectory, offer: OfferRecord, check_result: JobResult
) -> OwnOffer:
    request = pool_files.load_offer_details(home, offer.id)
    table = offer.body.table
    problems = [*filter(None, [describe_job_failure(check_result)]), *check_result.misfits]
    if check_result.lacks_memory:
        consequence = "no responses are sent" if offer.body.cut else "only count ranges are sent"
        problems.append(
            f"The history of earlier responses is lost, is full, or does not match these rows, so {consequence}."
            f" To continue without it, run: comity offer --accept-loss {table}"
        )
    source = (request.asset or request.file) if request is not None else ""
    entry = _build_offer_entry(core, offer)
    rows = check_result.rows_made
    persons = check_result.persons
    offered = OwnOffer(
        table, core.name, source, entry, problems, rows, persons, request, check_result.assumptions
    )
    return replace(
        offered,
        waiting_rows=check_result.waiting_rows,
        figures_held=check_result.figures_held,
        figures_max=check_result.figures_max,
    )


def load_query_entries(
    core: CoalitionCore,
    home: NodeDirectory,
    failures: Mapping[bytes, ResponseStatus],
    limit: int,
    id_prefix: str = "",
) -> Iterator[list[PooledQueryEntry] | None]:
    """Yield a list of the newest pooled queries whose IDs start with `id_prefix`.

    The generator periodically yields `None` before the list so that other work can run.
    """
    entries: list[PooledQueryEntry] = []
    for query in islice(
        (candidate for candidate in iter_pooled_queries(core) if candidate.id.hex().startswith(id_prefix)),
        limit,
    ):
        entry = build_query_entry(core, query)
        if core.identity.member in query.body.sites:
            entry = _add_response_status(core, home, query, entry, failures.get(query.id))
        if id_prefix and (stored := pool_files.load_statistics(home, bytes.fromhex(entry.answer))):
            entry = replace(entry, withheld=stored.withheld)
        entries.append(entry)
        if len(entries) % READ_BATCH_SIZE == 0:
            yield None
    yield entries


def build_query_entry(core: CoalitionCore, query: PooledQueryRecord) -> PooledQueryEntry:
    body = query.body
    is_own = query.member == core.identity.member
    pooled = next(iter_own_query_versions(core, query, POOLED), None)
    return PooledQueryEntry(
        question=query.id.hex(),
        coalition=core.coalition.hex(),
        coalition_name=core.name,
        at=query.header.at,
        asker=query.member,
        table=body.table,
        sql=body.sql,
        purpose=body.purpose,
        credential=body.credential.hex(),
        sites=list(body.sites),
        pooled_asset=get_own_query_asset_id(core, query, POOLED) if is_own else "",
        pooled=pooled.id.hex() if pooled is not None else "",
    )


def _add_response_status(
    core: CoalitionCore,
    home: NodeDirectory,
    query: PooledQueryRecord,
    entry: PooledQueryEntry,
    failure: ResponseStatus | None,
) -> PooledQueryEntry:
    sent_ids = [response.id.hex() for response in site_responses.list_sent_responses(core, query)]
    newest = next((response.id.hex() for response in iter_own_query_versions(core, query)), "")
    status = failure or (
        ResponseStatus("left")
        if newest in sent_ids
        else site_responses.get_response_status(core, home, query)
    )
    asset = get_own_query_asset_id(core, query, SITE_RESPONSES)
    return replace(
        entry, state=status.state, reason=status.reason, answer_asset=asset, answer=newest, left=sent_ids
    )


def read_aggregates(core: CoalitionCore, home: NodeDirectory, version: bytes) -> DisplayTable:
    """Return the aggregates from a pooled query's result, or from a response that this site has already sent.

    Raises:
        `RequestRefusedError`: if there are no aggregates, or they are invalidated or out of date.
    """
    core = core.coalitions.find_core_with_record(version, core)
    record = get_version_record(core, version)
    if is_site_response_asset(record.body.asset) and not list_copy_recipients(core.record_set, record):
        raise RequestRefusedError(
            "look_refused",
            "This response has not been sent, so only an approver can view it.",
            hint="An approver can view it with `comity release show`.",
        )
    grant = authorize_access(AccessRequest("check", core, [(core, record)]))
    return read_aggregate_table(grant, home, ShareRelease(NO_SALT, to=core.identity.node, role="check"))
