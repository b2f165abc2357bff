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


def collect_votes(
    coalition: MemoryCoalition, vote_request: SignedRecord, intent: SignedRecord, now: int = START
) -> dict[str, Any]:
    """Every member's vote on an ask, verified by the requester."""
    votes: dict[str, Any] = {}
    record_set = coalition[intent.header.member].record_set
    for name, member in coalition.members.items():
        for effect in member.voter.handle(now, VoteRequestArrived(vote_request, (intent,))):
            if isinstance(effect, SendVote):
                record_set.admit([effect.vote])
                votes[name] = record_set.get(effect.vote.id)
    return votes


def get_cause_codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def get_need_codes(tracked: Any) -> set[str]:
    return {need.code for need in tracked.needs}


def list_lineage_records(coalition: MemoryCoalition, actuation: SignedRecord) -> list[SignedRecord]:
    """What travels with an actuation: its certificate."""
    record_set = coalition[actuation.header.member].record_set
    return [record.record for record in collect_version_evidence(actuation.id, record_set)]


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def find_forged_permit_problem(coalition: MemoryCoalition, tracked: Any, **changes: Any) -> str:
    """The code of the problem with a permit that North has changed and signed again."""
    north = coalition[NORTH]
    body = msgspec.structs.replace(tracked.permit.body, salt=NO_SALT, **changes)
    record = north.node.create_record("permit", body, START, subject=(tracked.intent.id,))
    north.record_set.admit([record])
    stored_votes = {i: north.record_set.get(i) for i in body.votes}
    problem = find_permit_problem(
        north.record_set.get(record.id), tracked.intent, stored_votes, north.record_set.epoch
    )
    assert problem is not None
    return problem.cause.code


def get_refusal_codes(tracked: Any) -> set[str]:
    assert tracked.status == "refused"
    return get_cause_codes(tracked)


@pytest.fixture
def north(coalition: MemoryCoalition) -> MemoryOrganization:
    return coalition[NORTH]


@pytest.fixture
def institute(coalition: MemoryCoalition) -> MemoryOrganization:
    return coalition[INSTITUTE]


