"""Applies a permit to a value before a project's IO manager stores it, then reads the stored table back.

The table is read back because it may still contain rows from earlier runs, which must also comply with the permit. If
the value has a built-in Python type and the permit imposes no limits, this module works without pandas or pyarrow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.output_stores import measure_with_manager
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import get_lake_write_mode
from comity.dagster_bridge.introspection.project_io_managers import (
    build_output_context,
    build_readback_context,
    get_partition_paths,
    inspect_existing_table,
    is_database_manager,
    is_overwriting_manager,
    may_retain_existing_files,
)
from comity.node.client import PermittedOutput
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, has_output_constraints
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import UNREAD, ExistingTable, add_table_shape
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion, mark_permit_applied
from comity.steps.tables.formats import (
    UnwritableError,
    build_unwritable_error,
    is_spark_batch_frame,
    is_table,
)

if TYPE_CHECKING:
    from comity.steps.lakes.writing import LakeOutput
    from comity.steps.tables.table_inspection import InspectedTable


def restrict_value_for_store(
    context: StepExecutionContext,
    manager: object,
    output: dg.Output[Any],
    permitted: Sequence[PermittedOutput],
    under_permit: OutputUnderPermit,
    lakes: Sequence[LakeOutput],
) -> tuple[Any, ValueSummary]:
    """Apply the permit to an output's value, and return the value to store and a summary of its rows and columns.

    Raises:
        `UnwritableError`: if the value can't be restricted in the same way for all partitions, or doesn't fit the
            existing table. Also raised if a Delta or Iceberg table would retain older rows that violate the permit.
    """
    value = output.value
    had_data = may_retain_existing_files(manager, context, output)
    if value.__class__.__module__ == "builtins" and not (
        has_output_constraints(under_permit.permitted) or under_permit.requires_inspection
    ):
        is_list = value.__class__ is list
        return value, ValueSummary(rows=len(value) if is_list else 0, had_data=had_data, is_counted=is_list)
    from comity.steps.project_stores.stored_table import restrict_for_store

    def get_existing_table(withheld: Sequence[str]) -> ExistingTable | None:
        return (
            inspect_existing_table(manager, context, output, withheld)
            if withheld or is_database_manager(manager)
            else None
        )

    if not lakes:
        return restrict_for_store(value, permitted, under_permit, get_existing_table, had_data=had_data)
    # The output's runtime metadata may request a different write mode from its definition.
    mode = get_lake_write_mode(manager, build_output_context(context, output.output_name, output.metadata))
    for lake in lakes:
        lake.validate_before_write(mode)
        lake.require_no_flagged_existing_rows(value)
    value, summary = restrict_for_store(value, permitted, under_permit, lambda _: None, had_data=had_data)
    lakes[0].validate_partition_rows(value)
    value = lakes[0].conform_to_table(value, summary.restricted)
    if summary.is_counted:
        return value, summary
    from comity.steps.tables.table_inspection import attach_row_counter

    value, count = attach_row_counter(value)
    return value, replace(summary, count=count)


def measure_stored_partition(
    manager: Any,
    context: dg.OutputContext,
    value: object,
    under_permit: OutputUnderPermit,
    summary: ValueSummary,
) -> MeasuredVersion:
    """Read back and hash the partition that an IO manager just stored, listing the columns that the store has.

    Raises:
        `UnwritableError`: if the store contains more than the permit allows, or if it might and can't be inspected.
        Exception: whatever the IO manager raises if it can't load the value.
    """
    if not is_spark_batch_frame(value):
        return _read_back_and_check(manager, context, value, under_permit, summary)
    from comity.steps.project_stores.spark_frames import measure_columns_only

    try:
        content = _read_back_and_check(manager, context, value, under_permit, summary)
    except NotImplementedError:
        _warn_older_rows_unchecked(manager, context)
        content = UNBOUND
    return (
        measure_columns_only(value, under_permit.permitted)
        if content.bound_by == "nothing"
        else mark_permit_applied(content)
    )


def _read_back_and_check(
    manager: Any,
    context: dg.OutputContext,
    value: object,
    under_permit: OutputUnderPermit,
    summary: ValueSummary,
) -> MeasuredVersion:
    """Hash a stored partition and check all of it against the permit, because a store may retain older rows.

    If the store may have older rows but Comity can't read its content as a table, the result depends on the policy:

    - If the policy withholds data or lists the allowed columns, the output is refused. This doesn't apply to a
      write-only IO manager, which never loads data.
    - Otherwise, the result has no row count or column names.

    Raises the same errors as `measure_stored_partition`.
    """
    partition = under_permit.permitted.partition
    input_context = build_readback_context(context, value, partition)
    paths = get_partition_paths(manager, context)
    try:
        content, loaded = measure_with_manager(manager, input_context, lambda: summary.hashes)
        # A Spark DataFrame that is stored unevaluated may produce different rows each time.
        if is_spark_batch_frame(value) and (loaded is None or (loaded is value and not summary.is_counted)):
            content = UNBOUND
    except Exception as exc:
        if under_permit.is_strict and summary.had_data and not isinstance(exc, NotImplementedError):
            raise _build_uncheckable_error(
                manager, f"failed to load the asset ({type(exc).__name__})"
            ) from exc
        raise
    if is_spark_batch_frame(value) and summary.is_counted:
        from comity.steps.project_stores.spark_frames import release_checkpoint

        release_checkpoint(value, loaded)
    content = add_table_shape(content, value if loaded is UNREAD else loaded, summary.restricted)
    has_only_new_rows = paths is not None and (is_overwriting_manager(manager) or not summary.had_data)
    if under_permit.needs_declared_location(type(value)):
        # The value has no rows, and the caller has already checked the declared location.
        return content
    if not has_output_constraints(under_permit.permitted):
        may_have_unread_rows = not has_only_new_rows and loaded is UNREAD and is_table(value)
        if not may_have_unread_rows:
            return content
    from comity.steps.project_stores.stored_table import verify_stored_table

    table, failure_reason = _inspect_stored_table(manager, input_context, value, loaded, paths, partition)
    if table is not None:
        return verify_stored_table(
            content, table, under_permit, replace(summary, had_data=not has_only_new_rows)
        )
    if has_only_new_rows:
        return content
    if under_permit.is_strict and failure_reason:
        raise _build_uncheckable_error(manager, failure_reason)
    if under_permit.is_strict:
        _warn_older_rows_unchecked(manager, context)
    return content if content is UNBOUND else replace(content, rows=0, columns=())


def _warn_older_rows_unchecked(manager: object, context: dg.OutputContext) -> None:
    text = (
        "Comity: %s cannot load %s, so Comity could not check whether rows from earlier runs are still"
        " stored."
    )
    context.log.warning(text, type(manager).__name__, context.asset_key.to_user_string())


def _inspect_stored_table(
    manager: Any,
    input_context: dg.InputContext,
    value: object,
    loaded: object,
    paths: Mapping[str, Any] | None,
    partition: str,
) -> tuple[InspectedTable | None, str]:
    """Read the table that an IO manager currently stores.

    Returns the table, or `None` if Comity can't read one, together with an explanation to use if the table is `None`.

    The `loaded` argument is the value that the IO manager loaded. It is the placeholder `UNREAD` if the files were
    hashed without being loaded.
    """
    from comity.steps.tables.table_inspection import inspect_table_value

    if is_spark_batch_frame(value):
        table = _inspect_table_with_spark(
            value, manager, input_context, paths[partition] if paths else loaded
        )
        if table:
            return table, ""
    if loaded is not UNREAD or paths is None or is_overwriting_manager(manager):
        return inspect_table_value(value if loaded is UNREAD else loaded), _explain_non_table_value(loaded)
    return _inspect_table_files(manager, input_context, paths[partition])


def _inspect_table_with_spark(
    frame: Any, manager: Any, input_context: dg.InputContext, stored: Any
) -> InspectedTable | None:
    """Read back the table that an IO manager stored from a Spark DataFrame, using Spark if possible.

    `stored` is either the path that the IO manager wrote to, or the value that it loaded.
    """
    from comity.steps.project_stores.spark_frames import load_with_merged_schema
    from comity.steps.tables.table_inspection import inspect_table_path, inspect_table_value

    if is_spark_batch_frame(stored):
        return inspect_table_value(load_with_merged_schema(frame, lambda: manager.load_input(input_context)))
    path: Any = Path(stored) if isinstance(stored, str) else stored
    if not hasattr(path, "is_dir"):
        return None
    table = inspect_table_path(path, csv=False)
    if table is None:
        return None
    # Spark may not have access to these files.
    with contextlib.suppress(Exception):
        table = inspect_table_value(
            load_with_merged_schema(frame, lambda: frame.sparkSession.read.parquet(str(path)))
        )
    return table


def _inspect_table_files(
    manager: Any, input_context: dg.InputContext, path: Any
) -> tuple[InspectedTable | None, str]:
    """Read the table in an IO manager's files.

    Returns the table, or `None` if Comity can't read one, together with an explanation to use if the table is `None`.
    The explanation is empty if the IO manager is write-only, meaning that it doesn't implement loading.
    """
    from comity.steps.tables.table_inspection import inspect_table_path, inspect_table_value

    # Read the files directly first, because a directory reader may assume that all files have the first file's columns.
    if (table := inspect_table_path(path, csv=False)) is not None:
        return table, ""
    try:
        loaded = manager.load_input(input_context)
        return inspect_table_value(loaded) or inspect_table_path(path), _explain_non_table_value(loaded)
    except NotImplementedError:
        return inspect_table_path(path), ""
    except Exception as exc:  # noqa: BLE001  # project code may raise anything
        return inspect_table_path(path), f"failed to load the asset ({type(exc).__name__})"


def _explain_non_table_value(loaded: object) -> str:
    return (
        "" if loaded is None else f"loaded {add_indefinite_article(type(loaded).__name__)} instead of a table"
    )


def _build_uncheckable_error(manager: object, reason: str) -> UnwritableError:
    return build_unwritable_error(
        NOT_ENFORCEABLE,
        f"{type(manager).__name__} {reason}, so Comity cannot check whether rows from earlier runs violate the"
        " permit. Make sure that the IO manager can load the asset as a table.",
    )
