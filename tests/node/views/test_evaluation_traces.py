"""Tests evaluation traces, which recompute votes from their records and compare them with the signed votes."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
import pytest

from comity.attestation.evaluation.weighting import combine_weights
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepMeasurement
from comity.node.intents.deciding import decisions
from comity.node.views import evaluation_traces, intents_and_decisions
from comity.protocol.bodies.execution import Vote
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")

DIGEST = sha256(b"code").hex()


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


def get_traces(node: VirtualTimeNode, record_id: str) -> list[Any]:
    """The workings of what an id stands for."""
    voting_round = evaluation_traces.find_voting_round(node.core, bytes.fromhex(record_id))
    return [evaluation_traces.build_evaluation_trace(node.core, group) for group in voting_round.groups]


# What is shown


@pytest.mark.slow
async def test_identical_votes_share_one_trace(autojump_clock, coalition, north):
    context = StepMeasurement("cpython-3.11", "linux", DIGEST, 3, DIGEST, 1)
    response = await submit_and_wait(north, coalition, build_step_request("plain/a", context=context))
    (trace,) = get_traces(north, response.permit)
    assert trace["computed"]
    votes = [row["member"] for row in trace["votes"]]
    assert votes == [
        row["member"]
        for row in intents_and_decisions.build_decision_details(north.core, bytes.fromhex(response.permit))[
            "votes"
        ]
    ]
    assert all(row["equal"] and row["differs"] == [] for row in trace["votes"])
    assert {row["working"] for row in trace["votes"]} == {trace["digest"]}
    (group,) = trace["classes"]
    assert group["outcome"]["mode"] == "execute"
    # The terms of the weight make the weight, and those of the evidence are among them.
    terms = group["weight"]["terms"]
    assert combine_weights([term["ppm"] for term in terms]) == group["weight"]["ppm"]
    assert [term["code"] for term in terms] == ["authority_class", "tier"]
    assert [link["subject"] for link in trace["authority"]["credentials"]] == [
        f"spiffe://{NORTH}/automation/main"
    ]
    assert (trace["evidence"]["tier"], trace["evidence"]["freshness"]) == (1, "none")
    assert trace["evidence"]["attestations"][0]["distributions_count"] == 3
    assert trace["adverse"] == {"records": [], "struck": [], "more_than_named": False}
    assert "without_adverse" not in group


@pytest.mark.slow
async def test_trace_lists_matched_rules_and_inputs(autojump_clock, coalition, north):
    patients = await submit_and_wait(north, coalition, build_step_request("patients"))
    await record_first_output(north, patients, b"code", tuple(patients.outputs[0].columns))
    response = await submit_and_wait(
        north, coalition, build_step_request("released", "patients", purpose="survival_study")
    )
    (trace,) = get_traces(north, response.permit)
    (group,) = trace["classes"]
    (policy,) = group["policies"]
    assert (policy["name"], policy["of"], policy["mode"]) == ("policy", "epoch", "restrict")
    assert policy["rules"] == ["quasi-identifiers", "small-groups", "unneeded"]
    assert [obligation["code"] for obligation in policy["obligations"]] == ["min_group_rows"]
    assert group["outcome"]["columns"] == response.outputs[0].columns
    (input_entry,) = group["inputs"]
    assert (input_entry["asset"], input_entry["problem"]) == (f"{NORTH}/patients", None)
    assert input_entry["state"]["owners"] == [NORTH]


@pytest.mark.slow
async def test_deferred_intent_has_trace(autojump_clock, coalition, nodes, north):
    """It has no certificate; the votes in hand are shown, at the requester and where each voted."""
    response = await submit_and_wait(north, coalition, build_step_request("pooled"))
    voting_round = evaluation_traces.find_voting_round(north.core, bytes.fromhex(response.intent))
    assert voting_round.decision is None
    (trace,) = get_traces(north, response.intent)
    assert {row["member"] for row in trace["votes"]} == set(nodes)
    (group,) = trace["classes"]
    assert group["policies"][0]["rules"] == ["dpo"]
    assert [need["code"] for need in group["outcome"]["needs"]] == ["approval"]
    (south_trace,) = get_traces(nodes[SOUTH], response.intent)
    assert [row["member"] for row in south_trace["votes"]] == [SOUTH]
    assert south_trace["digest"] == trace["digest"]
    # One vote, by its own id.
    vote = south_trace["votes"][0]["vote"]
    assert get_traces(nodes[SOUTH], vote) == [south_trace]


async def test_trace_distinguishes_valid_and_invalid_approvals(autojump_clock, coalition, nodes, north):
    officer = coalition[SOUTH].credential(
        "officer/1", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
    )
    own_credential = coalition[NORTH].credential(
        "officer/2", classes=("data-protection-officer",), actions=("materialize",), assets=("*/**",)
    )
    for node in nodes.values():
        node.core.admit_records([officer, own_credential])
    response = await submit_and_wait(north, coalition, build_step_request("pooled"))
    intent = north.core.record_set.get(bytes.fromhex(response.intent))
    assert intent is not None
    approval = coalition[SOUTH].approve("officer/1", intent.record)
    invalid_approval = coalition[NORTH].approve("officer/2", intent.record)
    await north.service.call(partial(north.core.admit_records, [approval, invalid_approval]))
    await advance_time_until(
        lambda: decisions.resolve_step_decision(north.core, intent.id).outcome == "execute"
    )
    (trace,) = get_traces(north, response.intent)
    rows = {row["approval"]: row for row in trace["approvals"]}
    assert rows[approval.id.hex()]["classes"] == ["data-protection-officer"]
    assert rows[approval.id.hex()]["counts"]
    assert rows[invalid_approval.id.hex()]["because"] == "credential_bound"


async def test_trace_shows_outcome_with_and_without_adverse_records(autojump_clock, coalition, nodes):
    """One voter holds a revocation and the others do not: two workings, each equal to its votes."""
    board = nodes[BOARD]
    credential = coalition[NORTH].credentials["automation/main"][1]
    revocation = coalition[NORTH].revoke(credential.id)
    # Into its holdings alone, so that it does not travel before the ask does.
    board.core.record_set.admit([revocation])
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    assert response.outcome == "execute"
    # Three votes decide; this one may come after.
    await advance_time_until(lambda: board.store.find_by_subject(bytes.fromhex(response.intent), "vote"))
    (trace,) = get_traces(board, response.intent)
    assert [row["member"] for row in trace["votes"]] == [BOARD]
    assert trace["votes"][0]["equal"]
    assert [(row["record"], row["kind"]) for row in trace["adverse"]["records"]] == [
        (revocation.id.hex(), "revocation")
    ]
    (group,) = trace["classes"]
    assert group["outcome"]["mode"] == "refuse"
    assert [cause["code"] for cause in group["outcome"]["causes"]] == ["credential_revoked"]
    assert group["without_adverse"]["mode"] == "execute"
    assert combine_weights([term["ppm"] for term in group["weight"]["terms"]]) == group["weight"]["ppm"]
    assert trace["authority"]["credentials"][0]["struck"] == "revoked"
    assert trace["authority"]["problem"]["code"] == "credential_missing"


# Where it is not equal, or cannot be


async def test_vote_that_cannot_be_reproduced_is_shown_as_different(autojump_clock, coalition, north):
    response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
    (trace,) = get_traces(north, response.permit)
    honest_vote = north.core.record_set.get(bytes.fromhex(trace["votes"][0]["vote"]))
    assert honest_vote is not None
    assert isinstance(honest_vote.body, Vote)
    (evaluation,) = honest_vote.body.judgements
    body = msgspec.structs.replace(
        honest_vote.body, judgements=(msgspec.structs.replace(evaluation, weight=evaluation.weight + 1),)
    )
    forger = coalition[INSTITUTE].node
    forged_vote = forger.create_record(
        "vote", body, honest_vote.header.at, subject=honest_vote.header.subject
    )
    north.core.record_set.admit([forged_vote])
    (shown_trace,) = get_traces(north, forged_vote.id.hex())
    assert (shown_trace["votes"][0]["equal"], shown_trace["votes"][0]["differs"]) == (False, ["judgements"])
    # What comes out here is shown, not what was signed.
    assert shown_trace["classes"] == trace["classes"]


@pytest.mark.slow
async def test_vote_from_different_engine_is_flagged(autojump_clock, coalition, north):
    response = await submit_and_wait(north, coalition, build_step_request("plain/a"))
    north.core.record_set.engines = {sha256(b"another engine"): Edition.SECOND}
    (shown_trace,) = get_traces(north, response.permit)
    assert all(row["differs"] == ["engine"] for row in shown_trace["votes"])


async def test_trace_is_unavailable_after_record_body_is_erased(autojump_clock, coalition, north):
    """Until then it can be computed; afterwards it says what is gone, and asks nobody for it."""
    context = StepMeasurement("cpython-3.11", "linux", DIGEST, 3, DIGEST, 1)
    response = await submit_and_wait(north, coalition, build_step_request("plain/a", context=context))
    (evidence,) = north.store.find_by_subject(bytes.fromhex(response.intent), "attestation")
    north.store.drop_body(evidence.id)
    await north.stop()
    restarted_node = north.create_restarted_node()
    restarted_node.core.admit_records(coalition.common)
    record_id = bytes.fromhex(response.permit)
    assert evaluation_traces.list_records_to_fetch(restarted_node.core, record_id) == ()
    (trace,) = get_traces(restarted_node, response.permit)
    assert not trace["computed"]
    assert trace["problem"]["code"] == "records_missing"
    assert trace["missing"] == [{"record": evidence.id.hex(), "why": "erased"}]
    assert [row["equal"] for row in trace["votes"]] == [None] * len(trace["votes"])


async def test_missing_records_are_fetched_from_peers(autojump_clock, coalition, nodes):
    """A member that was asked nothing still shows how another's decision came about."""
    response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
    record_id = bytes.fromhex(response.permit)
    south = nodes[SOUTH]
    assert evaluation_traces.list_records_to_fetch(south.core, record_id) == (record_id,)
    assert (
        await south.service.fetch_missing_records(
            partial(evaluation_traces.list_records_to_fetch, south.core, record_id), 20
        )
        == ()
    )
    (trace,) = get_traces(south, response.permit)
    assert all(row["equal"] for row in trace["votes"])


async def test_id_without_votes_is_not_found(autojump_clock, coalition, nodes):
    credential = coalition[NORTH].credentials["automation/main"][1]
    for record_id in (bytes(32), credential.id):
        with pytest.raises(RequestRefusedError) as excinfo:
            evaluation_traces.find_voting_round(nodes[NORTH].core, record_id)
        assert excinfo.value.code == "not_found"
    assert evaluation_traces.list_records_to_fetch(nodes[NORTH].core, credential.id) == ()
