"""Tests that a node follows the rules on using a permit in `docs/spec/decision.md`, section 7."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest

from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    MaterializationRequest,
    MaterializationResponse,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.peer_requests import handle_peer_request
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.execution import materializations, starts
from comity.protocol.exchange.frames import VoteFrame, VoteRequestFrame, decode_response, encode_frame
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import ENGINES, FOUR_MEMBERS, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from virtual_time_nodes import VirtualTimeNode, run_virtual_nodes


@asynccontextmanager
async def run_four_member_coalition() -> AsyncGenerator[tuple[MemoryCoalition, VirtualTimeNode]]:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        yield coalition, nodes[NORTH]


async def obtain_permit(node: VirtualTimeNode, coalition: MemoryCoalition, run: str) -> StepResponse:
    """A run that may make `plain/a`; each run has a code of its own, else it resumes the intent of another."""
    credential = coalition[node.name].credentials["automation/main"][1].id
    request = StepRequest(
        orchestrator="dagster",
        run=run,
        step="a",
        job="job",
        code=sha256(run.encode()).hex(),
        outputs=[OutputSpec(asset="plain/a")],
    )
    response = await node.service.call(
        lambda: decisions.submit_step(
            node.core, request, credentials_and_tickets.StepDefaults(purpose="care", credential=credential)
        )
    )
    intent = bytes.fromhex(response.intent)

    def is_settled() -> bool:
        tracked = node.core.requester.get_tracked_intent(intent)
        return tracked is not None and tracked.status == "permitted"

    await node.service.wait_for_intent(intent, is_settled, 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


async def record_start(node: VirtualTimeNode, response: StepResponse) -> Any:
    (output,) = response.outputs
    return await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(response.intent, output.asset, output.partition))
    )


async def record_materialization(
    node: VirtualTimeNode, response: StepResponse, start: str
) -> MaterializationResponse:
    request = MaterializationRequest(
        response.intent, start, response.outputs[0].asset, sha256(b"x").hex(), size=1, media_type="text/csv"
    )
    return await node.service.call(lambda: materializations.record_materialization(node.core, request))


@pytest.mark.slow
async def test_start_record_is_durable_before_work_begins(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever is told of a start has it in a durable transaction that has ended."""
    durable_ids: set[bytes] = set()
    original = MemoryStore.open_batch

    def list_record_ids(store: MemoryStore) -> set[bytes]:
        return {record_id for record_id, _ in store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000)}

    @contextmanager
    def track_batch(store: MemoryStore, *, durable: bool = False) -> Generator[None]:
        before = list_record_ids(store)
        with original(store, durable=durable):
            yield
        if durable:
            durable_ids.update(list_record_ids(store) - before)

    async with run_four_member_coalition() as (coalition, north):
        response = await obtain_permit(north, coalition, "run-1")
        monkeypatch.setattr(MemoryStore, "open_batch", track_batch)
        start_response = await record_start(north, response)
        assert bytes.fromhex(start_response.start) in durable_ids


async def test_revocation_during_work_blocks_commit(autojump_clock: object) -> None:
    async with run_four_member_coalition() as (coalition, north):
        response = await obtain_permit(north, coalition, "run-1")
        start_response = await record_start(north, response)
        credential = coalition[NORTH].credentials["automation/main"][1].id
        await north.service.call(lambda: north.core.publish([coalition[NORTH].revoke(credential)]))
        with pytest.raises(RequestRefusedError) as caught:
            await record_materialization(north, response, start_response.start)
        assert caught.value.code == "adverse_held"


async def test_first_overlapping_run_to_commit_wins_version_slot(autojump_clock: object) -> None:
    """Both were permitted for one slot. The other is stopped before its start, and before its promotion."""
    async with run_four_member_coalition() as (coalition, north):
        first, second, third = [await obtain_permit(north, coalition, f"run-{n}") for n in (1, 2, 3)]
        start_responses = [await record_start(north, response) for response in (first, second)]
        assert (await record_materialization(north, first, start_responses[0].start)).actuation
        with pytest.raises(RequestRefusedError) as caught:
            await record_materialization(north, second, start_responses[1].start)
        assert caught.value.code == "slot_taken"
        with pytest.raises(RequestRefusedError) as caught:
            await record_start(north, third)
        assert caught.value.code == "slot_taken"


def create_core(coalition: MemoryCoalition, name: str) -> CoalitionCore:
    identity = NodeIdentity(name, f"spiffe://{name}/node/n1", coalition[name].node)
    clock = ManualClock(START, started=START - 3600)
    core = CoalitionCore(
        identity, MemoryStore(bytes(16)), clock, ENGINES, (coalition.genesis,), callbacks=DENY_ALL
    )
    core.admit_records(coalition.common)
    core.drain_outbox()
    return core


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["", f"spiffe://{SOUTH}/node/n1", f"spiffe://{FOUR_MEMBERS[-1]}/node/n1"])
def test_sender_of_vote_request_does_not_affect_vote(sender: str) -> None:
    """One ask, handed in by its author, by its voter's own organization, or by a third: the same vote, to the byte."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    tracked = coalition.decide(coalition[NORTH].intent("plain/a"))
    frame = encode_frame(
        VoteRequestFrame(ask=tracked.ask.record.to_bytes(), records=(tracked.intent.record.to_bytes(),))
    )
    expected = handle_peer_request(create_core(coalition, SOUTH), frame, f"spiffe://{NORTH}/node/n1")
    response = handle_peer_request(create_core(coalition, SOUTH), frame, sender)
    assert isinstance(response, bytes)
    assert isinstance(decode_response(response), VoteFrame)
    assert response == expected
