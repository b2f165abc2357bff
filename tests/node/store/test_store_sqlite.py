"""Tests SQLite-specific store behavior: crashes, durability, locking, schema versions, and permissions."""

from __future__ import annotations

import os
import re
import shutil
import sqlite3
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from comity.node.store import database
from comity.node.store.database import BUSY_MS_MAX
from comity.node.store.queries import Store
from comity.node.store.rows import (
    FeedCursor,
    Head,
    IntentRow,
    ObservationRow,
    RunRow,
    WithheldRow,
    decode_withheld_row,
)
from comity.node.store.tables import SCHEMA_VERSION
from comity.protocol.errors import StoreError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from dummy_records import COALITION, build_dummy_record
from memory_store import MemoryStore
from older_stores import downgrade_store, execute_sql

X = sha256(b"x")
Y = sha256(b"y")
PEER = "spiffe://north.example/node/n1"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "home" / "store.sqlite3"


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    with closing(Store(path)) as opened:
        yield opened


@pytest.fixture
def memory_disk(tmp_path: Path) -> Iterator[Path]:
    """A folder in memory where there is one: for tests that open many stores and lose no power."""
    shared = Path("/dev/shm")  # noqa: S108
    with tempfile.TemporaryDirectory(dir=shared if os.access(shared, os.W_OK) else tmp_path) as folder:
        yield Path(folder)


def build_python_command(code: str, *arguments: object) -> list[str]:
    """A program of its own that can import what this test can."""
    support_dir = Path(__file__).parents[2] / "support"
    prelude = (
        f"import os, signal, sys; sys.path.insert(0, {str(support_dir)!r})\n"
        "from pathlib import Path\nfrom dummy_records import COALITION, build_dummy_record\n"
        "from comity.node.store.queries import Store\n"
    )
    return [sys.executable, "-c", prelude + code, *map(str, arguments)]


SEEN = ObservationRow("a.example/b", "restrict", b"s", 1_000)


def fill_store(store: Store) -> None:
    store.put([build_dummy_record("credential", "1"), build_dummy_record("vote", "2", subject=[X])], own=True)
    store.put_vote_once(X, 5, build_dummy_record("vote", "3"))
    store.put_start_once(X, "a.example/b", "", 1, build_dummy_record("start", "4"))
    store.set_cursor(PEER, COALITION, FeedCursor(b"n" * 16, 7))
    store.save_intent(IntentRow(X, "run", "step", b"d", "asking", b"s", 1_000))
    store.save_run(RunRow("run", same=b"s", state=b"held", updated=1_000))
    store.advance_head(Head(COALITION, "a.example/b", "", 1, X))
    store.save_withheld([WithheldRow(X, "a.example/b", "o", "c", 1, ("ä", ""))])
    store.save_observation(SEEN)


def dump_store(store: Store | MemoryStore) -> list[object]:
    return [
        [store.find_by_kind(kind) for kind in ("credential", "vote", "start", "observation", "ask")],
        store.find_by_subject(X),
        store.read_feed_page(COALITION, 0, records_max=1_000, bytes_max=1_000_000),
        [
            store.list_own_record_ids(COALITION, "governance"),
            store.list_own_record_ids(COALITION, "execution"),
        ],
        store.get_cursor(PEER, COALITION),
        store.list_intents(),
        store.list_runs(),
        store.list_heads("a.example/b"),
        store.list_withheld(skip=0, limit=9),
        store.list_observations(),
        store.read_leaves(0, store.count_leaves()),
    ]


# Opening again


def test_reopened_store_retains_its_state(path: Path) -> None:
    store = Store(path)
    fill_store(store)
    before = dump_store(store)
    incarnation = store.incarnation
    store.close()
    reopened_store = Store(path)
    assert dump_store(reopened_store) == before
    assert reopened_store.incarnation == incarnation
    assert reopened_store.put_vote_once(X, 5, build_dummy_record("vote", "other")) == build_dummy_record(
        "vote", "3"
    )
    late_record = build_dummy_record("credential", "late")
    reopened_store.put([late_record], own=True)
    assert reopened_store.list_own_record_ids(COALITION, "governance")[1:] == [late_record.id]
    assert reopened_store.read_feed_page(COALITION, 1, records_max=9, bytes_max=9_999).next == 2
    reopened_store.close()


