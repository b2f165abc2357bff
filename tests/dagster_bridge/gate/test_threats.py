"""Tests the Dagster bridge's defenses against attacks, such as data leaks, forged events, and oversized files."""

import json
import os
import re
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dagster as dg
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client.step_schemas import (
    CodedReason,
    MaterializationRequest,
    PermittedOutput,
    ReadRequest,
    StepRequest,
    StepResponse,
)
from comity.steps.enforcement import restriction
from comity.steps.tables.arrow import ReadLimits, convert_to_arrow, parse_table, serialize_table
from comity.steps.tables.formats import UnwritableError
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import (
    MEMBER,
    FakeNode,
    ScriptedApiError,
    compute_fake_intent_id,
    decide_execute,
    make_restrict_decider,
)

SECRET = "Jane Doe, 1970-03-04"


def build_files_resources(folder: Path, **options: Any) -> dict[str, Any]:
    settings: dict[str, Any] = {"base": str(folder / "own"), "exchange": str(folder / "exchange"), **options}
    return {"io_manager": GovernedFilesIOManager(**settings)}


def decide_governed_reads(request: StepRequest) -> StepResponse:
    return StepResponse(
        intent="",
        outcome="ungoverned",
        governed_inputs=[f"{MEMBER}/{input_spec.asset}" for input_spec in request.inputs],
    )


def build_table_asset(name: str, table: object) -> dg.AssetsDefinition:
    @dg.asset(name=name)
    def made() -> pa.Table:
        return table

    return made


def is_written(node: FakeNode, value: int, resources: dict[str, Any]) -> bool:
    node.default_decision = decide_execute
    return materialize(
        node, build_table_asset("released", pa.table({"x": [value]})), resources=resources
    ).success


def serialize_events(result: dg.ExecuteInProcessResult) -> str:
    return "".join(dg.serialize_value(event) for event in result.all_events)


# Values in the event log


class LeakyValue:
    """A value whose every error shows it."""

    def __str__(self) -> str:
        raise RuntimeError(SECRET)

    __repr__ = __str__

    def __arrow_array__(self, type: object = None) -> object:  # noqa: A002
        raise RuntimeError(SECRET)


