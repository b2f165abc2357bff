"""Decides when a site computes a new response to a pooled query, and releases responses to the requester.

It also enforces the daily query limit. These functions run on the worker thread.

Spec: docs/spec/pooling.md section 4.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from itertools import islice
from typing import Final, Literal

from comity.attestation.state_machines.invalidation import is_version_out_of_date
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    PooledQueryRecord,
    find_originating_query,
    get_current_pool_tables,
    list_required_approvals,
)
from comity.attestation.state_machines.releases import is_suppression_override_approved
from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.copy_status import build_copy_request, describe_unmet_condition
from comity.node.access_checks.request import Remedy
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import format_clause
from comity.node.client.runner_pipe import RebuildHistoryJob, SiteResponseJob
from comity.node.core.core import CoalitionCore
from comity.node.core.lost_records import list_loss_periods, list_members_to_catch_up_with
from comity.node.derived_state.agents import get_start_of_day
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.pooled_queries import (
    explain_query_declined,
    get_own_query_asset_id,
    iter_own_query_versions,
    iter_pooled_queries,
)
from comity.node.derived_state.results import VersionRecord, is_copied
from comity.node.intents.execution.copies import authorize_copy
from comity.node.intents.execution.out_of_date_versions import get_last_withdrawal_time
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.pooling import offers
from comity.protocol.exchange.frames import SiteResponseFrame
from comity.protocol.pooling.records import QUERY_OPEN_S_MAX, SITE_RESPONSES

REPLAYED_QUERIES_MAX: Final = 500
"""Number of a table's most recent answered queries that are replayed into a new response history."""


@dataclass(frozen=True, slots=True)
class ResponseStatus:
    """The status of a site's response to a pooled query.

    `reason` is meant for the site's staff, and is shown to the requester only if `is_public` is set.
    """

    state: Literal["unanswered", "waits", "declined", "ready", "left"]
    reason: str = ""
    is_public: bool = False
    version: VersionRecord | None = None

    def to_refusal_frame(self) -> SiteResponseFrame:
        """Return the reply to send to a requester that doesn't get the site's response."""
        state: Literal["waits", "declined"] = "waits" if self.state == "waits" else "declined"
        return SiteResponseFrame(state, self.reason[:255] if self.is_public else "")


def get_response_status(core: CoalitionCore, home: NodeDirectory, query: PooledQueryRecord) -> ResponseStatus:
    """Return the status of the newest version of this site's response to a pooled query.

    The status is `unanswered` if there is no response yet, or if the existing one is unusable and recomputing it could
    help.
    """
    response = next(iter_own_query_versions(core, query), None)
    if reason := explain_query_declined(core, query):
        return ResponseStatus("declined", reason, is_public=True, version=response)
    if response is None:
        return ResponseStatus("unanswered")
    answered_query = find_originating_query(core.record_set, response)
    if answered_query is not None and answered_query.id != query.id:
        return ResponseStatus("declined", "another query has the same short ID", is_public=True)
    stored = pool_files.load_statistics(home, response.id)
    unmet = list(iter_unmet_conditions(build_copy_request(core, response, query.member)))
    for condition in unmet:
        if condition.cause.code in ("copy_declined", "copy_not_released"):
            return ResponseStatus("declined", describe_unmet_condition(condition), version=response)
    for condition in unmet:
        if condition.remedy is Remedy.NEW_VERSION:
            return ResponseStatus("unanswered", describe_unmet_condition(condition), version=response)
    if stored is None or stored.file.digest != response.body.content.digest:
        return ResponseStatus("unanswered", "the response file is missing", version=response)
    if unmet:
        return ResponseStatus(
            "waits", format_clause(describe_unmet_condition(unmet[0]), unmet[0].hint), version=response
        )
    return ResponseStatus("left" if is_copied(core, response, query.member) else "ready", version=response)