@pytest.mark.skipif(
    not Path("/proc/self/fd").is_dir(), reason="the system does not say what a process has open"
)
def test_failed_close_leaks_no_file_descriptors(path: Path) -> None:
    store = Store(path)
    path.unlink()
    with pytest.raises(StoreError):
        store.close()
    assert not [
        descriptor
        for descriptor in Path("/proc/self/fd").iterdir()
        if str(path) in os.path.realpath(descriptor)
    ]


@pytest.mark.parametrize("damage", ["schema = '0'", f"schema = '{SCHEMA_VERSION + 1}'"])
def test_unsupported_schema_version_is_rejected_without_changes(path: Path, damage: str) -> None:
    Store(path).close()
    value = damage.split("'")[1]
    execute_sql(path, "UPDATE facts SET value = ? WHERE name = 'schema'", value)
    before = path.read_bytes()
    with pytest.raises(
        StoreError, match=f"uses schema version {value}, .* supports only 1 to {SCHEMA_VERSION}"
    ):
        Store(path)
    assert path.read_bytes() == before


@pytest.mark.parametrize("schema", [1, 3, 4])
def test_older_schema_is_migrated(path: Path, schema: int) -> None:
    store = Store(path)
    fill_store(store)
    store.delete_run("run")
    store.delete_old_observations(2_000)
    before = dump_store(store)
    store.close()
    downgrade_store(path, schema)
    for _ in range(2):
        store = Store(path)
        assert dump_store(store) == before
        store.close()
    store = Store(path)
    store.save_run(RunRow("run"))
    assert store.list_runs() == [RunRow("run")]
    store.save_observation(SEEN)
    assert store.list_observations() == [SEEN]
    store.close()


def test_database_of_another_program_is_rejected(path: Path) -> None:
    path.parent.mkdir()
    execute_sql(path, "CREATE TABLE t (a)")
    path.chmod(0o600)
    with pytest.raises(StoreError, match="not a Comity store"):
        Store(path)


def test_non_database_file_is_rejected_and_not_overwritten(path: Path) -> None:
    path.parent.mkdir()
    path.write_bytes(b"patients, and what they have\n" * 100)
    path.chmod(0o600)
    with pytest.raises(StoreError, match="not a database"):
        Store(path)
    assert path.read_bytes().startswith(b"patients")


def test_failed_open_releases_lock(path: Path) -> None:
    path.mkdir(parents=True)
    for _ in range(2):
        with pytest.raises(StoreError, match="Is a directory"):
            Store(path)


# Incarnations


def test_copied_store_gets_new_incarnation(path: Path, tmp_path: Path) -> None:
    store = Store(path)
    store.close()
    shutil.copy2(path, tmp_path / "copy.sqlite3")
    copy = Store(tmp_path / "copy.sqlite3", lambda: 1_234.5)
    assert (store.copied_at, copy.copied_at) == (0, 1_234)
    assert copy.incarnation != store.incarnation
    copy.close()


