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
async def north_of_four() -> AsyncGenerator[tuple[MemoryCoalition, VirtualTimeNode]]:
    world = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(world) as nodes:
        yield world, nodes[NORTH]


async def permitted(node: VirtualTimeNode, world: MemoryCoalition, run: str) -> StepResponse:
    """A run that may make `plain/a`; each run has a code of its own, else it resumes the intent of another."""
    credential = world[node.name].credentials["automation/main"][1].id
    form = StepRequest(
        orchestrator="dagster",
        run=run,
        step="a",
        job="job",
        code=sha256(run.encode()).hex(),
        outputs=[OutputSpec(asset="plain/a")],
    )
    answer = await node.service.call(
        lambda: decisions.submit_step(
            node.core, form, credentials_and_tickets.StepDefaults(purpose="care", credential=credential)
        )
    )
    intent = bytes.fromhex(answer.intent)

    def settled() -> bool:
        tracked = node.core.requester.get_tracked_intent(intent)
        return tracked is not None and tracked.status == "permitted"

    await node.service.wait_for_intent(intent, settled, 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


async def started(node: VirtualTimeNode, answer: StepResponse) -> Any:
    (output,) = answer.outputs
    return await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(answer.intent, output.asset, output.partition))
    )


async def made(node: VirtualTimeNode, answer: StepResponse, start: str) -> MaterializationResponse:
    form = MaterializationRequest(
        answer.intent, start, answer.outputs[0].asset, sha256(b"x").hex(), size=1, media_type="text/csv"
    )
    return await node.service.call(lambda: materializations.record_materialization(node.core, form))


@pytest.mark.slow
async def test_start_record_is_durable_before_work_begins(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever is told of a start has it in a durable transaction that has ended."""
    durably: set[bytes] = set()
    original = MemoryStore.open_batch

    def ids(store: MemoryStore) -> set[bytes]:
        return {record_id for record_id, _ in store.list_ids_in_range(bytes(32), b"\xff" * 32, 1_000_000)}

    @contextmanager
    def watched(store: MemoryStore, *, durable: bool = False) -> Generator[None]:
        before = ids(store)
        with original(store, durable=durable):
            yield
        if durable:
            durably.update(ids(store) - before)

    async with north_of_four() as (world, north):
        answer = await permitted(north, world, "run-1")
        monkeypatch.setattr(MemoryStore, "open_batch", watched)
        begun = await started(north, answer)
        assert bytes.fromhex(begun.start) in durably


async def test_revocation_during_work_blocks_commit(autojump_clock: object) -> None:
    async with north_of_four() as (world, north):
        answer = await permitted(north, world, "run-1")
        begun = await started(north, answer)
        credential = world[NORTH].credentials["automation/main"][1].id
        await north.service.call(lambda: north.core.publish([world[NORTH].revoke(credential)]))
        with pytest.raises(RequestRefusedError) as caught:
            await made(north, answer, begun.start)
        assert caught.value.code == "adverse_held"


async def test_first_overlapping_run_to_commit_wins_version_slot(autojump_clock: object) -> None:
    """Both were permitted for one slot. The other is stopped before its start, and before its promotion."""
    async with north_of_four() as (world, north):
        first, second, third = [await permitted(north, world, f"run-{n}") for n in (1, 2, 3)]
        begun = [await started(north, answer) for answer in (first, second)]
        assert (await made(north, first, begun[0].start)).actuation
        with pytest.raises(RequestRefusedError) as caught:
            await made(north, second, begun[1].start)
        assert caught.value.code == "slot_taken"
        with pytest.raises(RequestRefusedError) as caught:
            await started(north, third)
        assert caught.value.code == "slot_taken"


def core_of(world: MemoryCoalition, name: str) -> CoalitionCore:
    identity = NodeIdentity(name, f"spiffe://{name}/node/n1", world[name].node)
    clock = ManualClock(START, started=START - 3600)
    core = CoalitionCore(
        identity, MemoryStore(bytes(16)), clock, ENGINES, (world.genesis,), callbacks=DENY_ALL
    )
    core.admit_records(world.common)
    core.drain_outbox()
    return core


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["", f"spiffe://{SOUTH}/node/n1", f"spiffe://{FOUR_MEMBERS[-1]}/node/n1"])
def test_sender_of_vote_request_does_not_affect_vote(sender: str) -> None:
    """One ask, handed in by its author, by its voter's own organization, or by a third: the same vote, to the byte."""
    world = MemoryCoalition(FOUR_MEMBERS)
    tracked = world.decide(world[NORTH].intent("plain/a"))
    frame = encode_frame(
        VoteRequestFrame(ask=tracked.ask.record.to_bytes(), records=(tracked.intent.record.to_bytes(),))
    )
    expected = handle_peer_request(core_of(world, SOUTH), frame, f"spiffe://{NORTH}/node/n1")
    answered = handle_peer_request(core_of(world, SOUTH), frame, sender)
    assert isinstance(answered, bytes)
    assert isinstance(decode_response(answered), VoteFrame)
    assert answered == expected
