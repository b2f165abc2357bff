"""Tests that a step's start record is stored before its function runs, and that a denied start prevents the run."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.client import (
    CodedReason,
    PermittedOutput,
    StartRequest,
    StartResponse,
    StepRequest,
    StepResponse,
)
from comity.steps.lifecycle import step_lifecycle
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import (
    DecisionFunction,
    FakeNode,
    ScriptedApiError,
    decide_execute,
    decide_refuse,
    make_restrict_decider,
)

pytestmark = pytest.mark.slow_file

TABLE = pd.DataFrame({"time": [1]})


class CountingAssets:
    """An asset whose function says that it ran."""

    def __init__(self, folder: Path) -> None:
        self.run_count = 0
        self.resources = {"io_manager": GovernedFilesIOManager(base=str(folder / "own"))}

    def asset(self, *key: str) -> dg.AssetsDefinition:
        @dg.asset(key=list(key or ["released"]))
        def made() -> pd.DataFrame:
            self.run_count += 1
            return TABLE

        return made


@pytest.fixture
def counting_assets(tmp_path: Path) -> CountingAssets:
    return CountingAssets(tmp_path)


def make_denying_handler(code: str) -> Any:
    def handle_start(request: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, code, "not now")

    return handle_start


@pytest.mark.parametrize(
    "code", ["adverse_held", "permit_of_another_run", "slot_taken", "permit_used", "not_permitted"]
)
def test_a_function_whose_start_is_denied_does_not_run(
    node: FakeNode, counting_assets: CountingAssets, code: str
) -> None:
    node.default_decision = decide_execute
    node.starts = [make_denying_handler(code)]
    result = materialize(node, counting_assets.asset(), resources=counting_assets.resources)
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == code
    assert (counting_assets.run_count, node.materializations) == (0, [])


@pytest.mark.quick
def test_refusal_after_permit_reports_its_cause(node: FakeNode, counting_assets: CountingAssets) -> None:
    node.decisions = {"released": [decide_execute, decide_refuse]}
    node.starts = [make_denying_handler("not_permitted")]
    text, metadata = get_step_failure(
        materialize(node, counting_assets.asset(), resources=counting_assets.resources), "released"
    )
    assert "the purpose is not allowed" in text
    assert [cause["code"] for cause in metadata["comity/causes"]] == ["not_permitted", "purpose_not_allowed"]
    assert counting_assets.run_count == 0


@pytest.mark.quick
def test_expired_permit_is_requested_again_before_function_runs(
    node: FakeNode, counting_assets: CountingAssets
) -> None:
    node.decisions = {"released": [decide_execute, make_restrict_decider(["time"])]}
    node.starts = [make_denying_handler("permit_expired")]
    result = materialize(node, counting_assets.asset(), resources=counting_assets.resources)
    assert "the new decision is different" in get_step_failure(result, "released")[0]
    assert counting_assets.run_count == 0


def test_step_outlasting_its_permit_writes_under_original_start_record(
    node: FakeNode, counting_assets: CountingAssets, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the function on nothing is asked for, and nothing could be begun."""
    hours = itertools.count(0.0, 3_600.0)
    monkeypatch.setattr(step_lifecycle, "time", SimpleNamespace(monotonic=lambda: next(hours)))
    node.decisions = {"released": [decide_execute, make_restrict_decider(["nothing"])]}
    node.starts = [lambda request: StartResponse("ab" * 32, 3), make_denying_handler("permit_expired")]
    assert materialize(node, counting_assets.asset(), resources=counting_assets.resources).success
    (materialization,) = node.materializations
    assert (materialization.start, materialization.duration_ms) == ("ab" * 32, 3_600_000)
    assert (len(node.steps), len(node.starts)) == (1, 1)


