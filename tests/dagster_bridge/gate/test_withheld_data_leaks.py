"""Tests that withheld data does not leak from a step through stored files, the event log, or error messages."""

import base64
import json
import logging
import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client.step_schemas import CodedReason
from dagster_runs import get_materialization_metadata, get_step_failure, materialize, normalize_event_log
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.filterwarnings("ignore:Class `ExpectationResult`"),
]

SECRET = "Ada Lovelace"
"""A value of the column that is withheld. It must not be in any file or event."""


def build_people_table() -> pd.DataFrame:
    return pd.DataFrame({"name": [SECRET, SECRET, "Bob"], "time": [5, 6, 7]})


def build_preview_metadata() -> dict[str, Any]:
    """What people attach to their assets, each with a withheld value."""
    columns = [dg.TableColumn("name", description=f"such as {SECRET}")]
    return {
        "preview": dg.MetadataValue.md(build_people_table().to_string()),
        "sample": build_people_table().head(1).to_dict("records"),
        "dagster/column_schema": dg.TableSchema(columns=columns),
        SECRET: 2,
    }


def run(
    node: FakeNode, folder: Path, *assets: dg.AssetsDefinition, decide: Any = None, **options: Any
) -> dg.ExecuteInProcessResult:
    node.default_decision = decide or make_restrict_decider(["time"])
    resources = {"io_manager": GovernedFilesIOManager(base=str(folder), **options)}
    return materialize(node, *assets, resources=resources)


def serialize_events(result: dg.ExecuteInProcessResult) -> str:
    """Everything that Dagster keeps of a run."""
    return "\n".join(dg.serialize_value(event) for event in result.all_events)


def read_decoded_bytes(path: Path) -> bytes:
    """The bytes of a file, and what Parquet keeps encoded or compressed in it."""
    data = path.read_bytes()
    if path.suffix != ".parquet":
        return data
    file = pq.ParquetFile(path)
    metadata = file.metadata.metadata or {}
    return b"\n".join(
        [data, *metadata, *map(base64.b64decode, metadata.values()), str(file.read().to_pydict()).encode()]
    )


def build_arrow_asset(table: pa.Table) -> dg.AssetsDefinition:
    @dg.asset
    def released() -> pa.Table:
        return table

    return released


def build_frame_asset(table: pd.DataFrame) -> dg.AssetsDefinition:
    @dg.asset
    def released() -> pd.DataFrame:
        return table

    return released


def as_output() -> dg.AssetsDefinition:
    @dg.asset
    def released() -> dg.Output[pd.DataFrame]:
        return dg.Output(build_people_table(), metadata=build_preview_metadata(), tags={"of": "Ada_Lovelace"})

    return released


def build_result_asset() -> dg.AssetsDefinition:
    check = dg.AssetCheckSpec("names", asset="released")

    @dg.asset(check_specs=[check])
    def released():
        checked = dg.AssetCheckResult(
            passed=True, metadata=build_preview_metadata(), description=f"saw {SECRET}"
        )
        return dg.MaterializeResult(
            value=build_people_table(), metadata=build_preview_metadata(), check_results=[checked]
        )

    return released


def build_context_metadata_asset() -> dg.AssetsDefinition:
    @dg.asset
    def released(context: dg.AssetExecutionContext) -> pd.DataFrame:
        context.add_output_metadata(build_preview_metadata())
        context.add_asset_metadata(build_preview_metadata())
        return build_people_table()

    return released


def build_extra_events_asset() -> dg.AssetsDefinition:
    @dg.asset(check_specs=[dg.AssetCheckSpec("names", asset="released")])
    def released() -> Iterator[object]:
        yield dg.AssetObservation("released", metadata=build_preview_metadata(), description=SECRET)
        yield dg.ExpectationResult(success=True, metadata=build_preview_metadata(), description=SECRET)
        yield dg.Output(build_people_table(), metadata=build_preview_metadata())
        yield dg.AssetCheckResult(passed=True, metadata=build_preview_metadata())

    return released


def build_coroutine_asset() -> dg.AssetsDefinition:
    @dg.asset
    async def released() -> dg.Output[pd.DataFrame]:
        return dg.Output(build_people_table(), metadata=build_preview_metadata())

    return released


def build_async_generator_asset() -> dg.AssetsDefinition:
    @dg.asset
    async def released():
        yield dg.Output(build_people_table(), metadata=build_preview_metadata())

    return released


