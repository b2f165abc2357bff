"""Runs the `assets` tool, which lists the tables that an AI agent can query."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from comity.node.agents import tables as catalogue
from comity.node.agents import tool_responses
from comity.node.agents.permits import (
    PermittedCall,
)
from comity.node.agents.tables import QueryTable
from comity.node.api import step_requests
from comity.node.api.context import RequestContext
from comity.node.client import agent_schemas as forms
from comity.node.client.agent_schemas import (
    AssetsToolResponse,
    ToolResponse,
)
from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import (
    DescribeJob,
    Job,
    JobResult,
    TableToDescribe,
)
from comity.node.client.step_schemas import StepMeasurement, StepRequest
from comity.node.derived_state.agents import split_read_write_patterns
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.intents.deciding.explanations import explain_step
from comity.protocol.decision_inputs.extracts import build_extract_id

TYPE_BYTES: Final = 10
"""The typical length of a column's type name, used to estimate the size of a response."""


class JobError(RequestRefusedError):
    def __init__(self, job_result: JobResult, hint: str = "") -> None:
        super().__init__(job_result.code, job_result.message, hint=hint)
        self.job_result = job_result


@dataclass(frozen=True, kw_only=True)
class CatalogCall(PermittedCall):
    """One tool call from an agent. A subclass in `comity.node.api.agent_tools` adds the tools other than `assets`."""

    at: RequestContext

    async def _run_job(self, job: Job, hint: str = "") -> JobResult:
        job_result = await self.at.dependencies.runners.run_job(
            self.request.credential, job, lambda: self.service.call(self.agent.require_active_credentials)
        )
        if job_result.code:
            raise JobError(job_result, hint if job_result.code == "sql_wrong" else "")
        return job_result

    def _set_purpose(self, purpose: str) -> None:
        purposes = self.agent.first_credential.body.purposes
        self.request.purpose = purpose or (purposes[0] if len(purposes) == 1 else "")

    async def assets(self, tool_arguments: forms.AssetsArguments) -> ToolResponse:
        agent, member = self.agent, self.agent.first_credential.member
        self._set_purpose(tool_arguments.purpose)
        for service in self.at.service.list_all_services():
            await step_requests.fetch_latest_partner_versions(service)
        agent_tables: list[forms.AgentTable] = []
        described: list[TableToDescribe] = []
        after, size, is_truncated = (
            tool_arguments.after and resolve_asset_id(agent.core, tool_arguments.after),
            0,
            False,
        )
        for name in await self._call_on_worker_thread(catalogue.list_readable_assets, agent):
            if (
                name > after
                and tool_arguments.containing.lower() in format_local_asset_name(agent.core, name).lower()
            ):
                entries, readable = await self._call_on_worker_thread(self._build_catalog_entry, name)
                size += len(msgspec.json.encode(entries))
                size += sum(len(table.columns) for table in entries) * TYPE_BYTES
                if is_truncated := bool(agent_tables and entries) and size > forms.BYTES_DEFAULT:
                    break
                agent_tables, described = agent_tables + entries, described + readable
        types = await self._read_column_types(described)
        return AssetsToolResponse(
            tables=[
                tool_responses.with_column_types(
                    table, types.get(resolve_asset_id(agent.core, table.asset), {})
                )
                for table in agent_tables
            ],
            cut=is_truncated,
            message="More tables are available. Call again with `after` for the next page, or filter with"
            " `containing`."
            if is_truncated
            else "",
            may_make=[
                pattern.removeprefix(f"{member}/")
                for pattern in split_read_write_patterns(member, agent.list_asset_patterns())[1]
            ],
            purposes=list(agent.first_credential.body.purposes),
            rows_max=await self._call_on_worker_thread(agent.get_row_limit),
            requests_left=await self._call_on_worker_thread(agent.count_remaining_requests),
        )

    def _build_catalog_entry(self, asset: str) -> tuple[list[forms.AgentTable], list[TableToDescribe]]:
        """Build one table's entry in the list that an agent's `assets` tool returns.

        Returns a pair of lists, each with at most one item:

        - The table's entry. This list is empty if the agent would be refused access to the table.
        - A request to look up the table's column types. This list is empty unless access would be permitted right away.
        """
        try:
            table = catalogue.require_queryable_table(self.agent, asset)
            explanation, agent_tables = self._explain_tables([table], None)
        except RequestRefusedError as exc:
            if exc.code.startswith("purpose_"):
                raise
            return [], []
        outputs = explanation.outputs if explanation.outcome in PERMITTED_OUTCOMES else []
        described = (table.build_type_lookup(output, self.agent.realm) for output in outputs)
        return [entry for entry in agent_tables if entry.outcome != "refuse"], list(filter(None, described))

    async def _read_column_types(self, tables: list[TableToDescribe]) -> dict[str, dict[str, str]]:
        """Return the column types by asset, or an empty dict if the query runner is busy or cannot read them."""
        if tables and not self.at.dependencies.runners.is_busy(self.request.credential):
            with suppress(RequestRefusedError):
                return (await self._run_job(DescribeJob(tables))).types
        return {}

    def _explain_tables(
        self, tables: Sequence[QueryTable], context: StepMeasurement | None
    ) -> tuple[ExplainResponse, list[Any]]:
        member = self.agent.first_credential.member
        step = catalogue.build_extract_step(
            catalogue.build_base_step(self.request, tables, context), tables, member
        )
        explanation = self._explain_step(step)
        return explanation, [
            tool_responses.build_agent_table(
                self.agent, table, explanation, build_extract_id(member, table.asset)
            )
            for table in tables
        ]

    def _explain_step(self, step: StepRequest) -> ExplainResponse:
        return explain_step(self.at.core, step, self.defaults(), self.at.service.get_reachable_members())
