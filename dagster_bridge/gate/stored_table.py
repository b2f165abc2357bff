"""The value that an IO manager of the project gets, and the table that it has stored afterwards.

A value of Python's own types, under a permit without limits, needs neither pandas nor pyarrow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.dagster_bridge.dagster_facts.lake_managers import mode_of
from comity.dagster_bridge.dagster_facts.project_managers import (
    files_of,
    has_files,
    is_database,
    replaces_whole,
    storing_context,
    table_kept,
    to_load,
)
from comity.dagster_bridge.gate.output_stores import kept_by
from comity.node.client import PermittedOutput
from comity.protocol.spelling import with_article
from comity.steps.permits.obligations import NOT_ENFORCEABLE, limits
from comity.steps.project_stores.enforceable import Given, Held
from comity.steps.project_stores.kept_content import UNREAD, KeptTable, shaped
from comity.steps.storage.port import UNBOUND, Measured
from comity.steps.tables.formats import UnwritableError, is_batch_frame, is_table, unwritable

if TYPE_CHECKING:
    from comity.steps.lakes.writing import LakeOutput
    from comity.steps.tables.seen_tables import Seen


def value_to_store(
    context: StepExecutionContext,
    manager: object,
    output: dg.Output[Any],
    permitted: Sequence[PermittedOutput],
    held: Held,
    lakes: Sequence[LakeOutput],
) -> tuple[Any, Given]:
    """As `narrowed`, for an IO manager. `lakes` has the partitions of an output in a lake table."""
    value, had_data = output.value, has_files(manager, context, output)
    if value.__class__.__module__ == "builtins" and not (limits(held.permitted) or held.must_see):
        is_list = value.__class__ is list
        return value, Given(rows=len(value) if is_list else 0, had_data=had_data, is_counted=is_list)
    from comity.steps.project_stores.stored_table import narrowed

    def kept(withheld: Sequence[str]) -> KeptTable | None:
        return table_kept(manager, context, output, withheld) if withheld or is_database(manager) else None

    if not lakes:
        return narrowed(value, permitted, held, kept, had_data=had_data)
    # The output's own metadata may ask for another mode than its definition.
    mode = mode_of(manager, storing_context(context, output.output_name, output.metadata))
    for each in lakes:
        each.require_room(mode)
        each.require_none_flagged(value)
    value, given = narrowed(value, permitted, held, lambda _: None, had_data=had_data)
    return lakes[0].fitted(value, given.restricted), given


def stored_content(
    manager: Any, context: dg.OutputContext, value: object, held: Held, given: Given
) -> Measured:
    """The content of the partition that an IO manager has just stored, with the columns that the store has.

    Raises:
        UnwritableError: the store has more than the permit allows, or it may have, and cannot be looked at.
        Exception: whatever the IO manager raises if it cannot load the value.
    """
    if not is_batch_frame(value):
        return _stored(manager, context, value, held, given)
    from comity.steps.project_stores.spark_frames import as_applied, columns_alone

    try:
        found = _stored(manager, context, value, held, given)
    except NotImplementedError:
        _say_unseen(manager, context)
        found = UNBOUND
    return columns_alone(value, held.permitted) if found.bound_by == "nothing" else as_applied(found)


def _stored(manager: Any, context: dg.OutputContext, value: object, held: Held, given: Given) -> Measured:
    partition = held.permitted.partition
    loading, paths = to_load(context, value, partition), files_of(manager, context)
    try:
        found, loaded = kept_by(manager, loading, lambda: given.hashes)
        # A frame that is kept as it is may give other rows each time.
        if is_batch_frame(value) and (loaded is None or (loaded is value and not given.is_counted)):
            found = UNBOUND
    except Exception as exc:
        if held.is_strict and given.had_data and not isinstance(exc, NotImplementedError):
            raise _unseen(manager, f"fails to load it ({type(exc).__name__})") from exc
        raise
    if is_batch_frame(value) and given.is_counted:
        from comity.steps.project_stores.spark_frames import release

        release(value, loaded)
    found = shaped(found, value if loaded is UNREAD else loaded, given.restricted)
    is_new = paths is not None and (replaces_whole(manager) or not given.had_data)
    if held.needs_place(type(value)) or (
        not limits(held.permitted) and (is_new or loaded is not UNREAD or not is_table(value))
    ):
        return found
    from comity.steps.project_stores.stored_table import within_permit
    from comity.steps.tables.seen_tables import seen_in

    if is_batch_frame(value) and (
        seen := _in_spark(value, manager, loading, paths[partition] if paths else loaded)
    ):
        why = ""
    elif loaded is not UNREAD or paths is None or replaces_whole(manager):
        seen, why = seen_in(value if loaded is UNREAD else loaded), _loads(loaded)
    else:
        seen, why = _in_files(manager, loading, paths[partition])
    if seen is not None:
        return within_permit(found, seen, held, replace(given, had_data=not is_new))
    if is_new:
        return found
    if held.is_strict and why:
        raise _unseen(manager, why)
    if held.is_strict:
        _say_unseen(manager, context)
    return found if found is UNBOUND else replace(found, rows=0, columns=())


def _say_unseen(manager: object, context: dg.OutputContext) -> None:
    said = "Comity: %s cannot load %s, so nobody has seen whether the store keeps older rows."
    context.log.warning(said, type(manager).__name__, context.asset_key.to_user_string())


def _in_spark(frame: Any, manager: Any, loading: dg.InputContext, kept: Any) -> Seen | None:
    """The stored table of a frame, if Spark can read it. `kept` is the path or the value that the IO manager has."""
    from comity.steps.project_stores.spark_frames import with_all_columns
    from comity.steps.tables.seen_tables import seen_at, seen_in

    if is_batch_frame(kept):
        return seen_in(with_all_columns(frame, lambda: manager.load_input(loading)))
    path: Any = Path(kept) if isinstance(kept, str) else kept
    if not hasattr(path, "is_dir") or (seen := seen_at(path, csv=False)) is None:
        return None
    # Spark may lack the way to these files.
    with contextlib.suppress(Exception):
        seen = seen_in(with_all_columns(frame, lambda: frame.sparkSession.read.parquet(str(path))))
    return seen


def _in_files(manager: Any, loading: dg.InputContext, path: Any) -> tuple[Seen | None, str]:
    """The table in the files of an IO manager, or why there is none. That is empty if the IO manager only writes."""
    from comity.steps.tables.seen_tables import seen_at, seen_in

    # A reader of a folder may take the columns of the first file for those of all.
    if (seen := seen_at(path, csv=False)) is not None:
        return seen, ""
    try:
        loaded = manager.load_input(loading)
        return seen_in(loaded) or seen_at(path), _loads(loaded)
    except NotImplementedError:
        return seen_at(path), ""
    except Exception as exc:  # noqa: BLE001  # the project's own code may raise anything
        return seen_at(path), f"fails to load it ({type(exc).__name__})"


def _loads(loaded: object) -> str:
    return "" if loaded is None else f"loads {with_article(type(loaded).__name__)}, which is not a table"


def _unseen(manager: object, why: str) -> UnwritableError:
    return unwritable(
        NOT_ENFORCEABLE,
        f"{type(manager).__name__} {why}, so Comity cannot see whether the store keeps older rows with more than the"
        " permit allows. Let the IO manager load a table",
    )
