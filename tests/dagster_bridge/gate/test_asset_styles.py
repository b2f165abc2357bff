"""Tests that every style of Dagster asset is gated, restricted, and verified, or left unchanged if ungoverned.

Each style materializes `released`, or several assets, from the governed table `patients`.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dagster_runs
from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.client.step_schemas import StartRequest
from dagster_runs import Runnable, get_materialization_metadata, get_step_failure, normalize_event_log
from fake_node import (
    MEMBER,
    FakeNode,
    decide_execute,
    decide_refuse,
    decide_ungoverned,
    make_restrict_decider,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.filterwarnings("ignore::dagster.PreviewWarning"),
]

RunCallback: TypeAlias = Callable[[], None]
"""Called by each function of a form when it runs."""


@dataclass(frozen=True)
class AssetStyle:
    """Assets, how they are run, and which files they make."""

    assets: list[Runnable]
    files: list[str] = field(default_factory=lambda: ["released"])
    partition: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict[str, str])
    select: list[str] | None = None
    resources: Mapping[str, Any] = field(default_factory=dict[str, Any])
    dynamic: list[str] = field(default_factory=list[str])


def build_source() -> dg.AssetsDefinition:
    @dg.asset(name="patients")
    def made() -> pd.DataFrame:
        return pd.DataFrame({"inst": [901, 902], "time": [5, 6]})

    return made


RETRY = dg.RetryPolicy(max_retries=2)


def build_copying_asset(on_run: RunCallback, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(retry_policy=RETRY, **options)
    def released(patients: pd.DataFrame) -> pd.DataFrame:
        on_run()
        return patients

    return released


def plain(on_run: RunCallback) -> AssetStyle:
    return AssetStyle([build_copying_asset(on_run)])


def renamed_input(on_run: RunCallback) -> AssetStyle:
    @dg.asset(ins={"table": dg.AssetIn(key="patients")}, retry_policy=RETRY)
    def released(table):
        on_run()
        return table

    return AssetStyle([released])


def arrow(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY)
    def released(context: dg.AssetExecutionContext, patients: pa.Table) -> pa.Table:
        on_run()
        return patients

    return AssetStyle([released])


def coroutine(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY)
    async def released(patients: pd.DataFrame) -> pd.DataFrame:
        on_run()
        return patients

    return AssetStyle([released])


def output(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY)
    def released(patients: pd.DataFrame) -> dg.Output[pd.DataFrame]:
        on_run()
        return dg.Output(patients, metadata={"rows": 2}, data_version=dg.DataVersion("seven"))

    return AssetStyle([released])


def generator(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY)
    def released(patients: pd.DataFrame) -> Iterator[object]:
        on_run()
        yield dg.AssetObservation("patients", metadata={"seen": 1})
        yield dg.Output(patients)

    return AssetStyle([released])


def returned_generator(on_run: RunCallback) -> AssetStyle:
    def outputs(table: pd.DataFrame) -> Iterator[object]:
        yield dg.Output(table)

    @dg.asset(retry_policy=RETRY)
    def released(patients: pd.DataFrame) -> Any:
        on_run()
        return outputs(patients)

    return AssetStyle([released])


def materialize_result(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY, check_specs=[dg.AssetCheckSpec("whole", asset="released")])
    def released(patients: pd.DataFrame):
        on_run()
        return dg.MaterializeResult(
            value=patients, metadata={"rows": 2}, check_results=[dg.AssetCheckResult(passed=True)]
        )

    return AssetStyle([released])


def multi_asset(on_run: RunCallback) -> AssetStyle:
    @dg.multi_asset(
        outs={name: dg.AssetOut(is_required=False) for name in ("left", "menu", "released")},
        can_subset=True,
        retry_policy=RETRY,
    )
    def several(context: dg.AssetExecutionContext, patients: pd.DataFrame) -> Iterator[dg.Output[Any]]:
        on_run()
        for name in sorted(context.op_execution_context.selected_output_names):
            yield dg.Output(patients, name)

    return AssetStyle([several], files=["menu", "released"], select=["menu", "released"])


def multi_asset_of_results(on_run: RunCallback) -> AssetStyle:
    names = ["left", "released"]

    @dg.multi_asset(outs={name: dg.AssetOut() for name in names}, retry_policy=RETRY)
    def several(patients: pd.DataFrame):
        on_run()
        return tuple(dg.MaterializeResult(asset_key=name, value=patients) for name in names)

    return AssetStyle([several], files=names)


def graph_asset(on_run: RunCallback) -> AssetStyle:
    @dg.op(retry_policy=RETRY)
    def clean(patients: pd.DataFrame) -> pd.DataFrame:
        on_run()
        return patients

    @dg.op(out=dg.DynamicOut())
    def split(patients: pd.DataFrame) -> Iterator[dg.DynamicOutput[Any]]:
        for inst, rows in patients.groupby("inst"):
            yield dg.DynamicOutput(rows, mapping_key=f"i{inst}", metadata={"rows": len(rows)})

    @dg.op
    def join(parts: list[pd.DataFrame]) -> pd.DataFrame:
        return pd.concat(parts, ignore_index=True)

    def released(patients: pd.DataFrame) -> Any:
        return join(split(clean(patients)).collect())

    return AssetStyle([dg.graph_asset(released)])


def graph_multi_asset(on_run: RunCallback) -> AssetStyle:
    @dg.op(retry_policy=RETRY, out={"one": dg.Out(), "two": dg.Out()})
    def halves(patients: pd.DataFrame) -> tuple[Any, Any]:
        on_run()
        return patients, patients

    def several(patients: pd.DataFrame) -> Any:
        first, second = halves(patients)
        return {"left": first, "released": second}

    outs = {"left": dg.AssetOut(), "released": dg.AssetOut()}
    return AssetStyle([dg.graph_multi_asset(outs=outs)(several)], files=["left", "released"])


class Settings(dg.Config):
    rows: int = 2


class Registry(dg.ConfigurableResource[Any]):
    name: str


def config_and_resources(on_run: RunCallback) -> AssetStyle:
    @dg.asset(retry_policy=RETRY)
    def released(patients: pd.DataFrame, config: Settings, registry: Registry) -> pd.DataFrame:
        on_run()
        assert registry.name == "hospital"
        return patients.head(config.rows)

    return AssetStyle([released], resources={"registry": Registry(name="hospital")})


def other_key(on_run: RunCallback) -> AssetStyle:
    released = build_copying_asset(on_run, io_manager_key="files", key=["exports", "released"])
    return AssetStyle([released], files=["exports/released"])


def of_static_partitions(on_run: RunCallback) -> AssetStyle:
    released = build_copying_asset(on_run, partitions_def=dg.StaticPartitionsDefinition(["north", "south"]))
    return AssetStyle([released], files=["released/partition=south"], partition="south")


def of_days_in_one_run(on_run: RunCallback) -> AssetStyle:
    @dg.asset(
        retry_policy=RETRY,
        partitions_def=dg.DailyPartitionsDefinition("2024-01-01"),
        backfill_policy=dg.BackfillPolicy.single_run(),
    )
    def released(context: dg.AssetExecutionContext, patients: pd.DataFrame) -> dict[str, pd.DataFrame]:
        on_run()
        return dict.fromkeys(context.partition_keys, patients)

    days = ["2024-01-05", "2024-01-06"]
    tags: dict[str, str] = dict(zip(RANGE, days, strict=True))
    return AssetStyle([released], files=[f"released/partition={day}" for day in days], tags=tags)


RANGE = ("dagster/asset_partition_range_start", "dagster/asset_partition_range_end")


def of_two_dimensions(on_run: RunCallback) -> AssetStyle:
    dimensions = {
        "day": dg.DailyPartitionsDefinition("2024-01-01"),
        "site": dg.StaticPartitionsDefinition(["north"]),
    }

    released = build_copying_asset(on_run, partitions_def=dg.MultiPartitionsDefinition(dimensions))
    partition = dg.MultiPartitionKey({"day": "2024-01-05", "site": "north"})
    return AssetStyle([released], files=["released/partition=2024-01-05%7Cnorth"], partition=partition)


def of_dynamic_partitions(on_run: RunCallback) -> AssetStyle:
    released = build_copying_asset(on_run, partitions_def=dg.DynamicPartitionsDefinition(name="sites"))
    return AssetStyle([released], files=["released/partition=a"], partition="a", dynamic=["a", "b"])


def of_its_own_yesterday(on_run: RunCallback) -> AssetStyle:
    days = dg.DailyPartitionsDefinition("2024-01-01")
    before = dg.TimeWindowPartitionMapping(
        start_offset=-1, end_offset=-1, allow_nonexistent_upstream_partitions=True
    )

    @dg.asset(
        retry_policy=RETRY,
        partitions_def=days,
        ins={"yesterday": dg.AssetIn("released", partition_mapping=before)},
    )
    def released(yesterday: Any, patients: pd.DataFrame) -> pd.DataFrame:
        on_run()
        assert yesterday is None
        return patients

    return AssetStyle([released], files=["released/partition=2024-01-01"], partition="2024-01-01")


STYLES = [
    plain,
    renamed_input,
    arrow,
    coroutine,
    output,
    generator,
    returned_generator,
    materialize_result,
    multi_asset,
    multi_asset_of_results,
    graph_asset,
    graph_multi_asset,
    config_and_resources,
    other_key,
    of_static_partitions,
    of_days_in_one_run,
    of_two_dimensions,
    of_dynamic_partitions,
    of_its_own_yesterday,
]
parametrize_styles = pytest.mark.parametrize("form", STYLES, ids=lambda form: form.__name__)


CACHED_SOURCE: list[tuple[dict[str, bytes], tuple[str, str]]] = []
"""What lies there once `patients` is made, and its entry in the node's ledger."""


