"""Verifies and prepares a Delta or Iceberg table that `load` returns in `comity.step`: `write_mode`, `merge_on`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from comity.steps.lakes import can_import_library, has_library, lake_in
from comity.steps.lakes.delta import delta_library
from comity.steps.lakes.snapshot import LakeSnapshot
from comity.steps.lakes.writing import DROP_FIRST, LakeOutput, WriteMode, compare_with_record, readable
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.project_stores.stored_content import loaded_content
from comity.steps.python_api.assets import Asset
from comity.steps.storage.interfaces import LAKE_TABLE, UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError, unwritable

_NO_TABLE: Final = ("TableNotFoundError", "NoSuchTableError")
_REBUILD: Final = (
    "To rebuild the table without its existing rows, have `save` overwrite it once, and set"
    ' write_mode="overwrite".'
)
_RETYPE: Final = (
    f"{DROP_FIRST} Alternatively, have `save` replace the table's schema once, and set"
    ' write_mode="overwrite_schema".'
)


def snapshot(asset: Asset, loaded: object, *, as_loaded: bool = False) -> LakeSnapshot | None:
    """The snapshot of an asset's partition; None if `load` has returned another kind of table."""
    with readable():
        return lake_in(loaded, _where(asset), as_loaded=as_loaded)


def _where(asset: Asset) -> dict[str, str]:
    return {asset.partition_column: asset.partition} if asset.partition_column and asset.partition else {}


def lake_content(
    lake: LakeSnapshot, recorded: str, again: Callable[[], LakeSnapshot | None]
) -> tuple[MeasuredVersion, object]:
    """The content of an input, hashed as its record says. Its rows may come from a function, after the verification."""
    with readable():
        if recorded and not recorded.startswith(LAKE_TABLE):
            return loaded_content(lake.table())
        content = lake.content()

    def rows() -> object:
        with readable():
            table = lake.table()
            if not lake.is_same(again()):
                raise unwritable(
                    "content_changed",
                    f"Comity detected a change to {lake.name} while reading it. Run the step again.",
                )
        return table

    return content, rows


def may_be_lake(course: StepLifecycle, asset: Asset) -> bool:
    """Whether `load` is called before the work. That may be costly, so other stores are spared it if possible."""
    if has_library() or asset.merge_on or asset.partition_column or asset.write_mode != "append":
        return True
    if not can_import_library():
        return False
    # `load` itself may import the library.
    recorded = compare_with_record(course, course.permitted(asset.name, asset.partition), UNBOUND).media_type
    return not recorded or recorded.startswith(LAKE_TABLE)


def unseen_error(lake: LakeSnapshot, asset: str) -> UnwritableError:
    problem = (
        f"Comity did not inspect {lake.name} before the write, so it cannot determine which files are new."
        " Import deltalake or pyiceberg before the step starts."
    )
    return unwritable("output_not_bound", problem, asset=asset)


def begun_output(course: StepLifecycle, asset: Asset, load: Callable[[], object]) -> LakeOutput | None:
    """An output whose table has passed the check before the work; None if `load` shows no lake table."""
    lake = None
    try:
        loaded = load()
    except Exception as exc:  # noqa: BLE001  # the caller's own code may raise anything
        if type(exc).__name__ not in _NO_TABLE:
            return None
        if type(exc).__name__ == _NO_TABLE[0]:
            delta_library()
    else:
        if (lake := snapshot(asset, loaded)) is None:
            return None
    held = OutputUnderPermit(
        course.answer, course.permitted(asset.name, asset.partition), asset.columns or (), None
    )
    output = LakeOutput(course, held, lambda: lake, where=_where(asset))
    columns = tuple(filter(None, [asset.partition_column]))
    is_whole = asset.write_mode == "overwrite_schema"
    output.require_room(
        WriteMode(_REBUILD, _RETYPE, asset.write_mode == "append", is_whole, tuple(asset.merge_on), columns)
    )
    return output
