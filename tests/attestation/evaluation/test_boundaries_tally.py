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
WHOLE = Extent(items=((0, 0),), columns=((0, 3),))
COLUMNS = ("a", "b", "c", "d")
ROWS = Obligation(code="min_group_rows", parameters={"rows": 5})


def says(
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


REFUSES = says(OutcomeKind.REFUSE, cause="forbidden_class")
DEFERS = says(OutcomeKind.DEFER, cause="tier_low", need="tier")
ALLOWS = says()


class Count:
    """An intent of North's with some classes, its ask, and votes as each member would cast them."""

    def __init__(self, classes: int = 1, t: int = START, members: tuple[str, ...] = FOUR_MEMBERS) -> None:
        self.world = MemoryCoalition(members)
        self.north = self.world[NORTH]
        self.epoch = self.north.holdings.epoch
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
        self.north.holdings.admit([record])
        held = self.north.holdings.get(record.id)
        assert held is not None
        return held

    def vote(self, member: str, *judgements: GroupEvaluation, author: Any = None, **changes: Any) -> Any:
        body = Vote(
            **self.round,
            engine=ENGINE,
            expires=self.t + 600,
            judgements=judgements or (ALLOWS,),
            working=sha256(b"working"),
        )
        author = author or self.world[member].node
        return self.verified(author.create_record("vote", msgspec.structs.replace(body, **changes), START))

    def tally(self, *votes: Any) -> Any:
        return tally_votes(votes, self.ask, self.intent, self.epoch)

    def permitted(self, *votes: Any) -> PermitTally:
        result = self.tally(*votes)
        assert isinstance(result, PermitTally)
        return result

    def problem(self, vote: Any, **changes: Any) -> str | None:
        found = find_vote_problem(vote, self.ask.id, self.intent, self.t, changes.get("epoch", self.epoch))
        return found.cause.code if found is not None else None

    def permit(self, *votes: Any, coalition: bytes | None = None, **changes: Any) -> str | None:
        """What is wrong with a permit that rests on these votes."""
        claim = Claim(index=0, mode=OutcomeKind.EXECUTE, extent=WHOLE, state=STATE)
        body = Permit(
            **self.round,
            claims=(claim,),
            votes=tuple(sorted(vote.id for vote in votes)),
            expires=self.t + 600,
        )
        author = changes.pop("author", self.north.node)
        held = changes.pop("held", {vote.id: vote for vote in votes})
        record = self.verified(
            author.create_record("permit", msgspec.structs.replace(body, **changes), START)
        )
        record = with_header_changes(record, coalition=coalition) if coalition else record
        found = find_permit_problem(record, self.intent, held, self.epoch)
        return found.cause.code if found is not None else None

    def refusal(self, *votes: Any, **changes: Any) -> str | None:
        body = Refusal(**self.round, votes=tuple(sorted(vote.id for vote in votes)))
        held = changes.pop("held", {vote.id: vote for vote in votes})
        record = self.verified(
            self.north.node.create_record("refusal", msgspec.structs.replace(body, **changes), START)
        )
        found = find_refusal_problem(record, self.intent, held, self.epoch)
        return found.cause.code if found is not None else None


@pytest.fixture
def count() -> Count:
    return Count()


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
    count: Count, changes: dict[str, Any], code: str | None
) -> None:
    vote = count.vote(SOUTH, **changes)
    assert count.problem(vote) == code
    others = [count.vote(name) for name in (NORTH, BOARD)]
    assert isinstance(count.tally(vote, *others), PermitTally if code is None else UndecidedTally)
    assert count.permit(vote, *others) == code
    refusing = {**changes, "judgements": (REFUSES,) * len(changes.get("judgements", (ALLOWS,)))}
    against = [count.vote(SOUTH, **refusing), *(count.vote(name, REFUSES) for name in (NORTH, BOARD))]
    assert isinstance(count.tally(*against), RefusalTally if code is None else UndecidedTally)
    assert count.refusal(*against) == code


def test_accepts_vote_lifetime_from_one_second_to_full_lease(count: Count) -> None:
    for seconds in (1, LEASE_S):
        assert count.problem(count.vote(SOUTH, expires=START + seconds)) is None


def test_rejects_other_record_kind_as_vote(count: Count) -> None:
    assert count.problem(count.intent) == "vote_wrong"


