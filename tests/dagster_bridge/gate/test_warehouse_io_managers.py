"""Tests writes through stand-ins for Dagster's Snowflake and BigQuery IO managers, on DuckDB and fakesnow."""

from contextlib import nullcontext

import dagster as dg
import duckdb
import polars as pl
import pytest
from dagster._core.storage.db_io_manager import DbIOManager, DbTypeHandler
from dagster_duckdb.io_manager import DuckDbClient

from dagster_runs import get_step_failure, materialize
from fake_node import decide_execute, make_restrict_decider
from warehouses import FAKESNOW_WARNS


class Client(DuckDbClient):
    def __init__(self, connection, write_mode=""):
        self.connection = connection
        self.write_mode = write_mode

    def connect(self, context, table_slice):
        return nullcontext(self.connection)

    def ensure_schema_exists(self, context, table_slice, connection):
        pass

    def delete_table_slice(self, context, table_slice, connection):
        run_sql(connection, "delete from main.people")


class Handler(DbTypeHandler):
    """Stores a Polars DataFrame by running `statements`, which can refer to it as `obj`."""

    supported_types = (pl.DataFrame,)

    def __init__(self, *statements):
        self.statements = statements

    def handle_output(self, context, table_slice, obj, connection):
        self.schema = obj.schema
        if hasattr(connection, "register"):
            connection.register("obj", obj)
        for statement in self.statements:
            run_sql(connection, statement)

    def load_input(self, context, table_slice, connection):
        return connection.sql("from people").pl()


def run_sql(connection, sql):
    return (connection if hasattr(connection, "execute") else connection.cursor()).execute(sql).fetchall()


def write_people(node, client, handler, columns, partition=None):
    asset = dg.asset(
        name="people",
        partitions_def=partition and dg.StaticPartitionsDefinition([partition]),
        metadata={"partition_expr": "days"},
    )(lambda: pl.DataFrame(columns))
    manager = DbIOManager(type_handlers=[handler], db_client=client, database="clinic", schema="main")
    resource = dg.IOManagerDefinition(lambda _: manager).configured({"write_mode": client.write_mode})
    return materialize(node, asset, partition=partition, resources={"io_manager": resource})


@pytest.fixture
def connection():
    with duckdb.connect() as connection:
        connection.execute("create table people as select 'Ada' as SECRET, 1 as DAYS")
        yield connection


@pytest.mark.parametrize(
    ("secret", "expected"),
    [
        (pl.Series([7], dtype=pl.Int32), pl.Int32),
        (pl.Series(["Ada"], dtype=pl.Enum(["Ada"])), pl.String),
        (pl.Series([[{"Ada": 1}]]), pl.List(pl.String)),
    ],
)
def test_withheld_polars_column_has_a_type_that_reveals_no_values(node, connection, secret, expected):
    node.default_decision, handler = make_restrict_decider(["days"]), Handler("insert into people from obj")
    assert write_people(node, Client(connection), handler, {"days": [2], "secret": secret}).success
    assert handler.schema == {"SECRET": expected, "DAYS": pl.Int64}
    assert run_sql(connection, "from people") == [(None, 2)]


@pytest.mark.parametrize(
    ("method", "package", "mode", "partition", "is_recreated"),
    [
        (Handler.handle_output, "dagster_snowflake_polars", "", None, True),
        (Handler.handle_output, "dagster_snowflake_polars", "", "2", False),
        (Client.delete_table_slice, "dagster_gcp", "replace", None, True),
        (Client.delete_table_slice, "dagster_gcp", "truncate", None, False),
        (Client.delete_table_slice, "project", "replace", None, False),
    ],
)
def test_columns_can_change_only_if_io_manager_recreates_table(
    node, connection, monkeypatch, method, package, mode, partition, is_recreated
):
    monkeypatch.setattr(method, "__module__", f"{package}.io_manager")
    node.default_decision = make_restrict_decider(["days", "ward"])
    handler = Handler("create or replace table people as from obj")
    columns = {"secret": ["Bob"], "days": [2], "ward": [3]}
    result = write_people(node, Client(connection, mode), handler, columns, partition)
    assert result.success if is_recreated else "adds 'ward'" in get_step_failure(result, "people")[0]
    assert run_sql(connection, "from people") == [(2, 3) if is_recreated else ("Ada", 1)]


@pytest.mark.parametrize(("statement", "is_kept"), [("create table staged (n int)", True), ("commit", False)])
def test_failed_write_reports_unchanged_rows_only_after_rollback(node, connection, capfd, statement, is_kept):
    node.default_decision, handler = decide_execute, Handler(statement, "from missing")
    assert not write_people(node, Client(connection), handler, {"secret": ["Bob"], "days": [2]}).success
    assert bool(run_sql(connection, "from people")) is is_kept
    assert ("rows are unchanged" in capfd.readouterr().err) is is_kept


@pytest.mark.slow
@FAKESNOW_WARNS
def test_failed_snowflake_write_warns_that_rows_may_be_lost(node, capfd):
    from fakesnow.instance import FakeSnow

    account = FakeSnow()
    with account.duck_conn:
        connection = account.connect(database="clinic", schema="main", autocommit=False)
        run_sql(connection, "create table people as select 1 as days")
        node.default_decision, handler = (
            decide_execute,
            Handler("create stage upload", "select * from missing"),
        )
        assert not write_people(node, Client(connection), handler, {"days": [2]}).success
        assert not run_sql(connection, "select * from people")
    log = capfd.readouterr().err
    assert "rows may be lost" in log
    assert "rows are unchanged" not in log
