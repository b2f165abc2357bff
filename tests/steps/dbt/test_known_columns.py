"""Tests how the inputs of dbt models are described, including when a warehouse can't describe them together."""

import threading
from concurrent.futures import ThreadPoolExecutor

import duckdb
import pytest

from comity.libraries.sql_tracing.columns import TABLE_SEPARATOR
from comity.steps.dbt.adapters import RemoteEngine
from comity.steps.dbt.known_columns import KnownColumns
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine

QUERY = "select a.id, b.* from a, b"
LINEAGE = [
    (name, {f"{table}{TABLE_SEPARATOR}{name}"})
    for table, name in (("a", "id"), ("b", "email"), ("b", "ward"))
]


class SlowWarehouse(RemoteEngine, GenericDbApiEngine):
    """DuckDB, where the first statement briefly waits for a competing one. `template` is applied to each statement."""

    parser = "duckdb"

    def __init__(self, database, template="{}"):
        super().__init__(database)
        self.template = template
        self.statements = []
        self.has_second_statement = threading.Event()

    def _fetch_column_names(self, query):
        self.statements.append(query)
        if len(self.statements) > 1:
            self.has_second_statement.set()
        self.has_second_statement.wait(0.1)
        with self.connection.cursor() as cursor:
            return [name for name, *_ in cursor.execute(self.template.format(query)).description]

    def _fetch_column_types(self, rows):
        return dict.fromkeys(self._fetch_column_names(f"select * from {rows}"), "")


@pytest.fixture
def database():
    with duckdb.connect() as connection:
        yield connection.execute(
            "create table a (id int, email text); create table b (email text, ward text)"
        )


def test_threads_share_one_statement(database):
    engine = SlowWarehouse(database)
    known = KnownColumns()
    with ThreadPoolExecutor() as pool:
        traces = list(pool.map(lambda _: known.trace_query(engine, QUERY).columns, range(4)))
    assert (traces, len(engine.statements)) == ([LINEAGE] * 4, 1)


@pytest.mark.parametrize(
    "template", ["select * from ({})", "{} where email is null"], ids=["renamed", "rejected"]
)
def test_tables_are_described_separately_if_duplicate_names_are_unsupported(database, template):
    engine = SlowWarehouse(database, template)
    assert KnownColumns().trace_query(engine, QUERY).columns == LINEAGE
    assert len(engine.statements) == 3


def test_lineage_is_incomplete_if_a_table_cannot_be_described(database):
    assert not KnownColumns().trace_query(SlowWarehouse(database), "select * from a, missing").complete
