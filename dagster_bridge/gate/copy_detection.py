"""Has a Dagster step's outputs searched for copies of classed columns, and reloads a graph's inputs for that."""

from __future__ import annotations

import contextlib
from typing import Any

import dagster as dg

from comity.dagster_bridge.gate.engine_outputs import is_in_engine
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, manager_of
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import loaded_by_other_ops
from comity.dagster_bridge.introspection.step_facts import name_in, partitions_of
from comity.steps.engines.reading import some_rows
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.errors import WriteRefused, refusing
from comity.steps.project_stores.stored_content import data_at
from comity.steps.tables.formats import is_table


def note_inputs_of_graph(step: GovernedStep, context: StepExecutionContext) -> None:
    """Load the inputs of a graph again in an op that makes its outputs. The other ops may run in other processes.

    Only inputs that other ops load are noted, and only if an input may have a classed column. A failed load warns.
    """
    if not dict(step.outputs_of(context)):
        return
    for key, load in loaded_by_other_ops(context):
        name = name_in(context, key)
        if not step.comparison().has_classes:
            return
        for partition in step.partitions_read(name):
            try:
                value = load(partition)
            except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
                text = (
                    "Comity: Could not reload %s in this op (%s), so the outputs are not checked for copies"
                    " of its values."
                )
                context.log.warning(text, name, type(exc).__name__)
            else:
                step.note_loaded(name, value, partition)


def compared(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]
) -> dg.Output[Any]:
    """Compare an output with the step's inputs, and return the output to store.

    A new copy of a column with a data class leads to a second decision, which may narrow the permit or raise
    `StepError`. Call this before Dagster logs the output's metadata, which the narrower permit may withhold.
    Nothing is compared unless a loaded input has a classed column. Classed values in an unnamed index or a column's
    name, or withheld values mixed with others, raise `WriteRefused`.
    """
    name, intent_before = "/".join(key.path), step.answer.intent

    def describe(value: object) -> object:
        from comity.steps.tables.table_inspection import seen_in

        if is_in_engine(step, context, key, value) and not isinstance(value, Query):
            with step.tables.opened(context, key) as target:
                return some_rows(target)
        manager, place = manager_of(context, output.output_name), step.data_place(context, key)
        tables: dict[str | None, object] = {
            None: manager.described(value) if isinstance(manager, VerifyingIOManager) else value
        }
        if place is not None and not isinstance(place, Table) and not is_table(value):
            for partition in partitions_of(context, key):
                # The check of the stored data says if the place cannot be read.
                with contextlib.suppress(Exception):
                    tables[partition] = seen_in(data_at(place, partition))
        return tables

    with refusing(WriteRefused, f"{name} was not recorded", step.answer):
        value = step.compare(name, output.value, describe)
    step.compared_ahead.add(name)
    if step.answer.intent != intent_before:
        step.begin_again(context)
    return with_value(output, value)


def with_value(output: dg.Output[Any], value: object) -> dg.Output[Any]:
    if value is output.value:
        return output
    return type(output)(
        value, output.output_name, output.metadata, data_version=output.data_version, tags=output.tags
    )
