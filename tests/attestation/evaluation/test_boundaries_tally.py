"""Tests vote counting by violating each condition of a vote, a permit, and a refusal in isolation."""

from __future__ import annotations

from dataclasses import replace
from types import MappingProxyType
from typing import Any

import msgspec
import pytest

from altered_records import with_header_changes
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.tally import (
    PermitTally,
    RefusalTally,
    UndecidedTally,
    find_permit_problem,
    find_refusal_problem,
    find_vote_problem,
    select_countable_votes,
    tally_votes,
)
from comity.protocol.bodies.execution import (
    Claim,
    GroupEvaluation,
    Permit,
    Refusal,
    ScopeEpoch,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import Member
from comity.protocol.bodies.outcome import Cause, Extent, Need, Obligation, Outcome, OutcomeKind
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import LEASE_S
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from memory_coalition import (
    BOARD,
    ENGINE,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    derive_test_key,
)

STATE = GovernanceState(tier=0, realm="production", owners=(NORTH,), purpose="care", weight=500_000)
FULL_EXTENT = Extent(items=((0, 0),), columns=((0, 3),))
COLUMNS = ("a", "b", "c", "d")
ROWS = Obligation(code="min_group_rows", parameters={"rows": 5})


def build_evaluation(
    mode: OutcomeKind = OutcomeKind.EXECUTE,
    columns: tuple[tuple[int, int], ...] = ((0, 3),),
    *obligations: Obligation,
    live: tuple[str, ...] = (),
    state: GovernanceState = STATE,
    cause: str = "",
    need: str = "",
) -> GroupEvaluation:
    below = mode.rank < OutcomeKind.RESTRICT.rank
    outcome = Outcome(
        mode=mode,
        extent=Extent() if below else Extent(items=((0, 0),), columns=columns),
        obligations=obligations,
        causes=(Cause(code=cause),) if cause else (),
        needs=(Need(code=need),) if need else (),
    )
    return GroupEvaluation(outcome=outcome, weight=500_000, state=state, live=live)


REFUSES = build_evaluation(OutcomeKind.REFUSE, cause="forbidden_class")
DEFERS = build_evaluation(OutcomeKind.DEFER, cause="tier_low", need="tier")
ALLOWS = build_evaluation()


class TallyScenario:
    """An intent of North's with some classes, its ask, and votes as each member would cast them."""

    def __init__(self, classes: int = 1, t: int = START, members: tuple[str, ...] = FOUR_MEMBERS) -> None:
        self.memory_coalition = MemoryCoalition(members)
        self.north = self.memory_coalition[NORTH]
        self.epoch = self.north.record_set.epoch
        assets = [f"plain/{number}" for number in range(classes)]
        self.intent = self.verified(self.north.intent(*assets, columns=COLUMNS))
        body = VoteRequest(
            salt=NO_SALT,
            intent=self.intent.id,
            t=t,
            epochs=(ScopeEpoch(scope=self.epoch.coalition, epoch=self.epoch.id),),
            relied=(),
        )
        self.t = t
        self.ask = self.verified(self.north.node.create_record("ask", body, START, subject=(self.intent.id,)))
        scope = {"scope": self.epoch.coalition, "epoch": self.epoch.id}
        self.round = {"salt": NO_SALT, "intent": self.intent.id, "ask": self.ask.id, "t": t, **scope}

    def verified(self, record: Any) -> VerifiedRecord[Any]:
        self.north.record_set.admit([record])
        stored_record = self.north.record_set.get(record.id)
        assert stored_record is not None
        return stored_record

    def vote(self, member: str, *evaluations: GroupEvaluation, author: Any = None, **changes: Any) -> Any:
        body = Vote(
            **self.round,
            engine=ENGINE,
            expires=self.t + 600,
            judgements=evaluations or (ALLOWS,),
            working=sha256(b"working"),
        )
        author = author or self.memory_coalition[member].node
        return self.verified(author.create_record("vote", msgspec.structs.replace(body, **changes), START))

    def tally(self, *votes: Any) -> Any:
        return tally_votes(votes, self.ask, self.intent, self.epoch)

    def permitted(self, *votes: Any) -> PermitTally:
        result = self.tally(*votes)
        assert isinstance(result, PermitTally)
        return result

    def find_vote_problem(self, vote: Any, **changes: Any) -> str | None:
        finding = find_vote_problem(vote, self.ask.id, self.intent, self.t, changes.get("epoch", self.epoch))
        return finding.cause.code if finding is not None else None

    def permit(self, *votes: Any, coalition: bytes | None = None, **changes: Any) -> str | None:
        """What is wrong with a permit that rests on these votes."""
        build_claim = Claim(index=0, mode=OutcomeKind.EXECUTE, extent=FULL_EXTENT, state=STATE)
        body = Permit(
            **self.round,
            claims=(build_claim,),
            votes=tuple(sorted(vote.id for vote in votes)),
            expires=self.t + 600,
        )
        author = changes.pop("author", self.north.node)
        stored_votes = changes.pop("held", {vote.id: vote for vote in votes})
        record = self.verified(
            author.create_record("permit", msgspec.structs.replace(body, **changes), START)
        )
        record = with_header_changes(record, coalition=coalition) if coalition else record
        finding = find_permit_problem(record, self.intent, stored_votes, self.epoch)
        return finding.cause.code if finding is not None else None

    def refusal(self, *votes: Any, **changes: Any) -> str | None:
        body = Refusal(**self.round, votes=tuple(sorted(vote.id for vote in votes)))
        stored_votes = changes.pop("held", {vote.id: vote for vote in votes})
        record = self.verified(
            self.north.node.create_record("refusal", msgspec.structs.replace(body, **changes), START)
        )
        finding = find_refusal_problem(record, self.intent, stored_votes, self.epoch)
        return finding.cause.code if finding is not None else None


@pytest.fixture
def scenario() -> TallyScenario:
    return TallyScenario()


# One vote

OTHER = sha256(b"another")


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, None),
        ({"ask": OTHER}, "vote_spliced"),
        ({"intent": OTHER}, "vote_spliced"),
        ({"t": START + 1}, "vote_spliced"),
        ({"epoch": OTHER}, "vote_of_another_epoch"),
        ({"scope": OTHER}, "vote_of_another_epoch"),
        ({"engine": OTHER}, "engine_unknown"),
        ({"expires": START}, "vote_wrong"),
        ({"expires": START + LEASE_S + 1}, "vote_wrong"),
        ({"judgements": (ALLOWS, ALLOWS)}, "vote_wrong"),
    ],
)
def test_vote_must_match_round_epoch_and_engine(
    scenario: TallyScenario, changes: dict[str, Any], code: str | None
) -> None:
    vote = scenario.vote(SOUTH, **changes)
    assert scenario.find_vote_problem(vote) == code
    others = [scenario.vote(name) for name in (NORTH, BOARD)]
    assert isinstance(scenario.tally(vote, *others), PermitTally if code is None else UndecidedTally)
    assert scenario.permit(vote, *others) == code
    refusal_changes = {**changes, "judgements": (REFUSES,) * len(changes.get("judgements", (ALLOWS,)))}
    opposing_votes = [
        scenario.vote(SOUTH, **refusal_changes),
        *(scenario.vote(name, REFUSES) for name in (NORTH, BOARD)),
    ]
    assert isinstance(scenario.tally(*opposing_votes), RefusalTally if code is None else UndecidedTally)
    assert scenario.refusal(*opposing_votes) == code


