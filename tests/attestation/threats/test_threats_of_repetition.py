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

FLOOD_SIZE = 2 * ADVERSE_PER_SUBJECT_MAX + 8


def build_delegated_coalition() -> MemoryCoalition:
    """Clinic North's operator has delegated to an agent; releases stand consented to."""
    coalition = MemoryCoalition(policy=build_policy_body(RULES))
    north = coalition[NORTH]
    coalition.distribute_records(north.owner_policy(released=("standing", START + YEAR)))
    north.credential("operator/lead", delegations=2)
    north.credential("agent/maker", kind="agent", delegator="operator/lead", delegations=0)
    coalition.distribute_records(*(record for _, record in north.credentials.values()))
    return coalition


def materialize_as_agent(coalition: MemoryCoalition) -> bytes:
    north = coalition[NORTH]
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    materialization = north.record_materialization(
        obtain_permit(coalition, intent, north.ticket("agent/maker", ["plain/base"], run="agent"))
    )
    copy_execution_records(coalition, NORTH, INSTITUTE)
    return materialization.id


def create_revocations(author: Any, subject: bytes, times: int) -> list[SignedRecord]:
    body = Revocation(salt=NO_SALT, reason="key_lost")
    return sorted(
        (author.create_record("revocation", body, START - 300 - i, subject=(subject,)) for i in range(times)),
        key=lambda record: record.id,
    )


def create_later_revocation(others: list[SignedRecord], author: Any, subject: bytes) -> SignedRecord:
    """A revocation whose id comes after as many of the others as one key's are looked at."""
    bound = others[ADVERSE_PER_SUBJECT_MAX - 1].id
    return next(record for record in create_revocations(author, subject, 64) if record.id > bound)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["agent", "delegator"])
def test_self_revocation_flood_does_not_hide_delegators_revocation(first: str) -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    lead, _ = north.credentials["operator/lead"]
    agent, agent_credential = north.credentials["agent/maker"]
    flood = create_revocations(agent, agent_credential.id, FLOOD_SIZE)
    genuine_revocation = create_later_revocation(flood, lead, agent_credential.id)
    coalition.distribute_records(
        *((*flood, genuine_revocation) if first == "agent" else (genuine_revocation, *flood))
    )
    # The agent may not take back what was given to it, so what it says is looked at by nobody.
    assert [
        record.id for record in coalition[SOUTH].record_set.list_adverse_records([agent_credential.id])
    ] == [genuine_revocation.id]
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    tracked = coalition.decide(intent, (north.ticket("agent/maker", ["plain/base"], run="agent"),))
    assert tracked.status == "refused"


@pytest.mark.slow
def test_ticket_revocation_flood_does_not_hide_delegators_revocation() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    lead, agent = (north.credentials[who][0] for who in ("operator/lead", "agent/maker"))
    ticket = north.ticket("agent/maker", ["plain/base"])
    coalition.distribute_records(ticket)
    flood = create_revocations(agent, ticket.id, FLOOD_SIZE)
    genuine_revocation = create_later_revocation(flood, lead, ticket.id)
    coalition.distribute_records(*flood, genuine_revocation)
    selected_ids = [record.id for record in coalition[SOUTH].record_set.list_adverse_records([ticket.id])]
    assert genuine_revocation.id in selected_ids
    assert len(selected_ids) == ADVERSE_PER_SUBJECT_MAX + 1


def test_revocations_by_unauthorized_keys_are_ignored() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    south = coalition[SOUTH]
    agent_credential = north.credentials["agent/maker"][1]
    other = south.credentials["automation/main"][0]
    coalition.distribute_records(
        *create_revocations(other, agent_credential.id, 3),
        *create_revocations(north.credentials["automation/main"][0], agent_credential.id, 3),
    )
    coalition.distribute_records(*create_revocations(south.owner, agent_credential.id, 3))
    assert coalition[SOUTH].record_set.list_adverse_records([agent_credential.id]) == ()


