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


class VersionStore:
    """A store of versions, each of one number, with what its users see of it."""

    def __init__(self, folder: Path, store: str, versions: int = 2) -> None:
        self.folder = folder
        self.storage: Storage[Any, Any]
        if store == "files":
            asset_folder = AssetFolder(folder / "own", shared=False, versions=versions)
            self.storage = FilesStorage(asset_folder, "parquet")
        else:
            self.storage = DuckDBStorage(folder / "own" / "study.duckdb", versions)
        self.asset = StoredAsset("released", self.storage, ("released",))
        self.digests: dict[int, str] = {}

    def stage(self, number: int) -> Any:
        staged = self.storage.stage(RELEASED, self.storage.prepare(pa.table({"n": [number]})))
        self.digests[number] = self.storage.measure_staged(staged).digest
        return staged

    def create_versions(self, *generations: int, **changes: Any) -> None:
        for generation in generations:
            self.storage.commit_version(
                RELEASED, self.stage(generation), build_sidecar(generation, **changes)
            )

    def restore(self, number: int) -> bool:
        return self.storage.restore_version(RELEASED, self.digests[number])

    def read_current_number(self) -> int:
        """The number in the version that lies in its place, which its sidecar vouches for."""
        current = self.asset.read_current("")
        generation = parse_generation(current.sidecar)
        (number,) = [n for n, digest in self.digests.items() if digest == current.digest]
        assert generation is not None
        assert generation.number == number
        return number


@pytest.fixture(params=["files", "duckdb"])
def version_store(request: pytest.FixtureRequest, tmp_path: Path) -> VersionStore:
    return VersionStore(tmp_path, request.param)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("store", ["files", "duckdb"])
def test_store_retains_configured_number_of_versions(tmp_path: Path, store: str) -> None:
    for versions, word in ((2, "versioned"), (0, "swap")):
        version_store = VersionStore(tmp_path / word, store, versions)
        version_store.create_versions(1, 2, 3, 4)
        assert not version_store.storage.restore_version(AssetPartition(("other",)), version_store.digests[2])
        assert [version_store.restore(number) for number in (1, 2)] == [False, versions > 0]


# Rolled back


@pytest.mark.mostly_slow(2)
def test_consecutive_rollbacks_restore_earlier_versions(version_store: VersionStore) -> None:
    version_store.create_versions(1, 2, 3)
    assert (version_store.restore(2), version_store.read_current_number()) == (True, 2)
    assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)


@pytest.mark.mostly_slow(2)
def test_rolled_back_version_does_not_evict_valid_versions(version_store: VersionStore) -> None:
    version_store.create_versions(1, 2, 3)
    assert version_store.restore(2)
    version_store.create_versions(4)
    assert (version_store.restore(2), version_store.read_current_number()) == (True, 2)
    assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)


@pytest.mark.slow
def test_retention_limit_applies_to_rolled_back_versions(version_store: VersionStore) -> None:
    version_store.create_versions(1)
    for generation in range(2, 8):
        version_store.create_versions(generation)
        assert version_store.restore(1)
    assert [version_store.restore(generation) for generation in (2, 3, 4, 5)] == [False] * 4
    assert version_store.restore(7)
    assert version_store.read_current_number() == 7


