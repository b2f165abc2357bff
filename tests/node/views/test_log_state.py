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

OF_COALITION = (("coalition", "test coalition"),)


async def typed(home, *words, status=0):
    said = await trio.to_thread.run_sync(partial(run_comity, *words, "--home", home.path, status=status))
    return " ".join(said.output.split())


async def doctor(home, check, later=0):
    findings = await trio.to_thread.run_sync(run_doctor, home, ManualClock(int(time.time()) + later), {})
    return [each for each in findings if each.check == check]


async def checkpointed(house):
    await house.call_api(lambda client: AuditClient(client).request_cosignatures(), "reader")
    return (await house.call_api(lambda client: client.get_status(), "reader"))["log"]


@pytest.mark.slow
async def test_status_doctor_and_metrics_report_witnessed_log_size(place):
    homes = create_coalition(place, (NORTH, SOUTH))
    home = homes[NORTH]
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await houses[SOUTH].wait_for_status(lambda status: status["votes"])
        await houses[NORTH].wait_for_status(lambda status: status["votes"])
        log = await checkpointed(houses[NORTH])
        ((size,),) = execute_sql(home.store, "SELECT count(*) FROM leaves")
        assert log["size"] == log["checkpoint"]["size"] == log["witnessed"] == size
        assert [(each["witness"], each["size"], each["problem"]) for each in log["witnesses"]] == [
            (f"{SOUTH}/node/n1", size, "")
        ]
        ((note,),) = execute_sql(home.store, "SELECT note FROM witnessed")
        assert parse_note(note).is_signed_by(parse_verifier(log["key"]))
        (cosigned,) = (await checkpointed(houses[SOUTH]))["cosigned"]
        assert (cosigned["origin"], cosigned["size"]) == (log["origin"], size)
        assert f"Log: {size} of {size} records are witnessed Your organization's intents" in await typed(
            home, "node", "status"
        )

        # An idle log that is witnessed needs no witness, however long it is idle.
        await houses[SOUTH].shut_down()
        await houses[NORTH].wait_for_status(lambda status: status["reachable"] == 1)
        assert log["unwitnessed_since"] == 0
        assert [each.verdict for each in await doctor(home, "log", later=2 * HOUR_S)] == ["ok"]

        record = await publish_automation_credential(houses[NORTH], subject="node/other")
        said = await typed(home, "node", "status")
        assert f"{size} of {size + 1} records are witnessed; the rest were added on or after" in said
        assert f"not cosigning the log: {SOUTH}/node/n1 (the witness is not responding)." in said
        assert [each.verdict for each in await doctor(home, "log")] == ["ok", "warning"]
        assert [each.verdict for each in await doctor(home, "log", later=2 * HOUR_S)] == ["warning"] * 2
        series = await scrape_metrics(home)
        assert series["comity_log_records", OF_COALITION] == size + 1
        assert series["comity_log_witnessed_records", OF_COALITION] == size
        assert series["comity_log_unwitnessed_seconds", OF_COALITION] <= time.time() - record.header.at
        assert series["comity_store_set_back", ()] == 0


async def test_single_member_coalition_gets_witness_advice_without_warning(place):
    clock = ManualClock(int(time.time()))
    async with open_node_group() as here:
        house = await here.start(create_coalition(place, (NORTH,))[NORTH], clock=clock)
        clock.advance(2 * HOUR_S)
        (finding,) = await doctor(house.home, "log", later=2 * HOUR_S)
        assert finding.verdict == "ok"
        assert all(each in finding.sentence for each in ("no witness", "verify --after", "[witness]"))
        assert (await scrape_metrics(house.home))["comity_log_unwitnessed_seconds", OF_COALITION] == 0


@pytest.mark.slow
async def test_node_with_reverted_disk_reports_it_cannot_decide(place):
    homes = create_coalition(place, (NORTH, SOUTH))
    home = homes[NORTH]
    async with run_connected_nodes(homes) as houses:
        await checkpointed(houses[NORTH])
    shutil.copy(home.store, place / "copy")
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await checkpointed(houses[NORTH])
    shutil.copy(place / "copy", home.store)
    async with run_connected_nodes(homes) as houses:
        status = await houses[NORTH].wait_for_status(lambda status: status["log"]["set_back"])
        assert not status["quorum_reachable"]
        assert not status["votes"]
        said = await typed(home, "node", "status", "--until", "quorum", "--within", 0, status=1)
        assert "No decisions can be made: this node's disk was reverted" in said
        assert f"comity key renew --home {home.path}" in said
        assert not any(
            each in said for each in ("quorum available", "cannot vote", "cannot connect", "witnessed")
        )
        series = await scrape_metrics(home)
        assert (series["comity_store_set_back", ()], series["comity_voting", ()]) == (1, 0)
        running = await doctor(home, "log")
    for (finding,) in (running, await doctor(home, "log")):
        assert finding.verdict == "wrong"
        assert "comity key renew" in finding.command


async def test_only_valid_proof_of_forked_log_accuses_member(place):
    homes = create_coalition(place, (NORTH, SOUTH))
    home = homes[NORTH]
    body = build_split_log_proof(homes[SOUTH], SOUTH)
    forged = replace(body, records=(body.records[0].replace(b"\n99\n", b"\n98\n"), body.records[1]))

    async def verified(record):
        await typed(home, "lineage", "export", record, "--out", place / "proof", "--force")
        return run_comity("verify", place / "proof", "--roots", home.roots).output

    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await materialize_output(
            houses[NORTH], await submit_step(houses[NORTH], build_step_request("plain/a")), b"a\n"
        )
    ((version,),) = execute_sql(home.store, "SELECT id FROM records WHERE kind = 'actuation'")
    false = sign_and_store_proof(home, NORTH, forged, version)
    async with run_connected_nodes(homes, NORTH):
        assert "contradictory records" not in await typed(home, "node", "status")
        assert (await scrape_metrics(home))["comity_members_accused", ()] == 0
        assert "This does not prove misbehavior by any member." in await verified(false)
        assert "contradict" not in await typed(home, "why", "plain/a")
        await typed(home, "audit", "--out", place / "report", status=None)
        assert "contradict" not in (place / "report/decisions.jsonl").read_text()
    true = sign_and_store_proof(home, NORTH, body)
    async with run_connected_nodes(homes, NORTH) as houses:
        north, south = (await houses[NORTH].wait_for_status(bool))["members"]
        assert (north["misbehaviour"]["count"], south["counted"]) == (0, True)
        assert [each["id"] for each in south["misbehaviour"]["proofs"]] == [true]
        said = await typed(home, "node", "status")
        assert f"{SOUTH} has signed contradictory records (two_histories). This node has 1 proof." in said
        assert "Its votes are still counted" in said
        named = [
            each.about for each in await doctor(home, "peer") if "two conflicting histories" in each.sentence
        ]
        assert named == [SOUTH]
        assert (await scrape_metrics(home))["comity_members_accused", ()] == 1
        assert f"This proves that {SOUTH} signed conflicting records: two_histories." in await verified(true)
