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
from comity.node.views import evaluation_traces as workings
from comity.node.views import intents_and_decisions
from comity.protocol.bodies.execution import Vote
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")

DIGEST = sha256(b"code").hex()


@pytest.fixture
def world():
    return MemoryCoalition()


@pytest.fixture
async def nodes(world):
    async with run_virtual_nodes(world) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield nodes


@pytest.fixture
def north(nodes):
    return nodes[NORTH]


def working(node: VirtualTimeNode, named: str) -> list[Any]:
    """The workings of what an id stands for."""
    found = workings.find_voting_round(node.core, bytes.fromhex(named))
    return [workings.build_evaluation_trace(node.core, group) for group in found.groups]


# What is shown


@pytest.mark.slow
async def test_identical_votes_share_one_trace(autojump_clock, world, north):
    context = StepMeasurement("cpython-3.11", "linux", DIGEST, 3, DIGEST, 1)
    answer = await submit_and_wait(north, world, build_step_request("plain/a", context=context))
    (said,) = working(north, answer.permit)
    assert said["computed"]
    votes = [row["member"] for row in said["votes"]]
    assert votes == [
        row["member"]
        for row in intents_and_decisions.build_decision_details(north.core, bytes.fromhex(answer.permit))[
            "votes"
        ]
    ]
    assert all(row["equal"] and row["differs"] == [] for row in said["votes"])
    assert {row["working"] for row in said["votes"]} == {said["digest"]}
    (group,) = said["classes"]
    assert group["outcome"]["mode"] == "execute"
    # The terms of the weight make the weight, and those of the evidence are among them.
    terms = group["weight"]["terms"]
    assert combine_weights([term["ppm"] for term in terms]) == group["weight"]["ppm"]
    assert [term["code"] for term in terms] == ["authority_class", "tier"]
    assert [link["subject"] for link in said["authority"]["credentials"]] == [
        f"spiffe://{NORTH}/automation/main"
    ]
    assert (said["evidence"]["tier"], said["evidence"]["freshness"]) == (1, "none")
    assert said["evidence"]["attestations"][0]["distributions_count"] == 3
    assert said["adverse"] == {"records": [], "struck": [], "more_than_named": False}
    assert "without_adverse" not in group


@pytest.mark.slow
async def test_trace_lists_matched_rules_and_inputs(autojump_clock, world, north):
    patients = await submit_and_wait(north, world, build_step_request("patients"))
    await record_first_output(north, patients, b"code", tuple(patients.outputs[0].columns))
    answer = await submit_and_wait(
        north, world, build_step_request("released", "patients", purpose="survival_study")
    )
    (said,) = working(north, answer.permit)
    (group,) = said["classes"]
    (policy,) = group["policies"]
    assert (policy["name"], policy["of"], policy["mode"]) == ("policy", "epoch", "restrict")
    assert policy["rules"] == ["quasi-identifiers", "small-groups", "unneeded"]
    assert [each["code"] for each in policy["obligations"]] == ["min_group_rows"]
    assert group["outcome"]["columns"] == answer.outputs[0].columns
    (given,) = group["inputs"]
    assert (given["asset"], given["problem"]) == (f"{NORTH}/patients", None)
    assert given["state"]["owners"] == [NORTH]


@pytest.mark.slow
async def test_deferred_intent_has_trace(autojump_clock, world, nodes, north):
    """It has no certificate; the votes in hand are shown, at the requester and where each voted."""
    answer = await submit_and_wait(north, world, build_step_request("pooled"))
    found = workings.find_voting_round(north.core, bytes.fromhex(answer.intent))
    assert found.decision is None
    (said,) = working(north, answer.intent)
    assert {row["member"] for row in said["votes"]} == set(nodes)
    (group,) = said["classes"]
    assert group["policies"][0]["rules"] == ["dpo"]
    assert [need["code"] for need in group["outcome"]["needs"]] == ["approval"]
    (elsewhere,) = working(nodes[SOUTH], answer.intent)
    assert [row["member"] for row in elsewhere["votes"]] == [SOUTH]
    assert elsewhere["digest"] == said["digest"]
    # One vote, by its own id.
    vote = elsewhere["votes"][0]["vote"]
    assert working(nodes[SOUTH], vote) == [elsewhere]


async def test_trace_distinguishes_valid_and_invalid_approvals(autojump_clock, world, nodes, north):
    officer = world[SOUTH].credential(
        "officer/1", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
    )
    own = world[NORTH].credential(
        "officer/2", classes=("data-protection-officer",), actions=("materialize",), assets=("*/**",)
    )
    for node in nodes.values():
        node.core.admit_records([officer, own])
    answer = await submit_and_wait(north, world, build_step_request("pooled"))
    intent = north.core.record_set.get(bytes.fromhex(answer.intent))
    assert intent is not None
    approval = world[SOUTH].approve("officer/1", intent.record)
    useless = world[NORTH].approve("officer/2", intent.record)
    await north.service.call(partial(north.core.admit_records, [approval, useless]))
    await advance_time_until(
        lambda: decisions.resolve_step_decision(north.core, intent.id).outcome == "execute"
    )
    (said,) = working(north, answer.intent)
    rows = {row["approval"]: row for row in said["approvals"]}
    assert rows[approval.id.hex()]["classes"] == ["data-protection-officer"]
    assert rows[approval.id.hex()]["counts"]
    assert rows[useless.id.hex()]["because"] == "credential_bound"


