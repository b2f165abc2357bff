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
from comity.protocol.pooling.records import ANSWERS, QUESTION_S_MAX

RECALLED_MAX: Final = 500
"""The newest questions about a table that a new memory begins with."""


@dataclass(frozen=True, slots=True)
class ResponseStatus:
    """The state of an answer. `reason` is for the site's people. The asker learns it only if it `is_public`."""

    state: Literal["unanswered", "waits", "declined", "ready", "left"]
    reason: str = ""
    is_public: bool = False
    made: VersionRecord | None = None

    def to_refusal_frame(self) -> SiteResponseFrame:
        """The reply to an asker that gets no answer."""
        state: Literal["waits", "declined"] = "waits" if self.state == "waits" else "declined"
        return SiteResponseFrame(state, self.reason[:255] if self.is_public else "")


def get_response_status(core: CoalitionCore, home: NodeDirectory, question: QuestionRecord) -> ResponseStatus:
    """The state of the newest version of the answer. It is `unanswered` if a new version could help."""
    answer = next(iter_own_query_versions(core, question), None)
    if reason := explain_query_declined(core, question):
        return ResponseStatus("declined", reason, is_public=True, made=answer)
    if answer is None:
        return ResponseStatus("unanswered")
    answered = find_originating_query(core.holdings, answer)
    if answered is not None and answered.id != question.id:
        return ResponseStatus("declined", "another query has the same short ID", is_public=True)
    kept = pool_files.load_statistics(home, answer.id)
    unmet = list(iter_unmet_conditions(build_copy_request(core, answer, question.member)))
    for condition in unmet:
        if condition.cause.code in ("copy_declined", "copy_not_released"):
            return ResponseStatus("declined", describe_unmet_condition(condition), made=answer)
    for condition in unmet:
        if condition.remedy is Remedy.NEW_VERSION:
            return ResponseStatus("unanswered", describe_unmet_condition(condition), made=answer)
    if kept is None or kept.file.digest != answer.body.content.digest:
        return ResponseStatus("unanswered", "the response file is missing", made=answer)
    if unmet:
        return ResponseStatus(
            "waits", format_clause(describe_unmet_condition(unmet[0]), unmet[0].hint), made=answer
        )
    return ResponseStatus("left" if is_copied(core, answer, question.member) else "ready", made=answer)


def plan_response(
    core: CoalitionCore,
    home: NodeDirectory,
    question: QuestionRecord,
    pooled: bytes | None,
    *,
    conflicts: bool,
) -> ResponseStatus | SiteResponseJob:
    """The job for a new version of the answer if one is due, or else the state of the answer.

    A version is due if none can leave, it conflicts, an officer lets its figures go, or its data have changed.

    Args:
        pooled: the version that the asker has pooled already.
        conflicts: whether the newest version conflicts with an answer that has left since it was made.

    Raises:
        Refused: the offered data cannot be read.
    """
    standing, offer = (
        get_response_status(core, home, question),
        offers.find_own_offer(core, question.body.table),
    )
    if standing.state == "declined" or offer is None:
        return standing
    if (answer := standing.made) is None:
        return _check_daily_limit(core, question, offer) or _build_response_job(
            core, home, question, offer, None
        )
    job = _build_response_job(core, home, question, offer, answer)
    if standing.state == "unanswered":
        return job
    if conflicts or job.let_go:
        return job
    kept = pool_files.load_statistics(home, answer.id)
    if kept is None or kept.is_governed != job.data.is_governed:
        return job
    if kept.stamp != job.data.stamp:
        # New data replace no answer that a person judges, until it is pooled. Otherwise sites whose tables change
        # each night could never have their answers approved at the same time.
        is_judged = bool(build_copy_request(core, answer, question.member).results)
        if not is_judged or pooled == answer.id:
            return job
    if standing.state == "waits":
        # This puts the answer before the officer.
        authorize_copy(
            core, answer.id, ReleaseRequest(answer.id.hex(), question.member, True, bool(answer.body.seal))
        )
    return standing


