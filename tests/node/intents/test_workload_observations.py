"""Tests that `why`, `verify`, and reports show the workload that committed a version, and never a different one."""

import base64
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from agents import CredentialHolder, create_query_member
from audit_scenario import read_decision_rows
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.core import peer_requests
from comity.node.intents.execution import materializations
from comity.protocol.bodies.workloads import Workload
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from node_barrier import UNTIL_SETTLED_S
from ports import find_free_ports
from study_coalitions import (
    APPROVED,
    DEFERRED,
    DIGEST,
    NORTH,
    STUDY_POLICY,
    back_up_node,
    build_asset_rule,
    create_approver,
    create_clinic_and_institute,
    prune_decisions,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)
from trusted_workload import RUNS, TrustedWorkload
from workload_issuer import run_workload_issuer

POD = Workload(
    "prod", "https://issuer.example", "system:serviceaccount:dagster:runs", "run-1", "sha256:" + "a" * 64
)
OTHER_POD = POD._replace(pod="run-2", image="sha256:" + "b" * 64)
JOB = Workload("ci", "https://ci.example", "repo:north/pipeline")
RELEASED = f"{NORTH}/released"


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


@contextmanager
def override(owner, name, value):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(owner, name, value)
        yield


def commit_as(workload, **overrides):
    """Make the nodes treat each commit as a request from `workload`, which would otherwise need a cluster."""
    record = materializations.record_materialization
    return override(
        materializations,
        "record_materialization",
        lambda *args, **options: record(*args, **options | overrides | {"workload": workload}),
    )


def start_partitions(member, keys=("",)):
    """Start work on partitions of `released`, and return the requests that would commit them."""
    intent = member.step([OutputSpec("released", key) for key in keys]).intent
    started = member.bridge.start_output(StartRequest(intent, RELEASED, keys[0], also=list(keys[1:])))
    return [
        MaterializationRequest(intent, start.start, RELEASED, DIGEST, 1, "text/csv", key)
        for key, start in zip(keys, (started, *started.also), strict=True)
    ]


def parse_workload(row):
    return Workload(*(row[name] for name in Workload._fields)) if row else None


def explain_workload(member, name=RELEASED, coalition="study"):
    explanation = member.comity("why", name, "--coalition", coalition)
    written = (row for intent in explanation["intents"] for row in intent["written"])
    (version,) = (row for row in written if row["actuation"] in (explanation["actuation"], name))
    return parse_workload(version.get("workload"))


def list_observations(member):
    return [
        record
        for record in member.list_records("study", "observation")
        if decode_body(record).claim == "workload"
    ]


def export_lineage(member, name):
    """Export a bundle and its roots, and return the command that verifies it."""
    bundle, roots = (member.home.with_name(f"{time.monotonic_ns()}.{kind}") for kind in ("bundle", "toml"))
    member.comity("lineage", "export", name, "--out", bundle, "--coalition", "study")
    member.comity("coalition", "roots", "--out", roots, "--coalition", "study")
    return "verify", bundle, "--roots", roots


def write_report(member):
    folder = member.home.with_name(f"report-{time.monotonic_ns()}")
    member.comity("audit", "--out", folder, "--coalition", "study")
    assert run_comity("verify", folder, "--json").json["rows_unproved"] == 0
    return folder


def test_writer_and_partner_show_workloads_in_why_verify_and_reports(harness):
    north, institute = create_clinic_and_institute(harness)
    with commit_as(POD):
        north.materialize("released")
    with commit_as(JOB):
        pooled = institute.materialize("pooled", RELEASED)
    for member, coalition in ((north, "home"), (north, "study"), (institute, "study")):
        assert explain_workload(member, coalition=coalition) == POD
    command = export_lineage(institute, "pooled")
    result = run_comity(*command, "--json").json
    assert [target["id"] for target in result["targets"]] == [pooled.actuation]
    assert {row["reported_by"]: parse_workload(row) for row in result["workloads"]} == {
        NORTH: POD,
        institute.name: JOB,
    }
    rows = {row["member"]: row for row in read_decision_rows(write_report(institute))}
    assert (rows[NORTH]["workloads"], rows[NORTH]["images"]) == (["prod"], [POD.image])
    assert (rows[institute.name]["workloads"], rows[institute.name]["images"]) == (["ci"], [])
    assert f"reported by the node at {NORTH}" in rows[NORTH]["own_word"]
    verified = run_comity(*command).output
    assert "The node did not check its image." in verified
    for text in (verified, institute.run_for_output("why", RELEASED), rows[NORTH]["text"]):
        assert all(part in text for part in ("According to the writer's node", *POD))
    institute.comity(
        "lineage", "export", "pooled", "--format", "prov", "--out", harness.directory / "prov.json"
    )
    assert institute.comity("verification", "list", "pooled")["said"] == []


def test_partner_gets_workload_of_older_version_that_it_fetches_by_id(harness):
    north, institute = create_clinic_and_institute(harness)
    with override(peer_requests, "collect_head_records", lambda *_: []), commit_as(POD):
        first = north.materialize("released")
        assert not list_observations(institute)
        (row,) = run_comity(*export_lineage(institute, first.actuation), "--json").json["workloads"]
    assert parse_workload(row) == POD


def test_approval_row_has_no_workload(harness):
    north, _ = create_clinic_and_institute(
        harness, study_rules=build_asset_rule("released", DEFERRED, APPROVED)
    )
    create_approver(north, "study")(north.step("released", run="run", wait_s=UNTIL_SETTLED_S).intent)
    wait_until_truthy(lambda: north.step("released", run="run").outcome == "execute")
    with commit_as(POD):
        north.record_outputs(north.step("released", run="run"))
    rows = read_decision_rows(write_report(north))
    assert {row["outcome"]: row["workloads"] for row in rows} == {"approved": [], "execute": ["prod"]}


