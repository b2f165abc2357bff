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
    node.default_decision = decide_execute
    return node


@pytest.fixture
def resources(tmp_path: Path) -> dict[str, Any]:
    return {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"))}


def build_frame() -> pd.DataFrame:
    return pd.DataFrame({"time": [1, 2]})


def build_check_spec(*, blocking: bool = False) -> dg.AssetCheckSpec:
    return dg.AssetCheckSpec("rows_there", asset="released", blocking=blocking)


def build_checked_asset(result: Callable[[], Any], *, blocking: bool = False) -> dg.AssetsDefinition:
    """An asset whose own function says what its check finds."""

    @dg.asset(check_specs=[build_check_spec(blocking=blocking)])
    def released():  # Dagster takes no annotation for it here
        return dg.MaterializeResult(value=build_frame(), check_results=[result()])

    return released


def build_passed_result(**options: Any) -> dg.AssetCheckResult:
    return dg.AssetCheckResult(passed=True, **options)


def build_failed_result(**options: Any) -> dg.AssetCheckResult:
    return dg.AssetCheckResult(passed=False, **options)


def list_reported_checks(node: FakeNode) -> list[tuple[str, str, str, bool, str]]:
    return [
        (check.asset, check.partition, check.check, check.passed, check.severity) for check in node.checks
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (build_passed_result, ("released", "", "rows_there", True, "error")),
        (build_failed_result, ("released", "", "rows_there", False, "error")),
        (lambda: build_failed_result(severity=WARN), ("released", "", "rows_there", False, "warn")),
    ],
)
def test_inline_check_result_is_recorded_for_new_version(
    node: FakeNode, resources: dict[str, Any], result: Callable[[], Any], expected: tuple[Any, ...]
) -> None:
    assert materialize(node, build_checked_asset(result), resources=resources).success
    assert list_reported_checks(node) == [expected]
    assert node.checks[0].actuation == node.ledger["clinic-north.example/released", ""][1]
    assert [path for path, _ in node.calls].index("/v1/actuations") < [p for p, _ in node.calls].index(
        "/v1/checks"
    ), "of a version that is not recorded there is nothing to say"


@pytest.mark.slow
def test_failed_blocking_check_prevents_commit(
    node: FakeNode, resources: dict[str, Any], tmp_path: Path
) -> None:
    assert materialize(
        node, build_checked_asset(build_passed_result, blocking=True), resources=resources
    ).success
    before = (tmp_path / "own" / "released.parquet").read_bytes()
    result = materialize(node, build_checked_asset(build_failed_result, blocking=True), resources=resources)
    text, metadata = get_step_failure(result, "released")
    assert "The blocking asset check rows_there failed" in text
    assert metadata["comity/causes"][0]["code"] == "check_failed"
    (discard,) = node.discards
    assert [(c.code, c.parameters) for c in discard.causes] == [("check_failed", {"check": "rows_there"})]
    assert (tmp_path / "own" / "released.parquet").read_bytes() == before
    assert len(node.materializations) == 1
    assert len(node.checks) == 1, "nothing is said of a version that nobody can read"


@pytest.mark.slow
@pytest.mark.parametrize("result", [build_passed_result, lambda: build_failed_result(severity=WARN)])
def test_blocking_check_that_passes_or_warns_does_not_block(
    node: FakeNode, resources: dict[str, Any], result: Callable[[], Any]
) -> None:
    assert materialize(node, build_checked_asset(result, blocking=True), resources=resources).success


@pytest.mark.slow
def test_check_result_yielded_after_output_is_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    @dg.asset(check_specs=[build_check_spec()])
    def released() -> Iterator[Any]:
        yield dg.Output(build_frame())
        yield build_failed_result()

    assert materialize(node, released, resources=resources).success
    assert list_reported_checks(node) == [("released", "", "rows_there", False, "error")]


