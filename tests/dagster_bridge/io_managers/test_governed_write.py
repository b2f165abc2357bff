"""Tests that output is staged, read back, checked against its permit, and then committed atomically or discarded."""

from __future__ import annotations

import hashlib
import itertools
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile
from comity.dagster_bridge.io_managers.governed_io_manager import AssetReader
from comity.node.client import CodedReason
from comity.steps.storage.disk.asset_folder import STAGING_FOLDER, AssetFolder, get_sidecar_path
from comity.steps.storage.files.storage import FilesStorage
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from duckdb_tables import build_frame
from fake_node import FakeNode, ScriptedApiError, decide_ungoverned, make_restrict_decider
from fork_environment import SINGLE_THREADED_ENV

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.usefixtures("permit_all_steps"),
]

COLUMNS = ["time", "sex"]
SMALL = CodedReason("min_group_rows", {"column": "sex", "rows": 2})


class LocalStore:
    """The organization's directory, and where its work writes by itself."""

    def __init__(self, folder: Path) -> None:
        self.base = folder / "own"
        self.file = self.base / "released.parquet"
        self.scratch = folder / "scratch.parquet"

    def resources(self, **options: Any) -> dict[str, Any]:
        return {"io_manager": GovernedFilesIOManager(base=str(self.base), **options)}

    def staged(self) -> list[Path]:
        folder = self.file.parent / STAGING_FOLDER
        return sorted(folder.iterdir()) if folder.is_dir() else []


@pytest.fixture
def store(tmp_path: Path) -> LocalStore:
    return LocalStore(tmp_path)


def build_writing_asset(
    store: LocalStore, table: pd.DataFrame, before: Callable[[], None] = lambda: None
) -> dg.AssetsDefinition:
    """An asset whose function writes its table by itself."""

    @dg.asset(name="released")
    def made() -> WrittenFile:
        table.to_parquet(store.scratch)
        before()
        return WrittenFile(store.scratch)

    return made


def build_returning_asset(table: pd.DataFrame) -> dg.AssetsDefinition:
    @dg.asset(name="released")
    def made() -> pd.DataFrame:
        return table

    return made


# Staged and promoted


def test_directly_written_file_within_permit_is_committed(node: FakeNode, store: LocalStore) -> None:
    result = materialize(node, build_writing_asset(store, build_frame()), resources=store.resources())
    assert result.success
    assert store.file.read_bytes() == store.scratch.read_bytes()
    (materialization,) = node.materializations
    assert materialization.digest == hashlib.sha256(store.file.read_bytes()).hexdigest()
    assert (materialization.rows, materialization.columns) == (3, COLUMNS)
    assert store.staged() == []
    assert get_materialization_metadata(result)["released"]["comity/content"] == "bound"


@pytest.mark.parametrize(
    ("table", "obligations", "code"),
    [
        (build_frame(inst=[1, 2, 3]), (), "staged_column_not_permitted"),
        (build_frame(), (SMALL,), "staged_rows_not_permitted"),
        (build_frame()[["time"]], (SMALL,), "obligation_column_missing"),
    ],
)
def test_output_violating_permit_is_discarded_and_previous_version_is_kept(
    node: FakeNode, store: LocalStore, table: pd.DataFrame, obligations: tuple[CodedReason, ...], code: str
) -> None:
    assert materialize(node, build_returning_asset(build_frame()), resources=store.resources()).success
    before = store.file.read_bytes()
    node.decisions["released"] = make_restrict_decider(COLUMNS, *obligations)
    result = materialize(node, build_writing_asset(store, table), resources=store.resources())
    text, metadata = get_step_failure(result, "released")
    assert "was discarded" in text
    assert [cause["code"] for cause in metadata["comity/causes"]] == [code]
    (discard,) = node.discards
    assert ([cause.code for cause in discard.causes], discard.asset) == (
        [code],
        "clinic-north.example/released",
    )
    assert discard.digest == hashlib.sha256(store.scratch.read_bytes()).hexdigest()
    assert store.file.read_bytes() == before
    assert store.staged() == []
    assert len(node.materializations) == 1


def test_written_file_is_refused_if_grouping_column_is_withheld(node: FakeNode, store: LocalStore) -> None:
    min_group_rule = CodedReason("min_group_rows", {"column": "inst", "rows": 2})
    node.decisions["released"] = make_restrict_decider(COLUMNS, min_group_rule)
    result = materialize(node, build_writing_asset(store, build_frame()), resources=store.resources())
    assert "The step was not started" in get_step_failure(result, "released")[0]
    build_frame().to_parquet(store.scratch)
    untyped = dg.asset(name="released")(lambda: WrittenFile(store.scratch))
    text, _ = get_step_failure(materialize(node, untyped, resources=store.resources()), "released")
    assert "on column 'inst' and also withholds that column" in text
    assert (node.materializations, store.file.exists()) == ([], False)