async def test_trace_shows_outcome_with_and_without_adverse_records(autojump_clock, world, nodes):
    """One voter holds a revocation and the others do not: two workings, each equal to its votes."""
    board = nodes[BOARD]
    credential = world[NORTH].credentials["automation/main"][1]
    revocation = world[NORTH].revoke(credential.id)
    # Into its holdings alone, so that it does not travel before the ask does.
    board.core.record_set.admit([revocation])
    answer = await submit_and_wait(nodes[NORTH], world, build_step_request("plain/a"))
    assert answer.outcome == "execute"
    # Three votes decide; this one may come after.
    await advance_time_until(lambda: board.store.find_by_subject(bytes.fromhex(answer.intent), "vote"))
    (said,) = working(board, answer.intent)
    assert [row["member"] for row in said["votes"]] == [BOARD]
    assert said["votes"][0]["equal"]
    assert [(row["record"], row["kind"]) for row in said["adverse"]["records"]] == [
        (revocation.id.hex(), "revocation")
    ]
    (group,) = said["classes"]
    assert group["outcome"]["mode"] == "refuse"
    assert [cause["code"] for cause in group["outcome"]["causes"]] == ["credential_revoked"]
    assert group["without_adverse"]["mode"] == "execute"
    assert combine_weights([term["ppm"] for term in group["weight"]["terms"]]) == group["weight"]["ppm"]
    assert said["authority"]["credentials"][0]["struck"] == "revoked"
    assert said["authority"]["problem"]["code"] == "credential_missing"


# Where it is not equal, or cannot be


async def test_vote_that_cannot_be_reproduced_is_shown_as_different(autojump_clock, world, north):
    answer = await submit_and_wait(north, world, build_step_request("plain/a"))
    (said,) = working(north, answer.permit)
    honest = north.core.record_set.get(bytes.fromhex(said["votes"][0]["vote"]))
    assert honest is not None
    assert isinstance(honest.body, Vote)
    (judgement,) = honest.body.judgements
    body = msgspec.structs.replace(
        honest.body, judgements=(msgspec.structs.replace(judgement, weight=judgement.weight + 1),)
    )
    liar = world[INSTITUTE].node
    wrong = liar.create_record("vote", body, honest.header.at, subject=honest.header.subject)
    north.core.record_set.admit([wrong])
    (shown,) = working(north, wrong.id.hex())
    assert (shown["votes"][0]["equal"], shown["votes"][0]["differs"]) == (False, ["judgements"])
    # What comes out here is shown, not what was signed.
    assert shown["classes"] == said["classes"]


@pytest.mark.slow
async def test_vote_from_different_engine_is_flagged(autojump_clock, world, north):
    answer = await submit_and_wait(north, world, build_step_request("plain/a"))
    north.core.record_set.engines = {sha256(b"another engine"): Edition.SECOND}
    (shown,) = working(north, answer.permit)
    assert all(row["differs"] == ["engine"] for row in shown["votes"])


async def test_trace_is_unavailable_after_record_body_is_erased(autojump_clock, world, north):
    """Until then it can be computed; afterwards it says what is gone, and asks nobody for it."""
    context = StepMeasurement("cpython-3.11", "linux", DIGEST, 3, DIGEST, 1)
    answer = await submit_and_wait(north, world, build_step_request("plain/a", context=context))
    (evidence,) = north.store.find_by_subject(bytes.fromhex(answer.intent), "attestation")
    north.store.drop_body(evidence.id)
    await north.stop()
    again = north.create_restarted_node()
    again.core.admit_records(world.common)
    named = bytes.fromhex(answer.permit)
    assert workings.list_records_to_fetch(again.core, named) == ()
    (said,) = working(again, answer.permit)
    assert not said["computed"]
    assert said["problem"]["code"] == "records_missing"
    assert said["missing"] == [{"record": evidence.id.hex(), "why": "erased"}]
    assert [row["equal"] for row in said["votes"]] == [None] * len(said["votes"])


async def test_missing_records_are_fetched_from_peers(autojump_clock, world, nodes):
    """A member that was asked nothing still shows how another's decision came about."""
    answer = await submit_and_wait(nodes[NORTH], world, build_step_request("plain/a"))
    named = bytes.fromhex(answer.permit)
    south = nodes[SOUTH]
    assert workings.list_records_to_fetch(south.core, named) == (named,)
    assert (
        await south.service.fetch_missing_records(
            partial(workings.list_records_to_fetch, south.core, named), 20
        )
        == ()
    )
    (said,) = working(south, answer.permit)
    assert all(row["equal"] for row in said["votes"])


async def test_id_without_votes_is_not_found(autojump_clock, world, nodes):
    credential = world[NORTH].credentials["automation/main"][1]
    for named in (bytes(32), credential.id):
        with pytest.raises(RequestRefusedError) as excinfo:
            workings.find_voting_round(nodes[NORTH].core, named)
        assert excinfo.value.code == "not_found"
    assert workings.list_records_to_fetch(nodes[NORTH].core, credential.id) == ()
