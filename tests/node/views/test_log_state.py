"""Tests how node status, doctor, and metrics report log witnessing and stored proofs of misbehavior."""

from __future__ import annotations

import shutil
import time
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.attestation.logs.notes import parse_note, parse_verifier
from comity.node.client.audit_client import AuditClient
from comity.node.clock import HOUR_S
from comity.node.maintenance.doctor import run_doctor
from command_line import run_comity
from in_process_nodes import create_coalition, open_node_group, run_connected_nodes
from log_proofs import build_split_log_proof, sign_and_store_proof
from manual_clock import ManualClock
from memory_coalition import NORTH, SOUTH
from metrics_scraper import scrape_metrics
from older_stores import execute_sql

COALITION_LABELS = (("coalition", "test coalition"),)


async def run_for_output(home, *arguments, status=0):
    result = await trio.to_thread.run_sync(
        partial(run_comity, *arguments, "--home", home.path, status=status)
    )
    return " ".join(result.output.split())


async def list_findings(home, check, later=0):
    findings = await trio.to_thread.run_sync(run_doctor, home, ManualClock(int(time.time()) + later), {})
    return [finding for finding in findings if finding.check == check]


async def request_checkpoint(node):
    await node.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader")
    return (await node.call_api(lambda client: client.get_status(), "reader"))["log"]


@pytest.mark.slow
async def test_status_doctor_and_metrics_report_witnessed_log_size(temp_dir):
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    home = node_dirs[NORTH]
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await nodes[SOUTH].wait_for_status(lambda status: status["votes"])
        await nodes[NORTH].wait_for_status(lambda status: status["votes"])
        log = await request_checkpoint(nodes[NORTH])
        ((size,),) = execute_sql(home.store, "SELECT count(*) FROM leaves")
        assert log["size"] == log["checkpoint"]["size"] == log["witnessed"] == size
        assert [
            (witness["witness"], witness["size"], witness["problem"]) for witness in log["witnesses"]
        ] == [(f"{SOUTH}/node/n1", size, "")]
        ((note,),) = execute_sql(home.store, "SELECT note FROM witnessed")
        assert parse_note(note).is_signed_by(parse_verifier(log["key"]))
        (cosigned_log,) = (await request_checkpoint(nodes[SOUTH]))["cosigned"]
        assert (cosigned_log["origin"], cosigned_log["size"]) == (log["origin"], size)
        assert (
            f"Log: {size} of {size} records are witnessed Your organization's intents"
            in await run_for_output(home, "node", "status")
        )

        # An idle log that is witnessed needs no witness, however long it is idle.
        await nodes[SOUTH].shut_down()
        await nodes[NORTH].wait_for_status(lambda status: status["reachable"] == 1)
        assert log["unwitnessed_since"] == 0
        assert [finding.verdict for finding in await list_findings(home, "log", later=2 * HOUR_S)] == ["ok"]

        record = await publish_automation_credential(nodes[NORTH], subject="node/other")
        output = await run_for_output(home, "node", "status")
        assert f"{size} of {size + 1} records are witnessed; the rest were added on or after" in output
        assert f"not cosigning the log: {SOUTH}/node/n1 (the witness is not responding)." in output
        assert [finding.verdict for finding in await list_findings(home, "log")] == ["ok", "warning"]
        assert [finding.verdict for finding in await list_findings(home, "log", later=2 * HOUR_S)] == [
            "warning"
        ] * 2
        series = await scrape_metrics(home)
        assert series["comity_log_records", COALITION_LABELS] == size + 1
        assert series["comity_log_witnessed_records", COALITION_LABELS] == size
        assert series["comity_log_unwitnessed_seconds", COALITION_LABELS] <= time.time() - record.header.at
        assert series["comity_store_set_back", ()] == 0


