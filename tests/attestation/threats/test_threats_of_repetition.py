"""Tests that many or repeated records from one author can't hide other authors' records or fill up a vote."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.state_machines.voter import SendDecline, SendVote, VoteRequestArrived
from comity.protocol.bodies.execution import Observation, Transition
from comity.protocol.bodies.governance import Revocation
from comity.protocol.limits import ADVERSE_PER_SUBJECT_MAX, ADVERSE_PER_VOTE_MAX, DEPENDENCY_RECORDS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import build_genesis_roots, copy_execution_records, obtain_permit
from memory_coalition import (
    ENGINES,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    build_policy_body,
)

MANY = 2 * ADVERSE_PER_SUBJECT_MAX + 8


def delegated() -> MemoryCoalition:
    """Clinic North's operator has delegated to an agent; releases stand consented to."""
    world = MemoryCoalition(policy=build_policy_body(RULES))
    north = world[NORTH]
    world.distribute_records(north.owner_policy(released=("standing", START + YEAR)))
    north.credential("operator/lead", delegations=2)
    north.credential("agent/maker", kind="agent", under="operator/lead", delegations=0)
    world.distribute_records(*(record for _, record in north.credentials.values()))
    return world


def made_by_agent(world: MemoryCoalition) -> bytes:
    north = world[NORTH]
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    made = north.record_materialization(
        obtain_permit(world, intent, north.ticket("agent/maker", ["plain/base"], run="agent"))
    )
    copy_execution_records(world, NORTH, INSTITUTE)
    return made.id


def revoked_often(by: Any, subject: bytes, times: int) -> list[SignedRecord]:
    body = Revocation(salt=NO_SALT, reason="key_lost")
    return sorted(
        (by.create_record("revocation", body, START - 300 - i, subject=(subject,)) for i in range(times)),
        key=lambda record: record.id,
    )


def later_than(others: list[SignedRecord], by: Any, subject: bytes) -> SignedRecord:
    """A revocation whose id comes after as many of the others as one key's are looked at."""
    bound = others[ADVERSE_PER_SUBJECT_MAX - 1].id
    return next(record for record in revoked_often(by, subject, 64) if record.id > bound)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["agent", "delegator"])
def test_self_revocation_flood_does_not_hide_delegators_revocation(first: str) -> None:
    world = delegated()
    north = world[NORTH]
    lead, _ = north.credentials["operator/lead"]
    agent, held = north.credentials["agent/maker"]
    junk = revoked_often(agent, held.id, MANY)
    said = later_than(junk, lead, held.id)
    world.distribute_records(*((*junk, said) if first == "agent" else (said, *junk)))
    # The agent may not take back what was given to it, so what it says is looked at by nobody.
    assert [record.id for record in world[SOUTH].holdings.list_adverse_records([held.id])] == [said.id]
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    tracked = world.decide(intent, (north.ticket("agent/maker", ["plain/base"], run="agent"),))
    assert tracked.status == "refused"


@pytest.mark.slow
def test_ticket_revocation_flood_does_not_hide_delegators_revocation() -> None:
    world = delegated()
    north = world[NORTH]
    lead, agent = (north.credentials[who][0] for who in ("operator/lead", "agent/maker"))
    own = north.ticket("agent/maker", ["plain/base"])
    world.distribute_records(own)
    junk = revoked_often(agent, own.id, MANY)
    said = later_than(junk, lead, own.id)
    world.distribute_records(*junk, said)
    looked_at = [record.id for record in world[SOUTH].holdings.list_adverse_records([own.id])]
    assert said.id in looked_at
    assert len(looked_at) == ADVERSE_PER_SUBJECT_MAX + 1


def test_revocations_by_unauthorized_keys_are_ignored() -> None:
    world = delegated()
    north = world[NORTH]
    south = world[SOUTH]
    held = north.credentials["agent/maker"][1]
    other = south.credentials["automation/main"][0]
    world.distribute_records(
        *revoked_often(other, held.id, 3), *revoked_often(north.credentials["automation/main"][0], held.id, 3)
    )
    world.distribute_records(*revoked_often(south.owner, held.id, 3))
    assert world[SOUTH].holdings.list_adverse_records([held.id]) == ()


