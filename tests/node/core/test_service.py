"""Tests the service, core, and step execution of nodes that vote together, on an in-memory network in virtual time."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
import trio

from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import OutputSpec, ReadRequest, ReadResponse, StartRequest, StepResponse
from comity.node.core.service import PULL_EVERY_S
from comity.node.derived_state import published_assets
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import drafts
from comity.node.intents.execution import reads, sidecars, starts
from comity.protocol.exchange.frames import (
    OfferFrame,
    ProblemFrame,
    VoteRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, COLUMNS, INSTITUTE, NEEDED, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
async def nodes(coalition):
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield nodes


@pytest.fixture
def north(nodes):
    return nodes[NORTH]


@pytest.mark.slow
async def test_all_members_vote_on_step(autojump_clock, coalition, nodes):
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    assert response.outcome == "execute"
    assert response.votes.keys() == set(nodes)
    refused = await submit_and_wait(nodes[NORTH], coalition, build_step_request("forbidden/a"))
    assert refused.outcome == "refuse"
    assert [cause.code for cause in refused.causes] == ["forbidden_class"]


@pytest.mark.slow
async def test_ungoverned_step_creates_no_intent(autojump_clock, coalition, nodes):
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("scratch"))
    assert response == StepResponse(intent="", outcome="ungoverned", governed_inputs=[])
    assert nodes[NORTH].core.requester.list_tracked_intents() == ()


async def test_invalid_partition_key_is_refused_with_clear_message(autojump_clock, coalition, nodes):
    """A dynamic partition is any text that somebody has typed."""
    for partition in ("a\nb", "x" * 256):
        request = replace(build_step_request("plain/a"), outputs=[OutputSpec("plain/a", partition=partition)])
        with pytest.raises(
            RequestRefusedError, match=r"^Invalid partition '.*' for .*/plain/a\. .* at most 255 characters"
        ):
            await submit_and_wait(nodes[NORTH], coalition, request)


async def test_restricted_response_lists_permitted_columns_and_obligations(autojump_clock, coalition, north):
    patients = await submit_and_wait(north, coalition, build_step_request("patients"))
    await record_first_output(north, patients, b"patients")
    request = build_step_request("released", "patients", purpose="survival_study")
    response = await submit_and_wait(north, coalition, request)
    assert response.outcome == "restrict"
    (output,) = response.outputs
    assert set(output.columns) == set(NEEDED)
    assert not output.all_columns
    assert [obligation.code for obligation in output.obligations] == ["min_group_rows"]
    with pytest.raises(RequestRefusedError, match="The permit does not allow the column"):
        await record_first_output(north, response, b"released", COLUMNS)


async def test_partner_can_read_version_and_detects_changed_content(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    sidecar = await record_first_output(
        north, await submit_and_wait(north, coalition, build_step_request("plain/a")), b"the bytes"
    )
    response = await submit_and_wait(institute, coalition, build_step_request("plain/b", f"{NORTH}/plain/a"))
    assert response.outcome == "execute"
    asset = f"{NORTH}/plain/a"

    def read(content: bytes, side: str = sidecar) -> ReadResponse:
        return reads.verify_read(
            institute.core,
            ReadRequest(response.intent, asset, sha256(content).hex(), len(content), sidecar=side),
        )

    assert (await institute.service.call(lambda: read(b"the bytes"))).admitted
    changed = await institute.service.call(lambda: read(b"the bytez"))
    assert not changed.admitted
    assert [cause.code for cause in changed.causes] == ["content_changed"]
    digest = sha256(b"the bytes").hex()
    swapped_request = ReadRequest("", f"{NORTH}/plain/by-day", digest, 9, partition="2", sidecar=sidecar)
    other = await institute.service.call(lambda: reads.verify_read(institute.core, swapped_request))
    assert [cause.code for cause in other.causes] == ["lineage_of_another"]
    assert other.causes[0].message == (
        f"this data belongs to {asset}, not partition 2 of {NORTH}/plain/by-day"
    )
    unreadable_response = await institute.service.call(lambda: read(b"the bytes", "!!"))
    assert [cause.code for cause in unreadable_response.causes] == ["sidecar_unreadable"]


@pytest.mark.slow
async def test_sidecar_provides_lineage_while_writer_is_down(autojump_clock, coalition, nodes):
    """The writer's node is gone; what lies beside the bytes suffices to ask and to read."""
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    sidecar = await record_first_output(
        north, await submit_and_wait(north, coalition, build_step_request("plain/a")), b"the bytes"
    )
    await north.stop()
    await advance_time_until(lambda: NORTH not in institute.service.get_connected_members())
    assert drafts.find_missing_inputs(institute.core, [(f"{NORTH}/plain/a", "")])
    import_result = await institute.service.call(lambda: sidecars.import_sidecar(institute.core, sidecar))
    assert import_result is not None
    response = await submit_and_wait(institute, coalition, build_step_request("plain/b", f"{NORTH}/plain/a"))
    assert response.outcome == "defer"
    assert [(n.code, n.parameters["member"]) for n in response.needs] == [("consent", NORTH)]