def test_accepts_vote_lifetime_from_one_second_to_full_lease(scenario: TallyScenario) -> None:
    for seconds in (1, LEASE_S):
        assert scenario.find_vote_problem(scenario.vote(SOUTH, expires=START + seconds)) is None


def test_rejects_other_record_kind_as_vote(scenario: TallyScenario) -> None:
    assert scenario.find_vote_problem(scenario.intent) == "vote_wrong"


def test_rejects_vote_from_another_coalition(scenario: TallyScenario) -> None:
    vote = scenario.vote(SOUTH)
    moved = with_header_changes(vote, coalition=OTHER)
    assert scenario.find_vote_problem(moved) == "vote_of_another_epoch"


@pytest.mark.parametrize(("t", "code"), [(START - YEAR - 1, "vote_before_epoch"), (START - YEAR, None)])
def test_rejects_vote_before_epoch_start(t: int, code: str | None) -> None:
    scenario = TallyScenario(t=t)
    assert scenario.find_vote_problem(scenario.vote(SOUTH)) == code


def test_vote_requires_member_and_key_listed_in_epoch(scenario: TallyScenario) -> None:
    vote = scenario.vote(SOUTH)
    members = dict(scenario.epoch.members)
    left = replace(scenario.epoch, members=MappingProxyType({m: b for m, b in members.items() if m != SOUTH}))
    assert scenario.find_vote_problem(vote, epoch=left) == "vote_by_stranger"
    members[SOUTH] = Member(SOUTH, (derive_test_key("another key of South").public_key,), (SOUTH,))
    rekeyed_epoch = replace(scenario.epoch, members=MappingProxyType(members))
    assert scenario.find_vote_problem(vote, epoch=rekeyed_epoch) == "vote_key_not_in_force"


