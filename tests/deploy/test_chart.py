"""Tests the Helm chart, the example values for Dagster, and the commands in docs/kubernetes.md, without a kubelet."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml

from chart_pod import CHART, SECRET, TIMEOUT_S, LocalPod, find_object, render_chart, run_helm
from comity.node.coalition.cards import read_card
from comity.node.node_dir.config import iter_settings, read_config
from forked_launcher import serve_forked_launcher
from in_process_nodes import create_short_temp_dir
from kubernetes_api import ISSUER, KubernetesApi, require_program, run_kubernetes_api
from manual.chart_schema import SET_BY_CHART
from system_tools import ROOT

pytestmark = pytest.mark.slow

MANUAL = "".join(
    (ROOT / "docs" / page).read_text() for page in ("kubernetes.md", "node-reference.md", "upgrade.md")
)
DAGSTER_VALUES = yaml.safe_load((ROOT / "deploy/helm/dagster-values.yaml").read_text())
INSTALL = "Install the node"
SERVE = "Serve metrics and the web UI"
PARTNERS = "Connect to partners"
SIGNED = "--organization-key - < organization.pem"


def read_blocks(heading: str, language: str) -> str:
    section = MANUAL.split(f"## {heading}\n")[1].split("\n##")[0]
    return "".join(re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL))


def split_commands(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.replace("\\\n", "").splitlines()]


def read_commands(heading: str) -> list[str]:
    return split_commands(read_blocks(heading, "sh"))


def read_values(*headings: str) -> dict[str, Any]:
    return dict(yaml.safe_load("".join(read_blocks(heading, "yaml") for heading in (INSTALL, *headings))))


CREATE_KEY, HELM_INSTALL, INIT, TRUST, CREATE_CONFIG_MAP, ALLOW_IMAGE = read_commands(INSTALL)


@contextmanager
def create_pod(**values: Any) -> Iterator[LocalPod]:
    with create_short_temp_dir() as root, serve_forked_launcher() as programs:
        pod = LocalPod(root, read_values() | values, programs)
        try:
            pod.run(CREATE_KEY)
            yield pod
        finally:
            pod.stop()
        key = (root / "organization.pem").read_bytes().splitlines()[1]
        copies = [path for path in root.rglob("*") if path.is_file() and key in path.read_bytes()]
        assert copies == [root / "organization.pem"]


@pytest.fixture
def pod() -> Iterator[LocalPod]:
    with create_pod() as local_pod:
        yield local_pod


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesApi]:
    with run_kubernetes_api(tmp_path_factory.mktemp("api")) as server:
        server.create_service_account("dagster", "dagster-runs")
        yield server


def test_manual_requires_share_checks_but_chart_defaults_do_not() -> None:
    assert read_values()["settings"]["check_shares"] == "required"
    assert (
        "check_shares"
        not in yaml.safe_load((ROOT / "deploy/helm/comity/values.yaml").read_text())["settings"]
    )


def run_kubectl(api: KubernetesApi, line: str, folder: Path) -> str:
    command = line.replace("kubectl ", f"{require_program('kubectl')} --kubeconfig {api.kubeconfig} ")
    result = subprocess.run(
        ["/bin/sh", "-c", command],
        cwd=folder,
        env={"HOME": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0 or result.stdout == "no\n", result.stderr
    return result.stdout.strip()


def trust_dagster(pod: LocalPod, api: KubernetesApi) -> None:
    """Run the manual's command, adding the options that have defaults only in a real pod."""
    (pod.root / "api-token").write_text(api.admin_token)
    (pod.root / "token").write_text(api.create_token("dagster", "dagster-runs", audience=get_audience()))
    pod.run(
        f"{TRUST} --issuer {ISSUER} --api-server {api.url} --ca-file {api.ca_file}"
        f" --api-token-file {pod.root}/api-token"
    )


def get_audience() -> str:
    (volume,) = DAGSTER_VALUES["dagsterDaemon"]["volumes"]
    return str(volume["projected"]["sources"][0]["serviceAccountToken"]["audience"])


def run_step(pod: LocalPod) -> str:
    """Write the export with a run pod's token, and return the names of the withheld columns."""
    (pod.root / "job").mkdir(exist_ok=True)
    (pod.root / "job/export.py").write_text(
        "import comity, pandas\n"
        "with comity.step(outputs=['partner_export']) as step:\n"
        "    step.write('partner_export', pandas.DataFrame({'ward': ['a'], 'days': [1], 'notes': ['b']}))\n"
        "print('withheld:', *sorted(step.versions[0].columns_withheld))\n"
    )
    variables = f"$(grep -v '^#' worker.env) COMITY_TOKEN=file:{pod.root}/token"
    output = pod.run(f"env -u COMITY_HOME -C job {variables} python export.py")
    return output.rpartition("withheld:")[2].strip()