def plan_response(
    core: CoalitionCore,
    home: NodeDirectory,
    query: PooledQueryRecord,
    pooled: bytes | None,
    *,
    conflicts: bool,
) -> ResponseStatus | SiteResponseJob:
    """Return a job that computes a site's new response to a pooled query, or the current status if none is needed.

    A new response is needed in any of these cases:

    - No existing version of the response can be sent.
    - The response's newest version is no longer safe to send, because of a response to another query.
    - An approver has allowed the site to send aggregates that the newest version withheld.
    - The underlying data has changed.

    Args:
        pooled: The ID of the version that the requester has already combined with other sites' responses.
        conflicts: Whether the newest version became unsafe to send after it was computed, because the site has since
            sent another response.

    Raises:
        `RequestRefusedError`: if the offered data can't be read.
    """
    status = get_response_status(core, home, query)
    offer = offers.find_own_offer(core, query.body.table)
    if status.state == "declined" or offer is None:
        return status
    if (response := status.version) is None:
        return _check_daily_limit(core, query, offer) or _build_response_job(core, home, query, offer, None)
    job = _build_response_job(core, home, query, offer, response)
    if status.state == "unanswered":
        return job
    if conflicts or job.let_go:
        return job
    stored = pool_files.load_statistics(home, response.id)
    if stored is None or stored.is_governed != job.data.is_governed:
        return job
    if stored.stamp != job.data.stamp:
        # New data doesn't replace a response that needs a person's approval until that response has been pooled.
        # Otherwise, sites whose tables change nightly could never all have approved responses at the same time.
        needs_approval = bool(build_copy_request(core, response, query.member).results)
        if not needs_approval or pooled == response.id:
            return job
    if status.state == "waits":
        # This submits the response to the officer for approval.
        authorize_copy(
            core, response.id, ReleaseRequest(response.id.hex(), query.member, True, bool(response.body.seal))
        )
    return status


def _check_daily_limit(
    core: CoalitionCore, query: PooledQueryRecord, offer: OfferRecord
) -> ResponseStatus | None:
    """Return a waiting status if the requester has reached today's limit of responses for a table, or `None`.

    The site counts by the timestamps of its own records, because a requester can backdate a query.
    """
    today = get_start_of_day(core)
    limit = offer.body.questions_per_day
    if len(core.store.list_row_numbers("question", today - QUERY_OPEN_S_MAX, 0)) <= limit:
        return None
    requester_queries = iter_pooled_queries(core, since=today - QUERY_OPEN_S_MAX, requester=query.member)
    table_queries = [earlier for earlier in requester_queries if earlier.body.table == offer.body.table]
    if len(table_queries) <= limit:
        return None
    responses = filter(
        None, (next(iter_own_query_versions(core, earlier), None) for earlier in table_queries)
    )
    if sum(response.header.at >= today for response in responses) < limit:
        return None
    reason = f"the site's daily query limit of {limit} has been reached; try again after midnight UTC"
    return ResponseStatus("waits", reason, is_public=True)


def _build_response_job(
    core: CoalitionCore,
    home: NodeDirectory,
    query: PooledQueryRecord,
    offer: OfferRecord,
    previous: VersionRecord | None,
) -> SiteResponseJob:
    data = offers.resolve_data_for_offer(core, home, offer)
    let_go = False
    stored = pool_files.load_statistics(home, previous.id) if previous is not None else None
    if previous is not None and stored is not None and stored.stamp == data.stamp:
        let_go = is_suppression_override_approved(
            core.record_set, require_governance(core), previous, core.clock.now()
        )
    return SiteResponseJob(
        data=data,
        question=query.id.hex(),
        offer=offer.id.hex(),
        sql=query.body.sql,
        purpose=query.body.purpose,
        asset=get_own_query_asset_id(core, query, SITE_RESPONSES),
        generation=1 + (previous.body.generation if previous is not None else 0),
        least_group=offer.body.least_group,
        needs_approval=bool(list_required_approvals(core.record_set, offer)),
        let_go=let_go,
    )


