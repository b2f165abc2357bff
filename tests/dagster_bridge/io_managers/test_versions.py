"""Tests that every versioned store picks the same current and retained versions, in any order of operations."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, WrittenFile, WrittenTable
from comity.node.client import MaterializationRequest
from comity.steps.storage.disk.asset_folder import (
    AssetFolder,
    get_sidecar_path,
    list_earlier_versions,
    list_staged_files,
)
from comity.steps.storage.disk.file_system import create_private_folder
from comity.steps.storage.disk.locks import lock_folder
from comity.steps.storage.duckdb.storage import DuckDBStorage
from comity.steps.storage.exchange.location import FolderExchange, lock_content_for_copy
from comity.steps.storage.files.storage import FilesStorage
from comity.steps.storage.generations import parse_generation
from comity.steps.storage.input_asset import StoredAsset
from comity.steps.storage.interfaces import AssetPartition, FileError, Storage
from dagster_runs import materialize
from duckdb_tables import define_returning_asset
from fake_node import MEMBER, FakeNode, create_fake_node_directory, decide_execute, make_restrict_decider
from sidecars import build_sidecar

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning")

RELEASED = AssetPartition(("released",))
LONG_AGO_S = 8 * 24 * 3_600


class Kept:
    """A store of versions, each of one number, with what its users see of it."""

    def __init__(self, folder: Path, store: str, versions: int = 2) -> None:
        self.folder = folder
        self.storage: Storage[Any, Any]
        if store == "files":
            place = AssetFolder(folder / "own", shared=False, versions=versions)
            self.storage = FilesStorage(place, "parquet")
        else:
            self.storage = DuckDBStorage(folder / "own" / "study.duckdb", versions)
        self.asset = StoredAsset("released", self.storage, ("released",))
        self.digests: dict[int, str] = {}

    def stage(self, number: int) -> Any:
        staged = self.storage.stage(RELEASED, self.storage.prepare(pa.table({"n": [number]})))
        self.digests[number] = self.storage.measure_staged(staged).digest
        return staged

    def make(self, *generations: int, **changes: Any) -> None:
        for generation in generations:
            self.storage.commit_version(
                RELEASED, self.stage(generation), build_sidecar(generation, **changes)
            )

    def back(self, number: int) -> bool:
        return self.storage.restore_version(RELEASED, self.digests[number])

    def there(self) -> int:
        """The number in the version that lies in its place, which its sidecar vouches for."""
        found = self.asset.read_current("")
        made = parse_generation(found.sidecar)
        (number,) = [n for n, digest in self.digests.items() if digest == found.digest]
        assert made is not None
        assert made.number == number
        return number


@pytest.fixture(params=["files", "duckdb"])
def kept(request: pytest.FixtureRequest, tmp_path: Path) -> Kept:
    return Kept(tmp_path, request.param)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("store", ["files", "duckdb"])
def test_store_retains_configured_number_of_versions(tmp_path: Path, store: str) -> None:
    for versions, word in ((2, "versioned"), (0, "swap")):
        kept = Kept(tmp_path / word, store, versions)
        kept.make(1, 2, 3, 4)
        assert not kept.storage.restore_version(AssetPartition(("other",)), kept.digests[2])
        assert [kept.back(number) for number in (1, 2)] == [False, versions > 0]


# Rolled back


@pytest.mark.mostly_slow(2)
def test_consecutive_rollbacks_restore_earlier_versions(kept: Kept) -> None:
    kept.make(1, 2, 3)
    assert (kept.back(2), kept.there()) == (True, 2)
    assert (kept.back(1), kept.there()) == (True, 1)


@pytest.mark.mostly_slow(2)
def test_rolled_back_version_does_not_evict_valid_versions(kept: Kept) -> None:
    kept.make(1, 2, 3)
    assert kept.back(2)
    kept.make(4)
    assert (kept.back(2), kept.there()) == (True, 2)
    assert (kept.back(1), kept.there()) == (True, 1)


@pytest.mark.slow
def test_retention_limit_applies_to_rolled_back_versions(kept: Kept) -> None:
    kept.make(1)
    for generation in range(2, 8):
        kept.make(generation)
        assert kept.back(1)
    assert [kept.back(generation) for generation in (2, 3, 4, 5)] == [False] * 4
    assert kept.back(7)
    assert kept.there() == 7


@pytest.mark.mostly_slow(2)
def test_versioning_works_on_file_system_with_limited_operations(
    kept: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mounted buckets and network drives: no links, modes, owners and locks, no flushed folders, busy files."""
    link = os.link
    flush = os.fsync
    rename = os.rename
    busy = iter([errno.EBUSY, errno.ETXTBSY])

    def lacks(number: int) -> Any:
        def refuse(*_: Any, **__: Any) -> Any:
            raise OSError(number, os.strerror(number))

        return refuse

    def flushed(handle: int) -> None:
        (lacks(errno.EINVAL) if stat.S_ISDIR(os.fstat(handle).st_mode) else flush)(handle)

    def replaced(source: Path, target: Path) -> None:
        for number in busy if Path(target).name == "released.parquet" else ():
            lacks(number)()
        rename(source, target)

    monkeypatch.setattr(os, "fsync", flushed)
    monkeypatch.setattr(os, "replace", replaced)
    monkeypatch.setattr(os, "chmod", lacks(errno.EPERM))
    monkeypatch.setattr(os, "chown", lacks(errno.ENOSYS))
    monkeypatch.setattr(fcntl, "flock", lacks(errno.ENOSYS))
    for number in (errno.ENOSYS, errno.EIO):
        monkeypatch.setattr(os, "link", lacks(number))
        kept.make(1, 2, 3)
        assert (kept.back(1), kept.there()) == (True, 1)
        kept = Kept(kept.folder / "next", "files")
    monkeypatch.setattr(os, "link", link)
    create_private_folder(kept.folder / "between")


