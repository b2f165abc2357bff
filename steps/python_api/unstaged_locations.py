"""Reads and writes the assets of `comity.step` where nothing is staged: with `load` and `save`, or at a local node."""

from __future__ import annotations

import pickle
from abc import abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.protocol.errors import ConfigError
from comity.steps.lakes.writing import LakeOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.project_stores import spark_frames
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.spark_frames import as_applied
from comity.steps.project_stores.stored_content import PICKLE, ProjectStoreInput, loaded_content
from comity.steps.project_stores.stored_table import placed_content, within_permit
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.lake_tables import (
    begun_output,
    lake_content,
    may_be_lake,
    snapshot,
    unseen_error,
)
from comity.steps.python_api.location_base import AssetLocation, require_table
from comity.steps.python_api.saved_tables import SavedTable
from comity.steps.storage.disk.asset_folder import AssetFolder, read_file
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import FileMissingError, MeasuredVersion, StoredVersion
from comity.steps.tables.arrow import arrow_table
from comity.steps.tables.data_frames import in_kind, is_lazy, kind_of, own_copy
from comity.steps.tables.formats import is_batch_frame, unwritable
from comity.steps.tables.table_inspection import seen_in


class UnstagedLocation(AssetLocation):
    """An asset in a place that cannot stage. The permitted table waits in memory, and is recorded once it is stored."""

    def __init__(self, asset: Asset) -> None:
        super().__init__(asset)
        self._output: SavedTable | None = None
        self._table: object = None

    @abstractmethod
    def _save(self, summary: ValueSummary) -> None: ...

    @abstractmethod
    def _stored(
        self, course: StepLifecycle, held: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        """The content that the place holds after `_save`. Raises `UnwritableError` if it is beyond the permit."""

    def write(self, course: StepLifecycle, table: object) -> None:
        if course.has_permit:
            self._output = SavedTable(course, self.asset, table, self._stored)
            self._output.hand_over()
            self._table = self._output.value
        else:
            self._table = table if is_batch_frame(table) else in_kind(own_copy(table), kind_of(table))

    def commit(self, course: StepLifecycle) -> NewVersion | None:
        output, asset = self._output, self.asset
        self._save((output and output.given) or ValueSummary())
        course.has_appended |= asset.save is not None and asset.write_mode == "append" and not asset.merge_on
        if output is None:
            return None
        output.check()
        output.record()
        return output.versions[0]

    def drop(self) -> None:
        self._output = self._table = None


class LoadSaveLocation(UnstagedLocation):
    """An asset in a store of the caller, who gives the functions that load and save it."""

    is_callers = True

    def __init__(self, asset: Asset, load: Callable[[], object]) -> None:
        super().__init__(asset)
        self._load = load
        self._lake: LakeOutput | None = None
        self._begun_under = ""
        self._has_looked = False

    def table_of(self, value: object) -> object:
        return value if is_batch_frame(value) else super().table_of(value)

    def write(self, course: StepLifecycle, table: object) -> None:
        super().write(course, table)
        if self._lake is not None and course.answer.intent != self._begun_under:
            self.begin(course)
        if self._lake is not None and not is_batch_frame(table):
            self._lake.require_none_flagged(table)
            self._lake.require_partitions(self._table)

    def frame(self, read_version: Callable[[], StoredVersion[Any]]) -> Any:
        return loaded if is_batch_frame(loaded := read_version().content) else super().frame(read_version)

    def parsed(self, version: StoredVersion[Any]) -> object:
        if is_batch_frame(version.content):
            raise ConfigError(
                "The asset's rows are in Spark and are not collected into this process's memory. Read it"
                " with read(name, pyspark.sql.DataFrame)."
            )
        return arrow_table(version.content() if callable(version.content) else version.content)

    def require_room(self, course: StepLifecycle) -> None:
        self.require_in_place(course, "`save`")

    def input(self, course: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del loads

        def content(partition: str) -> tuple[MeasuredVersion, object]:
            loaded = self._load()
            if (lake := snapshot(self.asset, loaded, as_loaded=True)) is None:
                return self._content_of(loaded)
            recorded = course.recorded_as(self.name, partition) if course.verifies(self.name) else ""
            return lake_content(lake, recorded, lambda: snapshot(self.asset, loaded, as_loaded=True))

        return ProjectStoreInput(self.name, content, partners=self.is_partners)

    def begin(self, course: StepLifecycle) -> None:
        self._has_looked = may_be_lake(course, self.asset)
        self._lake = begun_output(course, self.asset, self._load) if self._has_looked else None
        self._begun_under = course.answer.intent

    def _content_of(self, loaded: object) -> tuple[MeasuredVersion, object]:
        if is_batch_frame(loaded):
            return loaded_content(loaded)
        table = require_table(loaded, "The return value of `load`")
        # A query is executed once, so that the block gets the rows that were hashed.
        return loaded_content(arrow_table(table) if is_lazy(table) else table)

    def _save(self, summary: ValueSummary) -> None:
        table, is_frame = self._table, is_batch_frame(self._table)
        if self._lake is not None and not is_frame:
            table = self._lake.fitted(table, summary.restricted)
        with spark_frames.without_values() if is_frame and summary.restricted else nullcontext():
            if self.asset.save is not None:
                self.asset.save(table)

    def _stored(
        self, course: StepLifecycle, held: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        loaded = self._load()
        if is_batch_frame(self._table):
            if summary.is_counted:
                spark_frames.release(self._table, loaded)
            content, _ = loaded_content(loaded)
            seen = seen_in(spark_frames.with_all_columns(self._table, self._load))
            if seen is None or content.bound_by == "nothing":
                raise unwritable(
                    "output_not_bound", "`load` did not return a table.", asset=held.permitted.asset
                )
            return as_applied(within_permit(content, seen, held, summary))
        if (lake := snapshot(self.asset, loaded)) is not None:
            if not self._has_looked:
                raise unseen_error(lake, held.permitted.asset)
            output = self._lake or LakeOutput(course, replace(held, place=None), lambda: lake)
            return output.stored(summary, lake)
        _, loaded = self._content_of(loaded)
        content = placed_content(lambda *_: loaded, held, summary, must_see=held.must_see)
        if content.bound_by == "nothing":
            raise unwritable(
                "output_not_bound",
                "The return value of `load` has no stable content hash, so Comity cannot record what was"
                " stored.",
                asset=held.permitted.asset,
            )
        return as_applied(content)


class LocalNodeLocation(UnstagedLocation):
    """An asset in the folder of a local node. It is kept there as Dagster's steps keep theirs: as a pickle."""

    def __init__(self, asset: Asset, folder: Path) -> None:
        super().__init__(asset)
        self._folder = AssetFolder(folder, shared=False)
        # The path has checked parts, without the ending that a table would have.
        named = self._folder.path(asset.slot.path, "", "pickle").with_suffix("")
        parts = asset.partition.replace("|", "/").split("/")
        self.file = named.joinpath(*(part for part in parts if part not in ("", ".", "..")))

    def parsed(self, version: StoredVersion[Any]) -> object:
        # Only this user can write the folder, and the node has vouched for these bytes if a policy covers them.
        return arrow_table(pickle.loads(version.content))  # noqa: S301

    def _content(self) -> tuple[MeasuredVersion, object]:
        file = read_file(self.file)
        if file is None:
            raise FileMissingError(f"There is no file for {self.asset.slot.words()} at {self.file} yet.")
        return MeasuredVersion(file.digest, file.size, PICKLE), file.data

    def input(self, course: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del course, loads
        return ProjectStoreInput(self.name, lambda _: self._content(), partners=self.is_partners)

    def _save(self, summary: ValueSummary) -> None:
        del summary
        self._folder.write(self.file, pickle.dumps(self._table))

    def _stored(
        self, course: StepLifecycle, held: OutputUnderPermit, summary: ValueSummary
    ) -> MeasuredVersion:
        del course, held
        return replace(self._content()[0], rows=summary.rows, columns=summary.names or ())
