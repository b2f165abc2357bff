"""Tests what a project's IO manager receives (metadata and table type), and how its store is checked after a write."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset
import pytest
import trio
from upath import UPath

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile, govern
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.steps.enforcement import restriction
from comity.steps.enforcement.original_types import arrange_columns
from comity.steps.tables.formats import UnwritableError
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import FakeNode, decide_execute, make_restrict_decider
from masking_samples import build_input_table, build_masking_policy

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

FLAGGED = CodedReason("without_flagged", {"column": "out"})
ROUNDED = CodedReason("coarser", {"columns": "days", "step": 10})


def build_permitted_output(columns: list[str], *obligations: CodedReason) -> PermittedOutput:
    return PermittedOutput("a.example/a", "", "restrict", columns, False, list(obligations))


class CustomFrame(pd.DataFrame):
    """A subclass of a project."""


class FrameWithMetadata(pd.DataFrame):
    _metadata = ["first"]  # noqa: RUF012  # as pandas documents it


def test_restricted_dataframe_keeps_subclass_index_and_dtypes() -> None:
    frame = pd.DataFrame(
        {
            "id": ["b", "a", "c"],
            "name": ["Ada", "Bob", "Eve"],
            "gaps": pd.Series([1, None, 3], dtype=object),
            "lists": [[1], [2], []],
            "sparse": pd.arrays.SparseArray([0, 1, 0]),
            "level": pd.Categorical(["low", "high", "low"], ["low", "middle", "high"], ordered=True),
            "days": pd.array([14, None, 35], "Int32"),
            "out": [False, False, True],
        }
    ).set_index(["id", "name"])
    names = ["id", *frame.columns]
    restricted_table = restriction.restrict_table(
        CustomFrame(frame), build_permitted_output(names), preserve_type=True
    )
    actual = restricted_table.value
    assert (type(actual), restricted_table.columns_withheld) == (CustomFrame, ("name",))
    pd.testing.assert_frame_equal(pd.DataFrame(actual), frame.droplevel("name"))
    actual = restriction.restrict_table(
        frame, build_permitted_output(names, FLAGGED, ROUNDED), preserve_type=True
    ).value
    expected = frame.droplevel("name")[:2].assign(days=pd.array([10, None], "Int32"))
    pd.testing.assert_frame_equal(
        actual, expected.assign(level=expected.level.cat.remove_unused_categories())
    )
    frame_with_metadata = FrameWithMetadata(frame)
    frame_with_metadata.first = "Ada"
    with pytest.raises(UnwritableError, match="Return a plain DataFrame"):
        restriction.restrict_table(frame_with_metadata, build_permitted_output(names), preserve_type=True)


def test_restricted_polars_arrow_and_duckdb_tables_keep_their_types() -> None:
    levels = pl.Series(["low"], dtype=pl.Enum(["low", "high"]))
    frame = pl.DataFrame({"name": ["Ada"], "days": [14], "level": levels})
    table = pa.table({"name": ["Ada"], "days": [14], "level": pa.array(["low"], pa.string_view())})
    for value, expected in (
        (frame, frame),
        (frame.lazy(), frame),
        (table, table),
        (table.to_reader(), table),
    ):
        actual = restriction.restrict_table(
            value, build_permitted_output(["days", "level"], ROUNDED), preserve_type=True
        ).value
        actual = arrange_columns(actual, {"name": None, "days": "days", "level": "level"})
        assert type(actual) is type(value)
        actual = (
            actual.collect() if hasattr(actual, "collect") else getattr(actual, "read_all", lambda: actual)()  # noqa: B023
        )
        assert actual.select(["days", "level"]).schema == expected.select(["days", "level"]).schema
        assert pa.table(actual).select(["name", "days"]).to_pylist() == [{"name": None, "days": 10}]
    with duckdb.connect() as connection:
        actual = restriction.restrict_table(
            connection.sql("SELECT 'Ada' AS name, 14 AS days"),
            build_permitted_output(["days"]),
            preserve_type=True,
        ).value
        arrange_columns(actual, {"name": None, "days": "days"}).create("kept")
        assert connection.sql("FROM kept").fetchall() == [(None, 14)]


def test_io_manager_receives_metadata_withheld_from_event_log(node: FakeNode) -> None:
    received_metadata: dict[str, Any] = {}
    people = pd.DataFrame({"name": ["Ada"], "days": [3]})

    class MetadataEchoIOManager(dg.IOManager):
        def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
            received_metadata[context.name] = {
                key: value.value for key, value in context.output_metadata.items()
            }
            context.add_output_metadata({**context.output_metadata, "own": 7})

        def load_input(self, context: dg.InputContext) -> Any:
            raise NotImplementedError

    @dg.multi_asset(outs={name: dg.AssetOut() for name in "abc"})
    def several(context: dg.AssetExecutionContext):
        context.add_output_metadata({"mode": "append Ada"}, output_name="c")
        yield dg.Output(people, "a", metadata={"mode": "merge Ada"})
        yield dg.MaterializeResult(asset_key="b", value=people, metadata={"mode": "upsert Ada"})
        yield dg.Output(people, "c")

    node.default_decision = make_restrict_decider(["days"])
    result = materialize(node, several, resources={"io_manager": MetadataEchoIOManager()})
    assert received_metadata == {
        "a": {"mode": "merge Ada"},
        "b": {"mode": "upsert Ada"},
        "c": {"mode": "append Ada"},
    }
    assert "Ada" not in "".join(map(dg.serialize_value, result.all_events))
    assert [metadata["own"] for metadata in get_materialization_metadata(result).values()] == [7, 7, 7]


class FolderIOManager(dg.UPathIOManager):
    """Each run adds a file. The reader takes the columns of the first file, which is the newest."""

    def dump_to_path(self, context: dg.OutputContext, obj: Any, path: UPath) -> None:
        path.mkdir(exist_ok=True)
        obj.to_parquet(str(path / f"{9 - len(list(path.iterdir()))}.parquet"))

    def load_from_path(self, context: dg.InputContext, path: UPath) -> Any:
        return pd.read_parquet(str(path))


class CsvAppendIOManager(dg.UPathIOManager):
    """Each run adds lines to a file."""

    extension = ".csv"

    def dump_to_path(self, context: dg.OutputContext, obj: Any, path: UPath) -> None:
        obj.to_csv(str(path), mode="a", header=not path.exists(), index=False)

    def load_from_path(self, context: dg.InputContext, path: UPath) -> Any:
        return pd.read_csv(str(path))


class RowAppendIOManager(dg.IOManager):
    """Each run adds rows, as to a table of a database."""

    def __init__(self, _: UPath) -> None:
        self.tables: dict[dg.AssetKey, list[Any]] = {}

    def handle_output(self, context: dg.OutputContext, obj: Any) -> None:
        self.tables.setdefault(context.asset_key, []).append(obj.dropna(axis=1, how="all"))

    def load_input(self, context: dg.InputContext) -> Any:
        return pd.concat(self.tables[context.asset_key], ignore_index=True)


ALL = ["name", "days", "out"]
GROWING = {
    "withheld": (make_restrict_decider(["days", "out"]), 20, False, "still contains values in column 'name'"),
    "replaced": (make_restrict_decider(ALL, ROUNDED), 14, False, "'days' that have not been replaced"),
    "flagged": (make_restrict_decider(ALL, FLAGGED), 20, True, "contains rows that the permit filters out"),
    "untold": (
        make_restrict_decider(ALL, FLAGGED, CodedReason("fixed", {"columns": "out"})),
        20,
        None,
        "cannot check whether",
    ),
    "fine": (make_restrict_decider(ALL, FLAGGED, ROUNDED), 20, False, ""),
    "dropped": (decide_execute, 20, False, ""),
}
"""By asset: its permit, `days` and `out` of its old row, and why it is not recorded."""


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("store", [FolderIOManager, CsvAppendIOManager, RowAppendIOManager])
def test_existing_rows_are_checked_against_permit(node: FakeNode, tmp_path: Path, store: Any) -> None:
    manager = store(UPath(tmp_path))
    handle_request = node.handle_request
    node.handle_request = lambda method, path, body: (
        PermitValues() if path == "/v1/values" else handle_request(method, path, body)
    )

    def build_appending_asset(name: str) -> dg.AssetsDefinition:
        decide, days, out, _ = GROWING[name]
        old = pd.DataFrame({"name": ["Ada"], "days": [days], "out": [out]})
        context = SimpleNamespace(asset_key=dg.AssetKey(name))
        if store is RowAppendIOManager:
            manager.tables[context.asset_key] = [old]
        else:
            manager.dump_to_path(context, old, UPath(tmp_path / f"{name}{manager.extension or ''}"))
        node.decisions[name] = decide
        new = pd.DataFrame({"days": [35], "out": [False]} | ({} if name == "dropped" else {"name": ["Bob"]}))
        return dg.asset(name=name)(lambda: new[[column for column in ALL if column in new]])

    result = materialize(node, *map(build_appending_asset, GROWING), resources={"io_manager": manager})
    for name, (*_, message) in GROWING.items():
        assert not message or message in get_step_failure(result, name)[0]
    # A class ends with a column that the record does not name.
    recorded = {
        materialization.asset.partition("/")[2]: (materialization.rows, set(materialization.columns))
        for materialization in node.materializations
    }
    assert recorded == dict.fromkeys(("fine", "dropped"), (2, set(ALL)))
    if store is CsvAppendIOManager:
        assert (tmp_path / "withheld.csv").read_text().splitlines()[-1] == ",35,False"


def test_write_is_refused_if_store_loads_non_table_or_withheld_values(node: FakeNode, tmp_path: Path) -> None:
    old = pd.DataFrame({"name": ["Ada"], "days": [3]})
    loads = {
        "query": pl.from_pandas(old).lazy(),
        "dataset": pyarrow.dataset.dataset(pa.table(old)),
        "rows": old.to_dict("records"),
        "text": "SELECT * FROM people",
        "clean": pl.DataFrame({"name": [None], "days": [3]}).lazy(),
    }

    class LoadingIOManager(FolderIOManager):
        def dump_to_path(self, context: dg.OutputContext, obj: Any, path: UPath) -> None:
            pass

        def load_from_path(self, context: dg.InputContext, path: UPath) -> Any:
            return loads[path.name]

    for name in loads:
        (tmp_path / name).write_text("a format of the project")
    node.default_decision = make_restrict_decider(["days"])
    assets = [dg.asset(name=name)(lambda: old) for name in loads]
    result = materialize(node, *assets, resources={"io_manager": LoadingIOManager(UPath(tmp_path))})
    assert [(materialization.rows, materialization.columns) for materialization in node.materializations] == [
        (1, ["days"])
    ]
    assert "loaded a str instead of a table" in get_step_failure(result, "text")[0]
    for name in ("query", "dataset", "rows"):
        assert "still contains values in column 'name'" in get_step_failure(result, name)[0]


@pytest.mark.slow
@pytest.mark.parametrize("flagged", [FLAGGED, CodedReason("without_flagged", {"columns": "out"})])
def test_existing_forbidden_row_is_detected_when_row_count_matches(
    node: FakeNode, tmp_path: Path, flagged: CodedReason
) -> None:
    class MergingIOManager(RowAppendIOManager):
        def load_input(self, context: dg.InputContext) -> Any:
            return super().load_input(context).drop_duplicates("name")

    manager = MergingIOManager(UPath(tmp_path))
    manager.tables[dg.AssetKey("people")] = [pd.DataFrame({"name": ["Ada"], "out": [True]})]
    people = dg.asset(name="people")(lambda: pd.DataFrame({"name": ["Bob", "Bob"], "out": False}))
    node.default_decision = make_restrict_decider(ALL, flagged)
    text, _ = get_step_failure(materialize(node, people, resources={"io_manager": manager}), "people")
    assert "contains rows that the permit filters out" in text


@pytest.mark.slow
def test_rows_filtered_from_written_file_are_counted_as_withheld(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset
    def people() -> WrittenFile:
        pd.DataFrame({"name": list("abc"), "out": [False, True, False]}).to_parquet(tmp_path / "made.parquet")
        return WrittenFile(tmp_path / "made.parquet")

    node.default_decision = make_restrict_decider(["out"], FLAGGED)
    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"))}
    metadata = get_materialization_metadata(materialize(node, people, resources=resources))["people"]
    assert (metadata["comity/rows_withheld"], metadata["comity/columns_withheld"]) == (1, ["name"])
    assert [(entry.obligation, entry.rows) for entry in node.materializations[0].withheld] == [
        ("without_flagged", 1)
    ]


async def test_append_is_refused_if_filter_list_cannot_be_checked_on_existing_rows(temp_dir: Path) -> None:
    def run_scenario(home: Path) -> None:
        def run(name: str, table: pd.DataFrame, **metadata: str) -> dg.ExecuteInProcessResult:
            asset = dg.asset(key=name.split("/"), metadata=metadata)(lambda: table)
            govern(dg.Definitions([asset]), home=home, purpose="care", wait_max_s=10.0, code_root=home)
            return dg.materialize(
                [asset], resources={"io_manager": FolderIOManager(UPath(temp_dir))}, raise_on_error=False
            )

        assert run("plain/withdrawals", pd.DataFrame({"id": [4]}), **{"comity/subject": "id"}).success
        assert run("released/a", build_input_table().to_pandas()).success
        text, _ = get_step_failure(run("released/a", build_input_table().to_pandas()), "released__a")
        assert "cannot check whether the existing rows satisfy without_listed" in text

    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        await trio.to_thread.run_sync(run_scenario, node.home.path)
