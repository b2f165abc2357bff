"""Tests runs and steps that wait for a quorum or an approval, with a real run queue and real nodes."""

import time

import pandas as pd
import pytest
from dagster._core.errors import DagsterUserCodeUnreachableError

import comity
from comity.dagster_bridge.launch.circuit_breaker import CircuitBreaker
from comity.node.cli.decisions.why_asset_states import AssetState, find_abandoned_wait, summarize_asset
from comity.node.client import RunStatusRequest
from comity.node.node_dir.node_directory import NodeDirectory
from dagster_queue import open_run_queue
from recording_launcher import RecordingLauncher
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
    wait_until_truthy,
)
from web_ui_actions import enable_web_ui
from web_ui_session import WebUiSession

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset
def sales(): ...

@dg.asset
def report(sales): ...

@dg.asset
def released(sales): ...

defs = govern(dg.Definitions([sales, report, released]))
"""


@pytest.fixture
def harness():
    with run_study_harness() as study_harness:
        yield study_harness


@pytest.fixture
def north(harness):
    member = harness.member(NORTH)
    enable_web_ui(NodeDirectory(member.home))
    rule = build_asset_rule("reviewed", DEFERRED, APPROVED)
    harness.create_coalition("home", [member], build_policy_toml({"*/**": "internal"}), rule)
    return member


@pytest.fixture
def offline_partner(harness, north):
    institute = harness.member(INSTITUTE)
    harness.create_coalition("study", [north, institute], build_policy_toml({"*/released": "released"}))
    institute.stop()
    wait_until_truthy(lambda: north.reader("study").get_status()["reachable"] == 1)
    return institute


@pytest.fixture
def queue(harness, north):
    file = harness.directory / "code/quorum_definitions.py"
    file.parent.mkdir()
    file.write_text(DEFINITIONS)
    settings = {"max_user_code_failure_retries": 2, "user_code_failure_retry_delay": 30}
    with open_run_queue(harness.directory / "dagster", file, north.home, queue=settings) as opened:
        yield opened


@pytest.mark.parametrize("limit", ["", "LAUNCH_LATER_STEPS_MAX", "LAUNCH_STEPS_MAX"])
def test_run_is_held_until_a_later_step_has_a_quorum(
    harness, north, offline_partner, queue, monkeypatch, limit
):
    if limit:
        monkeypatch.setattr(f"comity.dagster_bridge.introspection.launch_facts.{limit}", 0)
    shared = queue.submit("sales", "released")
    internal_run = queue.submit("sales", "report")
    queue.run_daemon_iterations(2)
    assert queue.launched_run_ids == [internal_run]
    assert "no_quorum" in queue.get_comity_tags(shared)["reason"]
    assert launch_status(north, shared) == "waits"

    harness.start(offline_partner)
    harness.wait_until_connected(north, "study")
    monkeypatch.setattr("comity.node.api.launch_routes.PARTNER_STARTUP_S", 600)
    assert launch_status(north, shared) == "waits"
    monkeypatch.setattr("comity.node.api.launch_routes.PARTNER_STARTUP_S", 0)
    assert launch_status(north, shared) == "ready"
    queue.coordinator.poll_runs(time.time() + 15)
    queue.run_daemon_iterations()
    assert queue.launched_run_ids == [internal_run, shared]


def test_only_runs_for_the_same_partitions_are_duplicates(harness, north, offline_partner, monkeypatch):
    monkeypatch.setattr("comity.dagster_bridge.introspection.launch_facts.LAUNCH_STEPS_MAX", 0)
    options = 'partitions_def=dg.StaticPartitionsDefinition(["a", "b", "c"])'
    file = harness.directory / "code/partitioned_quorum_definitions.py"
    file.parent.mkdir()
    file.write_text(DEFINITIONS.replace("@dg.asset", f"@dg.asset({options})"))
    tags = {"dagster/sensor_name": "new_sales"}
    with open_run_queue(harness.directory / "dagster", file, north.home) as queue:
        runs = []
        for first in ("b", "a", "a"):
            runs.append(queue.submit("sales", "released", partition=first, last="c", tags=tags))
            queue.run_daemon_iterations()
        assert [queue.get_status(run) for run in runs] == ["QUEUED", "QUEUED", "CANCELED"]


def launch_status(member, run):
    (status,) = member.bridge.get_run_statuses(RunStatusRequest([run]))
    return status.standing


def test_run_in_audit_mode_is_not_held(north, offline_partner, queue):
    north.comity("audit-mode", "start", "*/released")
    run = queue.submit("sales", "released")
    queue.run_daemon_iterations()
    assert queue.launched_run_ids == [run]


def test_holds_leave_the_retries_for_an_unreachable_code_server(harness, north, queue, monkeypatch):
    attempts = []

    def fail_launch(self, context):
        attempts.append(context.dagster_run.run_id)
        raise DagsterUserCodeUnreachableError("redeploying")

    monkeypatch.setattr(RecordingLauncher, "launch_run", fail_launch)
    run = queue.submit("sales")
    north.stop()
    for _ in range(2):
        queue.instance.add_run_tags(run, {"comity/hold": "released"})
        queue.run_daemon_iterations()
    harness.start(north)
    queue.launcher._breaker = CircuitBreaker()
    queue.instance.add_run_tags(run, {"comity/hold": "released"})
    for expected in (1, 2):
        queue.run_daemon_iterations(2)
        assert (len(attempts), queue.get_status(run)) == (expected, "QUEUED")
        queue.coordinator.poll_runs(time.time() + 31)
    queue.run_daemon_iterations()
    assert (len(attempts), queue.get_status(run)) == (3, "FAILURE")


def test_step_that_gives_up_is_listed_and_its_later_permit_is_not_a_run(harness, north):
    approve = create_approver(north, "home")
    options = {
        "outputs": ["reviewed"],
        "home": north.home,
        "store": harness.directory / "data",
        "wait_max_s": 0.5,
    }
    with pytest.raises(comity.StepDeferred) as deferred, comity.step(**options):
        pytest.fail("The step ran without a permit.")
    approve(deferred.value.intent)
    wait_until_truthy(lambda: north.bridge.get_step(deferred.value.intent).permit)

    explanation = north.comity("why", "reviewed")
    assert [request["work"] for request in explanation["intents"]] == [[]]
    assert summarize_asset(explanation).state is AssetState.PERMITTED
    assert "gave_up_waiting" in find_abandoned_wait([explanation])["codes"]
    with WebUiSession(north.comity("page")["link"]) as session:
        (row,) = session.get("overview")["stopped"]
    assert (row["stage"], row["status"]) == ("wait", "blocked")

    with comity.step(**options) as step:
        step.write("reviewed", pd.DataFrame({"count": [1]}))
    explanation = north.comity("why", "reviewed")
    assert [request["intent"]["intent"] for request in explanation["intents"]] == [deferred.value.intent]
    assert find_abandoned_wait([explanation]) is None