@pytest.mark.parametrize(
    ("times", "code"),
    [
        ({"not_before": START}, None),
        ({"not_before": START + 1}, "vote_key_not_in_force"),
        ({"not_after": START + 1}, None),
        ({"not_after": START}, "vote_key_not_in_force"),
    ],
)
def test_vote_counts_only_while_its_key_is_valid(
    scenario: TallyScenario, times: dict[str, int], code: str | None
) -> None:
    south = scenario.memory_coalition[SOUTH]
    certificate = south.certify("n2", **times)
    scenario.verified(certificate)
    assert (
        scenario.find_vote_problem(scenario.vote(SOUTH, author=south.build_node_identity("n2", certificate)))
        == code
    )


# Several votes


def test_only_smallest_id_counts_among_one_members_votes(scenario: TallyScenario) -> None:
    votes = [scenario.vote(SOUTH, expires=START + 100 + n) for n in range(5)]
    first = min(votes, key=lambda v: v.id)
    for order in (votes, votes[::-1]):
        assert select_countable_votes(order, scenario.ask, scenario.intent, scenario.epoch) == (first,)


def test_invalid_votes_do_not_displace_valid_vote(scenario: TallyScenario) -> None:
    wrong_votes = [scenario.vote(SOUTH, ask=sha256(b"%d" % n)) for n in range(5)]
    right = scenario.vote(SOUTH)
    assert select_countable_votes([*wrong_votes, right], scenario.ask, scenario.intent, scenario.epoch) == (
        right,
    )
    assert scenario.tally(*wrong_votes).votes == ()


def test_counted_votes_are_sorted_by_member(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in FOUR_MEMBERS]
    countable_votes = select_countable_votes(votes, scenario.ask, scenario.intent, scenario.epoch)
    assert [vote.member for vote in countable_votes] == sorted(FOUR_MEMBERS)


def test_two_votes_from_one_member_count_once(scenario: TallyScenario) -> None:
    """Neither under one key, nor under the keys of two of its nodes."""
    south = scenario.memory_coalition[SOUTH]
    certificate = south.certify("n2")
    scenario.verified(certificate)
    second = south.build_node_identity("n2", certificate)
    for second_vote in (scenario.vote(SOUTH, expires=START + 500), scenario.vote(SOUTH, author=second)):
        votes = (scenario.vote(NORTH), scenario.vote(SOUTH), second_vote)
        assert isinstance(scenario.tally(*votes), UndecidedTally)
        assert scenario.permit(*votes) == "vote_twice"
    repeated_refusals = scenario.vote(SOUTH, REFUSES), scenario.vote(SOUTH, REFUSES, expires=START + 500)
    assert scenario.refusal(scenario.vote(NORTH, REFUSES), *repeated_refusals) == "vote_twice"
    nodes = scenario.vote(SOUTH, REFUSES), scenario.vote(SOUTH, REFUSES, author=second)
    assert scenario.refusal(scenario.vote(NORTH, REFUSES), *nodes) == "no_quorum"


