"""Runs the tools that AI agents call, and stores each call with its outcome.

The tools are `assets`, `explain`, `query`, `make`, `wait`, `why`, and `lineage`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Literal

import msgspec
import trio

from comity.node.access_checks.authorization import AccessGrant
from comity.node.agents import tables as catalogue
from comity.node.agents import tool_responses
from comity.node.agents.delegations import authenticate_agent_call, verify_agent_tickets
from comity.node.agents.drafts import trace_column_sources
from comity.node.agents.permits import (
    STATEMENT_ERROR_CODES,
    StaleDecisionError,
    authorize_extract_access,
)
from comity.node.agents.response_limits import fit_query_response
from comity.node.agents.tables import TABLES_MAX, QueryTable
from comity.node.api import step_requests
from comity.node.api.agent_catalog import CatalogCall, JobError, list_table_notes
from comity.node.api.context import RequestContext, fetch_lineage
from comity.node.client import agent_schemas as forms
from comity.node.client.agent_schemas import (
    AssetsToolResponse,
    Cell,
    QueryToolResponse,
    ToolCallRequest,
    ToolResponse,
)
from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import (
    JobResult,
    ParseJob,
    PermittedStep,
    QueryJob,
)
from comity.node.client.step_schemas import InputSpec, StepMeasurement, StepRequest, StepResponse
from comity.node.derived_state.agents import get_agent_requests
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.intents.deciding.joint_decision import deduplicate_by_json
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.store.agent_requests import AgentRequest
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.extracts import build_extract_id
from comity.protocol.limits import INPUTS_MAX
from comity.protocol.serialization.identifiers import get_member_id

EXPLAIN_PARTITIONS_MAX: Final = 16
"""The maximum number of partitions for which `explain` checks partners for newer versions. A query checks all
partitions.
"""
ATTEMPTS_MAX: Final = 3
"""The maximum number of attempts for one call. A call starts over if a filter list or a decision changes while it is
running.
"""
ARGUMENTS_BYTES_MAX: Final = 524_288
"""A call's arguments are stored, even if they are invalid, up to this size. It is enough for the longest SQL statement.
"""
_DECLINED_HINT: Final = (
    "An approver declined this request. Submit a different request, or wait for another approver."
)


async def call_tool(at: RequestContext, tool_request: ToolCallRequest) -> ToolResponse:
    """Run one tool call for an agent and return the tool's response.

    Once the agent has been authenticated, errors are returned in the tool's own response type instead of being raised.

    Raises:
        `RequestRefusedError`: with the code `form_invalid` if the tool does not exist, or with a code from
            `authenticate_agent_call` if authentication fails.
    """
    if tool_request.tool not in forms.TOOLS:
        raise RequestRefusedError(
            "form_invalid",
            f"Unknown tool {tool_request.tool!r:.40}. Available tools: {', '.join(forms.TOOLS)}.",
            422,
        )

    def start_tool_call() -> _ToolCall:
        agent = authenticate_agent_call(at.core, tool_request)
        stored_arguments = (
            tool_request.arguments
            if len(msgspec.json.encode(tool_request.arguments)) <= ARGUMENTS_BYTES_MAX
            else {}
        )
        request = AgentRequest(
            tool_request.compute_run_id(),
            at.core.clock.now(),
            agent.subject,
            agent.first_credential.id.hex(),
            tool_request.tool,
            stored_arguments,
        )
        get_agent_requests(at.core).save(request)
        defaults = partial(step_requests.get_step_defaults, at.core, at.dependencies.config)
        calls = at.dependencies.runners.call_queue
        is_counted = tool_request.tool in ("query", "make")
        return _ToolCall(
            at.service, calls, defaults, agent, request, is_counted, at=at, tickets=tool_request.tickets
        )

    async with at.dependencies.runners.call_queue.acquire_worker_thread("", is_counted=True):
        call = await at.service.call(start_tool_call)
    return await call.run_and_save_outcome(
        lambda: getattr(call, tool_request.tool)(_parse_arguments(tool_request.tool, tool_request.arguments))
    )


def _parse_arguments(tool: str, arguments: dict[str, Any]) -> Any:
    argument_type = forms.TOOLS[tool][0]
    try:
        return msgspec.convert(arguments, argument_type, strict=False)
    except msgspec.ValidationError as exc:
        hint = f"{tool} accepts these arguments: {', '.join(argument_type.__struct_fields__)}."
        raise RequestRefusedError(
            "arguments_wrong", describe_validation_error(exc, arguments), 422, hint
        ) from exc


def _get_size_limit(tool_arguments: forms.QueryArguments | forms.MakeArguments) -> int:
    is_large = isinstance(tool_arguments, forms.QueryArguments) and tool_arguments.rows > forms.ROWS_DEFAULT
    return forms.BYTES_MAX if is_large else forms.BYTES_DEFAULT


@dataclass(frozen=True, kw_only=True)
class _ToolCall(CatalogCall):
    """One tool call from an agent. Each tool is implemented by the method of the same name."""

    tickets: str

    async def _require_active_credential(self) -> None:
        try:
            await self._call_on_worker_thread(self.agent.require_active_credentials)
        except RequestRefusedError:
            self.at.dependencies.runners.stop_idle_runner(self.request.credential)
            raise

    async def run_and_save_outcome(self, tool: Callable[[], Any]) -> ToolResponse:
        """Run an agent's tool call and store its outcome.

        The agent's credential must be active before the tool runs. It is checked again afterward, unless the tool has
        already recorded a new asset version.
        """
        request = self.request
        request.detail = ""
        try:
            await self._require_active_credential()
            try:
                response: ToolResponse = await tool()
            finally:
                # Check after errors too, because an error can quote data. A version that was recorded in time remains
                # valid.
                if not request.version:
                    await self._require_active_credential()
        except RequestRefusedError as exc:
            detail = (
                Cell(exc.job_result.detail) if isinstance(exc, JobError) and exc.job_result.detail else None
            )
            request.detail = (
                exc.job_result.private or exc.message if isinstance(exc, JobError) else exc.message
            )
            response_type = forms.TOOLS[request.tool][1]
            response = response_type(
                outcome="error", code=exc.code, message=exc.message, hint=exc.hint, detail=detail
            )
        except trio.Cancelled:
            # A deferred request stays pending, so that the next `wait` call can resume it.
            if request.outcome != "defer":
                await self._save_outcome(ToolResponse(outcome="error", code="cancelled"))
            raise
        await self._save_outcome(response)
        return replace(response, request=response.request or request.id)

    async def _save_outcome(self, response: ToolResponse) -> None:
        request = self.request
        request.outcome = response.outcome
        request.code = response.code or (
            response.because[0].code if response.because and response.outcome == "refuse" else ""
        )
        request.rows = (
            len(response.rows) or response.rows_made if isinstance(response, QueryToolResponse) else 0
        )
        request.tickets = request.tickets if request.opens or response.outcome == "defer" else ""
        await self.at.service.call(get_agent_requests(self.at.core).save, request)

    # Inspection tools

    async def explain(self, tool_arguments: forms.ExplainArguments) -> ToolResponse:
        self._set_purpose(tool_arguments.purpose)
        parsed, _, tables = await self._parse_and_find_tables(tool_arguments.sql)

        def build_explanation() -> ToolResponse:
            self.request.statement = catalogue.build_salted_statement(
                self.at.dependencies.home, tool_arguments.sql
            )
            agent = self.agent
            parts = list[tuple[ExplainResponse, list[str]]]()
            agent_tables = list[Any]()
            self._require_readable_sources(tables)
            if tables:
                response, agent_tables = self._explain_tables(tables, parsed.context)
                parts.append(
                    (
                        response,
                        [build_extract_id(agent.first_credential.member, table.asset) for table in tables],
                    )
                )
            if tool_arguments.asset:
                asset = catalogue.resolve_writable_asset(agent, tool_arguments.asset)
                step = catalogue.build_base_step(self.request, tables, parsed.context)
                parts.append((self._explain_step(catalogue.build_result_step(step, asset, None)), [asset]))
            outcomes = {"execute", *(tool_responses.to_tool_outcome(part) for part, _ in parts)}
            order: tuple[forms.ToolOutcome, ...] = ("refuse", "defer", "restrict", "execute")
            return AssetsToolResponse(
                outcome=next(outcome for outcome in order if outcome in outcomes),
                tables=agent_tables,
                cut=any(table.more_columns for table in agent_tables),
                message=" ".join(list_table_notes(agent_tables)),
                because=deduplicate_by_json(
                    r for part, _ in parts for r in tool_responses.list_decision_reasons(part)
                ),
                needs=deduplicate_by_json(
                    r for part in parts for r in tool_responses.list_unmet_requirements(agent, *part)
                ),
                rows_max=agent.get_row_limit(),
                requests_left=agent.count_remaining_requests(),
            )

        return await self._call_on_worker_thread(build_explanation)

    async def why(self, tool_arguments: forms.WhyArguments) -> ToolResponse:
        if bool(tool_arguments.request) == bool(tool_arguments.asset):
            raise RequestRefusedError("arguments_wrong", "Specify exactly one of `request` and `asset`.", 422)
        if tool_arguments.asset:
            return await self._call_on_worker_thread(
                tool_responses.explain_version_decision,
                *await self._fetch_latest_version(tool_arguments.asset),
            )
        earlier = await self._require_own_request(tool_arguments.request)
        if not earlier.intents:
            return forms.WhyToolResponse(
                message=(
                    "This request was never put to a vote. Its outcome was"
                    f" {earlier.code or earlier.outcome}."
                )
            )
        decision = await step_requests.wait_for_decision(
            self.at.service, bytes.fromhex(earlier.intents[-1]), 0
        )
        decision = await self._narrow_to_request(decision, earlier)
        return await self._call_on_worker_thread(
            self._add_decision_to_response, forms.WhyToolResponse(votes=decision.votes), decision
        )

    async def lineage(self, tool_arguments: forms.LineageArguments) -> ToolResponse:
        return await self._call_on_worker_thread(
            tool_responses.build_agent_lineage,
            self.agent,
            *await self._fetch_latest_version(tool_arguments.asset),
        )

    async def _fetch_latest_version(self, name: str) -> tuple[Any, bytes]:
        core, version = await self._call_on_worker_thread(
            tool_responses.find_latest_accessible_version, self.agent, name
        )
        return core, await fetch_lineage(self.at.service.get_service_for_core(core), version.hex())

    async def _require_own_request(self, request: str) -> AgentRequest:
        earlier = await self._call_on_worker_thread(get_agent_requests(self.at.core).get, request)
        if earlier is None or earlier.agent != self.agent.subject:
            raise RequestRefusedError("request_unknown", f"You have no request with the ID {request!r}.", 404)
        return earlier

    async def _narrow_to_request(self, decision: StepResponse, request: AgentRequest) -> StepResponse:
        narrow = tool_responses.narrow_to_tables
        return await self._call_on_worker_thread(narrow, self.at.core, decision, request.versions)

    def _add_decision_to_response(self, response: ToolResponse, step_response: StepResponse) -> ToolResponse:
        core = self.at.core
        intent = bytes.fromhex(step_response.intent)
        intent_record = core.coalitions.find_core_with_record(intent, core).record_set.get(intent, Intent)
        assets = [group.asset for group in intent_record.body.classes] if intent_record is not None else []
        outcome = tool_responses.to_tool_outcome(step_response)
        hint = "Call `wait` with this request ID." if outcome == "defer" else ""
        return replace(
            response,
            outcome=outcome,
            because=tool_responses.list_decision_reasons(step_response),
            needs=tool_responses.list_unmet_requirements(self.agent, step_response, assets),
            hint=_DECLINED_HINT if step_response.declined_approvals else hint,
        )

    # Tools that run SQL

    async def query(self, tool_arguments: forms.QueryArguments | forms.MakeArguments) -> ToolResponse:
        request = self.request
        self._set_purpose(tool_arguments.purpose)

        def prepare_and_count_request() -> None:
            request.statement = catalogue.build_salted_statement(
                self.at.dependencies.home, tool_arguments.sql
            )
            request.tickets = self.tickets
            self.agent.count_request(request)

        await self._call_on_worker_thread(prepare_and_count_request)
        return await self._execute_with_retries(tool_arguments, None)

    make = query

    async def wait(self, tool_arguments: forms.WaitArguments) -> ToolResponse:
        # Check ownership first, because becoming the sole waiter cancels the earlier call, which must not be another
        # agent's.
        await self._require_own_request(tool_arguments.request)
        deadline = trio.current_time() + tool_arguments.seconds
        async with self.at.dependencies.runners.call_queue.register_sole_waiter(tool_arguments.request):
            earlier = await self._require_own_request(tool_arguments.request)
            if earlier.outcome != "defer" or earlier.statement is None:
                message = f"This request is not pending. Its outcome was {earlier.code or earlier.outcome}."
                raise RequestRefusedError(
                    "request_over",
                    message,
                    409,
                    "If you did not receive the result, submit the request again.",
                )
            agent = (await self._call_on_worker_thread(verify_agent_tickets, self.at.core, earlier.tickets))[
                0
            ]
            call = replace(
                self, agent=agent, request=earlier, tickets=earlier.tickets, is_counted=False, outdated=[]
            )
            response = await call.resume_deferred_request(deadline)
            self.request.version = earlier.version
            return response
        raise RequestRefusedError(
            "request_over",
            "A newer call is now waiting for this request.",
            409,
            "Use the result of that call.",
        )

    async def resume_deferred_request(self, deadline: float) -> ToolResponse:
        """Continue a deferred `query` or `make` request, waiting until `deadline` for it to be permitted."""
        tool_arguments = _parse_arguments(self.request.tool, self.request.arguments)
        return await self.run_and_save_outcome(partial(self._execute_with_retries, tool_arguments, deadline))

    async def _parse_and_find_tables(
        self, sql: str
    ) -> tuple[JobResult, list[tuple[list[str], str]], list[QueryTable]]:
        """Parse a SQL statement and look up the tables that it refers to.

        Return the parse result, the asset for each table name, and each asset's latest versions.
        """
        agent = self.agent
        parsed = await self._run_job(ParseJob(sql))
        if len(parsed.names) > TABLES_MAX:
            raise RequestRefusedError(
                "arguments_wrong", f"The statement references more than {TABLES_MAX} tables.", 422
            )

        def resolve_table_names() -> tuple[list[tuple[list[str], str]], StepRequest]:
            names = list(catalogue.resolve_sql_table_names(agent, parsed.names))
            assets = {asset for _, asset in names if agent.can_read(asset)}
            slots = [
                InputSpec(asset, key)
                for asset in assets
                if agent.core.identity.member != get_member_id(asset)
                for key in catalogue.list_agent_partitions(agent, asset) or [""]
            ]
            partitions_max = EXPLAIN_PARTITIONS_MAX if self.request.tool == "explain" else INPUTS_MAX
            return names, replace(
                catalogue.build_base_step(self.request, [], None), inputs=slots[-partitions_max:]
            )

        names, probe = await self._call_on_worker_thread(resolve_table_names)
        await step_requests.prefetch_step_inputs(self.at.service, probe)
        assets = sorted({asset for _, asset in names})
        tables = [
            await self._call_on_worker_thread(catalogue.require_queryable_table, agent, asset)
            for asset in assets
        ]
        self.request.versions = await self._call_on_worker_thread(
            lambda: {table.asset: table.list_version_ids() for table in tables}
        )
        return parsed, names, tables

    async def _execute_with_retries(
        self, tool_arguments: forms.QueryArguments | forms.MakeArguments, deadline: float | None
    ) -> ToolResponse:
        """Run an agent's `query` or `make` call, starting over if a decision or filter list changes during the call.

        Each call runs as one or more governed steps, and stops at the first step that is not permitted. If a step is
        deferred, the call waits for a permit until the time `deadline`.
        """
        asset = ""
        if isinstance(tool_arguments, forms.MakeArguments):
            asset = await self._call_on_worker_thread(
                catalogue.resolve_writable_asset, self.agent, tool_arguments.asset
            )
        if asset and not self.at.dependencies.config.agents_results:
            raise RequestRefusedError(
                "agents_off",
                "This node is not configured to store results.",
                409,
                "The operator must set `results` under [agents] in node.toml.",
            )
        for _ in range(ATTEMPTS_MAX):
            with suppress(StaleDecisionError):
                return await self._execute_statement(tool_arguments, asset, deadline)
        raise RequestRefusedError(
            "inputs_changed",
            "The call could not finish, because a policy decision or a list used to filter rows kept"
            " changing during the call.",
            hint="Try again.",
        )

    async def _execute_statement(
        self, tool_arguments: forms.QueryArguments | forms.MakeArguments, asset: str, deadline: float | None
    ) -> ToolResponse:
        """Get a permit for an extract of the agent's tables, and run the agent's SQL against the extract.

        For the `make` tool, which saves the result as an asset, also get a permit to write the result.

        Raises:
            `StaleDecisionError`: if a filter list or a decision changed during the call. `_execute_with_retries`
                catches this error and tries again.
        """
        request = self.request
        parsed, names, tables = await self._parse_and_find_tables(tool_arguments.sql)
        await self._call_on_worker_thread(self._require_readable_sources, tables)
        lists = await self._call_on_worker_thread(self._get_filter_list_versions, tables, asset)

        async def require_unchanged_decisions(*decisions: PermittedStep, may_have_waited: bool) -> None:
            for permit in decisions:
                await self._require_unchanged_decision(permit, may_have_waited=may_have_waited)
            if lists != await self._call_on_worker_thread(self._get_filter_list_versions, tables, asset):
                raise StaleDecisionError

        extract, extract_tables = await self._decide_all_tables(tables, parsed.context, deadline)
        if tables and extract.answer.outcome not in PERMITTED_OUTCOMES:
            return await self._call_on_worker_thread(
                self._add_decision_to_response, QueryToolResponse(), extract.answer
            )
        if deadline is not None:
            await require_unchanged_decisions(extract, may_have_waited=True)
        job = await self._build_query_job(tool_arguments, extract, extract_tables, names)
        shown = await self._narrow_to_request(extract.answer, request)
        hint = (
            "The policy withholds some columns. Call `explain` to find out why."
            if shown.outcome == "restrict"
            else ""
        )

        async def run_job(query_job: QueryJob, error_hint: str = "") -> JobResult:
            try:
                return await self._run_job(query_job, error_hint)
            except JobError as exc:
                # A database error can quote data, so it needs the same access checks as rows.
                if exc.job_result.detail:
                    await require_unchanged_decisions(extract, may_have_waited=False)
                    await self._call_on_worker_thread(self._authorize_rows, tables, extract.answer)
                raise

        try:
            job_result = await run_job(job, hint)
        except JobError as exc:
            if exc.code in ("permit_expired", "adverse_held"):
                raise StaleDecisionError from exc
            if len(extract_tables) > len(tables) and exc.code not in STATEMENT_ERROR_CODES:
                # The error may come from a table that is in the reused extract but not in this statement.
                self.outdated.append(extract.answer.intent)
                raise StaleDecisionError from exc
            raise
        if isinstance(tool_arguments, forms.QueryArguments):
            await require_unchanged_decisions(extract, may_have_waited=False)
            return await self._call_on_worker_thread(
                lambda: self._build_authorized_rows_response(
                    self._authorize_rows(tables, extract.answer), job_result, tables, shown
                )
            )
        step = catalogue.build_result_step(
            catalogue.build_base_step(request, tables, parsed.context), asset, job_result.notes
        )
        decision = await self._submit_and_await_votes(step, deadline)
        if decision.outcome not in PERMITTED_OUTCOMES:
            return await self._call_on_worker_thread(
                self._add_decision_to_response, QueryToolResponse(), decision
            )
        await require_unchanged_decisions(
            extract, PermittedStep(step, decision), may_have_waited=deadline is not None
        )
        await self._call_on_worker_thread(self._prepare_to_store, tables, extract.answer, job_result)
        job_result = await run_job(msgspec.structs.replace(job, make=PermittedStep(step, decision)))
        request.version = job_result.version
        if shown.outcome == "restrict":
            causes = [*shown.causes, *decision.causes]
            outputs = [*shown.outputs, *decision.outputs]
            decision = replace(decision, outcome="restrict", causes=causes, outputs=outputs)
        return await self._call_on_worker_thread(
            self._build_result_response, job_result, tables, asset, decision
        )

    async def _decide_all_tables(
        self, tables: list[QueryTable], context: StepMeasurement | None, deadline: float | None
    ) -> tuple[PermittedStep, list[QueryTable]]:
        """Get a decision on an extract, and treat a permit that omits one of the statement's tables as a refusal."""
        extract, extract_tables = await self._obtain_extract_decision(tables, context, deadline)
        if extract.answer.outcome in PERMITTED_OUTCOMES and len(extract.answer.outputs) < len(extract_tables):
            # The omitted table may belong only to an earlier statement.
            if len(extract_tables) > len(tables):
                self.outdated.append(extract.answer.intent)
                raise StaleDecisionError
            extract = PermittedStep(extract.form, replace(extract.answer, outcome="refuse", outputs=[]))
            self.request.opens = False
        return extract, extract_tables

    async def _build_query_job(
        self,
        tool_arguments: forms.QueryArguments | forms.MakeArguments,
        extract: PermittedStep,
        extract_tables: list[QueryTable],
        names: list[tuple[list[str], str]],
    ) -> QueryJob:
        described = await self._call_on_worker_thread(
            lambda: [table.to_runner_table() for table in extract_tables]
        )
        outdated = sorted({*self.outdated} - {extract.answer.intent})
        job = QueryJob(tool_arguments.sql, extract, described, names, outdated=outdated)
        if isinstance(tool_arguments, forms.QueryArguments):
            rows = min(tool_arguments.rows, await self._call_on_worker_thread(self.agent.get_row_limit))
            job = msgspec.structs.replace(job, rows=rows, rows_bytes=_get_size_limit(tool_arguments))
        return job

    def _authorize_rows(
        self, tables: list[QueryTable], extract: StepResponse
    ) -> AccessGrant[Literal["extract"]]:
        grant = authorize_extract_access(self.at.core, self.at.dependencies.home, extract)
        self._commit_to_serving(tables, extract)
        return grant

    def _prepare_to_store(self, tables: list[QueryTable], extract: StepResponse, result: JobResult) -> None:
        """Check a result's inputs as for a query, and save its column lineage.

        The lineage is saved before the version is recorded, so that a crash can't separate the two.
        """
        self._authorize_rows(tables, extract)
        self.request.column_sources = trace_column_sources(tables, extract.outputs, result.notes)
        get_agent_requests(self.at.core).save(self.request)

    def _build_authorized_rows_response(
        self,
        grant: AccessGrant[Literal["extract"]],
        job_result: JobResult,
        tables: list[QueryTable],
        extract: StepResponse,
    ) -> ToolResponse:
        del grant
        return self._build_result_response(job_result, tables, "", extract)

    def _build_result_response(
        self, job_result: JobResult, tables: list[QueryTable], asset: str, response: StepResponse
    ) -> ToolResponse:
        result = tool_responses.build_result_response(self.agent, job_result, tables, asset)
        bytes_max = _get_size_limit(_parse_arguments(self.request.tool, self.request.arguments))
        decided = self._add_decision_to_response(fit_query_response(result, bytes_max), response)
        nested = tool_responses.list_nested_column_reasons(self.agent, job_result)
        return (
            replace(decided, outcome="restrict", because=[*decided.because, *nested]) if nested else decided
        )
