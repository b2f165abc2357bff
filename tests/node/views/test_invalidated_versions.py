"""Tests reports about invalidated versions: their status, who invalidated them, and how to fix them."""

from __future__ import annotations

from typing import Any

import pytest

from asset_versions import materialize_version
from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.step_schemas import CheckRequest
from comity.node.intents.execution import verifications
from comity.node.notify.notifications import IntentChangeDetector, capture_snapshot
from comity.node.views import invalidated_versions, version_reports
from comity.node.views.invalidated_versions import describe_invalidated_version, list_own_invalidated_versions
from comity.node.views.why import build_why_response
from comity.protocol.bodies.execution import Observation
from invalidated_versions import (
    A,
    B,
    C,
    get_head_id,
    get_version_state,
    list_taint_marks,
    materialize_chain,
    publish_verification,
)
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes


async def test_writer_is_notified_of_invalidated_version_with_fix(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        south = nodes[SOUTH]
        first, second, b, c = await materialize_chain(nodes, coalition)
        detectors = {name: IntentChangeDetector() for name in (NORTH, INSTITUTE, SOUTH, BOARD)}

        def list_events(node: VirtualTimeNode) -> list[tuple[str, Any]]:
            detector = detectors[node.name]
            changes = detector.detect_changes(
                capture_snapshot(node.core, detector.reported_intents, detector.known_invalid)
            )
            return [(change.event, change.row["version"]) for change in changes if "version" in change.row]

        assert [list_events(node) for node in nodes.values()] == [[], [], [], []]
        await publish_verification(north, second)
        await advance_time_until(
            lambda: (
                list_taint_marks(institute, b)
                and list_taint_marks(south, c)
                and get_head_id(north, A) == first
            )
        )
        ((event, invalidation),) = list_events(north)
        assert (event, invalidation["state"], invalidation["actuation"]) == (
            "taken_back",
            "rolled_back",
            second.hex(),
        )
        assert invalidation["stands"] == {"actuation": first.hex(), "generation": 1}
        assert [cause["message"] for cause in invalidation["causes"]] == [
            f"{NORTH} reported that it failed verification (row_count_wrong)"
        ]
        assert invalidation["deed"].startswith("Fix the error")
        for node, version, source in ((institute, b, f"{A}, generation 2"), (south, c, f"{B}, generation 1")):
            ((event, invalidation),) = list_events(node)
            assert (event, invalidation["state"], invalidation["actuation"]) == (
                "marked",
                "marked",
                version.hex(),
            )
            assert invalidation["causes"][0]["parameters"]["input"] == source
        assert [list_events(node) for node in nodes.values()] == [[], [], [], []]

        # The same, asked for by whoever looks.
        why_response = build_why_response(north.core, A)
        assert (why_response["actuation"], why_response["wrong"]["actuation"]) == (first.hex(), second.hex())
        states = {row["record"]: row["state"] for entry in why_response["intents"] for row in entry["work"]}
        assert (states[first.hex()], states[second.hex()]) == ("promoted", "rolled_back")
        assert build_why_response(south.core, C)["wrong"]["state"] == "marked"

        # A look at how things stand counts each until it was made anew.
        assert [(version.state, version.newest) for version in list_own_invalidated_versions(north.core)] == [
            ("rolled_back", True)
        ]
        assert [(version.state, version.newest) for version in list_own_invalidated_versions(south.core)] == [
            ("marked", True)
        ]
        await materialize_version(north, coalition, "plain/a", run="3")
        assert [(version.state, version.newest) for version in list_own_invalidated_versions(north.core)] == [
            ("rolled_back", False)
        ]
        record: Any = north.core.record_set.get(second)
        description: Any = describe_invalidated_version(north.core, record)
        assert (description["stands"]["generation"], description["deed"]) == (
            3,
            "A newer version has replaced it. No action is needed.",
        )


@pytest.mark.slow
async def test_why_reports_quarantined_and_check_barred_versions(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        a = await materialize_version(north, coalition, "plain/a")
        assert build_why_response(north.core, A)["wrong"] is None
        request = CheckRequest("plain/a", a.hex(), "rows_there", passed=False)
        await north.service.call(lambda: verifications.record_check_result(north.core, request))
        invalidation = build_why_response(north.core, A)["wrong"]
        assert (invalidation["state"], invalidation["causes"][0]["message"]) == (
            "barred",
            f"{NORTH} reported that the check rows_there failed",
        )
        assert list_own_invalidated_versions(north.core) == []
        await publish_verification(north, a)
        await advance_time_until(lambda: get_version_state(north, a) == "quarantined")
        invalidation = build_why_response(north.core, A)["wrong"]
        assert (invalidation["state"], invalidation["stands"]) == ("quarantined", None)
        assert {cause["code"] for cause in invalidation["causes"]} == {
            "observation_failed",
            "verification_failed",
        }


async def publish_observation(
    node: VirtualTimeNode, version: bytes, outcome: str = "disputed", later: int = 0, **parameters: Any
) -> bytes:
    """Have a node say that what a version was made from was found wrong, or another thing."""
    body = Observation(salt=NO_SALT, claim="ancestor_failed", parameters={"input": "00", **parameters})
    at = node.core.clock.now() + later
    author = node.core.identity.signing_identity
    record = author.create_record("observation", body, at, subject=(version,), outcome=outcome)
    await node.service.call(lambda: node.core.publish([record]))
    return record.id


async def test_unauthorized_or_withdrawn_taint_is_not_reported(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        a = await materialize_version(north, coalition, "plain/a")
        await wait_for_record(north, await publish_observation(south, a))
        assert list_own_invalidated_versions(north.core) == []
        own_observation = await publish_observation(north, a)
        assert [version.state for version in list_own_invalidated_versions(north.core)] == ["marked"]
        await north.service.call(lambda: verifications.withdraw_report(north.core, own_observation))
        assert list_own_invalidated_versions(north.core) == []


async def test_unauthorized_member_cannot_hide_taint(autojump_clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither by speaking against the mark, nor by more marks than anybody looks at."""
    monkeypatch.setattr(invalidated_versions, "REPORTS_EXAMINED_MAX", 4)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        a = await materialize_version(north, coalition, "plain/a")
        own_observation = await publish_observation(north, a)
        await advance_time_until(lambda: own_observation in south.core.record_set.state)
        await wait_for_record(north, await publish_observation(south, own_observation))
        assert [version.state for version in list_own_invalidated_versions(north.core)] == ["marked"]
        for number in range(5):
            await wait_for_record(north, await publish_observation(south, a, number=number))
        assert [version.state for version in list_own_invalidated_versions(north.core)] == ["marked"]


async def test_passing_reports_do_not_evict_failed_check(
    autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(version_reports, "REPORTS_MAX", 2)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        a = await materialize_version(north, coalition, "plain/a")
        request = CheckRequest("plain/a", a.hex(), "rows_there", passed=False)
        await north.service.call(lambda: verifications.record_check_result(north.core, request))
        for later in (1, 2, 3):
            await publish_observation(north, a, "passed", later)
        assert build_why_response(north.core, A)["wrong"]["state"] == "barred"


async def wait_for_record(node: VirtualTimeNode, record: bytes) -> None:
    await advance_time_until(lambda: record in node.core.record_set.state)
