"""Tests the routes and commands that a read-only token can use from a machine without the node directory."""

from __future__ import annotations

import json
import os
import re
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import pandas as pd
import pytest
import typer

from comity.node.api.app import _OPERATIONS
from comity.node.cli.terminal.commands import NODE_EXTRA_PACKAGES
from comity.node.cli.terminal.options import CommonOptions
from comity.node.client import NodeClient, NodeError, read_worker_access
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from ports import find_free_ports
from study_coalitions import (
    INSTITUTE,
    NORTH,
    StudyMember,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)
from warehouse_clinic import open_step

ALLOWED = {
    f"GET /v1/{path}"
    for path in [
        "bundles/x",
        "coalition",
        "credentials",
        "exports",
        "governed-assets",
        "intents",
        "lineage/x",
        "memberships",
        "observations",
        "proposals",
        "waiting",
        "why/x",
    ]
}
POLICY = build_policy_toml({"*/out/**": "outgoing", "*/held": "held", "*/**": "internal"})
HOLD = """
@id("hold") @mode("defer") @reason("unapproved") @needs("approval(class=officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"held")
unless { context.approvals.contains("officer") };
"""
COMMANDS = {
    "why out/wards": 0,
    "why out/wards --column ward --full --coalition home": 0,
    "why held": 0,
    "why abcdef123456": 0,
    "why out/wards --coalition other": 2,
    "waiting": 0,
    "waiting --coalition home --asset out/none --person nobody --member nort.example": 0,
    "lineage show out/wards --coalition home": 0,
    "lineage show missing": 1,
    "lineage export out/wards --out bundle --force --coalition home": 0,
    "policy review --check": 1,
    "policy review --check --coalition other": 2,
}
"""Commands that work without any extra, each with its exit status."""
LAPTOP = """
import json, sys
home, packages, commands = json.loads(sys.argv[1])
sys.modules.update(dict.fromkeys(packages))
def forbid_node_directory(event, arguments):
    if event in ("open", "os.scandir", "os.listdir", "socket.connect"):
        assert home not in repr(arguments), arguments
sys.addaudithook(forbid_node_directory)
from comity.node.cli.app import app
for command, status in commands.items():
    assert (app(command.split(), standalone_mode=False) or 0) == status, command
"""


@dataclass
class Site:
    node: StudyMember
    project: Path
    viewer: dict[str, str]
    worker: dict[str, str]

    def run_remotely(self, command, status=None, **variables):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in (self.viewer | variables).items():
                patch.setenv(name, value)
            return run_comity(*shlex.split(command), status=status)

    def assert_same_result(self, command, status=None):
        local = run_comity(*command.split(), "--home", self.node.home, status=status)
        results = (local, self.run_remotely(command))
        assert "needs the node directory" not in local.output
        volatile_pattern = r'"now": \d+|  # needs the node directory| \(`[^`]+` needs the node directory\.\)'
        expected, actual = (replace(r, output=re.sub(volatile_pattern, "", r.output)) for r in results)
        assert actual == expected
        return actual


def create_site(harness, *, has_partner):
    north = harness.member(NORTH)
    config = north.home / "node.toml"
    listen = f"127.0.0.1:{find_free_ports(1)[0]}"
    settings = replace(read_config(config), workers_listen=listen, workers_names=("comity.cluster.example",))
    write_config(config, settings, replace=True)
    harness.create_coalition("home", [north], POLICY, HOLD)
    if has_partner:
        partner = harness.member(INSTITUTE)
        shared = {"*/out/**": "outgoing"}
        harness.create_coalition("study", [north, partner], build_policy_toml(shared))
        draft = (
            harness.write_policy_files("study", build_policy_toml(shared, ("study", "care"))) / "policy.toml"
        )
        partner.comity("policy", "publish", "--policy", draft, "--coalition", "study", "--yes")
        wait_until_truthy(north.reader("study").list_proposals)
    with open_step(north, outputs=["out/wards"], store=harness.directory / "data") as block:
        block.write("out/wards", pd.DataFrame({"ward": ["zorb-a", "zorb-b"] * 30, "days": [1, 2] * 30}))
    assert north.step("held", wait_s=0.0).outcome == "defer"
    project = harness.directory / "project"
    project.mkdir()
    harness.write_policy_files("home", POLICY, HOLD).rename(project / "comity")
    # As with `kubectl port-forward`, the client doesn't use the node's configured name.
    viewer, worker = (
        north.comity("worker", "issue", *arguments)["variables"] | {"COMITY_NODE": f"https://{listen}"}
        for arguments in (("ana", "--read"), ("etl", "--asset", "**"))
    )
    return Site(north, project, viewer, worker)


