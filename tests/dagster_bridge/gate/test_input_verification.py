"""Tests that every kind of read of a governed asset is verified before parsing, or refused before loading."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client.step_schemas import InputSpec, StepRequest, StepResponse
from dagster_runs import Runnable, get_materialization_metadata, get_step_failure, materialize
from fake_node import MEMBER, FakeNode, decide_execute, decide_refuse, decide_ungoverned

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.filterwarnings("ignore::dagster.PreviewWarning"),
]
DAYS = dg.DailyPartitionsDefinition("2024-01-01", end_date="2024-01-08")


class RecordingIOManager(dg.IOManager):
    """A pickling IO manager's stand-in: it says what it is made to load."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        """Keep nothing."""

    def load_input(self, context: dg.InputContext) -> object:
        self.names.append(context.name)
        return pd.DataFrame({"time": [1]})


@pytest.fixture
def loads() -> RecordingIOManager:
    return RecordingIOManager()


def build_files_manager(folder: Path, **options: Any) -> GovernedFilesIOManager:
    return GovernedFilesIOManager(base=str(folder / "own"), **options)


def build_released_asset() -> dg.AssetsDefinition:
    @dg.asset(name="released")
    def made() -> pd.DataFrame:
        return pd.DataFrame({"time": [1, 2]})

    return made


def decide_read_only(request: StepRequest) -> StepResponse:
    """What a node says of a step that makes nothing and reads governed assets: their whole ids."""
    names = [
        input_entry.asset if "." in input_entry.asset else f"{MEMBER}/{input_entry.asset}"
        for input_entry in request.inputs
    ]
    return StepResponse(intent="", outcome="ungoverned", governed_inputs=names)


def build_tampered_asset(node: FakeNode, folder: Path) -> dg.AssetsDefinition:
    """An asset under lineage whose file was altered since, in definitions that nothing governs yet."""
    node.default_decision = decide_execute
    assert materialize(
        node, build_released_asset(), resources={"io_manager": build_files_manager(folder)}
    ).success
    pq.write_table(pa.table({"time": [9, 9]}), folder / "own" / "released.parquet")
    return build_released_asset()


def loaded_by_an_asset(asset: dg.AssetsDefinition) -> list[Runnable]:
    @dg.asset(io_manager_key="files")
    def reader(released: pd.DataFrame) -> pd.DataFrame:
        return released

    return [reader]


def loaded_by_an_input_manager(asset: dg.AssetsDefinition) -> list[Runnable]:
    @dg.asset(ins={"table": dg.AssetIn("released", input_manager_key="pickles")}, io_manager_key="files")
    def reader(table: pd.DataFrame) -> pd.DataFrame:
        return table

    return [reader]


def loaded_by_a_check(asset: dg.AssetsDefinition) -> list[Runnable]:
    @dg.asset_check(asset=asset, name="reader")
    def check(released: pd.DataFrame) -> dg.AssetCheckResult:
        return dg.AssetCheckResult(passed=True)

    return [check]


def loaded_by_a_graph(asset: dg.AssetsDefinition) -> list[Runnable]:
    @dg.op
    def inner(released: pd.DataFrame) -> pd.DataFrame:
        return released

    def reader(released: pd.DataFrame) -> Any:
        return inner(released)

    return [dg.graph_asset(reader)]


@pytest.mark.parametrize(
    "build_assets", [loaded_by_an_asset, loaded_by_an_input_manager, loaded_by_a_check, loaded_by_a_graph]
)
def test_input_loaded_by_custom_io_manager_requires_record(
    node: FakeNode,
    tmp_path: Path,
    loads: RecordingIOManager,
    build_assets: Callable[[dg.AssetsDefinition], list[Runnable]],
) -> None:
    asset = build_released_asset()
    node.decisions = {"released": decide_ungoverned, "released_reader": decide_read_only}
    node.default_decision = decide_execute
    resources = {"io_manager": loads, "pickles": loads, "files": build_files_manager(tmp_path)}
    result = materialize(node, asset, *build_assets(asset), resources=resources)
    step = next(event.step_key or "" for event in result.all_events if event.is_step_failure)
    text, metadata = get_step_failure(result, step)
    assert re.search(r"released \(.+\) was rejected: nothing vouches for it", text)
    assert metadata["comity/causes"][0]["code"] == "lineage_missing"
    assert loads.names != []
    assert not any(event.is_step_up_for_retry for event in result.all_events)