def build_graph_asset() -> dg.AssetsDefinition:
    @dg.op
    def load() -> dg.Output[pd.DataFrame]:
        return dg.Output(build_people_table(), metadata=build_preview_metadata())

    @dg.op(out=dg.DynamicOut())
    def split(table: pd.DataFrame) -> Iterator[dg.DynamicOutput[Any]]:
        yield dg.DynamicOutput(table, mapping_key="all", metadata=build_preview_metadata())

    @dg.op
    def join(tables: list[pd.DataFrame]) -> pd.DataFrame:
        return pd.concat(tables)

    def released() -> Any:
        return join(split(load()).collect())

    return dg.graph_asset(released)


@pytest.mark.parametrize(
    "build_asset",
    [
        as_output,
        build_result_asset,
        build_context_metadata_asset,
        build_extra_events_asset,
        build_coroutine_asset,
        build_async_generator_asset,
        build_graph_asset,
    ],
    ids=lambda build_asset: build_asset.__name__,
)
def test_metadata_of_restricted_output_is_removed_from_event_log(
    node: FakeNode, tmp_path: Path, build_asset: Callable[[], dg.AssetsDefinition]
) -> None:
    result = run(node, tmp_path, build_asset())
    assert result.success
    assert SECRET not in serialize_events(result)
    assert "Ada_Lovelace" not in serialize_events(result)
    metadata = get_materialization_metadata(result)["released"]
    assert metadata["comity/columns_withheld"] == ["name"]
    if build_asset is not build_graph_asset:
        assert metadata["comity/metadata_withheld"] >= 4
    # The check's verdict is no value of the table.
    assert all(evaluation.passed for evaluation in result.get_asset_check_evaluations())
    # Where nothing is withheld, nothing is taken from what the function says.
    assert SECRET in serialize_events(run(node, tmp_path, build_asset(), decide=decide_execute))


def test_metadata_is_removed_when_undeclared_columns_are_withheld(node: FakeNode, tmp_path: Path) -> None:
    columns = dg.TableSchema(columns=[dg.TableColumn("time")])

    def build_declared_asset(actual_columns: list[str]) -> dg.AssetsDefinition:
        @dg.asset(metadata={"dagster/column_schema": columns})
        def released() -> dg.Output[pd.DataFrame]:
            return dg.Output(build_people_table()[actual_columns], metadata={"preview": SECRET})

        return released

    more = run(node, tmp_path, build_declared_asset(["time", "name"]), decide=decide_execute)
    assert get_materialization_metadata(more)["released"]["comity/columns_withheld"] == ["name"]
    assert SECRET not in serialize_events(more)
    assert SECRET in serialize_events(
        run(node, tmp_path, build_declared_asset(["time"]), decide=decide_execute)
    )


def test_data_version_is_preserved_under_restriction(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset
    def released() -> dg.Output[pd.DataFrame]:
        return dg.Output(build_people_table(), data_version=dg.DataVersion("seven"))

    result = run(node, tmp_path, released)
    (event,) = result.get_asset_materialization_events()
    assert (event.materialization.tags or {})["dagster/data_version"] == "seven"


def test_sibling_output_keeps_comity_metadata_but_loses_user_metadata(node: FakeNode, tmp_path: Path) -> None:
    def decide(request: Any) -> Any:
        response = decide_execute(request)
        left, right = response.outputs
        restricted_output = make_restrict_decider(["time"])(request).outputs[0]
        assert restricted_output.asset == left.asset
        return type(response)(response.intent, "restrict", [restricted_output, right], response.permit)

    @dg.multi_asset(outs={"left": dg.AssetOut(), "right": dg.AssetOut(io_manager_key="mem")})
    def several(context: dg.AssetExecutionContext) -> Iterator[dg.Output[Any]]:
        context.add_output_metadata({"preview": SECRET}, output_name="right")
        yield dg.Output(build_people_table(), "left")
        yield dg.Output(len(build_people_table()), "right", metadata={"preview": SECRET})

    node.default_decision = decide
    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path)), "mem": dg.mem_io_manager}
    result = materialize(node, several, resources=resources)
    assert result.success
    metadata = get_materialization_metadata(result)
    assert metadata["right"]["comity/content"] == "bound"
    assert metadata["right"]["comity/outcome"] == "execute"
    assert SECRET not in serialize_events(result)


def test_custom_type_check_is_refused_under_restriction(node: FakeNode, tmp_path: Path) -> None:
    def described(_: Any, value: Any) -> dg.TypeCheck:
        return dg.TypeCheck(success=True, metadata={"largest": str(value["name"].max()), "all": SECRET})

    kind = dg.DagsterType(type_check_fn=described, name="People", typing_type=pd.DataFrame)
    executed_steps: list[str] = []

    def build_typed_asset() -> dg.AssetsDefinition:
        @dg.asset(dagster_type=kind)
        def released():
            executed_steps.append("released")
            return build_people_table()

        return released

    text, metadata = get_step_failure(run(node, tmp_path, build_typed_asset()), "released")
    assert "the type check for People would report on all of its data" in text
    assert metadata["comity/causes"][0]["code"] == "type_reports_values"
    assert executed_steps == []
    assert SECRET in serialize_events(run(node, tmp_path, build_typed_asset(), decide=decide_execute))


