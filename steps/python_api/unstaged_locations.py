"""Reads and writes `comity.step` assets that can't be staged: those with `load` and `save`, or on a local node."""

from __future__ import annotations

import pickle
from abc import abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.protocol.errors import ConfigError
from comity.steps.lakes.writing import LakeOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.stored_content import (
    PICKLE_MEDIA_TYPE,
    ProjectStoreInput,
    measure_loaded_value,
)
from comity.steps.project_stores.stored_table import verify_declared_location, verify_stored_table
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.lake_tables import (
    build_not_inspected_error,
    get_lake_snapshot,
    may_be_lake_table,
    measure_lake_input,
    prepare_lake_output,
)
from comity.steps.python_api.location_base import AssetLocation, require_table
from comity.steps.python_api.saved_tables import SavedTable
from comity.steps.storage.disk.asset_folder import AssetFolder, read_file
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import (
    FileMissingError,
    MeasuredVersion,
    StoredVersion,
    mark_permit_applied,
)
from comity.steps.tables.arrow import convert_to_arrow
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind, is_lazy, snapshot_table
from comity.steps.tables.formats import build_unwritable_error, is_spark_batch_frame
from comity.steps.tables.table_inspection import inspect_table_value


class UnstagedLocation(AssetLocation):
    """An asset location that can't stage a version.

    The permitted table is buffered in memory until the block exits, and is recorded after it has been stored.
    """

    def __init__(self, asset: Asset) -> None:
        super().__init__(asset)
        self._output: SavedTable | None = None
        self._table: object = None

    @abstractmethod
    def _save(self, summary: ValueSummary) -> None: ...

    @abstractmethod
    def _verify_stored(
        self, lifecycle: StepLifecycle, output_permit: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        """Check the stored data against the permit after `_save`, and return the data's digest and metadata.

        Raises:
            `UnwritableError`: if the data contains more than the permit allows.
        """

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        if lifecycle.has_permit:
            self._output = SavedTable(lifecycle, self.asset, table, self._verify_stored)
            self._output.prepare_result()
            self._table = self._output.value
        else:
            self._table = (
                table
                if is_spark_batch_frame(table)
                else convert_to_kind(snapshot_table(table), get_default_table_kind(table))
            )

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        output = self._output
        asset = self.asset
        self._save((output and output.value_summary) or ValueSummary())
        lifecycle.has_appended |= (
            asset.save is not None and asset.write_mode == "append" and not asset.merge_on
        )
        if output is None:
            return None
        output.check()
        output.record()
        return output.versions[0]

    def discard_output(self) -> None:
        self._output = self._table = None


class LoadSaveLocation(UnstagedLocation):
    """The location of an asset in the caller's own store, accessed through its `load` and `save` functions."""

    uses_load_and_save = True

    def __init__(self, asset: Asset, load: Callable[[], object]) -> None:
        super().__init__(asset)
        self._load = load
        self._lake: LakeOutput | None = None
        self._begun_intent = ""
        self._was_inspected = False

    def validate_output_value(self, value: object) -> object:
        return value if is_spark_batch_frame(value) else super().validate_output_value(value)

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        super().write(lifecycle, table)
        if self._lake is not None and lifecycle.response.intent != self._begun_intent:
            self.begin_output(lifecycle)
        if self._lake is not None and not is_spark_batch_frame(table):
            self._lake.require_no_flagged_existing_rows(table)
            self._lake.validate_partition_rows(self._table)

    def read_spark_frame(self, read_version: Callable[[], StoredVersion[Any]]) -> Any:
        return (
            loaded
            if is_spark_batch_frame(loaded := read_version().content)
            else super().read_spark_frame(read_version)
        )

    def parse_version(self, version: StoredVersion[Any]) -> object:
        if is_spark_batch_frame(version.content):
            raise ConfigError(
                "The asset's rows are in Spark and are not collected into this process's memory. Read it"
                " with read(name, pyspark.sql.DataFrame)."
            )
        return convert_to_arrow(version.content() if callable(version.content) else version.content)

    def require_writable(self, lifecycle: StepLifecycle) -> None:
        self.require_no_isolation(lifecycle, "`save`")

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del loads

        def measure_partition(partition: str) -> tuple[MeasuredVersion, object]:
            loaded = self._load()
            if (lake := get_lake_snapshot(self.asset, loaded, as_loaded=True)) is None:
                return self._measure_loaded_table(loaded)
            recorded_media_type = (
                lifecycle.fetch_recorded_media_type(self.name, partition)
                if lifecycle.should_verify_input(self.name)
                else ""
            )
            return measure_lake_input(
                lake, recorded_media_type, lambda: get_lake_snapshot(self.asset, loaded, as_loaded=True)
            )

        return ProjectStoreInput(self.name, measure_partition, partners=self.is_partner_asset)

    def begin_output(self, lifecycle: StepLifecycle) -> None:
        self._was_inspected = may_be_lake_table(lifecycle, self.asset)
        self._lake = prepare_lake_output(lifecycle, self.asset, self._load) if self._was_inspected else None
        self._begun_intent = lifecycle.response.intent

    def _measure_loaded_table(self, loaded: object) -> tuple[MeasuredVersion, object]:
        if is_spark_batch_frame(loaded):
            return measure_loaded_value(loaded)
        table = require_table(loaded, "The return value of `load`")
        # Execute a lazy query once, so that the block gets the same rows that were hashed.
        return measure_loaded_value(convert_to_arrow(table) if is_lazy(table) else table)

    def _save(self, summary: ValueSummary) -> None:
        table = self._table
        is_frame = is_spark_batch_frame(self._table)
        if self._lake is not None and not is_frame:
            table = self._lake.conform_to_table(table, summary.restricted)
        with ExitStack() as stack:
            if is_frame and summary.restricted:
                from comity.steps.project_stores.spark_frames import redact_spark_errors

                stack.enter_context(redact_spark_errors())
            if self.asset.save is not None:
                self.asset.save(table)

    def _verify_stored(
        self, lifecycle: StepLifecycle, output_permit: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        loaded = self._load()
        if is_spark_batch_frame(self._table):
            from comity.steps.project_stores import spark_frames

            if summary.is_counted:
                spark_frames.release_checkpoint(self._table, loaded)
            content, _ = measure_loaded_value(loaded)
            seen = inspect_table_value(spark_frames.load_with_merged_schema(self._table, self._load))
            if seen is None or content.bound_by == "nothing":
                raise build_unwritable_error(
                    "output_not_bound", "`load` did not return a table.", asset=output_permit.permitted.asset
                )
            return mark_permit_applied(verify_stored_table(content, seen, output_permit, summary))
        if (lake := get_lake_snapshot(self.asset, loaded)) is not None:
            if not self._was_inspected:
                raise build_not_inspected_error(lake, output_permit.permitted.asset)
            output = self._lake or LakeOutput(lifecycle, replace(output_permit, location=None), lambda: lake)
            return output.verify_after_write(summary, lake)
        _, loaded = self._measure_loaded_table(loaded)
        content = verify_declared_location(
            lambda *_: loaded, output_permit, summary, requires_inspection=output_permit.requires_inspection
        )
        if content.bound_by == "nothing":
            raise build_unwritable_error(
                "output_not_bound",
                "The return value of `load` has no stable content hash, so Comity cannot record what was"
                " stored.",
                asset=output_permit.permitted.asset,
            )
        return mark_permit_applied(content)


class LocalNodeLocation(UnstagedLocation):
    """The location of an asset in a local node's directory, where it is stored as a pickle, as it is in Dagster."""

    def __init__(self, asset: Asset, folder: Path) -> None:
        super().__init__(asset)
        self._folder = AssetFolder(folder, shared=False)
        # Use `resolve_path` to validate the asset's name, and remove the file extension that it adds.
        base_path = self._folder.resolve_path(asset.slot.path, "", "pickle").with_suffix("")
        parts = asset.partition.replace("|", "/").split("/")
        self.file = base_path.joinpath(*(part for part in parts if part not in ("", ".", "..")))

    def parse_version(self, version: StoredVersion[Any]) -> object:
        # Only this user can write to the directory, and the node has verified these bytes if a policy covers them.
        return convert_to_arrow(pickle.loads(version.content))  # noqa: S301

    def _read_and_measure(self) -> tuple[MeasuredVersion, object]:
        file = read_file(self.file)
        if file is None:
            raise FileMissingError(f"There is no file for {self.asset.slot.describe()} at {self.file} yet.")
        return MeasuredVersion(file.digest, file.size, PICKLE_MEDIA_TYPE), file.data

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del lifecycle, loads
        return ProjectStoreInput(
            self.name, lambda _: self._read_and_measure(), partners=self.is_partner_asset
        )

    def _save(self, summary: ValueSummary) -> None:
        del summary
        self._folder.write(self.file, pickle.dumps(self._table))

    def _verify_stored(
        self, lifecycle: StepLifecycle, output_permit: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        del lifecycle, output_permit
        return replace(self._read_and_measure()[0], rows=summary.rows, columns=summary.names or ())