class StyleBench:
    """Runs a form on `patients`, which are there under lineage."""

    def __init__(self, node: FakeNode, folder: Path, form: Callable[[RunCallback], AssetStyle]) -> None:
        self.node = node
        self.executed_styles: list[str] = []
        self.base = folder / "own"
        self.started_partitions: list[set[tuple[str, str]]] = []
        self.form = form(self._record_run)
        self._name = form.__name__
        files = GovernedFilesIOManager(base=str(self.base))
        self.resources = {"io_manager": files, "files": files, **self.form.resources}
        node.default_decision = decide_execute
        self.source = build_source()
        self._seed_patients()

    def _record_run(self) -> None:
        self.executed_styles.append(self._name)
        starts = self.node.list_requests("/v1/starts", StartRequest)
        self.started_partitions.append(
            {(start.asset, day) for start in starts for day in (start.partition, *start.also)}
        )

    def _seed_patients(self) -> None:
        """Make them once, and for every other bench lay down what was made, with its record."""
        key = (f"{MEMBER}/patients", "")
        if not CACHED_SOURCE:
            assert dagster_runs.materialize(self.node, self.source, resources=self.resources).success
            self.node.calls.clear()
            contents = {path.name: path.read_bytes() for path in self.base.glob("patients.*")}
            CACHED_SOURCE.append((contents, self.node.ledger[key]))
            return
        contents, self.node.ledger[key] = CACHED_SOURCE[0]
        self.base.mkdir(parents=True)
        for name, data in contents.items():
            (self.base / name).write_bytes(data)

    def run(self, *, governed: bool = True) -> dg.ExecuteInProcessResult:
        assets = [self.source, *self.form.assets]
        names = self.form.select or sorted(
            "/".join(key.path)
            for asset in self.form.assets
            for key in (asset.keys if isinstance(asset, dg.AssetsDefinition) else [asset.key])
        )
        with dg.DagsterInstance.ephemeral() as instance:
            if self.form.dynamic:
                instance.add_dynamic_partitions("sites", self.form.dynamic)
            options: dict[str, Any] = {"resources": self.resources, "instance": instance}
            options |= {"tags": dict(self.form.tags)}
            if governed:
                return dagster_runs.materialize(
                    self.node, *assets, select=names, partition=self.form.partition, **options
                )
            return dg.materialize(
                assets,
                selection=names,
                partition_key=self.form.partition,
                raise_on_error=False,
                **options,
            )

    def files(self) -> list[str]:
        """What lies there besides the source and values between ops."""
        paths = (path.relative_to(self.base) for path in self.base.rglob("*.parquet"))
        return sorted(str(path.with_suffix("")) for path in paths if str(path) != "patients.parquet")


