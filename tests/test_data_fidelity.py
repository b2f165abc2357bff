"""Checks that allowed data passes through Comity unchanged, by comparing it with the same work done without Comity.

Each seed draws tables with awkward but ordinary values, a restriction, a writer, and some readers. The only differences
and refusals allowed are those in `tests/support/fidelity/conversions.py`. `COMITY_SEEDS` sets the number of seeds for
each store, and `COMITY_SEED` the first of them. To replay a failure and print what was compared, run:

    COMITY_SEED=7 COMITY_SEEDS=1 scripts/test tests/test_data_fidelity.py -n0 -s -k '[parquet]'

The tests of `comity export` use fixed columns instead, and compare the delivered file with the source's values.
"""

from __future__ import annotations

import itertools
import os
import traceback
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from random import Random

import dagster as dg
import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import comity
from comity.dagster_bridge import govern
from fidelity.conversions import CONVERSIONS, Effect
from fidelity.engines import compare_in_engine, load_table
from fidelity.export_values import LAYOUTS, read_delivered_file
from fidelity.exports import EXPORT_RESTRICTIONS, FORMATS, SOURCES, Exporter, run_export_site
from fidelity.frames import CLASSES, convert_from_arrow, convert_to_arrow
from fidelity.scenarios import STORES, Comparison, Scenario
from fidelity.stores import Transfer, run_site
from fidelity.tables import LEVELS, RESTRICTIONS, SHAPES, generate_table
from warehouse_clinic import CODE, open_step
from warehouses import FAKESNOW_WARNS, Warehouse

pytestmark = [
    FAKESNOW_WARNS,
    pytest.mark.filterwarnings(
        "ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning", "ignore::UserWarning:pyiceberg"
    ),
]
FIRST_SEED = int(os.environ.get("COMITY_SEED", "1"))
SEEDS = 4
THOROUGH_SEEDS = 200
QUICK_STORES = ("duckdb", "save")