@pytest.mark.slow
def test_report_flood_from_one_key_does_not_hide_other_reports() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    version_id = materialize_as_agent(coalition)
    body = Observation(salt=NO_SALT, claim="check", weight=0)

    def create_reports(who: str, times: int) -> list[SignedRecord]:
        author = north.credentials[who][0]
        written = (
            author.create_record("observation", body, START + i, subject=(version_id,), outcome="failed")
            for i in range(times)
        )
        return sorted(written, key=lambda record: record.id)

    flood = create_reports("agent/maker", FLOOD_SIZE)
    bound = flood[ADVERSE_PER_SUBJECT_MAX - 1].id
    genuine_report = next(record for record in create_reports("operator/lead", 64) if record.id > bound)
    for records in ((*flood, genuine_report), (genuine_report, *flood)):
        coalition = build_delegated_coalition()
        coalition.distribute_records(*records, recipients=[SOUTH])
        selected_ids = [
            record.id for record in coalition[SOUTH].record_set.list_adverse_records([version_id])
        ]
        assert genuine_report.id in selected_ids
        assert len(selected_ids) == ADVERSE_PER_SUBJECT_MAX


@pytest.mark.slow
def test_repeated_revocations_taint_once_and_cause_no_refusal() -> None:
    coalition = build_delegated_coalition()
    version_id = materialize_as_agent(coalition)

    def decide_on_input(run: str) -> Any:
        return coalition.decide(coalition[INSTITUTE].intent("plain/used", inputs=(version_id,), run=run))

    (lead, above), (_, agent_credential) = (
        coalition[NORTH].credentials[who] for who in ("operator/lead", "agent/maker")
    )
    coalition.distribute_records(coalition[NORTH].revoke(above.id))
    before = decide_on_input("before")
    assert before.status == "permitted"
    # The key of a delegator is lost, and whoever has it takes back what it delegated as often as a vote has room.
    coalition.distribute_records(*create_revocations(lead, agent_credential.id, ADVERSE_PER_VOTE_MAX + 8))
    after = decide_on_input("after")
    assert after.status == "permitted"
    assert {len(vote.body.adverse) for vote in after.votes.values()} <= {1, 2}


@pytest.mark.slow
def test_voter_cannot_block_input_by_reporting_its_own_vote() -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    north = coalition[NORTH]
    permitted = coalition.decide(institute.intent("plain/base"))
    materialization = institute.record_materialization(permitted.permit.record)
    north_vote = permitted.votes[NORTH]
    coalition.distribute_records(
        *(north.observe(north_vote.id, "failed", f"check_{i}") for i in range(ADVERSE_PER_VOTE_MAX))
    )
    used = coalition.decide(institute.intent("plain/used", inputs=(materialization.id,)))
    assert used.status == "permitted"
    assert all(vote.body.adverse == () for vote in used.votes.values())


def test_vote_lists_only_one_of_repeated_revocations() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    lead, _ = north.credentials["operator/lead"]
    _, agent_credential = north.credentials["agent/maker"]
    coalition.distribute_records(*create_revocations(lead, agent_credential.id, ADVERSE_PER_VOTE_MAX + 8))
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    tracked = coalition.decide(intent, (north.ticket("agent/maker", ["plain/base"], run="agent"),))
    codes = {cause.code for cause in tracked.causes}
    assert "adverse_many" not in codes
    assert all(len(vote.body.adverse) == 1 for vote in tracked.votes.values())


def build_dependent_intent(coalition: MemoryCoalition) -> tuple[Any, SignedRecord]:
    """An intent that rests, beside its own credential, on another intent, whose credential was taken back."""
    north = coalition[NORTH]
    credential = north.credential("automation/other", kind="automation", holder_key="node/n1", delegations=1)
    coalition.distribute_records(credential)
    other = north.intent("plain/x", who="automation/other", run="x")
    coalition.distribute_records(other)
    coalition.distribute_records(north.revoke(credential.id))
    return other, credential


def test_bundle_includes_credentials_of_dependency_intents() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    other, credential = build_dependent_intent(coalition)
    permit = obtain_permit(coalition, north.intent("plain/base", run="real"), other)
    materialization = north.record_materialization(permit)
    data = export_bundle((materialization.id,), north.record_set)
    assert credential.id in {record.id for record in data.records}
    assert verify_bundle(data.to_bytes(), build_genesis_roots(coalition), ENGINES).level == "re-judged"


