"""Tests invalidation between running nodes: the writer rolls the version back, and its descendants are tainted."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest
import trio

from asset_versions import materialize_version, request_permit
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.invalidation import update_taint_records as aftermath_mark
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CheckRequest, CodedReason, ReadRequest, StartRequest
from comity.node.core import versions_to_recheck
from comity.node.core.outgoing import ScheduledWakeup
from comity.node.intents.execution import reads, starts, verifications
from comity.node.intents.execution.sidecars import build_sidecar
from comity.node.views import lineage as lineage_views
from comity.node.views.version_reports import list_version_reports
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.identifiers import sha256
from invalidated_versions import (
    A,
    B,
    C,
    get_head_id,
    get_version_state,
    has_received_invalidation,
    list_adverse_record_ids,
    list_taint_marks,
    materialize_chain,
    publish_verification,
)
from memory_coalition import (
    BOARD,
    ENGINES,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
)
from virtual_time_nodes import VirtualTimeNode, advance_time_until, create_standalone_core, run_virtual_nodes

pytestmark = [pytest.mark.slow_file, pytest.mark.usefixtures("gossip")]

WARY = RULES + (
    '@id("wary") @mode("defer") @reason("input_marked_unseen") @needs("approval(class=data-protection-officer)")\n'
    'forbid(principal, action == Action::"materialize", resource is Asset)\n'
    'when { context.input_marked } unless { context.approvals.contains("data-protection-officer") };\n'
)


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
async def nodes(coalition):
    async with run_virtual_nodes(coalition) as nodes:
        yield nodes


@pytest.fixture
def north(nodes):
    return nodes[NORTH]


async def test_invalidated_version_is_rolled_back_and_descendants_are_tainted(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(WARY))
    async with run_virtual_nodes(coalition) as nodes:
        north, institute, south, board = (nodes[name] for name in (NORTH, INSTITUTE, SOUTH, BOARD))
        first, second, b, c = await materialize_chain(nodes, coalition)
        assert (get_head_id(north, A), get_head_id(institute, A)) == (second, second)
        verification = await publish_verification(north, second)
        assert verification.counts
        await advance_time_until(lambda: get_head_id(north, A) == first)
        assert get_version_state(north, second) == "rolled_back"
        # Who holds no more than the newest version of a partner's knows of none that stands, until it asks its writer.
        await advance_time_until(lambda: get_version_state(institute, second) == "rolled_back")
        await institute.service.fetch_head(A, "")
        assert get_head_id(institute, A) == first
        # Both descendants are marked, the second one by the mark of the first.
        await advance_time_until(lambda: list_taint_marks(institute, b) and list_taint_marks(south, c))
        assert list_taint_marks(south, c)[0]["kind"] == "observation"
        assert get_version_state(south, c) == "promoted"
        await advance_time_until(lambda: len({list_adverse_record_ids(node) for node in nodes.values()}) == 1)
        # What was made stands, and a rule that minds is heard by voters who never read the failed version.
        response = await request_permit(board, coalition, "plain/d", C)
        assert response.outcome == "defer"
        assert "input_marked_unseen" in {cause.code for cause in response.causes}


async def test_generation_numbers_keep_increasing_after_rollback(autojump_clock, coalition, nodes, north):
    first = await materialize_version(north, coalition, "plain/a")
    second = await materialize_version(north, coalition, "plain/a", run="2")
    await publish_verification(north, second)
    await advance_time_until(lambda: get_head_id(north, A) == first)
    third = await materialize_version(north, coalition, "plain/a", run="3")
    record: Any = north.core.record_set.get(third)
    assert (record.body.generation, record.body.previous) == (3, first)
    assert get_head_id(north, A) == third
    # And once more: behind the third lies the first, for the second was taken back.
    await publish_verification(north, third)
    await advance_time_until(lambda: get_head_id(north, A) == first)
    fourth: Any = north.core.record_set.get(await materialize_version(north, coalition, "plain/a", run="4"))
    assert (fourth.body.generation, fourth.body.previous) == (4, first)
    assert all(not node.core.record_set.state.list_by_kind("misbehaviour") for node in nodes.values())


@pytest.mark.quick
async def test_read_of_invalidated_version_is_refused_with_version_to_restore(
    autojump_clock, coalition, north
):
    first = await materialize_version(north, coalition, "plain/a")
    before = await request_permit(north, coalition, "plain/b", A)
    second = await materialize_version(north, coalition, "plain/a", run="2")
    content_by_version = {first: b"plain/a 1", second: b"plain/a 2"}

    def read_version(version: bytes, intent: str = "") -> Any:
        content = content_by_version[version]
        sidecar = build_sidecar(north.core, version)
        return reads.verify_read(
            north.core, ReadRequest(intent, A, sha256(content).hex(), len(content), sidecar=sidecar)
        )

    assert read_version(second).admitted
    # A writer that was late may have put the first one in the place of the second.
    older_read = read_version(first)
    assert (older_read.admitted, older_read.put_back) == (False, sha256(content_by_version[second]).hex())
    # What was decided on the first one reads nothing else, and has nothing put back over the second.
    newer = read_version(second, before.intent)
    assert (newer.admitted, newer.actuation, newer.put_back) == (False, first.hex(), "")
    await publish_verification(north, second)
    await advance_time_until(lambda: get_head_id(north, A) == first)
    refused = read_version(second)
    assert (refused.admitted, refused.put_back) == (False, sha256(content_by_version[first]).hex())
    assert "clinic-north.example/plain/a was rolled back from generation 2" in refused.causes[0].message
    assert read_version(first).admitted
    response = await request_permit(north, coalition, "plain/a", run="3")
    started = await north.service.call(
        lambda: starts.record_start(north.core, StartRequest(response.intent, A))
    )
    assert started.put_back == sha256(content_by_version[first]).hex()


@pytest.mark.parametrize("why", ["first", "irreversible", "both_failed"])
async def test_version_is_quarantined_when_rollback_is_impossible(
    autojump_clock, why, coalition, nodes, north
):
    last = before = await materialize_version(north, coalition, "plain/a", reversible=why != "irreversible")
    if why != "first":
        last = await materialize_version(
            north, coalition, "plain/a", run="2", reversible=why != "irreversible"
        )
    if why == "both_failed":
        await publish_verification(north, before)
        await advance_time_until(lambda: get_version_state(north, before) == "quarantined")
        assert get_head_id(north, A) == last, "the newest version stands, whatever became of those before"
    await publish_verification(north, last)
    await advance_time_until(lambda: all(has_received_invalidation(node, last) for node in nodes.values()))
    assert (get_head_id(north, A), get_version_state(north, last)) == (last, "quarantined")
    # Nobody may use it, and its writer makes it anew.
    response = await request_permit(nodes[INSTITUTE], coalition, "plain/b", A)
    assert response.outcome == "refuse"
    assert {"actuation_quarantined", "verification_failed"} <= {cause.code for cause in response.causes}
    new_version: Any = north.core.record_set.get(
        await materialize_version(north, coalition, "plain/a", run="9")
    )
    assert new_version.body.previous == last


async def test_input_owner_can_trigger_rollback_of_derived_version(autojump_clock, coalition, nodes):
    """North owns a part of what the institute makes from its data, verifies it by itself, and is heard."""
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await materialize_version(north, coalition, "plain/a")
    b = await materialize_version(institute, coalition, "plain/b", A)
    second_version = await materialize_version(institute, coalition, "plain/b", A, run="2")
    await north.service.fetch_head(B, "")
    assert (await publish_verification(north, second_version)).counts
    await advance_time_until(lambda: get_head_id(institute, B) == b)
    assert get_version_state(institute, second_version) == "rolled_back"


async def test_invalidation_by_non_owner_has_no_effect(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    south = nodes[SOUTH]
    first = await materialize_version(north, coalition, "plain/a")
    second = await materialize_version(north, coalition, "plain/a", run="2")
    b = await materialize_version(nodes[INSTITUTE], coalition, "plain/b", A)
    await south.service.fetch_head(A, "")
    verification = await publish_verification(south, second)
    assert not verification.counts
    await advance_time_until(lambda: bytes.fromhex(verification.verification) in north.core.record_set.state)
    assert get_head_id(north, A) == second != first
    assert list_taint_marks(nodes[INSTITUTE], b) == []
    rows = list_version_reports(north.core, second)["said"]
    assert [(row["member"], row["outcome"], row["counts"]) for row in rows] == [(SOUTH, "failed", False)]


async def test_passing_recheck_removes_taint_from_descendants(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(WARY))
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        a = await materialize_version(north, coalition, "plain/a")
        b = await materialize_version(institute, coalition, "plain/b", A)

        async def record_check(*, passed: bool) -> None:
            request = CheckRequest("plain/a", a.hex(), "rows_there", passed)
            await north.service.call(lambda: verifications.record_check_result(north.core, request))

        await record_check(passed=False)
        await advance_time_until(lambda: list_taint_marks(institute, b))
        assert get_version_state(north, a) == "promoted", (
            "a check bars a version; a verification takes it back"
        )
        refused = await request_permit(nodes[BOARD], coalition, "plain/d", A)
        assert "observation_failed" in {cause.code for cause in refused.causes}
        await record_check(passed=True)
        await advance_time_until(
            lambda: (
                not list_taint_marks(institute, b)
                and len({list_adverse_record_ids(node) for node in nodes.values()}) == 1
            )
        )
        second_response = await request_permit(nodes[BOARD], coalition, "plain/d", B, run="2")
        assert second_response.outcome == "execute"


async def test_only_checks_can_read_version_that_failed_a_check(autojump_clock, coalition, north):
    a = await materialize_version(north, coalition, "plain/a")
    content = b"plain/a 1"
    request = ReadRequest("", A, sha256(content).hex(), len(content))

    def is_admitted(*, to_check: bool, intent: str = "") -> bool:
        read_request = dataclasses.replace(request, to_check=to_check, intent=intent)
        return bool(reads.verify_read(north.core, read_request).admitted)

    failed = CheckRequest("plain/a", a.hex(), "rows_there", passed=False)
    await north.service.call(lambda: verifications.record_check_result(north.core, failed))
    assert (is_admitted(to_check=False), is_admitted(to_check=True)) == (False, True)
    uses = await request_permit(north, coalition, "plain/b", A)
    assert not is_admitted(to_check=True, intent=uses.intent)
    await publish_verification(north, a)
    assert not is_admitted(to_check=True), "what was verified and failed is read by nobody"


async def test_failed_check_with_warn_severity_does_not_block_steps(autojump_clock, coalition, nodes, north):
    a = await materialize_version(north, coalition, "plain/a")
    request = CheckRequest("plain/a", a.hex(), "rows_there", passed=False, severity="warn")
    await north.service.call(lambda: verifications.record_check_result(north.core, request))
    assert (await request_permit(nodes[INSTITUTE], coalition, "plain/b", A)).outcome == "execute"


async def test_version_invalidated_while_writer_was_down_is_rolled_back_on_restart(
    autojump_clock, coalition, nodes
):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await materialize_version(north, coalition, "plain/a")
    b = await materialize_version(institute, coalition, "plain/b", A)
    second_version = await materialize_version(institute, coalition, "plain/b", A, run="2")
    await north.service.fetch_head(B, "")
    await institute.stop()
    verification = await publish_verification(north, second_version)
    restarted_node = institute.create_restarted_node()
    restarted_node.core.admit_records(
        [north.core.record_set.get(bytes.fromhex(verification.verification)).record]
    )
    # Ended between the record and what follows of it: who comes next looks at all that was said before.
    third = restarted_node.create_restarted_node()
    third.core.drain_outbox()
    assert get_head_id(third, B) == b
    before = len(third.core.record_set.state.list_by_kind("actuation"))
    fourth = third.create_restarted_node()
    fourth.core.drain_outbox()
    assert len(fourth.core.record_set.state.list_by_kind("actuation")) == before, "it is said once"


async def test_version_fetched_after_its_input_was_invalidated_is_tainted(autojump_clock, coalition, nodes):
    """A permit was there before the input was found wrong, and its actuation is carried in late."""
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await materialize_version(north, coalition, "plain/a")
    a = await materialize_version(north, coalition, "plain/a", run="2")
    b = await materialize_version(institute, coalition, "plain/b", A)
    records = lineage_views.build_record_bundle(institute.core, b)
    assert records
    await publish_verification(north, a)
    await advance_time_until(lambda: get_version_state(institute, a) == "rolled_back")
    # North owns a part of b and had never seen it.
    north_marks = north.core.record_set.state.list_by_kind("observation")
    await north.service.fetch_head(B, "")
    await advance_time_until(lambda: list_taint_marks(north, b))
    assert len(north.core.record_set.state.list_by_kind("observation")) >= len(north_marks)


async def test_many_descendants_are_tainted_in_batches(
    autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions_to_recheck, "RECHECK_BATCH_MAX", 2)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        a = await materialize_version(north, coalition, "plain/a")
        descendants = [
            await materialize_version(north, coalition, f"plain/b{n}", "plain/a", run=f"b{n}")
            for n in range(7)
        ]
        await publish_verification(north, a)
        await advance_time_until(lambda: all(list_taint_marks(north, version) for version in descendants))


@pytest.mark.quick
async def test_only_committed_versions_can_be_verified(autojump_clock, coalition, north):
    a = await materialize_version(north, coalition, "plain/a")
    verification = await publish_verification(north, a)
    await advance_time_until(lambda: get_version_state(north, a) == "quarantined")
    for version, code in (
        (bytes.fromhex(verification.verification), "not_found"),
        (sha256(b"none"), "not_found"),
    ):
        with pytest.raises(RequestRefusedError) as caught:
            await publish_verification(north, version)
        assert caught.value.code == code
    stored_version: Any = next(r for r in north.core.record_set.state.list_by_kind("actuation"))
    with pytest.raises(RequestRefusedError) as caught:
        await publish_verification(north, stored_version.id)
    assert caught.value.code == "not_promoted"


def list_marking_members(node: VirtualTimeNode, version: bytes) -> list[str]:
    """Who has marked a version, as one node holds it."""
    observations = node.core.record_set.state.list_by_kind("observation")
    return sorted(
        r.member for r in observations if version in r.header.subject and r.body.claim == "ancestor_failed"
    )


async def advance_time(seconds: float) -> None:
    with trio.move_on_after(seconds):
        await trio.sleep_forever()


async def test_rollback_skips_quarantined_version(autojump_clock, coalition, north):
    """Of three the second was found wrong while the third stood; when that is, too, the first one stands."""
    first, second, third = [
        await materialize_version(north, coalition, "plain/a", run=run) for run in ("1", "2", "3")
    ]
    await publish_verification(north, second)
    await advance_time_until(lambda: has_received_invalidation(north, second))
    assert (get_version_state(north, second), get_head_id(north, A)) == ("quarantined", third)
    await publish_verification(north, third)
    await advance_time_until(lambda: has_received_invalidation(north, third))
    assert (get_version_state(north, third), get_head_id(north, A)) == ("rolled_back", first)


async def test_rollback_does_not_restore_version_with_failed_check(autojump_clock, coalition, north):
    first = await materialize_version(north, coalition, "plain/a")
    second = await materialize_version(north, coalition, "plain/a", run="2")
    request = CheckRequest("plain/a", first.hex(), "rows_there", passed=False)
    await north.service.call(lambda: verifications.record_check_result(north.core, request))
    await publish_verification(north, second)
    await advance_time_until(lambda: has_received_invalidation(north, second))
    assert (get_version_state(north, second), get_head_id(north, A)) == ("quarantined", second)


async def test_rollback_record_from_non_writer_is_ignored(autojump_clock, coalition, nodes):
    """An owner bars it; which version is the newest is its writer's to say."""
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await materialize_version(north, coalition, "plain/a")
    await materialize_version(institute, coalition, "plain/b", A)
    second_version = await materialize_version(institute, coalition, "plain/b", A, run="2")
    await north.service.fetch_head(B, "")
    await institute.stop()
    version: Any = north.core.record_set.get(second_version)
    body = msgspec.structs.replace(version.body, salt=NO_SALT)
    forged_version = coalition[NORTH].node.create_record(
        "actuation",
        body,
        START,
        subject=(second_version,),
        outcome="rolled_back",
        governance=version.header.governance,
    )
    assert [r.id for r in north.core.admit_records([forged_version]).admitted] == [forged_version.id]
    assert get_head_id(north, B) == second_version
    assert get_version_state(north, second_version) == "promoted"