# Late


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize("later", [3, 1_797_561_234, 2**63 - 1])
def test_delayed_commit_does_not_replace_newer_version(kept: Kept, later: int) -> None:
    """Its node was restored from a backup meanwhile, and goes on from a much higher number; or not."""
    kept.make(1)
    late = kept.stage(2)
    kept.make(later)
    kept.storage.commit_version(RELEASED, late, build_sidecar(2))
    assert kept.there() == later
    assert list(kept.storage.iter_staged_versions(RELEASED)) == []
    # It is the version before, and that is what it is put back as.
    assert (kept.back(2), kept.there()) == (True, 2)
    assert (kept.back(1), kept.there()) == (True, 1)


@pytest.mark.mostly_slow(2)
def test_committing_version_already_committed_by_another_process_is_noop(kept: Kept) -> None:
    kept.make(1)
    late = kept.stage(2)
    (staged,) = kept.storage.iter_staged_versions(RELEASED)
    kept.storage.commit_recovered_version(RELEASED, staged, build_sidecar(2))
    assert kept.there() == 2
    kept.storage.commit_version(RELEASED, late, build_sidecar(2))
    assert kept.there() == 2
    kept.make(3)
    kept.storage.commit_version(RELEASED, late, build_sidecar(2))
    assert kept.there() == 3


def test_restaged_identical_content_can_still_be_committed_or_discarded(kept: Kept) -> None:
    """The node says of what it has staged that it is recorded, and means the version that stands."""
    kept.make(1, 2)
    for is_recorded in (False, True):
        again = kept.stage(2)
        (staged,) = kept.storage.iter_staged_versions(RELEASED)
        kept.storage.commit_recovered_version(RELEASED, staged, build_sidecar(2))
        if is_recorded:
            kept.storage.commit_version(RELEASED, again, build_sidecar(3))
        else:
            kept.storage.discard(again)
        found = kept.asset.read_current("")
        assert (found.digest, found.sidecar) == (kept.digests[2], build_sidecar(3 if is_recorded else 2))
        assert list(kept.storage.iter_staged_versions(RELEASED)) == []
    # One of both gives way to those that follow, and the other is still kept.
    kept.make(4, 5)
    assert kept.back(2)


def test_commit_raises_if_staged_data_is_gone(kept: Kept) -> None:
    kept.make(1)
    staged = kept.stage(2)
    kept.storage.discard(staged)
    with pytest.raises(FileError, match=r"The staged data for .* no longer"):
        kept.storage.commit_version(RELEASED, staged, build_sidecar(2))
    assert kept.there() == 1


@pytest.mark.slow
def test_generations_restart_at_one_in_new_coalition(kept: Kept) -> None:
    """A store outlives the throw-away coalition that it was tried in."""
    kept.make(7)
    for generation in (1, 2):
        kept.make(generation, coalition="another")
        assert kept.there() == generation
    assert (kept.back(1), kept.there()) == (True, 1)


def test_rewriting_same_generation_does_not_evict_earlier_versions(kept: Kept) -> None:
    kept.make(1, 2, 3)
    kept.make(3)
    assert kept.there() == 3
    assert (kept.back(1), kept.there()) == (True, 1)