@pytest.fixture(scope="module", params=[False, True], ids=["alone", "with_partner"])
def running_site(request):
    with run_study_harness() as harness:
        yield create_site(harness, has_partner=request.param)


@pytest.fixture(autouse=True)
def empty_user_directory(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("COMITY_HOME", raising=False)


@pytest.fixture
def site(running_site, monkeypatch):
    monkeypatch.chdir(running_site.project)
    return running_site


def send(variables, route):
    """Send a request such as `GET /v1/status`, and return the response's text or its error code."""
    client = NodeClient.from_worker_access(read_worker_access(variables)).with_coalition("home")
    try:
        return client._request_bytes(*route.split(), None).decode(errors="replace")
    except NodeError as exc:
        return exc.code


def test_read_only_token_is_refused_on_every_unlisted_route(site):
    routes = {f"{operation.method} {re.sub('{.*?}', 'x', operation.path)}" for operation in _OPERATIONS}
    routes.add("GET /openapi.json")
    assert {route for route in routes if send(site.viewer, route) != "role_forbidden"} == ALLOWED


def test_step_token_cannot_use_viewer_routes(site):
    for route in ALLOWED - {"GET /v1/governed-assets"}:
        assert send(site.worker, route.replace("/x", "/out/wards")) == "not_found"


@pytest.mark.parametrize(("command", "status"), COMMANDS.items())
def test_remote_result_matches_local_result(site, command, status):
    site.assert_same_result(command, status)
    site.assert_same_result(f"{command} --json")


@pytest.mark.parametrize(
    "command",
    [
        "why out/wards",
        "waiting",
        "policy review --check",
        "lineage export out/wards --format prov --out p --force",
    ],
)
def test_remote_result_matches_for_shared_coalition(site, command):
    site.assert_same_result(f"{command} --coalition study")
    site.assert_same_result(f"{command} --coalition study --json")


def test_suggested_commands_that_token_cannot_run_are_marked(site):
    for command, suggestion in (
        ("why held", "comity approve"),
        (
            "lineage export out/wards --out bundle --force --coalition home --verbose",
            "comity coalition roots",
        ),
    ):
        lines = site.run_remotely(command).output.splitlines()
        marked = "\n".join(line for line in lines if line.endswith("  # needs the node directory"))
        assert suggestion in marked
        assert "comity verify" not in marked


def test_commands_need_neither_node_directory_nor_extras(site):
    packages = [
        *NODE_EXTRA_PACKAGES,
        "dagster",
        "joserfc",
        "pandas",
        "phonenumbers",
        "pyarrow",
        "sqlglot",
        "stdnum",
    ]
    argument = json.dumps([str(site.node.home), packages, COMMANDS | {"worker check": 0}])
    subprocess.run([sys.executable, "-P", "-c", LAPTOP, argument], env=os.environ | site.viewer, check=True)


@pytest.mark.parametrize(
    "command",
    [
        "why --subject 4711",
        "lineage export out/wards --format in-toto --out statements",
        "lineage link old",
        "policy publish",
        "node status",
        "node doctor",
        "config check",
        "worker list",
        "audit-mode start out/wards",
    ],
)
def test_other_commands_point_to_the_nodes_machine(site, command):
    assert "on the node's machine" in site.run_remotely(command, 2).errors


@pytest.mark.parametrize("command", ["why held", "waiting", "lineage show held", "policy review --check"])
def test_step_token_error_explains_how_to_get_read_only_token(site, command):
    assert "comity worker issue NAME --read" in site.run_remotely(command, 2, **site.worker).errors


def test_default_directory_overrides_only_a_step_token(site, tmp_path):
    (tmp_path / ".comity").symlink_to(site.node.home)
    command = "why --subject 4711 --coalition home"
    site.run_remotely(command, 0, **site.worker)
    site.run_remotely(command, 0, COMITY_TOKEN="etl.revoked")
    site.run_remotely(command, 2)
    site.run_remotely(f"{command} --home {site.node.home}", 0)


def test_invalid_token_and_closed_port_fail_the_check(site):
    site.run_remotely("policy review --check", 2, COMITY_TOKEN=site.viewer["COMITY_TOKEN"][:-4])
    site.run_remotely("policy review --check", 3, COMITY_NODE=f"https://127.0.0.1:{find_free_ports(1)[0]}")


def test_allowed_routes_write_nothing_and_return_no_values(monkeypatch):
    with run_study_harness() as harness:
        site = create_site(harness, has_partner=False)
        home = NodeDirectory(site.node.home)
        with closing(sqlite3.connect(home.store)) as store:
            before = list(store.iterdump())
            for route in ALLOWED:
                assert "zorb" not in send(site.viewer, route.replace("/x", "/out/wards"))
            assert list(store.iterdump()) == before
        signings = []
        monkeypatch.setattr("comity.node.api.bridge_routes.sync_audit_mode", signings.append)
        site.run_remotely("worker check", 0)
        assert not signings
        site.run_remotely("worker check", 0, **site.worker)
        assert signings


@pytest.mark.slow
def test_unavailable_coalition_is_reported_as_it_is_locally(monkeypatch):
    with run_study_harness(expected=["coalition_out"]) as harness:
        site = create_site(harness, has_partner=True)
        monkeypatch.chdir(site.project)
        site.node.stop()
        NodeDirectory(site.node.home).list_coalitions()[1].coalition.write_text("corrupted")
        harness.start(site.node)
        for command in ("why out/wards", "waiting", "policy review --check"):
            assert "study is unavailable" in site.assert_same_result(command).errors


@pytest.mark.slow
def test_remote_review_edits_file_for_operator_to_publish(monkeypatch):
    with run_study_harness() as harness:
        site = create_site(harness, has_partner=True)
        monkeypatch.chdir(site.project)
        replies = iter(["withhold days", "keep ward", ""])
        monkeypatch.setattr(CommonOptions, "is_interactive", True)
        monkeypatch.setattr(typer, "prompt", lambda *_, **__: next(replies))
        monkeypatch.setattr(typer, "confirm", lambda *_, **__: True)
        (publish_command,) = re.findall(
            r"comity (policy publish .*)", site.run_remotely("policy review", 0).output
        )
        assert "not active yet" in site.run_remotely("policy review --check --coalition home", 0).output
        site.node.comity(*publish_command.split(), "--yes")
        (export,) = site.node.reader("home").list_exports().exports
        assert {column.name: column.state for column in export.columns} == {
            "ward": "kept",
            "days": "withheld",
        }
        harness.write_policy_files("study", build_policy_toml({"*/out/**": "outgoing"})).rename(
            "comity/study"
        )
        review = "policy review --coalition study --policy comity/study/policy.toml"
        site.assert_same_result(f"{review} --check", 1)
        shared = site.run_remotely(f"{review} --yes --json", 0).json
        assert shared == {"file": "comity/study/policy.toml", "published": False}
        site.assert_same_result(f"{review} --check", 0)
