"""Tests for false positives in contact and copy detection on the TPC-H and jaffle-shop datasets.

No column may be mistaken for contact details, or for a copy after joins and aggregations in pandas. Every customer and
supplier column is treated as classified.

Set `COMITY_PUBLIC_TABLES` to a directory that contains `tpch/` (from `tpchgen-cli parquet -s 0.01`), `jaffle/` (from
`jafgen 1`), and `classic/` (the seeds of dbt-labs/jaffle_shop_duckdb).
"""

import os
from decimal import Decimal
from pathlib import Path

import duckdb
import pandas as pd
import pytest

from comity.steps.enforcement.copy_matching import LoadedColumns, find_copied_columns
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.tables.column_values import iter_in_memory_columns
from comity.steps.tables.contact_values import PiiScanner

FOLDER = os.environ.get("COMITY_PUBLIC_TABLES", "")
pytestmark = pytest.mark.skipif(not FOLDER, reason="COMITY_PUBLIC_TABLES names no folder")
CLASSED = ("customer.", "supplier.", "customers.")
JOINS = {
    "tpch": (
        "lineitem.l_orderkey=orders.o_orderkey orders.o_custkey=customer.c_custkey lineitem.l_partkey=part.p_partkey"
        " lineitem.l_suppkey=supplier.s_suppkey customer.c_nationkey=nation.n_nationkey"
        " nation.n_regionkey=region.r_regionkey"
    ),
    "jaffle": "items.order_id=orders.id orders.customer=customers.id items.sku=products.sku orders.store_id=stores.id",
    "classic": "payments.order_id=orders.id orders.user_id=customers.id",
}
NAMES = {"tpch": "customer.c_name", "jaffle": "customers.name", "classic": "customers.first_name"}


def generate_results(joined_table):
    """The joined table, a part of it, and its totals by each column that has groups."""
    yield joined_table
    yield joined_table.sample(50, random_state=1)
    numbers = joined_table.select_dtypes("number")
    for key in joined_table.columns[joined_table.nunique() <= 2_000]:
        groups = numbers.groupby(joined_table[key])
        plain = [name for name in numbers if not name.startswith(CLASSED)]
        totals = [
            groups[plain].agg(aggregation).add_prefix(f"{aggregation} ")
            for aggregation in ("sum", "mean", "max", "nunique")
        ]
        yield (
            pd.concat(totals, axis=1)
            .assign(rows=groups.size(), rank=range(1, groups.ngroups + 1))
            .reset_index()
        )


@pytest.mark.parametrize("name", JOINS)
def test_copy_detection_has_no_false_positives(name):
    tables = {}
    loaded = LoadedColumns()
    for file in sorted(Path(FOLDER, name).iterdir()):
        table = pd.read_csv(file) if file.suffix == ".csv" else pd.read_parquet(file)
        table = table.astype({column: float for column in table if isinstance(table[column][0], Decimal)})
        stem = file.stem.removeprefix("raw_")
        tables[stem] = table.add_prefix(f"{stem}.")
        loaded.add_table(
            stem, iter_in_memory_columns(tables[stem]), lambda column: column.startswith(CLASSED)
        )
    joined_table = tables[JOINS[name].partition(".")[0]]
    for left, right in (join.split("=") for join in JOINS[name].split()):
        joined_table = joined_table.merge(tables[right.partition(".")[0]], left_on=left, right_on=right)
    columns = list(loaded.columns.values())
    sources = [column for column in columns if column.name.startswith(CLASSED)]
    copies = {
        (match.column, match.source.name)
        for result in generate_results(joined_table)
        for match in find_copied_columns(iter_in_memory_columns(result), columns, lambda _: sources)
        if match.extent != "doubtful"
    }
    assert (NAMES[name], NAMES[name]) in copies
    assert not {(column, source) for column, source in copies if column != source}


@pytest.mark.parametrize("name", JOINS)
def test_contact_scan_has_no_false_positives(name):
    """Numbers and times are searched as texts too, as a step may cast them."""
    with duckdb.connect() as connection:
        for file in sorted(Path(FOLDER, name).iterdir()):
            texts = connection.sql(query := f"select columns(*)::text from '{file}'")
            assert scan_rows_for_pii(DuckDBEngine(connection), f"({query})", texts.columns) == {}
            for column in iter_in_memory_columns(texts.df()):
                (search := PiiScanner()).add(column.read())
                assert search.count_findings() == {}, column.name
