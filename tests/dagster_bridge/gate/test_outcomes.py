"""Tests how outcomes other than *execute* appear in Dagster, and that no step runs without a decision."""

import functools
import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import dagster as dg
import pandas as pd
import pytest

import dagster_runs
from comity.dagster_bridge import govern
from comity.dagster_bridge.gate.gate import Gate, GateOptions
from comity.dagster_bridge.introspection.internals import install_gate
from comity.node.client.step_schemas import CodedReason, RefusalRequest, StepRequest, StepResponse
from comity.protocol.errors import ConfigError
from comity.steps.evidence.measurement import measure_code
from comity.steps.lifecycle.permit_requests import build_not_permitted_error
from dagster_runs import get_materialization_metadata, get_step_failure
from fake_node import (
    FakeNode,
    ScriptedApiError,
    compute_fake_intent_id,
    create_fake_node_directory,
    decide_defer,
    decide_execute,
    decide_refuse,
    make_restrict_decider,
)

pytestmark = pytest.mark.slow_file

# What these tests make are numbers, which no IO manager binds to lineage.
materialize = functools.partial(dagster_runs.materialize, unbound_writes="allow")


def build_asset(name: str = "released") -> dg.AssetsDefinition:
    @dg.asset(name=name, retry_policy=dg.RetryPolicy(max_retries=3))
    def made() -> int:
        return 1

    return made


def build_failing_handler(status: int, *problem: str) -> Callable[[object], NoReturn]:
    def respond(_request: object) -> NoReturn:
        raise ScriptedApiError(status, *problem)

    return respond


@pytest.mark.quick
def test_cause_without_message_reports_its_rule() -> None:
    response = StepResponse(intent="", outcome="refuse", causes=[CodedReason("marketing", rule="no-ads")])
    assert "was refused: marketing, from the rule no-ads" in str(
        build_not_permitted_error("released", response, 0, "")
    )


def test_refusal_reports_causes_and_votes_and_is_not_retried(node: FakeNode) -> None:
    node.default_decision = decide_refuse
    result = materialize(node, build_asset())
    text, metadata = get_step_failure(result, "released")
    assert text.startswith("Comity: Step released was refused: the purpose is not allowed (intent 72656c")
    assert metadata["comity/outcome"] == "refuse"
    assert len(metadata["comity/intent"]) == 64
    assert metadata["comity/causes"] == [
        {
            "code": "purpose_not_allowed",
            "parameters": {"purpose": "marketing"},
            "rule": "p1",
            "message": "the purpose is not allowed",
        }
    ]
    assert metadata["comity/needs"] == []
    assert metadata["comity/votes"] == {"clinic-south.example": "refuse", "board.example": "silent"}
    assert not any(event.is_step_up_for_retry for event in result.all_events)
    assert len(node.steps) == 1


@pytest.mark.quick
def test_deferral_reports_intent_and_needs(node: FakeNode) -> None:
    node.default_decision = decide_defer
    result = materialize(node, build_asset())
    text, metadata = get_step_failure(result, "released")
    assert "waiting for an approval by health/dpo (intent 72656c65617365" in text
    assert "re-execute the run from the failed step in Dagster" in text
    assert "a run that rematerializes the inputs needs new approvals" in text
    assert metadata["comity/outcome"] == "defer"
    assert metadata["comity/needs"][0]["parameters"] == {"class": "health/dpo"}
    assert not any(event.is_step_up_for_retry for event in result.all_events)


def test_deferred_step_waits_for_permit_and_continues(node: FakeNode) -> None:
    node.decisions = {"released": [decide_defer, decide_defer, decide_execute]}
    result = materialize(node, build_asset(), wait_max_s=30.0)
    assert result.success
    poll_calls = [where for where, _ in node.calls if where.startswith("/v1/steps/:")]
    assert len(poll_calls) == 2
    assert all(where.startswith("/v1/steps/:wait_s=") for where in poll_calls)
    assert len(node.steps) == 1


@pytest.mark.quick
def test_step_deferred_for_trust_tier_does_not_wait(node: FakeNode) -> None:
    needs = [CodedReason("tier", {"at_least": 1}, message="a runtime with trust tier 1 or higher")]
    node.default_decision = lambda request: replace(decide_defer(request), needs=needs)
    result = materialize(node, build_asset(), wait_max_s=30.0)
    text, _ = get_step_failure(result, "released")
    assert re.search(r"deferred after \d s\. It is waiting for a runtime", text)
    assert [where for where, _ in node.calls if where.startswith("/v1/steps/:")] == []


