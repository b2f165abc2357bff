"""Tests a real run queue that is only a workload's launcher, and the runs that it hands to that workload."""

import runpy

import pytest
from dagster._core.definitions.job_base import InMemoryJob
from dagster._core.execution.api import execute_run

from agents import CredentialHolder, create_officer, create_query_member
from comity.node.client import InputSpec, NodeError, OutputSpec
from comity.node.client.launch_schemas import AbandonRunRequest, LaunchRequest, LaunchStepSpec
from dagster_queue import IMPLICIT_JOB, open_run_queue
from ports import find_free_ports
from released_pipeline import override_environment
from study_coalitions import (
    APPROVED,
    DEFERRED,
    build_asset_rule,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)
from trusted_workload import LAUNCHER, RUNS, TrustedWorkload
from workload_issuer import run_workload_issuer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

NEEDS_TICKET = '@mode("defer") @reason("nobody_asked") @needs("launch_ticket(subject=person)")'
RULES = build_asset_rule("approved", DEFERRED, APPROVED) + build_asset_rule(
    "ticketed", NEEDS_TICKET, "context.ticket"
)
DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset
def approved(): ...

@dg.asset
def ticketed(): ...

defs = govern(dg.Definitions([approved, ticketed], executor=dg.in_process_executor), wait_max_s=0)
"""


class Cluster:
    """A clinic's node and run queue. The test process has the launcher's token, except while it executes a run."""

    def __init__(self, clinic, workload, queue, definitions):
        self.clinic = clinic
        self.workload = workload
        self.queue = queue
        self.definitions = definitions

    def run_daemon_until(self, condition):
        wait_until_truthy(lambda: self.queue.run_daemon_iterations() or condition())

    def submit_held_run(self, asset):
        """Submit a run that must be held, and return the IDs of the run and its intent."""
        run = self.queue.submit(asset)
        self.run_daemon_until(lambda: self.queue.get_comity_tags(run).get("needs"))
        assert self.queue.get_status(run) == "QUEUED"
        return run, self.queue.get_comity_tags(run)["intent"]

    def execute(self, run, subject=RUNS):
        """Wait until the queue launches a run, and then load the definitions and execute it, as its pod would."""
        self.run_daemon_until(lambda: self.queue.get_status(run) != "QUEUED")
        assert run in self.queue.launched_run_ids, self.queue.list_bridge_messages(run)
        dagster_run = self.queue.get_run(run)
        with self.workload.act_as(subject):
            job = runpy.run_path(str(self.definitions))["defs"].resolve_implicit_global_asset_job_def()
            return execute_run(InMemoryJob(job), dagster_run, self.queue.instance)

    def get_writer(self, asset):
        """Return the intent and the requester of an asset's latest version."""
        version = self.clinic.get_latest_version(asset)
        return version["intent"], version["requester"].removeprefix("spiffe://clinic.example/")


@pytest.fixture
def cluster(temp_dir, monkeypatch):
    monkeypatch.setattr("comity.dagster_bridge.launch.coordinator.RELAUNCH_DELAY_S_MIN", 0)
    monkeypatch.setattr("comity.dagster_bridge.launch.launcher.DECISION_WAIT_S", 0.1)
    definitions = temp_dir / "code/cluster_definitions.py"
    definitions.parent.mkdir()
    definitions.write_text(DEFINITIONS)
    with run_study_harness() as harness, run_workload_issuer() as issuer:
        clinic = create_query_member(harness, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
        harness.create_coalition("home", [clinic], build_policy_toml({"*/**": "internal"}), RULES)
        workload = TrustedWorkload(clinic.home, issuer, "--class", "data-steward")
        with workload.act_as(LAUNCHER), open_run_queue(temp_dir / "dagster", definitions, "") as queue:
            yield Cluster(clinic, workload, queue, definitions)


def test_approved_run_executes_under_the_launchers_intent_but_only_as_the_workload(cluster):
    run, intent = cluster.submit_held_run("approved")
    create_officer(cluster.clinic).approve(intent)
    (failure,) = cluster.execute(run, LAUNCHER).get_step_failure_events()
    assert "can't run steps" in str(failure)
    # An update that needs no new credential must not discard the approval.
    cluster.clinic.comity("worker", "trust", "prod", "--asset", "approved")
    assert cluster.execute(cluster.queue.submit("approved")).success
    assert cluster.get_writer("approved") == (intent, "trusted-workload/prod")

    run, intent = cluster.submit_held_run("approved")
    create_officer(cluster.clinic).approve(intent)
    assert cluster.execute(run).success
    assert cluster.get_writer("approved") == (intent, "trusted-workload/prod")


def test_ticketed_run_executes_in_the_workload_under_the_persons_credential(cluster):
    run, _ = cluster.submit_held_run("ticketed")
    person = CredentialHolder.create(cluster.clinic, "person").issue_credential("--asset", "ticketed")
    signer = ("--key", person.key, "--credential", person.credential)
    cluster.clinic.comity("ticket", *signer, "--job", IMPLICIT_JOB, "--asset", "ticketed", "--run", run)
    assert cluster.execute(run).success
    assert cluster.get_writer("ticketed")[1] == person.name
    assert not cluster.clinic.reader().list_waiting_intents()


def test_run_held_under_a_comity_token_continues_after_the_switch_to_a_workload(cluster):
    with override_environment(cluster.clinic.comity("worker", "issue", "old", "--asset", "**")["variables"]):
        run, old_intent = cluster.submit_held_run("approved")
    create_officer(cluster.clinic).approve(old_intent)
    queue = cluster.queue
    cluster.run_daemon_until(
        lambda: queue.get_status(run) != "QUEUED" or queue.get_comity_tags(run)["intent"] != old_intent
    )
    assert queue.get_status(run) == "QUEUED", queue.list_bridge_messages(run)
    # The approval was for a different requester.
    (waiting,) = cluster.clinic.reader().list_waiting_intents()
    create_officer(cluster.clinic).approve(waiting["intent"])
    assert cluster.execute(run).success


def test_held_run_without_an_intent_belongs_to_its_workload(cluster):
    launcher = cluster.workload.create_client(LAUNCHER)
    local = cluster.clinic.bridge
    steps = [LaunchStepSpec("report", [OutputSpec("report")], [InputSpec("missing")])]
    for client, run in ((local, "local"), (launcher, "trusted")):
        request = LaunchRequest("dagster", run, "job", "00" * 32, steps, holds=True, recurring=True)
        (step,) = client.submit_launch(request).steps
        assert (step.outcome, step.intent) == ("defer", "")
    assert "trusted" in launcher.list_held_runs()
    with pytest.raises(NodeError, match="belongs to the trusted workload prod"):
        local.abandon_run(AbandonRunRequest("trusted"))
