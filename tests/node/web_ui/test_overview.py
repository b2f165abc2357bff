"""Tests that the classes, exports, and refusals in the web UI's overview match the records."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.releases import (
    DELIVERY_PARAMETER,
    MEMBER,
    PERMIT,
    RELEASED_TO,
    THROUGH_NODE,
    sign_copy_record,
)
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import DAY_S
from comity.node.views.uses import Period, collect_asset_uses
from comity.node.web_ui import overview
from comity.node.web_ui.overview import OverviewBuilder
from comity.protocol.bodies.execution import (
    MaterializationRecord,
    Observation,
    OutputPartition,
    PartitionGroup,
    Start,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from lineage_scenarios import (
    build_crossing_input,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import ENGINE, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core


def build_overview(
    first: OverviewBuilder, core: CoalitionCore, coalition: MemoryCoalition, *members: str
) -> Any:
    """The answer, after the core has got the records of some members."""
    for name in members:
        assert not core.admit_records(
            [record.record for record in coalition[name].record_set._execution.values()]
        ).rejected
    return next(filter(None, first.compute_overview(core)))


def test_overview_data_matches_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.views.outflow.BATCH_SIZE", 2)
    monkeypatch.setattr("virtual_time_nodes.ENGINES", {ENGINE: Edition.THIRD})
    coalition = MemoryCoalition(FOUR_MEMBERS, edition=Edition.THIRD)
    first = OverviewBuilder()
    north = coalition[NORTH]
    institute = coalition[INSTITUTE]
    core = create_standalone_core(coalition, NORTH)

    def build_group(name: str, **more: Any) -> PartitionGroup:
        return PartitionGroup(asset=f"{NORTH}/{name}", items=(OutputPartition(generation=1),), **more)

    def start_first_output(*groups: PartitionGroup) -> None:
        """Make the first of some permitted outputs. A node's start names its permit."""
        permit = obtain_permit(coalition, north.intent(groups=groups))
        start = north.record_set.get(
            decode_body(north.record_materialization(permit), MaterializationRecord).start, Start
        )
        assert start is not None
        north.record_set.admit([north.node.create_record("start", start.body, START, subject=(permit.id,))])

    def list_exports(overview: Any) -> list[tuple[str, ...]]:
        return sorted(
            (disclosure["how"], disclosure["asset"].partition("/")[2], disclosure["to"])
            for disclosure in overview["left"]
        )

    table = materialize_released_asset(coalition, NORTH)
    letters = build_group("plain/letters", columns=("email", "name", "text"), external_effect=True)
    start_first_output(letters, build_group("plain/unsent", external_effect=True))
    start_first_output(build_group("plain/in", crossings=(build_crossing_input(NORTH),)))
    core.admit_records([sign_copy_record(north.node, table, INSTITUTE, START - 31 * DAY_S)])
    current_overview = build_overview(first, core, coalition, NORTH)
    # Partners get only the records of data that cross into their coalition.
    own_exports = [("effect", "plain/letters", "")]
    assert list_exports(current_overview) == own_exports
    assert [
        (e["asset"].partition("/")[2], e["classes"], e["guessed"], e["columns"])
        for e in current_overview["assets"]
    ] == [
        ("plain/letters", ["plain"], ["email", "name"], 3),
        ("patients", ["health"], [], 0),
        ("plain/in", ["plain"], [], 0),
        ("released", ["released"], [], 5),
    ]

    copy_execution_records(coalition, NORTH, INSTITUTE)
    copy_execution_records(coalition, NORTH, SOUTH)
    obtain_permit(coalition, institute.intent("plain/pool", inputs=(table.id,)))
    refused = coalition.decide(coalition[SOUTH].intent("forbidden/x", inputs=(table.id,)))
    # Only the writer's own record is that of a copy.
    core.admit_records(
        [
            sign_copy_record(north.node, table, SOUTH, START),
            sign_copy_record(institute.node, table, INSTITUTE, START),
        ]
    )
    current_overview = build_overview(first, core, coalition, INSTITUTE, SOUTH)
    assert list_exports(current_overview) == [
        ("copy", "released", SOUTH),
        *own_exports,
        ("use", "released", INSTITUTE),
    ]
    (refusal,) = current_overview["refused"]
    count = current_overview["refused_count"]
    assert (refusal["decision"], count) == (refused.refusal.id.hex(), 1)
    assert [cause["code"] for cause in refusal["causes"]] == ["forbidden_class"]

    # Columns with a class come first, also in a list that is cut.
    second = PartitionGroup(
        asset=f"{NORTH}/released", columns=("inst", "time"), items=(OutputPartition(2, previous=table.id),)
    )
    north.record_materialization(obtain_permit(coalition, north.intent(groups=(second,), run="run-2")))
    monkeypatch.setattr(overview, "LISTED_MAX", 1)
    monkeypatch.setattr(overview, "EXPORT_ROWS_MAX", 1)
    current_overview = build_overview(first, core, coalition, NORTH)
    assert [asset["classed"] for asset in current_overview["assets"]] == [{"inst": ["quasi_identifier"]}]
    assert (
        current_overview["assets_count"],
        len(current_overview["left"]),
        current_overview["left_count"],
    ) == (4, 1, 3)
    assert (len(current_overview["disclosures"]), current_overview["disclosures_count"]) == (3, 3)
    assert all(row["details"] for row in current_overview["disclosures"])