@pytest.mark.quick
@pytest.mark.parametrize("governed", [["clinic-north.example/patients"], []])
def test_step_fails_if_intent_changes_after_governed_input_was_loaded(
    node: FakeNode, counting_assets: CountingAssets, governed: list[str]
) -> None:
    @dg.asset
    def patients() -> pd.DataFrame:
        return TABLE

    @dg.asset
    def released(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    def make_decider(intent: str) -> DecisionFunction:
        return lambda request: replace(decide_execute(request), intent=intent, governed_inputs=governed)

    node.decisions = {
        "patients": decide_execute,
        "released": [make_decider("ab" * 32), make_decider("cd" * 32)],
    }
    node.starts = [lambda request: StartResponse("57" * 32, 1), make_denying_handler("permit_expired")]
    result = materialize(node, patients, released, resources=counting_assets.resources)
    assert result.success == (not governed)
    if governed:
        assert "the new decision is different" in get_step_failure(result, "released")[0]


@pytest.mark.parametrize(("second_intent", "starts"), [("ab" * 32, ["01", "02"]), ("cd" * 32, ["02", "03"])])
def test_start_records_survive_permit_renewal_only_under_same_intent(
    node: FakeNode, counting_assets: CountingAssets, second_intent: str, starts: list[str]
) -> None:
    @dg.multi_asset(outs={"left": dg.AssetOut(), "right": dg.AssetOut()})
    def pair() -> tuple[pd.DataFrame, pd.DataFrame]:
        return TABLE, TABLE

    ids = iter(["01" * 32, "02" * 32, "03" * 32])

    def handle_start(request: StartRequest) -> StartResponse:
        return StartResponse(next(ids), 1)

    def make_decider(intent: str, permit: str) -> DecisionFunction:
        return lambda request: replace(decide_execute(request), intent=intent, permit=permit)

    node.decisions["pair"] = [make_decider("ab" * 32, "11" * 32), make_decider(second_intent, "22" * 32)]
    node.starts = [handle_start, make_denying_handler("permit_expired"), handle_start, handle_start]
    metadata = get_materialization_metadata(materialize(node, pair, resources=counting_assets.resources))
    assert [materialization.start[:2] for materialization in node.materializations] == starts
    assert {materialization.intent for materialization in node.materializations} == {second_intent}
    # Each says the permit that its start is under.
    expected = ["11" if start == "01" else "22" for start in starts]
    assert [metadata[name]["comity/permit"][:2] for name in ("left", "right")] == expected


def test_skipped_optional_output_is_started_but_not_recorded(
    node: FakeNode, counting_assets: CountingAssets
) -> None:
    @dg.multi_asset(outs={name: dg.AssetOut(is_required=False) for name in ("left", "right")})
    def either() -> Iterator[dg.Output[pd.DataFrame]]:
        yield dg.Output(TABLE, "right")

    node.default_decision = decide_execute
    assert materialize(node, either, resources=counting_assets.resources).success
    assert len(node.list_requests("/v1/starts", StartRequest)) == 2
    assert [materialization.asset for materialization in node.materializations] == [
        "clinic-north.example/right"
    ]


def test_output_missing_from_permit_is_not_started_and_must_be_skipped(
    node: FakeNode, counting_assets: CountingAssets
) -> None:
    @dg.multi_asset(outs={name: dg.AssetOut(is_required=False) for name in ("left", "right")})
    def either() -> Iterator[dg.Output[pd.DataFrame]]:
        for name in expected:
            yield dg.Output(TABLE, name)

    def permit_only_left(request: StepRequest) -> StepResponse:
        response = decide_execute(request)
        outputs = [output for output in response.outputs if output.asset.endswith("/left")]
        return StepResponse(
            response.intent, "restrict", outputs, permit=response.permit, expires=response.expires
        )

    expected = ["left"]
    node.default_decision = permit_only_left
    assert materialize(node, either, resources=counting_assets.resources).success
    expected.append("right")
    result = materialize(node, either, resources=counting_assets.resources)
    assert get_step_failure(result, "either")[1]["comity/causes"][0]["code"] == "output_not_listed"
    assert {request.asset for request in node.list_requests("/v1/starts", StartRequest)} == {
        "clinic-north.example/left"
    }


@pytest.mark.quick
def test_step_without_permitted_outputs_does_not_run(node: FakeNode, counting_assets: CountingAssets) -> None:
    def permit_other_output(request: StepRequest) -> StepResponse:
        other = PermittedOutput("clinic-north.example/other", "", "execute", [], all_columns=True)
        return StepResponse("ab" * 32, "execute", [other], permit="9e" * 32)

    node.default_decision = permit_other_output
    result = materialize(node, counting_assets.asset(), resources=counting_assets.resources)
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "output_not_listed"
    assert (counting_assets.run_count, node.list_requests("/v1/starts", StartRequest)) == (0, [])


def test_unwritable_output_is_not_started(node: FakeNode, counting_assets: CountingAssets) -> None:
    """A name that makes no file, and an obligation that this version does not know."""
    node.decisions = {"released": make_restrict_decider(["time"], CodedReason("watermark"))}
    node.default_decision = decide_execute
    for key, message in ((("..", "released"), "Cannot materialize"), (("released",), "watermark")):
        result = materialize(node, counting_assets.asset(*key), resources=counting_assets.resources)
        (step,) = {event.step_key for event in result.all_events if event.is_step_failure}
        assert message in get_step_failure(result, step or "")[0]
    assert (counting_assets.run_count, node.list_requests("/v1/starts", StartRequest)) == (0, [])


def test_function_that_writes_directly_gets_one_start_record(
    node: FakeNode, counting_assets: CountingAssets
) -> None:
    """As one does that has an external process do the work and returns what that reports."""

    @dg.asset(name="released")
    def made() -> dg.MaterializeResult[Any]:
        assert len(node.list_requests("/v1/starts", StartRequest)) == 1
        return dg.MaterializeResult(metadata={"by": "hand"})

    node.default_decision = decide_execute
    result = materialize(node, made, resources=counting_assets.resources, unbound_writes="allow")
    assert get_materialization_metadata(result)["released"]["comity/content"] == "not bound"
    assert len(node.list_requests("/v1/starts", StartRequest)) == 1
