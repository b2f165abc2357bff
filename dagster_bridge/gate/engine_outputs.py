"""Detects and records Dagster outputs that are a `comity.Query` or a table that the function wrote directly."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import hash_dataset_location
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.managed_output import list_asset_partitions
from comity.dagster_bridge.introspection.internals import NoValueSentinel, StepExecutionContext
from comity.dagster_bridge.introspection.return_types import STATUS_VALUE_TYPES
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id
from comity.node.client import CodedReason
from comity.steps.engines.exports import defer_column_reports
from comity.steps.engines.table import Query
from comity.steps.lifecycle.engine_output import EngineOutput
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.storage.interfaces import MeasuredVersion

if TYPE_CHECKING:
    from comity.steps.engines.publishing import PublishResult


def is_engine_output(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object
) -> bool:
    """Check whether an output is a `comity.Query`, or a database table that its function wrote directly."""
    if isinstance(value, Query):
        return True
    if step.dbt is not None:
        return False
    table = step.tables.get_table(context, key)
    if table is None:
        return False
    is_table_name = isinstance(value, str) and table.matches_name(value, key.path[-1])
    return value is NoValueSentinel or isinstance(value, STATUS_VALUE_TYPES) or is_table_name


class TableOutput(EngineOutput):
    """A Dagster asset's output table in a database or Spark.

    Its methods raise `StepError` if the table may not be recorded.
    """

    def __init__(
        self, step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]
    ) -> None:
        super().__init__(step, list_asset_partitions(context, key), output.value)
        self._step = step
        self._context = context
        self._key = key
        self._output_name = output.output_name

    def apply_permit(self) -> None:
        step = self._step
        name = get_step_asset_id(self._context, self._key)
        if step.should_seal(name):
            text = (
                f"The policy requires {name} to be sealed, but its database would store it unencrypted."
                " Return a DataFrame instead."
            )
            raise WriteRefused(text, [CodedReason("store_not_sealing", message=text)], step.response)
        step.require_table_isolation(self._context, self._key)
        with translate_store_errors(WriteRefused, f"{name} was not recorded", step.response):
            step.require_code_unchanged()
            step.checks.require_no_blocking_failure(name)
        super().apply_permit()

    def publish(self) -> PublishResult:
        step = self._step
        query = cast("Query", self.value)
        with defer_column_reports(self.permitted[0], step.exports.report_columns) as note:
            return step.tables.write_query_result(
                self._context, self._key, query, self.permitted, step.response, note
            )

    def inspect_written_table(self) -> Mapping[str, MeasuredVersion]:
        under_permit = cast("OutputUnderPermit", self._step.get_output_permit(self._context, self._key))
        return self._step.tables.check_after_execution(self._context, self._key, under_permit)

    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        step = self._step
        contents = super().measure_stored_partitions()
        step.register_output_location(
            self._context,
            self._key,
            hash_dataset_location(next(iter(contents.values())).dataset),
            "its database",
        )
        for permitted in self.permitted:
            if contents[permitted.partition].bound_by != "nothing":
                continue
            step.require_not_virtual(permitted, self._context, self._output_name)
            if not permitted.unbound:
                step.require_unhashed_write_allowed(permitted, self._context, self._output_name)
        return contents