def build_unwritable_table(kind: str) -> pd.DataFrame:
    """Tables that cannot be written: the libraries' own messages show a value."""
    if kind == "mixed":
        return pd.DataFrame({"name": [7, SECRET], "time": [1, 2]})
    if kind == "permitted":
        return pd.DataFrame({"name": ["a", "b"], "time": [7, SECRET]})
    return build_people_table().assign(time=pd.Series([{SECRET: 1}, [SECRET], SECRET], dtype=object))


@pytest.mark.parametrize("kind", ["mixed", "permitted", "shapes"])
def test_write_error_reports_column_without_leaking_values(node: FakeNode, tmp_path: Path, kind: str) -> None:
    released = build_frame_asset(build_unwritable_table(kind))
    groups = CodedReason("min_group_rows", {"column": "name", "rows": 1})
    result = run(node, tmp_path, released, decide=make_restrict_decider(["time"], groups))
    text, metadata = get_step_failure(result, "released")
    column = "name" if kind == "mixed" else "time"
    assert f"Cannot write column '{column}', because no Arrow type can represent" in text
    assert metadata["comity/causes"][0]["code"] == "column_not_writable"
    assert SECRET not in serialize_events(result)
    assert not list(tmp_path.rglob("*.parquet"))


def test_unsupported_parquet_type_error_leaks_no_values(node: FakeNode, tmp_path: Path) -> None:
    released = build_arrow_asset(
        pa.table({"time": pa.array([10**30], pa.decimal256(60, 0)).view(pa.decimal256(60, 0))})
    )
    kinds = pa.array([0, 1], pa.int8())
    values = [pa.array([SECRET, "b"]), pa.array([1, 2])]
    union_asset = build_arrow_asset(pa.table({"time": pa.UnionArray.from_sparse(kinds, values)}))
    assert run(node, tmp_path, released, decide=decide_execute).success
    result = run(node, tmp_path, union_asset, decide=decide_execute)
    assert (
        "Cannot write column 'time' to a parquet file, because its type is sparse_union"
        in get_step_failure(result, "released")[0]
    )
    assert SECRET not in serialize_events(result)


NESTED = {
    "structure": pa.array([{"name": SECRET, "n": 1}]),
    "list of structures": pa.array([[{"name": SECRET}]]),
    "map": pa.array([[(SECRET, 1)]], pa.map_(pa.string(), pa.int64())),
}


@pytest.mark.parametrize("kind", NESTED)
def test_column_with_nested_fields_is_refused_under_restriction(
    node: FakeNode, tmp_path: Path, kind: str
) -> None:
    released = build_arrow_asset(pa.table({"time": NESTED[kind], "name": [SECRET]}))
    text, metadata = get_step_failure(run(node, tmp_path, released), "released")
    assert "Column 'time' contains nested fields" in text
    assert metadata["comity/causes"][0]["code"] == "column_not_restrictable"
    assert not list(tmp_path.rglob("*.parquet"))


def test_scalar_lists_and_unrestricted_nested_columns_are_allowed(node: FakeNode, tmp_path: Path) -> None:
    released = build_arrow_asset(pa.table({"time": [[1, 2]], "name": [SECRET]}))
    assert run(node, tmp_path, released).success
    assert pq.read_table(tmp_path / "released.parquet").to_pydict() == {"time": [[1, 2]]}

    nested_asset = build_arrow_asset(pa.table(dict(NESTED)))
    assert run(node, tmp_path, nested_asset, decide=decide_execute).success
    assert pq.read_table(tmp_path / "released.parquet").column("structure").to_pylist()[0]["n"] == 1