@pytest.mark.slow
def test_exception_raised_by_cell_value_does_not_leak_into_event_log(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset
    def released() -> Any:
        return pd.DataFrame({"time": [1, LeakyValue()]})

    node.default_decision = decide_execute
    result = materialize(node, released, resources=build_files_resources(tmp_path))
    assert not result.success
    assert SECRET not in serialize_events(result)


ACTS: dict[str, Callable[[], object]] = {
    "csv": lambda: parse_table(f'a,b\n"{SECRET}'.encode(), "csv", as_arrow=False),
    "parquet": lambda: parse_table(SECRET.encode(), "parquet", as_arrow=False),
    "frame": lambda: convert_to_arrow(pd.DataFrame({"a": [1, SECRET]})),
    "own class": lambda: convert_to_arrow(pd.DataFrame({"a": [1, LeakyValue()]})),
}


@pytest.mark.parametrize("action", ACTS)
def test_library_errors_do_not_leak_values_into_traceback(action: str) -> None:
    with pytest.raises(UnwritableError) as caught:
        ACTS[action]()
    traceback_text = "".join(traceback.format_exception(caught.value))
    assert SECRET not in traceback_text


# Reads of steps that make nothing


@pytest.mark.slow
def test_check_with_unverified_read_is_refused_when_unbound_reads_is_refuse(
    node: FakeNode, tmp_path: Path
) -> None:
    executed_steps: list[str] = []

    @dg.asset
    def released() -> pd.DataFrame:
        return pd.DataFrame({"time": [1]})

    @dg.asset_check(asset=released)
    def plausible() -> dg.AssetCheckResult:
        executed_steps.append("plausible")
        return dg.AssetCheckResult(passed=True)

    defs = dg.Definitions(assets=[released], asset_checks=[plausible])
    govern(defs, home=node.home, wait_max_s=0.0, unbound_reads="refuse")
    node.decisions = {"released": decide_execute}
    node.default_decision = decide_governed_reads
    result = dg.materialize(
        [released, plausible], resources=build_files_resources(tmp_path), raise_on_error=False
    )
    assert get_step_failure(result, "released_plausible")[1]["comity/causes"][0]["code"] == "input_not_bound"
    assert executed_steps == []


# Materializations that nobody decided


FORGED = {"comity/outcome": "execute", "comity/permit": "ff" * 32}


@pytest.mark.slow
@pytest.mark.parametrize("decide", [decide_execute, make_restrict_decider(["time"])])
def test_materialization_logged_through_context_is_refused(
    node: FakeNode, tmp_path: Path, decide: Any
) -> None:
    @dg.asset
    def released(context: dg.AssetExecutionContext) -> pd.DataFrame:
        context.log_event(dg.AssetMaterialization("of_another"))
        return pd.DataFrame({"time": [1]})

    node.default_decision = decide
    result = materialize(node, released, resources=build_files_resources(tmp_path))
    assert (
        get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "materialization_not_an_output"
    )
    assert get_materialization_metadata(result) == {}


def test_observation_logged_through_context_is_redacted(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset
    def released(context: dg.AssetExecutionContext) -> pd.DataFrame:
        context.log_event(dg.AssetObservation("released", metadata={"preview": SECRET}))
        return pd.DataFrame({"time": [1], "name": [SECRET]})

    node.default_decision = make_restrict_decider(["time"])
    result = materialize(node, released, resources=build_files_resources(tmp_path))
    assert result.success
    assert SECRET not in serialize_events(result)


def build_reporting_job(method: str, event: dg.AssetMaterialization) -> dg.JobDefinition:
    @dg.op(out={})
    def fake(context: dg.OpExecutionContext) -> Any:
        if method == "log_event":
            context.log_event(event)
        if method == "yield":
            yield event

    @dg.job
    def nightly() -> None:
        fake()

    return nightly


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("method", ["log_event", "yield"])
def test_ungoverned_step_cannot_report_materialization_of_governed_asset(node: FakeNode, method: str) -> None:
    node.set_governed_patterns(f"{MEMBER}/released")
    for event, code in (
        (dg.AssetMaterialization("released"), "materialization_not_an_output"),
        (dg.AssetMaterialization("scratch", metadata=FORGED), "metadata_reserved"),
        (dg.AssetMaterialization("scratch", metadata={"rows": 1}), None),
    ):
        job = build_reporting_job(method, event)
        govern(dg.Definitions(jobs=[job]), home=node.home, wait_max_s=0.0)
        result = job.execute_in_process(raise_on_error=False)
        assert result.success == (code is None)
        if code is not None:
            assert get_step_failure(result, "fake")[1]["comity/causes"][0]["code"] == code
            assert get_materialization_metadata(result) == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "decide", [decide_execute, lambda request: StepResponse(intent="", outcome="ungoverned")]
)
def test_output_with_forged_comity_metadata_is_refused(node: FakeNode, tmp_path: Path, decide: Any) -> None:
    @dg.asset
    def released() -> dg.Output[pd.DataFrame]:
        return dg.Output(pd.DataFrame({"time": [1]}), metadata=FORGED)

    node.default_decision = decide
    result = materialize(node, released, resources=build_files_resources(tmp_path))
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "metadata_reserved"


# Two assets and one file


@pytest.mark.slow
def test_partition_file_cannot_be_read_as_another_asset(node: FakeNode, tmp_path: Path) -> None:
    received_values: list[object] = []

    @dg.asset(partitions_def=dg.StaticPartitionsDefinition(["north"]))
    def released() -> pd.DataFrame:
        return pd.DataFrame({"x": ["governed"]})

    source = dg.AssetSpec(["released", "north"]).with_io_manager_key("io_manager")

    @dg.asset(ins={"table": dg.AssetIn(["released", "north"])})
    def steal(table: pd.DataFrame) -> pd.DataFrame:
        received_values.append(table)
        return table

    node.set_governed_patterns(f"{MEMBER}/released")
    node.decisions = {"released": decide_execute}
    assert materialize(node, released, partition="north", resources=build_files_resources(tmp_path)).success
    result = materialize(node, source, steal, select=["steal"], resources=build_files_resources(tmp_path))
    assert "There is no file for released/north" in get_step_failure(result, "steal")[0]
    assert received_values == []


# Values that hide in types


class Coded(pa.ExtensionType):
    """A dictionary under a type of its own."""

    def __init__(self) -> None:
        super().__init__(pa.dictionary(pa.int32(), pa.string()), "tests.coded")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage: object, serialized: bytes) -> "Coded":
        return cls()