async def test_late_node_converges_from_any_honest_peer(autojump_clock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition, initialized_members=[SOUTH]) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        await advance_time_until(
            lambda: all(node.core.record_set.get_governance() is not None for node in nodes.values())
        )
        record_ids_by_member = {
            name: {r.id for r in node.core.record_set.state} for name, node in nodes.items()
        }
        assert len({frozenset(ids) for ids in record_ids_by_member.values()}) == 1
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("plain/a"))
        assert response.outcome == "execute"


async def test_step_is_permitted_with_one_member_down(autojump_clock, coalition, nodes):
    await nodes[BOARD].stop()
    await advance_time_until(lambda: BOARD not in nodes[NORTH].service.get_connected_members())
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    assert response.outcome == "execute"
    assert response.votes[BOARD] == "silent"


async def test_unresponsive_member_does_not_delay_others(autojump_clock, coalition, nodes):
    silent_node, reader, other, writer = (nodes[name] for name in sorted(nodes))

    async def never_respond(_peer: str, _payload: bytes) -> bytes:
        await trio.sleep_forever()
        return b""

    silent_node.transport._handler = never_respond
    start_time = trio.current_time()
    offered = coalition[writer.name].credentials["automation/main"][1].id
    await writer.service.call(lambda: writer.core.publish([coalition[writer.name].revoke(offered)]))
    await advance_time_until(
        lambda: all(node.core.record_set.list_adverse_records([offered]) for node in (reader, other))
    )
    assert trio.current_time() - start_time < 1
    # The writer does not offer this one, so the others have to pull it.
    credential_id = coalition[other.name].credentials["automation/main"][1].id
    writer.core.admit_records([coalition[other.name].revoke(credential_id)])
    await advance_time_until(lambda: reader.core.record_set.list_adverse_records([credential_id]))
    assert trio.current_time() - start_time < 2 * PULL_EVERY_S
    # This one travels only on request.
    intent = coalition[writer.name].intent("plain/a")
    writer.core.admit_records([intent])
    assert (
        await reader.service.fetch_missing_records(
            lambda: () if reader.store.find_existing_ids([intent.id]) else (intent.id,), 5
        )
        == ()
    )


@pytest.mark.slow
async def test_approval_reaches_requester_and_unblocks_intent(autojump_clock, coalition, nodes):
    south = nodes[SOUTH]
    institute = nodes[INSTITUTE]
    coalition[SOUTH].credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    south.core.publish([coalition[SOUTH].credentials["operator/dpo"][1]])
    response = await submit_and_wait(institute, coalition, build_step_request("pooled"))
    assert response.outcome == "defer"
    assert [need.code for need in response.needs] == ["approval"]
    intent_id = bytes.fromhex(response.intent)
    seen = south.core.record_set.get(intent_id)
    assert seen is not None, "a voter holds the intent that it judged"
    approval = coalition[SOUTH].approve("operator/dpo", seen.record)
    await south.service.call(lambda: south.core.publish([approval], [INSTITUTE]))
    await advance_time_until(
        lambda: decisions.resolve_step_decision(institute.core, intent_id).outcome == "execute"
    )
    assert decisions.resolve_step_decision(institute.core, intent_id).intent == response.intent