def test_key_shared_by_two_members_counts_once(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in (NORTH, SOUTH, BOARD)]
    shared = with_header_changes(votes[2], key=votes[1].header.key)
    input_votes = [*votes[:2], shared]
    assert len(select_countable_votes(input_votes, scenario.ask, scenario.intent, scenario.epoch)) == 2
    assert isinstance(scenario.tally(*input_votes), UndecidedTally)
    assert scenario.permit(*input_votes) == "vote_twice"
    refusing_votes = [scenario.vote(name, REFUSES) for name in (NORTH, SOUTH)]
    tampered_vote = with_header_changes(scenario.vote(BOARD, REFUSES), key=refusing_votes[1].header.key)
    assert scenario.refusal(*refusing_votes, tampered_vote) == "vote_twice"


# What is decided


def test_refusal_requires_quorum_and_reports_causes(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name, REFUSES) for name in (NORTH, SOUTH, BOARD)]
    result = scenario.tally(*votes, scenario.vote(INSTITUTE, ALLOWS))
    assert isinstance(result, RefusalTally)
    assert {vote.member for vote in result.votes} == {NORTH, SOUTH, BOARD}
    assert {cause.code for cause in result.causes} == {"forbidden_class"}
    assert isinstance(scenario.tally(*votes[:2], scenario.vote(INSTITUTE, ALLOWS)), UndecidedTally)


def test_refusing_one_partition_group_still_permits_others() -> None:
    scenario = TallyScenario(classes=2)
    votes = [scenario.vote(name, REFUSES, ALLOWS) for name in (NORTH, SOUTH, BOARD)]
    result = scenario.permitted(*votes)
    assert [build_claim.index for build_claim in result.claims] == [1]
    assert scenario.refusal(*votes) == "claim_unsupported"


def test_deferring_votes_do_not_count_as_refusal(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name, DEFERS) for name in (NORTH, SOUTH, BOARD)]
    result = scenario.tally(*votes)
    assert isinstance(result, UndecidedTally)
    assert {cause.code for cause in result.causes} == {"tier_low"}
    assert {need.code for need in result.needs} == {"tier"}
    assert scenario.refusal(*votes) == "claim_unsupported"


def test_tally_below_quorum_is_undecided_and_reports_vote_count(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in (NORTH, SOUTH)]
    result = scenario.tally(*votes)
    assert isinstance(result, UndecidedTally)
    assert [cause.parameters for cause in result.causes if cause.code == "no_quorum"] == [
        {"votes": 2, "quorum": 3}
    ]
    split_votes = [scenario.vote(NORTH), scenario.vote(SOUTH), scenario.vote(BOARD, DEFERS)]
    assert "no_quorum" not in {cause.code for cause in scenario.tally(*split_votes).causes}


def test_permit_selects_owner_votes_then_members_by_name(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name, build_evaluation(live=(SOUTH,))) for name in FOUR_MEMBERS]
    result = scenario.permitted(*votes)
    assert {vote.member for vote in result.votes} == {SOUTH, *sorted(set(FOUR_MEMBERS) - {SOUTH})[:2]}
    assert result.claims[0].live == (SOUTH,)
    assert [vote.id for vote in result.votes] == sorted(vote.id for vote in result.votes)


