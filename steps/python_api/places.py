"""Reads and writes the assets of `comity.step` in Comity's stores, with `load` and `save`, or under a local node."""

from __future__ import annotations

import logging
import pickle
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.client import TermForm
from comity.node.client.local_node import OUTSIDE, REALM, LocalNode
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import has_member
from comity.steps.course.course import Course
from comity.steps.course.errors import WriteRefused, missing
from comity.steps.course.staged_output import StagedOutput
from comity.steps.course.versions import NewVersion
from comity.steps.lakes.writing import LakeOutput
from comity.steps.node_access.node_place import NodePlace
from comity.steps.project_stores import spark_frames
from comity.steps.project_stores.enforceable import OutputUnderPermit, ValueSummary
from comity.steps.project_stores.kept_content import PICKLE, KeptInput, loaded_content
from comity.steps.project_stores.spark_frames import as_applied
from comity.steps.project_stores.stored_table import placed_content, within_permit
from comity.steps.python_api.assets import DEFAULT_STORE, Asset, StoreOrPath, store_at
from comity.steps.python_api.in_engine import InEngine
from comity.steps.python_api.in_lake import begun_output, lake_content, may_be_lake, snapshot, unseen_error
from comity.steps.python_api.place_base import Place, require_table
from comity.steps.python_api.saved_tables import SavedTable, own_copy
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.disk.asset_folder import AssetFolder, read_file
from comity.steps.storage.files.store import Files
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.port import FileMissingError, MeasuredVersion, StoredVersion
from comity.steps.storage.store import Store
from comity.steps.tables.arrow import arrow_table
from comity.steps.tables.data_frames import in_kind, is_lazy, kind_of
from comity.steps.tables.formats import FORMATS, is_batch_frame, unwritable
from comity.steps.tables.seen_tables import seen_in

log = logging.getLogger("comity")


class InStore(Place):
    """An asset in one of Comity's stores."""

    def __init__(self, asset: Asset, store: Store) -> None:
        super().__init__(asset)
        self._store = store
        self._output: StagedOutput | None = None
        self._ungoverned: Any = None

    @property
    def store(self) -> Store:
        return self._store

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del course, loads
        return self._store.input(self.name, self.asset.slot.path, partners=self.is_partners)

    def parsed(self, version: StoredVersion[Any]) -> object:
        return self._store.parsed(version, partners=self.is_partners)

    def require_room(self, course: Course) -> None:
        course.require_place(self._store, [self.asset.slot])

    def write(self, course: Course, table: object) -> None:
        if not course.has_permit:
            taken = table if self._store.is_written(table) else in_kind(own_copy(table), kind_of(table))
            self._ungoverned = self._store.prepare_ungoverned(taken)
            return
        declared = DeclaredColumns(subject=self.asset.subject)
        self._output = StagedOutput(course, self._store, {self.asset.slot: table}, lambda _: declared)
        self._output.hand_over()

    def verify(self, course: Course) -> NewVersion | None:
        del course
        if self._output is None:
            return None
        self._output.check()
        return next((version for version in self._output.versions if version.problem is not None), None)

    def commit(self, course: Course) -> NewVersion | None:
        del course
        if self._output is None:
            with self._store.in_place.together() as storage:
                storage.put(self.asset.slot, self._ungoverned)
            return None
        self._output.record()
        return self._output.versions[0]

    def drop(self) -> None:
        output, self._output, self._ungoverned = self._output, None, None
        if output is not None:
            with closing(output):
                output.discard()


