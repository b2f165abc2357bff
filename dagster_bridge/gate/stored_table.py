"""Restricts the value for a project's IO manager, then reads the stored table back through it to check older rows.

A value of Python's own types, under a permit without limits, needs neither pandas nor pyarrow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.gate.output_stores import kept_by
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.lake_managers import mode_of
from comity.dagster_bridge.introspection.project_io_managers import (
    files_of,
    has_files,
    is_database,
    loading_context,
    replaces_whole,
    storing_context,
    table_kept,
)
from comity.node.client import PermittedOutput
from comity.protocol.serialization.name_escaping import with_article
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, limits
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import UNREAD, ExistingTable, with_shape
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError, is_batch_frame, is_table, unwritable

if TYPE_CHECKING:
    from comity.steps.lakes.writing import LakeOutput
    from comity.steps.tables.table_inspection import InspectedTable


def value_to_store(
    context: StepExecutionContext,
    manager: object,
    output: dg.Output[Any],
    permitted: Sequence[PermittedOutput],
    under_permit: OutputUnderPermit,
    lakes: Sequence[LakeOutput],
) -> tuple[Any, ValueSummary]:
    """Restrict a value to its permit. Returns the value for the IO manager, and a description of it.

    Raises `UnwritableError` if the value cannot be restricted, for all partitions alike, or does not fit the existing
    table. For partitions in Delta or Iceberg (`lakes`), it also raises if old rows that stay would break the permit.
    """
    value, had_data = output.value, has_files(manager, context, output)
    if value.__class__.__module__ == "builtins" and not (
        limits(under_permit.permitted) or under_permit.must_see
    ):
        is_list = value.__class__ is list
        return value, ValueSummary(rows=len(value) if is_list else 0, had_data=had_data, is_counted=is_list)
    from comity.steps.project_stores.stored_table import narrowed

    def kept(withheld: Sequence[str]) -> ExistingTable | None:
        return table_kept(manager, context, output, withheld) if withheld or is_database(manager) else None

    if not lakes:
        return narrowed(value, permitted, under_permit, kept, had_data=had_data)
    # The output's own metadata may ask for another mode than its definition.
    mode = mode_of(manager, storing_context(context, output.output_name, output.metadata))
    for lake in lakes:
        lake.require_room(mode)
        lake.require_none_flagged(value)
    value, handed_over = narrowed(value, permitted, under_permit, lambda _: None, had_data=had_data)
    lakes[0].require_partitions(value)
    value = lakes[0].fitted(value, handed_over.restricted)
    if handed_over.is_counted:
        return value, handed_over
    from comity.steps.tables.table_inspection import with_count

    value, count = with_count(value)
    return value, replace(handed_over, count=count)


def stored_content(
    manager: Any,
    context: dg.OutputContext,
    value: object,
    under_permit: OutputUnderPermit,
    handed_over: ValueSummary,
) -> MeasuredVersion:
    """The content of the partition that an IO manager has just stored, with the columns that the store has.

    Raises:
        UnwritableError: the store has more than the permit allows, or it may have, and cannot be looked at.
        Exception: whatever the IO manager raises if it cannot load the value.
    """
    if not is_batch_frame(value):
        return _read_back(manager, context, value, under_permit, handed_over)
    from comity.steps.project_stores.spark_frames import as_applied, columns_alone

    try:
        content = _read_back(manager, context, value, under_permit, handed_over)
    except NotImplementedError:
        _warn_unseen(manager, context)
        content = UNBOUND
    return (
        columns_alone(value, under_permit.permitted) if content.bound_by == "nothing" else as_applied(content)
    )


def _read_back(
    manager: Any,
    context: dg.OutputContext,
    value: object,
    under_permit: OutputUnderPermit,
    handed_over: ValueSummary,
) -> MeasuredVersion:
    """Hash a stored partition, and check the whole of it against the permit: a store may keep older rows.

    If older rows are possible and Comity sees no table, the content names no rows or columns. If a policy withholds
    data or lists the columns (`is_strict`), such an output is refused, unless the IO manager only writes.
    Raises as `stored_content`.
    """
    partition = under_permit.permitted.partition
    loading, paths = loading_context(context, value, partition), files_of(manager, context)
    try:
        content, loaded = kept_by(manager, loading, lambda: handed_over.hashes)
        # A frame that is kept as it is may give other rows each time.
        if is_batch_frame(value) and (loaded is None or (loaded is value and not handed_over.is_counted)):
            content = UNBOUND
    except Exception as exc:
        if under_permit.is_strict and handed_over.had_data and not isinstance(exc, NotImplementedError):
            raise _unseen_error(manager, f"failed to load the asset ({type(exc).__name__})") from exc
        raise
    if is_batch_frame(value) and handed_over.is_counted:
        from comity.steps.project_stores.spark_frames import release

        release(value, loaded)
    content = with_shape(content, value if loaded is UNREAD else loaded, handed_over.restricted)
    has_only_new_rows = paths is not None and (replaces_whole(manager) or not handed_over.had_data)
    if under_permit.needs_place(type(value)):
        # The value has no rows. The caller has checked the declared place.
        return content
    if not limits(under_permit.permitted):
        may_have_unread_rows = not has_only_new_rows and loaded is UNREAD and is_table(value)
        if not may_have_unread_rows:
            return content
    from comity.steps.project_stores.stored_table import within_permit

    table, why_unseen = _table_in_store(manager, loading, value, loaded, paths, partition)
    if table is not None:
        return within_permit(
            content, table, under_permit, replace(handed_over, had_data=not has_only_new_rows)
        )
    if has_only_new_rows:
        return content
    if under_permit.is_strict and why_unseen:
        raise _unseen_error(manager, why_unseen)
    if under_permit.is_strict:
        _warn_unseen(manager, context)
    return content if content is UNBOUND else replace(content, rows=0, columns=())


def _warn_unseen(manager: object, context: dg.OutputContext) -> None:
    text = (
        "Comity: %s cannot load %s, so Comity could not check whether rows from earlier runs are still"
        " stored."
    )
    context.log.warning(text, type(manager).__name__, context.asset_key.to_user_string())


def _table_in_store(
    manager: Any,
    loading: dg.InputContext,
    value: object,
    loaded: object,
    paths: Mapping[str, Any] | None,
    partition: str,
) -> tuple[InspectedTable | None, str]:
    """The table that the store has now, or why Comity sees none. `loaded` is `UNREAD` if only files were hashed."""
    from comity.steps.tables.table_inspection import seen_in

    if is_batch_frame(value):
        table = _table_in_spark(value, manager, loading, paths[partition] if paths else loaded)
        if table:
            return table, ""
    if loaded is not UNREAD or paths is None or replaces_whole(manager):
        return seen_in(value if loaded is UNREAD else loaded), _why_no_table(loaded)
    return _table_in_files(manager, loading, paths[partition])


def _table_in_spark(frame: Any, manager: Any, loading: dg.InputContext, kept: Any) -> InspectedTable | None:
    """The stored table of a frame, if Spark can read it. `kept` is the path or the value that the IO manager has."""
    from comity.steps.project_stores.spark_frames import with_all_columns
    from comity.steps.tables.table_inspection import seen_at, seen_in

    if is_batch_frame(kept):
        return seen_in(with_all_columns(frame, lambda: manager.load_input(loading)))
    path: Any = Path(kept) if isinstance(kept, str) else kept
    if not hasattr(path, "is_dir"):
        return None
    table = seen_at(path, csv=False)
    if table is None:
        return None
    # Spark may lack the way to these files.
    with contextlib.suppress(Exception):
        table = seen_in(with_all_columns(frame, lambda: frame.sparkSession.read.parquet(str(path))))
    return table


def _table_in_files(manager: Any, loading: dg.InputContext, path: Any) -> tuple[InspectedTable | None, str]:
    """The table in the files of an IO manager, or why there is none. That is empty if the IO manager only writes."""
    from comity.steps.tables.table_inspection import seen_at, seen_in

    # A reader of a folder may take the columns of the first file for those of all.
    if (table := seen_at(path, csv=False)) is not None:
        return table, ""
    try:
        loaded = manager.load_input(loading)
        return seen_in(loaded) or seen_at(path), _why_no_table(loaded)
    except NotImplementedError:
        return seen_at(path), ""
    except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
        return seen_at(path), f"failed to load the asset ({type(exc).__name__})"


def _why_no_table(loaded: object) -> str:
    return "" if loaded is None else f"loaded {with_article(type(loaded).__name__)} instead of a table"


def _unseen_error(manager: object, why: str) -> UnwritableError:
    return unwritable(
        NOT_ENFORCEABLE,
        f"{type(manager).__name__} {why}, so Comity cannot check whether rows from earlier runs violate the"
        " permit. Make sure that the IO manager can load the asset as a table.",
    )