def test_corrupt_output_file_is_discarded(node: FakeNode, store: LocalStore) -> None:
    def corrupt_file() -> None:
        data = store.scratch.read_bytes()
        store.scratch.write_bytes(data[:20] + b"\0" * 40 + data[60:])

    result = materialize(
        node, build_writing_asset(store, build_frame(), corrupt_file), resources=store.resources()
    )
    assert [cause["code"] for cause in get_step_failure(result, "released")[1]["comity/causes"]] == [
        "not_a_table"
    ]
    assert len(node.discards) == 1
    assert not store.file.exists()


def test_tampered_staged_file_is_discarded(
    node: FakeNode, store: LocalStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = FilesStorage.stage

    def stage_and_tamper(self: FilesStorage, slot: Any, prepared: Any) -> Any:
        staged = stage(self, slot, prepared)
        staged.staging_path.write_bytes(b"x" + staged.staging_path.read_bytes()[1:])
        return staged

    monkeypatch.setattr(FilesStorage, "stage", stage_and_tamper)
    result = materialize(node, build_returning_asset(build_frame()), resources=store.resources())
    assert [c["code"] for c in get_step_failure(result, "released")[1]["comity/causes"]] == [
        "staged_bytes_changed"
    ]
    assert (len(node.discards), store.file.exists(), store.staged()) == (1, False, [])


def test_output_is_discarded_if_code_changes_during_step(
    node: FakeNode, store: LocalStore, tmp_path: Path
) -> None:
    code = tmp_path / "code"
    code.mkdir()
    (code / "work.py").write_text("one = 1\n")

    def edit() -> None:
        (code / "work.py").write_text("one = 2\n")

    result = materialize(
        node, build_writing_asset(store, build_frame(), edit), resources=store.resources(), code_root=code
    )
    assert [c["code"] for c in get_step_failure(result, "released")[1]["comity/causes"]] == [
        "context_drifted"
    ]
    assert (len(node.discards), store.file.exists()) == (1, False)


@pytest.mark.parametrize(("status", "failed"), [(409, "WriteRefused"), (503, "NodeUnavailable")])
def test_staged_file_is_deleted_even_if_discard_cannot_be_recorded(
    node: FakeNode, store: LocalStore, monkeypatch: pytest.MonkeyPatch, status: int, failed: str
) -> None:
    def refuse(self: FakeNode, request: Any) -> Any:
        raise ScriptedApiError(status, "no_quorum" if status == 503 else "start_unknown")

    monkeypatch.setattr(FakeNode, "_discard", refuse)
    node.decisions["released"] = make_restrict_decider(COLUMNS)
    result = materialize(
        node, build_writing_asset(store, build_frame(inst=[1, 2, 3])), resources=store.resources()
    )
    assert not result.success
    outcome = get_step_failure(result, "released")[1]["comity/outcome"]
    assert outcome == ("refuse" if failed == "WriteRefused" else "unavailable")
    assert (store.staged(), store.file.exists()) == ([], False)


@pytest.mark.quick
def test_missing_written_file_is_not_recorded(node: FakeNode, store: LocalStore) -> None:
    result = materialize(
        node, build_writing_asset(store, build_frame(), store.scratch.unlink), resources=store.resources()
    )
    assert "does not exist" in get_step_failure(result, "released")[0]
    assert (node.materializations, node.discards) == ([], [])


@pytest.mark.quick
def test_ungoverned_asset_can_return_directly_written_file(node: FakeNode, store: LocalStore) -> None:
    node.default_decision = decide_ungoverned
    assert materialize(node, build_writing_asset(store, build_frame()), resources=store.resources()).success
    assert store.file.read_bytes() == store.scratch.read_bytes()


# Death at every point

# One process has everything imported and does nothing but fork: each write is a child of it, and dies alone.
NURSERY = """
import os, signal, sys
from pathlib import Path
from types import SimpleNamespace
import pandas as pd
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.files.storage import FilesStorage
from comity.steps.lifecycle.versions import (
    NewVersion, record_and_commit, verify_staged_versions, release_versions, stage_versions
)
from comity.steps.lifecycle.starts import StartedOutput
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.arrow import convert_to_arrow
from comity.node.client import NodeClient, PermittedOutput, StartRequest, StepResponse

base, home = Path(sys.argv[1]), sys.argv[2]

def write(number, at, after, put_back):
    client = NodeClient.from_directory(home)
    left = [at]

    def mortal(function):
        def called(*args, **kwargs):
            left[0] -= 1
            here = left[0] == 0
            if here and not after:
                os.kill(os.getpid(), signal.SIGKILL)
            try:
                return function(*args, **kwargs)
            finally:
                if here:
                    os.kill(os.getpid(), signal.SIGKILL)
        return called

    storage = FilesStorage(AssetFolder(base, shared=False, versions=2), "csv")
    permitted = PermittedOutput("clinic-north.example/released", "", "execute", [], True)
    answer = StepResponse("ab" * 32, "execute")
    dying = SimpleNamespace(
        record_materialization=mortal(client.record_materialization), record_discard=client.record_discard
    )
    prepared = storage.prepare(convert_to_arrow(pd.DataFrame({"n": [number]})))
    for name in ("open", "fsync", "replace", "link", "unlink", "mkdir"):
        setattr(os, name, mortal(getattr(os, name)))
    if put_back:
        assert storage.restore_version(AssetPartition(("released",)), *put_back)
    else:
        start = client.start_output(StartRequest(answer.intent, permitted.asset))
        output = StartedOutput(dying, answer, permitted, start)
        versions = [NewVersion(AssetPartition(("released",)), output, prepared)]
        stage_versions(storage, versions)
        verify_staged_versions(storage, versions)
        record_and_commit(storage, versions, 0, lambda _: None)
        release_versions(storage, versions)

for line in sys.stdin:
    number, at, when, *put_back = line.split()
    child = os.fork()
    if not child:
        try:
            write(int(number), int(at), when == "after", put_back)
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"""


class CrashingWriter:
    """Writes a version, or puts one back, in a process that is killed at so many calls to the disk or the node."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def write(self, number: int, crash_at: int, when: str, *restore_digests: str) -> int:
        """How it ended: 0, or less the signal that killed it."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(number, crash_at, when, *restore_digests, file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline())


@pytest.fixture
def nursery(node: FakeNode, store: LocalStore) -> Iterator[CrashingWriter]:
    command = [sys.executable, "-c", NURSERY, str(store.base), str(node.home)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=SINGLE_THREADED_ENV
    ) as process:
        yield CrashingWriter(process)
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait() == 0


def read_next(store: LocalStore, node: FakeNode) -> int:
    """What whoever comes next reads, verified."""
    asset = Files(store.base, format="csv").get_own_asset("released", ("released",))
    version = AssetReader(gate=None, step=None, home=node.home).read_verified_version(asset, "")
    return int(version.content.file.data.decode().splitlines()[1])


def read_by_a_consumer(store: LocalStore, node: FakeNode) -> int:
    """The same by a step of Dagster, which takes longer."""
    seen: list[int] = []

    @dg.asset(name="released")
    def made() -> pd.DataFrame:
        raise AssertionError

    @dg.asset
    def consumer(released: pd.DataFrame) -> None:
        seen.append(int(released["n"][0]))

    resources = store.resources(format="csv")
    result = materialize(
        node, made, consumer, select=["consumer"], resources=resources, unbound_writes="allow"
    )
    assert result.success, get_step_failure(result, "consumer")
    return seen[0]


@pytest.mark.parametrize("when", ["before", "after"])
def test_killed_writer_leaves_version_matching_node_record(
    node: FakeNode, store: LocalStore, nursery: CrashingWriter, when: str, *, thorough: bool
) -> None:
    """Between two calls, death comes either after the first or before the second. A thorough run tries both."""
    assert nursery.write(0, 0, when) == 0
    slot = ("clinic-north.example/released", "")
    expected = 0
    crash_count = 0
    for crash_at in itertools.count(1, 1 if thorough else 2):
        before = node.ledger[slot]
        exit_code = nursery.write(crash_at, crash_at, when)
        if exit_code == 0:
            break
        assert exit_code == -signal.SIGKILL
        crash_count += 1
        if node.ledger[slot] != before:
            # It was recorded: from then on it is the version.
            expected = crash_at
        assert read_next(store, node) == expected, crash_at
    assert read_by_a_consumer(store, node) == crash_at
    assert crash_count > 5
    assert expected > 0


@pytest.mark.parametrize("when", ["before", "after"])
def test_crash_during_rollback_leaves_one_intact_version(
    store: LocalStore, nursery: CrashingWriter, when: str, *, thorough: bool
) -> None:
    storage = FilesStorage(AssetFolder(store.base, shared=False, versions=2), "csv")
    slot = AssetPartition(("released",))
    path = storage.get_path(slot)
    versions: dict[bytes, bytes] = {}
    for number in (1, 2):
        assert nursery.write(number, 0, when) == 0
        versions[path.read_bytes()] = get_sidecar_path(path).read_bytes()
    digests = [hashlib.sha256(data).hexdigest() for data in versions]
    crash_count = 0
    for crash_at in itertools.count(1, 1 if thorough else 2):
        exit_code = nursery.write(0, crash_at, when, digests[0])
        if exit_code == 0:
            break
        assert exit_code == -signal.SIGKILL
        crash_count += 1
        assert path.read_bytes() in versions
        # Whoever comes next does it again, whatever was done of it.
        assert storage.restore_version(slot, digests[0])
        assert [path.read_bytes(), get_sidecar_path(path).read_bytes()] == list(next(iter(versions.items())))
        assert storage.restore_version(slot, digests[1]), "what stood there is kept, too"
    assert crash_count > 5
