"""Tests boundary conditions of the voter: when it votes, and which decline code it sends otherwise."""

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
def test_request_time_must_be_within_clock_tolerance(door: Door, now: int, said: str) -> None:
    assert door.answer(door.ask(), now) == said


def test_decline_reports_clock_skew(door: Door) -> None:
    decline = door.decline(door.ask(), START + 40)
    assert decline.detail == "the request time differs from this node's clock by -40 s"


@pytest.mark.parametrize(("after", "said"), [(START_MARGIN_S, "starting"), (START_MARGIN_S + 1, "vote")])
def test_declines_request_time_within_startup_margin(door: Door, after: int, said: str) -> None:
    door.south.voter = Voter(door.south.node, door.south.holdings, START - after)
    assert door.answer(door.ask()) == said


def test_each_round_allows_one_vote_request_and_one_vote(door: Door) -> None:
    ask = door.ask()
    assert door.answer(ask) == "vote"
    (first,) = [e for e in door.effects(ask) if isinstance(e, SendVote)]
    (again,) = [e for e in door.effects(ask, START + 1) if isinstance(e, SendVote)]
    assert first == again
    assert door.answer(door.ask(relied=())) == "asked_twice"
    assert door.answer(door.ask(START + 1)) == "vote"


def test_new_records_are_stored_before_voting(door: Door) -> None:
    ask = door.ask()
    effects = door.effects(ask)
    assert isinstance(effects[0], StoreRecords)
    assert {record.id for record in effects[0].records} == {ask.id, door.intent.id}
    assert not any(isinstance(effect, StoreRecords) for effect in door.effects(ask))


def test_declines_other_record_kind_as_vote_request(door: Door) -> None:
    assert door.answer(door.intent) == "ask_unreadable"


def test_decline_for_unknown_key_lists_missing_certificate(door: Door) -> None:
    certificate = door.north.certify("n2")
    ask = door.ask(author=door.north.build_node_identity("n2", certificate))
    decline = door.decline(ask)
    assert (decline.code, decline.missing) == ("records_missing", (certificate.id,))
    answered = door.effects(ask, START, certificate, door.intent)
    assert any(isinstance(effect, SendVote) for effect in answered)


def test_declines_vote_request_with_invalid_signature(door: Door) -> None:
    mine = SigningIdentity(
        NORTH, door.south.node.signer, bytes(32), door.north.certificate.id, door.world.genesis.id
    )
    assert door.answer(door.ask(author=mine)) == "ask_unreadable"


def test_declines_without_taxonomy_or_policies(door: Door) -> None:
    for lacking in ("taxonomy", "policy"):
        holdings = RecordSet(ENGINES)
        holdings.adopt_epoch(door.world.genesis)
        holdings.admit([r for r in door.world.common if r.header.kind != lacking])
        door.south.voter = Voter(door.south.node, holdings, START - 3_600)
        assert door.answer(door.ask()) == "governance_missing"


def test_vote_request_must_specify_current_epoch_for_its_scope(door: Door) -> None:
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


def test_decline_lists_missing_records_up_to_limit(door: Door) -> None:
    decline = door.decline(door.ask(relied=tuple(sorted((OTHER, door.credential.id)))))
    assert (decline.code, decline.missing) == ("records_missing", (OTHER,))
    many = tuple(sorted(sha256(b"%d" % n) for n in range(FETCH_IDS_MAX)))
    decline = door.decline(door.ask(intent=OTHER, relied=many))
    assert len(decline.missing) == FETCH_IDS_MAX
    assert decline.missing[0] == OTHER


def test_declines_vote_request_for_non_intent_record(door: Door) -> None:
    assert door.answer(door.ask(intent=door.credential.id)) == "ask_unreadable"


def test_abstains_on_evaluation_fault(door: Door, monkeypatch: pytest.MonkeyPatch) -> None:
    """A voter that cannot evaluate a request abstains, and an abstention supports no outcome."""
    fault = EvaluationFault("policy_fault", "policy_rule_error")
    monkeypatch.setattr("comity.attestation.state_machines.voter.evaluate_vote_request", lambda case: fault)
    assert door.answer(door.ask()) == "policy_fault"


@pytest.mark.parametrize("members", [1, 2, 3, 4, 7])
def test_voter_must_catch_up_with_rest_of_quorum_before_voting(members: int) -> None:
    world = MemoryCoalition([f"m{number}.example" for number in range(members)])
    own, *others = sorted(world.members)
    voter = Voter(world[own].node, world[own].holdings, START - 3_600, sync_first=True)
    due = world[own].holdings.epoch.quorum - 1
    for name in others[:due]:
        assert not voter.is_ready_to_vote(START)
        voter.mark_synced(own)
        voter.mark_synced("stranger.example")
        voter.mark_synced(name)
        voter.mark_synced(name)
    assert voter.is_ready_to_vote(START)
    assert not voter.is_ready_to_vote(START - 3_600)