def test_voter_declines_without_credential_of_dependency_intent() -> None:
    coalition = build_delegated_coalition()
    north = coalition[NORTH]
    south = coalition[SOUTH]
    credential = north.credential("automation/other", kind="automation", holder_key="node/n1", delegations=1)
    coalition.distribute_records(credential, recipients=[name for name in coalition.members if name != SOUTH])
    other = north.intent("plain/x", who="automation/other", run="x")
    north.record_set.admit([other])
    intent = north.intent("plain/base", run="real")
    permit = coalition.decide(intent, (other,), down=(SOUTH,)).permit
    assert permit is not None
    vote_request = north.record_set.get(permit.body.ask)
    assert vote_request is not None
    request_event = VoteRequestArrived(vote_request.record, (other, intent))
    (*_, response) = south.voter.handle(START, request_event)
    assert isinstance(response, SendDecline)
    assert (response.code, response.missing) == ("records_missing", (credential.id,))
    coalition.distribute_records(credential, recipients=[SOUTH])
    (*_, response) = south.voter.handle(START, request_event)
    assert isinstance(response, SendVote)


TIMES = ADVERSE_PER_VOTE_MAX + 8


def _flood_withdrawals(dishonest_member: MemoryOrganization, version_id: bytes) -> list[SignedRecord]:
    passed_observation = dishonest_member.observe(version_id, "passed")
    return [
        passed_observation,
        *(dishonest_member.observe(passed_observation.id, "withdrawn", f"once_{i}") for i in range(TIMES)),
    ]


def _flood_observations(dishonest_member: MemoryOrganization, version_id: bytes) -> list[SignedRecord]:
    return [dishonest_member.observe(version_id, "passed", f"claim_{i}") for i in range(TIMES)]


def _flood_revocations(dishonest_member: MemoryOrganization, version_id: bytes) -> list[SignedRecord]:
    return [
        r
        for passed_observation in _flood_observations(dishonest_member, version_id)
        for r in (passed_observation, dishonest_member.revoke(passed_observation.id))
    ]


def _flood_suspensions(dishonest_member: MemoryOrganization, version_id: bytes) -> list[SignedRecord]:
    return [
        r
        for passed_observation in _flood_observations(dishonest_member, version_id)
        for r in (passed_observation, dishonest_member.suspend(passed_observation.id, START + 60))
    ]


def _flood_revoked_releases(dishonest_member: MemoryOrganization, _version_id: bytes) -> list[SignedRecord]:
    releases = [
        dishonest_member.transition(f"{INSTITUTE}/**", not_after=START + YEAR + i) for i in range(TIMES)
    ]
    return [r for release in releases for r in (release, dishonest_member.revoke(release.id))]


def _flood_duplicate_releases(dishonest_member: MemoryOrganization, _version_id: bytes) -> list[SignedRecord]:
    """Each number twice, and more than an ask has room for: of some pairs it would name one."""
    body = Transition(
        salt=NO_SALT, type="release", asset=f"{INSTITUTE}/**", not_before=START, not_after=START + YEAR
    )
    return [
        dishonest_member.owner.create_record("transition", body, START - offset, name="x", number=number)
        for number in range(DEPENDENCY_RECORDS_MAX // 2 + TIMES)
        for offset in (1, 2)
    ]


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize(
    "says",
    [
        _flood_withdrawals,
        _flood_revocations,
        _flood_suspensions,
        _flood_revoked_releases,
        _flood_duplicate_releases,
    ],
)
def test_flood_of_retracted_statements_does_not_block_other_members(
    says: Callable[..., list[SignedRecord]],
) -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    materialization = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/made", run="made"))
    )
    coalition.distribute_records(*says(coalition[SOUTH], materialization.id))
    tracked = coalition.decide(institute.intent("plain/used", inputs=(materialization.id,)))
    assert tracked.status == "permitted", tracked.causes


def test_observation_is_used_again_after_suspension_expires() -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    north = coalition[NORTH]
    version_id = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/made", run="made"))
    )
    passed_observation = north.observe(version_id.id, "passed")
    coalition.distribute_records(passed_observation, north.suspend(passed_observation.id, START))
    tracked = coalition.decide(institute.intent("plain/used", inputs=(version_id.id,)))
    assert passed_observation.id in tracked.ask.body.relied
