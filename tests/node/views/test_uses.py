"""Tests listing an asset's uses, partner copies, and downstream assets on nodes with different records."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
import trio

import virtual_time_nodes as nodes_of_tests
from asset_versions import materialize_version, request_permit
from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason, StartRequest
from comity.node.derived_state.audit_mode_outcomes import AuditModeOutcome
from comity.node.intents.execution import starts
from comity.node.intents.execution.copies import authorize_copy
from comity.node.store.rows import ObservationRow
from comity.node.views.uses import Period, collect_asset_uses, collect_derived_assets
from comity.protocol.bodies.execution import Content, OutputPartition, PartitionGroup
from comity.protocol.serialization.body_decoding import decode_body
from invalidated_versions import A, B, C, materialize_chain
from lineage_scenarios import obtain_permit
from memory_coalition import FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, create_standalone_core, run_virtual_nodes

EVER = Period()


@pytest.fixture
def autojump(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> trio.testing.MockClock:
    """With gossip, all nodes would soon hold all results."""
    monkeypatch.setattr(nodes_of_tests, "GOSSIP", False)
    return autojump_clock


def get_result(results: Iterator[Any]) -> Any:
    """The answer of a generator that yields None before it."""
    return next(filter(None, results))


def list_uses(node: VirtualTimeNode, name: str, period: Period = EVER) -> list[tuple[str, str, int, int]]:
    rows = get_result(collect_asset_uses(node.core, name, period))["uses"]
    return sorted((row["who"], row["asset"], row["steps"], row["without_result"]) for row in rows)


def get_automation_id(member: str) -> str:
    return f"spiffe://{member}/automation/main"


async def test_uses_reflect_results_stored_on_each_node(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        first, second, *_ = await materialize_chain(nodes, coalition)
        await materialize_version(institute, coalition, "plain/g", A)
        await materialize_version(north, coalition, "plain/d", A, run="3")
        await materialize_version(north, coalition, "plain/d", A, run="4")
        # This step could read its input, and then failed.
        failed = await request_permit(north, coalition, "plain/e", A, run="5")
        starts.record_start(north.core, StartRequest(failed.intent, "plain/e"))
        # These never ran: one was not begun, and one was refused.
        await request_permit(north, coalition, "plain/f", A, run="6")
        assert (await request_permit(north, coalition, "forbidden/x", A, run="7")).outcome == "refuse"
        own_uses = [
            (get_automation_id(NORTH), f"{NORTH}/plain/d", 2, 0),
            (get_automation_id(NORTH), f"{NORTH}/plain/e", 1, 1),
        ]
        # The clinic has voted for both steps of the institute. It holds the result that a later step has read.
        asset_g = f"{INSTITUTE}/plain/g"
        assert list_uses(north, "plain/a") == [
            *own_uses,
            (get_automation_id(INSTITUTE), B, 1, 0),
            (get_automation_id(INSTITUTE), asset_g, 1, 1),
        ]
        uses = get_result(collect_asset_uses(north.core, "plain/a", EVER))["uses"]
        assert {row["asset"]: (row["basis"], row["unconfirmed"]) for row in uses} == {
            f"{NORTH}/plain/d": ("observed", 0),
            f"{NORTH}/plain/e": ("observed", 0),
            B: ("stated", 0),
            asset_g: ("stated", 1),
        }
        assert list_uses(institute, A)[-1] == (get_automation_id(INSTITUTE), asset_g, 1, 0)
        assert list_uses(nodes[SOUTH], B) == [(get_automation_id(SOUTH), C, 1, 0)]
        (row, *_) = get_result(collect_asset_uses(institute.core, A, EVER))["uses"]
        assert (row["kind"], row["purpose"], row["member"]) == (
            "automation",
            "care",
            row["who"].split("/")[2],
        )
        # One version, by its id; nobody has used the first one.
        assert list_uses(north, first.hex()) == []
        assert list_uses(north, second.hex()[:12]) == list_uses(north, "plain/a")
        assert list_uses(north, "plain/a", Period(START + 3600)) == []
        assert list_uses(north, "plain/a", Period(0, START)) == []
        for name, hint in (
            ("plain/aa", "Did you mean"),
            ("plain/a@monday", "is not partitioned"),
            (failed.intent, "record show"),
        ):
            with pytest.raises(RequestRefusedError) as raised:
                list_uses(north, name)
            assert hint in raised.value.hint, name


@pytest.mark.slow
async def test_downstream_assets_are_traced_across_organizations(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        await materialize_chain(nodes, coalition)

        def list_derived_assets(node: VirtualTimeNode, name: str) -> list[tuple[str, int, list[str], int]]:
            rows = get_result(collect_derived_assets(node.core, name, EVER))["made"]
            return [(row["asset"], row["steps"], row["inputs"], row["versions"]) for row in rows]

        expected = [(B, 1, [A], 1), (C, 2, [B], 1)]
        assert list_derived_assets(nodes[SOUTH], A) == expected
        # The record of a result reaches those who read it, and those who vote on what is made from it.
        assert (
            list_derived_assets(nodes[INSTITUTE], A)
            == list_derived_assets(nodes[NORTH], "plain/a")
            == expected[:1]
        )


@pytest.mark.slow
async def test_every_copy_is_recorded_without_release_rules_in_policy(autojump: object) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH].core
        first = await materialize_version(nodes[NORTH], coalition, "plain/a")
        second = await materialize_version(nodes[NORTH], coalition, "plain/a", run="2")
        for version, member in ((first, SOUTH), (second, SOUTH), (second, "*")):
            for _ in range(2):
                assert authorize_copy(
                    north, version, ReleaseRequest(version.hex(), member, copying=True)
                ).record
        # A question alone is no copy.
        authorize_copy(north, first, ReleaseRequest(first.hex(), INSTITUTE))
        uses = get_result(collect_asset_uses(north, "plain/a", EVER))
        copies = [(entry["to"], entry["generation"], entry["actuation"]) for entry in uses["copies"]]
        assert sorted(copies) == [("*", 2, second.hex()), (SOUTH, 1, first.hex()), (SOUTH, 2, second.hex())]
        assert uses["unknown"] == [
            f"These partners can also use their copies outside of governed steps: {SOUTH}, every member."
        ]
        assert len(get_result(collect_asset_uses(north, first.hex(), EVER))["copies"]) == 1
        await materialize_version(nodes[NORTH], coalition, "plain/z")
        assert get_result(collect_derived_assets(north, "plain/z", EVER))["made"] == []


@pytest.mark.slow
async def test_response_lists_gaps_in_recorded_usage(
    autojump: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Records are read in portions.
    monkeypatch.setattr("comity.node.views.uses.BATCH_SIZE", 2)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        await materialize_version(north, coalition, "plain/a")
        await materialize_version(north, coalition, "plain/b", "plain/a")
        assert get_result(collect_asset_uses(north.core, "plain/a", EVER))["unknown"] == []
        monkeypatch.setattr(north.core, "read_audit_mode", lambda: AuditModePatterns((f"{NORTH}/plain/**",)))
        (audit_mode_note,) = get_result(collect_asset_uses(north.core, "plain/a", EVER))["unknown"]
        assert audit_mode_note == "plain/a is in audit mode, so there is no record of who read it."
        for asset, source in (("plain/x", "plain/raw"), ("plain/y", "plain/a")):
            seen = AuditModeOutcome("execute", CodedReason(""), inputs=[f"{NORTH}/{source}"])
            row = ObservationRow(f"{NORTH}/{asset}", seen.reason_key, msgspec.json.encode(seen), START)
            north.core.store.save_observation(row)
        (audit_mode_note,) = get_result(collect_asset_uses(north.core, "plain/a", EVER))["unknown"]
        assert audit_mode_note.startswith("Steps in audit mode read plain/a and wrote plain/y.")
        # No version of this asset was ever made under a decision.
        assert list_uses(north, "plain/raw") == []
        (audit_mode_note,) = get_result(collect_asset_uses(north.core, "plain/a", Period(START + 1)))[
            "unknown"
        ]
        assert audit_mode_note == "plain/a is in audit mode, so there is no record of who read it."
        monkeypatch.setattr(north.core, "read_audit_mode", lambda: AuditModePatterns((f"{NORTH}/other/**",)))
        (other_note,) = get_result(collect_asset_uses(north.core, "plain/b", EVER))["unknown"]
        assert "Steps are not recorded if they write only assets that are in audit mode" in other_note
        assert len(list_uses(north, "plain/a")) == 1


def test_renewed_credentials_are_merged_and_unhashed_versions_are_counted() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    north = coalition[NORTH]
    core = create_standalone_core(coalition, NORTH)
    empty_content = Content(digest=bytes(32), size=0, media_type="", bound_by="nothing")
    materialization = north.record_materialization(
        obtain_permit(coalition, north.intent("plain/a")), content=empty_content
    )
    _, first = north.credentials["automation/main"]
    body = msgspec.structs.replace(decode_body(first), not_after=START + YEAR)
    renewed_credential = north.owner.create_record("credential", body, START - 400, name="renewed")
    coalition.distribute_records(renewed_credential)
    for number, credential in enumerate((first, renewed_credential), 1):
        item = OutputPartition(generation=number)
        group = PartitionGroup(
            asset=f"{NORTH}/plain/b", items=(item,), inputs=(materialization.id,), reversible=True
        )
        intent = north.intent(groups=(group,), run=f"run-{number}", credential=credential.id)
        north.record_materialization(obtain_permit(coalition, intent))
    core.admit_records([record.record for record in north.record_set.state.list_by_kind("credential")])
    core.admit_records([record.record for record in north.record_set._execution.values()], own=True)
    uses = get_result(collect_asset_uses(core, "plain/a", EVER))
    (use,) = uses["uses"]
    unbound, _ = [*uses["unknown"], ""]
    assert (use["who"], use["kind"], use["steps"]) == (
        f"spiffe://{NORTH}/automation/main",
        "automation",
        2,
    )
    assert unbound.startswith("The records of 1 of 1 versions have no content hash.")
