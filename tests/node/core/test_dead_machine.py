"""The machine of a node dies, and the node starts on another one with only what it had synced."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from comity.attestation.state_machines.requester import IntentFiled, SendVoteRequest
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.service import CoalitionService
from comity.protocol.exchange.frames import DeclineFrame
from comity.protocol.serialization.envelope import SignedRecord
from core_callbacks import DENY_ALL
from crashing import Clock, MortalStore
from houses import environment, short_folder
from machine_tools import ROOT, cannot, tool
from nodes import Inline
from world import ENGINES, NORTH, SOUTH, START, World

DEATHS, THOROUGH_DEATHS = 4, 100


@pytest.mark.slow
def test_a_node_whose_machine_dies_loses_nothing_and_contradicts_nothing(*, thorough: bool) -> None:
    """`machine_failure_trial` has the checks. COMITY_SEED chooses other moments for the kills."""
    if os.geteuid() != 0:
        cannot("a volume that loses unsynced writes needs root")
    if not Path("/dev/loop-control").exists():
        pytest.skip("a volume that loses unsynced writes needs loop devices, which most containers lack")
    tool("mkfs.ext4", "e2fsprogs")
    deaths = THOROUGH_DEATHS if thorough else DEATHS
    program = [
        tool("unshare", "util-linux"),
        "--mount",
        sys.executable,
        ROOT / "tests/support/dying_machine.py",
    ]
    with short_folder() as place:
        words = [*program, place, os.environ.get("COMITY_SEED", "1"), str(deaths)]
        with subprocess.Popen(words, env=environment(), start_new_session=True) as process:
            try:
                assert process.wait() == 0
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        counts = json.loads((place / "counts.json").read_text())
    assert min(counts["ask"], counts["address"]) >= deaths, counts
    assert min(counts["vote"], counts["interrupted"]) > 0, counts


def service_on(world: World, store: MortalStore) -> CoalitionService:
    """A node whose clock is behind: by that clock, it started before it was asked."""
    identity = NodeIdentity(SOUTH, f"spiffe://{SOUTH}/node/n1", world[SOUTH].node)
    core = CoalitionCore(
        identity, store, Clock([START], START - 60), ENGINES, (world.genesis,), callbacks=DENY_ALL
    )
    core.admit_records(world.common)
    return CoalitionService(core, Inline())


async def test_a_machine_whose_clock_is_behind_gives_no_second_vote() -> None:
    world, store = World(), MortalStore(lambda: None)
    effects = world[NORTH].requester.handle(START, IntentFiled(world[NORTH].intent("plain/a"), ()))
    (asked,) = (
        VoteRequestArrived(each.ask, each.attached) for each in effects if isinstance(each, SendVoteRequest)
    )
    old = service_on(world, store)
    assert isinstance(await old.call(old.core.evaluate_vote_request, asked), SignedRecord)
    new = service_on(world, store.reborn("power"))
    new.core.admit_records([world[NORTH].revoke(world[NORTH].credentials["automation/main"][1].id)])
    assert await new.call(new.core.evaluate_vote_request, asked) == DeclineFrame(code="voted_before")


async def test_a_record_is_synced_even_if_its_request_ends_with_an_error() -> None:
    world, store = World(), MortalStore(lambda: None)
    service, record = service_on(world, store), world[SOUTH].intent("plain/a")

    def refuse() -> None:
        store.put([record], own=True)
        raise RequestRefusedError("slot_taken", "another run was first")

    with pytest.raises(RequestRefusedError):
        await service.call(refuse)
    assert store.reborn("power").find_existing_ids([record.id])