def test_rejects_vote_from_another_coalition(count: Count) -> None:
    vote = count.vote(SOUTH)
    moved = with_header_changes(vote, coalition=OTHER)
    assert count.problem(moved) == "vote_of_another_epoch"


@pytest.mark.parametrize(("t", "code"), [(START - YEAR - 1, "vote_before_epoch"), (START - YEAR, None)])
def test_rejects_vote_before_epoch_start(t: int, code: str | None) -> None:
    count = Count(t=t)
    assert count.problem(count.vote(SOUTH)) == code


def test_vote_requires_member_and_key_listed_in_epoch(count: Count) -> None:
    vote = count.vote(SOUTH)
    members = dict(count.epoch.members)
    left = replace(count.epoch, members=MappingProxyType({m: b for m, b in members.items() if m != SOUTH}))
    assert count.problem(vote, epoch=left) == "vote_by_stranger"
    members[SOUTH] = Member(SOUTH, (derive_test_key("another key of South").public_key,), (SOUTH,))
    rekeyed = replace(count.epoch, members=MappingProxyType(members))
    assert count.problem(vote, epoch=rekeyed) == "vote_key_not_in_force"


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
    count: Count, times: dict[str, int], code: str | None
) -> None:
    south = count.world[SOUTH]
    certificate = south.certify("n2", **times)
    count.verified(certificate)
    assert count.problem(count.vote(SOUTH, author=south.build_node_identity("n2", certificate))) == code


# Several votes


def test_only_smallest_id_counts_among_one_members_votes(count: Count) -> None:
    votes = [count.vote(SOUTH, expires=START + 100 + n) for n in range(5)]
    first = min(votes, key=lambda v: v.id)
    for order in (votes, votes[::-1]):
        assert select_countable_votes(order, count.ask, count.intent, count.epoch) == (first,)


def test_invalid_votes_do_not_displace_valid_vote(count: Count) -> None:
    wrong = [count.vote(SOUTH, ask=sha256(b"%d" % n)) for n in range(5)]
    right = count.vote(SOUTH)
    assert select_countable_votes([*wrong, right], count.ask, count.intent, count.epoch) == (right,)
    assert count.tally(*wrong).votes == ()


def test_counted_votes_are_sorted_by_member(count: Count) -> None:
    votes = [count.vote(name) for name in FOUR_MEMBERS]
    found = select_countable_votes(votes, count.ask, count.intent, count.epoch)
    assert [vote.member for vote in found] == sorted(FOUR_MEMBERS)


def test_two_votes_from_one_member_count_once(count: Count) -> None:
    """Neither under one key, nor under the keys of two of its nodes."""
    south = count.world[SOUTH]
    certificate = south.certify("n2")
    count.verified(certificate)
    second = south.build_node_identity("n2", certificate)
    for twice in (count.vote(SOUTH, expires=START + 500), count.vote(SOUTH, author=second)):
        votes = (count.vote(NORTH), count.vote(SOUTH), twice)
        assert isinstance(count.tally(*votes), UndecidedTally)
        assert count.permit(*votes) == "vote_twice"
    again = count.vote(SOUTH, REFUSES), count.vote(SOUTH, REFUSES, expires=START + 500)
    assert count.refusal(count.vote(NORTH, REFUSES), *again) == "vote_twice"
    nodes = count.vote(SOUTH, REFUSES), count.vote(SOUTH, REFUSES, author=second)
    assert count.refusal(count.vote(NORTH, REFUSES), *nodes) == "no_quorum"


def test_key_shared_by_two_members_counts_once(count: Count) -> None:
    votes = [count.vote(name) for name in (NORTH, SOUTH, BOARD)]
    shared = with_header_changes(votes[2], key=votes[1].header.key)
    given = [*votes[:2], shared]
    assert len(select_countable_votes(given, count.ask, count.intent, count.epoch)) == 2
    assert isinstance(count.tally(*given), UndecidedTally)
    assert count.permit(*given) == "vote_twice"
    refusing = [count.vote(name, REFUSES) for name in (NORTH, SOUTH)]
    bent = with_header_changes(count.vote(BOARD, REFUSES), key=refusing[1].header.key)
    assert count.refusal(*refusing, bent) == "vote_twice"


# What is decided


