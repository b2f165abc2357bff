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


async def asked(house: InProcessNode, days: Sequence[str] = DAYS) -> StepResponse:
    outputs = [OutputSpec("plain/a", partition=day, media_type="text/csv") for day in days]
    answer = await submit_step(house, build_step_request("plain/a", outputs=outputs))
    assert answer.outcome == "execute", answer
    return answer


async def start(
    house: InProcessNode, answer: StepResponse, first: str, *also: str, goes_on: bool = False
) -> StartResponse:
    form = StartRequest(answer.intent, "plain/a", first, also=list(also), goes_on=goes_on)
    return await house.call_api(lambda client: client.start_output(form))


async def test_adjacent_partitions_share_one_start_record(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer = await asked(house)
        begun = await start(house, answer, *DAYS)
        starts = [begun, *begun.also]
        assert [each.attempt for each in starts] == [1] * len(DAYS)
        (said,) = {each.start for each in starts}
        shown = await house.call_api(methodcaller("get_record", said), "reader")
        assert (shown["kind"], shown["body"]["partition"], shown["body"]["last"]) == (
            "start",
            DAYS[0],
            DAYS[-1],
        )
        # A graph's next step finds what was begun; whoever begins anew has further attempts.
        assert await start(house, answer, *DAYS, goes_on=True) == begun
        again = await start(house, answer, *DAYS[1:])
        assert [each.attempt for each in (again, *again.also)] == [2, 2, 2]
        # One start covers only neighbours with the same attempt.
        begun = await start(house, answer, DAYS[0], *DAYS[2:])
        assert [each.attempt for each in (begun, *begun.also)] == [2, 3, 3]
        assert [each.start == begun.also[0].start for each in (begun, *begun.also)] == [False, True, True]


@pytest.mark.slow
async def test_first_edition_uses_one_start_record_per_partition(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = compute_engine_id(Edition.FIRST)
    vectors = compute_vectors_digest(Edition.FIRST)
    monkeypatch.setattr(epoch_signing, "compute_engine_id", lambda _: old)
    monkeypatch.setattr(epoch_signing, "compute_vectors_digest", lambda _: vectors)
    async with run_solo_node(place) as house:
        begun = await start(house, await asked(house), *DAYS)
        assert len({each.start for each in (begun, *begun.also)}) == len(DAYS)


@pytest.mark.slow
async def test_batch_start_stops_at_first_partition_that_cannot_start(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer = await asked(house)
        third = await start(house, answer, DAYS[2])
        digest = sha256(b"made").hex()
        made = MaterializationRequest(
            answer.intent, third.start, "plain/a", digest, 4, "text/csv", partition=DAYS[2]
        )
        await house.call_api(lambda client: client.record_materialization(made))
        begun = await start(house, answer, *DAYS)
        assert [each.attempt for each in (begun, *begun.also)] == [1, 1]
        with pytest.raises(NotPermittedError) as caught:
            await start(house, answer, *DAYS[2:])
        assert caught.value.code == "permit_used"
        assert (await start(house, answer, DAYS[3])).attempt == 1


async def test_partition_missing_from_permit_is_not_started(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer = await asked(house)
        begun = await start(house, answer, DAYS[0], "2027-01-01", DAYS[1])
        assert begun.also == []
        with pytest.raises(InvalidRequestError, match=f"at most {ADDITIONAL_PARTITIONS_MAX}"):
            await start(house, answer, DAYS[0], *["x"] * (ADDITIONAL_PARTITIONS_MAX + 1))


async def test_following_assets_start_in_order_up_to_first_refusal(place: Path) -> None:
    names = [f"plain/a{number}" for number in range(FOLLOWING_STARTS_MAX + 2)]
    async with run_solo_node(place) as house:
        outputs = [OutputSpec(name) for name in names]
        answer = await submit_step(house, build_step_request(names[0], outputs=outputs))
        requests = [StartRequest(answer.intent, name) for name in names]

        async def list_attempts(first: StartRequest, *following: StartRequest) -> list[int]:
            response = await house.call_api(methodcaller("start_output", replace(first, following=following)))
            return [each.attempt for each in (response, *response.following)]

        unlisted = StartRequest(answer.intent, "plain/unlisted")
        assert await list_attempts(*requests[:2], unlisted, requests[2]) == [1, 1]
        # The client matches responses by position, so nothing may follow an asset that has started only in part.
        assert await list_attempts(replace(requests[2], also=["unlisted"]), requests[3]) == [1]
        assert await list_attempts(*requests) == [2, 2, 2, *[1] * (FOLLOWING_STARTS_MAX - 2)]


async def test_batch_materialization_stops_at_first_invalid_version(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer = await asked(house)
        begun = await start(house, answer, *DAYS)
        forms = [
            MaterializationRequest(
                answer.intent, each.start, "plain/a", sha256(day.encode()).hex(), 4, "text/csv", day
            )
            for day, each in zip(DAYS, (begun, *begun.also), strict=True)
        ]
        made = await house.call_api(
            lambda client: client.record_materialization(
                replace(forms[0], also=[forms[1], forms[1], forms[2]])
            )
        )
        assert len(made.also) == 1
        for form, actuation in zip(forms, (made, *made.also), strict=False):
            shown = await house.call_api(methodcaller("get_record", actuation.actuation), "reader")
            assert (shown["body"]["partition"], shown["body"]["content"]["digest"]) == (
                form.partition,
                form.digest,
            )
            # The sidecar of a version is whole, and the same as for anybody who asks later.
            read = ReadRequest("", "plain/a", form.digest, 4, form.partition)
            assert (
                await house.call_api(lambda client, read=read: client.verify_input(read))
            ).sidecar == actuation.sidecar
        with pytest.raises(NotPermittedError) as caught:
            await house.call_api(
                lambda client: client.record_materialization(replace(forms[1], also=forms[2:]))
            )
        assert caught.value.code == "permit_used"
        rest = await house.call_api(
            lambda client: client.record_materialization(replace(forms[2], also=forms[3:]))
        )
        assert len(rest.also) == 1
        many = replace(forms[0], also=forms[:1] * (ADDITIONAL_PARTITIONS_MAX + 1))
        with pytest.raises(InvalidRequestError, match=f"at most {ADDITIONAL_PARTITIONS_MAX}"):
            await house.call_api(lambda client: client.record_materialization(many))


@pytest.mark.slow
async def test_partition_sidecars_deduplicate_intent_and_can_restore_lost_store(
    place: Path,
) -> None:
    def has_intent(sidecar: str) -> bool:
        records = decode_sidecar(b64decode(sidecar)).records
        return "intent" in {decode_record(each).header.kind for each in records}

    homes = create_coalition(place, (NORTH,))
    days = [f"day-{number:02}" for number in range(INTENT_REPEAT_INTERVAL + 1)]
    digest = sha256(b"made").hex()
    async with run_connected_nodes(homes) as houses:
        house = houses[NORTH]
        await publish_automation_credential(house)
        answer = await asked(house, days)
        begun = await start(house, answer, *days)
        forms = [
            MaterializationRequest(answer.intent, each.start, "plain/a", digest, 4, "text/csv", day)
            for day, each in zip(days, (begun, *begun.also), strict=True)
        ]
        made = await house.call_api(
            lambda client: client.record_materialization(replace(forms[0], also=forms[1:]))
        )
        sidecars = [each.sidecar for each in (made, *made.also)]
        assert [day for day, each in zip(days, sidecars, strict=True) if has_intent(each)] == [
            days[0],
            days[-1],
        ]
        # A copy for partners has all that vouches for it.
        release = ReleaseRequest(made.also[0].actuation, ALL_MEMBERS, copying=True)
        assert has_intent((await house.call_api(lambda client: client.check_release(release))).sidecar)
    homes[NORTH].store.unlink()
    async with run_connected_nodes(homes) as houses:
        for day, sidecar in zip(days, sidecars, strict=True):
            read = ReadRequest("", "plain/a", digest, 4, day, sidecar=sidecar)
            assert (
                await houses[NORTH].call_api(lambda client, read=read: client.verify_input(read))
            ).admitted, day
