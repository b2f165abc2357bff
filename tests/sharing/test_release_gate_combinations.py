"""Tests the node's check of shared files with workers, agents, adoption, audit mode, reports, and a crash."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import comity
from agents import create_agent
from audit_scenario import read_decision_rows
from comity.node.client import NodeClient, read_worker_access
from comity.protocol.errors import ComityError
from command_line import run_comity
from direct_uploads import ADDRESS, EXPORT, GOOD, DirectWrite, get_error_code, to_parquet
from node_processes import run_process_studies
from ports import find_free_ports
from shared_study import SharedStudy, create_shared_study
from stored_projects import open_project
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, wait_until_truthy

pytestmark = pytest.mark.slow

POLICY = build_policy_toml({"*/released": EXPORT, "*/**": "open"})
RAW = GOOD.assign(email=ADDRESS, name="Ann", id=["1001", "1002"])


def list_read_errors(study):
    with pytest.raises(comity.StepError) as caught:
        study.read()
    return caught.value.codes


def get_check(study):
    return study.north.comity("why", "released", "--coalition", "study", status=None).get("share_check")


def test_worker_shares_only_checked_files_and_the_audit_report_agrees(study_harness, tmp_path):
    study = create_shared_study(study_harness, POLICY, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    worker, outsider = (
        NodeClient.from_worker_access(
            read_worker_access(study.north.comity("worker", "issue", name, "--asset", name)["variables"])
        )
        for name in ("released", "other")
    )
    write = DirectWrite(worker)
    assert get_error_code(write.upload, to_parquet(RAW)) == "staged_column_not_permitted"
    assert get_error_code(write.record) == "share_check_failed"
    write.client = outsider
    assert get_error_code(write.upload, to_parquet(GOOD)) == "outside_of_token"
    assert study.list_shared_generations() == []
    DirectWrite(worker).upload(to_parquet(GOOD)).record()
    assert (study.read().equals(GOOD), get_check(study)) == (True, "full")

    study.north.run_for_output("audit", "--out", tmp_path / "report")
    run_comity("verify", tmp_path / "report")
    rows = read_decision_rows(tmp_path / "report")
    assert sorted(row["outcome"] for row in rows if not row["asked_at"]) == ["copied", "recipient_changed"]
    assert (
        len(
            [
                record
                for record in study.north.list_records("study", "actuation")
                if record.header.member == NORTH
            ]
        )
        == 1
    )
    assert not any(ADDRESS.encode() in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


def test_table_that_an_agent_writes_is_checked_before_it_is_shared(study_harness):
    study = create_shared_study(
        study_harness, build_policy_toml({"*/released": 'open\nkeep = ["ward"]', "*/**": "open"})
    )
    study.release(RAW, "people")
    agent = create_agent(study.north, "--read", "**", "--asset", "**")
    result = agent.call_tool("make", sql="SELECT ward, days FROM people", asset="released")
    assert result["outcome"] in ("execute", "restrict"), result
    with suppress(ComityError):
        agent.call_tool("make", sql="SELECT email AS ward FROM people", asset="released")
    assert (study.read().to_dict("list"), get_check(study)) == ({"ward": list(RAW.ward)}, "full")


def test_neither_audit_mode_nor_adoption_sends_partners_an_unchecked_file(tmp_path):
    with open_project(tmp_path) as project:
        project.set_policy({"released": 'outgoing\nkeep = ["ward", "days"]'})
        project.add("released", RAW)
        with project.audit_mode("released"):
            assert project.run().success
        project.join_study("released")
        study = SharedStudy(project.harness, project.node, project.partner)
        study.north.comity("share", "released")
        assert project.adopt()["released"] != "adopted"
        assert project.run().success
        assert (list(study.read()), get_check(study)) == (["ward", "days"], "basic")

        with project.audit_mode("released"):
            assert project.run().success
            assert (list(project.load("released")), study.list_shared_generations()) == (list(RAW), ["1"])
            assert list(study.read()) == ["ward", "days"]

        project.edit("released", RAW[["ward", "days"]].assign(days=9))
        assert project.adopt() == {"released": "adopted"}
        assert (list_read_errors(study), get_check(study)) == (["shared_file_missing"], None)
        assert project.run().success
        assert list(study.read().days) == [9, 9]


def read_command(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def list_check_processes(node):
    children = []
    for thread in Path(f"/proc/{node.pid}/task").iterdir():
        with suppress(OSError):
            children += map(int, (thread / "children").read_text().split())
    return [pid for pid in children if b"share_checks" in read_command(pid)]


@pytest.mark.skipif(sys.platform != "linux", reason="The test finds the node's subprocess in /proc.")
def test_node_that_is_killed_during_a_check_serves_nothing_unchecked():
    with run_process_studies() as harness, ThreadPoolExecutor() as executor:
        institute = harness.member(INSTITUTE, "--listen", f"127.0.0.1:{find_free_ports(1)[0]}")
        study = SharedStudy(harness, north := harness.member(NORTH), institute)
        harness.create_coalition("study", [institute, north], POLICY)
        north.comity("share", "released")
        write = DirectWrite(north.bridge)
        outcome = executor.submit(get_error_code, write.upload, to_parquet(RAW))
        (pid,) = wait_until_truthy(lambda: list_check_processes(north))
        os.kill(pid, signal.SIGSTOP)
        try:
            north.stop()
        finally:
            os.kill(pid, signal.SIGCONT)
        wait_until_truthy(lambda: not read_command(pid))
        assert outcome.result() not in ("", "staged_column_not_permitted")
        assert [path.suffix for path in (north.home / "shared").glob("*/*/*")] == [".part"]

        harness.start(north)
        harness.wait_until_connected(north, "study")
        write.client = north.bridge
        write.record()
        assert (list_read_errors(study), get_check(study)) == (["shared_file_missing"], None)
        DirectWrite(north.bridge).upload(to_parquet(GOOD)).record()
        assert (study.read().equals(GOOD), study.list_shared_generations()) == (True, ["2"])