@pytest.mark.slow
def test_report_flood_from_one_key_does_not_hide_other_reports() -> None:
    world = delegated()
    north = world[NORTH]
    made = made_by_agent(world)
    body = Observation(salt=NO_SALT, claim="check", weight=0)

    def reports(who: str, times: int) -> list[SignedRecord]:
        author = north.credentials[who][0]
        written = (
            author.create_record("observation", body, START + i, subject=(made,), outcome="failed")
            for i in range(times)
        )
        return sorted(written, key=lambda record: record.id)

    junk = reports("agent/maker", MANY)
    bound = junk[ADVERSE_PER_SUBJECT_MAX - 1].id
    said = next(record for record in reports("operator/lead", 64) if record.id > bound)
    for records in ((*junk, said), (said, *junk)):
        world = delegated()
        world.distribute_records(*records, only=[SOUTH])
        looked_at = [record.id for record in world[SOUTH].holdings.list_adverse_records([made])]
        assert said.id in looked_at
        assert len(looked_at) == ADVERSE_PER_SUBJECT_MAX


@pytest.mark.slow
def test_repeated_revocations_taint_once_and_cause_no_refusal() -> None:
    world = delegated()
    made = made_by_agent(world)

    def asked(run: str) -> Any:
        return world.decide(world[INSTITUTE].intent("plain/used", inputs=(made,), run=run))

    (lead, above), (_, held) = (world[NORTH].credentials[who] for who in ("operator/lead", "agent/maker"))
    world.distribute_records(world[NORTH].revoke(above.id))
    before = asked("before")
    assert before.status == "permitted"
    # The key of a delegator is lost, and whoever has it takes back what it delegated as often as a vote has room.
    world.distribute_records(*revoked_often(lead, held.id, ADVERSE_PER_VOTE_MAX + 8))
    after = asked("after")
    assert after.status == "permitted"
    assert {len(vote.body.adverse) for vote in after.votes.values()} <= {1, 2}


@pytest.mark.slow
def test_voter_cannot_block_input_by_reporting_its_own_vote() -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    north = world[NORTH]
    permitted = world.decide(institute.intent("plain/base"))
    made = institute.record_materialization(permitted.permit.record)
    mine = permitted.votes[NORTH]
    world.distribute_records(
        *(north.observe(mine.id, "failed", f"check_{i}") for i in range(ADVERSE_PER_VOTE_MAX))
    )
    used = world.decide(institute.intent("plain/used", inputs=(made.id,)))
    assert used.status == "permitted"
    assert all(vote.body.adverse == () for vote in used.votes.values())


def test_vote_lists_only_one_of_repeated_revocations() -> None:
    world = delegated()
    north = world[NORTH]
    lead, _ = north.credentials["operator/lead"]
    _, held = north.credentials["agent/maker"]
    world.distribute_records(*revoked_often(lead, held.id, ADVERSE_PER_VOTE_MAX + 8))
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    tracked = world.decide(intent, (north.ticket("agent/maker", ["plain/base"], run="agent"),))
    codes = {cause.code for cause in tracked.causes}
    assert "adverse_many" not in codes
    assert all(len(vote.body.adverse) == 1 for vote in tracked.votes.values())


def relied_on(world: MemoryCoalition) -> tuple[Any, SignedRecord]:
    """An intent that rests, beside its own credential, on another intent, whose credential was taken back."""
    north = world[NORTH]
    credential = north.credential("automation/other", kind="automation", held_by="node/n1", delegations=1)
    world.distribute_records(credential)
    other = north.intent("plain/x", who="automation/other", run="x")
    world.distribute_records(other)
    world.distribute_records(north.revoke(credential.id))
    return other, credential


