"""The options, defaults, and validation of `comity worker trust`, on a node that `comity init` has just created."""

import json
from dataclasses import replace

import pytest

from comity.node.cli.operating import worker_trust
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from kubernetes_api import run_kubernetes_api
from ports import find_free_ports
from workload_issuer import JOB_SUBJECT, run_workload_issuer

RUNS, DAEMON = (f"system:serviceaccount:dagster:{name}" for name in ("runs", "daemon"))
IMAGE, NEXT_IMAGE = (f"sha256:{digit * 64}" for digit in "12")
TERMS = ("--subject", RUNS, "--class", "production", "--asset", "**")


@pytest.fixture(scope="module")
def issuer():
    with run_workload_issuer() as issuer:
        yield issuer


@pytest.fixture
def home(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with create_short_temp_dir() as directory:
        monkeypatch.chdir(directory)
        home = NodeDirectory(directory / "node")
        run_comity("init", "clinic.example", "--home", home.path)
        listen = f"127.0.0.1:{find_free_ports(1)[0]}"
        write_config(home.config, replace(read_config(home.config), workers_listen=listen), replace=True)
        yield home


def trust(home, *options, name="prod", status=0):
    return run_comity("worker", "trust", name, *options, "--home", home.path, "--json", status=status)


def simulate_pod(monkeypatch, directory, token, port):
    (directory / "token").write_text(token)
    monkeypatch.setattr(worker_trust, "SERVICE_ACCOUNT_DIRECTORY", directory)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(port))


@pytest.fixture
def offline(monkeypatch):
    """Keep a test from contacting an issuer, even if the validation that it tests is broken."""
    monkeypatch.setattr("comity.node.maintenance.workload_checks.list_platform_problems", lambda _: [])


def test_prints_an_env_file_with_the_audience(home, issuer):
    result = run_comity("worker", "trust", "prod", "--issuer", issuer.url, *TERMS, "--home", home.path)
    variables = dict(line.split("=", 1) for line in result.output.splitlines() if not line.startswith("#"))
    issued = run_comity("worker", "issue", "dana", "--read", "--home", home.path, "--json").json["variables"]
    assert variables == issued | {"COMITY_TOKEN": "file:/var/run/secrets/comity/token"}
    assert f"# Token audience: {read_config(home.config).node}" in result.output
    job = trust(home, "--subject", JOB_SUBJECT, "--audience", "staging").json
    assert job["variables"]["COMITY_TOKEN"] == "github:staging"
    rows = run_comity("worker", "list", "--home", home.path, "--json").json
    assert [(row["kind"], row["in_force"]) for row in rows] == [("read", True), ("workload", True)]
    table = run_comity("worker", "list", "--home", home.path).output
    assert "read-only" in table
    assert "expired" not in table


def test_read_token_cannot_have_a_scope(home):
    for scope in (("--asset", "**"), ("--agent",), ("--environment", "preview/pr-1")):
        run_comity("worker", "issue", "dana", "--read", *scope, "--home", home.path, status=2)


def test_invalid_settings_change_nothing(home, issuer, offline):
    def read_files():
        return {path: path.read_bytes() for path in (home.coalition, *home.workers.iterdir())}

    valid = ("--issuer", issuer.url, *TERMS)
    trust(home, *valid, "--subject", "repo:clinic/*", "--launcher", DAEMON, name="other")
    run_comity("worker", "issue", "etl", "--asset", "**", "--home", home.path)
    before = read_files()
    broad_subjects = (
        "*",
        "repo:*",
        "repo:acme*",
        "repo:*/etl:*",
        "environment:prod:*",
        "system:serviceaccount:*:x",
    )
    for option, value, message in (
        *(("--subject", pattern, "other people's") for pattern in broad_subjects),
        ("--launcher", "*", "other people's"),
        ("--launcher", "two\nlines", "Invalid subject"),
        ("--launcher", RUNS, "in the workload prod"),
        ("--launcher", JOB_SUBJECT, "in the workload other"),
        ("--subject", "system:serviceaccount:dagster:*", "in the workload other"),
        ("--issuer", "http://issuer.invalid", "must use https"),
        ("--api-server", "http://cluster.invalid", "must use https"),
        ("--image", "pipelines:latest", "Tags are not accepted"),
        ("--image", "", "Invalid --image"),
        ("--image", IMAGE, "requires a Kubernetes API server"),
        ("--ca-file", "missing.pem", "does not exist"),
        ("--audience", "a b", "Invalid --audience"),
        ("--environment", "staging", "Invalid --environment"),
        ("--class", "nightly", "comity policy publish --taxonomy"),
        ("--organization-key", "missing.pem", "was not found"),
    ):
        assert message in trust(home, *valid, option, value, status=2).errors, (option, value)
    for name, message in (
        ("prod-", "must end with"),
        ("../x", "Invalid worker name"),
        ("etl", "has a token"),
    ):
        assert message in trust(home, *valid, name=name, status=2).errors
    assert "Specify --subject" in trust(home, status=2).errors
    assert "--issuer URL" in trust(home, *TERMS, status=2).errors
    assert read_files() == before