@pytest.mark.parametrize("headings", [(), (SERVE, PARTNERS)])
def test_chart_passes_lint(headings: tuple[str, ...]) -> None:
    result = run_helm(read_values(*headings), "lint", "--strict", str(CHART))
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"member": "a.example; id"}, "member"),
        ({"replicas": 2}, "replicas"),
        ({"persistence": {}}, "synchronously replicated"),
        ({"image": {"repository": "node"}}, "image.tag"),
        ({"settings": {"workers": {"listen": "127.0.0.1:1"}}}, "listen"),
        ({"settings": {"log_levle": "info"}}, "log_levle"),
        ({"settings": {"log_level": "verbose"}}, "log_level"),
        ({"settings": {"gossip": "false"}}, "gossip"),
        ({"settings": {"withheld_days": 0}}, "withheld_days"),
        ({"settings": {"login_issuer": "https://a.example"}}, "login_issuer"),
        ({"settings": {"login": {"isuer": "https://a.example"}}}, "isuer"),
        ({"settings": {"login": {"groups": "staff"}}}, "groups"),
        ({"settings": {"login": {"subjects": [248289761001]}}}, "subjects"),
        ({"settings": {"results": {"seconds": 1.5}}}, "seconds"),
        ({"settings": {"witness": {"outside": [{"key": "a", "ulr": "b"}]}}}, "ulr"),
        ({"settings": {"peers": {"b.example": ["b.example:4001"]}}}, "b.example"),
        ({"secretFiles": {"login.secrets_file": {"name": "a", "key": "b"}}}, "login.secrets_file"),
        ({"policy": {"../home/node.toml": ""}}, "../home"),
        ({"podChecks": {"namespaces": ["$(id)"]}}, "namespaces"),
        ({"metrics": {"serviceMonitor": {"enabled": True}}}, "metrics_token_file"),
        ({"webUi": {"ingress": {"enabled": True}}}, "webUi.host"),
        ({"serviceAccount": {"create": False}}, "serviceAccount.name"),
    ],
)
def test_invalid_values_are_rejected(values: dict[str, Any], message: str) -> None:
    result = run_helm(read_values() | values, "template", str(CHART))
    assert result.returncode != 0
    assert message in result.stderr


@pytest.mark.parametrize("kind", ["example", "default", "null"])
def test_schema_accepts_every_setting(kind: str) -> None:
    settings: dict[str, Any] = {}
    secrets = {}
    for setting in iter_settings():
        path = f"{setting.table}.{setting.key}".removeprefix(".")
        if setting.table == "peers":
            settings["peers"] = tomllib.loads(setting.example) if kind == "example" else None
        elif path not in SET_BY_CHART:
            text = getattr(setting, kind, "")
            table = settings.setdefault(setting.table, {}) if setting.table else settings
            table[setting.key] = tomllib.loads(f"value = {text}")["value"] if text else None
        if path.endswith("_file"):
            secrets[path] = {"name": "a", "key": "b"}
    render_chart(read_values() | {"settings": settings, "secretFiles": secrets})


