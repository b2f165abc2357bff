"""Tests DuckDB storage: tamper detection, name conflicts, and concurrent access."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import duckdb
import pytest

from comity.node.client import PermittedOutput, StartResponse
from comity.protocol.errors import ConfigError
from comity.steps.storage.declared_columns import NO_DECLARED_COLUMNS
from comity.steps.storage.duckdb.connection import (
    DatabaseBusyError,
    get_catalog_name,
    open_duckdb,
    translate_duckdb_errors,
)
from comity.steps.storage.duckdb.large_tables import StoredTable
from comity.steps.storage.duckdb.storage import DuckDBStorage, WrittenTable
from comity.steps.storage.duckdb.versions import write_rows
from comity.steps.storage.interfaces import AssetPartition, FileError
from comity.steps.tables.arrow import convert_to_arrow
from comity.steps.tables.digest import compute_table_digest
from comity.steps.tables.formats import UnwritableError
from dagster_runs import get_step_failure, materialize
from duckdb_tables import (
    EVERY_TYPE,
    RELEASED,
    ReadFailedError,
    StudyDatabase,
    build_frame,
    define_returning_asset,
    materialize_versions,
    read_current_value,
    read_released_asset,
)
from fake_node import FakeNode, create_fake_node_directory, decide_execute

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]

PERMITTED = PermittedOutput("clinic-north.example/released", "", "execute", [], True)


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        yield fake_node


@pytest.fixture
def database(tmp_path: Path) -> StudyDatabase:
    return StudyDatabase(tmp_path)


def capture_read_failure(node: FakeNode, database: StudyDatabase) -> ReadFailedError:
    with pytest.raises(ReadFailedError) as caught:
        read_released_asset(node, database)
    return caught.value


# Versions


def test_stale_unrecorded_staged_table_is_removed(node: FakeNode, database: StudyDatabase) -> None:
    storage = database.create_storage()
    storage.stage(RELEASED, storage.prepare(EVERY_TYPE))
    database.execute("UPDATE comity.versions SET staged_at = staged_at - 8 * 24 * 3600 * 1000")
    assert database.count_version_tables() == 1
    materialize_versions(node, database, 1)
    assert database.count_version_tables() == 1


# What somebody did to it


TAMPERED = {
    "a cell": "UPDATE comity_versions.{name} SET n = 7 WHERE time = 2",
    "a row too few": "DELETE FROM comity_versions.{name} WHERE time = 2",
    "a row too many": "INSERT INTO comity_versions.{name} SELECT * FROM comity_versions.{name} LIMIT 1",
    "the order of rows": "CREATE OR REPLACE TABLE comity_versions.{name} AS"
    " SELECT * FROM comity_versions.{name} ORDER BY time DESC",
    "a type": "ALTER TABLE comity_versions.{name} ALTER n TYPE VARCHAR",
    "a name": "ALTER TABLE comity_versions.{name} RENAME n TO m",
    "a missing value": "UPDATE comity_versions.{name} SET n = NULL WHERE time = 2",
}


def copy_database(database: StudyDatabase, folder: Path) -> StudyDatabase:
    copy = StudyDatabase(folder)
    shutil.copytree(database.path.parent, copy.path.parent)
    return copy


def test_read_refuses_tampered_table_and_ignores_tampered_view(
    node: FakeNode, database: StudyDatabase, tmp_path: Path
) -> None:
    materialize_versions(node, database, 1)
    assert read_current_value(database) == 1
    ((name,),) = database.query("SELECT name FROM comity.versions")
    for what, sql in TAMPERED.items():
        copy = copy_database(database, tmp_path / what)
        copy.execute(f"DROP VIEW released; {sql.format(name=name)}")
        assert capture_read_failure(node, copy).codes == ["digest_differs"], what
    copy = copy_database(database, tmp_path / "only the view")
    copy.execute("CREATE OR REPLACE VIEW released AS SELECT 7 AS n")
    assert read_released_asset(node, copy)["n"].tolist() == [1] * 3


def test_swapped_version_numbers_are_refused(node: FakeNode, database: StudyDatabase) -> None:
    materialize_versions(node, database, 1, 2)
    database.execute("UPDATE comity.versions SET number = 3 - number")
    assert [value for (value,) in database.query("SELECT DISTINCT n FROM released")] == [2]
    # Which of both stands the node knows, not the database.
    assert capture_read_failure(node, database).codes == ["digest_differs"]


TAMPERED_LISTS = [
    "UPDATE comity.versions SET sidecar = 'x'::BLOB",
    "UPDATE comity.versions SET sidecar = repeat('x', 20000000)::BLOB",
    "UPDATE comity.versions SET name = 'none'",
    "UPDATE comity.versions SET name = 'x\" UNION SELECT 1 --'",
    "UPDATE comity.form SET form = 2",
    "INSERT INTO comity.form VALUES (2)",
    "ALTER TABLE comity.versions ALTER digest TYPE BLOB",
    "ALTER TABLE comity.versions DROP sidecar",
    "DROP TABLE comity.form",
    "DROP TABLE comity.versions",
    "CREATE OR REPLACE TABLE comity.versions AS SELECT 1 AS x",
]


def test_tampered_versions_table_fails_read_without_traceback(
    node: FakeNode, database: StudyDatabase, tmp_path: Path
) -> None:
    materialize_versions(node, database, 1)
    for number, sql in enumerate(TAMPERED_LISTS):
        copy = copy_database(database, tmp_path / str(number))
        copy.execute(sql)
        assert "Traceback" not in str(capture_read_failure(node, copy)), sql


def test_malicious_view_cannot_read_other_files(node: FakeNode, database: StudyDatabase) -> None:
    materialize_versions(node, database, 1)
    secret = database.path.with_name("secret.csv")
    secret.write_text("n\n2718281828\n")
    ((name,),) = database.query("SELECT name FROM comity.versions")
    database.execute(f"DROP VIEW released; DROP TABLE comity_versions.{name}")
    database.execute(f"CREATE VIEW comity_versions.{name} AS SELECT * FROM read_csv('{secret}')")
    assert "2718281828" not in str(capture_read_failure(node, database))


def test_non_database_file_is_reported_and_left_unmodified(node: FakeNode, database: StudyDatabase) -> None:
    database.path.parent.mkdir()
    database.path.write_bytes(b"no database" * 500)
    text, _ = get_step_failure(
        materialize(node, define_returning_asset(build_frame()), resources=database.build_resources()),
        "released",
    )
    assert str(database.path) in text
    assert database.path.read_bytes() == b"no database" * 500


# Several at a time


def test_different_assets_can_be_written_concurrently(database: StudyDatabase) -> None:
    storage = database.create_storage()
    slots = [AssetPartition((f"asset_{number}",)) for number in range(8)]

    def write(slot: AssetPartition) -> None:
        staged = storage.stage(slot, storage.prepare(EVERY_TYPE))
        storage.verify(staged, PERMITTED, NO_DECLARED_COLUMNS)
        storage.commit_version(slot, staged, b"{}")

    with ThreadPoolExecutor(len(slots)) as pool:
        list(pool.map(write, slots))
    assert [database.query(f"SELECT count(*) FROM {slot.path[0]}") for slot in slots] == [[(3,)]] * 8


HOLDER = "import duckdb, sys; c = duckdb.connect(sys.argv[1]); print('open', flush=True); sys.stdin.read()"


def test_waits_for_locked_database_and_reports_pid_on_timeout(
    node: FakeNode, database: StudyDatabase
) -> None:
    materialize_versions(node, database, 1)
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(database.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        resources = database.build_resources(busy_max_s=0.3)
        text, _ = get_step_failure(
            materialize(node, define_returning_asset(build_frame()), resources=resources), "released"
        )
        assert f"PID {holder.pid}" in text
        assert "Close the database in that process, or increase the IO manager's `busy_max_s`" in text
        with pytest.raises(DatabaseBusyError):
            database.create_storage(busy_max_s=0.1).load_current_table(RELEASED)
        release = threading.Timer(0.3, holder.communicate)
        release.start()
        assert database.create_storage(busy_max_s=30.0).load_current_table(RELEASED) is not None
        release.join()
    assert read_current_value(database) == 1


READER = """
import select, sys, duckdb
path, last = sys.argv[1], int(sys.argv[2])
seen = set()
while last not in seen:
    # Without a pause, the writer would seldom find the file free.
    select.select([], [], [], 0.01)
    try:
        with duckdb.connect(path, read_only=True) as connection:
            rows = connection.execute("SELECT n, count(*) FROM released GROUP BY n").fetchall()
    except duckdb.IOException:
        continue
    assert len(rows) == 1 and rows[0][1] == 3, rows
    seen.add(rows[0][0])