@pytest.mark.slow
async def test_revocation_blocks_start_under_unused_permit(autojump_clock, coalition, nodes, north):
    response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
    credential = coalition[NORTH].credentials["automation/main"][1]
    await north.service.call(lambda: north.core.publish([coalition[NORTH].revoke(credential.id)]))
    with pytest.raises(RequestRefusedError) as caught:
        await record_first_output(north, response, b"x")
    assert caught.value.code == "adverse_held"
    await advance_time_until(
        lambda: all(n.core.record_set.list_adverse_records([credential.id]) for n in nodes.values())
    )
    refused = await submit_and_wait(north, coalition, build_step_request("plain/b"))
    assert refused.outcome == "refuse"


async def test_permit_is_single_use_and_expires(autojump_clock, coalition, north):
    response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
    await record_first_output(north, response, b"x")
    with pytest.raises(RequestRefusedError) as caught:
        await record_first_output(north, response, b"y")
    assert caught.value.code == "permit_used"
    late_response = await submit_and_wait(north, coalition, build_step_request("plain/b"))
    autojump_clock.jump(late_response.expires - north.core.clock.now())
    with pytest.raises(RequestRefusedError) as caught:
        await record_first_output(north, late_response, b"z")
    assert caught.value.code == "permit_expired"
    second_response = await submit_and_wait(north, coalition, build_step_request("plain/b"))
    assert second_response.intent == late_response.intent
    await advance_time_until(
        lambda: (
            decisions.resolve_step_decision(north.core, bytes.fromhex(late_response.intent)).expires
            > late_response.expires
        )
    )
    await record_first_output(
        north, decisions.resolve_step_decision(north.core, bytes.fromhex(late_response.intent)), b"z"
    )


async def test_late_run_renews_permits_of_all_its_unstarted_steps(autojump_clock, coalition, north):
    first_step, second_step, started_step = [
        await submit_and_wait(north, coalition, build_step_request(f"plain/{name}"))
        for name in ("a", "b", "c")
    ]
    other = await submit_and_wait(north, coalition, build_step_request("plain/d", run="run-2"))
    await north.service.call(
        lambda: starts.record_start(
            north.core, StartRequest(started_step.intent, started_step.outputs[0].asset, run="run-1")
        )
    )
    autojump_clock.jump(first_step.expires - north.core.clock.now())

    def get_expiry(response: StepResponse) -> int:
        return decisions.resolve_step_decision(north.core, bytes.fromhex(response.intent)).expires

    await submit_and_wait(north, coalition, build_step_request("plain/a"))
    await advance_time_until(
        lambda: min(get_expiry(first_step), get_expiry(second_step)) > first_step.expires
    )
    # What was begun, and what another run has, is asked for when it is wanted.
    assert (get_expiry(started_step), get_expiry(other)) == (started_step.expires, other.expires)


@pytest.mark.slow
async def test_each_write_increments_head_generation(autojump_clock, coalition, north):
    for generation in (1, 2, 3):
        response = await submit_and_wait(
            north, coalition, build_step_request("plain/a", run=f"run-{generation}")
        )
        await record_first_output(north, response, str(generation).encode())
        (head,) = north.store.list_heads(f"{NORTH}/plain/a")
        assert head.generation == generation


@pytest.mark.slow
async def test_reexecution_resumes_waiting_intent(autojump_clock, coalition, nodes):
    institute = nodes[INSTITUTE]
    first = await submit_and_wait(institute, coalition, build_step_request("pooled", run="run-1"))
    second_response = await submit_and_wait(institute, coalition, build_step_request("pooled", run="run-2"))
    assert first.intent == second_response.intent
    other = await submit_and_wait(
        institute, coalition, build_step_request("pooled", run="run-3", code=sha256(b"other").hex())
    )
    assert other.intent != first.intent