def test_no_vote_subset_yields_unsupported_claim(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """No choice of votes gives a claim that some vote in it does not support by itself."""
    intent = north.intent("plain/a", "forbidden/b")
    tracked = coalition.decide(intent)
    # Bend two votes, so that subsets differ: South refuses all, the Board allows all.
    stored_votes = {v.member: v for v in tracked.votes.values()}
    vote_request = tracked.ask
    verified = tracked.intent
    epoch = north.record_set.epoch
    seen: set[type] = set()
    for size in range(len(stored_votes) + 1):
        for subset in combinations(stored_votes.values(), size):
            result = tally_votes(subset, vote_request, verified, epoch)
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
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """Votes of two asks of one intent never make one certificate."""
    intent = north.intent("plain/a")
    first = coalition.decide(intent)
    permit: Permit = first.permit.body
    north.record_set.admit([intent])
    body = VoteRequest(
        salt=NO_SALT,
        intent=intent.id,
        t=START + 1,
        epochs=(ScopeEpoch(scope=north.record_set.epoch.coalition, epoch=north.record_set.epoch.id),),
        relied=first.ask.body.relied,
    )
    second = north.node.create_record("ask", body, START + 1, subject=(intent.id,))
    others = collect_votes(coalition, second, intent, START + 1)
    assert len(others) == 4
    mixed_votes = tuple(sorted([*permit.votes[:2], others[SOUTH].id]))
    assert find_forged_permit_problem(coalition, first, votes=mixed_votes) == "vote_spliced"


def test_permit_cannot_outlive_its_votes_or_credential(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """A permit ends with the first of its votes, and a vote with the lease or the first credential."""
    north.credential("automation/short", kind="automation", holder_key="node/n1", not_after=START + 90)
    coalition.distribute_records(north.credentials["automation/short"][1])
    tracked = coalition.decide(north.intent("plain/a", who="automation/short"))
    assert tracked.permit.body.expires == START + 90
    assert find_forged_permit_problem(coalition, tracked, expires=START + 600) == "permit_wrong"
    late_decision = coalition.decide(north.intent("plain/b", who="automation/short"), now=START + 91)
    assert "credential_expired" in get_refusal_codes(late_decision)


@pytest.mark.slow
def test_refuses_evidence_spliced_from_another_intent(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    other = north.intent("guarded", run="other")
    intent = north.intent("guarded", run="mine")
    assert "tier_low" in get_cause_codes(coalition.decide(intent, now=START))
    second_intent = north.intent("guarded", run="again")
    tracked = coalition.decide(second_intent, [north.evidence(other)])
    assert "evidence_spliced" in get_refusal_codes(tracked)
    honest_intent = north.intent("guarded", run="honest")
    assert coalition.decide(honest_intent, [north.evidence(honest_intent)]).status == "permitted"


def test_ignores_vote_spliced_from_another_intent(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    first = coalition.decide(north.intent("plain/a", run="one"))
    second = coalition.decide(north.intent("plain/a", run="two"))
    votes = [*list(first.votes.values())[:2], *second.votes.values()][:4]
    counted = tally_votes(votes, first.ask, first.intent, north.record_set.epoch)
    assert isinstance(counted, UndecidedTally)
    assert {v.member for v in counted.votes} == {v.member for v in votes[:2]}


def test_voter_never_casts_two_votes_in_one_round(coalition: MemoryCoalition) -> None:
    """A voter never votes twice for one (intent, t): not for another ask, and the same ask gets the same bytes."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    tracked = coalition.decide(north.intent("plain/a"))
    request_event = VoteRequestArrived(tracked.ask.record, tracked.attached)
    (first,) = [e for e in south.voter.handle(START, request_event) if isinstance(e, SendVote)]
    (repeated_vote,) = [e for e in south.voter.handle(START + 1, request_event) if isinstance(e, SendVote)]
    assert first.vote.to_bytes() == repeated_vote.vote.to_bytes()
    body = msgspec.structs.replace(tracked.ask.body, relied=(), salt=NO_SALT)
    second = north.node.create_record("ask", body, START, subject=(tracked.intent.id,))
    effects = south.voter.handle(START, VoteRequestArrived(second, tracked.attached))
    assert [e.code for e in effects if isinstance(e, SendDecline)] == ["asked_twice"]


def test_voter_that_votes_twice_counts_once(coalition: MemoryCoalition, north: MemoryOrganization) -> None:
    tracked = coalition.decide(north.intent("plain/a"))
    vote = tracked.votes[SOUTH]
    conflicting_vote = coalition[SOUTH].node.create_record(
        "vote",
        msgspec.structs.replace(vote.body, salt=NO_SALT, expires=vote.body.expires - 1),
        START,
        subject=(tracked.intent.id,),
    )
    north.record_set.admit([conflicting_vote])
    votes: list[Any] = [vote, north.record_set.get(conflicting_vote.id), tracked.votes[NORTH]]
    assert isinstance(tally_votes(votes, tracked.ask, tracked.intent, north.record_set.epoch), UndecidedTally)


def test_revocation_affects_only_voters_that_received_it(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """Whoever holds a revocation votes with it and names it; the others decide on what they hold."""
    north.credential("automation/old", kind="automation", holder_key="node/n1")
    credential = north.credentials["automation/old"][1]
    coalition.distribute_records(credential)
    revocation = north.revoke(credential.id)
    coalition.distribute_records(revocation, recipients=[BOARD])
    tracked = coalition.decide(north.intent("plain/a", who="automation/old"))
    board = tracked.votes[BOARD].body
    assert board.adverse == (revocation.id,)
    assert board.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert tracked.status == "permitted"
    assert tracked.votes[BOARD].id not in tracked.permit.body.votes
    coalition.distribute_records(revocation, recipients=[SOUTH])
    undecided = coalition.decide(north.intent("plain/b", who="automation/old"))
    assert undecided.status == "deferred"
    coalition.distribute_records(revocation)
    assert coalition.decide(north.intent("plain/c", who="automation/old")).status == "refused"


@pytest.mark.slow
def test_suspension_by_authorized_issuer_refuses_until_it_expires(coalition: MemoryCoalition) -> None:
    """From when a voter holds it, to before its end, and only by who may revoke."""
    north = coalition[NORTH]
    board = coalition[BOARD]
    credential = north.credentials["automation/main"][1]
    coalition.distribute_records(board.suspend(credential.id, START + 100))
    assert coalition.decide(north.intent("plain/a")).status == "permitted"
    suspension = north.suspend(credential.id, START + 100)
    coalition.distribute_records(suspension)
    suspended_decision = coalition.decide(north.intent("plain/b"))
    assert "credential_revoked" in get_refusal_codes(suspended_decision)
    assert all(vote.body.adverse == (suspension.id,) for vote in suspended_decision.votes.values())
    assert coalition.decide(north.intent("plain/c"), now=START + 99).status == "refused"
    later_decision = coalition.decide(north.intent("plain/d"), now=START + 100)
    assert later_decision.status == "permitted"
    assert all(vote.body.adverse == () for vote in later_decision.votes.values())


@pytest.mark.slow
def test_unauthorized_adverse_record_is_ignored(coalition: MemoryCoalition) -> None:
    """One liar's invented failure, or a revocation by another organization, blocks nobody."""
    north = coalition[NORTH]
    board = coalition[BOARD]
    credential = north.credentials["automation/main"][1]
    unauthorized_revocation = board.revoke(credential.id)
    patients = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    failed = board.observe(patients.id, "failed")
    coalition.distribute_records(unauthorized_revocation, failed)
    tracked = coalition.decide(north.intent("plain/a", inputs=(patients.id,)))
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())
    authorized_report = north.observe(patients.id, "failed")
    coalition.distribute_records(authorized_report)
    refused = coalition.decide(north.intent("plain/b", inputs=(patients.id,)))
    assert "observation_failed" in get_refusal_codes(refused)


def test_key_certified_by_two_members_counts_once(coalition: MemoryCoalition) -> None:
    """A node key that two organizations certify counts for one of them."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    board = coalition[BOARD]
    shared = south.owner.create_record(
        "node_certificate",
        msgspec.structs.replace(
            coalition.members[SOUTH].record_set.get(south.certificate.id).body,
            node=f"spiffe://{SOUTH}/node/n2",
            key=derive_test_key(f"{BOARD}/node/n1").public_key,
            salt=NO_SALT,
        ),
        START,
        name="n2",
    )
    coalition.distribute_records(shared)
    tracked = coalition.decide(north.intent("plain/a"), down=[INSTITUTE])
    vote = tracked.votes[BOARD]
    twin_author = SigningIdentity(
        SOUTH, derive_test_key(f"{BOARD}/node/n1"), sha256(b"x"), shared.id, board.node.coalition
    )
    conflicting_vote = twin_author.create_record(
        "vote", msgspec.structs.replace(vote.body, salt=NO_SALT), START, subject=(tracked.intent.id,)
    )
    north.record_set.admit([conflicting_vote])
    assert north.record_set.get(conflicting_vote.id) is not None
    votes: list[Any] = [tracked.votes[NORTH], vote, north.record_set.get(conflicting_vote.id)]
    result = tally_votes(votes, tracked.ask, tracked.intent, north.record_set.epoch)
    assert isinstance(result, UndecidedTally)
    assert (
        find_forged_permit_problem(coalition, tracked, votes=tuple(sorted(v.id for v in votes)))
        == "vote_twice"
    )


@pytest.mark.slow
def test_intermediate_step_cannot_launder_ownership(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """What is pooled from a clinic's rows stays under the clinic's say, until the clinic releases it."""
    north = materialize_released_asset(coalition, NORTH)
    coalition.distribute_records(*list_lineage_records(coalition, north), recipients=[INSTITUTE])
    intermediate_version = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/hop", inputs=(north.id,)))
    )
    assert set(intermediate_version.header.governance.owners) == {INSTITUTE, NORTH}
    second = institute.intent("plain/second", inputs=(intermediate_version.id,))
    tracked = coalition.decide(second, down=[NORTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs if n.code == "consent"} == {NORTH}
    coalition.distribute_records(coalition[NORTH].transition(f"{INSTITUTE}/plain/third"))
    third = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/third", inputs=(intermediate_version.id,)))
    )
    assert third.header.governance.owners == (INSTITUTE,)
    after = coalition.decide(institute.intent("plain/after", inputs=(third.id,)), down=[NORTH])
    assert after.status == "permitted"


def test_refuses_input_whose_record_omits_an_owner(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A writer that states a milder governance state than its permit gave is refused at the next use."""
    north = materialize_released_asset(coalition, NORTH)
    coalition.distribute_records(*list_lineage_records(coalition, north), recipients=[INSTITUTE])
    permit = obtain_permit(coalition, institute.intent("plain/hop", inputs=(north.id,)))
    stored_permit = institute.record_set.get(permit.id)
    assert stored_permit is not None
    state: GovernanceState = compute_output_state(stored_permit.body.claims[0])
    forged_version = institute.record_materialization(
        permit, governance=msgspec.structs.replace(state, owners=(INSTITUTE,))
    )
    tracked = coalition.decide(institute.intent("plain/second", inputs=(forged_version.id,)))
    assert "governance_state_wrong" in get_refusal_codes(tracked)


def test_owner_without_standing_consent_cannot_be_outvoted(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    north = materialize_released_asset(coalition, NORTH)
    south = materialize_released_asset(coalition, SOUTH)
    coalition.distribute_records(
        *list_lineage_records(coalition, north),
        *list_lineage_records(coalition, south),
        recipients=[INSTITUTE],
    )
    standing_consent = coalition[SOUTH].owner_policy(released=("standing", START + YEAR))
    coalition.distribute_records(standing_consent)
    intent = institute.intent("plain/x", inputs=(north.id, south.id))
    tracked = coalition.decide(intent, down=[NORTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs} == {NORTH}
    with_north = coalition.decide(institute.intent("plain/y", inputs=(north.id, south.id)), down=[SOUTH])
    assert with_north.status == "permitted"


def test_self_approval_does_not_count(coalition: MemoryCoalition, institute: MemoryOrganization) -> None:
    institute.credential(
        "operator/both",
        classes=("data-steward", "data-protection-officer"),
        actions=("approve", "materialize"),
    )
    coalition.distribute_records(institute.credentials["operator/both"][1])
    intent = institute.intent("pooled", who="operator/both")
    ticket = institute.ticket("operator/both", ["pooled"])
    self_approval = institute.approve("operator/both", intent)
    institute.record_set.admit([self_approval])
    tracked = coalition.decide(intent, [ticket, self_approval])
    assert tracked.status == "deferred"
    assert any(
        c.code == "approval_not_counted" and c.parameters["reason"] == "own_intent" for c in tracked.causes
    )


def test_mismatched_or_expired_approval_does_not_count(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    coalition[SOUTH].credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    coalition.distribute_records(coalition[SOUTH].credentials["operator/dpo"][1])
    invalid_changes: tuple[dict[str, Any], ...] = (
        {"shown": sha256(b"another page")},
        {"not_after": START - 1},
    )
    for number, changes in enumerate(invalid_changes):
        intent = institute.intent("pooled", run=f"run-{number}")
        institute.record_set.admit([coalition[SOUTH].approve("operator/dpo", intent, **changes)])
        assert coalition.decide(intent).status == "deferred"
    other = institute.intent("pooled", run="other")
    own_intent = institute.intent("pooled", run="mine")
    institute.record_set.admit([coalition[SOUTH].approve("operator/dpo", other)])
    assert coalition.decide(own_intent).status == "deferred"
    institute.record_set.admit([coalition[SOUTH].approve("operator/dpo", own_intent)])
    second_intent = institute.intent("pooled", run="again")
    institute.record_set.admit([coalition[SOUTH].approve("operator/dpo", second_intent)])
    assert coalition.decide(second_intent).status == "permitted"


def test_refuses_agent_acting_outside_delegated_scope(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    institute.credential("operator/lead", delegations=2)
    institute.credential(
        "agent/fitter",
        kind="agent",
        delegator="operator/lead",
        assets=(f"{INSTITUTE}/plain/fit",),
        delegations=0,
    )
    coalition.distribute_records(
        institute.credentials["operator/lead"][1], institute.credentials["agent/fitter"][1]
    )
    inside = institute.intent("plain/fit", who="agent/fitter")
    assert coalition.decide(inside, [institute.ticket("agent/fitter", ["plain/**"])]).status == "permitted"
    outside = institute.intent("plain/other", who="agent/fitter", run="run-2")
    tracked = coalition.decide(outside, [institute.ticket("agent/fitter", ["plain/**"], run="run-2")])
    assert tracked.status == "refused"
    bound = [c for c in tracked.causes if c.code == "credential_bound"]
    assert bound[0].parameters["bound"] == "assets"
    assert bound[0].parameters["wanted"] == f"{INSTITUTE}/plain/other"


def test_agent_needs_signed_ticket_for_current_run(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A credential alone moves nothing: who holds it signs a ticket for this run."""
    institute.credential("agent/a", kind="agent")
    coalition.distribute_records(institute.credentials["agent/a"][1])
    tracked = coalition.decide(institute.intent("plain/a", who="agent/a"))
    assert tracked.status == "deferred"
    assert get_need_codes(tracked) == {"launch_ticket"}
    stale_ticket = institute.ticket("agent/a", ["plain/**"], run="another-run")
    spliced_decision = coalition.decide(
        institute.intent("plain/a", who="agent/a", run="run-9"), [stale_ticket]
    )
    assert "ticket_bound" in get_refusal_codes(spliced_decision)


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
    coalition: MemoryCoalition, institute: MemoryOrganization, changes: dict[str, Any], bound: str
) -> None:
    institute.credential("operator/lead", delegations=1, purposes=("care",))
    valid_bounds: dict[str, Any] = {"delegations": 0, "purposes": ("care",)}
    institute.credential("agent/a", kind="agent", delegator="operator/lead", **{**valid_bounds, **changes})
    coalition.distribute_records(
        institute.credentials["operator/lead"][1], institute.credentials["agent/a"][1]
    )
    tracked = coalition.decide(
        institute.intent("plain/a", who="agent/a"), [institute.ticket("agent/a", ["plain/**"])]
    )
    assert tracked.status == "refused"
    widening_causes = [c for c in tracked.causes if c.code == "credential_widened"]
    assert widening_causes[0].parameters["bound"] == bound


@pytest.mark.slow
def test_preview_never_reaches_production(coalition: MemoryCoalition, north: MemoryOrganization) -> None:
    north.credential(
        "automation/preview",
        kind="automation",
        holder_key="node/n1",
        realms=("preview/feature", "preview/other"),
    )
    coalition.distribute_records(north.credentials["automation/preview"][1])
    preview = north.intent("plain/a", who="automation/preview", realm="preview/feature")
    materialization = north.record_materialization(
        obtain_permit(coalition, preview),
    )
    assert materialization.header.governance is not None
    production_decision = coalition.decide(north.intent("plain/b", inputs=(materialization.id,)))
    assert "preview_input" in get_refusal_codes(production_decision)
    other = coalition.decide(
        north.intent("plain/c", who="automation/preview", realm="preview/other", inputs=(materialization.id,))
    )
    assert "preview_input" in get_cause_codes(other)
    escaping_decision = coalition.decide(north.intent("plain/d", who="automation/preview"))
    assert "credential_bound" in get_refusal_codes(escaping_decision)


@pytest.mark.slow
def test_trust_downgrade_is_deferred_without_transition(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """What was made under tier 1 flows into tier 0 only with every owner's transition."""
    first = north.intent("plain/a")
    materialization = north.record_materialization(obtain_permit(coalition, first, north.evidence(first)))
    assert materialization.header.governance.tier == 1
    tracked = coalition.decide(north.intent("plain/b", inputs=(materialization.id,)))
    assert tracked.status == "deferred"
    assert "trust_slope" in get_cause_codes(tracked)
    coalition.distribute_records(north.transition(f"{NORTH}/plain/c", "trust", tier_to=0))
    downgraded_decision = coalition.decide(north.intent("plain/c", inputs=(materialization.id,)))
    assert downgraded_decision.status == "permitted"
    attested_intent = north.intent("plain/d", inputs=(materialization.id,))
    assert coalition.decide(attested_intent, [north.evidence(attested_intent)]).status == "permitted"


def test_refuses_write_to_another_members_namespace(coalition: MemoryCoalition) -> None:
    tracked = coalition.decide(coalition[NORTH].intent(f"{SOUTH}/plain/a"))
    assert "not_the_writer" in get_refusal_codes(tracked)


def test_declines_backdated_or_postdated_vote_request(coalition: MemoryCoalition) -> None:
    """A voter votes only on a t around its own clock, and not before its start plus the margin."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    tracked = coalition.decide(north.intent("plain/a"))
    request_event = VoteRequestArrived(tracked.ask.record, tracked.attached)
    for now, code in ((START + 31, "clock"), (START - 6, "clock")):
        fresh_voter = MemoryCoalition()[SOUTH].voter
        assert [e.code for e in fresh_voter.handle(now, request_event) if isinstance(e, SendDecline)] == [
            code
        ]
    south.reset(started=START - 5)
    south.record_set.admit(coalition.common)
    assert [e.code for e in south.voter.handle(START, request_event) if isinstance(e, SendDecline)] == [
        "starting"
    ]


def test_rejects_input_containing_withheld_column(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    """An actuation that carries a column which the permit left out is no lineage."""
    patients = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    columns = ("time", "age")
    tracked = coalition.decide(
        north.intent("released", inputs=(patients.id,), columns=columns, purpose="survival_study")
    )
    assert [c.obligations[0].code for c in tracked.permit.body.claims] == ["min_group_rows"]
    stored_permit = north.record_set.get(tracked.permit.id)
    assert stored_permit is not None
    honest_version = north.record_materialization(tracked.permit.record)
    body = north.record_set.get(honest_version.id).body
    assert body.content.columns == ("time",)
    leaking_version = north.record_materialization(
        tracked.permit.record, content=msgspec.structs.replace(body.content, columns=("time", "age"))
    )
    refused = coalition.decide(north.intent("plain/x", inputs=(leaking_version.id,)))
    assert "column_not_permitted" in get_cause_codes(refused)


def test_restricted_claim_matches_policy_columns_and_obligations(
    coalition: MemoryCoalition, north: MemoryOrganization
) -> None:
    patients = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    columns = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")
    tracked = coalition.decide(
        north.intent("released", inputs=(patients.id,), columns=columns, purpose="survival_study")
    )
    claim = tracked.permit.body.claims[0]
    kept_columns = {columns[i] for first, last in claim.extent.columns for i in range(first, last + 1)}
    assert kept_columns == set(NEEDED)
    assert claim.mode is OutcomeKind.RESTRICT
    assert {
        (obligation.code, tuple(sorted(obligation.parameters.items()))) for obligation in claim.obligations
    } == {("min_group_rows", (("column", "inst"), ("rows", 5)))}


def test_refuses_partition_group_with_mixed_governance(
    coalition: MemoryCoalition, institute: MemoryOrganization
) -> None:
    """A class that mixes items of different governance is refused, whoever drew it up."""
    north = materialize_released_asset(coalition, NORTH)
    coalition.distribute_records(*list_lineage_records(coalition, north), recipients=[INSTITUTE])
    plain = institute.record_materialization(obtain_permit(coalition, institute.intent("plain/own")))
    group = PartitionGroup(
        asset=f"{INSTITUTE}/plain/mixed",
        items=(
            OutputPartition(generation=1, partition="a", inputs=(plain.id,)),
            OutputPartition(generation=1, partition="b", inputs=(north.id,)),
        ),
    )
    tracked = coalition.decide(institute.intent(groups=(group,)))
    assert "class_mixed" in get_refusal_codes(tracked)


def test_refusal_requires_quorum_of_refusing_votes(coalition: MemoryCoalition) -> None:
    tracked = coalition.decide(coalition[NORTH].intent("forbidden/a"))
    assert tracked.status == "refused"
    votes = list(tracked.votes.values())
    epoch = coalition[NORTH].record_set.epoch
    assert isinstance(tally_votes(votes[:3], tracked.ask, tracked.intent, epoch), RefusalTally)
    assert isinstance(tally_votes(votes[:2], tracked.ask, tracked.intent, epoch), UndecidedTally)


def test_one_unresponsive_member_cannot_block_permit(coalition: MemoryCoalition) -> None:
    for name in FOUR_MEMBERS:
        right = coalition.decide(
            coalition[NORTH].intent("plain/a", run=f"r-{name}"), down=[name] if name != NORTH else []
        )
        assert right.status == "permitted", name
    assert build_full_extent(1, 0).items == ((0, 0),)
    assert CONTEXT.code_files == 1
