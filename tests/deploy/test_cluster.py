"""Tests the image, the chart, the plain manifest, and docs/kubernetes.md in a real cluster with real Dagster.

Run these tests with `scripts/test --cluster`, which builds the images first. They share one cluster, in which a clinic
runs Dagster and shares a table with an institute.
"""

from __future__ import annotations

import json
import os
import re
import threading
import time
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import pytest
import yaml

import comity
from exporter_example import assert_permit_applied, build_pipeline_script, read_guide
from kubernetes_cluster import PodResult, run_cluster, wait_for
from kubernetes_dagster import FILES, Dagster
from kubernetes_exporter import Exporter
from kubernetes_organizations import Organization, build_script_container, create_study, read_blocks
from kubernetes_outage import Prometheus, drop_packets, remove_node_pod
from system_tools import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not os.environ.get("COMITY_CLUSTER_TESTS"), reason="needs scripts/test --cluster"),
]

RELEASE_0_5_0 = "ff3d8104"
RULES = ("Require the production class for exports", "Require approval for messages and payments")
WRITE = """
import comity, pandas
with comity.step(outputs=["{0}"]) as step:
    print("THE STEP STARTED")
    step.write("{0}", pandas.DataFrame(dict(ward=["east"], days=[1])))
"""
READ_SHARE = """
import comity
with comity.step(inputs=["clinic.example/partner_export"], outputs=["survival"]) as step:
    table = step.read("clinic.example/partner_export")
    step.write("survival", table)
print(table.to_dict("list"))
"""
MATERIALIZE = "dg.materialize([patients, partner_export], resources=defs.resources)\n"
OUTAGE_S = 600
START_DELAY_S_MAX = 60
"""The time that a run may take to start during the outage, including the start of its pod on a busy machine."""
DIRECT_UPLOAD = (FILES / "direct_upload.py").read_text()
SHARED_TABLE = "{'ward': ['north', 'south'], 'days': [306, 12]}"


@dataclass(frozen=True)
class Study:
    clinic: Organization
    institute: Organization
    dagster: Dagster
    image: str

    def export(self) -> str:
        run = self.dagster.launch("patients", "partner_export")
        self.dagster.wait_for_success(run)
        return run

    def assert_partner_reads_export(self) -> None:
        result = self.institute.run_script(READ_SHARE)
        assert result.succeeded, result.log
        assert SHARED_TABLE in result.log


@pytest.fixture(scope="module")
def cluster():
    with run_cluster("tests") as running_cluster:
        yield running_cluster


