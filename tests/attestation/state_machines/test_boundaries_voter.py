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


class VoterScenario:
    """North asks South."""

    def __init__(self) -> None:
        self.memory_coalition = MemoryCoalition()
        self.north, self.south = self.memory_coalition[NORTH], self.memory_coalition[SOUTH]
        self.intent = self.north.intent("plain/a")
        self.credential = self.north.credentials["automation/main"][1]

    def ask(self, t: int = START, *, author: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        genesis = self.memory_coalition.genesis.id
        fields: dict[str, Any] = {
            "intent": self.intent.id,
            "epochs": (ScopeEpoch(scope=genesis, epoch=genesis),),
            "relied": (self.credential.id,),
            **changes,
        }
        return (author or self.north.node).create_record("ask", VoteRequest(salt=NO_SALT, t=t, **fields), t)

    def effects(
        self, vote_request: SignedRecord, now: int = START, *attached: SignedRecord
    ) -> tuple[Any, ...]:
        return self.south.voter.handle(now, VoteRequestArrived(vote_request, attached or (self.intent,)))

    def decline(self, vote_request: SignedRecord, now: int = START) -> SendDecline:
        (decline,) = [effect for effect in self.effects(vote_request, now) if isinstance(effect, SendDecline)]
        return decline

    def answer(self, vote_request: SignedRecord, now: int = START) -> str:
        """The code of a decline, or `vote`."""
        effects = self.effects(vote_request, now)
        declines = [effect for effect in effects if isinstance(effect, SendDecline)]
        if declines:
            assert not any(isinstance(effect, SendVote | StoreVote) for effect in effects)
            assert declines[0].ask == vote_request.id
            return declines[0].code
        assert [type(effect) for effect in effects if not isinstance(effect, StoreRecords)] == [
            StoreVote,
            SendVote,
        ]
        return "vote"


@pytest.fixture
def scenario() -> VoterScenario:
    return VoterScenario()


@pytest.mark.parametrize(
    ("now", "expected"),
    [
        (START + VOTE_REQUEST_PAST_S, "vote"),
        (START + VOTE_REQUEST_PAST_S + 1, "clock"),
        (START - VOTE_REQUEST_AHEAD_S, "vote"),
        (START - VOTE_REQUEST_AHEAD_S - 1, "clock"),
    ],
)
def test_request_time_must_be_within_clock_tolerance(
    scenario: VoterScenario, now: int, expected: str
) -> None:
    assert scenario.answer(scenario.ask(), now) == expected


def test_decline_reports_clock_skew(scenario: VoterScenario) -> None:
    decline = scenario.decline(scenario.ask(), START + 40)
    assert decline.detail == "the request time differs from this node's clock by -40 s"


@pytest.mark.parametrize(("after", "expected"), [(START_MARGIN_S, "starting"), (START_MARGIN_S + 1, "vote")])
def test_declines_request_time_within_startup_margin(
    scenario: VoterScenario, after: int, expected: str
) -> None:
    scenario.south.voter = Voter(scenario.south.node, scenario.south.record_set, START - after)
    assert scenario.answer(scenario.ask()) == expected


def test_each_round_allows_one_vote_request_and_one_vote(scenario: VoterScenario) -> None:
    vote_request = scenario.ask()
    assert scenario.answer(vote_request) == "vote"
    (first,) = [e for e in scenario.effects(vote_request) if isinstance(e, SendVote)]
    (repeated_vote,) = [e for e in scenario.effects(vote_request, START + 1) if isinstance(e, SendVote)]
    assert first == repeated_vote
    assert scenario.answer(scenario.ask(relied=())) == "asked_twice"
    assert scenario.answer(scenario.ask(START + 1)) == "vote"


def test_new_records_are_stored_before_voting(scenario: VoterScenario) -> None:
    vote_request = scenario.ask()
    effects = scenario.effects(vote_request)
    assert isinstance(effects[0], StoreRecords)
    assert {record.id for record in effects[0].records} == {vote_request.id, scenario.intent.id}
    assert not any(isinstance(effect, StoreRecords) for effect in scenario.effects(vote_request))


def test_declines_other_record_kind_as_vote_request(scenario: VoterScenario) -> None:
    assert scenario.answer(scenario.intent) == "ask_unreadable"


def test_decline_for_unknown_key_lists_missing_certificate(scenario: VoterScenario) -> None:
    certificate = scenario.north.certify("n2")
    vote_request = scenario.ask(author=scenario.north.build_node_identity("n2", certificate))
    decline = scenario.decline(vote_request)
    assert (decline.code, decline.missing) == ("records_missing", (certificate.id,))
    effects = scenario.effects(vote_request, START, certificate, scenario.intent)
    assert any(isinstance(effect, SendVote) for effect in effects)


def test_declines_vote_request_with_invalid_signature(scenario: VoterScenario) -> None:
    borrowed_identity = SigningIdentity(
        NORTH,
        scenario.south.node.signer,
        bytes(32),
        scenario.north.certificate.id,
        scenario.memory_coalition.genesis.id,
    )
    assert scenario.answer(scenario.ask(author=borrowed_identity)) == "ask_unreadable"


def test_declines_without_taxonomy_or_policies(scenario: VoterScenario) -> None:
    for missing_kind in ("taxonomy", "policy"):
        record_set = RecordSet(ENGINES)
        record_set.adopt_epoch(scenario.memory_coalition.genesis)
        record_set.admit([r for r in scenario.memory_coalition.common if r.header.kind != missing_kind])
        scenario.south.voter = Voter(scenario.south.node, record_set, START - 3_600)
        assert scenario.answer(scenario.ask()) == "governance_missing"


def test_vote_request_must_specify_current_epoch_for_its_scope(scenario: VoterScenario) -> None:
    genesis = scenario.memory_coalition.genesis.id
    right = ScopeEpoch(scope=genesis, epoch=genesis)
    assert scenario.answer(scenario.ask(epochs=(ScopeEpoch(scope=genesis, epoch=OTHER),))) == "epoch_other"
    assert scenario.answer(scenario.ask(epochs=(ScopeEpoch(scope=OTHER, epoch=genesis),))) == "epoch_other"
    crossed = (ScopeEpoch(scope=genesis, epoch=OTHER), ScopeEpoch(scope=OTHER, epoch=genesis))
    assert scenario.answer(scenario.ask(epochs=crossed)) == "epoch_other"
    vote_request = scenario.ask(epochs=(right, ScopeEpoch(scope=OTHER, epoch=OTHER)))
    (vote,) = [e.vote for e in scenario.effects(vote_request) if isinstance(e, SendVote)]
    scenario.north.record_set.admit([vote])
    stored_vote = scenario.north.record_set.get(vote.id)
    assert stored_vote is not None
    outcome = stored_vote.body.judgements[0].outcome
    assert (outcome.mode, {cause.code for cause in outcome.causes}) == (OutcomeKind.REFUSE, {"scope_wrong"})


def test_decline_lists_missing_records_up_to_limit(scenario: VoterScenario) -> None:
    decline = scenario.decline(scenario.ask(relied=tuple(sorted((OTHER, scenario.credential.id)))))
    assert (decline.code, decline.missing) == ("records_missing", (OTHER,))
    record_ids = tuple(sorted(sha256(b"%d" % n) for n in range(FETCH_IDS_MAX)))
    decline = scenario.decline(scenario.ask(intent=OTHER, relied=record_ids))
    assert len(decline.missing) == FETCH_IDS_MAX
    assert decline.missing[0] == OTHER


def test_declines_vote_request_for_non_intent_record(scenario: VoterScenario) -> None:
    assert scenario.answer(scenario.ask(intent=scenario.credential.id)) == "ask_unreadable"


def test_abstains_on_evaluation_fault(scenario: VoterScenario, monkeypatch: pytest.MonkeyPatch) -> None:
    """A voter that cannot evaluate a request abstains, and an abstention supports no outcome."""
    fault = EvaluationFault("policy_fault", "policy_rule_error")
    monkeypatch.setattr("comity.attestation.state_machines.voter.evaluate_vote_request", lambda case: fault)
    assert scenario.answer(scenario.ask()) == "policy_fault"


@pytest.mark.parametrize("members", [1, 2, 3, 4, 7])
def test_voter_must_catch_up_with_rest_of_quorum_before_voting(members: int) -> None:
    coalition = MemoryCoalition([f"m{number}.example" for number in range(members)])
    own_member, *others = sorted(coalition.members)
    voter = Voter(
        coalition[own_member].node, coalition[own_member].record_set, START - 3_600, sync_first=True
    )
    due = coalition[own_member].record_set.epoch.quorum - 1
    for name in others[:due]:
        assert not voter.is_ready_to_vote(START)
        voter.mark_synced(own_member)
        voter.mark_synced("stranger.example")
        voter.mark_synced(name)
        voter.mark_synced(name)
    assert voter.is_ready_to_vote(START)
    assert not voter.is_ready_to_vote(START - 3_600)
