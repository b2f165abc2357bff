"""Tests that `comity node doctor` lists the worker tokens and trusted workloads that can write each export."""

import time
from dataclasses import replace

import pytest

from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import issue_worker_token
from command_line import run_comity
from ports import find_free_ports
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow


@pytest.fixture
def start_node():
    with run_study_harness() as harness:

        def start(entries, **tokens):
            node = harness.member(NORTH)
            config = node.home / "node.toml"
            listen = f"127.0.0.1:{find_free_ports(1)[0]}"
            write_config(config, replace(read_config(config), workers_listen=listen), replace=True)
            harness.create_coalition("home", [node], build_policy_toml(entries))
            for name, pattern in tokens.items():
                node.comity("worker", "issue", name, "--asset", pattern)
            return node

        yield start


def list_findings(node):
    checks = run_comity("node", "doctor", "--home", node.home, "--json", status=None).json["checks"]
    return [finding for finding in checks if finding["check"] == "export_writers"]


def list_writers(node, kind="tokens"):
    findings = list_findings(node)
    return {
        name.removeprefix(f"{NORTH}/"): finding[kind] for finding in findings for name in finding["exports"]
    }


def test_lists_only_current_production_workers_whose_scope_covers_export(start_node):
    entries = {"*/vendor": "outgoing", "*/bank": "outgoing", "*/**": "internal"}
    node = start_node(entries, exporter="vendor", pipeline="staging/**", revoked="**")
    node.comity("worker", "revoke", "revoked")
    node.comity("worker", "issue", "analyst", "--read")
    home = NodeDirectory(node.home)
    now = int(time.time())
    issue_worker_token(home, "expired", ("*/**",), "production", now - 60, now - 1)
    issue_worker_token(home, "preview", ("*/**",), "preview/pr-7", now, now + 600)
    with run_workload_issuer() as issuer:
        options = ("--issuer", issuer.url, "--subject", "runs", "--class", "data-steward")
        node.comity("worker", "trust", "pods", "--asset", "bank", *options)

        assert list_writers(node) == {"vendor": ["exporter"], "bank": []}
        assert list_writers(node, "workloads") == {"vendor": [], "bank": ["pods"]}
        node.comity("audit-mode", "start", "bank")
        assert list_writers(node) == {"vendor": ["exporter"], "bank": ["exporter", "pipeline"]}

    home.get_worker_token_path("exporter").write_text("{")
    assert [finding["verdict"] for finding in list_findings(node)] == ["not tried"]


def test_wildcard_entry_excludes_assets_of_earlier_entries(start_node):
    entries = {"*/staging/**": "internal", "*/**": "outgoing"}
    node = start_node(entries, pipeline="staging/**", sales="sales/*", everything="**")
    node.materialize("vendor", columns=["ward"])

    assert list_writers(node) == {"**": ["everything", "sales"], "vendor": ["everything"]}


def test_hundred_exports_are_grouped_by_writers_and_complete_in_json(start_node):
    entries = {f"*/exports/t{number:02}": "outgoing" for number in range(100)}
    node = start_node(entries, exporter="exports/**", stray="exports/t77")

    main_finding, stray_finding = list_findings(node)
    assert (len(main_finding["exports"]), main_finding["tokens"]) == (99, ["exporter"])
    assert main_finding["sentence"].endswith("exports/t04, and 94 more (pass --json to list all)")
    assert stray_finding["sentence"] == "exporter (token), stray (token) can write: exports/t77"