@pytest.fixture(scope="module")
def study(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("study")
    image = cluster.build_image("pipeline:1.0", FILES / "pipeline")
    cluster.build_image("finance:1.0", FILES / "finance")
    clinic = Organization(cluster, directory / "clinic", "clinic.example", "comity", "dagster")
    institute = Organization(cluster, directory / "institute", "institute.example", "institute", "research")
    dagster = Dagster(cluster)
    clinic.prepare()
    dagster.install()
    clinic.follow("Install the node")
    institute.prepare()
    institute.follow("Install the node")
    institute.run("kubectl create serviceaccount dagster-runs -n research")
    dagster.wait_until_ready()
    # The installation commands alone must be enough for a governed run.
    study = Study(clinic, institute, dagster, image)
    study.export()
    assert len(clinic.list_records("actuation")) == 2

    create_study(institute, clinic)
    publish_cookbook_rules(clinic)
    clinic.wait_for_members("study")
    [allow_image] = clinic.read_commands("Install the node", 1)
    clinic.run(allow_image.replace("sha256:DIGEST", image))
    clinic.run_on_node("comity share partner_export")
    return study


def publish_cookbook_rules(organization: Organization) -> None:
    values = organization.read_values()
    for heading in RULES:
        values["policy"]["policy.cedar"] += read_blocks(heading, "cedar", "rules.md")[0]
    organization.write_values(values)
    organization.follow("Change the policy")


def list_workloads(why: str) -> list[dict[str, str]]:
    return [version["workload"] for intent in json.loads(why)["intents"] for version in intent["written"]]


def verify_lineage(organization: Organization, asset: str) -> None:
    """Verify an asset's current version in the organization's own coalition."""
    organization.run_on_node("rm -f asset.bundle")
    organization.run_on_node(
        f"comity lineage export {asset} --coalition {organization.member} --out asset.bundle"
    )
    organization.run_on_node("comity verify asset.bundle --roots home/roots.toml")


def test_cluster_has_no_route_out_and_cannot_change_kernel_settings(cluster):
    assert {route["dst"] for route in json.loads(cluster.run("ip -json route"))} == {
        "10.96.0.0/24",
        "10.244.0.0/24",
    }
    pid = (ROOT / ".venv-cluster/clusters" / cluster.name / "pid").read_text().strip()
    mounts = [line.split() for line in Path(f"/proc/{pid}/mounts").read_text().splitlines()]
    modes = {path: options[:2] for _, path, _, options, *_ in mounts}
    assert modes["/proc/sys"] == "ro"
    assert {mode for path, mode in modes.items() if path.startswith("/sys")} == {"ro"}


def test_partner_reads_export_and_why_names_workload_and_image(study):
    run = study.export()

    study.assert_partner_reads_export()
    study.clinic.run_on_node("comity worker issue ana --read > ana.env")
    remote_why = "set -a; . ./ana.env; comity why partner_export"
    partner_why = "comity why clinic.example/partner_export --coalition study --json"
    [pod] = study.dagster.list_pods(run)
    for why in (
        study.clinic.run(f"{remote_why} --coalition study --json"),
        study.institute.run_on_node(partner_why),
    ):
        [workload] = [workload for workload in list_workloads(why) if workload["pod"].endswith(pod)]
        assert (workload["name"], workload["image"]) == ("prod-runs", study.image)
        assert workload["subject"] == "system:serviceaccount:dagster:dagster-runs"
    text = study.clinic.run(remote_why)
    assert "prod-runs" in text
    assert study.image[:19] in text


def assert_export_refused(clinic: Organization, reason: str, **pod: str) -> None:
    before = clinic.list_records("actuation")
    result = clinic.run_script(WRITE.format("partner_export"), **pod)
    assert not result.succeeded, result.log
    assert reason in result.log
    assert "THE STEP STARTED" not in result.log.splitlines()
    assert clinic.list_records("actuation") == before


def test_untrusted_service_account_cannot_write_export(study):
    assert_export_refused(study.clinic, "system:serviceaccount:dagster:default", account="default")


def test_other_code_location_runs_without_production_credential(cluster, study):
    dagster = study.dagster
    run = dagster.launch("invoices", location="finance")
    dagster.wait_for_success(run)
    [pod] = dagster.list_pods(run)
    spec = cluster.get("dagster", f"pod/{pod}")["spec"]
    assert spec["serviceAccountName"] == "finance-runs"
    assert "comity-token" not in [volume["name"] for volume in spec["volumes"]]

    # The node rejects the account even if its pod is given a token and production's image.
    assert_export_refused(study.clinic, "finance-runs' matches no trusted workload", account="finance-runs")
    tag = json.dumps({"pod_spec_config": {"service_account_name": "dagster-runs"}})
    run = dagster.launch("invoices", location="finance", **{"dagster-k8s/config": tag})
    dagster.wait_for_failure(run)
    assert "violated the allowed list" in dagster.read_log(run)
    assert not dagster.list_pods(run)


def test_steps_run_in_their_own_pods_after_one_role_binding(study):
    before = study.clinic.list_records("actuation")
    study.clinic.follow("Run each step in its own pod", page="node-reference.md")
    try:
        run = study.dagster.launch(job="step_pods")
        study.dagster.wait_for_success(run)
    finally:
        study.clinic.run("kubectl delete rolebinding dagster-runs -n dagster")

    assert len(study.dagster.list_pods(run)) == 3
    assert study.clinic.list_records("actuation") > before


def test_misspelled_setting_leaves_pod_alone(cluster, study):
    def read_versions():
        pod, stateful_set = cluster.get("comity", "pod/comity-0 statefulset/comity")["items"]
        return pod["metadata"]["uid"], stateful_set["metadata"]["generation"]

    before = read_versions()
    [upgrade] = study.clinic.read_commands("Change the settings", page="node-reference.md")

    assert "log_levle" in study.clinic.run(f"! {upgrade} --set settings.log_levle=debug 2>&1")
    assert read_versions() == before


def test_launcher_cannot_write_export(study):
    assert_export_refused(study.clinic, "launcher", account="dagster")


@pytest.fixture
def staging(study):
    study.clinic.run("kubectl create serviceaccount staging -n dagster")
    study.clinic.sign(
        "comity worker trust staging --subject system:serviceaccount:dagster:staging --class data-steward --asset '**'"
    )
    yield "staging"
    study.clinic.run_on_node("comity worker revoke staging")


def test_workload_without_production_class_cannot_write_export(study, staging):
    assert_export_refused(study.clinic, "not_production", account=staging)
    result = study.clinic.run_script(WRITE.format("scratch"), account=staging)
    assert result.succeeded, result.log


def test_other_image_cannot_write_export(cluster, study, tmp_path):
    (tmp_path / "Dockerfile").write_text("FROM pipeline:1.0\nLABEL variant=other\n")
    digest = cluster.build_image("pipeline:other", tmp_path)

    assert_export_refused(study.clinic, digest, image="pipeline:other")
    result = study.clinic.run_script(WRITE.format("partner_export"))
    assert result.succeeded, result.log


def assert_succeeded(result: PodResult) -> None:
    assert result.succeeded, result.log


def assert_failed(result: PodResult, reason: str) -> None:
    assert not result.succeeded, result.log
    assert reason in result.log


def test_bypassing_pipeline_gets_no_unlisted_column_to_partner(study):
    clinic = study.clinic
    assert 'check_shares = "required"' in clinic.run_on_node("cat home/node.toml")
    study.export()
    before = clinic.list_records("actuation")

    without_govern = (FILES / "pipeline/definitions.py").read_text().replace("= govern(", "= (")
    assert_succeeded(clinic.run_script(without_govern + MATERIALIZE))
    assert_failed(clinic.run_script(DIRECT_UPLOAD), "staged_column_not_permitted")

    assert clinic.list_records("actuation") == before
    study.assert_partner_reads_export()


@pytest.fixture
def exporter(study):
    deployment = Exporter(study.clinic)
    try:
        deployment.install()
        yield deployment
    finally:
        study.clinic.trust_pods()


def test_bypassing_pipeline_gets_no_unlisted_column_to_bucket(study, exporter):
    assert_succeeded(exporter.run_as_pipeline(build_pipeline_script()))
    assert_succeeded(exporter.run())
    exported_objects = exporter.read_outbound_bucket()
    assert_permit_applied(exported_objects["vendor.parquet"])

    without_govern = build_pipeline_script("table['ward'] = table.name", is_governed=False)
    assert_succeeded(exporter.run_as_pipeline(without_govern))
    assert_failed(exporter.run(), "Nothing was sent")
    direct_upload = DIRECT_UPLOAD.replace("partner_export", "exports/vendor")
    assert_failed(exporter.run_as_pipeline(direct_upload), "outside_of_token")
    assert_failed(exporter.run_as_pipeline(read_guide("Check the setup", "python")), "PermissionError")

    assert exporter.read_outbound_bucket() == exported_objects
    for account, action in product(
        ("dagster", "dagster-runs"), ("create pods", "create jobs", "get secrets")
    ):
        question = f"kubectl auth can-i {action} -n exporter --as system:serviceaccount:dagster:{account}"
        assert study.clinic.run(f"{question} || true").strip() == "no"
    checks = json.loads(study.clinic.run_on_node("comity node doctor --json || true"))["checks"]
    [writers] = [check for check in checks if "clinic.example/exports/vendor" in check.get("exports", ())]
    assert (writers["tokens"], writers["workloads"]) == ([], ["exporter"])


def test_held_run_starts_in_its_pod_once_approved(study):
    clinic = study.clinic
    dagster = study.dagster
    clinic.run_on_node("comity key new officer.pem")
    clinic.sign(
        "comity credential issue --coalition clinic.example --subject officer/7f3a --kind person --class data-steward"
        " --action approve --public officer.pub.json --out officer.credential --publish"
    )
    run = dagster.launch("reminders")
    wait_for(lambda: dagster.read_tags(run).get("comity/hold") == "held", "the launch gate")
    assert not dagster.list_pods(run)
    why = "comity why reminders --coalition clinic.example --json"
    intent = json.loads(clinic.run_on_node(why))["intents"][0]["intent"]

    clinic.run_on_node(
        f"comity approve {intent['intent']} --key officer.pem --credential officer.credential --yes"
    )

    dagster.wait_for_success(run)
    [pod], [workload] = dagster.list_pods(run), list_workloads(clinic.run_on_node(why))
    assert workload["pod"].endswith(pod)


def test_deleting_node_pod_during_run_loses_no_record(cluster, study):
    clinic = study.clinic
    dagster = study.dagster
    run = dagster.launch("patients", "partner_export", pause="true")
    dagster.wait_for_pause(run)
    before = clinic.list_records()

    # The cordon delays the replacement pod, so the step returns its table while the node is down.
    cluster.run("kubectl cordon machine")
    try:
        cluster.run("kubectl delete pod -n comity comity-0")
        dagster.resume(run)
    finally:
        cluster.run("kubectl uncordon machine")

    dagster.wait_for_success(run)
    assert clinic.list_records() >= before
    # The export is recorded exactly once in each of the two coalitions, and the partner receives the study's record.
    written = clinic.list_records("actuation") - before
    assert len(written) == 2
    wait_for(lambda: written & study.institute.list_records(), "the partner's copy of the record")
    verify_lineage(clinic, "partner_export")
    study.assert_partner_reads_export()


@pytest.fixture(scope="module")
def prometheus(study):
    deployment = Prometheus(study.clinic)
    deployment.install()
    return deployment


def test_prometheus_scrapes_node_only_with_token(prometheus):
    errors = {
        target["scrapePool"]: target["lastError"] for target in prometheus.get("targets")["activeTargets"]
    }
    assert not errors["comity"]
    assert "401" in errors["anonymous"]
    [quorum] = prometheus.get("query?query=comity_quorum_reachable")["result"]
    assert quorum["value"][1] == "1"


def measure_ungoverned_start_delays(dagster: Dagster, phase: str) -> dict[str, float]:
    return {
        f"finance's start, {phase}": dagster.measure_start_delay_s(
            dagster.launch("invoices", location="finance")
        ),
        f"start without assets, {phase}": dagster.measure_start_delay_s(dagster.launch(job="housekeeping")),
    }


def watch_waiting_runs(dagster: Dagster, running_runs: list[str], held_runs: list[str], until: float) -> None:
    """Check repeatedly that no governed run makes progress or fails, and that the daemon is responsive."""
    while True:
        assert {dagster.read_status(run) for run in running_runs} == {"STARTED"}
        for run in held_runs:
            tags = dagster.read_tags(run)
            assert tags["comity/hold"] == "held"
            assert tags["comity/reason"] in ("node_timeout", "node_not_running", "node_unreachable")
            assert not dagster.list_pods(run)
        assert time.time() - dagster.read_oldest_heartbeat_time() < 180
        if time.time() >= until:
            return
        threading.Event().wait(min(30, until - time.time()))


def test_ten_minute_outage_during_backfill_only_delays_governed_runs(cluster, study, prometheus, capsys):
    clinic = study.clinic
    dagster = study.dagster
    # Other tests record versions of the export that aren't in Dagster's storage.
    study.export()
    baseline = measure_ungoverned_start_delays(dagster, "node up")
    before = clinic.list_records("actuation")
    paused_runs = dagster.launch_backfill("visits", "written", "computing")
    for run in paused_runs:
        dagster.wait_for_pause(run)
    assert dagster.run_in_pod(paused_runs[0], "ls /tables/*.parquet").split() == ["/tables/written.parquet"]
    assert clinic.list_records("actuation") == before
    wait_for(lambda: "ComityNodeDown" not in prometheus.list_alerts(), "a healthy scrape")
    # This run passes the launch gate, but the cordon keeps its pod from starting before the outage.
    cluster.run("kubectl cordon machine")
    [starting_run] = dagster.launch_backfill("visits", "starting")
    wait_for(lambda: dagster.list_pods(starting_run), "the pending pod")
    running_runs = [*paused_runs, starting_run]
    stopped_at = time.time()

    with remove_node_pod(cluster):
        outage_started_at = time.time()
        cluster.run("kubectl uncordon machine")
        with drop_packets(cluster):
            for run in paused_runs:
                dagster.resume(run)
            held_runs = dagster.launch_backfill("visits", "north", "south")
            delays = measure_ungoverned_start_delays(dagster, "packets dropped")
            watch_waiting_runs(dagster, running_runs, held_runs, until=outage_started_at + OUTAGE_S / 2)
        cluster.run("kubectl rollout restart deployment -n dagster -l deployment=pipeline")
        dagster.wait_until_ready()
        held_runs += dagster.launch_backfill("visits", "east")
        delays |= measure_ungoverned_start_delays(dagster, "connections refused")
        watch_waiting_runs(dagster, running_runs, held_runs, until=outage_started_at + OUTAGE_S)
        assert "comity" not in [target["scrapePool"] for target in prometheus.get("targets")["activeTargets"]]
        assert prometheus.list_alerts() == ["ComityNodeDown"]

    returned_at = time.time()
    for run in running_runs + held_runs:
        dagster.wait_for_success(run)
    alert_s = prometheus.find_first_firing_time("ComityNodeDown", stopped_at) - stopped_at
    totals = {"outage": returned_at - stopped_at, "alert": alert_s, "recovery": time.time() - returned_at}
    with capsys.disabled():
        print(*(f"\n{seconds:6.1f} s  {name}" for name, seconds in (baseline | delays | totals).items()))  # noqa: T201
    assert max(delays.values()) < START_DELAY_S_MAX
    assert alert_s < 300
    for run in running_runs + held_runs:
        dagster.wait_for_backfill(run)
    assert len(clinic.list_records("actuation") - before) == len(running_runs + held_runs)
    inspection = dagster.launch(job="inspection")
    dagster.wait_for_success(inspection)
    report = dagster.read_log(inspection)
    matching = dict(re.findall(r"(?m)^(\w+) +(\d+) +matches its record", report))
    assert matching.items() >= {"patients": "1", "partner_export": "1", "visits": "6"}.items(), report
    wait_for(lambda: "ComityNodeDown" not in prometheus.list_alerts(), "the alert to resolve")


def test_backup_restores_node_onto_new_volume(study):
    clinic = study.clinic
    before = clinic.list_records()
    clinic.follow("Back up")
    clinic.run("helm uninstall comity -n comity --wait; kubectl delete pvc -n comity data-comity-0")

    clinic.follow("Restore", 0)
    clinic.trust_pods()
    clinic.run_on_node(f"comity worker trust prod-runs --image {study.image}")
    clinic.follow("Restore", 1)
    clinic.follow("Restore", 2)

    assert clinic.list_records() >= before
    clinic.wait_for_members("study")
    study.dagster.wait_until_ready()
    study.export()
    study.assert_partner_reads_export()


def test_node_runs_with_ids_like_those_that_openshift_assigns(cluster, tmp_path):
    clinic = Organization(cluster, tmp_path / "clinic", "clinic.example", "assigned", "assigned")
    clinic.prepare()
    values = yaml.safe_load(read_blocks("Install on OpenShift", "yaml", "node-reference.md")[0])
    values["podSecurityContext"] |= {"runAsUser": 1000680000, "fsGroup": 1000680000}
    clinic.write_values(clinic.read_values() | values)

    clinic.follow("Install the node")

    assert clinic.run_on_node("id -u").strip() == "1000680000"
    cluster.run("kubectl delete namespace assigned --wait=false")


def install_manifest(organization: Organization, manifest: str, tag: str) -> None:
    """Install a node as the comments in the plain manifest describe, and store a worker token as a Secret."""
    namespace = organization.namespace
    organization.prepare()
    organization.run(
        f"kubectl apply -n {namespace} -f -", manifest.replace("/comity-node", f"/comity-node:{tag}")
    )
    organization.cluster.wait_for_pod(
        namespace, "comity-0", "jsonpath={.status.initContainerStatuses[0].started}=true"
    )
    setup = f"""
        comity init clinic.example --closed --listen 0.0.0.0:4001 --address node.clinic.example:4001 < /dev/null
        printf '[workers]\\nlisten = "0.0.0.0:8411"\\nnames = ["comity.{namespace}.svc"]\\n' >> home/node.toml
        sync && exec touch ~/start
    """
    if tag == "0.5.0":
        # In that release, `comity init` fails if the user has no name.
        setup = f"export USER=comity\n{setup}"
    organization.run(f"kubectl exec -i -n {namespace} comity-0 -c prepare -- bash -e", setup)
    organization.wait_for_members(organization.member)
    organization.run_on_node("comity worker issue etl --asset '**' > worker.env")
    organization.run(f"kubectl create secret generic comity-worker -n {namespace} --from-env-file worker.env")


def write_with_worker_token(organization: Organization, asset: str, tag: str) -> None:
    container = build_script_container(WRITE.format(asset), f"dagster:{tag}")
    container["envFrom"] = [{"secretRef": {"name": "comity-worker"}}]
    result = organization.cluster.run_pod(organization.namespace, {"containers": [container]})
    assert result.succeeded, result.log


def test_plain_manifest_runs_step(cluster, tmp_path):
    clinic = Organization(cluster, tmp_path / "clinic", "clinic.example", "plain", "plain")
    install_manifest(clinic, (ROOT / "deploy/kubernetes.yaml").read_text(), "current")

    write_with_worker_token(clinic, "visits", "current")

    verify_lineage(clinic, "visits")
    cluster.run("kubectl delete namespace plain --wait=false")


def test_upgrade_from_0_5_0_to_chart_loses_no_record(cluster, tmp_path):
    clinic = Organization(cluster, tmp_path / "clinic", "clinic.example", "upgrade", "upgrade")
    install_manifest(clinic, cluster.run(f"git show {RELEASE_0_5_0}:deploy/kubernetes.yaml"), "0.5.0")
    assert "0.5.0" in clinic.run_on_node("comity --version")
    write_with_worker_token(clinic, "visits", "0.5.0")
    before = clinic.list_records()

    clinic.follow("Back up")
    clinic.follow("Move from the plain manifest to the chart", page="upgrade.md")
    clinic.follow("Upgrade the chart", page="node-reference.md")

    assert comity.__version__ in clinic.run_on_node("comity --version")
    assert clinic.list_records() >= before
    verify_lineage(clinic, "visits")
    write_with_worker_token(clinic, "visits", "current")
    clinic.run_on_node(
        "comity worker trust runs --subject system:serviceaccount:upgrade:default --class data-steward --asset '**'"
        " > worker.env"
    )
    clinic.run("kubectl create configmap comity-worker -n upgrade --from-env-file worker.env")
    result = clinic.run_script(WRITE.format("visits"), account="default", image="dagster:current")
    assert result.succeeded, result.log
    assert len(clinic.list_records("actuation")) == 3
    cluster.run("kubectl delete namespace upgrade --wait=false")
