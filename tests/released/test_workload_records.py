"""Tests that Comity 0.5.0 accepts the records, sidecars, and bundles of a version that a workload committed."""

import json
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    ReadRequest,
    StartRequest,
    StepRequest,
)
from comity.node.node_dir.config import read_config, write_config
from comity.node.store.tables import iter_schema_statements
from comity.protocol.decision_inputs.editions import Edition
from command_line import run_comity
from in_process_nodes import build_clean_environment
from memory_coalition import NORTH, SOUTH
from organizations import CONTEXT, DIGEST, run_organizations
from ports import find_free_ports
from study_coalitions import use_founding_edition
from system_tools import TOOL_TIMEOUT_S
from trusted_workload import RUNS, TrustedWorkload
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow
RELEASE = "ff3d8104"
ASSET = f"{NORTH}/plain/a"
RELEASED_SCHEMA = 8
COMITY = (sys.executable, "-P", "-m", "comity.node.cli")


@pytest.fixture
def released_environment(tmp_path):
    archive = subprocess.run(
        ["git", "archive", RELEASE], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"the Git history has no commit {RELEASE}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    return build_clean_environment(PYTHONPATH=str(tmp_path / "src"))


def revert_to_released_schema(home):
    """Remove the empty tables that later releases added, because the current code created this node's store."""
    for path in home.rglob("*"):
        if not path.is_file() or not path.read_bytes().startswith(b"SQLite format 3"):
            continue
        with closing(sqlite3.connect(path)) as store, store:
            for table in re.findall(r"CREATE TABLE (\w+)", "".join(iter_schema_statements(RELEASED_SCHEMA))):
                store.execute(f"DROP TABLE {table}")
            store.execute("UPDATE facts SET value = ? WHERE name = 'schema'", (str(RELEASED_SCHEMA),))


def commit_version(client):
    step = StepRequest("dagster", "run", "a", "job", DIGEST, [OutputSpec(ASSET)], purpose="study")
    intent = client.submit_step(replace(step, context=CONTEXT, wait_s=30.0)).intent
    start = client.start_output(StartRequest(intent, ASSET)).start
    return client.record_materialization(MaterializationRequest(intent, start, ASSET, DIGEST, 1, "text/csv"))


def test_released_node_and_verifier_accept_workload_observations(released_environment, tmp_path):
    with (
        use_founding_edition(Edition.SIXTH),
        run_organizations(names=(NORTH, SOUTH), gossip=False) as members,
        run_workload_issuer() as issuer,
    ):
        new, old = members.values()
        new.kill()
        old.kill()
        revert_to_released_schema(old.home)
        config = new.home / "node.toml"
        listen = f"127.0.0.1:{find_free_ports(1)[0]}"
        write_config(config, replace(read_config(config), workers_listen=listen), replace=True)
        new.start()
        start = (*COMITY, "node", "start", "--json", "--home", old.home, "--log-file", old.log)
        old.process = subprocess.Popen(
            start, stdout=subprocess.PIPE, env=released_environment, start_new_session=True
        )
        new.wait_until_ready()
        old.wait_until_ready()
        version = commit_version(TrustedWorkload(new.home, issuer, "--class", "production").create_client())
        read = ReadRequest("", ASSET, DIGEST, 1, sidecar=version.sidecar)
        assert NodeClient.from_directory(old.home).verify_input(read).admitted
        for export_format in ("prov", "in-toto"):
            export = (
                "lineage",
                "export",
                ASSET,
                "--format",
                export_format,
                "--out",
                tmp_path / export_format,
                "--home",
                new.home,
            )
            subprocess.run([*COMITY, *export], env=released_environment, timeout=TOOL_TIMEOUT_S, check=True)
        roots = tmp_path / "roots.toml"
        new.run_command("coalition", "roots", "--out", roots)
        automation = ("--kind", "automation", "--node-key", "--subject", "automation/main", "--asset", "**")
        for member in (old, new):
            member.run_command("credential", "issue", *automation, "--class", "data-steward")
            member.materialize_output(member.submit_step("plain/b", ASSET, wait_s=30.0))
        for number, (member, asset) in enumerate(((new, ASSET), (new, "plain/b"), (old, "plain/b"))):
            bundle = tmp_path / f"{number}.bundle"
            member.run_command("lineage", "export", asset, "--out", bundle)
            verify_command = ("verify", bundle, "--roots", roots, "--json")
            output = subprocess.check_output(
                [*COMITY, *verify_command], env=released_environment, timeout=TOOL_TIMEOUT_S
            )
            assert json.loads(output)["level"] == "re-judged"
            assert "workloads" not in json.loads(output)
            (row,) = run_comity(*verify_command).json["workloads"]
            assert (row["actuation"], row["subject"]) == (version.actuation, RUNS)