@pytest.mark.parametrize(("release", "name"), [("comity", ""), ("prod", ""), ("prod", "governance")])
def test_service_monitor_produces_the_job_name_of_the_alerts(release: str, name: str) -> None:
    render_result = run_helm(read_values(SERVE) | {"fullnameOverride": name}, "template", release, str(CHART))
    objects = list(filter(None, yaml.safe_load_all(render_result.stdout)))
    monitor = find_object(objects, "ServiceMonitor")["spec"]
    [job] = [
        service["metadata"]["labels"][monitor["jobLabel"]]
        for service in objects
        if service["kind"] == "Service"
        and monitor["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
        and monitor["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]
    ]
    assert set(re.findall(r'job="(.*?)"', (ROOT / "deploy/alerts.yaml").read_text())) == {job}


def test_manual_loads_the_alerting_rules_unchanged() -> None:
    script = "kubectl() { cat; }\n" + read_blocks("Load the alerting rules", "sh")
    rule = yaml.safe_load(subprocess.check_output(["/bin/sh", "-c", script], cwd=ROOT))
    assert rule["spec"] == yaml.safe_load((ROOT / "deploy/alerts.yaml").read_text())


def test_openshift_values_remove_the_fixed_ids() -> None:
    stateful_set = find_object(render_chart(read_values("Install on OpenShift")), "StatefulSet")
    context = stateful_set["spec"]["template"]["spec"]["securityContext"]
    assert context.keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


@pytest.mark.parametrize("server_side", ["true", "false"])
def test_upgrade_adds_the_kind_to_the_immutable_claim_template(
    api: KubernetesApi, tmp_path: Path, server_side: str
) -> None:
    old = shutil.copytree(CHART, tmp_path / "chart")
    template = old / "templates/statefulset.yaml"
    text, count = re.subn(r"apiVersion: v1\s+kind: PersistentVolumeClaim\s+", "", template.read_text())
    assert count == 1
    template.write_text(text)
    options = ("-n", "default", f"--server-side={server_side}", "--kubeconfig", str(api.kubeconfig))
    for action, chart in (("install", old), ("upgrade", CHART)):
        result = run_helm(read_values(), action, f"claim-{server_side}", str(chart), *options)
        assert result.returncode == 0, result.stderr


def test_release_is_restricted_and_may_only_get_pods(api: KubernetesApi, tmp_path: Path) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    api.request("POST", "/api/v1/namespaces", {"metadata": {"name": "comity", "labels": labels}})
    scheduling = {"nodeSelector": {"pool": "a"}, "tolerations": [{"operator": "Exists"}]}
    values = (
        read_values(SERVE, PARTNERS) | scheduling | {"metrics": {}, "persistence": {"existingClaim": "old"}}
    )
    release = ("comity", str(CHART), "-n", "comity", "--kubeconfig", str(api.kubeconfig))
    install_result = run_helm(values, "install", *release)
    assert install_result.returncode == 0, install_result.stderr
    assert {INIT, TRUST, CREATE_CONFIG_MAP, ALLOW_IMAGE} <= set(split_commands(install_result.stdout))
    assert read_commands("Change the policy")[-1] in run_helm(values, "upgrade", *release).stdout

    spec = api.request("GET", "/apis/apps/v1/namespaces/comity/statefulsets/comity")["spec"]
    assert spec["replicas"] == 1
    assert {key: spec["template"]["spec"][key] for key in scheduling} == scheduling
    api.request(
        "POST", "/api/v1/namespaces/comity/pods", spec["template"] | {"metadata": {"name": "comity-0"}}
    )
    requests = ("get pods -n dagster", "list pods -n dagster", "get secrets -n dagster", "get pods -n comity")
    can_i = "kubectl auth can-i --as system:serviceaccount:comity:comity"
    assert [run_kubectl(api, f"{can_i} {request}", tmp_path) for request in requests] == [
        "yes",
        "no",
        "no",
        "no",
    ]


def test_manual_installs_changes_backs_up_and_restores_a_node(pod: LocalPod, api: KubernetesApi) -> None:
    pod.run(HELM_INSTALL)
    assert pod.get_status("metrics", "/metrics") == 503
    assert "standard input is empty" in pod.run(INIT.replace(" -i ", " ").partition("<")[0], status=2)
    pod.run(INIT)
    trust_dagster(pod, api)
    run_kubectl(api, CREATE_CONFIG_MAP, pod.root)
    assert run_step(pod) == "notes"
    assert "already contains a node" in pod.run(INIT, status=2)

    pod.values["policy"]["policy.toml"] = pod.values["policy"]["policy.toml"].replace(', "days"', "")
    pod.run(*read_commands("Change the policy"))
    assert run_step(pod) == "days notes"
    pod.values["image"]["tag"] = "next"
    pod.run(
        *read_commands("Sign with the organization key"),
        *read_commands("Back up"),
        *read_commands("Upgrade the chart"),
    )
    pod.run("comity key new officer.pem", *read_commands("Add an approver"), "comity node doctor")

    stop, *restore, replace_config_map, _restart_dagster, confirm = read_commands("Restore")
    pod.run(stop)
    pod.run("comity node status", status=3)
    pod.run(*restore)
    assert "prod-runs" not in pod.run("comity worker list")
    trust_dagster(pod, api)
    run_kubectl(api, replace_config_map, pod.root)
    pod.run(confirm)
    assert run_step(pod) == "days notes"

    pod.stop()
    shutil.rmtree(pod.volume)
    pod.run(stop, *restore, confirm, "comity why partner_export")


def test_settings_and_secrets_reach_the_node_unchanged(pod: LocalPod) -> None:
    pod.run(HELM_INSTALL, INIT)
    text = "a\"b'c\\ $(touch x) `id` {{ .Release }} <é😀> # ]"
    pod.values = read_values(SERVE)
    pod.values["settings"]["login"] |= {
        "issuer": f"http://127.0.0.1:{pod.ports['metrics']}",
        "groups": [text],
    }
    pod.values["settings"] |= {
        "shares_bytes_max": 30_000_000_000,
        "require_published_rules": False,
        "page": {"session_hours": 2},
        "peers": {"spiffe://b.example/node/n1": [pod.address]},
    }
    pod.run(*read_commands("Change the settings"))
    config = read_config(pod.volume / "home/node.toml")
    assert (config.login_groups, config.shares_bytes_max) == ((text,), 30_000_000_000)
    assert (config.purpose, config.page_session_hours) == ("operations", 2)
    assert not Path(config.login_secret_file).is_relative_to(pod.volume)
    assert pod.get_status("metrics", "/metrics") == 401
    assert pod.get_status("metrics", "/metrics", Authorization=f"Bearer {SECRET}") == 200
    assert pod.get_status("webUi", "/", Host="comity.clinic.example") not in (None, 403)
    (endpoint,) = find_object(render_chart(pod.values), "ServiceMonitor")["spec"]["endpoints"]
    assert endpoint["authorization"]["credentials"] == pod.values["secretFiles"]["metrics_token_file"]

    pod.values = read_values()
    for value, message in (
        ("settings.notify.webhook=nowhere", "notify.webhook"),
        ("member=b.example", "a node for clinic"),
    ):
        with pytest.raises(ChildProcessError, match=message):
            pod.apply(f"--set={value}")
    pod.apply("--set=partners.address=none")
    config = read_config(pod.volume / "home/node.toml")
    assert (config.login_issuer, config.listen, read_card(pod.volume / "home/card.toml").addresses) == (
        "",
        "",
        (),
    )


def test_fresh_nodes_invite_and_join(pod: LocalPod, api: KubernetesApi) -> None:
    invite, join = read_commands(PARTNERS)
    with create_pod(member="institute.example", policy={}) as partner:
        partner.address = "none"
        for member_pod in (pod, partner):
            member_pod.run(HELM_INSTALL, INIT)
        trust_dagster(pod, api)
        assert "--expect-key" in pod.run(invite.replace("--expect-key PARTNER_KEY", ""), status=2)
        with pod.spawn(
            f"exec {invite} --json".replace("PARTNER_KEY", partner.read_public_key())
        ) as invite_process:
            try:
                assert invite_process.stdout is not None
                code = json.loads(invite_process.stdout.readline())["code"]
                join = join.replace("PARTNER_KEY", pod.read_public_key()).replace("CODE", code)
                assert "Issued credential" in partner.run(f"{join} --automation data-steward")
                assert invite_process.wait(TIMEOUT_S) == 0
            finally:
                invite_process.kill()
        pod.values["policy"]["study.toml"] = pod.values["policy"]["policy.toml"]
        upgrade, publish = read_commands("Change the policy")
        pod.run(upgrade, "comity node status --until all --within 90")
        trust_dagster(pod, api)
        assert run_step(pod) == "notes"
        pod.run(f"{publish} --coalition study --policy comity/study.toml --accept-loss")


def test_chart_takes_over_the_manifests_volume(pod: LocalPod) -> None:
    old = next(yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text()))
    new = find_object(render_chart(pod.values), "StatefulSet")
    assert new["metadata"]["name"] == old["metadata"]["name"]
    assert new["spec"]["volumeClaimTemplates"] == old["spec"]["volumeClaimTemplates"]
    pod.run(f"env -C ~ comity init clinic.example --closed --address {pod.address} {SIGNED}", "touch ~/start")
    config = pod.volume / "home/node.toml"
    original = f'{config.read_text()}[workers]\nlisten = "127.0.0.1:{pod.ports["workers"]}"\n'
    config.write_text(original)
    pod.run("comity worker issue old --asset '**' --out worker.env")
    pod.run(read_commands("Move from the plain manifest to the chart")[-1])
    pod.apply("--set=settings.log_level=debug")
    pod.run("env -u COMITY_HOME $(grep -v '^#' worker.env) comity worker check")
    assert (pod.volume / "node.toml.before-helm").read_text() == original


@pytest.fixture(scope="module")
def launch(api: KubernetesApi) -> Iterator[Callable[..., Any]]:
    """A function that launches a run with the example values, and returns the pod spec of its Kubernetes job."""
    from dagster import instance_for_test
    from dagster._core.code_pointer import ModuleCodePointer
    from dagster._core.launcher import LaunchRunContext
    from dagster._core.origin import JobPythonOrigin, RepositoryPythonOrigin
    from dagster._core.remote_origin import RegisteredCodeLocationOrigin, RemoteRepositoryOrigin
    from dagster._core.storage.dagster_run import DagsterRunStatus
    from dagster._core.test_utils import create_run_for_test

    launcher = json.loads(json.dumps(DAGSTER_VALUES["runLauncher"]["config"]["customRunLauncher"]))
    for entry in (launcher["config"], *launcher["config"]["ungoverned_locations"]):
        entry["inner"]["config"] |= {"load_incluster_config": False, "kubeconfig_file": str(api.kubeconfig)}
    coordinator = DAGSTER_VALUES["dagsterDaemon"]["runCoordinator"]["config"]["customRunCoordinator"]

    def launch_run(location: str, tag: object = None, context: object = None, **tags: str) -> Any:
        pointer = ModuleCodePointer("definitions", "defs", None)
        repository = RepositoryPythonOrigin(
            "python", pointer, location, container_context={"k8s": context or {}}
        )
        run = create_run_for_test(
            instance,
            job_name="job",
            status=DagsterRunStatus.STARTING,
            tags={"dagster-k8s/config": json.dumps(tag or {}), **tags},
            job_code_origin=JobPythonOrigin("job", repository),
            remote_job_origin=RemoteRepositoryOrigin(
                RegisteredCodeLocationOrigin(location), "defs"
            ).get_job_origin("job"),
        )
        instance.run_launcher.launch_run(LaunchRunContext(run, None))
        job = api.request("GET", f"/apis/batch/v1/namespaces/dagster/jobs/dagster-run-{run.run_id}")
        return job["spec"]["template"]["spec"]

    with instance_for_test({"run_launcher": launcher, "run_coordinator": coordinator}) as instance:
        assert type(instance.run_coordinator).__name__ == "GovernedRunCoordinator"
        assert instance.get_concurrency_config().run_queue_config.max_concurrent_runs == -1
        yield launch_run


def test_only_governed_run_pods_get_the_trusted_account_and_token(launch: Callable[..., Any]) -> None:
    resources = {"container_config": {"resources": {"limits": {"cpu": "1"}}}}
    spec = launch("pipeline", resources)
    assert f"--subject system:serviceaccount:dagster:{spec['serviceAccountName']} " in TRUST
    assert get_audience() in json.dumps(spec["volumes"])
    assert "dagster.yaml" in [mount.get("subPath") for mount in spec["containers"][0]["volumeMounts"]]
    assert {"name": "COMITY_OUTAGE_WAIT_S", "value": "900"} in spec["containers"][0]["env"]
    assert DAGSTER_VALUES["dagsterDaemon"]["runMonitoring"]["startTimeoutSeconds"] > 900

    spec = launch("finance", resources, **{"dagster/code_location": "pipeline"})
    assert spec["serviceAccountName"] == "finance-runs"
    assert "volumes" not in spec
    code = DAGSTER_VALUES["dagster-user-deployments"]
    for values in (DAGSTER_VALUES, code):
        assert f"--launcher system:serviceaccount:dagster:{values['serviceAccount']['name']} " in TRUST
    for location in code["deployments"]:
        assert location["includeConfigInLaunchedRuns"] == {"enabled": False}
        assert (get_audience() in json.dumps(location)) == (location["name"] == "pipeline")


@pytest.mark.parametrize("location", ["pipeline", "finance"])
def test_tags_and_code_servers_cannot_choose_account_or_namespace(
    launch: Callable[..., Any], location: str
) -> None:
    # Dagster copies a job's tags to its runs, so these cover both kinds of tags.
    tags = [
        {"container_config": {"command": ["sh"]}},
        {"pod_spec_config": {"service_account_name": "dagster-runs"}},
        {"pod_spec_config": {"serviceAccountName": "dagster-runs"}},
        {"pod_spec_config": {"service_account": "dagster-runs"}},
        {"job_metadata": {"namespace": "comity"}},
        {"pod_template_spec_metadata": {"namespace": "comity"}},
    ]
    contexts = [
        {"service_account_name": "dagster-runs"},
        {"namespace": "comity"},
        *({"run_k8s_config": tag} for tag in tags),
    ]
    for options in (*({"tag": tag} for tag in tags), *({"context": context} for context in contexts)):
        with pytest.raises(Exception, match="violated the allowed list"):
            launch(location, **options)