def get_failed_step(result: dg.ExecuteInProcessResult) -> str:
    """The step that failed first."""
    return next(event.step_key or "" for event in result.all_events if event.is_step_failure)


@pytest.fixture
def bench(node: FakeNode, tmp_path: Path, form: Callable[[RunCallback], AssetStyle]) -> StyleBench:
    return StyleBench(node, tmp_path, form)


@parametrize_styles
def test_refused_asset_does_not_read_run_or_retry(node: FakeNode, bench: StyleBench) -> None:
    node.default_decision = decide_refuse
    result = bench.run()
    _, metadata = get_step_failure(result, get_failed_step(result))
    assert metadata["comity/outcome"] == "refuse"
    assert metadata["comity/causes"][0]["code"] == "purpose_not_allowed"
    assert metadata["comity/votes"]["clinic-south.example"] == "refuse"
    assert not any(event.is_step_up_for_retry for event in result.all_events)
    assert (bench.executed_styles, bench.files(), node.reads) == ([], [], [])
    assert get_materialization_metadata(result) == {}


@parametrize_styles
def test_restriction_is_applied_to_files_of_every_asset_style(
    node: FakeNode, form: Callable[[RunCallback], AssetStyle], bench: StyleBench
) -> None:
    node.default_decision = make_restrict_decider(["time"])
    result = bench.run()
    assert result.success
    assert bench.files() == sorted(bench.form.files)
    for name in bench.form.files:
        path = bench.base / f"{name}.parquet"
        assert pq.read_table(path).to_pydict() == {"time": [5, 6]}
        assert b"inst" not in path.read_bytes()
        assert path.with_name(f"{path.name}.comity").exists()
    materializations = get_materialization_metadata(result)
    assert len(materializations) == len(bench.form.files)
    for metadata in materializations.values():
        assert (metadata["comity/content"], metadata["comity/columns_withheld"]) == ("bound", ["inst"])
        # Of a graph, the op that makes the asset is not the one that loads what it is made from.
        loaded = {input_entry["asset"] for input_entry in metadata.get("comity/inputs", ())}
        assert loaded == ({"clinic-north.example/patients"} if form is not graph_asset else set())
    assert {read.asset for read in node.reads} == {"patients"}
    # Each output's start is recorded before any function of the form runs; the ops of a graph go on under it.
    slots = {(materialization.asset, materialization.partition) for materialization in node.materializations}
    assert len(slots) == len(node.materializations) == len(bench.form.files)
    assert bench.started_partitions == [slots] * len(bench.executed_styles)
    new_starts = [start for start in node.list_requests("/v1/starts", StartRequest) if not start.goes_on]
    assert sum(1 + len(start.also) for start in new_starts) == (
        0 if form in (graph_asset, graph_multi_asset) else len(slots)
    )


