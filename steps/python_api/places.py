"""The places of the assets of `comity.step`: a store of Comity, a store of the caller, or the local node's folder."""

from __future__ import annotations

import copy
import logging
import pickle
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.client import TermForm
from comity.node.client.local_node import OUTSIDE, REALM, LocalNode
from comity.protocol.errors import ConfigError
from comity.protocol.spelling import is_whole
from comity.steps.course.course import Course
from comity.steps.course.errors import WriteRefused, missing
from comity.steps.course.versions import NewVersion
from comity.steps.lakes.writing import LakeOutput
from comity.steps.node_access.node_place import NodePlace
from comity.steps.permits.checking import require_within, result_in
from comity.steps.permits.restriction import Restricted, restricted
from comity.steps.project_stores.enforceable import Given, Held
from comity.steps.project_stores.kept_content import PICKLE, KeptInput, loaded_content
from comity.steps.project_stores.spark_frames import as_applied
from comity.steps.project_stores.stored_table import distinct_values, placed_content
from comity.steps.python_api.assets import Asset, StoreOrPath, store_at
from comity.steps.python_api.in_engine import InEngine
from comity.steps.python_api.in_lake import begun_output, lake_content, snapshot
from comity.steps.python_api.place import Place, require_table
from comity.steps.python_api.saved_frames import SavedFrame
from comity.steps.storage.declared_columns import Declared
from comity.steps.storage.disk.asset_folder import AssetFolder, read_file
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.port import FileMissingError, Found, Measured, with_older_rows
from comity.steps.storage.store import Store
from comity.steps.tables.arrow import Table, arrow_table
from comity.steps.tables.batches import whole
from comity.steps.tables.data_frames import in_kind, is_lazy, kind_of
from comity.steps.tables.formats import FORMATS, is_batch_frame, unwritable
from comity.steps.tables.subjects import subjects_in

log = logging.getLogger("comity")


class InStore(Place):
    """An asset in one of Comity's stores."""

    def __init__(self, asset: Asset, store: Store) -> None:
        super().__init__(asset)
        self._store = store
        self._version: NewVersion | None = None
        self._ungoverned: Any = None

    @property
    def store(self) -> Store:
        return self._store

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del course, loads
        return self._store.input(self.name, self.asset.slot.path, partners=self.is_partners)

    def parsed(self, found: Found[Any]) -> object:
        return self._store.parsed(found, partners=self.is_partners)

    def require_room(self, course: Course) -> None:
        course.require_place(self._store, [self.asset.slot])

    def write(self, course: Course, table: object) -> None:
        if not course.has_permit:
            taken = table if self._store.is_written(table) else in_kind(_own_copy(table), kind_of(table))
            self._ungoverned = self._store.prepare_ungoverned(taken)
            return
        slot = self.asset.slot
        course.settle(self._store, [slot])
        self._version = course.prepare(self._store, slot, table, Declared(subject=self.asset.subject))
        course.stage(self._store, [self._version])

    def verify(self, course: Course) -> NewVersion | None:
        if self._version is None:
            return None
        course.read_back(self._store, [self._version])
        return self._version if self._version.problem is not None else None

    def commit(self, course: Course) -> NewVersion | None:
        if self._version is None:
            with self._store.in_place.together() as storage:
                storage.put(self.asset.slot, self._ungoverned)
        else:
            course.commit(self._store, [self._version])
        return self._version

    def drop(self, course: Course) -> None:
        version, self._version, self._ungoverned = self._version, None, None
        if version is not None:
            with course.releasing(self._store, [version]):
                course.discard(self._store, version)


class Unstaged(Place):
    """An asset in a place that cannot stage. The permitted table waits in memory, and is recorded once it is stored."""

    def __init__(self, asset: Asset) -> None:
        super().__init__(asset)
        self._kept: Restricted | None = None
        self._kind = ""

    @abstractmethod
    def _content(self) -> tuple[Measured, object]:
        """The content that the place holds, and the value from which `parsed` makes its table."""

    @abstractmethod
    def _save(self, table: object) -> None: ...

    @abstractmethod
    def _stored(self, course: Course, kept: Restricted) -> Measured:
        """The content that the place holds after `_save`. Raises `UnwritableError` if it is beyond the permit."""

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del course, loads
        return KeptInput(self.name, lambda _: self._content(), partners=self.is_partners)

    def write(self, course: Course, table: object) -> None:
        self._kind = kind_of(table)
        if not course.has_permit:
            self._kept = Restricted(_own_copy(table), (), ())
            return
        permitted = course.begun(course.permitted(self.name, self.asset.partition)).permitted
        kept = restricted(table, permitted)
        self._kept = replace(kept, table=_own_copy(whole(kept.table)))
        require_within(result_in(self._kept.table), permitted)
        self._subjects(self._kept.table)

    def commit(self, course: Course) -> NewVersion | None:
        kept = self._kept
        if kept is None:
            return None
        self._save(in_kind(kept.table, self._kind))
        if not course.has_permit:
            return None
        content = replace(self._stored(course, kept), subjects=self._subjects(kept.table))
        (version,) = course.record_kept({self.asset.slot: content}, kept)
        return version

    def drop(self, course: Course) -> None:
        del course
        self._kept = None

    def _subjects(self, table: Table) -> Any:
        column = self.asset.subject
        return subjects_in(column, table.column_names, lambda _: [table]) if column else None


