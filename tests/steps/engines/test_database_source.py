"""Tests that a database source notices writes when its engine has no snapshots, as in Snowflake."""

from contextlib import closing

import duckdb
import pytest

from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.database_source import DatabaseSource, UnverifiedRowsError
from comity.steps.engines.table import Table


class EngineWithoutSnapshots(DuckDBEngine):
    has_snapshots = False


@pytest.mark.parametrize("change", ["update t set id = 2", "insert into t values ('south', 2)"])
def test_write_during_a_read_fails_the_read(change):
    with closing(duckdb.connect()) as connection, closing(connection.cursor()) as writer:
        writer.execute("create table t as select 'north' as region, 1 as id")
        target = ConnectedTable(EngineWithoutSnapshots(connection), ("t",), Table("t", connection))
        source = DatabaseSource(target, lambda: False)
        assert source.find_partition("north", "", lambda _: True, "region").column == "region"
        assert source.open_reader().read_all().to_pylist() == [{"region": "north", "id": 1}]

        reader = source.open_reader()
        writer.execute(change)

        with pytest.raises(UnverifiedRowsError):
            reader.read_all()
