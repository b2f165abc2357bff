"""Decides when a site makes a new answer, applies the daily limit, and releases the answer. Functions of the core.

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
    QuestionRecord,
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
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.frames import SiteResponseFrame
from comity.protocol.pooling.records import QUERY_OPEN_S_MAX, SITE_RESPONSES

REPLAYED_QUERIES_MAX: Final = 500
"""The newest questions about a table that a new memory begins with."""


@dataclass(frozen=True, slots=True)
class ResponseStatus:
    """The state of an answer. `reason` is for the site's people. The asker learns it only if it `is_public`."""

    state: Literal["unanswered", "waits", "declined", "ready", "left"]
    reason: str = ""
    is_public: bool = False
    version: VersionRecord | None = None

    def to_refusal_frame(self) -> SiteResponseFrame:
        """The reply to an asker that gets no answer."""
        state: Literal["waits", "declined"] = "waits" if self.state == "waits" else "declined"
        return SiteResponseFrame(state, self.reason[:255] if self.is_public else "")


def get_response_status(core: CoalitionCore, home: NodeDirectory, query: QuestionRecord) -> ResponseStatus:
    """The state of the newest version of the answer. It is `unanswered` if a new version could help."""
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
    core: CoalitionCore, home: NodeDirectory, query: QuestionRecord, pooled: bytes | None, *, conflicts: bool
) -> ResponseStatus | SiteResponseJob:
    """The job for a new version of the answer if one is due, or else the state of the answer.

    A version is due if none can leave, it conflicts, an officer lets its figures go, or its data have changed.

    Args:
        pooled: the version that the asker has pooled already.
        conflicts: whether the newest version conflicts with an answer that has left since it was made.

    Raises:
        Refused: the offered data cannot be read.
    """
    status, offer = get_response_status(core, home, query), offers.find_own_offer(core, query.body.table)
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
        # New data replace no answer that a person judges, until it is pooled. Otherwise sites whose tables change
        # each night could never have their answers approved at the same time.
        needs_approval = bool(build_copy_request(core, response, query.member).results)
        if not needs_approval or pooled == response.id:
            return job
    if status.state == "waits":
        # This puts the answer before the officer.
        authorize_copy(
            core, response.id, ReleaseRequest(response.id.hex(), query.member, True, bool(response.body.seal))
        )
    return status


def _check_daily_limit(
    core: CoalitionCore, query: QuestionRecord, offer: OfferRecord
) -> ResponseStatus | None:
    """Make an asker wait who has got today's limit of answers about a table.

    The site counts by the time of its own records, because an asker can date a question back.
    """
    today, limit = get_start_of_day(core), offer.body.questions_per_day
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
    query: QuestionRecord,
    offer: OfferRecord,
    previous: VersionRecord | None,
) -> SiteResponseJob:
    data, let_go = offers.resolve_data_for_offer(core, home, offer), False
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
        is_fifth_edition=core.record_set.edition < Edition.SIXTH,
    )


def build_history_replay_jobs(
    core: CoalitionCore, home: NodeDirectory, memory: bytes
) -> list[RebuildHistoryJob]:
    """The jobs that fill a new memory: one for each offer in force that uses it, in any coalition."""
    jobs: list[RebuildHistoryJob] = []
    for coalition in core.coalitions:
        for table in get_current_pool_tables(coalition.record_set):
            offer = offers.find_own_offer(coalition, table)
            if offer is not None and offer.body.memory == memory:
                data = offers.resolve_data_for_offer(coalition, home, offer)
                jobs.append(
                    RebuildHistoryJob(data, _list_answered_queries(coalition, table), offer.body.least_group)
                )
    return jobs


def _list_answered_queries(core: CoalitionCore, table: str) -> list[str]:
    """The questions about a table to which an answer has left, the oldest first."""
    table_queries = (query for query in iter_pooled_queries(core) if query.body.table == table)
    answered_sql = (query.body.sql for query in table_queries if list_sent_responses(core, query))
    return list(dict.fromkeys(reversed(list(islice(answered_sql, REPLAYED_QUERIES_MAX)))))


def list_sent_responses(core: CoalitionCore, query: QuestionRecord) -> list[VersionRecord]:
    """The versions of the answer that the asker has got, the newest first."""
    return [
        response
        for response in iter_own_query_versions(core, query)
        if is_copied(core, response, query.member)
    ]


def release_response(
    core: CoalitionCore, home: NodeDirectory, query: QuestionRecord, response: VersionRecord
) -> SiteResponseFrame:
    """Clear an answer for its asker now, and record the copy. The site's memory has its figures already."""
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