async def test_single_member_coalition_gets_witness_advice_without_warning(temp_dir):
    clock = ManualClock(int(time.time()))
    async with open_node_group() as node_group:
        node = await node_group.start(create_coalition(temp_dir, (NORTH,))[NORTH], clock=clock)
        clock.advance(2 * HOUR_S)
        (finding,) = await list_findings(node.home, "log", later=2 * HOUR_S)
        assert finding.verdict == "ok"
        assert all(phrase in finding.sentence for phrase in ("no witness", "verify --after", "[witness]"))
        assert (await scrape_metrics(node.home))["comity_log_unwitnessed_seconds", COALITION_LABELS] == 0


@pytest.mark.slow
async def test_node_with_reverted_disk_reports_it_cannot_decide(temp_dir):
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    home = node_dirs[NORTH]
    async with run_connected_nodes(node_dirs) as nodes:
        await request_checkpoint(nodes[NORTH])
    shutil.copy(home.store, temp_dir / "copy")
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await request_checkpoint(nodes[NORTH])
    shutil.copy(temp_dir / "copy", home.store)
    async with run_connected_nodes(node_dirs) as nodes:
        status = await nodes[NORTH].wait_for_status(lambda status: status["log"]["set_back"])
        assert not status["quorum_reachable"]
        assert not status["votes"]
        output = await run_for_output(home, "node", "status", "--until", "quorum", "--within", 0, status=1)
        assert "No decisions can be made: this node's disk was reverted" in output
        assert f"comity key renew --home {home.path}" in output
        assert not any(
            phrase in output for phrase in ("quorum available", "cannot vote", "cannot connect", "witnessed")
        )
        series = await scrape_metrics(home)
        assert (series["comity_store_set_back", ()], series["comity_voting", ()]) == (1, 0)
        running_findings = await list_findings(home, "log")
    for (finding,) in (running_findings, await list_findings(home, "log")):
        assert finding.verdict == "wrong"
        assert "comity key renew" in finding.command


async def test_only_valid_proof_of_forked_log_accuses_member(temp_dir):
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    home = node_dirs[NORTH]
    body = build_split_log_proof(node_dirs[SOUTH], SOUTH)
    forged_body = replace(body, records=(body.records[0].replace(b"\n99\n", b"\n98\n"), body.records[1]))

    async def verify_proof(record):
        await run_for_output(home, "lineage", "export", record, "--out", temp_dir / "proof", "--force")
        return run_comity("verify", temp_dir / "proof", "--roots", home.roots).output

    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_output(
            nodes[NORTH], await submit_step(nodes[NORTH], build_step_request("plain/a")), b"a\n"
        )
    ((version,),) = execute_sql(home.store, "SELECT id FROM records WHERE kind = 'actuation'")
    invalid_proof = sign_and_store_proof(home, NORTH, forged_body, version)
    async with run_connected_nodes(node_dirs, NORTH):
        assert "contradictory records" not in await run_for_output(home, "node", "status")
        assert (await scrape_metrics(home))["comity_members_accused", ()] == 0
        assert "This does not prove misbehavior by any member." in await verify_proof(invalid_proof)
        assert "contradict" not in await run_for_output(home, "why", "plain/a")
        await run_for_output(home, "audit", "--out", temp_dir / "report", status=None)
        assert "contradict" not in (temp_dir / "report/decisions.jsonl").read_text()
    valid_proof = sign_and_store_proof(home, NORTH, body)
    async with run_connected_nodes(node_dirs, NORTH) as nodes:
        north, south = (await nodes[NORTH].wait_for_status(bool))["members"]
        assert (north["misbehaviour"]["count"], south["counted"]) == (0, True)
        assert [proof["id"] for proof in south["misbehaviour"]["proofs"]] == [valid_proof]
        output = await run_for_output(home, "node", "status")
        assert f"{SOUTH} has signed contradictory records (two_histories). This node has 1 proof." in output
        assert "Its votes are still counted" in output
        reported_members = [
            finding.about
            for finding in await list_findings(home, "peer")
            if "two conflicting histories" in finding.sentence
        ]
        assert reported_members == [SOUTH]
        assert (await scrape_metrics(home))["comity_members_accused", ()] == 1
        assert f"This proves that {SOUTH} signed conflicting records: two_histories." in await verify_proof(
            valid_proof
        )