def test_schema_metadata_is_stripped_at_every_depth(node: FakeNode, tmp_path: Path) -> None:
    secret_metadata = {"note": SECRET}
    inner = pa.field("n", pa.int64(), metadata=secret_metadata)
    kinds = {
        "struct": pa.struct([inner]),
        "list": pa.list_(pa.field("item", pa.int64(), metadata=secret_metadata)),
        "large": pa.large_list(pa.field("item", pa.struct([inner]))),
        "fixed": pa.list_(pa.field("item", pa.int64(), metadata=secret_metadata), 1),
        "map": pa.map_(pa.string(), pa.field("value", pa.int64(), metadata=secret_metadata)),
        "time": pa.timestamp("us", "Europe/Berlin"),
    }
    rows: dict[str, list[Any]] = {
        "struct": [{"n": 1}],
        "list": [[1]],
        "large": [[{"n": 1}]],
        "fixed": [[1]],
        "map": [[("a", 1)]],
        "time": [0],
    }
    schema = pa.schema(
        [pa.field(name, kind, metadata=secret_metadata) for name, kind in kinds.items()],
        metadata=secret_metadata,
    )
    table = pa.Table.from_pydict(rows, schema=schema)

    for file_format in ("parquet", "csv"):
        assert run(
            node, tmp_path, build_arrow_asset(table), decide=decide_execute, format=file_format
        ).success
        assert SECRET.encode() not in read_decoded_bytes(tmp_path / f"released.{file_format}")
    stored_table = pq.read_table(tmp_path / "released.parquet")
    assert stored_table.schema.equals(schema)  # apart from metadata, everything is as it was
    assert stored_table.to_pydict() == table.to_pydict()


@pytest.mark.parametrize("index", ["plain", "labels", "rows left out", "named", "several"])
def test_unpermitted_dataframe_index_is_never_written(node: FakeNode, tmp_path: Path, index: str) -> None:
    frame = build_people_table()
    if index == "labels":
        frame.index = pd.Index([SECRET, "b", "c"])
    elif index == "rows left out":
        frame = frame[frame["time"] > 5]
    elif index == "named":
        frame = frame.set_index("name", drop=False).rename_axis("who")
    elif index == "several":
        frame = frame.set_index(["name"], append=True)
    frame.attrs["note"] = SECRET

    released = build_frame_asset(frame)
    result = run(node, tmp_path, released)
    assert SECRET not in serialize_events(result)
    if index in ("labels", "several"):
        assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "index_named"
        return
    file = tmp_path / "released.parquet"
    assert pq.read_table(file).column_names == ["time"]
    for withheld_bytes in (SECRET.encode(), b"name", b"__index_level", b"pandas"):
        assert withheld_bytes not in read_decoded_bytes(file)


@pytest.mark.quick
def test_intermediate_values_are_stored_in_private_directory(node: FakeNode, tmp_path: Path) -> None:
    before = os.umask(0o022)
    try:
        assert run(node, tmp_path / "own", build_graph_asset()).success
    finally:
        os.umask(before)
    for folder in (tmp_path / "own", tmp_path / "own" / ".intermediate"):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    files_with_secret = [
        path
        for path in (tmp_path / "own").rglob("*")
        if path.is_file() and SECRET.encode() in path.read_bytes()
    ]
    assert files_with_secret
    assert all(".intermediate" in path.parts for path in files_with_secret)


def test_success_and_failure_hooks_still_run(node: FakeNode, tmp_path: Path) -> None:
    seen: list[tuple[str, str]] = []

    @dg.success_hook
    def on_success(context: dg.HookContext) -> None:
        seen.append(("success", context.op.name))

    @dg.failure_hook
    def on_failure(context: dg.HookContext) -> None:
        seen.append((type(context.op_exception).__name__, context.op.name))

    released = build_frame_asset(build_people_table())
    job = dg.define_asset_job("study", hooks={on_success, on_failure})
    defs = dg.Definitions(
        assets=[released],
        jobs=[job],
        resources={"io_manager": GovernedFilesIOManager(base=str(tmp_path))},
    )
    govern(defs, home=node.home, wait_max_s=0.0)
    node.default_decision = make_restrict_decider(["time"])
    result = defs.resolve_job_def("study").execute_in_process()
    node.default_decision = make_restrict_decider(["absent"])
    defs.resolve_job_def("study").execute_in_process(raise_on_error=False)
    assert seen == [("success", "released"), ("WriteRefused", "released")]
    assert SECRET not in serialize_events(result)


def test_metadata_of_ungoverned_asset_is_preserved(node: FakeNode) -> None:
    for request in (as_output, build_context_metadata_asset, build_coroutine_asset):
        governed = materialize(node, request())
        plain = dg.materialize([request()])
        assert normalize_event_log(governed) == normalize_event_log(plain)
        assert SECRET in serialize_events(governed)


def test_withheld_values_are_not_logged_or_sent_to_node(
    node: FakeNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG, logger="comity"):
        run(node, tmp_path, as_output())
    assert SECRET not in caplog.text
    request_bodies = [json.dumps(str(request)) for _, request in node.calls]
    assert not [body for body in request_bodies if SECRET in body]