@pytest.mark.slow
def test_machine_crash_changes_incarnation_but_process_crash_does_not(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = "s = Store(Path(sys.argv[1])); print(s.incarnation.hex(), flush=True); os.kill(os.getpid(), 9)"
    result = subprocess.run(build_python_command(code, path), capture_output=True, text=True, check=False)
    incarnation = bytes.fromhex(result.stdout)
    # The process died, the machine did not: nothing is lost.
    store = Store(path)
    assert store.incarnation == incarnation
    store.close()
    subprocess.run(build_python_command(code, path), capture_output=True, check=False)
    monkeypatch.setattr(database, "read_boot_id", lambda: "another boot")
    later = Store(path)
    assert later.incarnation != incarnation
    later.close()
    reopened_store = Store(path)
    assert reopened_store.incarnation == later.incarnation
    reopened_store.close()


# One process


@pytest.mark.slow
def test_store_is_locked_to_one_process(path: Path) -> None:
    store = Store(path)
    try:
        with pytest.raises(StoreError, match=f"in use by process {os.getpid()}"):
            Store(path)
        result = subprocess.run(
            build_python_command("Store(Path(sys.argv[1]))", path),
            capture_output=True,
            text=True,
            check=False,
        )
        assert (
            f"StoreInUseError: The store {path} is in use by process {os.getpid()}, possibly" in result.stderr
        )
        store.put([build_dummy_record("vote")])
    finally:
        store.close()
    Store(path).close()


def test_times_out_when_another_process_locks_the_database(store, path):
    for connection in (store._writer, store._reader):
        assert connection.execute("PRAGMA busy_timeout").fetchone() == (BUSY_MS_MAX,)
    store._writer.execute("PRAGMA busy_timeout=0")
    other = sqlite3.connect(path, isolation_level=None)
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(StoreError, match="locked"):
        store.put([build_dummy_record("vote", "1")])
    other.execute("ROLLBACK")
    other.close()
    store.put([build_dummy_record("vote", "2")])
    assert store.find_by_kind("vote") == [build_dummy_record("vote", "2")]


# Other eyes


def test_store_files_have_owner_only_permissions(path: Path) -> None:
    umask = os.umask(0)
    try:
        store = Store(path)
        fill_store(store)
        names = {file.name: stat.S_IMODE(file.stat().st_mode) for file in path.parent.iterdir()}
    finally:
        os.umask(umask)
    wal = ("store.sqlite3", "store.sqlite3-wal", "store.sqlite3-shm", "store.sqlite3.lock")
    assert names == dict.fromkeys(wal, 0o600)
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    store.close()


def test_group_readable_store_is_rejected(path: Path) -> None:
    Store(path).close()
    path.chmod(0o640)
    with pytest.raises(StoreError, match=f"chmod 600 {path}"):
        Store(path)


def test_erased_withheld_values_are_removed_from_disk(path: Path) -> None:
    def is_on_disk() -> bool:
        return any(b"patient 4711" in file.read_bytes() for file in path.parent.iterdir())

    store = Store(path)
    store.save_withheld([WithheldRow(X, "a.example/b", "o", "c", 1, ("patient 4711",) * 500)])
    store.checkpoint_wal()
    assert is_on_disk()
    store.erase_withheld_values(2_000)
    assert not is_on_disk()
    store.close()


# Damage


def test_reading_corrupt_record_raises_store_error(store):
    vote = build_dummy_record("vote", subject=[X])
    permit = build_dummy_record("permit")
    store.put([vote, permit])
    store._writer.execute("UPDATE records SET body = x'00' WHERE id = ?", (vote.id,))
    store._writer.execute("UPDATE records SET header = ? WHERE id = ?", (vote.header_bytes, permit.id))
    for damaged_record in (vote, permit):
        with pytest.raises(StoreError, match="is corrupted in the store"):
            store.get([damaged_record.id])
    with pytest.raises(StoreError, match="is corrupted in the store"):
        store.find_by_subject(X)


def test_full_disk_raises_and_leaves_store_unchanged(store):
    fill_store(store)
    before = dump_store(store)
    (pages,) = store._writer.execute("PRAGMA page_count").fetchone()
    store._writer.execute(f"PRAGMA max_page_count={pages}")
    with pytest.raises(StoreError, match="full"):
        store.put([build_dummy_record("credential", "x" * 100_000)], own=True)
    assert dump_store(store) == before
    store._writer.execute("PRAGMA max_page_count=1000000")
    record = build_dummy_record("credential", "y")
    store.put([record], own=True)
    assert store.list_own_record_ids(COALITION, "governance")[1:] == [record.id]


# Crashes

WRITING = """
store = Store(Path(sys.argv[1]))
for n in range(1_000_000):
    store.put_vote_once(bytes(32), n, build_dummy_record("vote", f"{n}", number=n))
    store.put([build_dummy_record("credential", f"{n} {part}" + "x" * 2_000, number=n) for part in range(3)], own=True)
    print(n, flush=True)
"""


@pytest.mark.slow
def test_acknowledged_writes_survive_process_kill(path: Path) -> None:
    with subprocess.Popen(build_python_command(WRITING, path), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if int(line) == 300:
                break
        process.kill()
        # What it had said and nobody had read yet; the last line may be half of one.
        rest = process.stdout.read().rpartition("\n")[0].split()
    last_acknowledged = max([300, *map(int, rest)])
    store = Store(path)
    votes = {record.header.number for record in store.find_by_kind("vote", limit=100_000)}
    credentials = [record.header.number for record in store.find_by_kind("credential", limit=100_000)]
    assert set(range(last_acknowledged + 1)) <= votes
    assert set(range(last_acknowledged + 1)) <= set(credentials)
    # The round under way when it died is there as a whole or not at all.
    assert {credentials.count(number) for number in set(credentials)} == {3}
    assert store.get_own_log_size(COALITION, "governance") == len(credentials)
    assert store.read_feed_page(COALITION, 0, records_max=1, bytes_max=1).end == len(credentials)
    store.close()


DYING = """
import sqlite3
from comity.node.store import database
real, statements = sqlite3.connect, 0

def connect(*args, **kwargs):
    connection = real(*args, **kwargs)
    connection.set_trace_callback(count)
    return connection

def count(statement):
    global statements
    statements += 1
    if statements == dies_at:
        os.kill(os.getpid(), signal.SIGKILL)

for dies_at in range(1, 400):
    child = os.fork()
    if not child:
        database.sqlite3.connect = connect
        store = Store(Path(sys.argv[1]) / f"{dies_at}.sqlite3")
        start = build_dummy_record("start", "one", subject=[bytes(32)])
        store.put_start_once(bytes(32), "a.example/b", "", 1, start)
        os._exit(0)
    if os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0:
        break
print(dies_at)
"""


@pytest.mark.slow
def test_store_is_consistent_after_kill_at_any_statement(memory_disk: Path) -> None:
    """From the making of the tables to a start: before every single statement, a process is killed."""
    result = subprocess.run(
        build_python_command(DYING, memory_disk), capture_output=True, text=True, check=True
    )
    crash_points = int(result.stdout)
    assert 40 < crash_points < 400
    kept_count = 0
    for dies_at in range(1, crash_points):
        store = Store(memory_disk / f"{dies_at}.sqlite3")
        first_record = build_dummy_record("start", "one", subject=[bytes(32)])
        second_record = build_dummy_record("start", "two")
        stored_records = store.find_by_kind("start")
        assert stored_records in ([], [first_record])
        assert store.find_by_subject(bytes(32)) == stored_records
        assert store.list_own_record_ids(COALITION, "execution") == [record.id for record in stored_records]
        assert store.put_start_once(bytes(32), "a.example/b", "", 1, second_record) == (
            first_record if stored_records else second_record
        )
        kept_count += len(stored_records)
        store.close()
    assert kept_count < crash_points


SYNCING = """
store = Store(Path(sys.argv[1]))
store.put([build_dummy_record("vote", "first")])
for n in range(20):
    os.write(2, b"MARK %d\\n" % n)
    if n % 2:
        store.put_start_once(bytes(32), "a.example/b", "", n, build_dummy_record("start", f"{n}"))
    else:
        store.put_vote_once(bytes(32), n, build_dummy_record("vote", f"{n}"))
os.write(2, b"MARK end\\n")
"""


@pytest.mark.slow
def test_only_durable_writes_call_fsync(path: Path, tmp_path: Path) -> None:
    """Seen from outside: the calls by which a program asks the system to put a file onto the disk."""
    strace = shutil.which("strace")
    if (
        strace is None
        or subprocess.run([strace, "-o", os.devnull, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("strace is not installed, or may not trace here")
    trace = tmp_path / "trace"
    calls = ["-f", "-e", "trace=fsync,fdatasync,write", "-o", str(trace)]
    subprocess.run([strace, *calls, *build_python_command(SYNCING, path)], check=True, capture_output=True)
    text = trace.read_text()
    spans = re.split(r'write\(2, "MARK \w+\\n"', text)[1:-1]
    assert [len(re.findall(r"\bf(?:data)?sync\(", span)) for span in spans] == [0, 1] * 10


def test_durable_transaction_uses_synchronous_full(store):
    for durable, level in ((True, 2), (False, 1), (False, 1), (True, 2)):
        with store.open_batch(durable=durable):
            store.put([build_dummy_record("vote")])
            assert store._writer.execute("PRAGMA synchronous").fetchone() == (level,)
    assert store._writer.execute("PRAGMA journal_mode").fetchone() == ("wal",)


# Readers


def test_writer_does_not_block_reader(store):
    store.put([build_dummy_record("credential", "old")])
    seen: list[SignedRecord] = []

    def read() -> None:
        seen.extend(store.find_by_kind("credential"))
        seen.extend(store.read_feed_page(COALITION, 0, records_max=9, bytes_max=9_999).records)

    with store.open_batch():
        store.put([build_dummy_record("credential", "new")])
        reader = threading.Thread(target=read, daemon=True)
        reader.start()
        reader.join(timeout=5)
    assert seen == [build_dummy_record("credential", "old")] * 2
    assert len(store.find_by_kind("credential")) == 2


def test_maintenance_checkpoints_wal_into_database_file(store, path):
    store.put([build_dummy_record("credential", f"{n}" * 500) for n in range(100)])
    before = path.stat().st_size
    store.checkpoint_wal()
    assert path.stat().st_size > before + 50_000


# Both adapters, whatever is done


class StoreComparison(RuleBasedStateMachine):
    """The same calls on both adapters: the same answers."""

    def __init__(self) -> None:
        super().__init__()
        self._number = next(StoreComparison.numbers)
        self.path = StoreComparison.folder / f"{self._number}.sqlite3"
        self.sqlite = Store(self.path)
        self.memory = MemoryStore()

    folder: Path
    numbers = iter(range(1_000_000))
    record_strategy = st.builds(
        build_dummy_record,
        st.sampled_from(["credential", "vote", "ask", "start"]),
        st.sampled_from("abcde"),
        subject=st.sets(st.sampled_from([X, Y])),
        at=st.sampled_from([1_000, 1_001]),
    )

    @rule(records=st.lists(record_strategy, max_size=4), own=st.booleans(), fails=st.booleans())
    def put(self, records: list[SignedRecord], *, own: bool, fails: bool) -> None:
        results: list[object] = []
        for store in (self.sqlite, self.memory):
            try:
                with store.open_batch():
                    results.append(store.put(records, own=own))
                    if fails:
                        raise ZeroDivisionError
            except ZeroDivisionError:
                pass
        assert results[0] == results[1]

    @rule(record=record_strategy, t=st.integers(0, 2))
    def say_once(self, record: SignedRecord, t: int) -> None:
        if record.header.kind == "credential":
            return
        results = []
        for store in (self.sqlite, self.memory):
            call = {"vote": store.put_vote_once, "ask": store.put_vote_request_once}.get(record.header.kind)
            results.append(
                call(X, t, record) if call else store.put_start_once(X, "a.example/b", "", t, record)
            )
        assert results[0] == results[1]

    @rule()
    def open_again(self) -> None:
        self.sqlite.close()
        self.sqlite = Store(self.path)

    @invariant()
    def answers_agree(self) -> None:
        assert dump_store(self.sqlite) == dump_store(self.memory)

    def teardown(self) -> None:
        self.sqlite.close()


@pytest.mark.slow
def test_sqlite_and_memory_stores_return_same_results(memory_disk: Path) -> None:
    StoreComparison.folder = memory_disk
    run_state_machine_as_test(
        StoreComparison, settings=settings(max_examples=15, stateful_step_count=12, deadline=None)
    )


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("values", 7),
        ("values", "x"),
        ("values", None),
        ("values", b"\x91\x07"),
        ("rows", "many"),
        ("asset", b"a"),
    ],
)
def test_withheld_row_with_wrong_column_type_is_reported_as_corrupt(column: str, value: object) -> None:
    """A column of SQLite holds a value of any type, and a file may be anybody's."""
    row: dict[str, object] = {
        "intent": bytes(32),
        "asset": "a.example/b",
        "partition": "",
        "obligation": "min_group_rows",
        "column": "inst",
        "rows": 11,
        "values": b"\x91\xa14",
    }
    assert decode_withheld_row(tuple(row.values())).values == ("4",)
    with pytest.raises(StoreError, match="corrupted"):
        decode_withheld_row(tuple((row | {column: value}).values()))
