"""Searches a Dagster step's outputs for copies of classified input columns, reloading graph inputs if needed."""

from __future__ import annotations

import contextlib
from typing import Any

import dagster as dg

from comity.dagster_bridge.gate.engine_outputs import is_engine_output
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_stores import VerifyingIOManager, get_output_manager
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.project_io_managers import iter_sibling_op_inputs
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id, list_output_partitions
from comity.steps.engines.table import Query, Table
from comity.steps.lifecycle.errors import WriteRefused, translate_store_errors
from comity.steps.project_stores.stored_content import resolve_declared_location
from comity.steps.tables.formats import is_table


def reload_graph_inputs(step: GovernedStep, context: StepExecutionContext) -> None:
    """Reload a graph-backed asset's inputs, so that its outputs can be checked for copies of classified columns.

    This runs in the op that produces the outputs. It reloads just the inputs that other ops in the graph load, because
    those ops may have run in other processes. Nothing is reloaded unless some input may have a classified column. A
    failed load logs a warning.
    """
    if not dict(step.get_op_outputs(context)):
        return
    for key, load in iter_sibling_op_inputs(context):
        name = get_step_asset_id(context, key)
        if not step.get_copy_detector().has_classified_inputs:
            return
        for partition in step.list_input_partitions(name):
            try:
                value = load(partition)
            except Exception as exc:  # noqa: BLE001  # project code may raise anything
                text = (
                    "Comity: Could not reload %s in this op (%s), so the outputs are not checked for copies"
                    " of its values."
                )
                context.log.warning(text, name, type(exc).__name__)
            else:
                step.track_loaded_input(name, value, partition)


def check_output_for_copies(
    step: GovernedStep, context: StepExecutionContext, key: dg.AssetKey, output: dg.Output[Any]
) -> dg.Output[Any]:
    """Search an output for values copied from classified input columns, and return the output to store.

    Nothing is compared unless a loaded input has a classified column. If a new copy is found, the node is asked to
    decide on the step again, which may narrow the permit or raise `StepError`. Call this function before Dagster logs
    the output's metadata, because the narrower permit may withhold some of that metadata.

    Raises:
        WriteRefused: if classified values appear in an unnamed index or a column name, or if withheld values are mixed
            with other values.
    """
    name = "/".join(key.path)
    intent_before = step.response.intent

    def extract_tables(value: object) -> object:
        if is_engine_output(step, context, key, value) and not isinstance(value, Query):
            from comity.steps.engines.reading import load_comparison_sample

            with step.tables.open_table(context, key) as target:
                return load_comparison_sample(target)
        manager = get_output_manager(context, output.output_name)
        location = step.get_declared_location(context, key)
        tables: dict[str | None, object] = {
            None: manager.described(value) if isinstance(manager, VerifyingIOManager) else value
        }
        if location is not None and not isinstance(location, Table) and not is_table(value):
            from comity.steps.tables.table_inspection import inspect_table_value

            for partition in list_output_partitions(context, key):
                # If the location can't be read, the later check of the stored data reports it.
                with contextlib.suppress(Exception):
                    tables[partition] = inspect_table_value(resolve_declared_location(location, partition))
        return tables

    with translate_store_errors(WriteRefused, f"{name} was not recorded", step.response):
        value = step.check_column_copies(name, output.value, extract_tables)
    step.precompared_outputs.add(name)
    if step.response.intent != intent_before:
        step.recheck_narrowed_permit(context)
    return replace_output_value(output, value)


def replace_output_value(output: dg.Output[Any], value: object) -> dg.Output[Any]:
    if value is output.value:
        return output
    return type(output)(
        value, output.output_name, output.metadata, data_version=output.data_version, tags=output.tags
    )
