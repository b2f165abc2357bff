"""Obtains the permits for an agent's call, and decides whether an earlier permit can be reused for another query.

A permit can be reused only as long as a new request would get the same decision, and never for other SQL that an
approver has declined. The records of a request that has returned data must not show it as waiting or blocked.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import trio

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.state_machines.tracked_intent import TrackedIntent, extract_decisive_fields
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.access_checks.request import AccessRequest, Remedy, list_step_permits
from comity.node.access_checks.sending import require_step_may_proceed
from comity.node.agents import tables as catalogue
from comity.node.agents.call_queue import AgentCallQueue
from comity.node.agents.delegations import Agent
from comity.node.agents.drafts import require_readable_sources
from comity.node.agents.tables import QueryTable
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import PermittedStep
from comity.node.client.step_schemas import StepMeasurement, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.service import CoalitionService
from comity.node.derived_state.agents import get_agent_requests
from comity.node.derived_state.approvers import list_intent_approvals
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.intent_status import SERVED_REASON
from comity.node.derived_state.query_approvals import is_agent_read, is_statement_declined
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.step_responses import PENDING_OUTCOMES, PERMITTED_OUTCOMES, get_tracked_intent
from comity.node.intents.deciding import decisions, intent_submission
from comity.node.intents.drafting import coalition_drafts
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.deciding_coalitions import find_latest_input_version
from comity.node.intents.drafting.drafts import IntentDraft, build_draft_evaluation_context
from comity.node.intents.drafting.filter_lists import add_filter_list_inputs
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.agent_requests import AgentRequest
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.code_reviews import compute_sql_source_digest
from comity.protocol.errors import ComityError
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX

VOTE_TIMEOUT_S: Final = 10.0
"""How long the first response to a call waits for the members' votes."""
POLL_INTERVAL_S: Final = 0.1
"""The interval for polling an intent whose changes trigger no notification, such as an intent in another coalition."""
REUSABLE_PERMITS_MAX: Final = 64
"""The number of an agent's most recent permits to consider reusing for a query before requesting a new permit."""
STATEMENT_ERROR_CODES: Final = ("sql_wrong", "not_a_query", "query_timeout", "query_memory", "answer_large")


