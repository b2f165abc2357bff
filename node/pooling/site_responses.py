"""Decides when a site makes a new answer, applies the daily limit, and releases the answer. Functions of the core.

Spec: docs/spec/pooling.md section 4.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass
from itertools import islice
from typing import Final, Literal

from comity.attestation.state_machines.invalidation import out_of_date
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    QuestionRecord,
    approvals_under,
    question_behind,
    tables_in_force,
)
from comity.attestation.state_machines.releases import is_let_go
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.copy_status import copy_request, reason_of
from comity.node.access_checks.request import Remedy
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import format_clause
from comity.node.client.runner_pipe import RebuildHistoryJob, SiteResponseJob
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.agents import start_of_day
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.pooled_queries import own_asset, own_versions, questions, why_not_taken
from comity.node.derived_state.results import VersionRecord, is_copied
from comity.node.intents.execution.copies import releasable_to
from comity.node.intents.execution.out_of_date_versions import last_withdrawal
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

    def refusal(self) -> SiteResponseFrame:
        """The reply to an asker that gets no answer."""
        state: Literal["waits", "declined"] = "waits" if self.state == "waits" else "declined"
        return SiteResponseFrame(state, self.reason[:255] if self.is_public else "")


def standing_of(core: CoalitionCore, home: NodeDirectory, question: QuestionRecord) -> ResponseStatus:
    """The state of the newest version of the answer. It is `unanswered` if a new version could help."""
    answer = next(own_versions(core, question), None)
    if reason := why_not_taken(core, question):
        return ResponseStatus("declined", reason, is_public=True, made=answer)
    if answer is None:
        return ResponseStatus("unanswered")
    answered = question_behind(core.holdings, answer)
    if answered is not None and answered.id != question.id:
        return ResponseStatus("declined", "another query has the same short ID", is_public=True)
    kept = pool_files.figures_of(home, answer.id)
    unmet = list(unmet_by(copy_request(core, answer, question.member)))
    for condition in unmet:
        if condition.cause.code in ("copy_declined", "copy_not_released"):
            return ResponseStatus("declined", reason_of(condition), made=answer)
    for condition in unmet:
        if condition.remedy is Remedy.NEW_VERSION:
            return ResponseStatus("unanswered", reason_of(condition), made=answer)
    if kept is None or kept.file.digest != answer.body.content.digest:
        return ResponseStatus("unanswered", "the response file is missing", made=answer)
    if unmet:
        return ResponseStatus("waits", format_clause(reason_of(unmet[0]), unmet[0].hint), made=answer)
    return ResponseStatus("left" if is_copied(core, answer, question.member) else "ready", made=answer)


def next_move(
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
    standing, offer = standing_of(core, home, question), offers.own_offer(core, question.body.table)
    if standing.state == "declined" or offer is None:
        return standing
    if (answer := standing.made) is None:
        return _over_limit(core, question, offer) or _job(core, home, question, offer, None)
    job = _job(core, home, question, offer, answer)
    if standing.state == "unanswered":
        return job
    if conflicts or job.let_go:
        return job
    kept = pool_files.figures_of(home, answer.id)
    if kept is None or kept.is_governed != job.data.is_governed:
        return job
    if kept.stamp != job.data.stamp:
        # New data replace no answer that a person judges, until it is pooled. Otherwise sites whose tables change
        # each night could never have their answers approved at the same time.
        is_judged = bool(copy_request(core, answer, question.member).results)
        if not is_judged or pooled == answer.id:
            return job
    if standing.state == "waits":
        # This puts the answer before the officer.
        releasable_to(
            core, answer.id, ReleaseRequest(answer.id.hex(), question.member, True, bool(answer.body.seal))
        )
    return standing


def _over_limit(core: CoalitionCore, question: QuestionRecord, offer: OfferRecord) -> ResponseStatus | None:
    """Make an asker wait who has got today's limit of answers about a table.

    The site counts by the time of its own records, because an asker can date a question back.
    """
    today, limit = start_of_day(core), offer.body.questions_per_day
    if len(core.store.places("question", today - QUESTION_S_MAX, 0)) <= limit:
        return None
    asked = questions(core, since=today - QUESTION_S_MAX, asker=question.member)
    of_table = [earlier for earlier in asked if earlier.body.table == offer.body.table]
    if len(of_table) <= limit:
        return None
    answers = filter(None, (next(own_versions(core, earlier), None) for earlier in of_table))
    if sum(answer.header.at >= today for answer in answers) < limit:
        return None
    reason = f"the site's daily query limit of {limit} has been reached; try again after midnight UTC"
    return ResponseStatus("waits", reason, is_public=True)


def _job(
    core: CoalitionCore,
    home: NodeDirectory,
    question: QuestionRecord,
    offer: OfferRecord,
    before: VersionRecord | None,
) -> SiteResponseJob:
    data, let_go = offers.data_behind(core, home, offer), False
    kept = pool_files.figures_of(home, before.id) if before is not None else None
    if before is not None and kept is not None and kept.stamp == data.stamp:
        let_go = is_let_go(core.holdings, governance_in(core), before, core.clock.now())
    return SiteResponseJob(
        data=data,
        question=question.id.hex(),
        offer=offer.id.hex(),
        sql=question.body.sql,
        purpose=question.body.purpose,
        asset=own_asset(core, question, ANSWERS),
        generation=1 + (before.body.generation if before is not None else 0),
        least_group=offer.body.least_group,
        needs_approval=bool(approvals_under(core.holdings, offer)),
        let_go=let_go,
        is_fifth_edition=core.holdings.edition < Edition.SIXTH,
    )


def recalls(core: CoalitionCore, home: NodeDirectory, memory: bytes) -> list[RebuildHistoryJob]:
    """The jobs that fill a new memory: one for each offer in force that uses it, in any coalition."""
    jobs: list[RebuildHistoryJob] = []
    for coalition in core.coalitions:
        for table in tables_in_force(coalition.holdings):
            offer = offers.own_offer(coalition, table)
            if offer is not None and offer.body.memory == memory:
                data = offers.data_behind(coalition, home, offer)
                jobs.append(RebuildHistoryJob(data, _answered_sql(coalition, table), offer.body.least_group))
    return jobs


def _answered_sql(core: CoalitionCore, table: str) -> list[str]:
    """The questions about a table to which an answer has left, the oldest first."""
    of_table = (question for question in questions(core) if question.body.table == table)
    answered = (question.body.sql for question in of_table if versions_left(core, question))
    return list(dict.fromkeys(reversed(list(islice(answered, RECALLED_MAX)))))


def versions_left(core: CoalitionCore, question: QuestionRecord) -> list[VersionRecord]:
    """The versions of the answer that the asker has got, the newest first."""
    return [answer for answer in own_versions(core, question) if is_copied(core, answer, question.member)]


def hand_over_answer(
    core: CoalitionCore, home: NodeDirectory, question: QuestionRecord, answer: VersionRecord
) -> SiteResponseFrame:
    """Clear an answer for its asker now, and record the copy. The site's memory has its figures already."""
    kept = pool_files.figures_of(home, answer.id)
    if kept is None:
        return SiteResponseFrame("waits")
    leave = releasable_to(
        core, answer.id, ReleaseRequest(answer.id.hex(), question.member, True, kept.file.is_sealed)
    )
    if not leave.allowed:
        return SiteResponseFrame("waits")
    return SiteResponseFrame("answered", sidecar=base64.b64decode(leave.sidecar), file=kept.file)


def delete_out_of_date(core: CoalitionCore, home: NodeDirectory) -> None:
    if not last_withdrawal(core):
        return
    for version, path in pool_files.files_of_figures(home).items():
        if core.holdings.adverse_about({version}) and out_of_date(core.holdings, version, core.clock.now()):
            path.unlink(missing_ok=True)