class WithCaller(Unstaged):
    """An asset in a store of the caller, who gives the functions that load and save it."""

    def __init__(self, asset: Asset, load: Callable[[], object]) -> None:
        super().__init__(asset)
        self._load = load
        self._lake: LakeOutput | None = None
        self._frame: SavedFrame | None = None

    def table_of(self, value: object) -> object:
        return value if is_batch_frame(value) else super().table_of(value)

    def write(self, course: Course, table: object) -> None:
        if is_batch_frame(table):
            self._frame = SavedFrame(course, self.asset, table)
            return
        if self._lake is not None:
            self._lake.require_none_flagged(table)
        super().write(course, table)

    def commit(self, course: Course) -> NewVersion | None:
        return super().commit(course) if self._frame is None else self._frame.commit(self._load)

    def drop(self, course: Course) -> None:
        super().drop(course)
        self._frame = None

    def frame(self, found: Callable[[], Found[Any]]) -> Any:
        return loaded if is_batch_frame(loaded := found().content) else super().frame(found)

    def parsed(self, found: Found[Any]) -> object:
        if is_batch_frame(found.content):
            raise ConfigError("its rows stay in Spark: ask for them with read(name, pyspark.sql.DataFrame)")
        return arrow_table(found.content() if callable(found.content) else found.content)

    def require_room(self, course: Course) -> None:
        self.require_in_place(course, "`save`")

    def input(self, course: Course, *, loads: bool) -> InputAsset[Any]:
        del loads

        def content(partition: str) -> tuple[Measured, object]:
            loaded = self._load()
            if (lake := snapshot(self.asset, loaded)) is None:
                return self._content_of(loaded)
            recorded = course.recorded_as(self.name, partition) if course.verifies(self.name) else ""
            return lake_content(lake, recorded, lambda: snapshot(self.asset, loaded))

        return KeptInput(self.name, content, partners=self.is_partners)

    def begin(self, course: Course) -> None:
        self._lake = begun_output(course, self.asset, self._load)

    def _content(self) -> tuple[Measured, object]:
        return self._content_of(self._load())

    def _content_of(self, loaded: object) -> tuple[Measured, object]:
        if is_batch_frame(loaded):
            return loaded_content(loaded)
        table = require_table(loaded, "what `load` returns")
        # A query is executed once, so that the block gets the rows that were hashed.
        return loaded_content(arrow_table(table) if is_lazy(table) else table)

    def _save(self, table: object) -> None:
        if self._lake is not None:
            table = self._lake.fitted(table, self._kept)
        if self.asset.save is not None:
            self.asset.save(table)

    def _stored(self, course: Course, kept: Restricted) -> Measured:
        permitted, table = course.permitted(self.name, self.asset.partition), kept.table
        held = Held(course.answer, permitted, self.asset.columns or (), self._load)
        distinct = distinct_values(table, permitted)
        given = Given(
            kept, table.column_names, table.num_rows, had_data=True, distinct=distinct, is_counted=True
        )
        loaded = self._load()
        if (lake := snapshot(self.asset, loaded)) is not None:
            return (self._lake or LakeOutput(course, replace(held, place=None), lambda: lake)).stored(
                given, lake
            )
        _, loaded = self._content_of(loaded)
        content = placed_content(lambda *_: loaded, held, given, must_see=held.must_see)
        if content.bound_by == "nothing":
            raise unwritable(
                "output_not_bound", "what `load` returns has no lasting digest", asset=permitted.asset
            )
        return with_older_rows(as_applied(content), kept=content.rows > table.num_rows)


class WithLocalNode(Unstaged):
    """An asset in the folder of a local node. It is kept there as Dagster's steps keep theirs: as a pickle."""

    def __init__(self, asset: Asset, folder: Path) -> None:
        super().__init__(asset)
        self._folder = AssetFolder(folder, shared=False)
        # The path has checked parts, without the ending that a table would have.
        named = self._folder.path(asset.slot.path, "", "pickle").with_suffix("")
        self.file = named.joinpath(*filter(_is_name, asset.partition.replace("|", "/").split("/")))

    def parsed(self, found: Found[Any]) -> object:
        # Only this user can write the folder, and the node has vouched for these bytes if a policy covers them.
        return arrow_table(pickle.loads(found.content))  # noqa: S301

    def _content(self) -> tuple[Measured, object]:
        found = read_file(self.file)
        if found is None:
            raise FileMissingError(f"there is no file of {self.asset.slot.words()} yet, at {self.file}")
        return Measured(found.digest, found.size, PICKLE), found.data

    def _save(self, table: object) -> None:
        self._folder.write(self.file, pickle.dumps(table))

    def _stored(self, course: Course, kept: Restricted) -> Measured:
        del course
        return replace(self._content()[0], rows=kept.table.num_rows, columns=kept.table.column_names)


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
        for asset in (each for each in outputs if each.table is not None):
            text = f"under the rules of a local node, results stay in its folder, and {asset.table} may be production's"
            raise WriteRefused(text, [TermForm("preview_not_apart", {"realm": REALM})])
        return reading, [WithLocalNode(asset, node.data) for asset in outputs]
    return [_own_place(asset, default) for asset in inputs], [
        _own_place(asset, default, inputs) for asset in outputs
    ]


def _own_place(asset: Asset, default: Store, inputs: Sequence[Asset] = ()) -> Place:
    if asset.table is not None:
        return InEngine(asset, asset.table, inputs)
    return (
        WithCaller(asset, asset.load) if asset.load is not None else InStore(asset, asset.store_or(default))
    )


def _local_input(asset: Asset, default: Store, node: LocalNode) -> Place:
    """The place of an input. A local node has records only of its own results, and never reads partners' data."""
    if is_whole(asset.name):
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


def _own_copy(table: object) -> Table:
    """All rows of a table as they are now. Arrow would share the memory of a data frame that the block can change."""
    return copy.deepcopy(arrow_table(table))


def _is_name(part: str) -> bool:
    return part not in ("", ".", "..")