def require_complete_query_history(core: CoalitionCore) -> None:
    """Refuse to reset a response history while the node may be unaware of queries that it has answered.

    Offers in any of the node's coalitions can share the history.

    Raises:
        `RequestRefusedError`: `offer_refused`, or `governance_missing` if a coalition is unavailable.
    """
    if core.coalitions.unavailable:
        raise core.coalitions.unavailable[0].build_unavailable_error()
    for coalition in core.coalitions.list_active_cores():
        members = list_members_to_catch_up_with(coalition)
        if members and get_current_pool_tables(coalition.record_set):
            raise offers.build_offer_refusal(
                "The response history was not reset, because this node was restored and may have answered queries"
                f" that it no longer knows about. It has not yet synced with these members of {coalition.name}:"
                f" {', '.join(members)}.",
                "Try again once they are online, or have been removed from the coalition.",
            )


def build_history_replay_jobs(
    core: CoalitionCore, home: NodeDirectory, memory: bytes
) -> list[RebuildHistoryJob]:
    """Return the jobs that rebuild a site's history of sent responses by replaying past pooled queries.

    `memory` is the ID of the history to rebuild. Several active offers can share one history, even across coalitions,
    so the result has one job per offer.
    """
    jobs: list[RebuildHistoryJob] = []
    for coalition in core.coalitions:
        for table in get_current_pool_tables(coalition.record_set):
            offer = offers.find_own_offer(coalition, table)
            if offer is not None and offer.body.memory == memory:
                data = offers.resolve_data_for_offer(coalition, home, offer)
                queries = _list_answered_queries(coalition, table) + _list_doubtful_queries(coalition, table)
                jobs.append(RebuildHistoryJob(data, list(dict.fromkeys(queries)), offer.body.least_group))
    return jobs


def _list_answered_queries(core: CoalitionCore, table: str) -> list[str]:
    """Return the SQL of the queries on a table for which this site has sent a response, oldest first."""
    table_queries = (query for query in iter_pooled_queries(core) if query.body.table == table)
    answered_sql = (query.body.sql for query in table_queries if list_sent_responses(core, query))
    return list(dict.fromkeys(reversed(list(islice(answered_sql, REPLAYED_QUERIES_MAX)))))


def _list_doubtful_queries(core: CoalitionCore, table: str) -> list[str]:
    """Return the SQL of the queries whose response a restore may have erased from the node's records, oldest first.

    Only the requester can return the record that a response was sent, and it gains from withholding that record.
    """
    periods = list_loss_periods(core)
    doubtful_sql: list[str] = []
    for query in iter_pooled_queries(core) if periods else ():
        body = query.body
        was_open = any(query.header.at <= end and body.not_after >= start for start, end in periods)
        if was_open and body.table == table and core.identity.member in body.sites:
            doubtful_sql.append(body.sql)
    return list(dict.fromkeys(doubtful_sql))[:REPLAYED_QUERIES_MAX][::-1]


def list_sent_responses(core: CoalitionCore, query: PooledQueryRecord) -> list[VersionRecord]:
    """Return the versions of this site's response to a query that were sent to the requester, newest first."""
    return [
        response
        for response in iter_own_query_versions(core, query)
        if is_copied(core, response, query.member)
    ]


def release_response(
    core: CoalitionCore, home: NodeDirectory, query: PooledQueryRecord, response: VersionRecord
) -> SiteResponseFrame:
    """Check that a site may send its response to a pooled query, and return the message for the requester.

    If the response may be sent, the node records that the requester received a copy. The caller must already have added
    the response to the site's history of sent responses.
    """
    stored = pool_files.load_statistics(home, response.id)
    if stored is None:
        return SiteResponseFrame("waits")
    release = authorize_copy(
        core, response.id, ReleaseRequest(response.id.hex(), query.member, True, stored.file.is_sealed)
    )
    if not release.allowed:
        return SiteResponseFrame("waits")
    return SiteResponseFrame("answered", sidecar=base64.b64decode(release.sidecar), file=stored.file)


def delete_out_of_date_results(core: CoalitionCore, home: NodeDirectory) -> None:
    if not get_last_withdrawal_time(core):
        return
    for version, path in pool_files.list_statistics_files(home).items():
        if core.record_set.list_adverse_records({version}) and is_version_out_of_date(
            core.record_set, version, core.clock.now()
        ):
            path.unlink(missing_ok=True)