def list_seeds(store: str, *, thorough: bool) -> range:
    count = int(os.environ.get("COMITY_SEEDS", THOROUGH_SEEDS if thorough else SEEDS))
    # Spark takes several seconds for each seed.
    return range(FIRST_SEED, FIRST_SEED + (max(1, count // SEEDS) if store == "spark" else count))


def mark_store(store: str):
    marks = [] if store in QUICK_STORES else [pytest.mark.slow]
    if store in ("postgresql", "snowflake", "spark"):
        marks.append(pytest.mark.xdist_group(store))
    return pytest.param(store, marks=marks)


@pytest.fixture(scope="module")
def get_site():
    """Return a function that starts each kind of site when it is first needed."""
    with ExitStack() as stack:
        yield cache(
            lambda kind: stack.enter_context(
                run_site(is_sealed=kind == "sealed", has_partner=kind == "partner")
            )
        )


@pytest.mark.parametrize("store", map(mark_store, STORES))
def test_allowed_data_is_unchanged(get_site, tmp_path, thorough, store):
    comparison = Comparison(get_site(STORES[store].site), tmp_path)
    problems = []
    for seed in list_seeds(store, thorough=thorough):
        scenario = Scenario.draw(store, seed)
        try:
            problems += [f"{scenario}: {problem}" for problem in comparison.find_differences(scenario)]
        except Exception as exc:  # noqa: BLE001  # reported with its scenario
            frame = traceback.extract_tb(exc.__traceback__)[-1]
            problems.append(
                f"{scenario}: {type(exc).__name__} at {frame.filename}:{frame.lineno}: {exc!s:.600}"
            )
    print(store, dict(comparison.counts))  # noqa: T201  # shown with -s, or with a failure
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)
    assert comparison.counts["values"] or "COMITY_SEED" in os.environ


def test_default_seeds_cover_every_restriction_writer_reader_and_shape():
    scenarios = [Scenario.draw(store, seed) for store in STORES for seed in range(1, SEEDS + 1)]
    with_rows = [scenario for scenario in scenarios if "full" in scenario.shapes]
    assert {scenario.restriction for scenario in with_rows} == set(RESTRICTIONS)
    assert {scenario.writer for scenario in with_rows} == {*CLASSES, "file", "query"}
    assert {reader for scenario in with_rows for reader in scenario.readers} == {*CLASSES, "agent"}
    assert {shape for scenario in with_rows for shape in scenario.shapes} == set(SHAPES)
    assert len({(len(scenario.shapes) > 1, scenario.is_large) for scenario in with_rows}) == 4


def test_manual_lists_every_conversion():
    manual = (Path(__file__).parents[1] / "docs/stores-reference.md").read_text()
    assert {conversion.name for conversion in CONVERSIONS if f"| {conversion.name} |" not in manual} == set()


@pytest.mark.parametrize(("first_day", "is_ordered"), [(["high", "high"], False), (["high", "medium"], True)])
def test_dagster_run_gets_the_order_of_an_export_or_a_warning(get_site, tmp_path, first_day, is_ordered):
    days = {"day1": first_day, "day2": ["low", "medium"]}
    tables = {day: pa.table({"level": pd.Categorical(days[day], LEVELS, ordered=True)}) for day in days}
    transfer = Transfer(get_site("plain"), tmp_path, "keep", "pandas", tables)
    STORES["dagster_files"].write(transfer)
    with STORES["dagster_files"].read(transfer, "pandas", ()) as frame:
        assert frame.level.cat.ordered == is_ordered
        assert not is_ordered or list(frame.level.cat.categories) == LEVELS[:3]
    assert any("'level'" in text and "order" in text for text in transfer.warnings) != is_ordered


@pytest.mark.slow
@pytest.mark.xdist_group("dbt")
def test_allowed_data_is_unchanged_in_dbt_models(get_site, tmp_path, monkeypatch):
    # dbt isn't installed for the quick tests.
    import dbt_locations

    table = generate_table(Random(FIRST_SEED), "full", 0).drop_columns(["record"])
    path = tmp_path / "study.duckdb"
    with duckdb.connect(path) as connection:
        load_table(Warehouse("duckdb", connection.cursor, "main"), "given", table)
    model = "{{{{ config(schema='{}', materialized='table') }}}} select * from main.given"
    files = {f"models/by_{name}.sql": model.format(name) for name in RESTRICTIONS}
    dbt_locations.use_forked_dbt(monkeypatch)
    project = dbt_locations.build_dbt_definitions(dbt_locations.write_project(tmp_path, files))
    project = govern(project, home=get_site("plain").node.home, code_root=CODE, purpose="study")
    assert dg.materialize(project.assets, resources=project.resources).success

    with duckdb.connect(path) as connection:
        warehouse = Warehouse("duckdb", connection.cursor, "main")
        for name, restriction in RESTRICTIONS.items():
            warehouse.run(f"create view by_{name} as select * from main_{name}.by_{name}")
            ids = restriction.list_allowed_rows(table)
            enums = Scenario(FIRST_SEED, "duckdb_engine", name, "query", (), (), is_large=False).list_columns(
                Effect.WARNED
            )
            differences = list(compare_in_engine(warehouse, "given", f"by_{name}", name, ids, enums))
            assert not differences, f"seed {FIRST_SEED}, {name}"


@pytest.fixture(scope="module")
def export_node():
    with run_export_site() as node:
        yield node


@pytest.fixture
def exporter(export_node, tmp_path):
    return Exporter(export_node, tmp_path)


def mark_source(source: str):
    return pytest.param(source, marks=[pytest.mark.xdist_group(source)] * (source == "postgresql"))


def require_no_problems(problems) -> None:
    if text := "\n".join(problems):
        pytest.fail(text, pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("source", map(mark_source, SOURCES))
def test_export_command_delivers_allowed_data_unchanged(exporter, thorough, source):
    formats = [*FORMATS, *LAYOUTS]
    cases = list(itertools.product(EXPORT_RESTRICTIONS, formats))
    if not thorough:
        # Each format is tried without restrictions, and the sources take turns through the other cases.
        cases = cases[: len(formats)] + cases[len(formats) + SOURCES.index(source) :: len(SOURCES)]
    problems = []
    for restriction, file_format in cases:
        problems += exporter.find_differences(source, file_format, restriction)
    require_no_problems(problems)
    assert exporter.counts["values"]


@pytest.mark.slow
@pytest.mark.parametrize("file_format", ["parquet", "csv"])
@pytest.mark.parametrize("source", [mark_source(source) for source in SOURCES if source != "csv"])
def test_export_command_refuses_a_column_instead_of_changing_it(exporter, source, file_format):
    require_no_problems(exporter.find_silent_changes(source, file_format))
    assert exporter.counts.total()


@pytest.mark.slow
@pytest.mark.parametrize("store", ["parquet", "csv", "duckdb"])
def test_export_command_delivers_a_recorded_table_with_its_pandas_index(exporter, tmp_path, store):
    # These columns are converted or refused by a store, or by an export to CSV.
    converted = ["record", "levels", "numbers", "vector", "raw", "rank", "wait"]
    table = generate_table(Random(FIRST_SEED), "full", 0).drop_columns(converted)
    frame = convert_from_arrow(table, "pandas").iloc[::-1]
    location = tmp_path / "tables.duckdb" if store == "duckdb" else comity.Files(tmp_path, format=store)
    with open_step(exporter.node, outputs=[f"stored/{store}_table"], store=location) as step:
        step.write(f"stored/{store}_table", frame.set_index(["id", "secret"]))
    path = tmp_path / f"stored/{store}_table.{store}"
    options = (
        ["--from", location, "--table", "stored.duckdb_table"] if store == "duckdb" else ["--from", path]
    )
    expected = read_delivered_file(path) if store == "csv" else convert_to_arrow(frame)
    require_no_problems(exporter.compare_export(options, expected))


@pytest.mark.slow
@pytest.mark.parametrize(
    "index",
    [
        pytest.param(pd.Index([5, 3], name="id"), id="named"),
        pytest.param(pd.RangeIndex(10, 12, name="id"), id="named-range"),
        pytest.param(pd.MultiIndex.from_arrays([["b", "a"], [2, 1]], names=["ward", "id"]), id="levels"),
        pytest.param(pd.Index([7, 3]), id="row-numbers"),
    ],
)
def test_export_command_delivers_the_index_of_a_file_that_pandas_wrote(exporter, tmp_path, index):
    frame = pd.DataFrame({"words": ["a", "b"]}, index=index)
    frame.to_parquet(tmp_path / "given.parquet")
    levels = [name for name in index.names if name]
    expected = convert_to_arrow(frame.reset_index()[["words", *levels]])
    # pandas stores a range only in the file's metadata, so the command may refuse it instead.
    refusable_levels = levels if isinstance(index, pd.RangeIndex) else []
    require_no_problems(
        exporter.compare_export(["--from", tmp_path / "given.parquet"], expected, refusable_levels)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "columns",
    [
        pytest.param({"words": pa.array([], pa.string()), "day": pa.array([], pa.date32())}, id="no-rows"),
        pytest.param({"words": ["a", None, None], "id": [1, None, None]}, id="rows-of-nulls"),
        pytest.param({"words": ["a", None, "", "NA", " "]}, id="one-column"),
        pytest.param({"id": range(70_000, 0, -1), "special": [None, 0.1] * 35_000}, id="many-batches"),
    ],
)
def test_export_command_delivers_a_table_of_any_shape(exporter, tmp_path, columns):
    pq.write_table(pa.table(columns), tmp_path / "given.parquet", row_group_size=9_999)
    require_no_problems(exporter.compare_export(["--from", tmp_path / "given.parquet"], pa.table(columns)))
