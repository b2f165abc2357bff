"""Tells whether a Dagster asset returned a `comity.Query` or wrote its own table, and has that table recorded."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import place_digest
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.managed_output import slots_of
from comity.dagster_bridge.introspection.internals import NoValueSentinel, StepExecutionContext
from comity.dagster_bridge.introspection.return_types import TELLING
from comity.dagster_bridge.introspection.step_facts import name_in
from comity.node.client import CodedReason
from comity.steps.engines.exports import noting
from comity.steps.engines.table import Query
from comity.steps.lifecycle.engine_output import EngineOutput
from comity.steps.lifecycle.errors import WriteRefused, refusing
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.storage.interfaces import MeasuredVersion

if TYPE_CHECKING:
    from comity.steps.engines.publishing import PublishResult


def is_in_engine(step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, value: object) -> bool:
    """Whether an output is a query, or a table that its function has written by itself."""
    if isinstance(value, Query):
        return True
    if step.dbt is not None:
        return False
    table = step.tables.table(context, key)
    if table is None:
        return False
    is_table_name = isinstance(value, str) and table.is_named(value, key.path[-1])
    return value is NoValueSentinel or isinstance(value, TELLING) or is_table_name


class TableOutput(EngineOutput):
    """The table of an asset. The methods raise `StepError` if it may not be recorded."""

    def __init__(
        self, step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]
    ) -> None:
        super().__init__(step, slots_of(context, key), output.value)
        self._step, self._context, self._key, self._output_name = step, context, key, output.output_name

    def apply(self) -> None:
        step, name = self._step, name_in(self._context, self._key)
        if step.seals(name):
            text = (
                f"The policy requires {name} to be sealed, but its database would store it unencrypted."
                " Return a DataFrame instead."
            )
            raise WriteRefused(text, [CodedReason("store_not_sealing", message=text)], step.answer)
        step.require_own_table(self._context, self._key)
        with refusing(WriteRefused, f"{name} was not recorded", step.answer):
            step.require_same_code()
            step.checks.require_none_bars(name)
        super().apply()

    def publish(self) -> PublishResult:
        step, query = self._step, cast("Query", self.value)
        with noting(self.permitted[0], step.exports.note) as note:
            return step.tables.publish(self._context, self._key, query, self.permitted, step.answer, note)

    def look(self) -> Mapping[str, MeasuredVersion]:
        under_permit = cast("OutputUnderPermit", self._step.under_permit(self._context, self._key))
        return self._step.tables.after_work(self._context, self._key, under_permit)

    def stored(self) -> Mapping[str, MeasuredVersion]:
        step, contents = self._step, super().stored()
        step.note_place(
            self._context, self._key, place_digest(next(iter(contents.values())).dataset), "its database"
        )
        for permitted in self.permitted:
            if contents[permitted.partition].bound_by != "nothing":
                continue
            step.require_no_view(permitted, self._context, self._output_name)
            if not permitted.unbound:
                step.require_recordable(permitted, self._context, self._output_name)
        return contents