def test_passed_check_warns_about_a_failure_that_the_node_cannot_withdraw(
    node: FakeNode, resources: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    @dg.asset(check_specs=[build_check_spec()])
    def released() -> Iterator[Any]:
        yield dg.Output(build_frame())
        yield build_passed_result()

    response = CheckResponse("0b" * 32, counts=True, remaining_failures=["0c" * 32])
    monkeypatch.setattr(node, "_check", lambda _: response)
    with dg.DagsterInstance.ephemeral() as instance:
        result = materialize(node, released, resources=resources, instance=instance)
        messages = [entry.user_message for entry in instance.all_logs(result.run_id)]
    command = f"comity verification withdraw {'0c' * 8} --organization-key FILE"
    assert result.success
    assert sum(message.endswith(command) for message in messages) == 1


def decide_governed_read(request: StepRequest) -> StepResponse:
    """A step that makes nothing under a permit, and reads something governed."""
    return dataclasses.replace(decide_ungoverned(request), governed_inputs=["released"])


def build_asset_with_check() -> list[Any]:
    @dg.asset
    def released() -> pd.DataFrame:
        return build_frame()

    @dg.asset_check(asset="released")
    def rows_there(released: pd.DataFrame) -> dg.AssetCheckResult:
        return dg.AssetCheckResult(passed=len(released) > 5)

    return [released, rows_there]


def test_standalone_check_is_recorded_for_version_it_read(node: FakeNode, resources: dict[str, Any]) -> None:
    node.decisions["released_rows_there"] = decide_governed_read
    assert materialize(node, *build_asset_with_check(), resources=resources).success
    assert list_reported_checks(node) == [("released", "", "rows_there", False, "error")]
    assert node.checks[0].actuation == node.ledger["clinic-north.example/released", ""][1]


def test_check_result_is_recorded_for_every_materialized_partition(
    node: FakeNode, resources: dict[str, Any]
) -> None:
    days = dg.StaticPartitionsDefinition(["a", "b"])

    @dg.asset(
        check_specs=[build_check_spec()], partitions_def=days, backfill_policy=dg.BackfillPolicy.single_run()
    )
    def released(context):  # as above
        tables = {key: build_frame() for key in context.partition_keys}
        return dg.MaterializeResult(value=tables, check_results=[build_failed_result()])

    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    assert materialize(node, released, resources=resources, tags=tags).success
    assert sorted(list_reported_checks(node)) == [
        ("released", "a", "rows_there", False, "error"),
        ("released", "b", "rows_there", False, "error"),
    ]


def refuse(_: CheckRequest) -> None:
    raise ScriptedApiError(503, "governance_missing")


def test_step_fails_if_failed_check_cannot_be_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    """Else what the check bars would be used, and nothing would say why not."""
    node.on_check = refuse
    result = materialize(node, build_checked_asset(build_failed_result), resources=resources)
    assert not result.success
    assert get_step_failure(result, "released")[0]


def test_step_succeeds_if_passed_check_cannot_be_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    node.on_check = refuse
    assert materialize(node, build_checked_asset(build_passed_result), resources=resources).success


@pytest.mark.slow
def test_checks_of_ungoverned_assets_are_not_recorded(node: FakeNode, resources: dict[str, Any]) -> None:
    node.default_decision = decide_ungoverned
    assert materialize(node, build_checked_asset(build_failed_result), resources=resources).success
    assert materialize(node, *build_asset_with_check(), resources=resources).success
    assert node.checks == []


def test_failed_check_is_not_attributed_to_previous_partition(
    node: FakeNode, resources: dict[str, Any], tmp_path: Path
) -> None:
    days = dg.DailyPartitionsDefinition("2026-01-01", end_date="2026-01-05")
    yesterday = dg.TimeWindowPartitionMapping(start_offset=-1, end_offset=-1)
    passed = [True]

    @dg.asset(
        partitions_def=days,
        check_specs=[build_check_spec(blocking=True)],
        ins={"released": dg.AssetIn(partition_mapping=yesterday)},
    )
    def released(released: Any):
        del released
        return dg.MaterializeResult(
            value=build_frame(), check_results=[dg.AssetCheckResult(passed=passed[0])]
        )

    assert materialize(node, released, partition="2026-01-01", resources=resources).success
    passed[0] = False
    assert not materialize(node, released, partition="2026-01-02", resources=resources).success
    assert [(check.partition, check.passed) for check in node.checks] == [("2026-01-01", True)]
    assert [discard.partition for discard in node.discards] == ["2026-01-02"]


# Evaluations and observations


def build_check_evaluation(**options: Any) -> dg.AssetCheckEvaluation:
    return dg.AssetCheckEvaluation(dg.AssetKey("released"), "rows_there", **{"passed": False, **options})


def list_ignored_check_warnings(instance: dg.DagsterInstance, result: dg.ExecuteInProcessResult) -> list[str]:
    entries = instance.all_logs(result.run_id)
    return [
        e.user_message for e in entries if e.level == 30 and "To have a result recorded" in e.user_message
    ]


def build_reporting_asset(
    evaluation: dg.AssetCheckEvaluation, method: str, **options: Any
) -> dg.AssetsDefinition:
    @dg.asset(**options)
    def released(context) -> Iterator[Any]:
        if method == "logged":
            context.log_event(evaluation)
        elif method == "before":
            yield evaluation
        yield dg.Output({key: build_frame() for key in "ab"} if options else build_frame())
        if method == "after":
            yield evaluation

    return released


@pytest.mark.parametrize("method", ["logged", "before", "after"])
def test_check_evaluation_event_is_recorded_for_new_version(
    node: FakeNode, resources: dict[str, Any], method: str
) -> None:
    assert materialize(
        node, build_reporting_asset(build_check_evaluation(), method), resources=resources
    ).success
    assert list_reported_checks(node) == [("released", "", "rows_there", False, "error")]


@pytest.mark.parametrize("method", ["logged", "before"])
def test_failed_blocking_check_evaluation_stops_write(
    node: FakeNode, resources: dict[str, Any], method: str
) -> None:
    result = materialize(
        node, build_reporting_asset(build_check_evaluation(blocking=True), method), resources=resources
    )
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "check_failed"
    assert node.materializations == []


@pytest.mark.skipif(
    not hasattr(build_check_evaluation(), "partition"), reason="this Dagster has no checks of partitions"
)
@pytest.mark.parametrize("method", ["before", "after"])
def test_check_evaluation_applies_only_to_its_partition(
    node: FakeNode, resources: dict[str, Any], method: str
) -> None:
    node.default_decision = make_restrict_decider(["time"])
    days = dg.StaticPartitionsDefinition(["a", "b"])
    options = {"partitions_def": days, "backfill_policy": dg.BackfillPolicy.single_run()}
    asset = build_reporting_asset(
        build_check_evaluation(partition="b", metadata={"row": "secret"}), method, **options
    )
    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    result = materialize(node, asset, resources=resources, tags=tags)
    assert list_reported_checks(node) == [("released", "b", "rows_there", False, "error")]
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
        target_version = Target(
            storage_id=newest.storage_id - (target == "earlier"), run_id="run", timestamp=1.0
        )
        context.log_event(
            build_check_evaluation(target_materialization_data=None if target == "none" else target_version)
        )
        return released

    with dg.DagsterInstance.ephemeral() as instance:
        result = materialize(
            node, build_asset_with_check()[0], reader, resources=resources, instance=instance
        )
        assert (len(node.checks), len(list_ignored_check_warnings(instance, result))) == (
            (0, 1) if target == "earlier" else (1, 0)
        )


def build_untied_definitions(style: str) -> dg.Definitions:
    """Definitions that report a failed check of `released`, and never see a version of it."""

    @dg.op
    def looks(context) -> int:
        context.log_event(build_check_evaluation())
        return 1

    @dg.op
    def writes(_number: int) -> pd.DataFrame:
        return build_frame()

    @dg.observable_source_asset(name="released")
    def source(context):
        if style == "source logs":
            context.log_event(build_check_evaluation())
        return dg.ObserveResult(
            check_results=[build_failed_result(check_name="rows_there")] * (style == "source returns")
        )

    if style == "op":
        return dg.Definitions(jobs=[dg.GraphDefinition("run", node_defs=[looks]).to_job()])
    assets = {
        "graph": dg.graph_asset(name="released")(lambda: writes(looks())),
        "check": dg.asset_check(asset="released", name="rows_there")(lambda: build_failed_result()),  # noqa: PLW0108  # no options
        "observation": build_observed_source(),
    }
    return dg.Definitions(assets=[assets.get(style, source)])


def build_observed_source(**metadata: str) -> dg.AssetsDefinition:
    @dg.multi_observable_source_asset(
        specs=[dg.AssetSpec("released", metadata=metadata)], check_specs=[build_check_spec()]
    )
    def observed() -> Iterator[dg.ObserveResult]:
        yield dg.ObserveResult(asset_key="released", check_results=[build_failed_result()])

    return observed


@pytest.mark.parametrize("style", ["op", "graph", "check", "observation", "source logs", "source returns"])
def test_warns_when_failed_check_cannot_be_tied_to_version(node: FakeNode, style: str) -> None:
    node.set_governed_patterns("released")
    node.default_decision = (
        decide_execute if style == "graph" else decide_ungoverned if style == "op" else decide_governed_read
    )
    defs = govern(build_untied_definitions(style), home=node.home, code_root=node.home, wait_max_s=0.0)
    with dg.DagsterInstance.ephemeral() as instance:
        job = defs.resolve_job_def("run") if style == "op" else defs.resolve_implicit_global_asset_job_def()
        result = job.execute_in_process(instance=instance)
        (warning,) = list_ignored_check_warnings(instance, result)
    assert "return an AssetCheckResult from an @asset_check that loads the asset" in warning
    assert node.checks == []


def test_failed_check_of_ungoverned_asset_logs_no_warning(node: FakeNode) -> None:
    node.set_governed_patterns("other")
    node.default_decision = decide_ungoverned
    with dg.DagsterInstance.ephemeral() as instance:
        assert (
            list_ignored_check_warnings(
                instance,
                materialize(
                    node, build_reporting_asset(build_check_evaluation(), "logged"), instance=instance
                ),
            )
            == []
        )


def test_observation_check_is_recorded_only_if_declared_file_is_unchanged(
    node: FakeNode, tmp_path: Path
) -> None:
    file = tmp_path / "released.parquet"

    @dg.asset(metadata={"comity/data": str(file)})
    def released() -> None:
        build_frame().to_parquet(file)

    assert materialize(node, released).success
    node.default_decision = decide_governed_read
    observed_source = build_observed_source(**{"comity/data": str(file)})
    defs = govern(
        dg.Definitions(assets=[observed_source]), home=node.home, code_root=node.home, wait_max_s=0.0
    )
    job = defs.resolve_implicit_global_asset_job_def()
    with dg.DagsterInstance.ephemeral() as instance:
        assert list_ignored_check_warnings(instance, job.execute_in_process(instance=instance)) == []
        build_frame().head(1).to_parquet(file)
        assert len(list_ignored_check_warnings(instance, job.execute_in_process(instance=instance))) == 1
    assert list_reported_checks(node) == [("released", "", "rows_there", False, "error")]