class FakeClock:
    """Time that passes only where the gate pauses."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.pauses: list[float] = []

    def pause(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.now_s += seconds

    def __call__(self) -> float:
        return self.now_s


@pytest.mark.quick
def test_step_waits_for_unreachable_quorum_with_backoff(node: FakeNode) -> None:
    def decide_held(request: StepRequest) -> StepResponse:
        return StepResponse(intent=compute_fake_intent_id(request), outcome="held")

    clock = FakeClock()
    asset = build_asset()
    options = GateOptions(code=measure_code(Path(__file__).parent), home=node.home, wait_max_s=10.0)
    install_gate(asset.op, Gate(options, pause=clock.pause, clock=clock))
    node.default_decision = decide_held
    text, metadata = get_step_failure(dg.materialize([asset], raise_on_error=False), "released")
    assert metadata["comity/outcome"] == "held"
    assert "waiting for a quorum of members to become reachable" in text
    assert clock.pauses == sorted(clock.pauses[:-1]) + clock.pauses[-1:]
    assert sum(clock.pauses) == pytest.approx(10.0)
    assert len(clock.pauses) < 10


@pytest.mark.quick
@pytest.mark.parametrize("wait_max_s", [-1.0, 3_601.0, float("nan")])
def test_rejects_wait_max_s_outside_zero_to_one_hour(node: FakeNode, wait_max_s: float) -> None:
    with pytest.raises(ConfigError, match="wait_max_s"):
        materialize(node, build_asset(), wait_max_s=wait_max_s)


def test_step_fails_with_start_hint_when_node_is_not_running(home: Path) -> None:
    result = materialize(FakeNode(home), build_asset())
    text, metadata = get_step_failure(result, "released")
    assert f"No Comity node is listening on {home}/node.sock" in text
    assert f"comity node start --home {home}" in metadata["comity/hint"]
    assert metadata["comity/outcome"] == "unavailable"
    assert metadata["comity/causes"] == [{"code": "node_not_running"}]
    assert get_materialization_metadata(result) == {}
    # Dagster tries again as the retry policy says.
    assert sum(event.is_step_up_for_retry for event in result.all_events) == 3


@pytest.mark.quick
@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("status", "code"), [(401, "token_wrong"), (503, "no_quorum"), (500, "broken"), (403, "not_a_member")]
)
def test_node_error_fails_closed(node: FakeNode, status: int, code: str) -> None:
    node.default_decision = build_failing_handler(status, code, "something is wrong")
    node.set_governed_patterns("elsewhere.example/**")
    text, metadata = get_step_failure(materialize(node, build_asset()), "released")
    assert "something is wrong" in text
    assert metadata["comity/causes"] == [{"code": code}]


def test_missing_token_error_reports_file_path(home: Path) -> None:
    (home / "tokens" / "bridge").unlink()
    text, _ = get_step_failure(materialize(FakeNode(home), build_asset()), "released")
    assert f"Cannot read the token file {home}/tokens/bridge" in text


@pytest.mark.quick
def test_missing_node_directory_error_suggests_comity_home() -> None:
    asset = build_asset()
    govern(dg.Definitions(assets=[asset]), wait_max_s=0.0)
    result = dg.materialize([asset], raise_on_error=False)
    assert "Set COMITY_HOME" in get_step_failure(result, "released")[0]


def test_node_directory_is_read_from_comity_home_variable(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    made = build_asset()
    govern(dg.Definitions(assets=[made]), wait_max_s=0.0, unbound_writes="allow")
    node.default_decision = decide_execute
    assert dg.materialize([made]).success


def test_expired_permit_is_requested_again_only_once(node: FakeNode) -> None:
    expired = build_failing_handler(409, "permit_expired", "the permit expired at 12:00")
    node.default_decision = decide_execute
    node.starts = [expired]
    assert materialize(node, build_asset()).success
    assert len(node.steps) == 2
    node.starts = [expired, expired]
    text, metadata = get_step_failure(materialize(node, build_asset()), "released")
    assert re.search(r"Cannot start materializing \S*released: the permit expired", text)
    assert metadata["comity/causes"][0]["code"] == "permit_expired"


def test_step_fails_if_decision_changes_after_permit_expires(node: FakeNode) -> None:
    expired = build_failing_handler(409, "permit_expired")
    for changed in (make_restrict_decider(["time"]), decide_refuse, decide_defer):
        node.decisions = {"released": [decide_execute, changed]}
        node.starts = [expired]
        text, metadata = get_step_failure(materialize(node, build_asset()), "released")
        assert "the new decision is different" in text
        assert metadata["comity/causes"][0]["code"] == "permit_expired"


@pytest.mark.parametrize(
    ("status", "code", "outcome", "retries"),
    [(409, "input_without_lineage", "unavailable", 3), (422, "purpose_missing", "refuse", 0)],
)
def test_rejected_step_request_is_retried_only_for_missing_input(
    node: FakeNode, status: int, code: str, outcome: str, retries: int
) -> None:
    node.default_decision = build_failing_handler(status, code, "Something is missing.", "Make it first.")
    result = materialize(node, build_asset())
    text, metadata = get_step_failure(result, "released")
    assert text == "Comity: Cannot request a permit for step released: Something is missing. Make it first."
    assert (metadata["comity/causes"][0]["code"], metadata["comity/outcome"]) == (code, outcome)
    assert sum(event.is_step_up_for_retry for event in result.all_events) == retries
    assert [request.codes for request in node.list_requests("/v1/refusals", RefusalRequest)] == [[code]]


@pytest.mark.parametrize("code", ["adverse_held", "permit_used"])
def test_step_fails_when_node_denies_start(node: FakeNode, code: str) -> None:
    node.default_decision = decide_execute
    node.starts = [build_failing_handler(409, code, "not now")]
    result = materialize(node, build_asset())
    _, metadata = get_step_failure(result, "released")
    assert metadata["comity/causes"][0]["code"] == code
    assert get_materialization_metadata(result) == {}


def test_output_missing_from_permit_is_refused(node: FakeNode) -> None:
    def decide_without_outputs(request: StepRequest) -> StepResponse:
        return StepResponse(intent=compute_fake_intent_id(request), outcome="execute", permit="9e" * 32)

    node.default_decision = decide_without_outputs
    _, metadata = get_step_failure(materialize(node, build_asset()), "released")
    assert metadata["comity/causes"][0]["code"] == "output_not_listed"


@pytest.mark.quick
def test_unenforceable_restriction_is_refused_before_function_runs(node: FakeNode) -> None:
    executed_assets: list[str] = []

    @dg.asset
    def released() -> int:
        executed_assets.append("released")
        return 1

    node.default_decision = make_restrict_decider(["time", "sex"])
    text, metadata = get_step_failure(materialize(node, released), "released")
    assert "The permit allows only part of" in text
    assert metadata["comity/causes"][0]["code"] == "restriction_not_enforceable"
    assert executed_assets == []


@pytest.mark.quick
def test_govern_is_idempotent_and_rejects_second_node(node: FakeNode, tmp_path: Path) -> None:
    made = build_asset()
    ticket = tmp_path / "ticket"
    defs = dg.Definitions(assets=[made])
    for _ in range(2):
        assert govern(defs, home=node.home, ticket=ticket, unbound_writes="allow") is defs
    with create_fake_node_directory() as other, pytest.raises(ConfigError, match="already governed"):
        govern(defs, home=other, ticket=ticket, unbound_writes="allow")
    ticket.write_bytes(b"signed")
    node.default_decision = decide_execute
    assert dg.materialize([made]).success
    assert len(node.steps) == 1


def test_retried_step_requests_permit_again(node: FakeNode) -> None:
    attempts: list[int] = []

    @dg.asset(retry_policy=dg.RetryPolicy(max_retries=1))
    def released() -> int:
        attempts.append(1)
        if len(attempts) == 1:
            raise RuntimeError("the first attempt fails")
        return 1

    node.default_decision = decide_execute
    assert materialize(node, released).success
    assert len(node.steps) == 2
    assert node.steps[0] == node.steps[1]


@pytest.mark.quick
@pytest.mark.parametrize("option", ["unbound_reads", "unbound_writes"])
def test_rejects_invalid_value_for_unbound_options(node: FakeNode, option: str) -> None:
    with pytest.raises(ConfigError, match=f"Invalid value 'alow' for {option}"):
        govern(dg.Definitions(assets=[build_asset()]), home=node.home, **{option: "alow"})


def test_dagster_retries_deferred_run_but_not_refused_run(node: FakeNode, tmp_path: Path) -> None:
    retries = {"run_retries": {"enabled": True, "max_retries": 3}}
    (tmp_path / "dagster.yaml").write_text(json.dumps(retries))
    will_retry: dict[str, str] = {}
    with dg.DagsterInstance.from_config(str(tmp_path)) as instance:
        for name, decide in (("refused", decide_refuse), ("deferred", decide_defer)):
            node.default_decision = decide
            result = materialize(node, build_asset(), instance=instance)
            run = instance.get_run_by_id(result.run_id)
            assert run is not None
            will_retry[name] = run.tags["dagster/will_retry"]
    # What is missing may have arrived when Dagster tries again; what is wrong stays wrong.
    assert will_retry == {"refused": "false", "deferred": "true"}


@pytest.mark.parametrize(
    ("decide", "value", "outcome"),
    [
        (decide_execute, 1, "execute"),
        (decide_execute, 0, "failed"),
        (make_restrict_decider(["n"]), 1, "restrict"),
        (decide_defer, 1, "defer"),
        (decide_refuse, 1, "refuse"),
    ],
)
def test_run_outcome_tag_is_updated_from_step_outcomes(
    node: FakeNode, decide: Callable[[StepRequest], StepResponse], value: int, outcome: str
) -> None:
    """The launch gate has tagged the run before its steps were decided."""

    @dg.asset
    def released() -> pd.DataFrame:
        return pd.DataFrame({"n": [1 // value], "m": [2]})

    node.default_decision = decide
    with dg.DagsterInstance.ephemeral() as instance:
        for tags in ({"comity/outcome": "execute"}, {}):
            result = materialize(node, released, instance=instance, tags=tags)
            run = instance.get_run_by_id(result.run_id)
            assert run is not None
            assert run.tags.get("comity/outcome") == (outcome if tags else None)