def test_refusal_requires_quorum_and_reports_causes(count: Count) -> None:
    votes = [count.vote(name, REFUSES) for name in (NORTH, SOUTH, BOARD)]
    found = count.tally(*votes, count.vote(INSTITUTE, ALLOWS))
    assert isinstance(found, RefusalTally)
    assert {vote.member for vote in found.votes} == {NORTH, SOUTH, BOARD}
    assert {cause.code for cause in found.causes} == {"forbidden_class"}
    assert isinstance(count.tally(*votes[:2], count.vote(INSTITUTE, ALLOWS)), UndecidedTally)


def test_refusing_one_partition_group_still_permits_others() -> None:
    count = Count(classes=2)
    votes = [count.vote(name, REFUSES, ALLOWS) for name in (NORTH, SOUTH, BOARD)]
    found = count.permitted(*votes)
    assert [claim.index for claim in found.claims] == [1]
    assert count.refusal(*votes) == "claim_unsupported"


def test_deferring_votes_do_not_count_as_refusal(count: Count) -> None:
    votes = [count.vote(name, DEFERS) for name in (NORTH, SOUTH, BOARD)]
    found = count.tally(*votes)
    assert isinstance(found, UndecidedTally)
    assert {cause.code for cause in found.causes} == {"tier_low"}
    assert {need.code for need in found.needs} == {"tier"}
    assert count.refusal(*votes) == "claim_unsupported"


def test_tally_below_quorum_is_undecided_and_reports_vote_count(count: Count) -> None:
    votes = [count.vote(name) for name in (NORTH, SOUTH)]
    found = count.tally(*votes)
    assert isinstance(found, UndecidedTally)
    assert [cause.parameters for cause in found.causes if cause.code == "no_quorum"] == [
        {"votes": 2, "quorum": 3}
    ]
    split = [count.vote(NORTH), count.vote(SOUTH), count.vote(BOARD, DEFERS)]
    assert "no_quorum" not in {cause.code for cause in count.tally(*split).causes}


def test_permit_selects_owner_votes_then_members_by_name(count: Count) -> None:
    votes = [count.vote(name, says(live=(SOUTH,))) for name in FOUR_MEMBERS]
    found = count.permitted(*votes)
    assert {vote.member for vote in found.votes} == {SOUTH, *sorted(set(FOUR_MEMBERS) - {SOUTH})[:2]}
    assert found.claims[0].live == (SOUTH,)
    assert [vote.id for vote in found.votes] == sorted(vote.id for vote in found.votes)


def test_claim_needs_votes_of_all_required_owners_beyond_quorum(count: Count) -> None:
    """Live owners beyond a quorum are all among the voters; those that are silent make it no claim."""
    everybody = tuple(sorted(FOUR_MEMBERS))
    votes = [count.vote(name, says(live=everybody)) for name in FOUR_MEMBERS]
    found = count.permitted(*votes)
    assert len(found.votes) == 4
    silent = count.tally(*votes[:3])
    assert isinstance(silent, UndecidedTally)
    missing = votes[3].member
    assert [c.parameters for c in silent.causes if c.code == "owner_silent"] == [{"member": missing}]
    assert [n.parameters for n in silent.needs if n.code == "consent"] == [{"member": missing}]


def test_permit_includes_owner_vote_for_any_partition_group() -> None:
    count = Count(classes=2)
    votes = [count.vote(name, ALLOWS, says(live=(SOUTH,))) for name in FOUR_MEMBERS]
    found = count.permitted(*votes)
    assert SOUTH in {vote.member for vote in found.votes}
    assert [claim.index for claim in found.claims] == [0, 1]