class FromWriter(Place):
    """A partner's asset that its writer's node sends. `limits` is the store whose limit for partners' tables holds."""

    def __init__(self, asset: Asset, limits: Store) -> None:
        super().__init__(asset)
        self._files = limits if isinstance(limits, Files) else Files(DEFAULT_STORE)

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del loads
        return course.shared_input(self.name, [self.asset.partition], self._files.partner_bytes_max)

    def parsed(self, version: StoredVersion[Any]) -> object:
        return self._files.parsed(version, partners=True)

    def write(self, course: Course, table: object) -> None:
        del course, table
        raise ConfigError(f"{self.name} is a partner's asset")

    def commit(self, course: Course) -> NewVersion | None:
        del course
        raise ConfigError(f"{self.name} is a partner's asset")

    def drop(self) -> None:
        """Do nothing: it is never an output."""


class Unstaged(Place):
    """An asset in a place that cannot stage. The permitted table waits in memory, and is recorded once it is stored."""

    def __init__(self, asset: Asset) -> None:
        super().__init__(asset)
        self._output: SavedTable | None = None
        self._table: object = None

    @abstractmethod
    def _save(self, summary: ValueSummary) -> None: ...

    @abstractmethod
    def _stored(self, course: Course, held: OutputUnderPermit, summary: ValueSummary) -> MeasuredVersion:
        """The content that the place holds after `_save`. Raises `UnwritableError` if it is beyond the permit."""

    def write(self, course: Course, table: object) -> None:
        if course.has_permit:
            self._output = SavedTable(course, self.asset, table, self._stored)
            self._output.hand_over()
            self._table = self._output.value
        else:
            self._table = table if is_batch_frame(table) else in_kind(own_copy(table), kind_of(table))

    def commit(self, course: Course) -> NewVersion | None:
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


class WithCaller(Unstaged):
    """An asset in a store of the caller, who gives the functions that load and save it."""

    def __init__(self, asset: Asset, load: Callable[[], object]) -> None:
        super().__init__(asset)
        self._load = load
        self._lake: LakeOutput | None = None
        self._begun_under = ""
        self._has_looked = False

    def table_of(self, value: object) -> object:
        return value if is_batch_frame(value) else super().table_of(value)

    def write(self, course: Course, table: object) -> None:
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
            raise ConfigError("its rows stay in Spark: ask for them with read(name, pyspark.sql.DataFrame)")
        return arrow_table(version.content() if callable(version.content) else version.content)

    def require_room(self, course: Course) -> None:
        self.require_in_place(course, "`save`")

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del loads

        def content(partition: str) -> tuple[MeasuredVersion, object]:
            loaded = self._load()
            if (lake := snapshot(self.asset, loaded, as_loaded=True)) is None:
                return self._content_of(loaded)
            recorded = course.recorded_as(self.name, partition) if course.verifies(self.name) else ""
            return lake_content(lake, recorded, lambda: snapshot(self.asset, loaded, as_loaded=True))

        return KeptInput(self.name, content, partners=self.is_partners)

    def begin(self, course: Course) -> None:
        self._has_looked = may_be_lake(course, self.asset)
        self._lake = begun_output(course, self.asset, self._load) if self._has_looked else None
        self._begun_under = course.answer.intent

    def _content_of(self, loaded: object) -> tuple[MeasuredVersion, object]:
        if is_batch_frame(loaded):
            return loaded_content(loaded)
        table = require_table(loaded, "what `load` returns")
        # A query is executed once, so that the block gets the rows that were hashed.
        return loaded_content(arrow_table(table) if is_lazy(table) else table)

    def _save(self, summary: ValueSummary) -> None:
        table, is_frame = self._table, is_batch_frame(self._table)
        if self._lake is not None and not is_frame:
            table = self._lake.fitted(table, summary.restricted)
        with spark_frames.without_values() if is_frame and summary.restricted else nullcontext():
            if self.asset.save is not None:
                self.asset.save(table)

    def _stored(self, course: Course, held: OutputUnderPermit, summary: ValueSummary) -> MeasuredVersion:
        loaded = self._load()
        if is_batch_frame(self._table):
            if summary.is_counted:
                spark_frames.release(self._table, loaded)
            content, _ = loaded_content(loaded)
            seen = seen_in(spark_frames.with_all_columns(self._table, self._load))
            if seen is None or content.bound_by == "nothing":
                raise unwritable("output_not_bound", "`load` returns no table", asset=held.permitted.asset)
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
                "output_not_bound", "what `load` returns has no lasting digest", asset=held.permitted.asset
            )
        return as_applied(content)