async def test_only_owners_taint_descendant_when_its_writer_is_down(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    board = nodes[BOARD]
    await materialize_version(north, coalition, "plain/a")
    a = await materialize_version(north, coalition, "plain/a", run="2")
    b = await materialize_version(institute, coalition, "plain/b", A)
    for node in (north, board):
        await node.service.fetch_head(B, "")
        await node.service.fetch_head(A, "")
    await institute.stop()
    await publish_verification(north, a)
    await advance_time_until(lambda: has_received_invalidation(board, a) and list_marking_members(board, b))
    assert list_marking_members(board, b) == list_marking_members(north, b) == [NORTH]
    # Another word against the same version, at another time, says nothing new of what was made from it.
    await advance_time(3)
    second_request = VerificationRequest(a.hex(), "failed", checks=[CodedReason("columns_wrong")])
    await north.service.call(lambda: verifications.record_verification(north.core, second_request))
    await advance_time_until(lambda: len(list_version_reports(north.core, a)["said"]) == 3)
    await advance_time(3)
    assert list_marking_members(north, b) == [NORTH]


async def test_owner_taints_descendant_that_it_receives_late(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await materialize_version(north, coalition, "plain/a")
    a = await materialize_version(north, coalition, "plain/a", run="2")
    b = await materialize_version(institute, coalition, "plain/b", A)
    verification_records = collect_verification_records(institute.core.record_set, b)
    await institute.stop()
    await publish_verification(north, a)
    await advance_time_until(lambda: has_received_invalidation(north, a))
    # All that follows of what was said so far is said.
    await advance_time(3)
    assert not north.core.versions_to_recheck
    assert list_marking_members(north, b) == []
    await north.service.call(lambda: north.core.admit_records(verification_records))
    await advance_time_until(lambda: list_marking_members(north, b) == [NORTH])


async def test_taint_is_not_revoked_while_input_record_is_missing(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    a = await materialize_version(north, coalition, "plain/a")
    b = await materialize_version(institute, coalition, "plain/b", A)
    record_set = institute.core.record_set
    version: Any = record_set.get(b)
    author = coalition[INSTITUTE].node
    body = Observation(salt=NO_SALT, claim="ancestor_failed", parameters={"input": a.hex()[:16]})
    mark = author.create_record("observation", body, START, subject=(b,), outcome="disputed")
    known = [r.record for i in tuple(record_set._execution) if (r := record_set.get(i)) is not None]
    for missing_ids in (frozenset({a}), frozenset[bytes]()):
        partial_record_set = RecordSet(ENGINES)
        partial_record_set.adopt_epoch(coalition.genesis)
        partial_record_set.admit([*coalition.common, mark, *(r for r in known if r.id not in missing_ids)])
        records = aftermath_mark(partial_record_set, author, version, START + 1)
        assert [r.header.kind for r in records] == ([] if missing_ids else ["revocation"])


@pytest.mark.quick
def test_pending_rechecks_schedule_wakeup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions_to_recheck, "RECHECK_BATCH_MAX", 1)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    south = coalition[SOUTH]
    core = create_standalone_core(coalition, NORTH)
    core.admit_records([south.observe(sha256(bytes([n])), "failed") for n in range(3)])
    has_wakeups = [any(isinstance(item, ScheduledWakeup) for item in core.drain_outbox()) for _ in range(4)]
    assert has_wakeups == [True, True, False, False]