@pytest.mark.mostly_slow(2)
def test_versioning_works_on_file_system_with_limited_operations(
    version_store: VersionStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mounted buckets and network drives: no links, modes, owners and locks, no flushed folders, busy files."""
    link = os.link
    original_fsync = os.fsync
    original_rename = os.rename
    busy_errors = iter([errno.EBUSY, errno.ETXTBSY])

    def make_failing_call(number: int) -> Any:
        def refuse(*_: Any, **__: Any) -> Any:
            raise OSError(number, os.strerror(number))

        return refuse

    def fake_fsync(handle: int) -> None:
        (make_failing_call(errno.EINVAL) if stat.S_ISDIR(os.fstat(handle).st_mode) else original_fsync)(
            handle
        )

    def fake_rename(source: Path, target: Path) -> None:
        for number in busy_errors if Path(target).name == "released.parquet" else ():
            make_failing_call(number)()
        original_rename(source, target)

    monkeypatch.setattr(os, "fsync", fake_fsync)
    monkeypatch.setattr(os, "replace", fake_rename)
    monkeypatch.setattr(os, "chmod", make_failing_call(errno.EPERM))
    monkeypatch.setattr(os, "chown", make_failing_call(errno.ENOSYS))
    monkeypatch.setattr(fcntl, "flock", make_failing_call(errno.ENOSYS))
    for number in (errno.ENOSYS, errno.EIO):
        monkeypatch.setattr(os, "link", make_failing_call(number))
        version_store.create_versions(1, 2, 3)
        assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)
        version_store = VersionStore(version_store.folder / "next", "files")
    monkeypatch.setattr(os, "link", link)
    create_private_folder(version_store.folder / "between")


# Late


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize("later", [3, 1_797_561_234, 2**63 - 1])
def test_delayed_commit_does_not_replace_newer_version(version_store: VersionStore, later: int) -> None:
    """Its node was restored from a backup meanwhile, and goes on from a much higher number; or not."""
    version_store.create_versions(1)
    stale_version = version_store.stage(2)
    version_store.create_versions(later)
    version_store.storage.commit_version(RELEASED, stale_version, build_sidecar(2))
    assert version_store.read_current_number() == later
    assert list(version_store.storage.iter_staged_versions(RELEASED)) == []
    # It is the version before, and that is what it is put back as.
    assert (version_store.restore(2), version_store.read_current_number()) == (True, 2)
    assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)


@pytest.mark.mostly_slow(2)
def test_committing_version_already_committed_by_another_process_is_noop(version_store: VersionStore) -> None:
    version_store.create_versions(1)
    stale_version = version_store.stage(2)
    (staged,) = version_store.storage.iter_staged_versions(RELEASED)
    version_store.storage.commit_recovered_version(RELEASED, staged, build_sidecar(2))
    assert version_store.read_current_number() == 2
    version_store.storage.commit_version(RELEASED, stale_version, build_sidecar(2))
    assert version_store.read_current_number() == 2
    version_store.create_versions(3)
    version_store.storage.commit_version(RELEASED, stale_version, build_sidecar(2))
    assert version_store.read_current_number() == 3


def test_restaged_identical_content_can_still_be_committed_or_discarded(version_store: VersionStore) -> None:
    """The node says of what it has staged that it is recorded, and means the version that stands."""
    version_store.create_versions(1, 2)
    for is_recorded in (False, True):
        restaged_version = version_store.stage(2)
        (staged,) = version_store.storage.iter_staged_versions(RELEASED)
        version_store.storage.commit_recovered_version(RELEASED, staged, build_sidecar(2))
        if is_recorded:
            version_store.storage.commit_version(RELEASED, restaged_version, build_sidecar(3))
        else:
            version_store.storage.discard(restaged_version)
        current = version_store.asset.read_current("")
        assert (current.digest, current.sidecar) == (
            version_store.digests[2],
            build_sidecar(3 if is_recorded else 2),
        )
        assert list(version_store.storage.iter_staged_versions(RELEASED)) == []
    # One of both gives way to those that follow, and the other is still kept.
    version_store.create_versions(4, 5)
    assert version_store.restore(2)


def test_commit_raises_if_staged_data_is_gone(version_store: VersionStore) -> None:
    version_store.create_versions(1)
    staged = version_store.stage(2)
    version_store.storage.discard(staged)
    with pytest.raises(FileError, match=r"The staged data for .* no longer"):
        version_store.storage.commit_version(RELEASED, staged, build_sidecar(2))
    assert version_store.read_current_number() == 1


@pytest.mark.slow
def test_generations_restart_at_one_in_new_coalition(version_store: VersionStore) -> None:
    """A store outlives the throw-away coalition that it was tried in."""
    version_store.create_versions(7)
    for generation in (1, 2):
        version_store.create_versions(generation, coalition="another")
        assert version_store.read_current_number() == generation
    assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)


def test_rewriting_same_generation_does_not_evict_earlier_versions(version_store: VersionStore) -> None:
    version_store.create_versions(1, 2, 3)
    version_store.create_versions(3)
    assert version_store.read_current_number() == 3
    assert (version_store.restore(1), version_store.read_current_number()) == (True, 1)


def test_commit_does_not_replace_version_with_unreadable_sidecar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be a later one. When the disk works again, the version is kept as an earlier one."""
    version_store = VersionStore(tmp_path, "files")
    stale_version = version_store.stage(1)
    version_store.create_versions(2)
    sidecar_path = str(tmp_path / "own" / "released.parquet.comity")
    original_open = os.open

    def failing_open(path: Any, *args: Any, **kwargs: Any) -> int:
        if str(path) == sidecar_path:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return original_open(path, *args, **kwargs)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", failing_open)
        with pytest.raises(FileError, match=r"Cannot read .+: Input/output error"):
            version_store.storage.commit_version(RELEASED, stale_version, build_sidecar(1))
    assert version_store.read_current_number() == 2
    assert version_store.restore(1)


@pytest.mark.slow
def test_concurrent_commits_leave_latest_version_current(tmp_path: Path) -> None:
    version_store = VersionStore(tmp_path, "files", versions=1_000)
    staged = {generation: version_store.stage(generation) for generation in range(1, 21)}
    start = threading.Barrier(len(staged))

    def promote(generation: int) -> None:
        start.wait()
        version_store.storage.commit_version(RELEASED, staged[generation], build_sidecar(generation))

    with ThreadPoolExecutor(len(staged)) as pool:
        list(pool.map(promote, staged))
    assert version_store.read_current_number() == 20
    path = tmp_path / "own" / "released.parquet"
    generations = [
        parse_generation(get_sidecar_path(version_path).read_bytes())
        for version_path in list_earlier_versions(path)
    ]
    assert [generation.number for generation in generations if generation is not None] == list(range(1, 20))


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
    version_store = VersionStore(tmp_path, "files")
    shared = FolderExchange(tmp_path / "exchange")
    stored_file = tmp_path / "own" / "released.parquet"
    copy = tmp_path / "exchange" / "released.parquet"

    def write_copy(data: bytes, generation: int) -> None:
        with lock_content_for_copy(stored_file, build_sidecar(generation), data) as content:
            if content is not None:
                shared.write("released.parquet", content, build_sidecar(generation))

    version_store.create_versions(1, 2)
    write_copy(b"two", 2)
    write_copy(b"one", 1)
    assert (copy.read_bytes(), get_sidecar_path(copy).read_bytes()) == (b"two", build_sidecar(2))
    # What was rolled back gives way there, too.
    assert version_store.restore(1)
    write_copy(b"one", 1)
    assert copy.read_bytes() == b"one"


# What its writer has left behind


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        yield fake_node


def build_resources(version_store: VersionStore) -> dict[str, Any]:
    if isinstance(version_store.storage, FilesStorage):
        return {"io_manager": GovernedFilesIOManager(base=str(version_store.folder / "own"))}
    return {
        "io_manager": GovernedDuckDBIOManager(database=str(version_store.folder / "own" / "study.duckdb"))
    }


def age_staged_versions(version_store: VersionStore) -> None:
    """Let everything that is staged have been so for a week."""
    if isinstance(version_store.storage, DuckDBStorage):
        with duckdb.connect(str(version_store.storage.path)) as connection:
            connection.execute("UPDATE comity.versions SET staged_at = staged_at - ?", [LONG_AGO_S * 1_000])
        return
    for staged in list_staged_files(version_store.folder / "own" / "released.parquet"):
        old_mtime = staged.stat().st_mtime - LONG_AGO_S
        os.utime(staged, (old_mtime, old_mtime))


def record_without_commit(node: FakeNode, version_store: VersionStore, number: int) -> None:
    """Let a writer end after the node has recorded its version, and before that has its place."""
    measurement = version_store.storage.measure_staged(version_store.stage(number))
    node._record_materialization(
        MaterializationRequest(
            "", "", f"{MEMBER}/released", measurement.digest, measurement.size, measurement.media_type
        )
    )


def build_writing_asset(version_store: VersionStore, table: pd.DataFrame) -> dg.AssetsDefinition:
    """An asset whose function writes its table by itself: nothing is taken out for its permit."""

    @dg.asset(name="released")
    def made() -> Any:
        if isinstance(version_store.storage, FilesStorage):
            table.to_parquet(version_store.folder / "scratch.parquet")
            return WrittenFile(version_store.folder / "scratch.parquet")
        with duckdb.connect(str(version_store.folder / "scratch.duckdb")) as connection:
            connection.register("given", table)
            connection.execute("CREATE TABLE t AS SELECT * FROM given")
        return WrittenTable(version_store.folder / "scratch.duckdb", "t")

    return made


@pytest.mark.slow
def test_next_write_commits_recorded_staged_version_regardless_of_age(
    node: FakeNode, version_store: VersionStore
) -> None:
    frame = pd.DataFrame({"n": [1], "sex": [1]})
    assert materialize(node, define_returning_asset(frame), resources=build_resources(version_store)).success
    record_without_commit(node, version_store, 2)
    age_staged_versions(version_store)
    # What is written next breaks its restriction and is discarded: what was there before stays, and that is the second.
    node.decisions["released"] = make_restrict_decider(["sex"])
    assert not materialize(
        node, build_writing_asset(version_store, frame), resources=build_resources(version_store)
    ).success
    assert len(node.discards) == 1
    assert version_store.asset.read_current("").digest == version_store.digests[2]


def test_stale_unrecorded_staged_version_is_deleted(node: FakeNode, version_store: VersionStore) -> None:
    version_store.stage(8)
    age_staged_versions(version_store)
    # As long as its writer lives, where the store can tell.
    writers = version_store.stage(9)
    assert materialize(
        node, define_returning_asset(pd.DataFrame({"n": [1]})), resources=build_resources(version_store)
    ).success
    assert writers is not None
    assert [
        staged_version.digest for staged_version in version_store.storage.iter_staged_versions(RELEASED)
    ] == [version_store.digests[9]]