def test_claim_needs_votes_of_all_required_owners_beyond_quorum(scenario: TallyScenario) -> None:
    """Live owners beyond a quorum are all among the voters; those that are silent make it no claim."""
    all_members = tuple(sorted(FOUR_MEMBERS))
    votes = [scenario.vote(name, build_evaluation(live=all_members)) for name in FOUR_MEMBERS]
    result = scenario.permitted(*votes)
    assert len(result.votes) == 4
    incomplete_tally = scenario.tally(*votes[:3])
    assert isinstance(incomplete_tally, UndecidedTally)
    missing = votes[3].member
    assert [c.parameters for c in incomplete_tally.causes if c.code == "owner_silent"] == [
        {"member": missing}
    ]
    assert [n.parameters for n in incomplete_tally.needs if n.code == "consent"] == [{"member": missing}]


def test_permit_includes_owner_vote_for_any_partition_group() -> None:
    scenario = TallyScenario(classes=2)
    votes = [scenario.vote(name, ALLOWS, build_evaluation(live=(SOUTH,))) for name in FOUR_MEMBERS]
    result = scenario.permitted(*votes)
    assert SOUTH in {vote.member for vote in result.votes}
    assert [build_claim.index for build_claim in result.claims] == [0, 1]


def test_differing_votes_yield_widest_claim_with_quorum(scenario: TallyScenario) -> None:
    """Three of four that allow all carry it; the fourth, that allows less, is left out."""
    restricting_vote = scenario.vote(BOARD, build_evaluation(OutcomeKind.RESTRICT, ((0, 1),)))
    allowing_votes = [scenario.vote(name) for name in (NORTH, SOUTH, INSTITUTE)]
    result = scenario.permitted(restricting_vote, *allowing_votes)
    assert result.claims[0].mode is OutcomeKind.EXECUTE
    assert {vote.member for vote in result.votes} == {NORTH, SOUTH, INSTITUTE}
    narrow_result = scenario.permitted(restricting_vote, *allowing_votes[:2])
    assert (narrow_result.claims[0].mode, narrow_result.claims[0].extent.columns) == (
        OutcomeKind.RESTRICT,
        ((0, 1),),
    )


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("dissenter", FOUR_MEMBERS)
@pytest.mark.parametrize(
    "stricter_evaluation",
    [
        build_evaluation(OutcomeKind.RESTRICT, ((0, 2),)),
        build_evaluation(OutcomeKind.RESTRICT, ((0, 3),), ROWS),
        REFUSES,
        DEFERS,
    ],
    ids=["columns", "obligation", "refuses", "defers"],
)
def test_single_stricter_vote_does_not_narrow_claim(
    scenario: TallyScenario, dissenter: str, stricter_evaluation: GroupEvaluation
) -> None:
    votes = [
        scenario.vote(name, stricter_evaluation if name == dissenter else ALLOWS) for name in FOUR_MEMBERS
    ]
    result = scenario.permitted(*votes)
    assert (result.claims[0].mode, result.claims[0].extent, result.claims[0].obligations) == (
        OutcomeKind.EXECUTE,
        FULL_EXTENT,
        (),
    )


def test_tally_prefers_more_columns_over_fewer_obligations(scenario: TallyScenario) -> None:
    wide_evaluation = build_evaluation(OutcomeKind.RESTRICT, ((0, 3),), ROWS)
    narrow_evaluation = build_evaluation(OutcomeKind.RESTRICT, ((0, 1),))
    result = scenario.permitted(
        scenario.vote(NORTH, wide_evaluation),
        scenario.vote(SOUTH, wide_evaluation),
        scenario.vote(BOARD, narrow_evaluation),
        scenario.vote(INSTITUTE),
    )
    assert {vote.member for vote in result.votes} == {NORTH, SOUTH, INSTITUTE}


def test_tally_uses_all_votes_when_no_subset_suffices(scenario: TallyScenario) -> None:
    """The set of all votes is one of the sets: an owner in it may be live for some voter only."""
    votes = [
        scenario.vote(name, build_evaluation(live=(FOUR_MEMBERS[(n + 1) % 4],)))
        for n, name in enumerate(FOUR_MEMBERS)
    ]
    result = scenario.permitted(*votes)
    assert len(result.votes) == 4
    assert result.claims[0].live == tuple(sorted(FOUR_MEMBERS))


