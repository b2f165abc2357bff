"""Tests workers without a node directory, using real Dagster, a node subprocess, and dropped connections."""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from api_calls import SOLO, build_step_request
from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets
from comity.dagster_bridge.gate import gate
from comity.node.client import NodeClient, WorkerAccess, read_worker_access
from comity.node.client.connections import WORKER_VARIABLES
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_certificates import encode_worker_ca_certificate
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.errors import ConfigError
from comity.steps.node_access import governed_assets
from comity_process import PIPE, ComityProcess
from cutting_proxy import CuttingProxy
from dagster_runs import get_materialization_metadata, get_step_failure
from in_process_nodes import build_clean_environment, create_coalition, create_signing_context
from memory_coalition import COLUMNS, NORTH
from organizations import OrganizationProcess
from ports import find_free_ports


def build_lung_table() -> pd.DataFrame:
    return pd.DataFrame({name: [1] * 5 for name in COLUMNS})


@pytest.fixture
def node(temp_dir: Path) -> Any:
    """A node that serves workers, in a process of its own."""
    home = create_coalition(temp_dir, SOLO)[NORTH]
    config = replace(read_config(home.config), workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    write_config(home.config, config, replace=True)
    node = OrganizationProcess(NORTH, home.path)
    node.start()
    try:
        node.wait_until_ready()
        credential_options = CredentialOptions(
            "node/n1", "automation", ("data-steward",), node_key=True, assets=("**",)
        )
        NodeClient.from_directory(home.path, "operator").submit_record(
            sign_credential(create_signing_context(home), credential_options)[0].to_bytes()
        )
        yield node
    finally:
        node.kill()


def set_variables(monkeypatch: pytest.MonkeyPatch, node: str, token: str, ca: str) -> None:
    for name, value in zip(WORKER_VARIABLES, (node, token, ca), strict=True):
        monkeypatch.setenv(name, value)


@pytest.mark.slow
def test_worker_output_survives_node_crash_and_lost_responses(
    node: OrganizationProcess, temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    access = read_worker_access(node.run_command("worker", "issue", "etl", "--asset", "**")["variables"])
    assert access is not None
    proxy = CuttingProxy(access, NodeDirectory(node.home))
    threads: list[threading.Thread] = []

    @dg.asset
    def patients() -> pd.DataFrame:
        return build_lung_table()

    @dg.asset
    def released(patients: pd.DataFrame) -> pd.DataFrame:
        node.kill()
        threads.append(threading.Thread(target=node.start))
        threads[0].start()
        proxy.cuts.append("after")
        return patients

    with proxy.serve() as proxied_access:
        set_variables(monkeypatch, proxied_access.node, proxied_access.token, proxied_access.ca)
        proxy.cuts.extend(["after", "within", "before", "after"])
        assert partner_assets() == []
        govern(dg.Definitions(assets=[patients, released]), purpose="survival_study", wait_max_s=60.0)
        store = GovernedFilesIOManager(base=str(temp_dir / "own"))
        result = dg.materialize([patients, released], resources={"io_manager": store}, raise_on_error=False)
    threads[0].join()
    assert result.success, get_step_failure(result, "released")
    assert not proxy.cuts
    metadata = get_materialization_metadata(result)
    assert metadata["released"]["comity/inputs"][0]["asset"] == f"{NORTH}/patients"
    node.wait_until_ready()
    lineage: Any = NodeClient.from_directory(node.home, "reader").get_lineage("released")
    assert lineage["complete"]
    assert [materialization["generation"] for materialization in lineage["actuations"]] == [1, 1]


def test_worker_logs_wait_for_node_and_waits_only_once(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    home = create_coalition(temp_dir, SOLO)[NORTH]
    ca = encode_worker_ca_certificate(home, read_config(home.config), int(time.time()))
    set_variables(monkeypatch, f"https://127.0.0.1:{find_free_ports(1)[0]}", "etl.token", ca)
    calls: list[object] = []
    for module in (gate, governed_assets):
        monkeypatch.setattr(module, "read_governed_assets", calls.append)
    patients = dg.asset(name="patients")(build_lung_table)
    govern(dg.Definitions([patients]), purpose="survival_study", wait_max_s=0.2)
    text, _ = get_step_failure(dg.materialize([patients], raise_on_error=False), "patients")
    assert "did not start within 0.2 s" in text
    assert "Waiting up to 0.2 s for the node:" in capfd.readouterr().err
    assert not calls
    # A wrong address is not left to the first step.
    monkeypatch.setenv("COMITY_NODE", "http://127.0.0.1:8411")
    with pytest.raises(ConfigError, match="must have the format https://HOST:PORT"):
        govern(dg.Definitions([patients]))


@pytest.mark.slow
def test_exec_on_worker_is_governed(node: OrganizationProcess, tmp_path: Path) -> None:
    variables = node.run_command("worker", "issue", "r", "--asset", "plain/a")["variables"]
    intent = tmp_path / "make.toml"
    work = ("--", "sh", "-c", 'echo "inst\n1" >"$COMITY_OUTPUT_MADE"')
    for asset, expected in (
        ("plain/a", '"became":"promoted"'),
        ("plain/b", "the worker r does not cover"),
    ):
        output_toml = f'[outputs.made]\nasset = "{asset}"\nfile = "{asset[-1]}.csv"\nformat = "csv"\n'
        intent.write_text(f'step = "make"\npurpose = "care"\n{output_toml}')
        arguments = ["exec", "--intent", str(intent), "--json", *work]
        process = ComityProcess(arguments, build_clean_environment(**variables), stdout=PIPE, stderr=PIPE)
        output, errors = process.communicate(timeout=60)
        assert expected in output.replace(": ", ":"), (output, errors)


NOBODY = 65_534


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can work as another user")
@pytest.mark.slow
def test_other_os_user_can_use_worker_token_but_cannot_read_keys(node: OrganizationProcess) -> None:
    access = read_worker_access(node.run_command("worker", "issue", "dagster", "--asset", "**")["variables"])
    assert access is not None
    # The first request imports what the other user may not be able to read.
    assert NodeClient.from_worker_access(access).list_partner_assets() == []
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.write(write_fd, _probe_as_another_user(access, NodeDirectory(node.home)).encode())
        finally:
            os._exit(0)
    os.close(write_fd)
    try:
        assert select.select([read_fd], [], [], 20.0)[0], "the other user's process says nothing"
        assert os.read(read_fd, 1_000) == b"4 secrets kept, ungoverned"
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        os.close(read_fd)


def _probe_as_another_user(access: WorkerAccess, home: NodeDirectory) -> str:
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)
    unreadable_count = 0
    for secret in (
        home.get_key_path("node"),
        home.get_token_path("operator"),
        home.store,
        home.worker_authority,
    ):
        try:
            secret.read_bytes()
        except PermissionError:
            unreadable_count += 1
    return (
        f"{unreadable_count} secrets kept,"
        f" {NodeClient.from_worker_access(access).submit_step(build_step_request('scratch')).outcome}"
    )
