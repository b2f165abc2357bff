"""Tests functions that write data directly or return no table: a record claims only what Comity has inspected."""

from collections import namedtuple
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from types import NoneType
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.dagster_bridge.introspection.return_types import AssetProducer
from comity.steps.tables.table_inspection import find_column_names
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

PEOPLE = pd.DataFrame({"name": ["Ada"], "days": [3]})


def decide_with_listed_column(request: Any) -> Any:
    """A policy lists the column `days`, and withholds nothing."""
    response = decide_execute(request)
    return replace(response, outputs=[replace(output, columns=["days"]) for output in response.outputs])


def same(value: Any) -> Any:
    return value


def annotated() -> dg.MaterializeResult:
    return same(dg.MaterializeResult())


def annotated_generator() -> Iterator[dg.MaterializeResult]:
    yield from same([])


def annotated_with_value() -> dg.MaterializeResult:
    return dg.MaterializeResult(value=PEOPLE)


def by_name():
    result = dg.MaterializeResult(metadata={"rows": 1})
    return result  # noqa: RET504  # the form under test


async def yielded():
    yield dg.AssetObservation("other")
    yield dg.MaterializeResult(asset_key="other", value=PEOPLE)
    yield dg.Output(None)


def without_return():
    def inner():
        return PEOPLE

    inner()


def by_pipes(pipes: dg.PipesSubprocessClient):
    return pipes.run(command=["true"], context=same(None)).get_materialize_result()


def as_rows():
    return [{"days": index} for index in range(2)]


def rebound():
    table = []
    table = pd.DataFrame(table)
    return table  # noqa: RET504  # the form under test


def sometimes():
    if PEOPLE.empty:
        return None
    return PEOPLE


def optional() -> pd.DataFrame | None:
    return PEOPLE


def test_return_type_is_inferred_from_annotation_or_source_only_when_certain() -> None:
    expected = {
        NoneType: [annotated, annotated_generator, by_name, yielded, without_return, by_pipes],
        list: [as_rows],
        object: [annotated_with_value, rebound, sometimes, optional],
    }
    for kind, functions in expected.items():
        for function in functions:
            asset = dg.asset(function)
            assert AssetProducer(asset.key, asset.op, asset.op.output_defs[0]).infer_value_type() is kind, (
                function.__name__
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    "decide", [make_restrict_decider(["days"]), decide_with_listed_column], ids=["restricted", "listed"]
)
def test_function_returning_no_value_is_refused_before_or_after_running(
    node: FakeNode, tmp_path: Path, decide: Any
) -> None:
    executed_assets: list[str] = []

    @dg.asset
    def known():
        executed_assets.append("known")
        return dg.MaterializeResult()

    @dg.op
    def first():
        executed_assets.append("first")
        return 1

    @dg.op
    def last(number) -> None:
        executed_assets.append("last")

    @dg.graph_asset
    def graph():
        return last(first())

    @dg.asset
    def hidden():
        executed_assets.append("hidden")
        return same(dg.MaterializeResult())

    @dg.asset(io_manager_key="files")
    def path():
        return same(tmp_path / "written.csv")

    node.default_decision = decide
    resources = {"files": GovernedFilesIOManager(base=str(tmp_path))}
    result = materialize(node, known, graph, hidden, path, resources=resources)
    assert (executed_assets, node.materializations, get_materialization_metadata(result)) == (
        ["hidden"],
        [],
        {},
    )
    for step in ("known", "graph.first"):
        text, metadata = get_step_failure(result, step)
        assert "The step was not started" in text
        assert metadata["comity/causes"][0]["code"] == "restriction_not_enforceable"
    assert "The function has already run" in get_step_failure(result, "hidden")[0]
    assert f"check for that data in {tmp_path / 'written.csv'}" in get_step_failure(result, "path")[0]


@dataclass
class Person:
    name: str
    days: int


def test_columns_are_inferred_from_rows_with_named_fields() -> None:
    row = namedtuple("Row", ["name", "days"])  # noqa: PYI024  # as projects write it
    rows = [{"name": "Ada"}, {"days": 3}]
    for value in (rows, [Person("Ada", 3)], [row("Ada", 3)], PEOPLE.to_dict("list"), {"a": PEOPLE}, [PEOPLE]):
        assert find_column_names(value) == ["name", "days"]
    assert find_column_names(PEOPLE.set_index("name")) == ["name", "days"]
    for value in ([("Ada", 3)], {"Ada": 3}, "name,days", Person("Ada", 3), [rows]):
        assert find_column_names(value) is None


def test_column_allowlist_is_enforced_for_every_value_type(node: FakeNode, tmp_path: Path) -> None:
    values = {
        "rows": PEOPLE.to_dict("records"),
        "lists": PEOPLE.to_dict("list"),
        "indexed": PEOPLE.set_index("name"),
        "objects": [Person("Ada", 3)],
        "tuples": [("Ada", 3)],
    }

    def build_returning_asset(name: str) -> dg.AssetsDefinition:
        return dg.asset(name=name)(lambda: dg.Output(values[name], metadata={"first": "Ada"}))

    node.default_decision = decide_with_listed_column
    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path))}
    result = materialize(node, *map(build_returning_asset, values), resources=resources)
    materializations = get_materialization_metadata(result)
    assert {name: metadata["comity/columns_withheld"] for name, metadata in materializations.items()} == {
        name: ["name"] for name in ("rows", "lists", "indexed")
    }
    assert [materialization.columns for materialization in node.materializations] == [["days"]] * 3
    assert "Ada" not in str(materializations)
    assert not [file for file in tmp_path.iterdir() if b"Ada" in file.read_bytes()]
    assert "does not allow ('name')" in get_step_failure(result, "objects")[0]
    assert "cannot inspect the asset's columns" in get_step_failure(result, "tuples")[0]


def test_columns_at_declared_location_are_inspected(node: FakeNode, tmp_path: Path) -> None:
    def build_writing_asset(
        name: str, columns: list[str], value: Any = None, **options: Any
    ) -> dg.AssetsDefinition:
        @dg.asset(name=name, metadata={"comity/data": str(tmp_path / name)}, **options)
        def made():
            (tmp_path / name).mkdir()
            PEOPLE[columns].to_parquet(tmp_path / name / "part.parquet")
            return value

        return made

    @dg.asset(metadata={"dagster/column_schema": dg.TableSchema([dg.TableColumn("days")])})
    def declared() -> None:
        pass

    @dg.asset(metadata={"comity/data": lambda: PEOPLE[:0]})
    def only_columns() -> None:
        pass

    unlisted_assets = {
        "beyond": build_writing_asset("beyond", ["name", "days"]),
        "both": build_writing_asset("both", ["name", "days"], PEOPLE),
        "ours": build_writing_asset("ours", ["name", "days"], PEOPLE, io_manager_key="files"),
    }
    node.default_decision = decide_with_listed_column
    resources = {"files": GovernedFilesIOManager(base=str(tmp_path / "own"))}
    result = materialize(
        node,
        build_writing_asset("within", ["days"]),
        declared,
        only_columns,
        *unlisted_assets.values(),
        resources=resources,
    )
    recorded = {
        materialization.asset.partition("/")[2]: materialization.columns
        for materialization in node.materializations
    }
    assert recorded == {"within": ["days"], "declared": []}
    assert "contains column 'name'" in get_step_failure(result, "only_columns")[0]
    for name in unlisted_assets:
        text, _ = get_step_failure(result, name)
        assert "still contains values in column 'name'" in text
        assert f"check for that data in {tmp_path / name}" in text
