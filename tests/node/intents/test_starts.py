"""Tests starting outputs under a permit, including several partitions of one asset at once."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Sequence
from dataclasses import replace
from operator import methodcaller
from pathlib import Path

import pytest

from api_calls import build_step_request, publish_automation_credential, run_solo_node, submit_step
from comity.attestation.bundles.engine_ids import compute_engine_id, compute_vectors_digest
from comity.node.client import (
    InvalidRequestError,
    MaterializationRequest,
    NotPermittedError,
    OutputSpec,
    ReadRequest,
    ReleaseRequest,
    StartRequest,
    StartResponse,
    StepResponse,
)
from comity.node.client.governance_schemas import ALL_MEMBERS
from comity.node.client.step_schemas import ADDITIONAL_PARTITIONS_MAX, FOLLOWING_STARTS_MAX
from comity.node.coalition import epoch_signing
from comity.node.intents.execution.sidecars import INTENT_REPEAT_INTERVAL
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import NORTH

DAYS = ["2026-01-01", "2026-01-02", "2026-01-03", "2026-01-04"]


async def submit_partitioned_step(node: InProcessNode, days: Sequence[str] = DAYS) -> StepResponse:
    outputs = [OutputSpec("plain/a", partition=day, media_type="text/csv") for day in days]
    response = await submit_step(node, build_step_request("plain/a", outputs=outputs))
    assert response.outcome == "execute", response
    return response


async def start_partitions(
    node: InProcessNode, response: StepResponse, first: str, *other_partitions: str, goes_on: bool = False
) -> StartResponse:
    request = StartRequest(response.intent, "plain/a", first, also=list(other_partitions), goes_on=goes_on)
    return await node.call_api(lambda client: client.start_output(request))


async def test_adjacent_partitions_share_one_start_record(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response = await submit_partitioned_step(node)
        start_response = await start_partitions(node, response, *DAYS)
        starts = [start_response, *start_response.also]
        assert [partition_start.attempt for partition_start in starts] == [1] * len(DAYS)
        (start_id,) = {partition_start.start for partition_start in starts}
        record = await node.call_api(methodcaller("get_record", start_id), "reader")
        assert (record["kind"], record["body"]["partition"], record["body"]["last"]) == (
            "start",
            DAYS[0],
            DAYS[-1],
        )
        # A graph's next step finds what was begun; whoever begins anew has further attempts.
        assert await start_partitions(node, response, *DAYS, goes_on=True) == start_response
        second_start = await start_partitions(node, response, *DAYS[1:])
        assert [partition_start.attempt for partition_start in (second_start, *second_start.also)] == [
            2,
            2,
            2,
        ]
        # One start covers only neighbours with the same attempt.
        start_response = await start_partitions(node, response, DAYS[0], *DAYS[2:])
        assert [partition_start.attempt for partition_start in (start_response, *start_response.also)] == [
            2,
            3,
            3,
        ]
        assert [
            partition_start.start == start_response.also[0].start
            for partition_start in (start_response, *start_response.also)
        ] == [False, True, True]


@pytest.mark.slow
async def test_first_edition_uses_one_start_record_per_partition(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = compute_engine_id(Edition.FIRST)
    vectors = compute_vectors_digest(Edition.FIRST)
    monkeypatch.setattr(epoch_signing, "compute_engine_id", lambda _: old)
    monkeypatch.setattr(epoch_signing, "compute_vectors_digest", lambda _: vectors)
    async with run_solo_node(temp_dir) as node:
        start_response = await start_partitions(node, await submit_partitioned_step(node), *DAYS)
        assert len(
            {partition_start.start for partition_start in (start_response, *start_response.also)}
        ) == len(DAYS)


@pytest.mark.slow
async def test_batch_start_stops_at_first_partition_that_cannot_start(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response = await submit_partitioned_step(node)
        third = await start_partitions(node, response, DAYS[2])
        digest = sha256(b"made").hex()
        request = MaterializationRequest(
            response.intent, third.start, "plain/a", digest, 4, "text/csv", partition=DAYS[2]
        )
        await node.call_api(lambda client: client.record_materialization(request))
        start_response = await start_partitions(node, response, *DAYS)
        assert [partition_start.attempt for partition_start in (start_response, *start_response.also)] == [
            1,
            1,
        ]
        with pytest.raises(NotPermittedError) as caught:
            await start_partitions(node, response, *DAYS[2:])
        assert caught.value.code == "permit_used"
        assert (await start_partitions(node, response, DAYS[3])).attempt == 1


async def test_partition_missing_from_permit_is_not_started(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response = await submit_partitioned_step(node)
        start_response = await start_partitions(node, response, DAYS[0], "2027-01-01", DAYS[1])
        assert start_response.also == []
        with pytest.raises(InvalidRequestError, match=f"at most {ADDITIONAL_PARTITIONS_MAX}"):
            await start_partitions(node, response, DAYS[0], *["x"] * (ADDITIONAL_PARTITIONS_MAX + 1))


async def test_following_assets_start_in_order_up_to_first_refusal(temp_dir: Path) -> None:
    names = [f"plain/a{number}" for number in range(FOLLOWING_STARTS_MAX + 2)]
    async with run_solo_node(temp_dir) as node:
        outputs = [OutputSpec(name) for name in names]
        response = await submit_step(node, build_step_request(names[0], outputs=outputs))
        requests = [StartRequest(response.intent, name) for name in names]

        async def list_attempts(first: StartRequest, *following: StartRequest) -> list[int]:
            response = await node.call_api(methodcaller("start_output", replace(first, following=following)))
            return [partition_start.attempt for partition_start in (response, *response.following)]

        unlisted = StartRequest(response.intent, "plain/unlisted")
        assert await list_attempts(*requests[:2], unlisted, requests[2]) == [1, 1]
        # The client matches responses by position, so nothing may follow an asset that has started only in part.
        assert await list_attempts(replace(requests[2], also=["unlisted"]), requests[3]) == [1]
        assert await list_attempts(*requests) == [2, 2, 2, *[1] * (FOLLOWING_STARTS_MAX - 2)]


async def test_batch_materialization_stops_at_first_invalid_version(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response = await submit_partitioned_step(node)
        start_response = await start_partitions(node, response, *DAYS)
        requests = [
            MaterializationRequest(
                response.intent,
                partition_start.start,
                "plain/a",
                sha256(day.encode()).hex(),
                4,
                "text/csv",
                day,
            )
            for day, partition_start in zip(DAYS, (start_response, *start_response.also), strict=True)
        ]
        materialization_response = await node.call_api(
            lambda client: client.record_materialization(
                replace(requests[0], also=[requests[1], requests[1], requests[2]])
            )
        )
        assert len(materialization_response.also) == 1
        for request, actuation in zip(
            requests, (materialization_response, *materialization_response.also), strict=False
        ):
            record = await node.call_api(methodcaller("get_record", actuation.actuation), "reader")
            assert (record["body"]["partition"], record["body"]["content"]["digest"]) == (
                request.partition,
                request.digest,
            )
            # The sidecar of a version is whole, and the same as for anybody who asks later.
            read = ReadRequest("", "plain/a", request.digest, 4, request.partition)
            assert (
                await node.call_api(lambda client, read=read: client.verify_input(read))
            ).sidecar == actuation.sidecar
        with pytest.raises(NotPermittedError) as caught:
            await node.call_api(
                lambda client: client.record_materialization(replace(requests[1], also=requests[2:]))
            )
        assert caught.value.code == "permit_used"
        rest = await node.call_api(
            lambda client: client.record_materialization(replace(requests[2], also=requests[3:]))
        )
        assert len(rest.also) == 1
        oversized_request = replace(requests[0], also=requests[:1] * (ADDITIONAL_PARTITIONS_MAX + 1))
        with pytest.raises(InvalidRequestError, match=f"at most {ADDITIONAL_PARTITIONS_MAX}"):
            await node.call_api(lambda client: client.record_materialization(oversized_request))


@pytest.mark.slow
async def test_partition_sidecars_deduplicate_intent_and_can_restore_lost_store(
    temp_dir: Path,
) -> None:
    def has_intent(sidecar: str) -> bool:
        records = decode_sidecar(b64decode(sidecar)).records
        return "intent" in {decode_record(record).header.kind for record in records}

    node_dirs = create_coalition(temp_dir, (NORTH,))
    days = [f"day-{number:02}" for number in range(INTENT_REPEAT_INTERVAL + 1)]
    digest = sha256(b"made").hex()
    async with run_connected_nodes(node_dirs) as nodes:
        node = nodes[NORTH]
        await publish_automation_credential(node)
        response = await submit_partitioned_step(node, days)
        start_response = await start_partitions(node, response, *days)
        requests = [
            MaterializationRequest(
                response.intent, partition_start.start, "plain/a", digest, 4, "text/csv", day
            )
            for day, partition_start in zip(days, (start_response, *start_response.also), strict=True)
        ]
        materialization_response = await node.call_api(
            lambda client: client.record_materialization(replace(requests[0], also=requests[1:]))
        )
        sidecars = [
            materialization.sidecar
            for materialization in (materialization_response, *materialization_response.also)
        ]
        assert [day for day, sidecar in zip(days, sidecars, strict=True) if has_intent(sidecar)] == [
            days[0],
            days[-1],
        ]
        # A copy for partners has all that vouches for it.
        release = ReleaseRequest(materialization_response.also[0].actuation, ALL_MEMBERS, copying=True)
        assert has_intent((await node.call_api(lambda client: client.check_release(release))).sidecar)
    node_dirs[NORTH].store.unlink()
    async with run_connected_nodes(node_dirs) as nodes:
        for day, sidecar in zip(days, sidecars, strict=True):
            read = ReadRequest("", "plain/a", digest, 4, day, sidecar=sidecar)
            assert (
                await nodes[NORTH].call_api(lambda client, read=read: client.verify_input(read))
            ).admitted, day
