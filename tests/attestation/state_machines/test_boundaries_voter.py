"""The edges of a vote: when a voter answers, and what it says instead."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.voter import (
    SendDecline,
    SendVote,
    StoreRecords,
    StoreVote,
    Voter,
    VoteRequestArrived,
)
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.limits import FETCH_IDS_MAX, START_MARGIN_S, VOTE_REQUEST_AHEAD_S, VOTE_REQUEST_PAST_S
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition

OTHER = sha256(b"another")


class Door:
    """North asks South."""

    def __init__(self) -> None:
        self.world = MemoryCoalition()
        self.north, self.south = self.world[NORTH], self.world[SOUTH]
        self.intent = self.north.intent("plain/a")
        self.credential = self.north.credentials["automation/main"][1]

    def ask(self, t: int = START, *, author: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        genesis = self.world.genesis.id
        fields: dict[str, Any] = {
            "intent": self.intent.id,
            "epochs": (ScopeEpoch(scope=genesis, epoch=genesis),),
            "relied": (self.credential.id,),
            **changes,
        }
        return (author or self.north.node).create_record("ask", VoteRequest(salt=NO_SALT, t=t, **fields), t)

    def effects(self, ask: SignedRecord, now: int = START, *attached: SignedRecord) -> tuple[Any, ...]:
        return self.south.voter.handle(now, VoteRequestArrived(ask, attached or (self.intent,)))

    def decline(self, ask: SignedRecord, now: int = START) -> SendDecline:
        (decline,) = [effect for effect in self.effects(ask, now) if isinstance(effect, SendDecline)]
        return decline

    def answer(self, ask: SignedRecord, now: int = START) -> str:
        """The code of a decline, or `vote`."""
        effects = self.effects(ask, now)
        declines = [effect for effect in effects if isinstance(effect, SendDecline)]
        if declines:
            assert not any(isinstance(effect, SendVote | StoreVote) for effect in effects)
            assert declines[0].ask == ask.id
            return declines[0].code
        assert [type(effect) for effect in effects if not isinstance(effect, StoreRecords)] == [
            StoreVote,
            SendVote,
        ]
        return "vote"


@pytest.fixture
def door() -> Door:
    return Door()


@pytest.mark.parametrize(
    ("now", "said"),
    [
        (START + VOTE_REQUEST_PAST_S, "vote"),
        (START + VOTE_REQUEST_PAST_S + 1, "clock"),
        (START - VOTE_REQUEST_AHEAD_S, "vote"),
        (START - VOTE_REQUEST_AHEAD_S - 1, "clock"),
    ],
)
def test_t_lies_around_the_voters_clock_to_the_second(door: Door, now: int, said: str) -> None:
    assert door.answer(door.ask(), now) == said


def test_a_decline_says_how_far_t_is_from_the_clock(door: Door) -> None:
    decline = door.decline(door.ask(), START + 40)
    assert decline.detail == "the request time differs from this node's clock by -40 s"


@pytest.mark.parametrize(("after", "said"), [(START_MARGIN_S, "starting"), (START_MARGIN_S + 1, "vote")])
def test_no_vote_on_a_t_from_before_the_process_began(door: Door, after: int, said: str) -> None:
    door.south.voter = Voter(door.south.node, door.south.holdings, START - after)
    assert door.answer(door.ask()) == said


def test_one_round_has_one_ask_and_one_answer(door: Door) -> None:
    ask = door.ask()
    assert door.answer(ask) == "vote"
    (first,) = [e for e in door.effects(ask) if isinstance(e, SendVote)]
    (again,) = [e for e in door.effects(ask, START + 1) if isinstance(e, SendVote)]
    assert first == again
    assert door.answer(door.ask(relied=())) == "asked_twice"
    assert door.answer(door.ask(START + 1)) == "vote"


def test_what_is_new_is_stored_before_the_vote(door: Door) -> None:
    ask = door.ask()
    effects = door.effects(ask)
    assert isinstance(effects[0], StoreRecords)
    assert {record.id for record in effects[0].records} == {ask.id, door.intent.id}
    assert not any(isinstance(effect, StoreRecords) for effect in door.effects(ask))


def test_what_is_no_ask_is_unreadable(door: Door) -> None:
    assert door.answer(door.intent) == "ask_unreadable"


def test_an_ask_under_a_key_that_nobody_vouches_for_yet_names_who_could(door: Door) -> None:
    certificate = door.north.certify("n2")
    ask = door.ask(author=door.north.build_node_identity("n2", certificate))
    decline = door.decline(ask)
    assert (decline.code, decline.missing) == ("records_missing", (certificate.id,))
    answered = door.effects(ask, START, certificate, door.intent)
    assert any(isinstance(effect, SendVote) for effect in answered)


def test_an_ask_whose_signature_is_wrong_is_unreadable(door: Door) -> None:
    mine = SigningIdentity(
        NORTH, door.south.node.signer, bytes(32), door.north.certificate.id, door.world.genesis.id
    )
    assert door.answer(door.ask(author=mine)) == "ask_unreadable"


def test_without_taxonomy_or_policies_there_is_no_vote(door: Door) -> None:
    for lacking in ("taxonomy", "policy"):
        holdings = RecordSet(ENGINES)
        holdings.adopt_epoch(door.world.genesis)
        holdings.admit([r for r in door.world.common if r.header.kind != lacking])
        door.south.voter = Voter(door.south.node, holdings, START - 3_600)
        assert door.answer(door.ask()) == "governance_missing"


def test_the_ask_names_the_epoch_in_force_for_its_scope(door: Door) -> None:
    genesis = door.world.genesis.id
    right = ScopeEpoch(scope=genesis, epoch=genesis)
    assert door.answer(door.ask(epochs=(ScopeEpoch(scope=genesis, epoch=OTHER),))) == "epoch_other"
    assert door.answer(door.ask(epochs=(ScopeEpoch(scope=OTHER, epoch=genesis),))) == "epoch_other"
    crossed = (ScopeEpoch(scope=genesis, epoch=OTHER), ScopeEpoch(scope=OTHER, epoch=genesis))
    assert door.answer(door.ask(epochs=crossed)) == "epoch_other"
    ask = door.ask(epochs=(right, ScopeEpoch(scope=OTHER, epoch=OTHER)))
    (vote,) = [e.vote for e in door.effects(ask) if isinstance(e, SendVote)]
    door.north.holdings.admit([vote])
    held = door.north.holdings.get(vote.id)
    assert held is not None
    outcome = held.body.judgements[0].outcome
    assert (outcome.mode, {cause.code for cause in outcome.causes}) == (OutcomeKind.REFUSE, {"scope_wrong"})


def test_what_is_not_held_is_named_within_a_bound(door: Door) -> None:
    decline = door.decline(door.ask(relied=tuple(sorted((OTHER, door.credential.id)))))
    assert (decline.code, decline.missing) == ("records_missing", (OTHER,))
    many = tuple(sorted(sha256(b"%d" % n) for n in range(FETCH_IDS_MAX)))
    decline = door.decline(door.ask(intent=OTHER, relied=many))
    assert len(decline.missing) == FETCH_IDS_MAX
    assert decline.missing[0] == OTHER


def test_an_intent_is_an_intent(door: Door) -> None:
    assert door.answer(door.ask(intent=door.credential.id)) == "ask_unreadable"


def test_a_fault_of_the_judgement_is_no_vote(door: Door, monkeypatch: pytest.MonkeyPatch) -> None:
    """Law 4: whoever cannot judge abstains, and abstention supports nothing."""
    fault = EvaluationFault("policy_fault", "policy_rule_error")
    monkeypatch.setattr("comity.attestation.state_machines.voter.evaluate_vote_request", lambda case: fault)
    assert door.answer(door.ask()) == "policy_fault"


@pytest.mark.parametrize("members", [1, 2, 3, 4, 7])
def test_a_voter_that_catches_up_goes_through_all_but_its_own_of_a_quorum(members: int) -> None:
    world = MemoryCoalition([f"m{number}.example" for number in range(members)])
    own, *others = sorted(world.members)
    voter = Voter(world[own].node, world[own].holdings, START - 3_600, catches_up=True)
    due = world[own].holdings.epoch.quorum - 1
    for name in others[:due]:
        assert not voter.is_ready_to_vote(START)
        voter.mark_synced(own)
        voter.mark_synced("stranger.example")
        voter.mark_synced(name)
        voter.mark_synced(name)
    assert voter.is_ready_to_vote(START)
    assert not voter.is_ready_to_vote(START - 3_600)