@pytest.mark.parametrize("mode", ["restrict", "execute"])
def test_dictionary_in_extension_type_cannot_leak_withheld_values(mode: Any) -> None:
    codes = pa.array([0, 0, 0, 1], pa.int32())
    dictionary_array = pa.DictionaryArray.from_arrays(codes, pa.array(["kept", SECRET]))
    table = pa.table({"age": pa.ExtensionArray.from_storage(Coded(), dictionary_array), "inst": [1, 1, 1, 2]})
    groups = CodedReason("min_group_rows", {"column": "inst", "rows": 3})
    output = PermittedOutput("c.example/released", "", mode, ["age", "inst"], True, [groups])
    with pytest.raises(UnwritableError, match="'age' has an extension type"):
        restriction.restrict_table(table, output)
    plain = restriction.restrict_table(table.set_column(0, "age", dictionary_array), output).table
    assert SECRET.encode() not in serialize_table(plain, "parquet")


# The last good file


def fail_materialization(node: FakeNode, monkeypatch: pytest.MonkeyPatch, *, recorded: bool) -> None:
    """Let the node say no, or record and then fall silent."""
    actuate = node._record_materialization

    def handle_materialization(request: MaterializationRequest) -> object:
        if recorded:
            actuate(request)
            raise ScriptedApiError(500, "internal")
        raise ScriptedApiError(409, "adverse_held")

    monkeypatch.setattr(node, "_record_materialization", handle_materialization)


def load_released_value(folder: Path, node: FakeNode, **options: Any) -> Any:
    manager = GovernedFilesIOManager(base=str(folder / "own"), home=str(node.home), **options)
    defs = dg.Definitions(assets=[build_table_asset("released", None)], resources={"io_manager": manager})
    return defs.load_asset_value("released", python_type=pd.DataFrame)


