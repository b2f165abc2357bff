"""Interrupts each request of a worker's steps with a node outage, in two coalitions, with sealed and shared data."""

import time
from itertools import count
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager, NodeUnavailable, govern
from comity.node.client import NodeClient, NodeNotRunningError, NodeUnreachableError, read_worker_access
from comity.node.client.connections import resolve_outage_wait
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle import sharing
from comity.steps.lifecycle.permit_requests import request_decision
from comity.steps.node_access import retrying_client
from comity.steps.node_access.retrying_client import RetryingClient, with_worker_retries
from outages import OUTAGE_CODES, simulate_outage
from ports import find_free_ports
from released_pipeline import override_environment
from sealed_study import SEALED_POLICY, UNSEALED_POLICY
from shared_study import create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    back_up_node,
    build_asset_rule,
    create_approver,
    run_study_harness,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("outages")]

OUTAGE_S = 660
"""Longer than a permit is valid."""
SEND = NodeClient._send_request


@pytest.fixture(scope="module")
def running_study():
    with pytest.MonkeyPatch.context() as patch, run_study_harness() as harness:
        rules = build_asset_rule("approved", DEFERRED, APPROVED)
        study = create_shared_study(
            harness, SEALED_POLICY, rules, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}"
        )
        study.north.comity("share", "export", "--to", INSTITUTE)
        harness.create_coalition("home", [study.north], UNSEALED_POLICY)
        study.variables = study.north.comity("worker", "issue", "etl", "--asset", "**")["variables"]
        study.clock = ShiftedClock(patch)
        (harness.directory / "code").mkdir()
        (harness.directory / "code/pipeline.py").touch()
        back_up_node(study.north)
        study.release(1, "patients")
        study.release(1, "visits")
        yield study


@pytest.fixture
def study(running_study, monkeypatch):
    study = running_study
    monkeypatch.chdir(study.harness.directory / "code")
    monkeypatch.setattr(retrying_client, "RETRY_INTERVAL_S", 0.02)
    for name, value in (study.variables | {"COMITY_OUTAGE_WAIT_S": "40"}).items():
        monkeypatch.setenv(name, value)
    return study


def intercept_requests(monkeypatch, handle):
    """Call `handle(path, send)` in place of each request that a worker sends."""

    def intercept(client, method, path, *rest):
        def send():
            return SEND(client, method, path, *rest)

        return handle(path, send) if client.is_worker else send()

    monkeypatch.setattr(NodeClient, "_send_request", intercept)


def fail_first_request(monkeypatch):
    failures = [NodeNotRunningError("The node is down.")]

    def fail_once(_, send):
        if failures:
            raise failures.pop()
        return send()

    intercept_requests(monkeypatch, fail_once)


def run_python_step(study, number):
    options = {"store": study.north.home / "data", "code_root": Path.cwd(), "wait_max_s": 5}
    with comity.step(inputs=["patients"], outputs=["released"], **options) as step:
        step.write("released", step.read("patients").assign(days=number))
    return "released"


def run_dagster_step(study, number, source="patients", name="released", manager="files"):
    @dg.asset(
        name=name,
        ins={"rows": dg.AssetIn(source)},
        io_manager_key=manager,
        check_specs=[dg.AssetCheckSpec("filled", asset=name)],
    )
    def copy(rows: pd.DataFrame):
        yield dg.Output(rows.assign(days=number))
        yield dg.AssetCheckResult(passed=True)

    resources = {
        "files": GovernedFilesIOManager(base=str(study.north.home / "data")),
        "own": dg.FilesystemIOManager(base_dir=str(study.harness.directory / "own")),
    }
    definitions = dg.Definitions(
        [dg.AssetSpec(source).with_io_manager_key("files"), copy], resources=resources
    )
    governed = govern(definitions, code_root=Path.cwd(), wait_max_s=5)
    governed.resolve_implicit_global_asset_job_def().execute_in_process()
    return name


def run_with_own_io_manager(study, number):
    return run_dagster_step(study, number, "visits", "export", "own")


RUNNERS = [run_python_step, run_dagster_step, run_with_own_io_manager]


def read_as_partner(study, name):
    with study.open_reading_step(f"{NORTH}/{name}", wait_max_s=30) as step:
        rows = step.read(f"{NORTH}/{name}")
        step.write("pooled", pd.DataFrame({"rows": [len(rows)]}))
    return set(rows.days)


@pytest.mark.parametrize("run", RUNNERS)
def test_step_survives_a_long_outage_at_each_kind_of_request(study, monkeypatch, run):
    name = run(study, 1)
    generation = study.north.get_latest_version(name, "study")["generation"]
    interrupted_routes = set()

    def restart_once(path, send):
        if (route := path.partition("?")[0]) in interrupted_routes or route.startswith("/v1/steps/"):
            return send()
        interrupted_routes.add(route)
        study.north.stop()
        study.clock.second += OUTAGE_S
        try:
            return send()
        finally:
            study.harness.start(study.north)

    intercept_requests(monkeypatch, restart_once)
    run(study, 2)
    assert {"/v1/steps", "/v1/reads", "/v1/starts", "/v1/actuations"} < interrupted_routes
    assert study.north.get_latest_version(name, "study")["generation"] == generation + 1
    assert read_as_partner(study, name) == {2}