def test_update_keeps_omitted_options_and_needs_no_organization_key(home, issuer):
    options = ("--issuer", issuer.url, "--api-server", issuer.url, "--launcher", DAEMON, "--days", 30)
    first = trust(home, *TERMS, *options, "--image", f"registry.example:5000/etl@{IMAGE}")
    assert "can't get the keys" in first.errors
    assert first.json["trust"]["images"] == [IMAGE]
    home.get_key_path("organization").unlink()
    assert trust(home).json["trust"] == trust(home, *TERMS).json["trust"] == first.json["trust"]
    updated = trust(home, "--image", NEXT_IMAGE, "--subject", f"{RUNS}-2").json
    assert updated["trust"] == first.json["trust"] | {"images": [NEXT_IMAGE], "subject": f"{RUNS}-2"}
    assert updated["credentials"] == first.json["credentials"]
    assert "--image requires" in trust(home, "--issuer", f"{issuer.url}/other", status=2).errors
    assert "organization key" in trust(home, "--class", "agent", status=2).errors
    cleared_trust = trust(home, "--any-image", "--no-launchers").json["trust"]
    assert cleared_trust == updated["trust"] | {"images": [], "launchers": []}


@pytest.mark.parametrize("new_terms", [(), ("--days", 30)])
def test_warns_when_an_update_drops_an_image(home, issuer, offline, new_terms):
    trust(home, *TERMS, "--issuer", issuer.url, "--api-server", issuer.url, "--image", IMAGE)
    assert trust(home, "--image", IMAGE, "--image", NEXT_IMAGE).json["warnings"] == []
    (warning,) = trust(home, "--image", NEXT_IMAGE, *new_terms).json["warnings"]
    assert f"{IMAGE} is no longer allowed" in warning
    assert trust(home, "--any-image").json["warnings"] == []


def test_pod_defaults_apply_only_to_the_clusters_issuer(home, issuer, offline, monkeypatch, tmp_path):
    simulate_pod(monkeypatch, tmp_path, issuer.issue("node", "api"), issuer.server_port)
    typed = trust(home, *TERMS, "--issuer", "https://kubernetes.default.svc", status=2)
    assert f"have the issuer {issuer.url}" in typed.errors
    default = trust(home, *TERMS).json["trust"]["issuer"]
    assert (default["url"], default["api_token_file"]) == (issuer.url, str(tmp_path / "token"))
    assert not trust(home, "--issuer", f"{issuer.url}/other").json["trust"]["issuer"]["api_server"]
    assert trust(home, "--issuer", issuer.url).json["trust"]["issuer"] == default
    assert not trust(home, "--api-server", issuer.url).json["trust"]["issuer"]["api_token_file"]


@pytest.mark.slow
def test_warns_until_the_node_may_get_pods(home, monkeypatch, tmp_path_factory):
    directory = tmp_path_factory.mktemp("pod")
    with run_kubernetes_api(tmp_path_factory.mktemp("kubernetes")) as api:
        simulate_pod(monkeypatch, directory, api.create_token("comity", "node"), api.url.rpartition(":")[2])
        (directory / "ca.crt").symlink_to(api.ca_file)
        assert "can't" not in trust(home, *TERMS).errors
        assert "`get` on pods" in trust(home, "--image", IMAGE).errors
        findings = run_comity("node", "doctor", "--home", home.path, "--json", status=1).json
        assert "can't read pods in the namespace dagster" in json.dumps(findings)
        (directory / "token").write_text(api.admin_token)
        assert trust(home).json["warnings"] == []