def _check_daily_limit(
    core: CoalitionCore, question: QuestionRecord, offer: OfferRecord
) -> ResponseStatus | None:
    """Make an asker wait who has got today's limit of answers about a table.

    The site counts by the time of its own records, because an asker can date a question back.
    """
    today, limit = get_start_of_day(core), offer.body.questions_per_day
    if len(core.store.list_row_numbers("question", today - QUESTION_S_MAX, 0)) <= limit:
        return None
    asked = iter_pooled_queries(core, since=today - QUESTION_S_MAX, asker=question.member)
    of_table = [earlier for earlier in asked if earlier.body.table == offer.body.table]
    if len(of_table) <= limit:
        return None
    answers = filter(None, (next(iter_own_query_versions(core, earlier), None) for earlier in of_table))
    if sum(answer.header.at >= today for answer in answers) < limit:
        return None
    reason = f"the site's daily query limit of {limit} has been reached; try again after midnight UTC"
    return ResponseStatus("waits", reason, is_public=True)


def _build_response_job(
    core: CoalitionCore,
    home: NodeDirectory,
    question: QuestionRecord,
    offer: OfferRecord,
    before: VersionRecord | None,
) -> SiteResponseJob:
    data, let_go = offers.resolve_data_for_offer(core, home, offer), False
    kept = pool_files.load_statistics(home, before.id) if before is not None else None
    if before is not None and kept is not None and kept.stamp == data.stamp:
        let_go = is_suppression_override_approved(
            core.holdings, require_governance(core), before, core.clock.now()
        )
    return SiteResponseJob(
        data=data,
        question=question.id.hex(),
        offer=offer.id.hex(),
        sql=question.body.sql,
        purpose=question.body.purpose,
        asset=get_own_query_asset_id(core, question, ANSWERS),
        generation=1 + (before.body.generation if before is not None else 0),
        least_group=offer.body.least_group,
        needs_approval=bool(list_required_approvals(core.holdings, offer)),
        let_go=let_go,
        is_fifth_edition=core.holdings.edition < Edition.SIXTH,
    )


def build_history_replay_jobs(
    core: CoalitionCore, home: NodeDirectory, memory: bytes
) -> list[RebuildHistoryJob]:
    """The jobs that fill a new memory: one for each offer in force that uses it, in any coalition."""
    jobs: list[RebuildHistoryJob] = []
    for coalition in core.coalitions:
        for table in get_current_pool_tables(coalition.holdings):
            offer = offers.find_own_offer(coalition, table)
            if offer is not None and offer.body.memory == memory:
                data = offers.resolve_data_for_offer(coalition, home, offer)
                jobs.append(
                    RebuildHistoryJob(data, _list_answered_queries(coalition, table), offer.body.least_group)
                )
    return jobs


def _list_answered_queries(core: CoalitionCore, table: str) -> list[str]:
    """The questions about a table to which an answer has left, the oldest first."""
    of_table = (question for question in iter_pooled_queries(core) if question.body.table == table)
    answered = (question.body.sql for question in of_table if list_sent_responses(core, question))
    return list(dict.fromkeys(reversed(list(islice(answered, RECALLED_MAX)))))


def list_sent_responses(core: CoalitionCore, question: QuestionRecord) -> list[VersionRecord]:
    """The versions of the answer that the asker has got, the newest first."""
    return [
        answer
        for answer in iter_own_query_versions(core, question)
        if is_copied(core, answer, question.member)
    ]


def release_response(
    core: CoalitionCore, home: NodeDirectory, question: QuestionRecord, answer: VersionRecord
) -> SiteResponseFrame:
    """Clear an answer for its asker now, and record the copy. The site's memory has its figures already."""
    kept = pool_files.load_statistics(home, answer.id)
    if kept is None:
        return SiteResponseFrame("waits")
    leave = authorize_copy(
        core, answer.id, ReleaseRequest(answer.id.hex(), question.member, True, kept.file.is_sealed)
    )
    if not leave.allowed:
        return SiteResponseFrame("waits")
    return SiteResponseFrame("answered", sidecar=base64.b64decode(leave.sidecar), file=kept.file)


def delete_out_of_date_results(core: CoalitionCore, home: NodeDirectory) -> None:
    if not get_last_withdrawal_time(core):
        return
    for version, path in pool_files.list_statistics_files(home).items():
        if core.holdings.list_adverse_records({version}) and is_version_out_of_date(
            core.holdings, version, core.clock.now()
        ):
            path.unlink(missing_ok=True)