def test_votes_with_different_governance_state_do_not_combine(scenario: TallyScenario) -> None:
    milder_state = msgspec.structs.replace(STATE, owners=(BOARD,))
    votes = [
        scenario.vote(NORTH),
        scenario.vote(SOUTH),
        scenario.vote(BOARD, build_evaluation(state=milder_state)),
    ]
    assert isinstance(scenario.tally(*votes), UndecidedTally)
    assert scenario.permit(*votes) == "claim_unsupported"


def test_permit_expires_with_earliest_expiring_vote(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name, expires=START + 600 - n) for n, name in enumerate((NORTH, SOUTH, BOARD))]
    result = scenario.permitted(*votes)
    assert result.expires == START + 598
    assert scenario.permit(*votes, expires=START + 598) is None
    assert scenario.permit(*votes, expires=START + 599) == "permit_wrong"


def test_tally_selects_smallest_vote_set_among_equal_claims(scenario: TallyScenario) -> None:
    """What voters weighed differently makes no other claim."""
    evaluations = [msgspec.structs.replace(ALLOWS, weight=400_000 + n) for n in range(4)]
    votes = [
        scenario.vote(name, evaluation)
        for name, evaluation in zip(sorted(FOUR_MEMBERS), evaluations, strict=True)
    ]
    result = scenario.permitted(*votes)
    assert {vote.id for vote in result.votes} == {vote.id for vote in votes[:3]}


def test_non_voting_owner_does_not_enlarge_vote_set() -> None:
    scenario = TallyScenario(classes=2)
    with_former_member = build_evaluation(live=(BOARD, NORTH, SOUTH, "gone.example"))
    result = scenario.permitted(*(scenario.vote(name, ALLOWS, with_former_member) for name in FOUR_MEMBERS))
    assert [build_claim.index for build_claim in result.claims] == [0]
    assert {vote.member for vote in result.votes} == {BOARD, NORTH, SOUTH}


def test_sole_member_vote_decides() -> None:
    scenario = TallyScenario(members=(NORTH,))
    assert isinstance(scenario.tally(scenario.vote(NORTH)), PermitTally)
    assert isinstance(scenario.tally(), UndecidedTally)
    assert scenario.permit(scenario.vote(NORTH)) is None
    assert isinstance(scenario.tally(scenario.vote(NORTH, REFUSES)), RefusalTally)


# A permit, read again