async def test_malformed_peer_requests_get_problem_frame(autojump_clock, north):
    for payload in (
        b"",
        b"\xc1" * 100,
        b"\x91" * 5000,
        encode_frame(VoteRequestFrame(ask=b"no record")),
        encode_frame(OfferFrame(records=(b"no record",))),
    ):
        response = decode_response(await north.service.handle_request("a stranger", payload))
        assert isinstance(response, ProblemFrame)
        assert response.code == "frame_wrong"


async def test_restarted_node_keeps_waiting_permitted_and_refused_intents(autojump_clock, coalition, nodes):
    institute = nodes[INSTITUTE]
    waiting = await submit_and_wait(institute, coalition, build_step_request("pooled"))
    permitted = await submit_and_wait(institute, coalition, build_step_request("plain/a", run="run-2"))
    refused = await submit_and_wait(institute, coalition, build_step_request("forbidden/a", run="run-3"))
    await institute.stop()
    restarted_node = institute.create_restarted_node()
    assert restarted_node.core.resume_intents() == 1
    ids = [bytes.fromhex(response.intent) for response in (waiting, permitted, refused)]
    assert [decisions.resolve_step_decision(restarted_node.core, i).outcome for i in ids] == [
        "held",
        "execute",
        "refuse",
    ]
    assert decisions.resolve_step_decision(restarted_node.core, ids[1]).permit == permitted.permit
    await record_first_output(
        restarted_node, decisions.resolve_step_decision(restarted_node.core, ids[1]), b"x"
    )


async def test_junk_materializations_do_not_hide_other_members_assets(
    autojump_clock, monkeypatch, coalition, nodes
):
    """Actuations that no permit carries are heads of nothing, whatever time they claim; each has its own bound."""
    north = nodes[NORTH]
    institute = nodes[INSTITUTE]
    await record_first_output(
        north, await submit_and_wait(north, coalition, build_step_request("plain/a")), b"x"
    )
    (head,) = north.store.list_heads(f"{NORTH}/plain/a")
    await institute.service.fetch_head(f"{NORTH}/plain/a", "")
    actuation = north.core.record_set.get(head.actuation)
    assert actuation is not None
    monkeypatch.setattr(published_assets, "PARTNER_SLOTS_MAX", 3)
    junk_records = [
        coalition[SOUTH].node.create_record(
            "actuation",
            msgspec.structs.replace(actuation.body, asset=f"{SOUTH}/plain/j{number}"),
            north.core.clock.now() + 10 + number,
            outcome="promoted",
            realm="production",
            governance=actuation.header.governance,
        )
        for number in range(5)
    ]
    institute.core.admit_records(junk_records)
    assert institute.store.list_heads(f"{SOUTH}/plain/j0") == []
    assert [row.asset for row in published_assets.list_coalition_partner_assets(institute.core)] == [
        f"{NORTH}/plain/a"
    ]


@pytest.mark.slow
async def test_head_advances_only_after_materialization_certificate_arrives(autojump_clock, coalition, nodes):
    north = nodes[NORTH]
    south = nodes[SOUTH]
    await record_first_output(
        north, await submit_and_wait(north, coalition, build_step_request("plain/a")), b"x"
    )
    version_id = north.store.list_heads(f"{NORTH}/plain/a")[0].actuation
    records = collect_verification_records(north.core.record_set, version_id)
    south.core.admit_records([record for record in records if record.id == version_id])
    before = south.store.list_heads(f"{NORTH}/plain/a")
    for record in records:
        south.core.admit_records([record])
    (head,) = south.store.list_heads(f"{NORTH}/plain/a")
    assert (before, head.actuation) == ([], version_id)


@pytest.mark.slow
async def test_stopped_service_sends_nothing_to_peers(autojump_clock, coalition, nodes):
    """The service of another coalition may still call it."""
    await nodes[NORTH].stop()
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    assert nodes[INSTITUTE].core.record_set.get(bytes.fromhex(response.intent)) is None
