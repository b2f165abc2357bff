"""Tests runs that wait for approval, including two identical runs, with a real run queue and a real node."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from api_calls import run_solo_node
from comity.dagster_bridge.launch.coordinator import RELAUNCH_DELAY_S_MIN
from comity.node.client import MaterializationRequest, StartRequest
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from dagster_queue import RunQueue, open_run_queue
from in_process_nodes import DEADLINE_S, InProcessNode
from waiting import PollTimer
from web_ui_actions import issue_browser_credential

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

DEFINITIONS = """
import dagster as dg
from comity.dagster_bridge import govern

ASSETS

defs = dg.Definitions(assets=[made])
govern(defs, home="{home}", purpose="care", code_root="{root}")
"""

POOLED = "@dg.asset(name='pooled')\ndef made(): ..."
TOGETHER = "@dg.multi_asset(specs=[dg.AssetSpec('pooled'), dg.AssetSpec(['plain', 'a'])])\ndef made(): ..."


@dataclass
class ApprovalQueue:
    """A queue whose runs wait for a person, who approves them."""

    queue: RunQueue
    node: InProcessNode
    officer: tuple[object, ...]

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Let the queue's daemon go round until something is so."""
        wait = PollTimer(DEADLINE_S)
        while not condition():
            wait.pause()
            self.queue.run_daemon_iterations()

    def wait_for_hold(self, run: str) -> str:
        """Let a run wait for a person. Answers with the intent that it waits for."""
        self.wait_until(lambda: "data-protection-officer" in self.queue.get_comity_tags(run).get("needs", ""))
        assert self.queue.get_status(run) == "QUEUED"
        return self.queue.get_comity_tags(run)["intent"]

    def approve(self, intent: str) -> None:
        run_comity("approve", intent, *self.officer, "--yes", "--home", self.node.home.path)

    def wait_for_launch(self, run: str) -> None:
        self.wait_until(lambda: run in self.queue.launched_run_ids)

    def materialize(self, intent: str) -> None:
        """Do the work that was permitted, as the process of a run does."""
        client = self.node.create_client()
        started = client.start_output(StartRequest(intent, "pooled"))
        request = MaterializationRequest(
            intent, started.start, "pooled", sha256(b"pooled").hex(), 6, "text/csv", rows=1
        )
        client.record_materialization(request)


async def run_with_queue(
    directory: Path, scenario: Callable[[ApprovalQueue], None], assets: str = POOLED
) -> None:
    async with run_solo_node(directory) as node:
        home = node.home.path
        key = directory / "officer.pem"
        definitions = directory / "equal_definitions.py"
        definitions.write_text(DEFINITIONS.format(home=home, root=directory).replace("ASSETS", assets))
        run_comity("key", "new", key)
        public = json.loads((directory / "officer.pub.json").read_text())
        credential = await issue_browser_credential(
            node, directory, public, assets=("*/pooled", "*/plain/**")
        )
        officer = ("--key", key, "--credential", credential.id.hex())

        def run_in_queue() -> None:
            with open_run_queue(directory / "dagster", definitions, home) as queue:
                scenario(ApprovalQueue(queue, node, officer))

        await trio.to_thread.run_sync(run_in_queue)


async def test_duplicate_of_approved_run_needs_separate_approval(
    temp_dir: Path,
) -> None:
    def run_scenario(approvals: ApprovalQueue) -> None:
        first = approvals.queue.submit("pooled")
        intent = approvals.wait_for_hold(first)
        approvals.approve(intent)
        approvals.wait_for_launch(first)
        # Its process has not begun: so far nothing was started under the permit.
        second = approvals.queue.submit("pooled")
        second_intent = approvals.wait_for_hold(second)
        assert second_intent != intent
        assert list(approvals.queue.launched_run_ids) == [first]
        # What the first one makes is no longer to be made: the officer is asked for the next version.
        approvals.materialize(intent)
        approvals.queue.coordinator.poll_runs(time.time() + RELAUNCH_DELAY_S_MIN)
        approvals.wait_until(lambda: approvals.queue.get_comity_tags(second)["intent"] != second_intent)
        newest = approvals.wait_for_hold(second)
        assert [row["intent"] for row in approvals.node.create_client("reader").list_waiting_intents()] == [
            newest
        ]
        approvals.approve(newest)
        approvals.wait_for_launch(second)

    await run_with_queue(temp_dir, run_scenario)


async def test_unused_approval_of_failed_run_is_reused_by_next_run(temp_dir: Path) -> None:
    def run_scenario(approvals: ApprovalQueue) -> None:
        first = approvals.queue.submit("pooled")
        approvals.approve(approvals.wait_for_hold(first))
        approvals.wait_for_launch(first)
        approvals.queue.instance.report_run_failed(approvals.queue.get_run(first))
        second = approvals.queue.submit("pooled")
        approvals.wait_for_launch(second)

    await run_with_queue(temp_dir, run_scenario)


async def test_non_subsettable_multi_asset_is_held_if_one_output_needs_approval(temp_dir: Path) -> None:
    def run_scenario(approvals: ApprovalQueue) -> None:
        run = approvals.queue.submit("pooled", "plain/a")
        approvals.approve(approvals.wait_for_hold(run))
        approvals.wait_for_launch(run)

    await run_with_queue(temp_dir, run_scenario, TOGETHER)
