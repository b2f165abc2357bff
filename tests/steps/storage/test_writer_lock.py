"""Tests that staged files are cleaned up after their writer exits, but not while it is running."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from comity.node.client import NodeClient, ReadRequest
from comity.steps.storage.disk.asset_folder import (
    STAGING_FOLDER,
    AssetFolder,
    has_writer_exited,
    list_staged_files,
)
from comity.steps.storage.disk.locks import WriterLock, get_lock_path, get_partial_path, is_lock_abandoned
from comity.steps.storage.files.named_file import NamedFileStore
from comity.steps.storage.input_asset import recover_interrupted_writes
from fake_node import MEMBER, FakeNode

DATA = b"n\n1\n"


@pytest.fixture
def temp_dir(tmp_path: Path) -> AssetFolder:
    return AssetFolder(tmp_path / "own", shared=False)


def list_staged_names(asset_folder: AssetFolder) -> list[str]:
    return sorted(path.name for path in (asset_folder.root / STAGING_FOLDER).iterdir())


def test_staged_file_of_running_writer_is_kept(node: FakeNode, temp_dir: AssetFolder) -> None:
    path = temp_dir.root / "a.csv"
    staged_path, lock = temp_dir.stage(path, DATA)
    # However long it takes.
    assert not has_writer_exited(staged_path, time.time() + 86_401)
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert staged_path.read_bytes() == DATA
    del lock
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert list_staged_names(temp_dir) == []


def test_staged_file_is_kept_if_writer_exits_during_node_query(node: FakeNode, temp_dir: AssetFolder) -> None:
    """It may have been recorded between the answer and its end."""
    path = temp_dir.root / "a.csv"
    staged_path, lock = temp_dir.stage(path, DATA)
    writers = [lock]
    del lock
    node.on_read = lambda _: writers.clear()
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert (writers, staged_path.read_bytes()) == ([], DATA)


def test_partial_file_is_deleted_after_writer_exits(temp_dir: AssetFolder) -> None:
    path = temp_dir.root / "a.csv"
    staged_path = path.parent / STAGING_FOLDER / f"{path.name}.{'0' * 16}"
    staged_path.parent.mkdir(parents=True)
    lock = WriterLock(get_lock_path(staged_path))
    get_partial_path(staged_path).write_bytes(DATA[:2])
    temp_dir.commit_pending(path)
    assert get_partial_path(staged_path).exists()
    del lock
    assert is_lock_abandoned(get_lock_path(staged_path))
    temp_dir.commit_pending(path)
    assert list_staged_names(temp_dir) == []


def test_writer_without_lock_is_presumed_dead_after_one_day(temp_dir: AssetFolder) -> None:
    """As of a writer of an earlier version, or on a file system without locks."""
    staged_path = temp_dir.stage_without_lock(temp_dir.root / "a.csv", DATA)
    assert not has_writer_exited(staged_path, time.time())
    assert has_writer_exited(staged_path, time.time() + 86_401)


def test_writer_on_another_host_is_not_presumed_dead(temp_dir: AssetFolder) -> None:
    staged_path, lock = temp_dir.stage(temp_dir.root / "a.csv", DATA)
    del lock
    get_lock_path(staged_path).write_text("elsewhere")
    assert not has_writer_exited(staged_path, time.time())


def test_staged_file_is_committed_if_record_arrives_during_cleanup(
    node: FakeNode, temp_dir: AssetFolder
) -> None:
    path = temp_dir.root / "a.csv"
    _, lock = temp_dir.stage(path, DATA)
    del lock
    requests: list[ReadRequest] = []

    def record_request(request: ReadRequest) -> None:
        requests.append(request)
        if len(requests) > 1:
            node.ledger[f"{MEMBER}/a", ""] = (request.digest, "ac" * 32)

    node.on_read = record_request
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert (path.read_bytes(), list_staged_files(path), list_staged_names(temp_dir)) == (DATA, [], [])
