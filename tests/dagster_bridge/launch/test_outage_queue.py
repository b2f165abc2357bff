"""Tests that Dagster's queue keeps moving while the daemon, which is a remote worker, can't reach a real node."""

import runpy
import threading
from types import SimpleNamespace

import pytest

from agents import create_query_member
from comity.dagster_bridge.launch import circuit_breaker
from comity.node.client.connections import TlsAddress
from dagster_queue import LOCATION, open_run_queue
from outages import OUTAGE_CODES, simulate_outage
from ports import find_free_ports
from released_pipeline import override_environment
from study_coalitions import build_policy_toml, run_study_harness, wait_until_truthy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset(partitions_def=dg.StaticPartitionsDefinition(list("abc")))
def rides(): ...

@dg.op
def vacuum(): ...

@dg.job
def housekeeping(): vacuum()

defs = govern(dg.Definitions([rides], jobs=[housekeeping]))
"""


@pytest.fixture
def site(temp_dir, monkeypatch):
    """A stopped node, with this process as its worker. `connections` lists the attempts of the daemon's thread."""
    monkeypatch.setattr("comity.dagster_bridge.launch.coordinator.RELAUNCH_DELAY_S_MIN", 0)
    monkeypatch.setattr(circuit_breaker, "CONNECT_TIMEOUT_S", 1)
    monkeypatch.setattr(circuit_breaker, "PROBE_INTERVAL_S", 0.1)
    connections = []
    create_connection = TlsAddress.create_connection

    def count_connection(*arguments):
        if threading.current_thread().name != "comity-probe":
            connections.append(arguments)
        return create_connection(*arguments)

    monkeypatch.setattr(TlsAddress, "create_connection", count_connection)
    file = temp_dir / "code/outage_definitions.py"
    (port,) = find_free_ports(1)
    file.parent.mkdir()
    file.write_text(DEFINITIONS)
    with run_study_harness() as harness:
        clinic = create_query_member(harness, workers_listen=f"127.0.0.1:{port}")
        harness.create_coalition("home", [clinic], build_policy_toml({"*/**": "internal"}))
        variables = clinic.comity("worker", "issue", "dagster", "--asset", "**")["variables"]
        clinic.stop()
        connections.clear()
        with override_environment(variables | {"COMITY_OUTAGE_WAIT_S": "20"}):
            yield SimpleNamespace(
                file=file,
                port=port,
                connections=connections,
                start=lambda: harness.start(clinic),
                open_queue=lambda **settings: open_run_queue(temp_dir / "dagster", file, "", **settings),
            )


@pytest.mark.parametrize("kind", OUTAGE_CODES)
def test_daemon_holds_governed_runs_after_one_failed_request_and_releases_them(site, kind):
    with site.open_queue() as queue:
        with simulate_outage(kind, site.port):
            governed = [queue.submit("rides", partition=key) for key in "abc"]
            other = queue.submit(job="housekeeping")
            queue.run_daemon_iterations(3)
            assert queue.launched_run_ids == [other]
            assert {queue.get_comity_tags(run)["reason"] for run in governed} == {OUTAGE_CODES[kind]}
            assert (
                runpy.run_path(str(site.file))["defs"]
                .resolve_job_def("housekeeping")
                .execute_in_process()
                .success
            )
            assert queue.coordinator.cancel_run(governed.pop())
            assert len(site.connections) == 1
        site.start()
        wait_until_truthy(
            lambda: queue.run_daemon_iterations() or {*queue.launched_run_ids} == {other, *governed}
        )


def test_hold_reason_distinguishes_an_outage_a_rejection_and_a_wrong_setting(site):
    with site.open_queue() as queue:
        run = queue.submit("rides", partition="a")

        def wait_for_reason(code):
            wait_until_truthy(
                lambda: queue.run_daemon_iterations() or queue.get_comity_tags(run)["reason"] == code
            )

        with override_environment({"COMITY_TOKEN": "dagster.wrong"}):
            wait_for_reason("node_not_running")
            site.start()
            wait_for_reason("token_wrong")
        with override_environment({"COMITY_NODE": "nowhere"}):
            wait_for_reason("config_wrong")
        wait_for_reason("permitted")
        assert queue.launched_run_ids == [run]


def test_launcher_without_the_coordinator_fails_the_run_with_the_outage_as_its_reason(site):
    with site.open_queue(
        run_coordinator={"module": "dagster._core.run_coordinator", "class": "DefaultRunCoordinator"}
    ) as queue:
        run = queue.submit("rides", partition="a")
        assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == (
            "FAILURE",
            "node_not_running",
        )


OWN_LAUNCHER = {"module": "recording_launcher", "class": "RecordingLauncher", "config": {"word": "own"}}


@pytest.mark.parametrize(
    "entry", [LOCATION, {"name": LOCATION, "inner": OWN_LAUNCHER}], ids=["name", "launcher"]
)
def test_ungoverned_location_starts_without_the_node(site, entry):
    site.file.write_text(DEFINITIONS.replace("= govern(", "= ("))
    with site.open_queue(launcher={"ungoverned_locations": [entry]}) as queue:
        run = queue.submit("rides", partition="a")
        queue.run_daemon_iterations()
        assert queue.launched_run_ids == [run]
        assert queue.launcher.get_run_worker_debug_info(queue.get_run(run)).startswith("own") == (
            entry != LOCATION
        )