def test_previous_file_is_preserved_when_node_refuses_record(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert is_written(node, 1, build_files_resources(tmp_path))
    before = (tmp_path / "own" / "released.parquet").read_bytes()
    with monkeypatch.context() as patch:
        fail_materialization(node, patch, recorded=False)
        assert not is_written(node, 99, build_files_resources(tmp_path))
    assert (tmp_path / "own" / "released.parquet").read_bytes() == before
    assert list((tmp_path / "own" / ".next").iterdir()) == []
    assert load_released_value(tmp_path, node)["x"].tolist() == [1]
    (discard,) = node.discards
    assert [cause.code for cause in discard.causes] == ["adverse_held"]


def test_recorded_but_uncommitted_version_is_committed_on_next_read(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    resources = build_files_resources(tmp_path, publish=["released"])
    assert is_written(node, 1, resources)
    with monkeypatch.context() as patch:
        fail_materialization(node, patch, recorded=True)
        assert not is_written(node, 2, resources)
    node.set_governed_patterns(f"{MEMBER}/**")
    reloaded_table = load_released_value(
        tmp_path, node, publish=["released"], exchange=str(tmp_path / "exchange")
    )
    assert reloaded_table["x"].tolist() == [2]
    assert list((tmp_path / "own" / ".next").iterdir()) == []
    own_dir = tmp_path / "own"
    shared = tmp_path / "exchange" / MEMBER
    for name in ("released.parquet", "released.parquet.comity"):
        assert (own_dir / name).read_bytes() == (shared / name).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("moved", [0, 1])
def test_interrupted_file_swap_is_completed_on_next_read(node: FakeNode, tmp_path: Path, moved: int) -> None:
    assert is_written(node, 1, build_files_resources(tmp_path))
    own_dir = tmp_path / "own"
    pair = [own_dir / "released.parquet", own_dir / "released.parquet.comity"]
    new = [own_dir / ".next" / f"released.parquet.{'0' * 16}{suffix}" for suffix in ("", ".comity")]
    for path, staged_path in list(zip(pair, new, strict=True))[moved:]:
        path.replace(staged_path)
    pair[1].write_bytes(b"{}")
    assert load_released_value(tmp_path, node)["x"].tolist() == [1]
    assert list((own_dir / ".next").iterdir()) == []


@pytest.mark.slow
def test_stale_staged_files_are_deleted_on_next_write(node: FakeNode, tmp_path: Path) -> None:
    folder = tmp_path / "own" / ".next"
    folder.mkdir(parents=True)
    old, recent = (folder / f"released.parquet.{digit * 16}" for digit in "01")
    old.write_bytes(b"")
    recent.write_bytes(b"")
    os.utime(old, (1, 1))
    assert is_written(node, 1, build_files_resources(tmp_path))
    assert (old.exists(), recent.exists()) == (False, True)


# Columns that are not declared


def test_empty_column_schema_is_treated_as_undeclared(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset(metadata={"dagster/column_schema": dg.TableSchema(columns=[])})
    def released() -> pd.DataFrame:
        return pd.DataFrame({"x": [1]})

    materialize(node, released, resources=build_files_resources(tmp_path))
    assert node.steps[0].outputs[0].columns is None


# A few bytes that stand for many


def serialize_large_table(columns: int = 2, rows: int = 1_000_000) -> bytes:
    zeros = np.zeros(rows, dtype="int64")
    return serialize_table(pa.table({f"c{number}": zeros for number in range(columns)}), "parquet")


def test_small_parquet_file_with_many_rows_is_subject_to_read_limits() -> None:
    data = serialize_large_table()
    assert len(data) < 20_000
    with pytest.raises(UnwritableError, match="uses more than 1000000 bytes"):
        parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(1_000_000))
    within = parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(32_000_000, 1_000_000))
    assert within.num_rows == 1_000_000
    with pytest.raises(UnwritableError, match="its record specifies 7"):
        parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(32_000_000, 7))


@pytest.mark.slow
def test_small_parquet_file_with_repeated_long_value_exceeds_memory_limit() -> None:
    long_strings = pa.array(["x" * 1_000]).take(pa.array(np.zeros(20_000, dtype="int64")))
    data = serialize_table(pa.table({"a": long_strings}), "parquet")
    assert len(data) < 100_000
    with pytest.raises(UnwritableError) as caught:
        parse_table(data, "parquet", as_arrow=True, bounds=ReadLimits(1_000_000))
    assert caught.value.cause.code == "table_too_large"


def test_short_rows_of_wide_csv_count_at_full_width_toward_memory_limit() -> None:
    data = ("a" + ",a".join(str(n) for n in range(1_000)) + "\n" + "1\n" * 10_000).encode()
    with pytest.raises(UnwritableError, match="uses more than"):
        parse_table(data, "csv", as_arrow=False, bounds=ReadLimits(1_000_000))


@pytest.mark.slow
def test_partner_table_larger_than_partner_bytes_max_is_refused(node: FakeNode, tmp_path: Path) -> None:
    node.default_decision = decide_execute
    wide_asset = build_table_asset("released", pa.table({"a": np.zeros(100_000, dtype="int64")}))
    assert materialize(
        node, wide_asset, resources=build_files_resources(tmp_path, publish=["released"])
    ).success
    partner = dg.AssetSpec(["north", "released"], metadata={"comity/asset": f"{MEMBER}/released"})

    def run_reader(**options: Any) -> dg.ExecuteInProcessResult:
        @dg.asset(ins={"table": dg.AssetIn(["north", "released"])})
        def pooled(table: pd.DataFrame) -> pd.DataFrame:
            return table.head(1)

        return materialize(node, partner, pooled, resources=build_files_resources(tmp_path, **options))

    assert run_reader().success
    refused_read = run_reader(partner_bytes_max=100_000)
    assert get_step_failure(refused_read, "pooled")[1]["comity/causes"][0]["code"] == "table_too_large"
    (failed,) = (event for event in refused_read.all_events if event.is_step_failure)
    # All other frames are of Dagster and Comity.
    error = failed.step_failure_data.error
    assert (len(error.stack), error.cause, error.context) == (1, None, None)