def test_refused_step_loads_no_inputs(node: FakeNode, loads: RecordingIOManager) -> None:
    asset = build_released_asset()
    node.decisions = {"released": decide_ungoverned, "reader": decide_refuse}
    result = materialize(
        node, asset, *loaded_by_an_asset(asset), resources={"io_manager": loads, "files": loads}
    )
    assert get_step_failure(result, "reader")[1]["comity/outcome"] == "refuse"
    assert loads.names == []


def test_ungoverned_step_loads_inputs_with_its_own_io_manager(
    node: FakeNode, loads: RecordingIOManager
) -> None:
    made = build_released_asset()
    resources = {"io_manager": loads, "files": loads}
    assert materialize(node, made, *loaded_by_an_asset(made), resources=resources).success
    assert loads.names == ["released"]


def test_governed_input_of_asset_check_is_verified(node: FakeNode, tmp_path: Path) -> None:
    asset = build_tampered_asset(node, tmp_path)
    check = loaded_by_a_check(asset)
    node.decisions = {"released_reader": decide_read_only}
    options: dict[str, Any] = {"resources": {"io_manager": build_files_manager(tmp_path)}}
    govern(dg.Definitions(assets=[asset], asset_checks=check), home=node.home, wait_max_s=0.0)
    check_only_result = dg.materialize(
        [asset, *check],
        selection=dg.AssetSelection.checks(dg.AssetCheckKey(dg.AssetKey("released"), "reader")),
        raise_on_error=False,
        **options,
    )
    assert (
        get_step_failure(check_only_result, "released_reader")[1]["comity/causes"][0]["code"]
        == "digest_differs"
    )
    assert check_only_result.get_asset_check_evaluations() == []
    # Made anew, its bytes are those that were made.
    combined_result = dg.materialize([asset, *check], **options)
    assert [evaluation.passed for evaluation in combined_result.get_asset_check_evaluations()] == [True]
    assert [read.asset for read in node.reads] == ["released", "released"]


def build_op_job(asset: dg.AssetsDefinition, seen: list[object]) -> dg.JobDefinition:
    @dg.op
    def export(table: pd.DataFrame) -> None:
        seen.append(table)

    @dg.job
    def nightly() -> None:
        export(asset.to_source_asset())

    return nightly


def test_governed_input_of_plain_op_is_verified(
    node: FakeNode, tmp_path: Path, loads: RecordingIOManager
) -> None:
    asset = build_tampered_asset(node, tmp_path)
    seen = list[object]()
    node.decisions = {"export": decide_read_only}
    for manager, code in ((build_files_manager(tmp_path), "digest_differs"), (loads, "content_changed")):
        defs = dg.Definitions(
            assets=[asset], jobs=[build_op_job(asset, seen)], resources={"io_manager": manager}
        )
        govern(defs, home=node.home, wait_max_s=0.0)
        result = defs.resolve_job_def("nightly").execute_in_process(raise_on_error=False)
        assert get_step_failure(result, "export")[1]["comity/causes"][0]["code"] == code
        assert node.steps[-1].inputs == [InputSpec("released")]
    assert seen == []


@pytest.mark.quick
def test_op_input_declared_with_asset_key_is_verified(node: FakeNode, loads: RecordingIOManager) -> None:
    key = dg.AssetKey("released")

    @dg.op(ins={"table": dg.In(asset_key=key, input_manager_key="pickles")})
    def export(table: Any) -> None:
        raise AssertionError("this function must not run")

    @dg.job(resource_defs={"pickles": dg.IOManagerDefinition.hardcoded_io_manager(loads)})
    def nightly() -> None:
        export()

    govern(dg.Definitions(jobs=[nightly]), home=node.home, wait_max_s=0.0)
    node.default_decision = decide_read_only
    result = nightly.execute_in_process(raise_on_error=False)
    assert get_step_failure(result, "export")[1]["comity/causes"][0]["code"] == "lineage_missing"


