"""Runs a site's pooled query tasks: checking offered tables, computing responses, and replying to requesters.

A separate runner process reads the tables, so that a slow table never delays the node's worker thread, which also
votes. Responses are computed one at a time.

The module also handles `--accept-loss`, with which an operator resets a lost history of sent responses.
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
    PooledQueryRecord,
    explain_why_inactive,
    get_current_pool_tables,
)
from comity.node.agents.runners import POOL_RUNNER_NAME, RunnerManager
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
from comity.protocol.pooling.records import QUERY_OPEN_S_MAX, SITE_RESPONSES, PooledQuery

REPLY_TIMEOUT_S: Final = 2.0
"""If a response takes longer than this, the requester is told that the site is still working, and retries."""
RESULT_TTL_S: Final = 5.0
"""How long a finished task's status is used to serve requests. A later request starts the task again."""
POLL_INTERVAL_S: Final = 60.0
"""Time between checks of the offered data, and between retries of responses whose steps were deferred."""
READ_BATCH_SIZE: Final = 200
"""Number of queries to read on the worker thread before yielding to other work."""
TRIES_MAX: Final = 2
"""Maximum number of response versions computed for one request. A rule or filter list may change during the first
attempt.
"""

log = structlog.get_logger("comity.node")


@dataclass(slots=True)
class _ResponseTask:
    done: trio.Event = field(default_factory=trio.Event)
    status: ResponseStatus = field(default_factory=lambda: ResponseStatus("declined"))