def test_differing_votes_yield_widest_claim_with_quorum(count: Count) -> None:
    """Three of four that allow all carry it; the fourth, that allows less, is left out."""
    less = count.vote(BOARD, says(OutcomeKind.RESTRICT, ((0, 1),)))
    allowing = [count.vote(name) for name in (NORTH, SOUTH, INSTITUTE)]
    found = count.permitted(less, *allowing)
    assert found.claims[0].mode is OutcomeKind.EXECUTE
    assert {vote.member for vote in found.votes} == {NORTH, SOUTH, INSTITUTE}
    narrow = count.permitted(less, *allowing[:2])
    assert (narrow.claims[0].mode, narrow.claims[0].extent.columns) == (OutcomeKind.RESTRICT, ((0, 1),))


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("odd", FOUR_MEMBERS)
@pytest.mark.parametrize(
    "worse",
    [
        says(OutcomeKind.RESTRICT, ((0, 2),)),
        says(OutcomeKind.RESTRICT, ((0, 3),), ROWS),
        REFUSES,
        DEFERS,
    ],
    ids=["columns", "obligation", "refuses", "defers"],
)
def test_single_stricter_vote_does_not_narrow_claim(count: Count, odd: str, worse: GroupEvaluation) -> None:
    votes = [count.vote(name, worse if name == odd else ALLOWS) for name in FOUR_MEMBERS]
    found = count.permitted(*votes)
    assert (found.claims[0].mode, found.claims[0].extent, found.claims[0].obligations) == (
        OutcomeKind.EXECUTE,
        WHOLE,
        (),
    )


def test_tally_prefers_more_columns_over_fewer_obligations(count: Count) -> None:
    wide = says(OutcomeKind.RESTRICT, ((0, 3),), ROWS)
    narrow = says(OutcomeKind.RESTRICT, ((0, 1),))
    found = count.permitted(
        count.vote(NORTH, wide), count.vote(SOUTH, wide), count.vote(BOARD, narrow), count.vote(INSTITUTE)
    )
    assert {vote.member for vote in found.votes} == {NORTH, SOUTH, INSTITUTE}


def test_tally_uses_all_votes_when_no_subset_suffices(count: Count) -> None:
    """The set of all votes is one of the sets: an owner in it may be live for some voter only."""
    votes = [count.vote(name, says(live=(FOUR_MEMBERS[(n + 1) % 4],))) for n, name in enumerate(FOUR_MEMBERS)]
    found = count.permitted(*votes)
    assert len(found.votes) == 4
    assert found.claims[0].live == tuple(sorted(FOUR_MEMBERS))


def test_votes_with_different_governance_state_do_not_combine(count: Count) -> None:
    milder = msgspec.structs.replace(STATE, owners=(BOARD,))
    votes = [count.vote(NORTH), count.vote(SOUTH), count.vote(BOARD, says(state=milder))]
    assert isinstance(count.tally(*votes), UndecidedTally)
    assert count.permit(*votes) == "claim_unsupported"


def test_permit_expires_with_earliest_expiring_vote(count: Count) -> None:
    votes = [count.vote(name, expires=START + 600 - n) for n, name in enumerate((NORTH, SOUTH, BOARD))]
    found = count.permitted(*votes)
    assert found.expires == START + 598
    assert count.permit(*votes, expires=START + 598) is None
    assert count.permit(*votes, expires=START + 599) == "permit_wrong"


def test_tally_selects_smallest_vote_set_among_equal_claims(count: Count) -> None:
    """What voters weighed differently makes no other claim."""
    judgements = [msgspec.structs.replace(ALLOWS, weight=400_000 + n) for n in range(4)]
    votes = [
        count.vote(name, judgement) for name, judgement in zip(sorted(FOUR_MEMBERS), judgements, strict=True)
    ]
    found = count.permitted(*votes)
    assert {vote.id for vote in found.votes} == {vote.id for vote in votes[:3]}


def test_non_voting_owner_does_not_enlarge_vote_set() -> None:
    count = Count(classes=2)
    gone = says(live=(BOARD, NORTH, SOUTH, "gone.example"))
    found = count.permitted(*(count.vote(name, ALLOWS, gone) for name in FOUR_MEMBERS))
    assert [claim.index for claim in found.claims] == [0]
    assert {vote.member for vote in found.votes} == {BOARD, NORTH, SOUTH}


def test_sole_member_vote_decides() -> None:
    count = Count(members=(NORTH,))
    assert isinstance(count.tally(count.vote(NORTH)), PermitTally)
    assert isinstance(count.tally(), UndecidedTally)
    assert count.permit(count.vote(NORTH)) is None
    assert isinstance(count.tally(count.vote(NORTH, REFUSES)), RefusalTally)


# A permit, read again


