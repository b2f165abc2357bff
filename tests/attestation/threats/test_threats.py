"""Tests the defense against each attack on a decision, at the layer where the attack would happen."""

from __future__ import annotations

from itertools import combinations
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.lineage import compute_output_state
from comity.attestation.evaluation.tally import (
    PermitTally,
    RefusalTally,
    UndecidedTally,
    find_permit_problem,
    tally_votes,
)
from comity.attestation.state_machines.supporting_records import collect_version_evidence
from comity.attestation.state_machines.voter import SendDecline, SendVote, VoteRequestArrived
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup, Permit, ScopeEpoch, VoteRequest
from comity.protocol.bodies.outcome import OutcomeKind, build_full_extent, supports_claim
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import materialize_released_asset, obtain_permit
from memory_coalition import (
    BOARD,
    CONTEXT,
    FOUR_MEMBERS,
    INSTITUTE,
    NEEDED,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)


def votes_of(
    world: MemoryCoalition, ask: SignedRecord, intent: SignedRecord, now: int = START
) -> dict[str, Any]:
    """Every member's vote on an ask, verified by the requester."""
    found: dict[str, Any] = {}
    holdings = world[intent.header.member].holdings
    for name, member in world.members.items():
        for effect in member.voter.handle(now, VoteRequestArrived(ask, (intent,))):
            if isinstance(effect, SendVote):
                holdings.admit([effect.vote])
                found[name] = holdings.get(effect.vote.id)
    return found


def causes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def needs(tracked: Any) -> set[str]:
    return {need.code for need in tracked.needs}


def lineage_of(world: MemoryCoalition, actuation: SignedRecord) -> list[SignedRecord]:
    """What travels with an actuation: its certificate."""
    holdings = world[actuation.header.member].holdings
    return [record.record for record in collect_version_evidence(actuation.id, holdings)]


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


def forged_permit_problem(world: MemoryCoalition, tracked: Any, **changes: Any) -> str:
    """The code of the problem with a permit that North has changed and signed again."""
    north = world[NORTH]
    body = msgspec.structs.replace(tracked.permit.body, salt=NO_SALT, **changes)
    record = north.node.create_record("permit", body, START, subject=(tracked.intent.id,))
    north.holdings.admit([record])
    held = {i: north.holdings.get(i) for i in body.votes}
    problem = find_permit_problem(north.holdings.get(record.id), tracked.intent, held, north.holdings.epoch)
    assert problem is not None
    return problem.cause.code


def why_refused(tracked: Any) -> set[str]:
    assert tracked.status == "refused"
    return causes(tracked)


@pytest.fixture
def north(world: MemoryCoalition) -> MemoryOrganization:
    return world[NORTH]


@pytest.fixture
def institute(world: MemoryCoalition) -> MemoryOrganization:
    return world[INSTITUTE]


def test_no_vote_subset_yields_unsupported_claim(world: MemoryCoalition, north: MemoryOrganization) -> None:
    """No choice of votes gives a claim that some vote in it does not support by itself."""
    intent = north.intent("plain/a", "forbidden/b")
    tracked = world.decide(intent)
    # Bend two votes, so that subsets differ: South refuses all, the Board allows all.
    held = {v.member: v for v in tracked.votes.values()}
    ask = tracked.ask
    verified = tracked.intent
    epoch = north.holdings.epoch
    seen: set[type] = set()
    for size in range(len(held) + 1):
        for subset in combinations(held.values(), size):
            result = tally_votes(subset, ask, verified, epoch)
            seen.add(type(result))
            if isinstance(result, PermitTally):
                assert size >= epoch.quorum
                for claim in result.claims:
                    assert verified.body.classes[claim.index].asset.endswith("plain/a")
                    assert all(
                        supports_claim(v.body.judgements[claim.index].outcome, claim.to_outcome())
                        for v in subset
                    )
    assert seen == {PermitTally, UndecidedTally}