class Site:
    """A node's role as a site for pooled queries, covering its offers and responses in all of its coalitions.

    Attributes:
        failures: For each query ID, why the last attempt produced no response.
    """

    def __init__(self, runners: RunnerManager, nursery: trio.Nursery) -> None:
        self._runners = runners
        self._nursery = nursery
        self.home = runners.home
        self._lock = trio.Lock()
        self._tasks: dict[bytes, _ResponseTask] = {}
        self._stamps: dict[bytes, str] = {}
        self.failures: dict[bytes, ResponseStatus] = {}

    # Offers

    async def create_offer(self, service: CoalitionService, request: OfferRequest) -> OwnOffer:
        """Sign and publish an offer if its table matches the coalition's table definition.

        Raises:
            `RequestRefusedError`: `offer_refused`, listing every mismatch.
        """
        core = service.core
        async with self._lock:
            request = await service.call(
                lambda: offers.normalize_offer_columns(
                    request, get_current_pool_tables(core.record_set)[request.table]
                )
            )
            body, is_new = await service.call(offers.draft_offer, core, self.home, request)
            data = await service.call(offers.resolve_offered_data, core, self.home, request, body)
            try:
                result = await self._runners.run_job(
                    POOL_RUNNER_NAME,
                    CheckOfferJob(data, body.least_group, new_memory=is_new, new_cut=request.cut),
                )
                if result.code or result.misfits:
                    reasons = result.misfits or [describe_job_failure(result)]
                    raise offers.build_offer_refusal(
                        "\n".join(["The table was not offered.", *reasons, *result.assumptions])
                    )
            except BaseException:
                if is_new:
                    with trio.CancelScope(shield=True):
                        await trio.Path(data.memory).unlink(missing_ok=True)
                raise
            offer = await service.call(offers.publish_offer, core, self.home, request, body)
        self._stamps[offer.id] = data.stamp
        return await service.call(listings.describe_own_offer, core, self.home, offer, result)

    async def update_offer(self, service: CoalitionService, request: OfferChangeRequest) -> OwnOffer:
        """Withdraw a table's offer for pooled queries, or reset the history of the responses sent from that table.

        The operator requests a reset with `--accept-loss`. A reset is allowed only if the history is lost, is full, or
        no longer matches the table.

        Raises:
            `RequestRefusedError`: `offer_refused`, or `governance_missing` if a coalition is unavailable.
        """
        core = service.core
        offer = await service.call(offers.find_own_offer, core, request.table)
        if offer is None:
            raise offers.build_offer_refusal(
                f"Your organization does not offer {request.table}.",
                "To list your offers, run `comity offer`.",
            )
        if request.change == "withdraw":
            await service.call(offers.withdraw_offer, core, request.table)
            self._runners.stop_idle_runner(POOL_RUNNER_NAME)
            return await service.call(listings.describe_own_offer, core, self.home, offer, JobResult())
        async with self._lock:
            result = await self.check_offered_table(service, offer)
            if not result.lacks_memory:
                raise offers.build_offer_refusal(
                    describe_job_failure(result)
                    or f"The response history for {request.table} is intact, so there is no loss to accept."
                    " Use --accept-loss only if the history is lost, is full, or no longer matches the table."
                )
            await service.call(site_responses.require_complete_query_history, core)
            offer_request = (await service.call(offers.resolve_data_for_offer, core, self.home, offer)).form
            cut = await service.call(core.clock.now) if offer_request.cut else 0
            body = msgspec.structs.replace(offer.body, forgets=True, cut=cut)
            data = await service.call(offers.resolve_offered_data, core, self.home, offer_request, body)
            # Publish the record first, so that a response history is never reset without a signed record.
            offer = await service.call(offers.publish_offer, core, self.home, offer_request, body)
            try:
                result = await self._runners.run_job(
                    POOL_RUNNER_NAME,
                    CheckOfferJob(data, body.least_group, new_memory=True, new_cut=offer_request.cut),
                )
                replay_jobs = await service.call(
                    site_responses.build_history_replay_jobs, core, self.home, body.memory
                )
                for replay_job in replay_jobs:
                    if failure := describe_job_failure(
                        await self._runners.run_job(POOL_RUNNER_NAME, replay_job)
                    ):
                        raise offers.build_offer_refusal(
                            f"The response history could not be reset: {failure}"
                        )
            except BaseException:
                with trio.CancelScope(shield=True):
                    await trio.Path(data.memory).unlink(missing_ok=True)
                raise
        return await service.call(listings.describe_own_offer, core, self.home, offer, result)

    async def check_offered_table(self, service: CoalitionService, offer: OfferRecord) -> JobResult:
        """Check the current contents of an offered table against the coalition's table definition."""
        core = service.core
        if end_reason := await service.call(explain_why_inactive, core.record_set, offer, core.clock.now()):
            return JobResult("offer_refused", f"Offer the table again, because {end_reason}.")
        try:
            data = await service.call(offers.resolve_data_for_offer, core, self.home, offer)
            return await self._runners.run_job(POOL_RUNNER_NAME, CheckOfferJob(data, offer.body.least_group))
        except RequestRefusedError as refusal:
            return JobResult(refusal.code, refusal.message, private=refusal.hint)

    # Responses

    async def handle_response_request(
        self, service: CoalitionService, member: str, request: SiteQueryFrame
    ) -> SiteResponseFrame:
        """Reply to a member that requests this site's response to a query. Only the query's requester receives it."""
        core = service.core
        query = await service.call(lambda: core.record_set.get(request.question, PooledQuery))
        if query is None or query.member != member:
            return SiteResponseFrame(
                "declined", "the site has no record of this query from your organization"
            )
        try:
            if request.again:
                status = await service.call(site_responses.get_response_status, core, self.home, query)
                is_in_history = status.state == "left"
            else:
                if (task_status := await self._wait_for_response(service, query, request.pooled)) is None:
                    return SiteResponseFrame("working")
                status = task_status
                is_in_history = task_status.state in ("ready", "left")
            if status.version is None or not is_in_history:
                return status.to_refusal_frame()
            return await service.call(site_responses.release_response, core, self.home, query, status.version)
        except RequestRefusedError:
            return SiteResponseFrame("waits")

    async def _wait_for_response(
        self, service: CoalitionService, query: PooledQueryRecord, pooled: bytes | None
    ) -> ResponseStatus | None:
        """Wait briefly for the response to a query to be prepared, and return its status or `None` on timeout.

        The work continues in the background if the requester stops waiting.
        """

        def discard_task(task: _ResponseTask) -> None:
            if self._tasks.get(query.id) is task:
                del self._tasks[query.id]

        async def run_task(task: _ResponseTask) -> None:
            async def update_status() -> None:
                task.status = await self._prepare_response(service, query, pooled, will_send=True)

            await service.run_and_log_errors(query.member, update_status)
            task.done.set()
            await trio.sleep(RESULT_TTL_S)
            discard_task(task)

        if (task := self._tasks.get(query.id)) is None:
            task = self._tasks[query.id] = _ResponseTask()
            self._nursery.start_soon(run_task, task)
        with trio.move_on_after(REPLY_TIMEOUT_S):
            await task.done.wait()
            discard_task(task)
            return task.status
        return None

    async def _prepare_response(
        self, service: CoalitionService, query: PooledQueryRecord, pooled: bytes | None, *, will_send: bool
    ) -> ResponseStatus:
        """Compute a new response to a pooled query if necessary, and return the response's status.

        Args:
            will_send: Whether the caller is about to send the response. If so, the site checks once more that the
                response is safe to send, given the responses that it sent earlier. It then adds the response to its
                history of sent responses.
        """
        async with self._lock:
            try:
                status = await self._compute_until_settled(service, query, pooled, will_send=will_send)
            except (RequestRefusedError, ConfigError) as exc:
                status = ResponseStatus(
                    "waits", ": ".join(filter(None, (str(exc), getattr(exc, "hint", ""))))
                )
        previous_failure = self.failures.pop(query.id, None)
        if status.version is None:
            self.failures[query.id] = status
            if status != previous_failure:
                # Don't log the reason, because it may quote values from the table.
                log.warning("question_unanswered", question=query.id.hex(), state=status.state)
        return status

    async def _compute_until_settled(
        self, service: CoalitionService, query: PooledQueryRecord, pooled: bytes | None, *, will_send: bool
    ) -> ResponseStatus:
        core = service.core
        conflicts = False
        tries = 0
        while True:
            plan = await service.call(
                site_responses.plan_response, core, self.home, query, pooled, conflicts=conflicts
            )
            if isinstance(plan, ResponseStatus):
                if plan.version is None or plan.state != "ready":
                    return plan
                if not will_send or await self._add_to_history(service, query, plan.version):
                    return plan
                conflicts = True
                continue
            if tries == TRIES_MAX:
                status = await service.call(site_responses.get_response_status, core, self.home, query)
                return ResponseStatus("waits", status.reason or "the table keeps changing")
            if (failure := await self._compute_response(service, query, plan)) is not None:
                return failure
            conflicts = False
            tries = tries + 1

    async def _compute_response(
        self, service: CoalitionService, query: PooledQueryRecord, job: SiteResponseJob
    ) -> ResponseStatus | None:
        """Have the runner compute a new version of a response, and save its file.

        Return `None` on success, or a status that explains the failure.
        """
        result = await self._runners.run_job(POOL_RUNNER_NAME, job)
        if result.file is None:
            if result.code == "question_refused":
                return ResponseStatus("declined", result.message, is_public=True)
            return ResponseStatus(
                "declined" if result.code == "offer_refused" else "waits", describe_job_failure(result)
            )
        response = await service.call(lambda: next(iter_own_query_versions(service.core, query)))
        stored = pool_files.StoredStatistics(
            result.file, job.data.stamp, result.lacks_memory, result.withheld, job.data.is_governed
        )
        await trio.to_thread.run_sync(pool_files.save_statistics, self.home, response.id, stored)
        return None

    async def _add_to_history(
        self, service: CoalitionService, query: PooledQueryRecord, response: VersionRecord
    ) -> bool:
        """Add a pooled query response to the site's history of sent responses, if it is still safe to send.

        Return `False` if the response must be recomputed instead, for example because it conflicts with a response that
        the site has already sent.
        """
        offer = await service.call(offers.find_own_offer, service.core, query.body.table)
        stored = await trio.to_thread.run_sync(pool_files.load_statistics, self.home, response.id)
        if offer is None or stored is None:
            return False
        data = await service.call(offers.resolve_data_for_offer, service.core, self.home, offer)
        result = await self._runners.run_job(
            POOL_RUNNER_NAME, RecordResponseJob(data, response.body.content.digest.hex(), stored.lacks_memory)
        )
        if result.code not in ("", "copy_outdated"):
            raise offers.build_offer_refusal(describe_job_failure(result))
        return not result.code

    # Background tasks

    async def run_background_tasks(self, service: CoalitionService) -> None:
        """Prepare responses to new queries and periodically check the offered data, until canceled."""
        core = service.core
        last_row = 0
        next_check_at = trio.current_time() + POLL_INTERVAL_S
        while True:
            await trio.sleep(PULL_EVERY_S)
            if not await service.call(lambda: core.record_set.state.count("offer")):
                continue
            if is_due := trio.current_time() >= next_check_at:
                last_row = 0
                next_check_at = trio.current_time() + POLL_INTERVAL_S
                await service.run_and_log_errors("this node", partial(self._check_offered_data, service))
            if row_ids := await service.call(_list_open_query_rows, core, last_row):
                last_row = row_ids[-1]
                await service.run_and_log_errors(
                    "this node", partial(self._prepare_pending_responses, service, row_ids, retries=is_due)
                )

    async def _prepare_pending_responses(
        self, service: CoalitionService, row_ids: list[int], *, retries: bool
    ) -> None:
        pages = _iter_unanswered_queries(service.core, row_ids)
        while (page := await service.call(lambda: next(pages, None))) is not None:
            for query in page:
                failure = self.failures.get(query.id)
                if failure is None or (retries and failure.state == "waits"):
                    await self._prepare_response(service, query, None, will_send=False)

    async def _check_offered_data(self, service: CoalitionService) -> None:
        """Warn if an offered table has changed and no longer matches its definition, and delete stale aggregates.

        Aggregates are stale if they are affected by a person's withdrawal of consent.
        """
        core = service.core
        await service.call(site_responses.delete_out_of_date_results, core, self.home)
        for offer in await service.call(offers.list_active_offers, core):
            stamp = ""
            with suppress(RequestRefusedError, KeyError):
                stamp = (await service.call(offers.resolve_data_for_offer, core, self.home, offer)).stamp
            if self._stamps.get(offer.id) != stamp:
                self._stamps[offer.id] = stamp
                result = await self.check_offered_table(service, offer)
                if result.code or result.misfits:
                    log.warning("offer_misfit", table=offer.body.table)


def _list_open_query_rows(core: CoalitionCore, after: int) -> list[int]:
    """Return the database row numbers of the pooled queries that are recent enough to still be open."""
    return core.store.list_row_numbers("question", core.clock.now() - QUERY_OPEN_S_MAX, after)


def _iter_unanswered_queries(core: CoalitionCore, row_ids: list[int]) -> Iterator[list[PooledQueryRecord]]:
    """Yield pages of the queries that this site accepts but hasn't computed a response for.

    Other work can run between pages.
    """
    if core.is_disk_reverted or not offers.list_active_offers(core):
        return
    newest_first = reversed(row_ids)
    while batch := list(islice(newest_first, READ_BATCH_SIZE)):
        page = core.record_set.get_all((row.id for row in core.store.get_by_row_numbers(batch)), PooledQuery)
        unanswered = (
            query
            for query in page
            if not core.store.list_heads(get_own_query_asset_id(core, query, SITE_RESPONSES), "")
        )
        yield [query for query in unanswered if not explain_query_declined(core, query)]