@parametrize_styles
def test_rejected_input_is_never_parsed(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, bench: StyleBench
) -> None:
    pq.write_table(pa.table({"inst": [1], "time": [1]}), bench.base / "patients.parquet")
    parsed: list[bytes] = []
    monkeypatch.setattr("comity.steps.tables.arrow.parse_table", lambda data, *_, **__: parsed.append(data))
    result = bench.run()
    text, metadata = get_step_failure(result, get_failed_step(result))
    assert re.search(r"patients \(.+\) was rejected: the bytes are not those that were made", text)
    assert metadata["comity/causes"][0]["code"] == "digest_differs"
    assert not any(event.is_step_up_for_retry for event in result.all_events)
    assert (bench.executed_styles, bench.files(), parsed) == ([], [], [])


@parametrize_styles
def test_govern_does_not_change_event_log_of_ungoverned_asset(
    node: FakeNode, tmp_path: Path, form: Callable[[RunCallback], AssetStyle]
) -> None:
    bench = StyleBench(node, tmp_path / "governed", form)
    node.default_decision = decide_ungoverned
    governed = bench.run()
    assert governed.success
    assert bench.executed_styles
    plain = StyleBench(node, tmp_path / "plain", form)
    node.set_governed_patterns("elsewhere.example/**")
    plain.resources |= {
        key: GovernedFilesIOManager(base=str(plain.base), home=str(node.home))
        for key in ("io_manager", "files")
    }
    expected = plain.run(governed=False)
    assert [line for line in normalize_event_log(governed) if "comity/" in line] == []
    assert normalize_log_paths(governed, bench.base) == normalize_log_paths(expected, plain.base)
    assert [path.name for path in bench.base.rglob("*.comity")] == ["patients.parquet.comity"]


def normalize_log_paths(result: dg.ExecuteInProcessResult, folder: Path) -> list[str]:
    return [line.replace(str(folder), "") for line in normalize_event_log(result)]