def test_undeclared_load_asset_value_call_is_verified(node: FakeNode, tmp_path: Path) -> None:
    made = build_tampered_asset(node, tmp_path)
    received = list[object]()

    @dg.asset(io_manager_key="mem")
    def report() -> int:
        received.append(defs.load_asset_value("released"))
        return 1

    node.default_decision = decide_ungoverned
    resources = {"io_manager": build_files_manager(tmp_path), "mem": dg.mem_io_manager}
    node.set_governed_patterns("*/released")
    defs = govern(dg.Definitions(assets=[made, report], resources=resources), home=node.home, wait_max_s=0.0)

    def run() -> dg.ExecuteInProcessResult:
        job = defs.resolve_implicit_global_asset_job_def()
        return job.execute_in_process(asset_selection=[report.key], raise_on_error=False)

    text, metadata = get_step_failure(run(), "report")
    assert re.search(r"released \(.+\) was rejected", text)
    assert metadata["comity/causes"][0]["code"] == "digest_differs"
    assert received == []
    # The node's list says that nobody governs it.
    node.set_governed_patterns("*/elsewhere")
    assert run().success
    assert len(received) == 1


def external(folder: Path) -> list[Runnable]:
    return [dg.AssetSpec("released").with_io_manager_key("files")]


def source(folder: Path) -> list[Runnable]:
    return [dg.SourceAsset("released", io_manager_key="files")]


def observed(folder: Path) -> list[Runnable]:
    @dg.observable_source_asset(io_manager_key="files")
    def released() -> dg.DataVersion:
        return dg.DataVersion("1")

    return [released]


@pytest.mark.parametrize("build_assets", [external, source, observed])
def test_external_and_source_assets_are_verified(
    node: FakeNode, tmp_path: Path, build_assets: Callable[[Path], list[Runnable]]
) -> None:
    build_tampered_asset(node, tmp_path)
    seen: list[object] = []

    @dg.asset
    def pooled(released: pd.DataFrame) -> pd.DataFrame:
        seen.append(released)
        return released

    options: dict[str, Any] = {
        "resources": {"io_manager": build_files_manager(tmp_path), "files": build_files_manager(tmp_path)}
    }
    result = materialize(node, *build_assets(tmp_path), pooled, select=["pooled"], **options)
    assert get_step_failure(result, "pooled")[1]["comity/causes"][0]["code"] == "digest_differs"
    assert materialize(
        node, build_released_asset(), resources={"io_manager": build_files_manager(tmp_path)}
    ).success
    result = materialize(node, *build_assets(tmp_path), pooled, select=["pooled"], **options)
    assert result.success
    assert (
        get_materialization_metadata(result)["pooled"]["comity/inputs"][0]["asset"]
        == "clinic-north.example/released"
    )
    assert len(seen) == 1


def test_multi_observable_source_asset_is_gated(node: FakeNode) -> None:
    executed_steps: list[str] = []

    @dg.multi_observable_source_asset(specs=[dg.AssetSpec("left"), dg.AssetSpec("right")])
    def sources() -> Iterator[dg.ObserveResult]:
        executed_steps.append("sources")
        yield dg.ObserveResult(asset_key="left", data_version=dg.DataVersion("1"))
        yield dg.ObserveResult(asset_key="right", metadata={"rows": 3})

    defs = govern(dg.Definitions(assets=[sources]), home=node.home, wait_max_s=0.0)
    job = defs.resolve_implicit_global_asset_job_def()
    node.default_decision = decide_refuse
    assert not job.execute_in_process(raise_on_error=False).success
    assert executed_steps == []
    assert node.steps[0].inputs == [InputSpec("left"), InputSpec("right")]
    node.default_decision = decide_ungoverned
    assert job.execute_in_process().success