@pytest.mark.slow
def test_rejects_permit_mixing_votes_from_two_vote_requests(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    """Votes of two asks of one intent never make one certificate."""
    intent = north.intent("plain/a")
    first = world.decide(intent)
    permit: Permit = first.permit.body
    north.holdings.admit([intent])
    body = VoteRequest(
        salt=NO_SALT,
        intent=intent.id,
        t=START + 1,
        epochs=(ScopeEpoch(scope=north.holdings.epoch.coalition, epoch=north.holdings.epoch.id),),
        relied=first.ask.body.relied,
    )
    second = north.node.create_record("ask", body, START + 1, subject=(intent.id,))
    others = votes_of(world, second, intent, START + 1)
    assert len(others) == 4
    mixed = tuple(sorted([*permit.votes[:2], others[SOUTH].id]))
    assert forged_permit_problem(world, first, votes=mixed) == "vote_spliced"


def test_permit_cannot_outlive_its_votes_or_credential(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    """A permit ends with the first of its votes, and a vote with the lease or the first credential."""
    north.credential("automation/short", kind="automation", held_by="node/n1", not_after=START + 90)
    world.distribute_records(north.credentials["automation/short"][1])
    tracked = world.decide(north.intent("plain/a", who="automation/short"))
    assert tracked.permit.body.expires == START + 90
    assert forged_permit_problem(world, tracked, expires=START + 600) == "permit_wrong"
    late = world.decide(north.intent("plain/b", who="automation/short"), now=START + 91)
    assert "credential_expired" in why_refused(late)


@pytest.mark.slow
def test_refuses_evidence_spliced_from_another_intent(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    other = north.intent("guarded", run="other")
    intent = north.intent("guarded", run="mine")
    assert "tier_low" in causes(world.decide(intent, now=START))
    again = north.intent("guarded", run="again")
    tracked = world.decide(again, [north.evidence(other)])
    assert "evidence_spliced" in why_refused(tracked)
    honest = north.intent("guarded", run="honest")
    assert world.decide(honest, [north.evidence(honest)]).status == "permitted"


def test_ignores_vote_spliced_from_another_intent(world: MemoryCoalition, north: MemoryOrganization) -> None:
    one = world.decide(north.intent("plain/a", run="one"))
    two = world.decide(north.intent("plain/a", run="two"))
    votes = [*list(one.votes.values())[:2], *two.votes.values()][:4]
    counted = tally_votes(votes, one.ask, one.intent, north.holdings.epoch)
    assert isinstance(counted, UndecidedTally)
    assert {v.member for v in counted.votes} == {v.member for v in votes[:2]}


def test_voter_never_casts_two_votes_in_one_round(world: MemoryCoalition) -> None:
    """A voter never votes twice for one (intent, t): not for another ask, and the same ask gets the same bytes."""
    north = world[NORTH]
    south = world[SOUTH]
    tracked = world.decide(north.intent("plain/a"))
    asked = VoteRequestArrived(tracked.ask.record, tracked.attached)
    (first,) = [e for e in south.voter.handle(START, asked) if isinstance(e, SendVote)]
    (again,) = [e for e in south.voter.handle(START + 1, asked) if isinstance(e, SendVote)]
    assert first.vote.to_bytes() == again.vote.to_bytes()
    body = msgspec.structs.replace(tracked.ask.body, relied=(), salt=NO_SALT)
    second = north.node.create_record("ask", body, START, subject=(tracked.intent.id,))
    answers = south.voter.handle(START, VoteRequestArrived(second, tracked.attached))
    assert [e.code for e in answers if isinstance(e, SendDecline)] == ["asked_twice"]


def test_voter_that_votes_twice_counts_once(world: MemoryCoalition, north: MemoryOrganization) -> None:
    tracked = world.decide(north.intent("plain/a"))
    vote = tracked.votes[SOUTH]
    twin = world[SOUTH].node.create_record(
        "vote",
        msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1),
        START,
        subject=(tracked.intent.id,),
    )
    north.holdings.admit([twin])
    both: list[Any] = [vote, north.holdings.get(twin.id), tracked.votes[NORTH]]
    assert isinstance(tally_votes(both, tracked.ask, tracked.intent, north.holdings.epoch), UndecidedTally)


def test_revocation_affects_only_voters_that_received_it(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    """Whoever holds a revocation votes with it and names it; the others decide on what they hold."""
    north.credential("automation/old", kind="automation", held_by="node/n1")
    credential = north.credentials["automation/old"][1]
    world.distribute_records(credential)
    revocation = north.revoke(credential.id)
    world.distribute_records(revocation, only=[BOARD])
    tracked = world.decide(north.intent("plain/a", who="automation/old"))
    board = tracked.votes[BOARD].body
    assert board.adverse == (revocation.id,)
    assert board.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert tracked.status == "permitted"
    assert tracked.votes[BOARD].id not in tracked.permit.body.votes
    world.distribute_records(revocation, only=[SOUTH])
    undecided = world.decide(north.intent("plain/b", who="automation/old"))
    assert undecided.status == "deferred"
    world.distribute_records(revocation)
    assert world.decide(north.intent("plain/c", who="automation/old")).status == "refused"


@pytest.mark.slow
def test_suspension_by_authorized_issuer_refuses_until_it_expires(world: MemoryCoalition) -> None:
    """From when a voter holds it, to before its end, and only by who may revoke."""
    north = world[NORTH]
    board = world[BOARD]
    credential = north.credentials["automation/main"][1]
    world.distribute_records(board.suspend(credential.id, START + 100))
    assert world.decide(north.intent("plain/a")).status == "permitted"
    suspension = north.suspend(credential.id, START + 100)
    world.distribute_records(suspension)
    suspended = world.decide(north.intent("plain/b"))
    assert "credential_revoked" in why_refused(suspended)
    assert all(vote.body.adverse == (suspension.id,) for vote in suspended.votes.values())
    assert world.decide(north.intent("plain/c"), now=START + 99).status == "refused"
    ended = world.decide(north.intent("plain/d"), now=START + 100)
    assert ended.status == "permitted"
    assert all(vote.body.adverse == () for vote in ended.votes.values())


@pytest.mark.slow
def test_unauthorized_adverse_record_is_ignored(world: MemoryCoalition) -> None:
    """One liar's invented failure, or a revocation by another organization, blocks nobody."""
    north = world[NORTH]
    board = world[BOARD]
    credential = north.credentials["automation/main"][1]
    invented = board.revoke(credential.id)
    patients = north.record_materialization(obtain_permit(world, north.intent("patients")))
    failed = board.observe(patients.id, "failed")
    world.distribute_records(invented, failed)
    tracked = world.decide(north.intent("plain/a", inputs=(patients.id,)))
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())
    entitled = north.observe(patients.id, "failed")
    world.distribute_records(entitled)
    refused = world.decide(north.intent("plain/b", inputs=(patients.id,)))
    assert "observation_failed" in why_refused(refused)


def test_key_certified_by_two_members_counts_once(world: MemoryCoalition) -> None:
    """A node key that two organizations certify counts for one of them."""
    north = world[NORTH]
    south = world[SOUTH]
    board = world[BOARD]
    shared = south.owner.create_record(
        "node_certificate",
        msgspec.structs.replace(
            world.members[SOUTH].holdings.get(south.certificate.id).body,
            node=f"spiffe://{SOUTH}/node/n2",
            key=derive_test_key(f"{BOARD}/node/n1").public_key,
            salt=NO_SALT,
        ),
        START,
        name="n2",
    )
    world.distribute_records(shared)
    tracked = world.decide(north.intent("plain/a"), down=[INSTITUTE])
    vote = tracked.votes[BOARD]
    twin_author = SigningIdentity(
        SOUTH, derive_test_key(f"{BOARD}/node/n1"), sha256(b"x"), shared.id, board.node.coalition
    )
    twin = twin_author.create_record(
        "vote", msgspec.structs.replace(vote.body, salt=NO_SALT), START, subject=(tracked.intent.id,)
    )
    north.holdings.admit([twin])
    assert north.holdings.get(twin.id) is not None
    three: list[Any] = [tracked.votes[NORTH], vote, north.holdings.get(twin.id)]
    result = tally_votes(three, tracked.ask, tracked.intent, north.holdings.epoch)
    assert isinstance(result, UndecidedTally)
    assert forged_permit_problem(world, tracked, votes=tuple(sorted(v.id for v in three))) == "vote_twice"


@pytest.mark.slow
def test_intermediate_step_cannot_launder_ownership(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """What is pooled from a clinic's rows stays under the clinic's say, until the clinic releases it."""
    north = materialize_released_asset(world, NORTH)
    world.distribute_records(*lineage_of(world, north), only=[INSTITUTE])
    hop = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/hop", inputs=(north.id,)))
    )
    assert set(hop.header.governance.owners) == {INSTITUTE, NORTH}
    second = institute.intent("plain/second", inputs=(hop.id,))
    tracked = world.decide(second, down=[NORTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs if n.code == "consent"} == {NORTH}
    world.distribute_records(world[NORTH].transition(f"{INSTITUTE}/plain/third"))
    third = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/third", inputs=(hop.id,)))
    )
    assert third.header.governance.owners == (INSTITUTE,)
    after = world.decide(institute.intent("plain/after", inputs=(third.id,)), down=[NORTH])
    assert after.status == "permitted"


def test_refuses_input_whose_record_omits_an_owner(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A writer that states a milder governance state than its permit gave is refused at the next use."""
    north = materialize_released_asset(world, NORTH)
    world.distribute_records(*lineage_of(world, north), only=[INSTITUTE])
    permit = obtain_permit(world, institute.intent("plain/hop", inputs=(north.id,)))
    held = institute.holdings.get(permit.id)
    assert held is not None
    state: GovernanceState = compute_output_state(held.body.claims[0])
    forged = institute.record_materialization(
        permit, governance=msgspec.structs.replace(state, owners=(INSTITUTE,))
    )
    tracked = world.decide(institute.intent("plain/second", inputs=(forged.id,)))
    assert "governance_state_wrong" in why_refused(tracked)


def test_owner_without_standing_consent_cannot_be_outvoted(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    north = materialize_released_asset(world, NORTH)
    south = materialize_released_asset(world, SOUTH)
    world.distribute_records(*lineage_of(world, north), *lineage_of(world, south), only=[INSTITUTE])
    standing = world[SOUTH].owner_policy(released=("standing", START + YEAR))
    world.distribute_records(standing)
    intent = institute.intent("plain/x", inputs=(north.id, south.id))
    tracked = world.decide(intent, down=[NORTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs} == {NORTH}
    with_north = world.decide(institute.intent("plain/y", inputs=(north.id, south.id)), down=[SOUTH])
    assert with_north.status == "permitted"


def test_self_approval_does_not_count(world: MemoryCoalition, institute: MemoryOrganization) -> None:
    institute.credential(
        "operator/both",
        classes=("data-steward", "data-protection-officer"),
        actions=("approve", "materialize"),
    )
    world.distribute_records(institute.credentials["operator/both"][1])
    intent = institute.intent("pooled", who="operator/both")
    ticket = institute.ticket("operator/both", ["pooled"])
    own = institute.approve("operator/both", intent)
    institute.holdings.admit([own])
    tracked = world.decide(intent, [ticket, own])
    assert tracked.status == "deferred"
    assert any(
        c.code == "approval_not_counted" and c.parameters["reason"] == "own_intent" for c in tracked.causes
    )


def test_mismatched_or_expired_approval_does_not_count(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    world[SOUTH].credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    world.distribute_records(world[SOUTH].credentials["operator/dpo"][1])
    wrong: tuple[dict[str, Any], ...] = ({"shown": sha256(b"another page")}, {"not_after": START - 1})
    for number, changes in enumerate(wrong):
        intent = institute.intent("pooled", run=f"run-{number}")
        institute.holdings.admit([world[SOUTH].approve("operator/dpo", intent, **changes)])
        assert world.decide(intent).status == "deferred"
    other = institute.intent("pooled", run="other")
    mine = institute.intent("pooled", run="mine")
    institute.holdings.admit([world[SOUTH].approve("operator/dpo", other)])
    assert world.decide(mine).status == "deferred"
    institute.holdings.admit([world[SOUTH].approve("operator/dpo", mine)])
    again = institute.intent("pooled", run="again")
    institute.holdings.admit([world[SOUTH].approve("operator/dpo", again)])
    assert world.decide(again).status == "permitted"


def test_refuses_agent_acting_outside_delegated_scope(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    institute.credential("operator/lead", delegations=2)
    institute.credential(
        "agent/fitter", kind="agent", under="operator/lead", assets=(f"{INSTITUTE}/plain/fit",), delegations=0
    )
    world.distribute_records(
        institute.credentials["operator/lead"][1], institute.credentials["agent/fitter"][1]
    )
    inside = institute.intent("plain/fit", who="agent/fitter")
    assert world.decide(inside, [institute.ticket("agent/fitter", ["plain/**"])]).status == "permitted"
    outside = institute.intent("plain/other", who="agent/fitter", run="run-2")
    tracked = world.decide(outside, [institute.ticket("agent/fitter", ["plain/**"], run="run-2")])
    assert tracked.status == "refused"
    bound = [c for c in tracked.causes if c.code == "credential_bound"]
    assert bound[0].parameters["bound"] == "assets"
    assert bound[0].parameters["wanted"] == f"{INSTITUTE}/plain/other"


def test_agent_needs_signed_ticket_for_current_run(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A credential alone moves nothing: who holds it signs a ticket for this run."""
    institute.credential("agent/a", kind="agent")
    world.distribute_records(institute.credentials["agent/a"][1])
    tracked = world.decide(institute.intent("plain/a", who="agent/a"))
    assert tracked.status == "deferred"
    assert needs(tracked) == {"launch_ticket"}
    stale = institute.ticket("agent/a", ["plain/**"], run="another-run")
    spliced = world.decide(institute.intent("plain/a", who="agent/a", run="run-9"), [stale])
    assert "ticket_bound" in why_refused(spliced)


@pytest.mark.mostly_slow(7)
@pytest.mark.parametrize(
    ("changes", "bound"),
    [
        ({"assets": (f"{INSTITUTE}/**", f"{NORTH}/**")}, "assets"),
        ({"classes": ("data-steward", "agent")}, "classes"),
        ({"actions": ("materialize", "approve")}, "actions"),
        ({"realms": ("production", "preview/x")}, "realms"),
        ({"not_after": START + YEAR}, "validity"),
        ({"delegations": 1}, "delegations"),
        ({"purposes": ()}, "purposes"),
    ],
)
def test_refuses_delegation_wider_than_parent_credential(
    world: MemoryCoalition, institute: MemoryOrganization, changes: dict[str, Any], bound: str
) -> None:
    institute.credential("operator/lead", delegations=1, purposes=("care",))
    good: dict[str, Any] = {"delegations": 0, "purposes": ("care",)}
    institute.credential("agent/a", kind="agent", under="operator/lead", **{**good, **changes})
    world.distribute_records(institute.credentials["operator/lead"][1], institute.credentials["agent/a"][1])
    tracked = world.decide(
        institute.intent("plain/a", who="agent/a"), [institute.ticket("agent/a", ["plain/**"])]
    )
    assert tracked.status == "refused"
    widened = [c for c in tracked.causes if c.code == "credential_widened"]
    assert widened[0].parameters["bound"] == bound


@pytest.mark.slow
def test_preview_never_reaches_production(world: MemoryCoalition, north: MemoryOrganization) -> None:
    north.credential(
        "automation/preview",
        kind="automation",
        held_by="node/n1",
        realms=("preview/feature", "preview/other"),
    )
    world.distribute_records(north.credentials["automation/preview"][1])
    preview = north.intent("plain/a", who="automation/preview", realm="preview/feature")
    made = north.record_materialization(
        obtain_permit(world, preview),
    )
    assert made.header.governance is not None
    production = world.decide(north.intent("plain/b", inputs=(made.id,)))
    assert "preview_input" in why_refused(production)
    other = world.decide(
        north.intent("plain/c", who="automation/preview", realm="preview/other", inputs=(made.id,))
    )
    assert "preview_input" in causes(other)
    escaping = world.decide(north.intent("plain/d", who="automation/preview"))
    assert "credential_bound" in why_refused(escaping)


@pytest.mark.slow
def test_trust_downgrade_is_deferred_without_transition(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    """What was made under tier 1 flows into tier 0 only with every owner's transition."""
    first = north.intent("plain/a")
    made = north.record_materialization(obtain_permit(world, first, north.evidence(first)))
    assert made.header.governance.tier == 1
    tracked = world.decide(north.intent("plain/b", inputs=(made.id,)))
    assert tracked.status == "deferred"
    assert "trust_slope" in causes(tracked)
    world.distribute_records(north.transition(f"{NORTH}/plain/c", "trust", tier_to=0))
    stepped = world.decide(north.intent("plain/c", inputs=(made.id,)))
    assert stepped.status == "permitted"
    attested = north.intent("plain/d", inputs=(made.id,))
    assert world.decide(attested, [north.evidence(attested)]).status == "permitted"


def test_refuses_write_to_another_members_namespace(world: MemoryCoalition) -> None:
    tracked = world.decide(world[NORTH].intent(f"{SOUTH}/plain/a"))
    assert "not_the_writer" in why_refused(tracked)


def test_declines_backdated_or_postdated_vote_request(world: MemoryCoalition) -> None:
    """A voter votes only on a t around its own clock, and not before its start plus the margin."""
    north = world[NORTH]
    south = world[SOUTH]
    tracked = world.decide(north.intent("plain/a"))
    asked = VoteRequestArrived(tracked.ask.record, tracked.attached)
    for now, code in ((START + 31, "clock"), (START - 6, "clock")):
        fresh = MemoryCoalition()[SOUTH].voter
        assert [e.code for e in fresh.handle(now, asked) if isinstance(e, SendDecline)] == [code]
    south.reset(started=START - 5)
    south.holdings.admit(world.common)
    assert [e.code for e in south.voter.handle(START, asked) if isinstance(e, SendDecline)] == ["starting"]


def test_rejects_input_containing_withheld_column(world: MemoryCoalition, north: MemoryOrganization) -> None:
    """An actuation that carries a column which the permit left out is no lineage."""
    patients = north.record_materialization(obtain_permit(world, north.intent("patients")))
    columns = ("time", "age")
    tracked = world.decide(
        north.intent("released", inputs=(patients.id,), columns=columns, purpose="survival_study")
    )
    assert [c.obligations[0].code for c in tracked.permit.body.claims] == ["min_group_rows"]
    held = north.holdings.get(tracked.permit.id)
    assert held is not None
    honest = north.record_materialization(tracked.permit.record)
    body = north.holdings.get(honest.id).body
    assert body.content.columns == ("time",)
    leaking = north.record_materialization(
        tracked.permit.record, content=msgspec.structs.replace(body.content, columns=("time", "age"))
    )
    refused = world.decide(north.intent("plain/x", inputs=(leaking.id,)))
    assert "column_not_permitted" in causes(refused)


def test_restricted_claim_matches_policy_columns_and_obligations(
    world: MemoryCoalition, north: MemoryOrganization
) -> None:
    patients = north.record_materialization(obtain_permit(world, north.intent("patients")))
    columns = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")
    tracked = world.decide(
        north.intent("released", inputs=(patients.id,), columns=columns, purpose="survival_study")
    )
    claim = tracked.permit.body.claims[0]
    kept = {columns[i] for first, last in claim.extent.columns for i in range(first, last + 1)}
    assert kept == set(NEEDED)
    assert claim.mode is OutcomeKind.RESTRICT
    assert {(o.code, tuple(sorted(o.parameters.items()))) for o in claim.obligations} == {
        ("min_group_rows", (("column", "inst"), ("rows", 5)))
    }


def test_refuses_partition_group_with_mixed_governance(
    world: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A class that mixes items of different governance is refused, whoever drew it up."""
    north = materialize_released_asset(world, NORTH)
    world.distribute_records(*lineage_of(world, north), only=[INSTITUTE])
    plain = institute.record_materialization(obtain_permit(world, institute.intent("plain/own")))
    group = PartitionGroup(
        asset=f"{INSTITUTE}/plain/mixed",
        items=(
            OutputPartition(generation=1, partition="a", inputs=(plain.id,)),
            OutputPartition(generation=1, partition="b", inputs=(north.id,)),
        ),
    )
    tracked = world.decide(institute.intent(groups=(group,)))
    assert "class_mixed" in why_refused(tracked)


def test_refusal_requires_quorum_of_refusing_votes(world: MemoryCoalition) -> None:
    tracked = world.decide(world[NORTH].intent("forbidden/a"))
    assert tracked.status == "refused"
    votes = list(tracked.votes.values())
    epoch = world[NORTH].holdings.epoch
    assert isinstance(tally_votes(votes[:3], tracked.ask, tracked.intent, epoch), RefusalTally)
    assert isinstance(tally_votes(votes[:2], tracked.ask, tracked.intent, epoch), UndecidedTally)


def test_one_unresponsive_member_cannot_block_permit(world: MemoryCoalition) -> None:
    for name in FOUR_MEMBERS:
        right = world.decide(
            world[NORTH].intent("plain/a", run=f"r-{name}"), down=[name] if name != NORTH else []
        )
        assert right.status == "permitted", name
    assert build_full_extent(1, 0).items == ((0, 0),)
    assert CONTEXT.code_files == 1