def test_commit_does_not_replace_version_with_unreadable_sidecar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be a later one. When the disk works again, the version is kept as an earlier one."""
    kept = Kept(tmp_path, "files")
    late = kept.stage(1)
    kept.make(2)
    sidecar_there = str(tmp_path / "own" / "released.parquet.comity")
    whole = os.open

    def fails(path: Any, *given: Any, **named: Any) -> int:
        if str(path) == sidecar_there:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return whole(path, *given, **named)

    with monkeypatch.context() as patched:
        patched.setattr(os, "open", fails)
        with pytest.raises(FileError, match=r"Cannot read .+: Input/output error"):
            kept.storage.commit_version(RELEASED, late, build_sidecar(1))
    assert kept.there() == 2
    assert kept.back(1)


@pytest.mark.slow
def test_concurrent_commits_leave_latest_version_current(tmp_path: Path) -> None:
    kept = Kept(tmp_path, "files", versions=1_000)
    staged = {generation: kept.stage(generation) for generation in range(1, 21)}
    start = threading.Barrier(len(staged))

    def promote(generation: int) -> None:
        start.wait()
        kept.storage.commit_version(RELEASED, staged[generation], build_sidecar(generation))

    with ThreadPoolExecutor(len(staged)) as pool:
        list(pool.map(promote, staged))
    assert kept.there() == 20
    path = tmp_path / "own" / "released.parquet"
    made = [parse_generation(get_sidecar_path(each).read_bytes()) for each in list_earlier_versions(path)]
    assert [each.number for each in made if each is not None] == list(range(1, 20))


def test_directory_lock_times_out_when_already_held(tmp_path: Path) -> None:
    with (
        lock_folder(tmp_path),
        pytest.raises(TimeoutError, match="has held the directory lock"),
        lock_folder(tmp_path, 0.01),
    ):
        raise AssertionError
    with lock_folder(tmp_path, 0.0):
        pass


def test_delayed_partner_copy_does_not_overwrite_newer_copy(tmp_path: Path) -> None:
    kept = Kept(tmp_path, "files")
    shared = FolderExchange(tmp_path / "exchange")
    own = tmp_path / "own" / "released.parquet"
    copy = tmp_path / "exchange" / "released.parquet"

    def write_copy(data: bytes, generation: int) -> None:
        with lock_content_for_copy(own, build_sidecar(generation), data) as content:
            if content is not None:
                shared.write("released.parquet", content, build_sidecar(generation))

    kept.make(1, 2)
    write_copy(b"two", 2)
    write_copy(b"one", 1)
    assert (copy.read_bytes(), get_sidecar_path(copy).read_bytes()) == (b"two", build_sidecar(2))
    # What was rolled back gives way there, too.
    assert kept.back(1)
    write_copy(b"one", 1)
    assert copy.read_bytes() == b"one"


# What its writer has left behind


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with create_fake_node_directory() as home, FakeNode(home, otherwise=decide_execute).serve() as running:
        yield running


def manager(kept: Kept) -> dict[str, Any]:
    if isinstance(kept.storage, FilesStorage):
        return {"io_manager": GovernedFilesIOManager(base=str(kept.folder / "own"))}
    return {"io_manager": GovernedDuckDBIOManager(database=str(kept.folder / "own" / "study.duckdb"))}


def grow_old(kept: Kept) -> None:
    """Let everything that is staged have been so for a week."""
    if isinstance(kept.storage, DuckDBStorage):
        with duckdb.connect(str(kept.storage.path)) as connection:
            connection.execute("UPDATE comity.versions SET staged_at = staged_at - ?", [LONG_AGO_S * 1_000])
        return
    for staged in list_staged_files(kept.folder / "own" / "released.parquet"):
        then = staged.stat().st_mtime - LONG_AGO_S
        os.utime(staged, (then, then))


def recorded(node: FakeNode, kept: Kept, number: int) -> None:
    """Let a writer end after the node has recorded its version, and before that has its place."""
    said = kept.storage.measure_staged(kept.stage(number))
    node._actuate(
        MaterializationRequest("", "", f"{MEMBER}/released", said.digest, said.size, said.media_type)
    )


def writing(kept: Kept, table: pd.DataFrame) -> dg.AssetsDefinition:
    """An asset whose function writes its table by itself: nothing is taken out for its permit."""

    @dg.asset(name="released")
    def made() -> Any:
        if isinstance(kept.storage, FilesStorage):
            table.to_parquet(kept.folder / "scratch.parquet")
            return WrittenFile(kept.folder / "scratch.parquet")
        with duckdb.connect(str(kept.folder / "scratch.duckdb")) as connection:
            connection.register("given", table)
            connection.execute("CREATE TABLE t AS SELECT * FROM given")
        return WrittenTable(kept.folder / "scratch.duckdb", "t")

    return made


@pytest.mark.slow
def test_next_write_commits_recorded_staged_version_regardless_of_age(node: FakeNode, kept: Kept) -> None:
    frame = pd.DataFrame({"n": [1], "sex": [1]})
    assert materialize(node, define_returning_asset(frame), resources=manager(kept)).success
    recorded(node, kept, 2)
    grow_old(kept)
    # What is written next breaks its restriction and is discarded: what was there before stays, and that is the second.
    node.decisions["released"] = make_restrict_decider(["sex"])
    assert not materialize(node, writing(kept, frame), resources=manager(kept)).success
    assert len(node.discards) == 1
    assert kept.asset.read_current("").digest == kept.digests[2]


def test_stale_unrecorded_staged_version_is_deleted(node: FakeNode, kept: Kept) -> None:
    kept.stage(8)
    grow_old(kept)
    # As long as its writer lives, where the store can tell.
    writers = kept.stage(9)
    assert materialize(
        node, define_returning_asset(pd.DataFrame({"n": [1]})), resources=manager(kept)
    ).success
    assert writers is not None
    assert [found.digest for found in kept.storage.iter_staged_versions(RELEASED)] == [kept.digests[9]]
