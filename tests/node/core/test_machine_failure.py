"""Tests that a node survives a machine failure, restarting on another machine with only the data that it had synced."""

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
from crash_points import CrashableMemoryStore, SimulatedClock
from in_process_nodes import build_clean_environment, create_short_temp_dir
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from system_tools import ROOT, require_tool, skip_or_fail_in_ci
from virtual_time_nodes import InlineRunner

DEATHS = 4
THOROUGH_DEATHS = 100


@pytest.mark.slow
def test_machine_failure_causes_no_lost_or_conflicting_records(*, thorough: bool) -> None:
    """`machine_failure_trial` has the checks. COMITY_SEED chooses other moments for the kills."""
    if os.geteuid() != 0:
        skip_or_fail_in_ci("a volume that loses unsynced writes needs root")
    if not Path("/dev/loop-control").exists():
        pytest.skip("a volume that loses unsynced writes needs loop devices, which most containers lack")
    require_tool("mkfs.ext4", "e2fsprogs")
    crash_count = THOROUGH_DEATHS if thorough else DEATHS
    program = [
        require_tool("unshare", "util-linux"),
        "--mount",
        sys.executable,
        ROOT / "tests/support/machine_failure_trial.py",
    ]
    with create_short_temp_dir() as directory:
        arguments = [*program, directory, os.environ.get("COMITY_SEED", "1"), str(crash_count)]
        with subprocess.Popen(arguments, env=build_clean_environment(), start_new_session=True) as process:
            try:
                assert process.wait() == 0
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        counts = json.loads((directory / "counts.json").read_text())
    assert min(counts["ask"], counts["address"]) >= crash_count, counts
    assert min(counts["vote"], counts["interrupted"]) > 0, counts


def create_service(coalition: MemoryCoalition, store: CrashableMemoryStore) -> CoalitionService:
    """A node whose clock is behind: by that clock, it started before it was asked."""
    identity = NodeIdentity(SOUTH, f"spiffe://{SOUTH}/node/n1", coalition[SOUTH].node)
    core = CoalitionCore(
        identity,
        store,
        SimulatedClock([START], START - 60),
        ENGINES,
        (coalition.genesis,),
        callbacks=DENY_ALL,
    )
    core.admit_records(coalition.common)
    return CoalitionService(core, InlineRunner())


async def test_restarted_node_with_slow_clock_does_not_vote_twice() -> None:
    coalition = MemoryCoalition()
    store = CrashableMemoryStore(lambda: None)
    effects = coalition[NORTH].requester.handle(START, IntentFiled(coalition[NORTH].intent("plain/a"), ()))
    (vote_request,) = (
        VoteRequestArrived(effect.ask, effect.attached)
        for effect in effects
        if isinstance(effect, SendVoteRequest)
    )
    old = create_service(coalition, store)
    assert isinstance(await old.call(old.core.evaluate_vote_request, vote_request), SignedRecord)
    new = create_service(coalition, store.recover_after_crash("power"))
    new.core.admit_records([coalition[NORTH].revoke(coalition[NORTH].credentials["automation/main"][1].id)])
    assert await new.call(new.core.evaluate_vote_request, vote_request) == DeclineFrame(code="voted_before")


async def test_record_is_synced_even_if_request_fails() -> None:
    coalition = MemoryCoalition()
    store = CrashableMemoryStore(lambda: None)
    service = create_service(coalition, store)
    record = coalition[SOUTH].intent("plain/a")

    def refuse() -> None:
        store.put([record], own=True)
        raise RequestRefusedError("slot_taken", "another run was first")

    with pytest.raises(RequestRefusedError):
        await service.call(refuse)
    assert store.recover_after_crash("power").find_existing_ids([record.id])