class WithLocalNode(Unstaged):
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
            raise FileMissingError(f"there is no file of {self.asset.slot.words()} yet, at {self.file}")
        return MeasuredVersion(file.digest, file.size, PICKLE), file.data

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del course, loads
        return KeptInput(self.name, lambda _: self._content(), partners=self.is_partners)

    def _save(self, summary: ValueSummary) -> None:
        del summary
        self._folder.write(self.file, pickle.dumps(self._table))

    def _stored(self, course: Course, held: OutputUnderPermit, summary: ValueSummary) -> MeasuredVersion:
        del course, held
        return replace(self._content()[0], rows=summary.rows, columns=summary.names or ())


def places_of(
    inputs: Sequence[Asset], outputs: Sequence[Asset], store: StoreOrPath | None, node: NodePlace | None
) -> tuple[list[Place], list[Place]]:
    """The places of the inputs and of the outputs. Under the rules of a local node, results stay in its folder.

    Raises:
        ConfigError: there is no asset, or an output has no place of its own.
        InputMissing: under a local node, a partner's asset has no made-up rows.
    """
    if not inputs and not outputs:
        raise ConfigError("a step needs inputs or outputs")
    files = [Path(asset.file).resolve() for asset in outputs if asset.file is not None]
    if len(set(files)) < len(files):
        raise ConfigError("several outputs name one file: give each output and partition a file of its own")
    for asset in outputs:
        if asset.load is not None and asset.save is None:
            raise ConfigError(f"the output {asset.name} needs save beside load")
    default = store_at(store)
    if isinstance(node, LocalNode) and node.ruled:
        reading = [_local_input(asset, default, node) for asset in inputs]
        if tables := [output.table for output in outputs if output.table is not None]:
            text = f"under the rules of a local node, results stay in its folder, and {tables[0]} may be production's"
            raise WriteRefused(text, [TermForm("preview_not_apart", {"realm": REALM})])
        return reading, [WithLocalNode(asset, node.data) for asset in outputs]
    reading = [_input_place(asset, default) for asset in inputs]
    return reading, [_own_place(asset, default, inputs) for asset in outputs]


def _input_place(asset: Asset, default: Store) -> Place:
    place = _own_place(asset, default)
    if not place.is_partners or place.store is None:
        return place
    return place if place.store.has_location_for(asset.name) else FromWriter(asset, place.store)


def _own_place(asset: Asset, default: Store, inputs: Sequence[Asset] = ()) -> Place:
    if asset.table is not None:
        return InEngine(asset, asset.table, inputs)
    return (
        WithCaller(asset, asset.load) if asset.load is not None else InStore(asset, asset.store_or(default))
    )


def _local_input(asset: Asset, default: Store, node: LocalNode) -> Place:
    """The place of an input. A local node has records only of its own results, and never reads partners' data."""
    if has_member(asset.name):
        samples = [node.samples / f"{asset.name}.{form}" for form in FORMATS]
        sample = next((file for file in samples if file.is_file()), None)
        if sample is None:
            text = (
                f"{asset.name} is a partner's asset, and only your organization's node can admit it. To develop without"
                f" that node, put made-up rows into {samples[-1]} or .parquet"
            )
            raise missing(text, asset.name)
        place = _own_place(Asset(asset.name, partition=asset.partition, file=sample), default)
    elif (place := WithLocalNode(asset, node.data)).file.is_file():
        return place
    else:
        place = _own_place(asset, default)
    log.warning(
        "Comity: %s was not made under the local node. It is read unverified, and no class follows from it.",
        asset.name,
    )
    place.name, place.is_partners = f"{OUTSIDE}/{place.name}", False
    return place