def test_partitions_share_observations_and_keep_their_own_pod(harness):
    north, _ = create_clinic_and_institute(harness)
    first, *batch, second_last, last = start_partitions(north, [f"{day:03}" for day in range(72)])
    with commit_as(POD):
        response = north.bridge.record_materialization(replace(first, also=batch))
    observations = list_observations(north)
    assert sorted(len(record.header.subject) for record in observations) == [1, 5, 64]
    for version in (response, *response.also):
        sidecar = decode_sidecar(base64.b64decode(version.sidecar))
        assert sum(record.to_bytes() in sidecar.records for record in observations) == 1
    with commit_as(OTHER_POD):
        north.bridge.record_materialization(second_last)
    north.bridge.record_materialization(last)
    for coalition in ("home", "study"):
        workloads = [explain_workload(north, f"released@{key}", coalition) for key in ("069", "070", "071")]
        assert workloads == [POD, OTHER_POD, None]
    (row,) = read_decision_rows(write_report(north))
    assert row["images"] == [POD.image, OTHER_POD.image]
    assert '"run-1") committed 70 versions' in row["text"]
    assert '"run-2") committed 1 version,' in row["text"]


@pytest.mark.parametrize("original", [POD, None])
def test_repeated_request_from_another_pod_changes_nothing(harness, original):
    north = harness.member(NORTH)
    harness.create_coalition("study", [north], STUDY_POLICY)
    (request,) = start_partitions(north)
    with commit_as(original):
        response = north.bridge.record_materialization(request)
    harness.restart(north)
    with commit_as(OTHER_POD, is_retry=True):
        assert north.bridge.record_materialization(request).sidecar == response.sidecar
    assert explain_workload(north) == original


@pytest.mark.parametrize(("original", "completed_by"), [(POD, "repair"), (POD, "retry"), (None, "retry")])
def test_commit_interrupted_between_coalitions_keeps_original_caller(harness, original, completed_by):
    north, _ = create_clinic_and_institute(harness)
    (request,) = start_partitions(north)
    record = materializations._record_in_coalition

    def fail_at_home(core, *args, **options):
        if core.name == "home":
            raise RequestRefusedError("actuation_unwritable", "Interrupted.")
        return record(core, *args, **options)

    with (
        commit_as(original),
        override(materializations, "_record_in_coalition", fail_at_home),
        pytest.raises(NodeError),
    ):
        north.bridge.record_materialization(request)
    assert not north.list_records("home", "actuation")
    if completed_by == "repair":
        harness.restart(north)
    else:
        with commit_as(OTHER_POD, is_retry=True):
            north.bridge.record_materialization(request)
    assert explain_workload(north) == explain_workload(north, coalition="home") == original


def test_workload_survives_pruning_and_restore(harness):
    north, institute = create_clinic_and_institute(harness)
    with commit_as(POD):
        for _ in range(4):
            north.materialize("released")
    north.materialize("pooled")
    # A running partner could send the pruned records back, because they are so recent.
    institute.stop()
    prune_decisions(harness, north)
    assert (explain_workload(north), len(list_observations(north))) == (POD, 2)
    backup = back_up_node(north)
    harness.start(institute)
    harness.wait_until_connected(north, "study")
    with commit_as(OTHER_POD):
        lost = north.materialize("released").actuation
    institute.materialize("pooled", RELEASED)
    restore_node(harness, north, backup)
    wait_until_truthy(lambda: any(bytes.fromhex(lost) in r.header.subject for r in list_observations(north)))
    assert explain_workload(north, lost) == OTHER_POD


def test_long_or_unprintable_claims_are_shortened_and_escaped(harness):
    north, _ = create_clinic_and_institute(harness)
    with commit_as(Workload("ci", "https://" + "é" * 5000, "<script>\x1b[2J\nLevel: forged\u202e\ud800")):
        north.materialize("released")
    workload = explain_workload(north)
    assert len(workload.issuer) == 255
    assert workload.subject.startswith(r"<script>\x1b[2J\nLevel: forged\u202e\ud800... sha256:")
    assert explain_workload(north, coalition="home") == workload
    assert "\nLevel: forged" not in run_comity(*export_lineage(north, "released")).output
    page = (write_report(north) / "report.html").read_text()
    assert "&lt;script&gt;" in page
    assert "<script>" not in page


def test_workload_comes_from_the_verified_token_which_is_never_recorded(harness):
    north = create_query_member(harness, NORTH, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    harness.create_coalition("study", [north], STUDY_POLICY)
    person = CredentialHolder.create(north, "person").issue_credential("--asset", "pooled")
    ticket = harness.directory / "ticket"
    signer = ("--key", person.key, "--credential", person.credential)
    north.comity("ticket", *signer, "--job", "job", "--asset", "pooled", "--run", "ticketed", "--out", ticket)
    with run_workload_issuer() as issuer:
        workload = TrustedWorkload(north.home, issuer, "--class", "officer")
        with override(type(north), "bridge", workload.create_client()):
            north.materialize("released")
            north.materialize(
                "pooled",
                run="ticketed",
                credential=person.credential,
                ticket=base64.b64encode(ticket.read_bytes()).decode(),
            )
    assert north.get_latest_version("pooled")["requester"].endswith(person.name)
    assert explain_workload(north) == explain_workload(north, "pooled") == Workload("prod", issuer.url, RUNS)
    signature = workload.get_token_file().read_bytes()[-40:]
    assert not any(signature in record.to_bytes() for record in north.list_records("study"))
    north.materialize("released")
    assert explain_workload(north) is None
