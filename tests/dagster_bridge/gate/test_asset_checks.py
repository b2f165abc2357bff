"""Tests that asset check results are recorded for the checked version, and that blocking failures stop the commit."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client import CheckRequest, CheckResponse, StepRequest, StepResponse
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, ScriptedApiError, decide_execute, decide_ungoverned, make_restrict_decider

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

WARN = dg.AssetCheckSeverity.WARN


@pytest.fixture
def node(node: FakeNode) -> FakeNode:
    node.otherwise = decide_execute
    return node


@pytest.fixture
def resources(tmp_path: Path) -> dict[str, Any]:
    return {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"))}


def frame() -> pd.DataFrame:
    return pd.DataFrame({"time": [1, 2]})


def rows_there(*, blocking: bool = False) -> dg.AssetCheckSpec:
    return dg.AssetCheckSpec("rows_there", asset="released", blocking=blocking)


def made(result: Callable[[], Any], *, blocking: bool = False) -> dg.AssetsDefinition:
    """An asset whose own function says what its check finds."""

    @dg.asset(check_specs=[rows_there(blocking=blocking)])
    def released():  # Dagster takes no annotation for it here
        return dg.MaterializeResult(value=frame(), check_results=[result()])

    return released


def ok(**options: Any) -> dg.AssetCheckResult:
    return dg.AssetCheckResult(passed=True, **options)


def bad(**options: Any) -> dg.AssetCheckResult:
    return dg.AssetCheckResult(passed=False, **options)


def said(node: FakeNode) -> list[tuple[str, str, str, bool, str]]:
    return [(each.asset, each.partition, each.check, each.passed, each.severity) for each in node.checks]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("result", "wanted"),
    [
        (ok, ("released", "", "rows_there", True, "error")),
        (bad, ("released", "", "rows_there", False, "error")),
        (lambda: bad(severity=WARN), ("released", "", "rows_there", False, "warn")),
    ],
)
def test_inline_check_result_is_recorded_for_new_version(
    node: FakeNode, resources: dict[str, Any], result: Callable[[], Any], wanted: tuple[Any, ...]
) -> None:
    assert materialize(node, made(result), resources=resources).success
    assert said(node) == [wanted]
    assert node.checks[0].actuation == node.ledger["clinic-north.example/released", ""][1]
    assert [path for path, _ in node.calls].index("/v1/actuations") < [p for p, _ in node.calls].index(
        "/v1/checks"
    ), "of a version that is not recorded there is nothing to say"


@pytest.mark.slow
def test_failed_blocking_check_prevents_commit(
    node: FakeNode, resources: dict[str, Any], tmp_path: Path
) -> None:
    assert materialize(node, made(ok, blocking=True), resources=resources).success
    before = (tmp_path / "own" / "released.parquet").read_bytes()
    result = materialize(node, made(bad, blocking=True), resources=resources)
    text, metadata = get_step_failure(result, "released")
    assert "The blocking asset check rows_there failed" in text
    assert metadata["comity/causes"][0]["code"] == "check_failed"
    (discarded,) = node.discards
    assert [(c.code, c.parameters) for c in discarded.causes] == [("check_failed", {"check": "rows_there"})]
    assert (tmp_path / "own" / "released.parquet").read_bytes() == before
    assert len(node.materializations) == 1
    assert len(node.checks) == 1, "nothing is said of a version that nobody can read"


@pytest.mark.slow
@pytest.mark.parametrize("result", [ok, lambda: bad(severity=WARN)])
def test_blocking_check_that_passes_or_warns_does_not_block(
    node: FakeNode, resources: dict[str, Any], result: Callable[[], Any]
) -> None:
    assert materialize(node, made(result, blocking=True), resources=resources).success


@pytest.mark.slow
def test_check_result_yielded_after_output_is_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    @dg.asset(check_specs=[rows_there()])
    def released() -> Iterator[Any]:
        yield dg.Output(frame())
        yield bad()

    assert materialize(node, released, resources=resources).success
    assert said(node) == [("released", "", "rows_there", False, "error")]


def test_passed_check_warns_about_a_failure_that_the_node_cannot_withdraw(
    node: FakeNode, resources: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    @dg.asset(check_specs=[rows_there()])
    def released() -> Iterator[Any]:
        yield dg.Output(frame())
        yield ok()

    response = CheckResponse("0b" * 32, counts=True, remaining_failures=["0c" * 32])
    monkeypatch.setattr(node, "_check", lambda _: response)
    with dg.DagsterInstance.ephemeral() as instance:
        result = materialize(node, released, resources=resources, instance=instance)
        messages = [entry.user_message for entry in instance.all_logs(result.run_id)]
    command = f"comity verification withdraw {'0c' * 8} --organization-key FILE"
    assert result.success
    assert sum(message.endswith(command) for message in messages) == 1


def reads_governed(form: StepRequest) -> StepResponse:
    """A step that makes nothing under a permit, and reads something governed."""
    return dataclasses.replace(decide_ungoverned(form), governed_inputs=["released"])


def checking() -> list[Any]:
    @dg.asset
    def released() -> pd.DataFrame:
        return frame()

    @dg.asset_check(asset="released")
    def rows_there(released: pd.DataFrame) -> dg.AssetCheckResult:
        return dg.AssetCheckResult(passed=len(released) > 5)

    return [released, rows_there]


def test_standalone_check_is_recorded_for_version_it_read(node: FakeNode, resources: dict[str, Any]) -> None:
    node.decisions["released_rows_there"] = reads_governed
    assert materialize(node, *checking(), resources=resources).success
    assert said(node) == [("released", "", "rows_there", False, "error")]
    assert node.checks[0].actuation == node.ledger["clinic-north.example/released", ""][1]


def test_check_result_is_recorded_for_every_materialized_partition(
    node: FakeNode, resources: dict[str, Any]
) -> None:
    days = dg.StaticPartitionsDefinition(["a", "b"])

    @dg.asset(check_specs=[rows_there()], partitions_def=days, backfill_policy=dg.BackfillPolicy.single_run())
    def released(context):  # as above
        tables = {key: frame() for key in context.partition_keys}
        return dg.MaterializeResult(value=tables, check_results=[bad()])

    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    assert materialize(node, released, resources=resources, tags=tags).success
    assert sorted(said(node)) == [
        ("released", "a", "rows_there", False, "error"),
        ("released", "b", "rows_there", False, "error"),
    ]


def refuse(_: CheckRequest) -> None:
    raise ScriptedApiError(503, "governance_missing")


def test_step_fails_if_failed_check_cannot_be_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    """Else what the check bars would be used, and nothing would say why not."""
    node.on_check = refuse
    result = materialize(node, made(bad), resources=resources)
    assert not result.success
    assert get_step_failure(result, "released")[0]


def test_step_succeeds_if_passed_check_cannot_be_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    node.on_check = refuse
    assert materialize(node, made(ok), resources=resources).success


@pytest.mark.slow
def test_checks_of_ungoverned_assets_are_not_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    node.otherwise = decide_ungoverned
    assert materialize(node, made(bad), resources=resources).success
    assert materialize(node, *checking(), resources=resources).success
    assert node.checks == []


def test_failed_check_is_not_attributed_to_previous_partition(
    node: FakeNode, resources: dict[str, Any], tmp_path: Path
) -> None:
    days = dg.DailyPartitionsDefinition("2026-01-01", end_date="2026-01-05")
    yesterday = dg.TimeWindowPartitionMapping(start_offset=-1, end_offset=-1)
    passed = [True]

    @dg.asset(
        partitions_def=days,
        check_specs=[rows_there(blocking=True)],
        ins={"released": dg.AssetIn(partition_mapping=yesterday)},
    )
    def released(released: Any):
        del released
        return dg.MaterializeResult(value=frame(), check_results=[dg.AssetCheckResult(passed=passed[0])])

    assert materialize(node, released, partition="2026-01-01", resources=resources).success
    passed[0] = False
    assert not materialize(node, released, partition="2026-01-02", resources=resources).success
    assert [(each.partition, each.passed) for each in node.checks] == [("2026-01-01", True)]
    assert [each.partition for each in node.discards] == ["2026-01-02"]


# Evaluations and observations


def evaluated(**options: Any) -> dg.AssetCheckEvaluation:
    return dg.AssetCheckEvaluation(dg.AssetKey("released"), "rows_there", **{"passed": False, **options})


def not_counted(instance: dg.DagsterInstance, result: dg.ExecuteInProcessResult) -> list[str]:
    entries = instance.all_logs(result.run_id)
    return [
        e.user_message for e in entries if e.level == 30 and "To have a result recorded" in e.user_message
    ]


def reporting(evaluation: dg.AssetCheckEvaluation, how: str, **options: Any) -> dg.AssetsDefinition:
    @dg.asset(**options)
    def released(context) -> Iterator[Any]:
        if how == "logged":
            context.log_event(evaluation)
        elif how == "before":
            yield evaluation
        yield dg.Output({key: frame() for key in "ab"} if options else frame())
        if how == "after":
            yield evaluation

    return released


@pytest.mark.parametrize("how", ["logged", "before", "after"])
def test_check_evaluation_event_is_recorded_for_new_version(
    node: FakeNode, resources: dict[str, Any], how: str
) -> None:
    assert materialize(node, reporting(evaluated(), how), resources=resources).success
    assert said(node) == [("released", "", "rows_there", False, "error")]


@pytest.mark.parametrize("how", ["logged", "before"])
def test_failed_blocking_check_evaluation_stops_write(
    node: FakeNode, resources: dict[str, Any], how: str
) -> None:
    result = materialize(node, reporting(evaluated(blocking=True), how), resources=resources)
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "check_failed"
    assert node.materializations == []


@pytest.mark.skipif(not hasattr(evaluated(), "partition"), reason="this Dagster has no checks of partitions")
@pytest.mark.parametrize("how", ["before", "after"])
def test_check_evaluation_applies_only_to_its_partition(
    node: FakeNode, resources: dict[str, Any], how: str
) -> None:
    node.otherwise = make_restrict_decider(["time"])
    days = dg.StaticPartitionsDefinition(["a", "b"])
    options = {"partitions_def": days, "backfill_policy": dg.BackfillPolicy.single_run()}
    asset = reporting(evaluated(partition="b", metadata={"row": "secret"}), how, **options)
    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    result = materialize(node, asset, resources=resources, tags=tags)
    assert said(node) == [("released", "b", "rows_there", False, "error")]
    assert [(seen.partition, seen.metadata) for seen in result.get_asset_check_evaluations()] == [("b", {})]


@pytest.mark.parametrize("target", ["none", "newest", "earlier"])
def test_check_evaluation_applies_to_input_unless_it_targets_earlier_version(
    node: FakeNode, resources: dict[str, Any], target: str
) -> None:
    from dagster._core.definitions.asset_checks.asset_check_evaluation import (
        AssetCheckEvaluationTargetMaterializationData as Target,
    )

    @dg.asset
    def reader(context, released: pd.DataFrame) -> pd.DataFrame:
        (newest,) = context.instance.fetch_materializations(dg.AssetKey("released"), limit=1).records
        named = Target(storage_id=newest.storage_id - (target == "earlier"), run_id="run", timestamp=1.0)
        context.log_event(evaluated(target_materialization_data=None if target == "none" else named))
        return released

    with dg.DagsterInstance.ephemeral() as instance:
        result = materialize(node, checking()[0], reader, resources=resources, instance=instance)
        assert (len(node.checks), len(not_counted(instance, result))) == (
            (0, 1) if target == "earlier" else (1, 0)
        )


def untied(form: str) -> dg.Definitions:
    """Definitions that report a failed check of `released`, and never see a version of it."""

    @dg.op
    def looks(context) -> int:
        context.log_event(evaluated())
        return 1

    @dg.op
    def writes(_number: int) -> pd.DataFrame:
        return frame()

    @dg.observable_source_asset(name="released")
    def source(context):
        if form == "source logs":
            context.log_event(evaluated())
        return dg.ObserveResult(check_results=[bad(check_name="rows_there")] * (form == "source returns"))

    if form == "op":
        return dg.Definitions(jobs=[dg.GraphDefinition("run", node_defs=[looks]).to_job()])
    assets = {
        "graph": dg.graph_asset(name="released")(lambda: writes(looks())),
        "check": dg.asset_check(asset="released", name="rows_there")(lambda: bad()),  # noqa: PLW0108  # no options
        "observation": observing(),
    }
    return dg.Definitions(assets=[assets.get(form, source)])


def observing(**metadata: str) -> dg.AssetsDefinition:
    @dg.multi_observable_source_asset(
        specs=[dg.AssetSpec("released", metadata=metadata)], check_specs=[rows_there()]
    )
    def observed() -> Iterator[dg.ObserveResult]:
        yield dg.ObserveResult(asset_key="released", check_results=[bad()])

    return observed


@pytest.mark.parametrize("form", ["op", "graph", "check", "observation", "source logs", "source returns"])
def test_warns_when_failed_check_cannot_be_tied_to_version(node: FakeNode, form: str) -> None:
    node.set_governed_patterns("released")
    node.otherwise = (
        decide_execute if form == "graph" else decide_ungoverned if form == "op" else reads_governed
    )
    defs = govern(untied(form), home=node.home, code_root=node.home, wait_max_s=0.0)
    with dg.DagsterInstance.ephemeral() as instance:
        job = defs.resolve_job_def("run") if form == "op" else defs.resolve_implicit_global_asset_job_def()
        result = job.execute_in_process(instance=instance)
        (warning,) = not_counted(instance, result)
    assert "return an AssetCheckResult from an @asset_check that loads the asset" in warning
    assert node.checks == []


def test_failed_check_of_ungoverned_asset_logs_no_warning(node: FakeNode) -> None:
    node.set_governed_patterns("other")
    node.otherwise = decide_ungoverned
    with dg.DagsterInstance.ephemeral() as instance:
        assert (
            not_counted(instance, materialize(node, reporting(evaluated(), "logged"), instance=instance))
            == []
        )


def test_observation_check_is_recorded_only_if_declared_file_is_unchanged(
    node: FakeNode, tmp_path: Path
) -> None:
    file = tmp_path / "released.parquet"

    @dg.asset(metadata={"comity/data": str(file)})
    def released() -> None:
        frame().to_parquet(file)

    assert materialize(node, released).success
    node.otherwise = reads_governed
    observed = observing(**{"comity/data": str(file)})
    defs = govern(dg.Definitions(assets=[observed]), home=node.home, code_root=node.home, wait_max_s=0.0)
    job = defs.resolve_implicit_global_asset_job_def()
    with dg.DagsterInstance.ephemeral() as instance:
        assert not_counted(instance, job.execute_in_process(instance=instance)) == []
        frame().head(1).to_parquet(file)
        assert len(not_counted(instance, job.execute_in_process(instance=instance))) == 1
    assert said(node) == [("released", "", "rows_there", False, "error")]
