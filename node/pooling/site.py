"""Runs a site's tasks: checks offered tables, prepares answers, replies to askers, and handles `--accept-loss`.

A runner reads the data, so the thread that votes never waits for a table. One answer is worked on at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

import msgspec
import structlog
import trio

from comity.attestation.state_machines.pooling import (
    OfferRecord,
    QuestionRecord,
    explain_why_inactive,
    get_current_pool_tables,
)
from comity.node.agents.runners import POOL, RunnerManager
from comity.node.client.pool_schemas import OfferChangeRequest, OfferRequest, OwnOffer
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import CheckOfferJob, JobResult, RecordResponseJob, SiteResponseJob
from comity.node.core.core import CoalitionCore
from comity.node.core.service import PULL_EVERY_S, CoalitionService
from comity.node.derived_state.pooled_queries import (
    explain_query_declined,
    get_own_query_asset_id,
    iter_own_query_versions,
)
from comity.node.derived_state.results import VersionRecord
from comity.node.node_dir import pool_files
from comity.node.pooling import listings, offers, site_responses
from comity.node.pooling.listings import describe_job_failure
from comity.node.pooling.site_responses import ResponseStatus
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.frames import SiteQueryFrame, SiteResponseFrame
from comity.protocol.pooling.records import ANSWERS, QUESTION_S_MAX, PooledQuery

REPLY_S: Final = 2.0
"""After this time the asker hears that the site is working, and asks again."""
FRESH_S: Final = 5.0
"""The outcome of work serves a request so long. An asker that comes later starts the work again."""
LOOK_EVERY_S: Final = 60.0
"""Time between two looks at the offered data, and at the answers whose steps are deferred."""
READ_TOGETHER: Final = 200
"""Questions that are read in one turn of the thread that votes."""
TRIES_MAX: Final = 2
"""Versions that one request makes. A rule or a list may change during the first."""

log = structlog.get_logger("comity.node")


@dataclass(slots=True)
class _ResponseTask:
    done: trio.Event = field(default_factory=trio.Event)
    standing: ResponseStatus = field(default_factory=lambda: ResponseStatus("declined"))


class Site:
    """The offers and answers of a node, in all of its coalitions.

    Attributes:
        failures: by question, why the last attempt has made no answer.
    """

    def __init__(self, runners: RunnerManager, nursery: trio.Nursery) -> None:
        self._runners, self._nursery, self.home = runners, nursery, runners.home
        self._turn = trio.Lock()
        self._work: dict[bytes, _ResponseTask] = {}
        self._stamps: dict[bytes, str] = {}
        self.failures: dict[bytes, ResponseStatus] = {}

    # Offers

    async def create_offer(self, service: CoalitionService, form: OfferRequest) -> OwnOffer:
        """Sign an offer if its table fits the terms. Raises: Refused: `offer_refused`, with all that does not fit."""
        core = service.core
        async with self._turn:
            form = await service.call(
                lambda: offers.normalize_offer_columns(
                    form, get_current_pool_tables(core.holdings)[form.table]
                )
            )
            body, is_new = await service.call(offers.draft_offer, core, self.home, form)
            data = await service.call(offers.resolve_offered_data, core, self.home, form, body)
            try:
                done = await self._runners.run_job(
                    POOL, CheckOfferJob(data, body.least_group, new_memory=is_new, new_cut=form.cut)
                )
                if done.code or done.misfits:
                    reasons = done.misfits or [describe_job_failure(done)]
                    raise offers.build_offer_refusal(
                        "\n".join(["The table was not offered.", *reasons, *done.assumptions])
                    )
            except BaseException:
                if is_new:
                    with trio.CancelScope(shield=True):
                        await trio.Path(data.memory).unlink(missing_ok=True)
                raise
            offer = await service.call(offers.publish_offer, core, self.home, form, body)
        self._stamps[offer.id] = data.stamp
        return await service.call(listings.describe_own_offer, core, self.home, offer, done)

    async def update_offer(self, service: CoalitionService, form: OfferChangeRequest) -> OwnOffer:
        """Withdraw an offer, or accept the loss of its memory. Raises: Refused: `offer_refused`."""
        core = service.core
        offer = await service.call(offers.find_own_offer, core, form.table)
        if offer is None:
            raise offers.build_offer_refusal(
                f"Your organization does not offer {form.table}.", "To list your offers, run `comity offer`."
            )
        if form.change == "withdraw":
            await service.call(offers.withdraw_offer, core, form.table)
            self._runners.stop_idle_runner(POOL)
            return await service.call(listings.describe_own_offer, core, self.home, offer, JobResult())
        async with self._turn:
            done = await self.check_offered_table(service, offer)
            if not done.lacks_memory:
                raise offers.build_offer_refusal(
                    describe_job_failure(done)
                    or f"The response history for {form.table} is intact, so there is no loss to accept."
                    " Use --accept-loss only if the history is lost, is full, or no longer matches the table."
                )
            own_form = (await service.call(offers.resolve_data_for_offer, core, self.home, offer)).form
            cut = await service.call(core.clock.now) if own_form.cut else 0
            body = msgspec.structs.replace(offer.body, forgets=True, cut=cut)
            data = await service.call(offers.resolve_offered_data, core, self.home, own_form, body)
            # The record comes first: no memory begins anew without it.
            offer = await service.call(offers.publish_offer, core, self.home, own_form, body)
            try:
                done = await self._runners.run_job(
                    POOL, CheckOfferJob(data, body.least_group, new_memory=True, new_cut=own_form.cut)
                )
                recalls = await service.call(
                    site_responses.build_history_replay_jobs, core, self.home, body.memory
                )
                for recall in recalls:
                    if failure := describe_job_failure(await self._runners.run_job(POOL, recall)):
                        raise offers.build_offer_refusal(
                            f"The response history could not be reset: {failure}"
                        )
            except BaseException:
                with trio.CancelScope(shield=True):
                    await trio.Path(data.memory).unlink(missing_ok=True)
                raise
        return await service.call(listings.describe_own_offer, core, self.home, offer, done)

    async def check_offered_table(self, service: CoalitionService, offer: OfferRecord) -> JobResult:
        """Compare the offered table, as it is now, with the terms."""
        core = service.core
        if ended := await service.call(explain_why_inactive, core.holdings, offer, core.clock.now()):
            return JobResult("offer_refused", f"Offer the table again, because {ended}.")
        try:
            data = await service.call(offers.resolve_data_for_offer, core, self.home, offer)
            return await self._runners.run_job(POOL, CheckOfferJob(data, offer.body.least_group))
        except RequestRefusedError as refusal:
            return JobResult(refusal.code, refusal.message, private=refusal.hint)

    # Answers

    async def handle_response_request(
        self, service: CoalitionService, member: str, request: SiteQueryFrame
    ) -> SiteResponseFrame:
        """Reply to a member that asks for an answer. Only the asker gets it."""
        core = service.core
        question = await service.call(lambda: core.holdings.get(request.question, PooledQuery))
        if question is None or question.member != member:
            return SiteResponseFrame(
                "declined", "the site has no record of this query from your organization"
            )
        try:
            if request.again:
                standing = await service.call(site_responses.get_response_status, core, self.home, question)
                is_remembered = standing.state == "left"
            else:
                if (worked := await self._wait_for_response(service, question, request.pooled)) is None:
                    return SiteResponseFrame("working")
                standing, is_remembered = worked, worked.state in ("ready", "left")
            if standing.made is None or not is_remembered:
                return standing.to_refusal_frame()
            return await service.call(
                site_responses.release_response, core, self.home, question, standing.made
            )
        except RequestRefusedError:
            return SiteResponseFrame("waits")

    async def _wait_for_response(
        self, service: CoalitionService, question: QuestionRecord, pooled: bytes | None
    ) -> ResponseStatus | None:
        """The outcome of `_advance`; None if it takes longer. The work goes on if the asker stops waiting."""

        def discard_task(work: _ResponseTask) -> None:
            if self._work.get(question.id) is work:
                del self._work[question.id]

        async def run_task(work: _ResponseTask) -> None:
            async def update_status() -> None:
                work.standing = await self._prepare_response(service, question, pooled, leaves=True)

            await service.run_and_log_errors(question.member, update_status)
            work.done.set()
            await trio.sleep(FRESH_S)
            discard_task(work)

        if (work := self._work.get(question.id)) is None:
            work = self._work[question.id] = _ResponseTask()
            self._nursery.start_soon(run_task, work)
        with trio.move_on_after(REPLY_S):
            await work.done.wait()
            discard_task(work)
            return work.standing
        return None

    async def _prepare_response(
        self, service: CoalitionService, question: QuestionRecord, pooled: bytes | None, *, leaves: bool
    ) -> ResponseStatus:
        """Make the answer if a version is due. If it `leaves`, a `ready` answer is checked again, and remembered."""
        async with self._turn:
            try:
                standing = await self._compute_until_settled(service, question, pooled, leaves=leaves)
            except (RequestRefusedError, ConfigError) as exc:
                standing = ResponseStatus(
                    "waits", ": ".join(filter(None, (str(exc), getattr(exc, "hint", ""))))
                )
        before = self.failures.pop(question.id, None)
        if standing.made is None:
            self.failures[question.id] = standing
            if standing != before:
                # The reason may quote values of the table.
                log.warning("question_unanswered", question=question.id.hex(), state=standing.state)
        return standing

    async def _compute_until_settled(
        self, service: CoalitionService, question: QuestionRecord, pooled: bytes | None, *, leaves: bool
    ) -> ResponseStatus:
        core, conflicts, tries = service.core, False, 0
        while True:
            move = await service.call(
                site_responses.plan_response, core, self.home, question, pooled, conflicts=conflicts
            )
            if isinstance(move, ResponseStatus):
                if move.made is None or move.state != "ready":
                    return move
                if not leaves or await self._add_to_history(service, question, move.made):
                    return move
                conflicts = True
                continue
            if tries == TRIES_MAX:
                standing = await service.call(site_responses.get_response_status, core, self.home, question)
                return ResponseStatus("waits", standing.reason or "the table keeps changing")
            if (failure := await self._compute_response(service, question, move)) is not None:
                return failure
            conflicts, tries = False, tries + 1

    async def _compute_response(
        self, service: CoalitionService, question: QuestionRecord, job: SiteResponseJob
    ) -> ResponseStatus | None:
        """Have the runner make a version, and keep its file. Returns why it has not."""
        done = await self._runners.run_job(POOL, job)
        if done.file is None:
            if done.code == "question_refused":
                return ResponseStatus("declined", done.message, is_public=True)
            return ResponseStatus(
                "declined" if done.code == "offer_refused" else "waits", describe_job_failure(done)
            )
        answer = await service.call(lambda: next(iter_own_query_versions(service.core, question)))
        kept = pool_files.StoredStatistics(
            done.file, job.data.stamp, done.lacks_memory, done.withheld, job.data.is_governed
        )
        await trio.to_thread.run_sync(pool_files.save_statistics, self.home, answer.id, kept)
        return None

    async def _add_to_history(
        self, service: CoalitionService, question: QuestionRecord, answer: VersionRecord
    ) -> bool:
        """Check an answer against the site's memory, and add it. False if a new version is needed."""
        offer = await service.call(offers.find_own_offer, service.core, question.body.table)
        kept = await trio.to_thread.run_sync(pool_files.load_statistics, self.home, answer.id)
        if offer is None or kept is None:
            return False
        data = await service.call(offers.resolve_data_for_offer, service.core, self.home, offer)
        done = await self._runners.run_job(
            POOL, RecordResponseJob(data, answer.body.content.digest.hex(), kept.lacks_memory)
        )
        if done.code not in ("", "copy_outdated"):
            raise offers.build_offer_refusal(describe_job_failure(done))
        return not done.code

    # In the background

    async def run_background_tasks(self, service: CoalitionService) -> None:
        """Prepare the answers to new questions, and look at the offered data, until cancelled."""
        core, last_place, look_at = service.core, 0, trio.current_time() + LOOK_EVERY_S
        while True:
            await trio.sleep(PULL_EVERY_S)
            if not await service.call(lambda: core.holdings.state.count("offer")):
                continue
            if is_due := trio.current_time() >= look_at:
                last_place, look_at = 0, trio.current_time() + LOOK_EVERY_S
                await service.run_and_log_errors("this node", partial(self._check_offered_data, service))
            if places := await service.call(_list_open_query_rows, core, last_place):
                last_place = places[-1]
                await service.run_and_log_errors(
                    "this node", partial(self._prepare_pending_responses, service, places, retries=is_due)
                )

    async def _prepare_pending_responses(
        self, service: CoalitionService, places: list[int], *, retries: bool
    ) -> None:
        pages = _iter_unanswered_queries(service.core, places)
        while (page := await service.call(lambda: next(pages, None))) is not None:
            for question in page:
                failure = self.failures.get(question.id)
                if failure is None or (retries and failure.state == "waits"):
                    await self._prepare_response(service, question, None, leaves=False)

    async def _check_offered_data(self, service: CoalitionService) -> None:
        """Warn if a new version of an offered table does not fit. Delete the figures that a withdrawal has reached."""
        core = service.core
        await service.call(site_responses.delete_out_of_date_results, core, self.home)
        for offer in await service.call(offers.list_active_offers, core):
            stamp = ""
            with suppress(RequestRefusedError, KeyError):
                stamp = (await service.call(offers.resolve_data_for_offer, core, self.home, offer)).stamp
            if self._stamps.get(offer.id) != stamp:
                self._stamps[offer.id] = stamp
                done = await self.check_offered_table(service, offer)
                if done.code or done.misfits:
                    log.warning("offer_misfit", table=offer.body.table)


def _list_open_query_rows(core: CoalitionCore, after: int) -> list[int]:
    """The places in the store of the questions that may still be open."""
    return core.store.list_row_numbers("question", core.clock.now() - QUESTION_S_MAX, after)


def _iter_unanswered_queries(core: CoalitionCore, places: list[int]) -> Iterator[list[QuestionRecord]]:
    """The questions that this site takes, and has made no version for. Other work gets its turn between the pages."""
    if core.is_disk_reverted or not offers.list_active_offers(core):
        return
    newest_first = reversed(places)
    while some_places := list(islice(newest_first, READ_TOGETHER)):
        page = core.holdings.get_all(
            (row.id for row in core.store.get_by_row_numbers(some_places)), PooledQuery
        )
        unanswered = (
            question
            for question in page
            if not core.store.list_heads(get_own_query_asset_id(core, question, ANSWERS), "")
        )
        yield [question for question in unanswered if not explain_query_declined(core, question)]