@pytest.mark.parametrize("run", RUNNERS)
def test_outage_that_outlasts_the_wait_is_never_reported_as_a_refusal(study, monkeypatch, run):
    monkeypatch.setenv("COMITY_OUTAGE_WAIT_S", "0")
    paths = []
    failed = set()

    def fail_after_limit(path, send):
        paths.append(path)
        if len(paths) > limit:
            raise NodeNotRunningError("The node is down.")
        return send()

    intercept_requests(monkeypatch, fail_after_limit)
    for limit in count():
        paths.clear()
        try:
            run(study, limit)
        except (comity.NodeUnavailable, NodeUnavailable):
            failed.add(paths[limit])
        if len(paths) <= limit:
            break
    assert {"/v1/steps", "/v1/reads", "/v1/starts", "/v1/actuations"} < failed


def test_step_that_gave_up_on_the_node_does_not_overwrite_the_recorded_table(study, monkeypatch):
    table = study.harness.directory / "own" / run_dagster_step(study, 1, "visits", "summary", "own")
    before = table.read_bytes()
    paths = []

    def fail_after_start(path, send):
        if "/v1/starts" in paths:
            raise NodeNotRunningError("The node is down.")
        paths.append(path)
        return send()

    monkeypatch.setenv("COMITY_OUTAGE_WAIT_S", "0")
    intercept_requests(monkeypatch, fail_after_start)
    with pytest.raises(NodeUnavailable):
        run_dagster_step(study, 2, "visits", "summary", "own")
    assert table.read_bytes() == before


def test_upload_starts_over_if_a_crash_lost_its_first_chunks(study, monkeypatch):
    monkeypatch.setattr(sharing, "FILE_RANGE_BYTES", 512)
    lost = []

    def lose_chunks(path, send):
        if "offset=512" in path and not lost:
            lost.extend(file.unlink() for file in (study.north.home / "shared").rglob("*.part"))
            raise NodeUnreachableError("The connection was reset.")
        return send()

    intercept_requests(monkeypatch, lose_chunks)
    assert read_as_partner(study, run_python_step(study, 3)) == {3}
    assert lost


def test_lost_response_is_not_mistaken_for_an_unsent_request(study, monkeypatch):
    errors = [NodeUnreachableError("The connection was reset.")]

    def fail(*_):
        raise errors.pop() if errors else NodeNotRunningError("The node is down.")

    intercept_requests(monkeypatch, fail)
    with pytest.raises(NodeUnreachableError) as raised:
        RetryingClient(NodeClient.from_worker_access(read_worker_access()), 0.1).get_governed_assets()
    assert (type(raised.value), raised.value.code) == (NodeUnreachableError, "node_not_running")


def test_requests_of_an_inspection_wait_too(study, monkeypatch):
    fail_first_request(monkeypatch)
    client = with_worker_retries(NodeClient.from_worker_access(read_worker_access()))
    assert len(StoredDataClient(client).list_latest_records([PartitionName("visits", "")])) == 1
    assert client.outage_s > 0


def test_step_without_a_decision_wait_gives_its_node_time_to_reconnect(study, monkeypatch):
    def start_partner(_):
        if client.outage_s and study.institute.stop is None:
            study.harness.start(study.institute)
            study.harness.wait_until_connected(study.north, "study")

    study.institute.stop()
    fail_first_request(monkeypatch)
    client = RetryingClient(NodeClient.from_worker_access(read_worker_access()), 900, pause=start_partner)
    assert client.submit_step(study.north.build_step_request("prompt", wait_s=0)).outcome == "execute"


def test_outage_does_not_use_up_the_wait_for_an_approval(study, monkeypatch):
    approve = create_approver(study.north, "study")
    pauses = []
    client = RetryingClient(
        NodeClient.from_worker_access(read_worker_access()),
        900,
        clock=lambda: time.monotonic() + OUTAGE_S * bool(pauses),
        pause=pauses.append,
    )
    fail_first_request(monkeypatch)
    request = study.north.build_step_request("approved", wait_s=0)
    assert (
        request_decision(client, request, 60, lambda response, *_: approve(response.intent)).outcome
        == "execute"
    )


@pytest.mark.parametrize("kind", OUTAGE_CODES)
def test_step_waits_as_long_as_it_says_regardless_of_wait_max_s(study, monkeypatch, kind):
    (port,) = find_free_ports(1)
    monkeypatch.setattr("comity.node.client.connections.CONNECT_TIMEOUT_S", 0.5)
    variables = {"COMITY_NODE": f"https://127.0.0.1:{port}", "COMITY_OUTAGE_WAIT_S": "2"}
    started_at = time.monotonic()
    with (
        override_environment(variables),
        simulate_outage(kind, port),
        pytest.raises(comity.NodeUnavailable) as raised,
    ):
        run_python_step(study, 1)
    elapsed_s = time.monotonic() - started_at
    stated_s = float(raised.value.node_error.message.split()[-2])
    assert 2 <= stated_s <= elapsed_s < 10
    assert (raised.value.codes, raised.value.retryable) == ([OUTAGE_CODES[kind]], True)


@pytest.mark.parametrize("text", ["15m", "-1", "nan", "inf", "1e9"])
def test_invalid_wait_is_rejected(monkeypatch, text):
    monkeypatch.setenv("COMITY_OUTAGE_WAIT_S", text)
    with pytest.raises(ConfigError, match="COMITY_OUTAGE_WAIT_S"):
        resolve_outage_wait()