@dataclass(frozen=True)
class PermittedCall:
    """One request from an agent, together with the permits under which it runs.

    A subclass in `comity.node.api.agent_tools` adds the tools that agents call.
    """

    service: CoalitionService
    calls: AgentCallQueue
    defaults: Callable[[], StepDefaults]
    agent: Agent
    request: AgentRequest
    is_counted: bool
    outdated: list[str] = field(default_factory=list[str])
    """The intents of earlier requests that this call has found to be no longer reusable."""

    async def _call_on_worker_thread[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call `function` on the node's worker thread, after waiting for the agent's turn to use that thread.

        If the agent's tool call has been canceled, the cancellation takes effect in this method. However, a tool call
        that has already materialized a version can no longer be canceled.
        """
        with trio.CancelScope(shield=bool(self.request.version)):
            async with self.calls.acquire_worker_thread(self.agent.subject, is_counted=self.is_counted):
                return await self.service.call(function, *arguments)
        raise AssertionError("unreachable code: nothing cancels this scope")

    def _require_readable_sources(self, tables: list[QueryTable]) -> None:
        for table in tables:
            require_readable_sources(self.agent, table, self.request, self.defaults())

    def _get_filter_list_versions(self, tables: list[QueryTable], asset: str) -> object:
        """Return the latest version of each filter list that may apply to an agent's call.

        A filter list may apply to the extract of any table that the call reads (`tables`). It may also apply to the
        asset that the call writes (`asset`), if there is one.
        """
        step = catalogue.build_base_step(self.request, [], None)
        steps = [catalogue.build_extract_step(step, tables, self.agent.first_credential.member)]
        steps += [catalogue.build_result_step(step, asset, None)] if asset else []
        return [
            _find_latest_filter_lists(self.service.core, candidate_step, self.agent.realm)
            for candidate_step in steps
        ]

    def _matches_existing_intent(self, step: StepRequest, intent: str) -> bool:
        """Check whether submitting a step now would produce the same intent as one that was submitted earlier.

        The inputs, filter lists, execution mode, and coalitions must all be the same.
        """
        core = self.service.core
        defaults = self.defaults()
        intent_id = bytes.fromhex(intent)
        try:
            parts = coalition_drafts.draft_step_intents(core, add_filter_list_inputs(core, step), defaults)
        except RequestRefusedError:
            return False
        rows = {
            coalition_core: coalition_core.store.get_intent(local_intent)
            for coalition_core, local_intent in list_linked_intents(core, intent_id)
        }
        submitted_keys = {
            coalition_core: row.dedup for coalition_core, row in rows.items() if row is not None
        }
        return bool(parts) and submitted_keys == {part.core: part.chosen.draft.dedup for part in parts}

    async def _require_unchanged_decision(self, permitted: PermittedStep, *, may_have_waited: bool) -> None:
        """Check that the decision on an already permitted step still allows the same outputs.

        Pass `may_have_waited=True` if time may have passed since the step was submitted, for example while waiting for
        an approval. The method then also checks that the step's inputs are still the latest versions.

        Raises:
            `StaleDecisionError`: if either check fails.
        """
        earlier_response = permitted.answer
        if earlier_response.intent and (
            (
                may_have_waited
                and not await self._call_on_worker_thread(
                    self._matches_existing_intent, permitted.form, earlier_response.intent
                )
            )
            or (await self._await_votes(earlier_response, None)).outputs != earlier_response.outputs
        ):
            raise StaleDecisionError

    async def _obtain_extract_decision(
        self, tables: list[QueryTable], context: StepMeasurement | None, deadline: float | None
    ) -> tuple[PermittedStep, list[QueryTable]]:
        """Get a decision on an extract that includes the given tables, reusing an earlier permit if possible.

        Returns the decision and the list of tables in the extract. If a permit is reused, that list may include tables
        that weren't requested.
        """
        request = self.request
        member = self.agent.first_credential.member
        if not tables:
            return PermittedStep(
                catalogue.build_base_step(request, [], context), StepResponse("", "execute")
            ), []
        for earlier in await self._call_on_worker_thread(self._find_reusable_requests):
            if await self._call_on_worker_thread(self._would_override_decline, earlier.intents[0]):
                continue
            reusable = await self._call_on_worker_thread(
                self._find_reusable_decision, earlier, tables, context
            )
            if reusable is not None and reusable[0].answer.outcome in PERMITTED_OUTCOMES:
                with suppress(StaleDecisionError):
                    response = await self._await_votes(reusable[0].answer, None)
                    if response.outcome in PERMITTED_OUTCOMES:
                        request.intents, request.opens = [response.intent], earlier.id == request.id
                        return PermittedStep(reusable[0].form, response), reusable[1]
            self.outdated.append(earlier.intents[0])
        step = await self._call_on_worker_thread(
            catalogue.build_extract_step, catalogue.build_base_step(request, tables, context), tables, member
        )
        request.intents = []
        request.opens = True
        served_runs = await self._call_on_worker_thread(self._list_served_runs)
        response = await self._submit_and_await_votes(replace(step, going=served_runs), deadline)
        return PermittedStep(step, response), tables

    def _list_served_runs(self) -> list[str]:
        """List the requests with this SQL that were served under outdated intents, which must not be resumed."""
        requests = get_agent_requests(self.service.core)
        runs = list[str]()
        for intent in set(self.outdated):
            served = requests.list_finished_under_intent(self.request.agent, intent)
            runs += [earlier.id for earlier in served if earlier.opens]
        return runs

    def _would_override_decline(self, intent: str) -> bool:
        """Check whether `intent` was approved for other SQL, and an approver has declined this request's SQL."""
        statement = self.request.statement
        extracts = set[str]()
        is_approved = False
        digest = statement.compute_digest() if statement is not None else b""
        for core, intent_id in list_linked_intents(self.service.core, bytes.fromhex(intent)):
            record = core.record_set.get(intent_id, Intent)
            if record is not None and record.body.code.digest != digest:
                extracts.update(group.asset for group in record.body.classes)
                is_approved = is_approved or bool(list_intent_approvals(core, record))
        return is_approved and is_statement_declined(self.service.core, extracts, digest)

    def _commit_to_serving(self, tables: list[QueryTable], extract: StepResponse) -> None:
        """Repeat the node's own checks before data is returned or stored, and withdraw the intents that still wait.

        Raises:
            `StaleDecisionError`: if the SQL was declined during the call.
            `RequestRefusedError`: `source_restricted`, or `request_over` if the request's own intent has failed.
        """
        request = self.request
        cores = self.service.core.coalitions
        if not extract.intent or request.statement is None:
            return
        self._require_readable_sources(tables)
        if self._would_override_decline(extract.intent):
            raise StaleDecisionError
        if any(core.store.list_intents(run=request.id, status=("refused", "expired")) for core in cores):
            message = "This request was refused or expired while it was waiting."
            raise RequestRefusedError("request_over", message, 409, "Submit the request again.")
        linked = list_linked_intents(self.service.core, bytes.fromhex(extract.intent))
        in_use = {intent for _, intent in linked}
        # The request's own purpose is empty if the agent relies on the default.
        purpose = get_tracked_intent(*linked[0]).intent.body.purpose
        same_query = (request.agent, purpose, request.statement.compute_digest())
        for core in cores:
            for intent in [tracked.intent for tracked in core.requester.list_active_intents()]:
                body = intent.body
                is_same = (
                    is_agent_read(body) and (body.requester, body.purpose, body.code.digest) == same_query
                )
                if intent.id not in in_use and (is_same or body.run.run == request.id):
                    reason = SERVED_REASON if is_same else "withdrawn"
                    decisions.withdraw_undecided([(core, intent.id)], reason)

    def _find_reusable_requests(self) -> list[AgentRequest]:
        """Return the agent's earlier requests whose permits the current request might reuse, smallest extract first.

        An earlier request qualifies only if all of these are true:

        - Its extract contains every table version that the current request reads.
        - It has the same credential and purpose.
        - It has the same SQL. Different SQL is allowed if nobody has signed either statement as its reviewer or author.
        - Creating its extract didn't fail. This matters only if the extract has more tables than the current request
          needs.

        As a side effect, earlier requests that read other versions of the same tables are added to `self.outdated`.
        """
        request = self.request
        now = self.service.core.clock.now()
        candidates = [
            earlier
            for earlier in get_agent_requests(self.service.core).list_with_reusable_permits(
                request.agent, REUSABLE_PERMITS_MAX
            )
            if (earlier.credential, earlier.purpose) == (request.credential, request.purpose)
            and earlier.intents
            and earlier.intents[0] not in self.outdated
            and not (
                earlier.outcome == "error"
                and earlier.code not in STATEMENT_ERROR_CODES
                and len(earlier.versions) > len(request.versions)
            )
            and now < earlier.at + VOTE_REQUEST_AGE_S_MAX
            and (
                earlier.statement == request.statement
                or not any(map(self._has_code_statements, (earlier, request)))
            )
        ]
        self.outdated.extend(
            earlier.intents[0]
            for earlier in candidates
            if any(earlier.versions.get(name, ids) != ids for name, ids in request.versions.items())
        )
        covering = (earlier for earlier in candidates if request.versions.items() <= earlier.versions.items())
        return sorted(covering, key=lambda candidate: len(candidate.versions))

    def _has_code_statements(self, request: AgentRequest) -> bool:
        """Check whether anyone has signed a request's SQL as its reviewer or author.

        If so, the request's permit cannot be reused for different SQL.
        """
        source = compute_sql_source_digest(request.statement) if request.statement is not None else b""
        return any(core.record_set.list_by_subject(source) for core in self.service.core.coalitions)

    def _find_reusable_decision(
        self, earlier: AgentRequest, tables: list[QueryTable], context: StepMeasurement | None
    ) -> tuple[PermittedStep, list[QueryTable]] | None:
        """Return the decision on an earlier request and the tables in its extract, if the decision can be reused.

        Returns `None` if submitting that request again now would produce a different intent.
        """
        tables_by_asset = {table.asset: table for table in tables}
        intent = earlier.intents[0]
        # After a restore, the node refuses to continue intents from before the restore.
        with suppress(RequestRefusedError):
            extract_tables = [
                tables_by_asset.get(name) or catalogue.require_queryable_table(self.agent, name)
                for name in earlier.versions
            ]
            self._require_readable_sources([table for table in extract_tables if table not in tables])
            step = catalogue.build_base_step(earlier, extract_tables, context)
            step = catalogue.build_extract_step(step, extract_tables, self.agent.first_credential.member)
            if self._matches_existing_intent(step, intent):
                return PermittedStep(
                    step, decisions.resolve_step_decision(self.service.core, bytes.fromhex(intent))
                ), extract_tables
        return None

    async def _submit_and_await_votes(self, step: StepRequest, deadline: float | None) -> StepResponse:
        def submit_and_save_request() -> StepResponse:
            core = self.service.core
            request = self.request
            response = decisions.submit_step(core, step, self.defaults())
            request.intents = [*request.intents, *filter(None, [response.intent])]
            get_agent_requests(core).save(request)
            return response

        return await self._await_votes(await self._call_on_worker_thread(submit_and_save_request), deadline)

    async def _await_votes(self, response: StepResponse, deadline: float | None) -> StepResponse:
        """Wait for the members to vote on a step's intent, and return the step's updated status.

        If `deadline` is given, keep waiting until that time for unmet requirements, such as approvals.
        """
        if not response.intent:
            return response
        intent = bytes.fromhex(response.intent)
        vote_deadline = trio.current_time() + VOTE_TIMEOUT_S
        while True:
            response = await self._call_on_worker_thread(_refresh_step_response, self.service.core, intent)
            is_voted = bool(response.needs or response.causes)
            if response.outcome == "held":
                # Members that are online vote shortly, for example once a new policy has taken effect.
                is_voted = not response.votes.keys() <= self.service.get_reachable_members()
            until = max(deadline or 0.0, 0.0 if is_voted else vote_deadline)
            if (
                response.outcome not in PENDING_OUTCOMES
                or trio.current_time() >= until
                or response.declined_approvals
            ):
                return response
            with trio.move_on_after(POLL_INTERVAL_S):
                await self.service.get_intent_change_event(intent).wait()


def _find_latest_filter_lists(core: CoalitionCore, step: StepRequest, realm: str) -> list[VersionSlot | None]:
    """Return the latest version of each filter list that the rules can apply to a step's outputs."""
    names = (
        resolve_asset_id(core, entry.asset)
        for entry in add_filter_list_inputs(core, replace(step, inputs=[])).inputs
    )
    versions = (find_latest_input_version(core.coalitions, name, "", realm) for name in names)
    return [version.slot if version is not None else None for version in versions]


def _refresh_step_response(core: CoalitionCore, intent: bytes) -> StepResponse:
    """Return an intent's status, and request a new vote if its permit is stale.

    A permit is stale if it has expired or can no longer be used, or if this node would now vote differently.

    Raises:
        `StaleDecisionError`: if data was returned under the intent, and it would now be deferred or refused. The caller
            then submits a new intent, so that a served request is never recorded as waiting or blocked.
    """
    response = decisions.resolve_step_decision(core, intent)
    is_stale = False
    linked = list_linked_intents(core, intent)
    if response.outcome == "defer" and "defer" in response.votes.values() and _has_served(core, intent):
        decisions.withdraw_undecided(linked)
        raise StaleDecisionError
    if response.outcome not in PERMITTED_OUTCOMES:
        return response
    for coalition, local_intent in linked:
        tracked = coalition.requester.get_tracked_intent(local_intent)
        if (
            tracked is None
            or tracked.permit is None
            or intent_submission.has_lapsed_permit(coalition, local_intent)
            or _would_vote_differently(coalition, tracked)
        ):
            if tracked is not None and _would_block(coalition, tracked) and _has_served(core, intent):
                raise StaleDecisionError
            coalition.retry_vote_request(local_intent)
            is_stale = True
    return StepResponse(response.intent, "defer") if is_stale else response


def _has_served(core: CoalitionCore, intent: bytes) -> bool:
    """Check whether an agent may have received data under one of an intent's permits."""
    core = core.coalitions.find_core_with_record(intent, core)
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or not core.store.find_by_subject(intent, "permit", limit=1):
        return False
    return bool(
        get_agent_requests(core).list_finished_under_intent(tracked.intent.body.requester, intent.hex())
    )


def _evaluate_again(core: CoalitionCore, tracked: TrackedIntent) -> Evaluation | EvaluationFault:
    offered = tuple(offer.record for offer in tracked.offered)
    return evaluate_vote_request(
        build_draft_evaluation_context(core, IntentDraft(tracked.intent.record, offered, b"", b""))
    )


def _would_block(core: CoalitionCore, tracked: TrackedIntent) -> bool:
    evaluation = _evaluate_again(core, tracked)
    return isinstance(evaluation, Evaluation) and any(
        group.outcome.mode.value not in PERMITTED_OUTCOMES for group in evaluation.classes
    )


def _would_vote_differently(core: CoalitionCore, tracked: TrackedIntent) -> bool:
    """Check whether this node would now vote differently on an intent, because of new records or the passage of time.

    For example, approvals expire, and rules can depend on the time of day.
    """
    own_vote = tracked.votes.get(core.identity.member)
    if own_vote is None:
        return False
    evaluation = _evaluate_again(core, tracked)
    return isinstance(evaluation, EvaluationFault) or extract_decisive_fields(
        evaluation.classes
    ) != extract_decisive_fields(own_vote.body.judgements)


def authorize_extract_access(
    core: CoalitionCore, home: NodeDirectory, extract: StepResponse
) -> AccessGrant[Literal["extract"]]:
    """Run the access check that allows an agent to receive an extract's rows, and return the grant.

    Raises:
        `StaleDecisionError`: if the members must vote again.
        `AccessDeniedError`: if a condition is not met and a new vote is not the remedy.
        `RequestRefusedError`: if a filter list can't be trusted, or the extract's rows are outdated.
    """
    permits = list_step_permits(core, bytes.fromhex(extract.intent)) if extract.intent else []
    if extract.intent and not permits:
        raise StaleDecisionError
    versions = [
        version
        for coalition_core, intent, permit in permits
        for version in iter_permitted_inputs(
            coalition_core, intent, list_permitted_groups(intent.body, permit.body.claims)
        )
    ]
    try:
        grant = authorize_access(AccessRequest("extract", core, versions, permits))
    except AccessDeniedError as refusal:
        if any(unmet.remedy is Remedy.NEW_DECISION for unmet in refusal.unmet):
            raise StaleDecisionError from refusal
        raise
    # A cached extract has no new start, so its lists are checked here.
    require_step_may_proceed(core, home, permits)
    return grant


class StaleDecisionError(ComityError):
    """An earlier decision no longer applies, because a new request would now be decided differently."""
