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


class Work:
    """An asset whose function says that it ran."""

    def __init__(self, folder: Path) -> None:
        self.ran = 0
        self.resources = {"io_manager": GovernedFilesIOManager(base=str(folder / "own"))}

    def asset(self, *key: str) -> dg.AssetsDefinition:
        @dg.asset(key=list(key or ["released"]))
        def made() -> pd.DataFrame:
            self.ran += 1
            return TABLE

        return made


@pytest.fixture
def work(tmp_path: Path) -> Work:
    return Work(tmp_path)


def denied(code: str) -> Any:
    def answer(form: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, code, "not now")

    return answer


@pytest.mark.parametrize(
    "code", ["adverse_held", "permit_of_another_run", "slot_taken", "permit_used", "not_permitted"]
)
def test_a_function_whose_start_is_denied_does_not_run(node: FakeNode, work: Work, code: str) -> None:
    node.otherwise = decide_execute
    node.starts = [denied(code)]
    result = materialize(node, work.asset(), resources=work.resources)
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == code
    assert (work.ran, node.materializations) == (0, [])


@pytest.mark.quick
def test_refusal_after_permit_reports_its_cause(node: FakeNode, work: Work) -> None:
    node.decisions = {"released": [decide_execute, decide_refuse]}
    node.starts = [denied("not_permitted")]
    text, metadata = get_step_failure(materialize(node, work.asset(), resources=work.resources), "released")
    assert "the purpose is not allowed" in text
    assert [each["code"] for each in metadata["comity/causes"]] == ["not_permitted", "purpose_not_allowed"]
    assert work.ran == 0


@pytest.mark.quick
def test_expired_permit_is_requested_again_before_function_runs(node: FakeNode, work: Work) -> None:
    node.decisions = {"released": [decide_execute, make_restrict_decider(["time"])]}
    node.starts = [denied("permit_expired")]
    result = materialize(node, work.asset(), resources=work.resources)
    assert "the new decision is different" in get_step_failure(result, "released")[0]
    assert work.ran == 0


