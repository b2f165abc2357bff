"""Tests exports of empty data frames with no columns or inferred types, and the review's proposals for them."""

from __future__ import annotations

import dagster as dg
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager
from comity.node.coalition.column_proposals import propose_column_decisions
from comity.node.coalition.entry_settings import PERSONAL_RULE
from comity.steps.tables.column_shapes import compute_column_shapes
from dagster_runs import get_step_failure
from study_coalitions import build_policy_toml
from warehouse_clinic import materialize_governed, open_step, run_warehouse_clinic

pytestmark = pytest.mark.xdist_group("empty_exports")
ROWS = pd.DataFrame(
    [{"days": 3, "ward": "A", "email": "ada@mail.example", "born": "1980-02-03", "refused": False}] * 2
)
EMPTY = {
    "no_columns": pd.DataFrame([]),
    "floats": pd.DataFrame({name: [] for name in ROWS}),
    "objects": pd.DataFrame(columns=ROWS.columns),
    "filtered": ROWS[ROWS.refused],
    "polars": pl.DataFrame([]),
    "arrow": pa.Table.from_pylist([]),
}
ENTRY = """outgoing
keep = ["ward", "days"]
mask = { email = "hidden" }
generalize = { born = "month" }
without_flagged = ["refused"]
min_group = { by = ["ward"], size = 2 }
"""


class JsonFile(dg.IOManager):
    def __init__(self, folder):
        self.path = folder / "export.json"

    def handle_output(self, context, obj):
        obj.to_json(self.path, orient="records")

    def load_input(self, context):
        return pd.read_json(self.path)


MANAGERS = {
    "json": JsonFile,
    "pickle": lambda folder: dg.FilesystemIOManager(base_dir=str(folder)),
    "csv": lambda folder: GovernedFilesIOManager(base=str(folder), format="csv"),
    "duckdb": lambda folder: GovernedDuckDBIOManager(database=str(folder / "db.duckdb")),
    "project_duckdb": lambda folder: DuckDBPandasIOManager(database=str(folder / "db.duckdb")),
}


@pytest.fixture(scope="module")
def node():
    entries = {"*/out/**": ENTRY, "*/unlisted": "outgoing", "*/**": "internal"}
    with run_warehouse_clinic(f'closed = ["outgoing"]\n{build_policy_toml(entries)}', PERSONAL_RULE) as north:
        yield north


def write(node, name, table):
    with open_step(node, outputs=[name], store=node.home / "data") as block:
        block.write(name, table)


@pytest.mark.parametrize("shape", EMPTY)
def test_script_stores_an_empty_export(node, shape):
    write(node, f"out/{shape}", EMPTY[shape])
    with open_step(node, inputs=[f"out/{shape}"], outputs=["count"], store=node.home / "data") as block:
        stored = block.read(f"out/{shape}")
        block.write("count", pd.DataFrame({"n": [len(stored)]}))
    assert len(stored) == node.get_latest_version(f"out/{shape}")["rows"] == 0
    assert set(stored) <= {"days", "ward", "email", "born"}


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["no_columns", "floats"])
@pytest.mark.parametrize("manager", MANAGERS)
def test_empty_run_between_full_runs_succeeds(node, manager, shape, tmp_path):
    tables = [ROWS, EMPTY[shape], ROWS]

    @dg.asset(key=["out", f"{manager}_{shape}"])
    def export() -> pd.DataFrame:
        return tables.pop()

    for rows in (2, 0, 2):
        result = materialize_governed(node, [export], resources={"io_manager": MANAGERS[manager](tmp_path)})
        assert result.success, get_step_failure(result, export.op.name)[0]
        assert node.get_latest_version(f"out/{manager}_{shape}")["rows"] == rows


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["no_columns", "objects", "floats"])
@pytest.mark.parametrize("order", ["012", "102"])
def test_empty_partition_shares_a_table_with_full_ones(node, shape, order, tmp_path):
    @dg.asset(key=["out", f"{shape}_{order}"], partitions_def=dg.StaticPartitionsDefinition(list(order)))
    def export(context) -> pd.DataFrame:
        return EMPTY[shape] if context.partition_key == "0" else ROWS

    for partition in order:
        result = materialize_governed(
            node, [export], partition=partition, resources={"io_manager": MANAGERS["duckdb"](tmp_path)}
        )
        assert result.success, get_step_failure(result, export.op.name)[0]


def test_empty_export_still_needs_an_allowlist(node):
    with pytest.raises(comity.WriteRefused, match="has no allowlist"):
        write(node, "unlisted", EMPTY["no_columns"])


def test_review_leaves_columns_without_values_undecided():
    table = pd.DataFrame({"a": [], "b": pd.array([], "int64"), "c": pd.to_datetime([])})
    assert {
        proposal.decision
        for proposal in propose_column_decisions("out", compute_column_shapes(table), []).values()
    } == {"undecided"}