def build_claim(
    index: int = 0, mode: OutcomeKind = OutcomeKind.EXECUTE, extent: Extent = FULL_EXTENT, **fields: Any
) -> Claim:
    arguments: dict[str, Any] = {"state": STATE, **fields}
    return Claim(index=index, mode=mode, extent=extent, **arguments)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({}, None),
        ({"intent": OTHER}, "permit_foreign"),
        ({"scope": OTHER}, "permit_of_another_epoch"),
        ({"epoch": OTHER}, "permit_of_another_epoch"),
        ({"ask": OTHER}, "vote_spliced"),
        ({"t": START + 1}, "vote_spliced"),
        ({"expires": START + 599}, None),
        ({"expires": START + 601}, "permit_wrong"),
        ({"claims": (build_claim(1),)}, "claim_unsupported"),
        ({"claims": (build_claim(), build_claim())}, "permit_wrong"),
        ({"claims": (build_claim(live=(INSTITUTE,)),)}, "owner_silent"),
        ({"claims": (build_claim(live=(NORTH,)),)}, None),
        ({"claims": (build_claim(mode=OutcomeKind.RESTRICT),)}, None),
        ({"claims": (build_claim(mode=OutcomeKind.DEFER),)}, "claim_unsupported"),
        ({"claims": (build_claim(extent=Extent(items=((0, 0),), columns=((0, 4),))),)}, "claim_unsupported"),
        ({"claims": (build_claim(extent=Extent(items=((0, 1),), columns=((0, 3),))),)}, "claim_unsupported"),
        ({"claims": (build_claim(state=msgspec.structs.replace(STATE, tier=1)),)}, "claim_unsupported"),
    ],
)
def test_permit_must_match_its_votes(
    scenario: TallyScenario, changes: dict[str, Any], code: str | None
) -> None:
    votes = [scenario.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert scenario.permit(*votes, **changes) == code


def test_permit_must_be_signed_by_requester(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert scenario.permit(*votes, author=scenario.memory_coalition[SOUTH].node) == "permit_foreign"


def test_rejects_permit_from_another_coalition(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert scenario.permit(*votes) is None
    assert scenario.permit(*votes, coalition=OTHER) == "permit_of_another_epoch"


def test_every_vote_in_permit_must_support_every_claim() -> None:
    scenario = TallyScenario(classes=2)
    votes = [scenario.vote(name, ALLOWS, ALLOWS) for name in (NORTH, SOUTH)]
    last = scenario.vote(BOARD, ALLOWS, REFUSES)
    assert scenario.permit(*votes, last) is None
    assert scenario.permit(*votes, last, claims=(build_claim(0), build_claim(1))) == "claim_unsupported"
    full_vote = scenario.vote(BOARD, ALLOWS, ALLOWS)
    assert scenario.permit(*votes, full_vote, claims=(build_claim(0), build_claim(1))) is None
    assert scenario.permit(*votes, full_vote, claims=(build_claim(1), build_claim(0))) == "permit_wrong"


def test_claim_must_include_obligations_and_owners_of_every_vote(scenario: TallyScenario) -> None:
    votes = [scenario.vote(NORTH), scenario.vote(SOUTH)]
    vote_with_obligation = scenario.vote(BOARD, build_evaluation(OutcomeKind.RESTRICT, ((0, 3),), ROWS))
    assert (
        scenario.permit(*votes, vote_with_obligation, claims=(build_claim(mode=OutcomeKind.RESTRICT),))
        == "claim_unsupported"
    )
    restricted_claims = (build_claim(mode=OutcomeKind.RESTRICT, obligations=(ROWS,)),)
    assert scenario.permit(*votes, vote_with_obligation, claims=restricted_claims) is None
    vote_with_live_owner = scenario.vote(BOARD, build_evaluation(live=(SOUTH,)))
    assert scenario.permit(*votes, vote_with_live_owner) == "claim_unsupported"
    assert scenario.permit(*votes, vote_with_live_owner, claims=(build_claim(live=(SOUTH,)),)) is None


@pytest.mark.parametrize(("voters", "code"), [(2, "no_quorum"), (3, None), (4, None)])
def test_permit_and_refusal_require_quorum(scenario: TallyScenario, voters: int, code: str | None) -> None:
    assert scenario.permit(*(scenario.vote(name) for name in FOUR_MEMBERS[:voters])) == code
    assert scenario.refusal(*(scenario.vote(name, REFUSES) for name in FOUR_MEMBERS[:voters])) == code


def test_unavailable_vote_is_reported_as_missing(scenario: TallyScenario) -> None:
    votes = [scenario.vote(name) for name in FOUR_MEMBERS]
    stored_votes = {vote.id: vote for vote in votes[:3]}
    assert scenario.permit(*votes, held=stored_votes) == "vote_missing"
    opposing_votes = [scenario.vote(name, REFUSES) for name in FOUR_MEMBERS]
    assert (
        scenario.refusal(*opposing_votes, held={vote.id: vote for vote in opposing_votes[:3]})
        == "vote_missing"
    )


@pytest.mark.parametrize("field", ["intent", "scope", "epoch"])
def test_refusal_must_match_intent_scope_and_epoch(scenario: TallyScenario, field: str) -> None:
    votes = [scenario.vote(name, REFUSES) for name in (NORTH, SOUTH, BOARD)]
    assert scenario.refusal(*votes) is None
    assert scenario.refusal(*votes, **{field: OTHER}) == "refusal_foreign"