print(sorted(seen))
"""


def test_reports_database_left_open_in_same_process(database: StudyDatabase) -> None:
    """Locks of files do not keep two engines of one process apart."""
    with open_duckdb(database.path, writes=True):
        pass
    with (
        duckdb.connect(str(database.path)),
        pytest.raises(DatabaseBusyError, match="another connection in this process"),
    ):
        open_duckdb(database.path, writes=True).__enter__()


@pytest.mark.skipif(
    duckdb.__version__ < "1.4.1", reason="an older DuckDB starts an engine for each connection"
)
def test_duckdb_instance_is_reused_until_large_table_is_read(
    database: StudyDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = list[object]()
    connect = duckdb.connect
    monkeypatch.setattr(
        duckdb, "connect", lambda *args, **more: started.append(args) or connect(*args, **more)
    )
    for writes in (True, False, True):
        with (
            open_duckdb(database.path, writes=writes) as connection,
            pytest.raises(duckdb.PermissionException),
        ):
            connection.execute(f"SELECT * FROM read_text('{__file__}')")
    assert len(started) == 1
    # A large table changes the settings of its engine.
    with open_duckdb(database.path, writes=False) as connection:
        assert StoredTable(connection, "(SELECT 1 AS a)").schema.names == ["a"]
    with open_duckdb(database.path, writes=False):
        assert len(started) == 2


def test_concurrent_reader_sees_only_complete_versions(node: FakeNode, database: StudyDatabase) -> None:
    materialize_versions(node, database, 0)
    with subprocess.Popen(
        [sys.executable, "-c", READER, str(database.path), "6"], stdout=subprocess.PIPE, text=True
    ) as reader:
        materialize_versions(node, database, *range(1, 7))
        output, _ = reader.communicate(timeout=60)
    assert reader.returncode == 0, output


# Names


@pytest.mark.parametrize(
    "path",
    [
        ("select",),
        ('a"; DROP TABLE comity.versions; --',),
        ("it's",),
        ("a.b",),
        ("\u00e9" * 60,),
        ("study", "deep", "released"),
        ("main", "x"),
    ],
)
def test_asset_names_are_quoted_in_sql(database: StudyDatabase, path: tuple[str, ...]) -> None:
    storage = database.create_storage()
    slot = AssetPartition(path, "it's; --")
    for _ in range(2):
        storage.require_valid_names(slot)
        storage.commit_version(slot, storage.stage(slot, storage.prepare(EVERY_TYPE)), b"{}")
    stored_version = storage.load_current_table(slot)
    assert stored_version is not None
    assert stored_version.digest == compute_table_digest(EVERY_TYPE)
    schema = "/".join(path[:-1]) or "main"
    views = database.query("SELECT schema_name, view_name FROM duckdb_views() WHERE NOT internal")
    assert views == [(schema, path[-1])]
    assert database.query("SELECT count(*) FROM comity.versions") == [(2,)]


@pytest.mark.parametrize(
    "path",
    [
        ("comity", "x"),
        ("Comity_Versions", "x"),
        ("information_schema", "x"),
        ("TEMP", "x"),
        ("x" * 256,),
        ("a\nb",),
        ("",),
    ],
)
def test_reserved_asset_names_are_rejected(database: StudyDatabase, path: tuple[str, ...]) -> None:
    with pytest.raises(ConfigError):
        database.create_storage().require_valid_names(AssetPartition(path))


def test_names_differing_only_in_case_are_rejected(node: FakeNode, database: StudyDatabase) -> None:
    materialize_versions(node, database, 1)
    with pytest.raises(ConfigError, match="DuckDB treats their names as identical"):
        database.create_storage().require_valid_names(AssetPartition(("Released",)))
    # Also where it is noticed only when it is staged.
    with pytest.raises(ConfigError):
        database.create_storage().stage(
            AssetPartition(("RELEASED",)), database.create_storage().prepare(EVERY_TYPE)
        )
    assert database.count_version_tables() == 1


def test_partition_key_with_nul_character_is_rejected(database: StudyDatabase) -> None:
    with pytest.raises(ConfigError, match="cannot be used in a view"):
        database.create_storage().require_valid_names(AssetPartition(("released",), "a\x00b"))


@pytest.mark.parametrize(
    ("file", "path"),
    [
        ("study.duckdb", ("study", "by_institution")),
        ("Study.v2.db", ("sTUDY", "by_institution")),
        ("comity.duckdb", ("released",)),
        ("COMITY_versions.duckdb", ("released",)),
        ("main.duckdb", ("main_db", "released")),
    ],
)
def test_database_name_conflicting_with_schema_is_rejected_early(
    tmp_path: Path, file: str, path: tuple[str, ...]
) -> None:
    storage = DuckDBStorage(tmp_path / file)
    for check in (storage.require_valid_names, lambda slot: storage.stage(slot, storage.prepare(EVERY_TYPE))):
        with pytest.raises(ConfigError, match=r"conflicts with the schema .*\. Rename the file"):
            check(AssetPartition(path))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "file",
    ["a.duckdb", "a.b.duckdb", "x", "Main.db", "temp.duckdb", "SYSTEM", ".hidden.db", "..duckdb", "a b"],
)
def test_catalog_name_matches_duckdb(tmp_path: Path, file: str) -> None:
    with duckdb.connect(str(tmp_path / file)) as connection:
        assert connection.execute("SELECT current_database()").fetchall() == [
            (get_catalog_name(tmp_path / file),)
        ]


def test_case_conflict_check_includes_recently_staged_names(database: StudyDatabase) -> None:
    storage = database.create_storage()
    staged = storage.stage(AssetPartition(("Released",)), storage.prepare(EVERY_TYPE))
    with pytest.raises(ConfigError, match="treats their names as identical"):
        storage.stage(RELEASED, storage.prepare(EVERY_TYPE))
    storage.commit_version(AssetPartition(("Released",)), staged, b"{}")
    # A writer that ended long ago keeps nobody from its name.
    storage.stage(AssetPartition(("other",)), storage.prepare(EVERY_TYPE))
    database.execute("UPDATE comity.versions SET staged_at = staged_at - 8 * 24 * 3600 * 1000")
    storage.require_valid_names(AssetPartition(("Other",)))


# What somebody has put in the way


@pytest.mark.parametrize("versions", [0, 1])
def test_user_table_with_same_name_as_view_blocks_write(
    node: FakeNode, database: StudyDatabase, versions: int
) -> None:
    database.path.parent.mkdir()
    materialize_versions(node, database, *range(versions))
    database.execute("DROP VIEW IF EXISTS released; CREATE TABLE released AS SELECT 7 AS mine")
    result = materialize(node, define_returning_asset(build_frame()), resources=database.build_resources())
    assert "was not created by Comity. Drop or rename it" in get_step_failure(result, "released")[0]
    assert len(node.materializations) == versions
    assert database.query("SELECT * FROM released") == [(7,)]


def test_user_table_created_after_staging_does_not_block_commit(database: StudyDatabase) -> None:
    storage = database.create_storage()
    staged = storage.stage(RELEASED, storage.prepare(EVERY_TYPE))
    database.execute("CREATE TABLE released AS SELECT 7 AS mine")
    storage.commit_version(RELEASED, staged, b"{}")
    stored_version = storage.load_current_table(RELEASED)
    assert stored_version is not None
    assert stored_version.digest == staged.digest
    assert database.query("SELECT * FROM released") == [(7,)]


def test_dropped_partition_table_does_not_affect_other_partitions(database: StudyDatabase) -> None:
    storage = database.create_storage()
    slots = {name: AssetPartition(("released",), name) for name in "abc"}

    def write_version(name: str) -> str:
        staged = storage.stage(slots[name], storage.prepare(EVERY_TYPE))
        storage.commit_version(slots[name], staged, b"{}")
        return staged.name

    dropped = write_version("a")
    database.execute(f"DROP TABLE comity_versions.{dropped}")
    write_version("b")
    write_version("c")
    partitions = "SELECT DISTINCT comity_partition FROM released ORDER BY 1"
    assert database.query(partitions) == [("b",), ("c",)]
    write_version("a")
    assert database.query(partitions) == [("a",), ("b",), ("c",)]


@pytest.mark.parametrize("sql", ["DROP TABLE {}", "ALTER TABLE {} ADD COLUMN l INT[]", "UPDATE {} SET n = 7"])
def test_tampered_or_unreadable_version_is_not_restored(
    node: FakeNode, database: StudyDatabase, sql: str
) -> None:
    digests = materialize_versions(node, database, 1, 2)
    ((old,),) = database.query(f"SELECT name FROM comity.versions WHERE digest = '{digests[0]}'")
    database.execute(sql.format(f"comity_versions.{old}"))
    assert not database.create_storage().restore_version(RELEASED, digests[0])
    assert read_current_value(database) == 2
    # The node wants the one before back at each start after a rollback: that keeps nobody from writing.
    node.starts.append(lambda _: StartResponse("57" * 32, 1, put_back=digests[0]))
    materialize_versions(node, database, 3)
    assert read_current_value(database) == 3


# What is left on the disk

KILLED = """
import os, signal, sys
from pathlib import Path
import pyarrow as pa
from comity.steps.storage.duckdb import storage as duckdb_storage
from comity.steps.storage.duckdb.connection import run_in_transaction
from comity.steps.storage.interfaces import AssetPartition