def test_step_outlasting_its_permit_writes_under_original_start_record(
    node: FakeNode, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From the function on nothing is asked for, and nothing could be begun."""
    hours = itertools.count(0.0, 3_600.0)
    monkeypatch.setattr(step_lifecycle, "time", SimpleNamespace(monotonic=lambda: next(hours)))
    node.decisions = {"released": [decide_execute, make_restrict_decider(["nothing"])]}
    node.starts = [lambda form: StartResponse("ab" * 32, 3), denied("permit_expired")]
    assert materialize(node, work.asset(), resources=work.resources).success
    (made,) = node.materializations
    assert (made.start, made.duration_ms) == ("ab" * 32, 3_600_000)
    assert (len(node.steps), len(node.starts)) == (1, 1)


@pytest.mark.quick
@pytest.mark.parametrize("governed", [["clinic-north.example/patients"], []])
def test_step_fails_if_intent_changes_after_governed_input_was_loaded(
    node: FakeNode, work: Work, governed: list[str]
) -> None:
    @dg.asset
    def patients() -> pd.DataFrame:
        return TABLE

    @dg.asset
    def released(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    def under(intent: str) -> DecisionFunction:
        return lambda form: replace(decide_execute(form), intent=intent, governed_inputs=governed)

    node.decisions = {"patients": decide_execute, "released": [under("ab" * 32), under("cd" * 32)]}
    node.starts = [lambda form: StartResponse("57" * 32, 1), denied("permit_expired")]
    result = materialize(node, patients, released, resources=work.resources)
    assert result.success == (not governed)
    if governed:
        assert "the new decision is different" in get_step_failure(result, "released")[0]


@pytest.mark.parametrize(("again", "starts"), [("ab" * 32, ["01", "02"]), ("cd" * 32, ["02", "03"])])
def test_start_records_survive_permit_renewal_only_under_same_intent(
    node: FakeNode, work: Work, again: str, starts: list[str]
) -> None:
    @dg.multi_asset(outs={"left": dg.AssetOut(), "right": dg.AssetOut()})
    def pair() -> tuple[pd.DataFrame, pd.DataFrame]:
        return TABLE, TABLE

    ids = iter(["01" * 32, "02" * 32, "03" * 32])

    def begun(form: StartRequest) -> StartResponse:
        return StartResponse(next(ids), 1)

    def under(intent: str, permit: str) -> DecisionFunction:
        return lambda form: replace(decide_execute(form), intent=intent, permit=permit)

    node.decisions["pair"] = [under("ab" * 32, "11" * 32), under(again, "22" * 32)]
    node.starts = [begun, denied("permit_expired"), begun, begun]
    made = get_materialization_metadata(materialize(node, pair, resources=work.resources))
    assert [each.start[:2] for each in node.materializations] == starts
    assert {each.intent for each in node.materializations} == {again}
    # Each says the permit that its start is under.
    expected = ["11" if start == "01" else "22" for start in starts]
    assert [made[name]["comity/permit"][:2] for name in ("left", "right")] == expected


def test_skipped_optional_output_is_started_but_not_recorded(node: FakeNode, work: Work) -> None:
    @dg.multi_asset(outs={name: dg.AssetOut(is_required=False) for name in ("left", "right")})
    def either() -> Iterator[dg.Output[pd.DataFrame]]:
        yield dg.Output(TABLE, "right")

    node.otherwise = decide_execute
    assert materialize(node, either, resources=work.resources).success
    assert len(node.list_requests("/v1/starts", StartRequest)) == 2
    assert [each.asset for each in node.materializations] == ["clinic-north.example/right"]


def test_output_missing_from_permit_is_not_started_and_must_be_skipped(node: FakeNode, work: Work) -> None:
    @dg.multi_asset(outs={name: dg.AssetOut(is_required=False) for name in ("left", "right")})
    def either() -> Iterator[dg.Output[pd.DataFrame]]:
        for name in wanted:
            yield dg.Output(TABLE, name)

    def only_left(form: StepRequest) -> StepResponse:
        said = decide_execute(form)
        kept = [each for each in said.outputs if each.asset.endswith("/left")]
        return StepResponse(said.intent, "restrict", kept, permit=said.permit, expires=said.expires)

    wanted = ["left"]
    node.otherwise = only_left
    assert materialize(node, either, resources=work.resources).success
    wanted.append("right")
    result = materialize(node, either, resources=work.resources)
    assert get_step_failure(result, "either")[1]["comity/causes"][0]["code"] == "output_not_listed"
    assert {each.asset for each in node.list_requests("/v1/starts", StartRequest)} == {
        "clinic-north.example/left"
    }


@pytest.mark.quick
def test_step_without_permitted_outputs_does_not_run(node: FakeNode, work: Work) -> None:
    def nothing(form: StepRequest) -> StepResponse:
        other = PermittedOutput("clinic-north.example/other", "", "execute", [], all_columns=True)
        return StepResponse("ab" * 32, "execute", [other], permit="9e" * 32)

    node.otherwise = nothing
    result = materialize(node, work.asset(), resources=work.resources)
    assert get_step_failure(result, "released")[1]["comity/causes"][0]["code"] == "output_not_listed"
    assert (work.ran, node.list_requests("/v1/starts", StartRequest)) == (0, [])


def test_unwritable_output_is_not_started(node: FakeNode, work: Work) -> None:
    """A name that makes no file, and an obligation that this version does not know."""
    node.decisions = {"released": make_restrict_decider(["time"], CodedReason("watermark"))}
    node.otherwise = decide_execute
    for key, words in ((("..", "released"), "Cannot materialize"), (("released",), "watermark")):
        result = materialize(node, work.asset(*key), resources=work.resources)
        (step,) = {event.step_key for event in result.all_events if event.is_step_failure}
        assert words in get_step_failure(result, step or "")[0]
    assert (work.ran, node.list_requests("/v1/starts", StartRequest)) == (0, [])


def test_function_that_writes_directly_gets_one_start_record(node: FakeNode, work: Work) -> None:
    """As one does that has an external process do the work and returns what that reports."""

    @dg.asset(name="released")
    def made() -> dg.MaterializeResult[Any]:
        assert len(node.list_requests("/v1/starts", StartRequest)) == 1
        return dg.MaterializeResult(metadata={"by": "hand"})

    node.otherwise = decide_execute
    result = materialize(node, made, resources=work.resources, unbound_writes="allow")
    assert get_materialization_metadata(result)["released"]["comity/content"] == "not bound"
    assert len(node.list_requests("/v1/starts", StartRequest)) == 1
