"""The places of the assets of `comity.step`: a store of Comity, a store of the caller, or the local node's folder."""

from __future__ import annotations

import pickle
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.client import TermForm
from comity.protocol.spelling import asset_spelled, is_whole
from comity.steps.course.course import Course
from comity.steps.course.errors import WriteRefused
from comity.steps.course.versions import NewVersion
from comity.steps.permits.checking import require_within, result_in
from comity.steps.permits.restriction import Restricted, restricted
from comity.steps.project_stores.enforceable import Held
from comity.steps.project_stores.kept_content import PICKLE, KeptInput, loaded_content
from comity.steps.project_stores.stored_table import Given, distinct_values, placed_content
from comity.steps.python_api.assets import Asset
from comity.steps.storage.declared import Declared
from comity.steps.storage.disk.asset_folder import AssetFolder, read_file
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.loaded_content import with_older_rows
from comity.steps.storage.port import FileMissingError, Found, Measured
from comity.steps.storage.store import Store
from comity.steps.storage.unpromoted import IN_PLACE, kept_in
from comity.steps.tables.arrow import Table, arrow_table, gives_table
from comity.steps.tables.batches import whole
from comity.steps.tables.data_frames import in_kind, kind_of
from comity.steps.tables.formats import is_spark, unwritable
from comity.steps.tables.subjects import subjects_in


class Place(ABC):
    """One partition of an asset in its place. An output is written, and later verified and committed, or dropped.

    Attributes:
        name: the asset as the intent names it.
        is_partners: whether it is a partner's, whose bytes are always verified.
    """

    def __init__(self, asset: Asset) -> None:
        self.asset, self.name = asset, asset_spelled(asset.name)
        self.is_partners = is_whole(asset.name)

    @property
    def store(self) -> Store | None:
        """The store of Comity that keeps the asset; None if the place cannot stage a version."""
        return None

    @abstractmethod
    def input(self) -> InputAsset[Any]:
        """The asset, to be found and verified."""

    @abstractmethod
    def parsed(self, found: Found[Any]) -> object:
        """The table that was found, of Arrow or of pandas."""

    @abstractmethod
    def require_room(self, course: Course) -> None:
        """Check before the work that the output could be kept."""

    @abstractmethod
    def write(self, course: Course, table: object) -> None:
        """Take the permitted part of a table, in place of one that was written before. No reader sees it yet."""

    def verify(self, course: Course) -> NewVersion | None:
        """Check what was written, before any output is committed. Returns the version if it has a problem."""
        if course.judged:
            course.require_same_code()
        return None

    @abstractmethod
    def commit(self, course: Course) -> NewVersion | None:
        """Have what was written recorded, and put it in place. Returns None if no policy covers it."""

    @abstractmethod
    def drop(self, course: Course) -> None:
        """Forget what was written. A version that the node may have recorded stays for the next process."""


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

    def input(self) -> InputAsset[Any]:
        return self._store.input(self.name, self.asset.slot.path, partners=self.is_partners)

    def parsed(self, found: Found[Any]) -> object:
        return self._store.parsed(found, partners=self.is_partners)

    def require_room(self, course: Course) -> None:
        course.require_place(self._store, [self.asset.slot])

    def write(self, course: Course, table: object) -> None:
        self.drop(course)
        if not course.judged:
            # A lazy table would be computed only when the block ends.
            is_written = self._store.is_written(table)
            self._ungoverned = table if is_written else in_kind(arrow_table(table), kind_of(table))
            return
        slot = self.asset.slot
        course.settle(self._store, [slot])
        self._version = course.prepare(self._store, slot, table, Declared(subject=self.asset.subject))
        course.stage(self._store, [self._version])

    def verify(self, course: Course) -> NewVersion | None:
        if self._version is None:
            return None
        course.verify(self._store, [self._version])
        return self._version if self._version.problem is not None else None

    def commit(self, course: Course) -> NewVersion | None:
        if self._version is None:
            self._store.write_ungoverned({self.asset.slot: self._ungoverned})
        else:
            course.record(self._store, [self._version])
        return self._version

    def drop(self, course: Course) -> None:
        version, self._version, self._ungoverned = self._version, None, None
        if version is not None:
            with course.holding(self._store, [version]):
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

    def input(self) -> InputAsset[Any]:
        return KeptInput(self.name, lambda _: self._content(), partners=self.is_partners)

    def require_room(self, course: Course) -> None:
        del course

    def write(self, course: Course, table: object) -> None:
        self.drop(course)
        self._kind = kind_of(_require_table(table, "what the step writes"))
        if not course.judged:
            self._kept = Restricted(arrow_table(table), (), ())
            return
        permitted = course.begun(course.permitted(self.name, self.asset.partition)).permitted
        kept = restricted(table, permitted)
        self._kept = replace(kept, table=whole(kept.table))
        require_within(result_in(self._kept.table), permitted)
        self._subjects(self._kept.table)

    def commit(self, course: Course) -> NewVersion | None:
        kept = self._kept
        if kept is None:
            return None
        self._save(in_kind(kept.table, self._kind))
        if not course.judged:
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

    def parsed(self, found: Found[Any]) -> object:
        return arrow_table(found.content)

    def require_room(self, course: Course) -> None:
        if kept_in(course.answer) != IN_PLACE:
            text = (
                f"{self.name} is made in {kept_in(course.answer)}, and `save` would put it in the place of production's"
                " data: keep it in a store of Comity there"
            )
            raise WriteRefused(
                text, [TermForm("preview_not_apart", {"realm": course.answer.apart})], course.answer
            )

    def _content(self) -> tuple[Measured, object]:
        return loaded_content(_require_table(self._load(), "what `load` returns"))

    def _save(self, table: object) -> None:
        if self.asset.save is not None:
            self.asset.save(table)

    def _stored(self, course: Course, kept: Restricted) -> Measured:
        permitted, table = course.permitted(self.name, self.asset.partition), kept.table
        held = Held(course.answer, permitted, self.asset.columns or (), self._load)
        distinct = distinct_values(table, permitted)
        given = Given(
            kept, table.column_names, table.num_rows, had_data=True, distinct=distinct, is_counted=True
        )
        _, loaded = self._content()
        content = placed_content(lambda *_: loaded, held, given, must_see=held.must_see)
        if content.bound_by == "nothing":
            raise unwritable(
                "output_not_bound", "what `load` returns has no lasting digest", asset=permitted.asset
            )
        return with_older_rows(content, kept=content.rows > table.num_rows)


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


def _is_name(part: str) -> bool:
    return part not in ("", ".", "..")


def _require_table(value: object, what: str) -> object:
    """Raises: UnwritableError: the value is no table that this process can hold."""
    if not gives_table(value) or is_spark(type(value)):
        message = f"{what} is a {type(value).__name__}, and no table of pandas, polars, Arrow or DuckDB"
        raise unwritable("not_a_table", message)
    return value