def list_disclosures(data: Any, how: str, *fields: str) -> list[tuple[Any, ...]]:
    return sorted(tuple(row[name] for name in fields) for row in data["disclosures"] if how in row["how"])


def test_forward_is_listed_once_its_lineage_arrives_and_only_for_our_data() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    builder = OverviewBuilder()
    institute = coalition[INSTITUTE]
    core = create_standalone_core(coalition, NORTH)
    table = materialize_released_asset(coalition, NORTH)
    copy_execution_records(coalition, NORTH, INSTITUTE)

    def write(name: str, *inputs: bytes) -> Any:
        intent = institute.intent(name, inputs=inputs, columns=("inst",))
        return institute.record_materialization(obtain_permit(coalition, intent))

    derived = write("plain/routes", write("plain/staging", table.id).id)
    unrelated = write("plain/own")
    copies = [
        sign_copy_record(institute.node, derived, SOUTH, START + 5),
        # A restored node can record a copy twice.
        sign_copy_record(institute.node, derived, SOUTH, START + 6),
        sign_copy_record(institute.node, derived, NORTH, START + 5),
        sign_copy_record(institute.node, derived, "*", START + 5, through_node=True),
        sign_copy_record(institute.node, unrelated, SOUTH, START + 5),
        sign_copy_record(coalition[SOUTH].node, derived, "*", START + 5),
    ]
    assert not core.admit_records(copies).rejected
    assert build_overview(builder, core, coalition)["disclosures"] == []
    core.admit_records([table, derived])
    fields = ("recipient", "asset", "basis", "via", "derived_from", "times")
    forward = (SOUTH, f"{INSTITUTE}/plain/routes", "stated", INSTITUTE)
    assert list_disclosures(build_overview(builder, core, coalition), "forward", *fields) == [
        (*forward, [], 1)
    ]
    data = build_overview(builder, core, coalition, INSTITUTE)
    assert list_disclosures(data, "forward", *fields) == [(*forward, [f"{NORTH}/released"], 1)]
    (onward,) = next(filter(None, collect_asset_uses(core, "released", Period())))["onward"]
    assert (onward["to"], onward["asset"], onward["basis"], onward["member"]) == forward


def test_partners_use_is_confirmed_and_counted_only_by_its_start() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    builder = OverviewBuilder()
    institute = coalition[INSTITUTE]
    core = create_standalone_core(coalition, NORTH)
    table = materialize_released_asset(coalition, NORTH)
    copy_execution_records(coalition, NORTH, INSTITUTE)
    permits = [
        obtain_permit(coalition, institute.intent(f"plain/{name}", inputs=(table.id,))) for name in "abc"
    ]
    data = build_overview(builder, core, coalition, NORTH, INSTITUTE)
    assert list_disclosures(data, "use", "is_confirmed", "times") == [(False, 3)]
    for count, permit in enumerate(permits[:2], 1):
        version = decode_body(institute.record_materialization(permit), MaterializationRecord)
        start = institute.record_set.get(version.start, Start)
        assert start is not None
        core.admit_records([institute.node.create_record("start", start.body, START, subject=(permit.id,))])
        assert list_disclosures(build_overview(builder, core, coalition), "use", "is_confirmed", "times") == [
            (True, count)
        ]


@pytest.mark.parametrize("is_fetch", [False, True])
def test_only_a_fetch_is_attributed_to_a_share(monkeypatch: pytest.MonkeyPatch, *, is_fetch: bool) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    builder = OverviewBuilder()
    core = create_standalone_core(coalition, NORTH)
    table = materialize_released_asset(coalition, NORTH)
    through_node = {DELIVERY_PARAMETER: THROUGH_NODE, PERMIT: "aa" * 32} if is_fetch else {}
    body = Observation(NO_SALT, RELEASED_TO, parameters={MEMBER: SOUTH, **through_node})
    copy = coalition[NORTH].node.create_record(
        "observation", body, START, subject=(table.id,), outcome="observed"
    )
    assert not core.admit_records([copy]).rejected
    monkeypatch.setattr(core, "stopped_shares", {f"{NORTH}/released": (INSTITUTE,)})
    granted = build_overview(builder, core, coalition, NORTH)["left"][0]["allowed"][0]["granted"]
    assert granted == (None if is_fetch else [])
