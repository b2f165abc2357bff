"""Tests long run tags on PostgreSQL, which rejects tags larger than 2,704 bytes."""

from __future__ import annotations

import base64
import random
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import dagster as dg
import pytest

from comity.dagster_bridge.launch.coordinator import GovernedRunCoordinator
from comity.dagster_bridge.launch.run_tags_and_log import HELD_SINCE_TAG
from comity.node.client import CodedReason, HeldRunStatus, StepRequest, StepResponse
from comity.node.launching.ticket_tags import (
    PART_CHARACTERS,
    TICKET_TAG,
    build_ticket_tags,
    read_ticket_from_tags,
)
from fake_node import FakeNode, create_fake_node_directory, decide_defer, decide_execute, decide_refuse
from launch_gate_project import open_launch_queue
from postgresql_server import run_postgresql

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

RNG = random.Random(1)
"""PostgreSQL compresses long tags, so only noise is as long as it looks."""


def decide_hold(request: StepRequest) -> StepResponse:
    """Held with a long reason, in an alphabet of three bytes a letter."""
    reason = "".join(chr(RNG.randrange(0x4E00, 0x9FA5)) for _ in range(1_000))
    return replace(decide_defer(request), needs=[CodedReason("approval", message=reason)])


def test_short_ticket_fully_replaces_longer_ticket_in_tags() -> None:
    short_value = b"short"
    launcher = SimpleNamespace(hold_max_s=60)
    with dg.DagsterInstance.ephemeral() as instance:
        tags = build_ticket_tags(bytes(2 * PART_CHARACTERS)) | {HELD_SINCE_TAG: "1"}
        run = instance.add_run(dg.DagsterRun("job", tags=tags))
        coordinator = GovernedRunCoordinator()
        coordinator.register_instance(instance)
        signed = HeldRunStatus(run.run_id, "decided", ticket=base64.b64encode(short_value).decode())
        coordinator._update_held_run(launcher, run, signed, 2.0)
        assert read_ticket_from_tags(instance.get_run_by_id(run.run_id).tags) == signed.ticket


@pytest.mark.slow
def test_long_tickets_and_reasons_fit_into_postgresql(tmp_path: Path) -> None:
    ticket = RNG.randbytes(20_000)
    text = base64.b64encode(ticket).decode()
    tags = build_ticket_tags(ticket)
    assert (len(tags), tags[TICKET_TAG]) == (14, text[:2_000])
    with (
        create_fake_node_directory() as home,
        FakeNode(home, {"b": decide_refuse, "other": decide_hold}, decide_execute).serve() as node,
        run_postgresql("UTC") as url,
        open_launch_queue(tmp_path, node, storage={"postgres": {"postgres_url": url}}) as queue,
    ):
        node.set_governed_patterns("*/a", "*/b", "*/other")
        run = queue.submit("a", "b", tags=tags)
        waiting = queue.submit("other", tags=tags)
        queue.run_daemon_iterations()
        assert queue.get_status(waiting) == "QUEUED"
        assert queue.get_comity_tags(waiting)["needs"].endswith("...")
        # Somebody signs a short ticket for a run that had a long one.
        short_value = base64.b64encode(b"short").decode()
        signed = HeldRunStatus(waiting, "decided", ticket=short_value)
        queue.coordinator._update_held_run(queue.launcher, queue.get_run(waiting), signed, time.time())
        assert read_ticket_from_tags(queue.get_run(waiting).tags) == short_value
        # The part of the run that is permitted takes the ticket along.
        assert queue.get_status(run) == "CANCELED"
        queue.run_daemon_iterations()
        assert [request.ticket for request in node.launches if request.steps[0].step == "a"] == [text, text]