# Reads, in words


def test_missing_input_file_is_reported_as_unavailable_and_retried(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset(ins={"table": dg.AssetIn(["later"])}, retry_policy=dg.RetryPolicy(max_retries=1))
    def pooled(table: pd.DataFrame) -> pd.DataFrame:
        return table

    source = dg.AssetSpec(["later"]).with_io_manager_key("io_manager")
    result = materialize(node, source, pooled, resources=build_files_resources(tmp_path))
    text, metadata = get_step_failure(result, "pooled")
    assert "There is no file for later" in text
    assert metadata["comity/outcome"] == "unavailable"
    assert metadata["comity/causes"][0]["code"] == "file_missing"
    assert sum(event.is_step_up_for_retry for event in result.all_events) == 1


@pytest.mark.slow
def test_refused_read_reports_partition(node: FakeNode, tmp_path: Path) -> None:
    days = dg.StaticPartitionsDefinition(["1", "2"])

    @dg.asset(partitions_def=days)
    def visits(context: dg.AssetExecutionContext) -> pd.DataFrame:
        return pd.DataFrame({"day": [context.partition_key]})

    @dg.asset(partitions_def=days)
    def pooled(visits: pd.DataFrame) -> pd.DataFrame:
        return visits

    node.default_decision = decide_execute
    assert materialize(node, visits, partition="1", resources=build_files_resources(tmp_path)).success
    own_dir = tmp_path / "own" / "visits"
    for name in ("parquet", "parquet.comity"):
        (own_dir / f"partition=2.{name}").write_bytes((own_dir / f"partition=1.{name}").read_bytes())
    result = materialize(
        node, visits, pooled, select=["pooled"], partition="2", resources=build_files_resources(tmp_path)
    )
    text, metadata = get_step_failure(result, "pooled")
    assert re.search(r"partition 2 of visits \(.+\) was rejected", text)
    assert metadata["comity/partition"] == "2"


def test_run_log_reports_waiting_for_quorum(node: FakeNode, capfd: pytest.CaptureFixture[str]) -> None:
    def decide_hold(request: StepRequest) -> StepResponse:
        return StepResponse(
            intent=compute_fake_intent_id(request), outcome="held", votes={"south.example": "silent"}
        )

    @dg.asset
    def released() -> None:
        return None

    node.decisions = {"released": [decide_hold, decide_execute]}
    assert materialize(node, released, wait_max_s=30.0, unbound_writes="allow").success
    stderr = capfd.readouterr().err
    # Of the 30 s some may have gone until the first answer.
    assert re.search(
        r"Comity: Step released is waiting up to (30|2\d) s for a quorum of members to become reachable"
        r" \(no response from south\.example\)",
        stderr,
    )


def test_import_without_dagster_suggests_installing_extra() -> None:
    code = (
        "import importlib.util as u, sys\n"
        "find = u.find_spec\n"
        "u.find_spec = lambda name, *a: None if name == 'dagster' else find(name, *a)\n"
        "from comity.dagster_bridge import govern"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert (
        "ModuleNotFoundError: comity.dagster_bridge requires Dagster. Install the `dagster` extra"
        " from the same source as Comity: pip install '/path/to/comity[dagster]'" in result.stderr
    )


@pytest.mark.slow
def test_read_request_includes_asset_and_partition(node: FakeNode, tmp_path: Path) -> None:
    """The fake's ledger is by partition; what it is asked is what it looks at."""
    read_requests: list[ReadRequest] = []
    node.on_read = read_requests.append
    assert is_written(node, 1, build_files_resources(tmp_path))
    assert load_released_value(tmp_path, node)["x"].tolist() == [1]
    assert [(request.asset, request.partition) for request in read_requests] == [("released", "")]
    assert (
        json.loads((tmp_path / "own" / "released.parquet.comity").read_text())["asset"]
        == f"{MEMBER}/released"
    )
    assert pq.read_table(tmp_path / "own" / "released.parquet").num_rows == 1
