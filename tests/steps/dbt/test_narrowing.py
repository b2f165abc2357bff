"""Obligations in SQL remove the same rows as obligations on tables in memory."""

from __future__ import annotations

import duckdb
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from comity.node.client import PermittedOutput, TermForm
from comity.steps.dbt.narrowing import within_obligations
from comity.steps.permits.obligations import MIN_COUNT, MIN_GROUP_ROWS, Obliged
from comity.steps.permits.restriction import restricted

NUMBERS = st.one_of(st.none(), st.sampled_from([0.0, 1.0, 2.0, 3.0, float("nan"), float("inf")]))
ROWS = st.lists(st.tuples(st.sampled_from(["a", "b", "nan", None]), NUMBERS), max_size=12)
OBLIGED = st.lists(
    st.one_of(
        st.builds(Obliged, st.just(MIN_COUNT), st.just("number"), st.integers(1, 3)),
        st.builds(Obliged, st.just(MIN_GROUP_ROWS), st.sampled_from(["group", "number"]), st.integers(1, 4)),
    ),
    max_size=3,
)


@given(ROWS, OBLIGED)
@example([(None, 1.0), (None, 1.0)], [Obliged(MIN_GROUP_ROWS, "group", 2)])
# Without the row "b", the number 1 stands in one row only. Without that row, the group "a" has one row left.
@example(
    [("a", 1.0), ("a", 2.0), ("b", 1.0), ("c", 2.0), ("c", 2.0)],
    [Obliged(MIN_GROUP_ROWS, "group", 2), Obliged(MIN_GROUP_ROWS, "number", 2)],
)
@pytest.mark.slow
def test_sql_keeps_the_rows_that_stay_in_memory(
    rows: list[tuple[str, float]], obliged: list[Obliged]
) -> None:
    groups, numbers = [group for group, _ in rows], [number for _, number in rows]
    table = pa.table(
        {
            "row": list(range(len(rows))),
            "group": pa.array(groups, pa.string()),
            "number": pa.array(numbers, pa.float64()),
        }
    )
    terms = [
        TermForm(
            each.code, {"column": each.column, "least" if each.code == MIN_COUNT else "rows": each.least}
        )
        for each in obliged
    ]
    expected = restricted(
        table, PermittedOutput("a/b", "", "restrict", table.column_names, True, terms)
    ).table
    with duckdb.connect() as connection:
        connection.register("given_rows", table)
        types = {"row": "BIGINT", "group": "VARCHAR", "number": "DOUBLE"}
        sql = within_obligations("given_rows", types, sorted(set(obliged)), lambda name: f'"{name}"')
        found = connection.sql(f"select row from ({sql}) order by row").fetchall()
    assert [row for (row,) in found] == expected.column("row").to_pylist()