def claim(
    index: int = 0, mode: OutcomeKind = OutcomeKind.EXECUTE, extent: Extent = WHOLE, **fields: Any
) -> Claim:
    given: dict[str, Any] = {"state": STATE, **fields}
    return Claim(index=index, mode=mode, extent=extent, **given)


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
        ({"claims": (claim(1),)}, "claim_unsupported"),
        ({"claims": (claim(), claim())}, "permit_wrong"),
        ({"claims": (claim(live=(INSTITUTE,)),)}, "owner_silent"),
        ({"claims": (claim(live=(NORTH,)),)}, None),
        ({"claims": (claim(mode=OutcomeKind.RESTRICT),)}, None),
        ({"claims": (claim(mode=OutcomeKind.DEFER),)}, "claim_unsupported"),
        ({"claims": (claim(extent=Extent(items=((0, 0),), columns=((0, 4),))),)}, "claim_unsupported"),
        ({"claims": (claim(extent=Extent(items=((0, 1),), columns=((0, 3),))),)}, "claim_unsupported"),
        ({"claims": (claim(state=msgspec.structs.replace(STATE, tier=1)),)}, "claim_unsupported"),
    ],
)
def test_permit_must_match_its_votes(count: Count, changes: dict[str, Any], code: str | None) -> None:
    votes = [count.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert count.permit(*votes, **changes) == code


def test_permit_must_be_signed_by_requester(count: Count) -> None:
    votes = [count.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert count.permit(*votes, author=count.world[SOUTH].node) == "permit_foreign"


def test_rejects_permit_from_another_coalition(count: Count) -> None:
    votes = [count.vote(name) for name in (NORTH, SOUTH, BOARD)]
    assert count.permit(*votes) is None
    assert count.permit(*votes, coalition=OTHER) == "permit_of_another_epoch"


def test_every_vote_in_permit_must_support_every_claim() -> None:
    count = Count(classes=2)
    votes = [count.vote(name, ALLOWS, ALLOWS) for name in (NORTH, SOUTH)]
    last = count.vote(BOARD, ALLOWS, REFUSES)
    assert count.permit(*votes, last) is None
    assert count.permit(*votes, last, claims=(claim(0), claim(1))) == "claim_unsupported"
    whole = count.vote(BOARD, ALLOWS, ALLOWS)
    assert count.permit(*votes, whole, claims=(claim(0), claim(1))) is None
    assert count.permit(*votes, whole, claims=(claim(1), claim(0))) == "permit_wrong"


def test_claim_must_include_obligations_and_owners_of_every_vote(count: Count) -> None:
    votes = [count.vote(NORTH), count.vote(SOUTH)]
    obliging = count.vote(BOARD, says(OutcomeKind.RESTRICT, ((0, 3),), ROWS))
    assert count.permit(*votes, obliging, claims=(claim(mode=OutcomeKind.RESTRICT),)) == "claim_unsupported"
    kept = (claim(mode=OutcomeKind.RESTRICT, obligations=(ROWS,)),)
    assert count.permit(*votes, obliging, claims=kept) is None
    listening = count.vote(BOARD, says(live=(SOUTH,)))
    assert count.permit(*votes, listening) == "claim_unsupported"
    assert count.permit(*votes, listening, claims=(claim(live=(SOUTH,)),)) is None


@pytest.mark.parametrize(("voters", "code"), [(2, "no_quorum"), (3, None), (4, None)])
def test_permit_and_refusal_require_quorum(count: Count, voters: int, code: str | None) -> None:
    assert count.permit(*(count.vote(name) for name in FOUR_MEMBERS[:voters])) == code
    assert count.refusal(*(count.vote(name, REFUSES) for name in FOUR_MEMBERS[:voters])) == code


def test_unavailable_vote_is_reported_as_missing(count: Count) -> None:
    votes = [count.vote(name) for name in FOUR_MEMBERS]
    held = {vote.id: vote for vote in votes[:3]}
    assert count.permit(*votes, held=held) == "vote_missing"
    against = [count.vote(name, REFUSES) for name in FOUR_MEMBERS]
    assert count.refusal(*against, held={vote.id: vote for vote in against[:3]}) == "vote_missing"


@pytest.mark.parametrize("field", ["intent", "scope", "epoch"])
def test_refusal_must_match_intent_scope_and_epoch(count: Count, field: str) -> None:
    votes = [count.vote(name, REFUSES) for name in (NORTH, SOUTH, BOARD)]
    assert count.refusal(*votes) is None
    assert count.refusal(*votes, **{field: OTHER}) == "refusal_foreign"