def test_bundle_includes_credentials_of_dependency_intents() -> None:
    world = delegated()
    north = world[NORTH]
    other, credential = relied_on(world)
    permit = obtain_permit(world, north.intent("plain/base", run="real"), other)
    made = north.record_materialization(permit)
    data = export_bundle((made.id,), north.holdings)
    assert credential.id in {record.id for record in data.records}
    assert verify_bundle(data.to_bytes(), build_genesis_roots(world), ENGINES).level == "re-judged"


def test_voter_declines_without_credential_of_dependency_intent() -> None:
    world = delegated()
    north = world[NORTH]
    south = world[SOUTH]
    credential = north.credential("automation/other", kind="automation", held_by="node/n1", delegations=1)
    world.distribute_records(credential, only=[name for name in world.members if name != SOUTH])
    other = north.intent("plain/x", who="automation/other", run="x")
    north.holdings.admit([other])
    intent = north.intent("plain/base", run="real")
    permit = world.decide(intent, (other,), down=(SOUTH,)).permit
    assert permit is not None
    ask = north.holdings.get(permit.body.ask)
    assert ask is not None
    asked = VoteRequestArrived(ask.record, (other, intent))
    (*_, answer) = south.voter.handle(START, asked)
    assert isinstance(answer, SendDecline)
    assert (answer.code, answer.missing) == ("records_missing", (credential.id,))
    world.distribute_records(credential, only=[SOUTH])
    (*_, answer) = south.voter.handle(START, asked)
    assert isinstance(answer, SendVote)


TIMES = ADVERSE_PER_VOTE_MAX + 8


def _withdrawn_often(liar: MemoryOrganization, made: bytes) -> list[SignedRecord]:
    praise = liar.observe(made, "passed")
    return [praise, *(liar.observe(praise.id, "withdrawn", f"once_{i}") for i in range(TIMES))]


def _praised_often(liar: MemoryOrganization, made: bytes) -> list[SignedRecord]:
    return [liar.observe(made, "passed", f"claim_{i}") for i in range(TIMES)]


def _revoked(liar: MemoryOrganization, made: bytes) -> list[SignedRecord]:
    return [r for praise in _praised_often(liar, made) for r in (praise, liar.revoke(praise.id))]


def _suspended(liar: MemoryOrganization, made: bytes) -> list[SignedRecord]:
    return [r for praise in _praised_often(liar, made) for r in (praise, liar.suspend(praise.id, START + 60))]


def _released_and_revoked(liar: MemoryOrganization, _made: bytes) -> list[SignedRecord]:
    given = [liar.transition(f"{INSTITUTE}/**", not_after=START + YEAR + i) for i in range(TIMES)]
    return [r for each in given for r in (each, liar.revoke(each.id))]


def _released_twice(liar: MemoryOrganization, _made: bytes) -> list[SignedRecord]:
    """Each number twice, and more than an ask has room for: of some pairs it would name one."""
    body = Transition(
        salt=NO_SALT, type="release", asset=f"{INSTITUTE}/**", not_before=START, not_after=START + YEAR
    )
    return [
        liar.owner.create_record("transition", body, START - at, name="x", number=number)
        for number in range(DEPENDENCY_RECORDS_MAX // 2 + TIMES)
        for at in (1, 2)
    ]


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize(
    "says", [_withdrawn_often, _revoked, _suspended, _released_and_revoked, _released_twice]
)
def test_flood_of_retracted_statements_does_not_block_other_members(
    says: Callable[..., list[SignedRecord]],
) -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    made = institute.record_materialization(obtain_permit(world, institute.intent("plain/made", run="made")))
    world.distribute_records(*says(world[SOUTH], made.id))
    tracked = world.decide(institute.intent("plain/used", inputs=(made.id,)))
    assert tracked.status == "permitted", tracked.causes


def test_observation_is_used_again_after_suspension_expires() -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    north = world[NORTH]
    made = institute.record_materialization(obtain_permit(world, institute.intent("plain/made", run="made")))
    praise = north.observe(made.id, "passed")
    world.distribute_records(praise, north.suspend(praise.id, START))
    tracked = world.decide(institute.intent("plain/used", inputs=(made.id,)))
    assert praise.id in tracked.ask.body.relied