def test_multiple_partitions_load_as_mapping_and_each_is_verified(node: FakeNode, tmp_path: Path) -> None:
    last_three = dg.TimeWindowPartitionMapping(
        start_offset=-2, end_offset=0, allow_nonexistent_upstream_partitions=True
    )

    @dg.asset(partitions_def=DAYS)
    def visits(context: dg.AssetExecutionContext) -> pd.DataFrame:
        return pd.DataFrame({"day": [context.partition_key]})

    @dg.asset(partitions_def=DAYS, ins={"visits": dg.AssetIn("visits", partition_mapping=last_three)})
    def window(context: dg.AssetExecutionContext, visits: Any) -> pd.DataFrame:
        received[context.partition_key] = visits if isinstance(visits, dict) else {"": visits}
        return pd.concat(received[context.partition_key].values())

    received: dict[str, dict[str, pd.DataFrame]] = {}
    node.default_decision = decide_execute
    resources = {"io_manager": build_files_manager(tmp_path)}
    with dg.DagsterInstance.ephemeral() as instance:
        options: dict[str, Any] = {"instance": instance, "resources": resources}
        keys = [f"2024-01-0{day}" for day in (1, 2, 3, 4)]
        for key in keys:
            assert materialize(node, visits, partition=key, **options).success
        for key in (keys[0], keys[3]):
            result = materialize(node, visits, window, select=["window"], partition=key, **options)
            assert result.success
        assert list(received[keys[0]]) == [""]
        assert list(received[keys[3]]) == keys[1:]
        assert [(read.asset, read.partition) for read in node.reads] == [
            ("visits", key) for key in (keys[0], *keys[1:])
        ]
        assert node.steps[-1].inputs == [InputSpec("visits", key) for key in keys[1:]]
        # One altered partition of three, and none of them is given on.
        with (tmp_path / "own" / "visits" / f"partition={keys[2]}.parquet").open("ab") as file:
            file.write(b" ")
        received.clear()
        result = materialize(node, visits, window, select=["window"], partition=keys[3], **options)
    assert get_step_failure(result, "window")[1]["comity/causes"][0]["code"] == "digest_differs"
    assert received == {}


def test_self_dependent_asset_verifies_its_previous_partition(node: FakeNode, tmp_path: Path) -> None:
    before = dg.TimeWindowPartitionMapping(
        start_offset=-1, end_offset=-1, allow_nonexistent_upstream_partitions=True
    )

    @dg.asset(partitions_def=DAYS, ins={"past": dg.AssetIn("total", partition_mapping=before)})
    def total(past: Any) -> pd.DataFrame:
        return pd.DataFrame({"n": [1 if past is None else int(past["n"][0]) + 1]})

    node.default_decision = decide_execute
    options: dict[str, Any] = {"resources": {"io_manager": build_files_manager(tmp_path)}}
    for key in ("2024-01-01", "2024-01-02"):
        assert materialize(node, total, partition=key, **options).success
    assert node.steps[-1].inputs == [InputSpec("total", "2024-01-01")]
    with (tmp_path / "own" / "total" / "partition=2024-01-02.parquet").open("ab") as file:
        file.write(b" ")
    result = materialize(node, total, partition="2024-01-03", **options)
    assert get_step_failure(result, "total")[1]["comity/causes"][0]["code"] == "digest_differs"


@pytest.mark.quick
def test_partition_range_run_reads_matching_input_partitions(node: FakeNode, tmp_path: Path) -> None:
    policy = dg.BackfillPolicy.single_run()

    @dg.asset(partitions_def=DAYS, backfill_policy=policy)
    def visits(context: dg.AssetExecutionContext) -> dict[str, pd.DataFrame]:
        return {key: pd.DataFrame({"day": [key]}) for key in context.partition_keys}

    @dg.asset(partitions_def=DAYS, backfill_policy=policy)
    def cleaned(visits: dict[str, pd.DataFrame]) -> dict[str, pd.DataFrame]:
        return visits

    node.default_decision = decide_execute
    tags = {
        "dagster/asset_partition_range_start": "2024-01-02",
        "dagster/asset_partition_range_end": "2024-01-04",
    }
    result = materialize(
        node, visits, cleaned, tags=tags, resources={"io_manager": build_files_manager(tmp_path)}
    )
    assert result.success
    keys = ["2024-01-02", "2024-01-03", "2024-01-04"]
    assert [input_entry.partition for input_entry in node.steps[-1].inputs] == keys
    assert [read.partition for read in node.reads] == keys
    assert set(get_materialization_metadata(result)) == {
        f"{name}[{key}]" for name in ("visits", "cleaned") for key in keys
    }
