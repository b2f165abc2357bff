"""Tests connections that have no dedicated adapter, which can publish only unrestricted queries."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest
import sqlalchemy

import comity
from comity.node.client import PermittedOutput
from comity.protocol.errors import ComityError, ConfigError
from comity.steps.engines.connections import connect_engine
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.storage.interfaces import UNBOUND
from comity.steps.tables.formats import UnwritableError
from engine_contract import publish_test_query
from warehouse_clinic import open_step, run_warehouse_clinic
from warehouses import Warehouse, create_warehouse, parametrize_engines

UNRESTRICTED = PermittedOutput("north/export", "", "execute", [], all_columns=True)
PATIENTS = "select 1 as id, 'ada@mail.example' as email, 'A' as ward, 3 as days"


class UnknownConnection:
    """The connection of a driver that Comity has never heard of."""

    __module__ = "MadeUp.dbapi"

    def __init__(self, real_connection) -> None:
        self.cursor = real_connection.cursor
        self.commit = real_connection.commit
        self.rollback = real_connection.rollback
        self.close = real_connection.close


@pytest.fixture(params=["driver", "autocommit", "sqlalchemy", "unknown"])
def sqlite(request, tmp_path):
    file = tmp_path / "tables.db"
    options = {"isolation_level": None} if request.param == "autocommit" else {}
    if request.param == "sqlalchemy":
        engine = sqlalchemy.create_engine(f"sqlite:///{file}", poolclass=sqlalchemy.NullPool)
        return Warehouse("sqlite3", engine, "main")
    if request.param == "unknown":
        return Warehouse("madeup", lambda: closing(UnknownConnection(sqlite3.connect(file))), "main")
    return Warehouse("sqlite3", lambda: closing(sqlite3.connect(file, **options)), "main")


@pytest.mark.slow
@pytest.mark.parametrize("sqlite", ["driver"], indirect=True)
def test_publishes_only_unrestricted_queries(sqlite):
    patients = comity.Asset("patients", table=sqlite.table("patients"))
    export = comity.Asset("out/export", table=sqlite.table("export"))
    executed_blocks = []
    with run_warehouse_clinic() as node:
        with open_step(node, outputs=[patients]) as block:
            block.write("patients", comity.Query(PATIENTS))
        with (
            pytest.raises(ComityError, match="cannot restrict queries in sqlite3"),
            open_step(node, inputs=[patients], outputs=[export]),
        ):
            executed_blocks.append(True)
        assert node.get_latest_version("patients")["columns"] == ["id", "email", "ward", "days"]
    assert (executed_blocks, sqlite.run("select name from sqlite_master")) == ([], [("patients",)])


def test_rows_are_replaced_atomically(sqlite):
    sqlite.run("create table export (id integer check (id < 9))")
    content = publish_test_query(sqlite, "export", "select 1 as id", UNRESTRICTED).contents[""]
    assert (content.digest, content.rows) == (UNBOUND.digest, 1)
    assert f"dialect={sqlite.dialect};" in content.media_type
    with pytest.raises(EngineFailedError, match="is unchanged"):
        publish_test_query(sqlite, "export", "select 2 as id union all select 9", UNRESTRICTED)
    assert sqlite.rows("export") == [(1,)]


def test_december_31_partition_replaces_only_its_own_rows(sqlite):
    sqlite.run("create table days as select '2024-12-30' as day, 1 as n union all select '2024-12-31', 2")
    window = datetime(2024, 12, 31, tzinfo=UTC), datetime(2025, 1, 1, tzinfo=UTC)
    publish_test_query(
        sqlite, "days", "select '2024-12-31' as day, 3 as n", UNRESTRICTED, {"key": {"day": window}}
    )
    assert sqlite.rows("days") == [("2024-12-30", 1), ("2024-12-31", 3)]


@pytest.mark.parametrize(
    "statement",
    [
        "create table visits (id integer references EXPORT (id) on delete cascade)",
        "create trigger noted after delete on export begin select 1; end",
    ],
)
def test_table_with_trigger_or_incoming_foreign_key_is_refused(sqlite, statement):
    sqlite.run("create table export (id integer primary key)", statement)
    with pytest.raises(UnwritableError, match="trigger, or is referenced by a foreign key"):
        publish_test_query(sqlite, "export", "select 1 as id", UNRESTRICTED)


@pytest.mark.parametrize("dialect", parametrize_engines("postgresql"))
def test_unknown_driver_falls_back_to_standard_sql(dialect):
    known = create_warehouse(dialect)
    with known.connection() as real_connection:
        other = Warehouse("", UnknownConnection(real_connection), known.schema)
        for number in (1, 2):
            publish_test_query(other, "export", f"select {number} as id", UNRESTRICTED)
        assert known.rows("export") == [(2,)]
        known.run(
            "alter table {s}.export add unique (id)",
            "create table {s}.visits (id int references {s}.export (id))",
        )
        with pytest.raises(UnwritableError, match="trigger, or is referenced by a foreign key"):
            publish_test_query(other, "export", "select 3 as id", UNRESTRICTED)


def test_connection_without_rollback_is_refused():
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as real_connection:
        real_connection.execute("create table export as select 1 as id")
        real_connection.set_authorizer(
            lambda action, *_: sqlite3.SQLITE_IGNORE * (action == sqlite3.SQLITE_TRANSACTION)
        )
        with pytest.raises(UnwritableError, match="did not roll back"):
            publish_test_query(
                Warehouse("", real_connection, "main"), "export", "select 2 as id", UNRESTRICTED
            )
        assert real_connection.execute("select * from export").fetchall() == [(1,)]


@pytest.mark.parametrize("connection", [{"host": "db"}, 7])
def test_invalid_connection_error_reports_object_type(connection):
    with (
        pytest.raises(ConfigError, match=f"is an? {type(connection).__name__}"),
        connect_engine(connection, "the table"),
    ):
        pass
