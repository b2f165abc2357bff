"""Verifies and prepares Delta and Iceberg tables that an asset's `load` function returns in `comity.step`.

This module implements the `write_mode` and `merge_on` options.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from comity.steps.lakes import can_import_lake_library, is_lake_library_imported, load_lake_snapshot
from comity.steps.lakes.delta import import_deltalake
from comity.steps.lakes.snapshot import LakeSnapshot
from comity.steps.lakes.writing import (
    DROP_TABLE_ADVICE,
    LakeOutput,
    WriteMode,
    compare_with_record,
    translate_lake_errors,
)
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.enforceable import OutputUnderPermit
from comity.steps.project_stores.stored_content import measure_loaded_value
from comity.steps.python_api.assets import Asset
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_TABLE_NOT_FOUND_ERRORS: Final = ("TableNotFoundError", "NoSuchTableError")
_REBUILD_ADVICE: Final = (
    "To rebuild the table without its existing rows, have `save` overwrite it once, and set"
    ' write_mode="overwrite".'
)
_SCHEMA_CHANGE_ADVICE: Final = (
    f"{DROP_TABLE_ADVICE} Alternatively, have `save` replace the table's schema once, and set"
    ' write_mode="overwrite_schema".'
)


def get_lake_snapshot(asset: Asset, loaded: object, *, as_loaded: bool = False) -> LakeSnapshot | None:
    """Return a snapshot of an asset's partition, or `None` if `loaded` is not a Delta or Iceberg table."""
    with translate_lake_errors():
        return load_lake_snapshot(loaded, _build_partition_filter(asset), use_loaded_version=as_loaded)


def _build_partition_filter(asset: Asset) -> dict[str, str]:
    return {asset.partition_column: asset.partition} if asset.partition_column and asset.partition else {}


def measure_lake_input(
    lake: LakeSnapshot, recorded_media_type: str, get_new_snapshot: Callable[[], LakeSnapshot | None]
) -> tuple[MeasuredVersion, object]:
    """Hash a Delta or Iceberg input in the same way as it was hashed for its materialization record.

    Returns a pair. The first item holds the table's digest and metadata. The second is either the rows or a function
    that reads them. Call that function after the digest is verified. It raises an error if the table changes during the
    read.
    """
    with translate_lake_errors():
        if recorded_media_type and not recorded_media_type.startswith(LAKE_TABLE_MEDIA_TYPE):
            return measure_loaded_value(lake.read_table())
        content = lake.measure_content()

    def read_rows() -> object:
        with translate_lake_errors():
            table = lake.read_table()
            if not lake.has_same_content(get_new_snapshot()):
                raise build_unwritable_error(
                    "content_changed",
                    f"Comity detected a change to {lake.name} while reading it. Run the step again.",
                )
        return table

    return content, read_rows


def may_be_lake_table(lifecycle: StepLifecycle, asset: Asset) -> bool:
    """Check whether an output might be a Delta or Iceberg table.

    If so, Comity calls the asset's `load` function before the step runs, to inspect the table. That call can be
    expensive, so this check avoids it for other stores where possible.
    """
    if is_lake_library_imported() or asset.merge_on or asset.partition_column or asset.write_mode != "append":
        return True
    if not can_import_lake_library():
        return False
    # The library may not be imported until `load` runs.
    recorded_media_type = compare_with_record(
        lifecycle, lifecycle.require_permitted_output(asset.name, asset.partition), UNBOUND
    ).media_type
    return not recorded_media_type or recorded_media_type.startswith(LAKE_TABLE_MEDIA_TYPE)


def build_not_inspected_error(lake: LakeSnapshot, asset: str) -> UnwritableError:
    problem = (
        f"Comity did not inspect {lake.name} before the write, so it cannot determine which files are new."
        " Import deltalake or pyiceberg before the step starts."
    )
    return build_unwritable_error("output_not_bound", problem, asset=asset)


def prepare_lake_output(
    lifecycle: StepLifecycle, asset: Asset, load: Callable[[], object]
) -> LakeOutput | None:
    """Check that a Delta or Iceberg output can be written under its permit, before the step runs.

    `load` is the user's function that returns the existing table, and is called to find out what kind of table the
    output is. The result is a `LakeOutput`, or `None` if the output doesn't appear to be a Delta or Iceberg table.
    """
    lake = None
    try:
        loaded = load()
    except Exception as exc:  # noqa: BLE001  # the caller's code may raise any exception
        if type(exc).__name__ not in _TABLE_NOT_FOUND_ERRORS:
            return None
        if type(exc).__name__ == _TABLE_NOT_FOUND_ERRORS[0]:
            import_deltalake()
    else:
        if (lake := get_lake_snapshot(asset, loaded)) is None:
            return None
    output_permit = OutputUnderPermit(
        lifecycle.response,
        lifecycle.require_permitted_output(asset.name, asset.partition),
        asset.columns or (),
        None,
    )
    output = LakeOutput(lifecycle, output_permit, lambda: lake, where=_build_partition_filter(asset))
    columns = tuple(filter(None, [asset.partition_column]))
    replaces_schema = asset.write_mode == "overwrite_schema"
    output.validate_before_write(
        WriteMode(
            _REBUILD_ADVICE,
            _SCHEMA_CHANGE_ADVICE,
            asset.write_mode == "append",
            replaces_schema,
            tuple(asset.merge_on),
            columns,
        )
    )
    return output
