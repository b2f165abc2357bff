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
def place(tmp_path: Path) -> AssetFolder:
    return AssetFolder(tmp_path / "own", shared=False)


def staged_in(place: AssetFolder) -> list[str]:
    return sorted(each.name for each in (place.root / STAGING_FOLDER).iterdir())


def test_staged_file_of_running_writer_is_kept(node: FakeNode, place: AssetFolder) -> None:
    path = place.root / "a.csv"
    beside, lock = place.stage(path, DATA)
    # However long it takes.
    assert not has_writer_exited(beside, time.time() + 86_401)
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert beside.read_bytes() == DATA
    del lock
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert staged_in(place) == []


def test_staged_file_is_kept_if_writer_exits_during_node_query(node: FakeNode, place: AssetFolder) -> None:
    """It may have been recorded between the answer and its end."""
    path = place.root / "a.csv"
    beside, lock = place.stage(path, DATA)
    writers = [lock]
    del lock
    node.on_read = lambda _: writers.clear()
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert (writers, beside.read_bytes()) == ([], DATA)


def test_partial_file_is_deleted_after_writer_exits(place: AssetFolder) -> None:
    path = place.root / "a.csv"
    beside = path.parent / STAGING_FOLDER / f"{path.name}.{'0' * 16}"
    beside.parent.mkdir(parents=True)
    lock = WriterLock(get_lock_path(beside))
    get_partial_path(beside).write_bytes(DATA[:2])
    place.commit_pending(path)
    assert get_partial_path(beside).exists()
    del lock
    assert is_lock_abandoned(get_lock_path(beside))
    place.commit_pending(path)
    assert staged_in(place) == []


def test_writer_without_lock_is_presumed_dead_after_one_day(place: AssetFolder) -> None:
    """As of a writer of an earlier version, or on a file system without locks."""
    beside = place.stage_without_lock(place.root / "a.csv", DATA)
    assert not has_writer_exited(beside, time.time())
    assert has_writer_exited(beside, time.time() + 86_401)


def test_writer_on_another_host_is_not_presumed_dead(place: AssetFolder) -> None:
    beside, lock = place.stage(place.root / "a.csv", DATA)
    del lock
    get_lock_path(beside).write_text("elsewhere")
    assert not has_writer_exited(beside, time.time())


def test_staged_file_is_committed_if_record_arrives_during_cleanup(
    node: FakeNode, place: AssetFolder
) -> None:
    path = place.root / "a.csv"
    _, lock = place.stage(path, DATA)
    del lock
    asked: list[ReadRequest] = []

    def recorded(form: ReadRequest) -> None:
        asked.append(form)
        if len(asked) > 1:
            node.ledger[f"{MEMBER}/a", ""] = (form.digest, "ac" * 32)

    node.on_read = recorded
    recover_interrupted_writes(
        NodeClient.from_directory(node.home),
        NamedFileStore(path.parent, name=path.name).get_own_asset("a", ["a"]),
        "",
    )
    assert (path.read_bytes(), list_staged_files(path), staged_in(place)) == (DATA, [], [])
