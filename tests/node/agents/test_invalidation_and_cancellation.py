"""Tests that changes invalidate data cached for an agent, and that a call stops when its caller disconnects."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import pyarrow.parquet as pq
import pytest
import trio

from agents import (
    RULES,
    CredentialHolder,
    create_agent,
    create_officer,
    create_query_member,
    unwrap_cells,
    write_asset_version,
)
from comity.libraries.data_subjects.subject_index import SubjectSet
from comity.node.agents import tables as agent_tables
from comity.node.agents.call_queue import BURST_S, THREAD_TIME_SHARE, AgentCallQueue
from comity.node.client import MaterializationRequest, OutputSpec, StartRequest
from comity.node.client.agent_client import CancellationToken
from comity.node.client.subject_client import upload_subject_index
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import build_clean_environment
from study_coalitions import StudyMember, build_policy_toml, run_study_harness, wait_until_truthy

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("agent-changes")]

POLICY = build_policy_toml({"*/stays": "care", "*/fees": "money", "*/joined": "keyed", "*/**": "internal"})
VALUES = """
@id("withdrawn") @mode("restrict") @reason("withdrawn") @obliges("without_listed(column=id, list=withdrawals)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { principal.kind == "agent" && (resource in DataClass::"care" || resource in DataClass::"money") };

@id("keyed") @mode("restrict") @reason("keyed") @obliges("pseudonym(columns=id, key=shared)")
forbid(principal, action == Action::"materialize", resource in DataClass::"keyed") when { principal.kind == "agent" };
"""
ENDLESS = "SELECT sum(hash(range) % 7) AS total FROM range(9000000000000)"


@dataclass
class Clinic:
    member: StudyMember
    agent: CredentialHolder
    officer: CredentialHolder

    def withdraw(self, *ids: str) -> None:
        response = self.member.step([OutputSpec("withdrawals", "", ["id"])])
        data = " ".join(ids).encode()
        start = self.member.bridge.start_output(StartRequest(response.intent, "withdrawals")).start
        index = upload_subject_index(self.member.bridge, start, "", SubjectSet("id", frozenset(ids)))
        request = MaterializationRequest(
            response.intent, start, "withdrawals", sha256(data).hex(), len(data), "parquet"
        )
        self.member.bridge.record_materialization(
            replace(request, rows=len(ids), columns=["id"], subjects=index)
        )

    def request_deferred_version(self, tool: str, **arguments: str) -> tuple[str, str]:
        """A request for a new version of a table that needs an approval, and its intent."""
        write_asset_version(self.member, "fees", {"id": ["p1", "p2", "p3"]})
        result = self.agent.call_tool(tool, sql="FROM fees ORDER BY 1", **arguments)
        assert result["outcome"] == "defer", result
        return result["request"], self.agent.list_tool_calls()[0]["intents"][0]

    def wait_for_calls(self, tool: str, count: int = 1) -> None:
        def have_calls_started() -> bool:
            return [(call["tool"], call["outcome"]) for call in self.agent.list_tool_calls()].count(
                (tool, "begun")
            ) == count

        wait_until_truthy(have_calls_started)


@pytest.fixture(scope="module")
def clinic() -> Iterator[Clinic]:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, RULES.rpartition("\n\n")[2] + VALUES)
        clinic = Clinic(member, create_agent(member), create_officer(member))
        clinic.withdraw("p2")
        write_asset_version(member, "stays", {"id": ["p1", "p2", "p3"]})
        yield clinic


def test_withdrawal_applies_to_next_query_and_cached_extracts(clinic: Clinic) -> None:
    clinic.withdraw("p2")
    assert clinic.agent.query_rows("FROM stays ORDER BY 1") == [("p1",), ("p3",)]
    clinic.withdraw("p2", "p3")
    assert clinic.agent.query_rows("FROM stays") == [("p1",)]
    extract_files = (clinic.member.home / "extracts").rglob("*.parquet")
    assert not any("p3" in str(pq.read_table(path).to_pylist()) for path in extract_files)
    intents = len(clinic.member.list_records("own", "intent"))
    assert clinic.agent.query_rows("SELECT count(*) FROM stays") == [(1,)]
    assert len(clinic.member.list_records("own", "intent")) == intents


def test_withdrawal_applies_to_query_in_progress(clinic: Clinic) -> None:
    clinic.withdraw("p2")
    cancel_token = CancellationToken()
    intents = len(clinic.member.list_records("own", "intent"))
    # The query takes about a second.
    slow_sql = "SELECT id FROM stays, (SELECT sum(hash(range) % 7) AS n FROM range(60000000)) WHERE n > 0"
    with ThreadPoolExecutor() as pool:
        query_future = pool.submit(clinic.agent.caller.call, "query", {"sql": slow_sql}, cancel_token)
        wait_until_truthy(lambda: len(clinic.member.list_records("own", "intent")) > intents)
        clinic.withdraw("p2", "p3")
        is_late = query_future.done()
    assert is_late or unwrap_cells(query_future.result()["rows"]) == [("p1",)]


def test_withdrawal_applies_to_request_awaiting_approval(clinic: Clinic) -> None:
    clinic.withdraw("p2")
    request, intent = clinic.request_deferred_version("query")
    clinic.officer.approve(intent)
    clinic.withdraw("p2", "p3")
    assert clinic.agent.call_tool("wait", request=request, seconds=0)["outcome"] == "defer"
    (tool_call,) = (call for call in clinic.agent.list_tool_calls() if call["request"] == request)
    clinic.officer.approve(tool_call["intents"][0])
    assert unwrap_cells(clinic.agent.call_tool("wait", request=request)["rows"]) == [("p1",)]


@pytest.mark.quick
def test_changing_shared_key_changes_pseudonyms(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "joined", {"id": ["p1"]})
    clinic.member.comity("key", "share", "study", "--out", clinic.member.home.parent / "key")
    before = clinic.agent.query_rows("FROM joined")
    (key_path,) = NodeDirectory(clinic.member.home).keys.glob("shared-*")
    key_path.write_bytes(bytes(32))
    assert clinic.agent.query_rows("FROM joined") not in (before, [("p1",)])
    key_path.unlink()
    assert clinic.agent.call_tool("query", sql="FROM joined")["code"] == "key_not_shared"


def test_unreadable_table_does_not_block_queries_on_other_tables(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "good", {"a": [1]})
    write_asset_version(clinic.member, "lost", {"b": [2]}).unlink()
    assert clinic.agent.call_tool("query", sql="FROM good, lost")["code"] == "data_unreadable"
    assert clinic.agent.query_rows("FROM good") == [(1,)]


def test_query_rejects_table_with_too_many_partitions(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch
) -> None:
    for day in "abc":
        write_asset_version(clinic.member, "days", {"n": [1]}, partition=day)
    monkeypatch.setattr(agent_tables, "INPUTS_MAX", 2)
    result = clinic.agent.call_tool("query", sql="SELECT sum(n) FROM days")
    assert (result["code"], "more than 2 partitions" in result["message"]) == ("table_unusable", True)


@pytest.mark.quick
def test_lineage_lists_only_assets_agent_may_read(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "board", {"n": [1]})
    write_asset_version(clinic.member, "released", {"n": [1]}, "board")
    result = create_agent(clinic.member, "--read", "released").call_tool("lineage", asset="released")
    assert ([asset["asset"] for asset in result["assets"]], result["cut"]) == (["released"], True)
    assert "board" not in json.dumps(result)


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(("tool", "more"), [("query", {}), ("make", {"asset": "drafts/endless"})])
def test_canceled_call_stops_and_leaves_no_result(clinic: Clinic, tool: str, more: dict[str, str]) -> None:
    cancel_token = CancellationToken()
    permits = len(clinic.member.list_records("own", "start"))
    with ThreadPoolExecutor() as pool:
        pool.submit(clinic.agent.caller.call, tool, {"sql": ENDLESS, **more}, cancel_token)
        clinic.wait_for_calls(tool)
        wait_until_truthy(lambda: not more or len(clinic.member.list_records("own", "start")) > permits)
        cancel_token.cancel()
    start_time = time.monotonic()
    assert clinic.agent.query_rows("SELECT 1") == [(1,)]
    assert time.monotonic() - start_time < 15
    wait_until_truthy(lambda: clinic.agent.list_tool_calls()[1]["code"] == "cancelled")
    assert not list((clinic.member.home / "results").rglob("endless*"))


def test_new_wait_call_supersedes_previous_wait(clinic: Clinic) -> None:
    request, intent = clinic.request_deferred_version("query")
    with ThreadPoolExecutor() as pool:
        old = pool.submit(clinic.agent.call_tool, "wait", request=request, seconds=60)
        clinic.wait_for_calls("wait")
        new = pool.submit(clinic.agent.call_tool, "wait", request=request, seconds=60)
        assert old.result()["code"] == "request_over"
        clinic.officer.approve(intent)
        assert unwrap_cells(new.result()["rows"])[0] == ("p1",)


def test_closing_stdin_stops_mcp_server_and_cancels_pending_wait(clinic: Clinic) -> None:
    request, intent = clinic.request_deferred_version("make", asset="drafts/fees")
    arguments = [sys.executable, "-m", "comity.node.cli", "mcp", "--key", clinic.agent.key]
    variables = build_clean_environment(COMITY_HOME=str(clinic.member.home))
    with subprocess.Popen(arguments, stdin=-1, stdout=-1, text=True, env=variables) as server:

        def send(method: str, params: object, **more: int) -> None:
            message = {"jsonrpc": "2.0", "method": method, "params": params, **more}
            print(json.dumps(message), file=server.stdin, flush=True)

        client = {"name": "test", "version": "1"}
        send("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}, id=1)
        server.stdout.readline()
        send("notifications/initialized", {})
        send("tools/call", {"name": "drop", "arguments": {}}, id=2)
        assert json.loads(server.stdout.readline())["error"]["code"] == -32602
        send("tools/call", {"name": "wait", "arguments": {"request": request, "seconds": 40}}, id=3)
        clinic.wait_for_calls("wait")
        server.stdin.close()
        assert server.wait(10) == 0
    wait_until_truthy(lambda: clinic.agent.list_tool_calls()[0]["code"] == "cancelled")
    clinic.officer.approve(intent)
    assert not list((clinic.member.home / "results").rglob("fees*"))
    assert clinic.agent.call_tool("wait", request=request, seconds=3)["outcome"] != "error"


async def test_unmetered_calls_get_limited_share_of_worker_thread(autojump_clock: object) -> None:
    calls = AgentCallQueue()
    used = {"looping": 0, "counted": 0}

    async def run_loop(name: str) -> None:
        while True:
            async with calls.acquire_worker_thread(name, is_counted=name == "counted"):
                with trio.move_on_after(1):
                    await trio.sleep_forever()
            used[name] += 1

    with trio.move_on_after(1_000):
        async with trio.open_nursery() as nursery:
            for name in ("counted", *["looping"] * 50):
                nursery.start_soon(run_loop, name)
    assert 1_000 * THREAD_TIME_SHARE / 2 < used["looping"] <= 1_000 * THREAD_TIME_SHARE + BURST_S + 1