os.umask(0o022)

def killed(connection):
    class Context:
        def __enter__(self):
            self.inner = run_in_transaction(connection)
            return self.inner.__enter__()
        def __exit__(self, *raised):
            self.inner.__exit__(*raised)
            os.kill(os.getpid(), signal.SIGKILL)
    return Context()

duckdb_storage.run_in_transaction = killed
storage = duckdb_storage.DuckDBStorage(Path(sys.argv[1]))
storage.stage(AssetPartition(("released",)), storage.prepare(pa.table({"name": ["a secret"] * 100})))
"""


def test_wal_left_by_killed_writer_has_owner_only_permissions(database: StudyDatabase) -> None:
    log = database.path.with_name("study.duckdb.wal")
    for _ in range(2):
        result = subprocess.run([sys.executable, "-c", KILLED, str(database.path)], check=False)
        assert result.returncode == -signal.SIGKILL
        assert b"a secret" in log.read_bytes()
        assert [path.stat().st_mode & 0o777 for path in (database.path, log)] == [0o600, 0o600]
    # An older program's is made private as soon as the database is opened, and nothing is left of one that is done.
    log.chmod(0o644)
    with open_duckdb(database.path, writes=False):
        assert log.stat().st_mode & 0o777 == 0o600
    with open_duckdb(database.path, writes=True):
        pass
    assert list(database.path.parent.iterdir()) == [database.path]
    # Rights that somebody gives to the database stay, and the log has the same.
    database.path.chmod(0o604)
    for group, mode in ((False, 0o604), (True, 0o644)):
        with open_duckdb(database.path, writes=True, group=group):
            assert [path.stat().st_mode & 0o777 for path in (database.path, log)] == [mode, mode]


def test_new_database_format_is_readable_by_oldest_supported_duckdb(database: StudyDatabase) -> None:
    with open_duckdb(database.path, writes=True):
        pass
    header = database.path.read_bytes()[:20]
    # DuckDB 1.3 reads the storage versions 64 to 66.
    assert (header[8:12], int.from_bytes(header[12:], "little")) == (b"DUCK", 66)


def test_full_disk_error_is_not_masked_by_cleanup(database: StudyDatabase) -> None:
    class FullDiskConnection:
        """A connection whose disk is full: after the first error it refuses all but the end of its transaction."""

        def register(self, *_: object) -> None: ...

        def execute(self, *_: object) -> None:
            raise duckdb.TransactionException(
                'Failed to commit: Could not write "x": No space left on device'
            )

        def unregister(self, *_: object) -> None:
            raise duckdb.TransactionException("Current transaction is aborted")

    with (
        pytest.raises(FileError, match=r"study.duckdb: .* No space left on device"),
        translate_duckdb_errors(database.path),
    ):
        write_rows(FullDiskConnection(), EVERY_TYPE)


# What a function wrote by itself


LOST = r"'v' has type .* without losing information\. Cast it to"


@pytest.mark.parametrize(
    "value",
    [
        "340282366920938463463374607431768211455::UHUGEINT",
        "'10:00:00+02'::TIMETZ",
        "'10101'::BIT",
        "[1::UHUGEINT]",
    ],
)
def test_types_with_lossy_conversion_are_refused(database: StudyDatabase, value: str) -> None:
    with duckdb.connect(str(database.scratch)) as connection:
        connection.execute(f"CREATE TABLE t AS SELECT {value} AS v")
        connection.execute(
            "CREATE TABLE whole AS SELECT '-170141183460469231731687303715884105728'::HUGEINT AS v"
        )
        # A function that returns a relation loses as much, whatever it is kept in.
        with pytest.raises(UnwritableError, match=LOST):
            convert_to_arrow(connection.table("t"))
        assert convert_to_arrow(connection.sql("SELECT {'BIT': 1, 'a': [1, 2]::INT[2]} AS v")).num_rows == 1
    with pytest.raises(UnwritableError, match=LOST):
        database.create_storage().import_written_table(WrittenTable(database.scratch, "t"))
    table = database.create_storage().import_written_table(WrittenTable(database.scratch, "whole")).table
    assert table.column("v").to_pylist() == [-(2**127)]
