"""Tests nanosecond timestamps, long table names, and the errors that the sandbox reports for an agent's SQL."""

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.steps.agent_queries.sandbox import Sandbox, _run_job_catching_errors

pytestmark = pytest.mark.slow
needs_duckdb_2 = pytest.mark.skipif(duckdb.__version__.startswith("1."), reason="needs DuckDB 2.0")


@pytest.fixture
def query_runner(tmp_path):
    columns = {
        "micro": pa.array([3], pa.timestamp("us", "UTC")),
        "whole": pa.array([1_000], pa.timestamp("ns")),
        "zoned": pa.array([2_000], pa.timestamp("ns", "UTC")),
        "exact": pa.array([1_001], pa.timestamp("ns")),
    }
    pq.write_table(pa.table(columns), tmp_path / "t.parquet")
    sandbox = Sandbox(tmp_path, 200, 1)

    def run_query(sql, parts=("t",)):
        job = {"sql": sql, "views": [[list(parts), [str(tmp_path / "t.parquet")]]], "rows": 5}
        return _run_job_catching_errors(sandbox, job, str(tmp_path))

    return run_query


@needs_duckdb_2
def test_nanosecond_timestamps_can_be_subtracted_without_changing_values(query_runner):
    sql = "SELECT epoch_us(micro - whole), epoch_us(micro - zoned), epoch_ns(exact) FROM t"

    assert query_runner(sql)["rows"] == [[2, 1, 1_001]]
    assert query_runner("SELECT whole FROM t")["columns"] == [("whole", "TIMESTAMP_NS")]
    assert "epoch_ns" in query_runner("SELECT micro - exact FROM t")["message"]


def test_only_errors_about_a_missing_column_are_marked(query_runner):
    for select in ("x", "x.y", "t.x", "* EXCLUDE (x)", "COLUMNS('zz')"):
        assert query_runner(f"SELECT {select} FROM t")["lacks_column"], select
    for select in ("micro + micro", "'a'::INT", "nothing()"):
        assert not query_runner(f"SELECT {select} FROM t")["lacks_column"], select


def test_explain_points_to_the_tool(query_runner):
    assert "`explain`" in query_runner("/* é */ Explain ANALYZE FROM t")["message"]
    assert "`explain`" not in query_runner("DROP TABLE explain")["message"]


def test_functions_that_return_file_paths_are_refused(query_runner):
    for call in (
        "system.main.CURRENT_SETTING('allowed_paths')",
        "json_serialize_plan('FROM t')",
        "pg_get_viewdef(1)",
    ):
        assert query_runner(f"SELECT {call}")["code"] == "not_a_query"


@needs_duckdb_2
def test_a_name_can_have_four_parts(query_runner, tmp_path):
    assert Sandbox(tmp_path, 200, 1).run_job("FROM a.b.c.d")["names"] == [["a", "b", "c", "d"]]
    assert query_runner("SELECT count(*) FROM a.b.c.d", "abcd")["rows"] == [[1]]
