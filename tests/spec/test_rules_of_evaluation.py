"""Tests rules in `docs/spec` for voters, requesters, engines, and bundle exporters that no other test covers."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest

from comity.attestation.bundles import engine_ids as engine_module
from comity.attestation.bundles.engine_ids import compute_results_digest, read_conformance_vectors
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import (
    build_vote_context,
    list_differing_vote_fields,
    read_bundle_without_roots,
)
from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.requester import (
    IntentFiled,
    RevoteRequested,
    SendVoteRequest,
    VoterAbstained,
)
from comity.attestation.state_machines.voter import SendDecline, SendVote, StoreVote, VoteRequestArrived
from comity.protocol.bodies.execution import Intent
from comity.protocol.errors import LocalProtocolError, VerificationError
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization import envelope
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import KINDS
from lineage_scenarios import PooledScenario, obtain_permit
from memory_coalition import (
    ENGINE,
    ENGINES,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
    build_taxonomy_body,
)

STORY = PooledScenario.build()
WHOLE = STORY.export_lineage_bundle()


def lacking(record: SignedRecord) -> RecordSet:
    """All that the story's bundle holds but one record, which nobody vouches for a key by."""
    holdings = RecordSet(ENGINES)
    for epoch in WHOLE.epochs:
        holdings.adopt_epoch(epoch)
    admission = holdings.admit(other for other in WHOLE.records if other.id != record.id)
    assert not admission.rejected
    return holdings


def kinds_of(bundle: Bundle) -> list[SignedRecord]:
    """One record of each kind that vouches for no key, but the targets."""
    found = {r.header.kind: r for r in bundle.records if r.id not in bundle.targets}
    return [found[kind] for kind in sorted(found) if kind not in ("node_certificate", "credential")]


@pytest.mark.parametrize("record", kinds_of(WHOLE), ids=lambda record: record.header.kind)
def test_bundle_export_fails_when_record_is_missing(record: SignedRecord) -> None:
    """Nor one without the taxonomy or a policy of an epoch that a vote names."""
    with pytest.raises(VerificationError) as caught:
        export_bundle(WHOLE.targets, lacking(record))
    assert caught.value.reason == "record_missing"


def test_requester_signs_one_vote_request_per_round() -> None:
    """Asked again and again: a t that lies ahead of its clock, as after a start, is not used twice either."""
    world = MemoryCoalition(FOUR_MEMBERS)
    north = world[NORTH]
    north.reset(started=START - 3)
    world.distribute_records(*world.common, only=(NORTH,))
    intent = north.intent("plain/a")
    asks: list[Any] = []
    effects = list(north.requester.handle(START, IntentFiled(intent, ())))
    for tenth in range(40):
        now = START + tenth / 10
        for effect in effects:
            if isinstance(effect, SendVoteRequest):
                asks.append(effect.ask)
                for name in FOUR_MEMBERS:
                    # All decline, so that it may ask once more.
                    effects = list(north.requester.handle(now, VoterAbstained(name, effect.ask.id, "clock")))
        effects = list(north.requester.handle(now, RevoteRequested(intent.id)))
    rounds = [north.holdings.get(ask.id).body.t for ask in {a.id: a for a in asks}.values()]
    assert len(rounds) > 1
    assert len(set(rounds)) == len(rounds)


def test_voter_declines_when_vote_exceeds_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The form's bounds are smaller than what the judgement says: the voter abstains, and stores nothing."""
    world = MemoryCoalition(FOUR_MEMBERS)
    tracked = world.decide(world[NORTH].intent("plain/a"))
    small = {**KINDS, "vote": dataclasses.replace(KINDS["vote"], bytes_max=100)}
    monkeypatch.setattr(envelope, "KINDS", small)
    fresh = MemoryCoalition(FOUR_MEMBERS)[SOUTH]
    effects = fresh.voter.handle(START, VoteRequestArrived(tracked.ask.record, (tracked.intent.record,)))
    (decline,) = [effect for effect in effects if isinstance(effect, SendDecline)]
    assert decline.code == "vote_large"
    assert not any(isinstance(effect, StoreVote | SendVote) for effect in effects)


def test_engine_that_faults_on_conformance_vectors_gets_no_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an id it names itself in no vote: a node does not begin."""
    monkeypatch.setattr(
        engine_module, "evaluate_vote_request", lambda _: EvaluationFault("policy_fault", "planted")
    )
    with pytest.raises(LocalProtocolError, match="policy_fault"):
        compute_results_digest(read_conformance_vectors())


@pytest.mark.slow
def test_order_of_input_ids_does_not_affect_evaluation() -> None:
    """Inputs of an intent and of what is made: nobody depends on how a writer has sorted them."""
    world = MemoryCoalition(FOUR_MEMBERS)
    north = world[NORTH]
    inputs = [
        north.record_materialization(obtain_permit(world, north.intent(f"plain/{name}"))).id for name in "ab"
    ]
    intent = north.intent("plain/c", inputs=inputs)
    turned = _inputs_turned(intent, north.node)
    tracked_intents = [world.decide(each) for each in (intent, turned)]
    assert [tracked.status for tracked in tracked_intents] == ["permitted", "permitted"]
    said = [[vote.body.judgements for _, vote in sorted(p.votes.items())] for p in tracked_intents]
    assert said[0] == said[1]
    made = north.record_materialization(tracked_intents[1].permit.record)
    after = north.intent("plain/d", inputs=(made.id,))
    assert north.holdings.get(made.id) is not None
    body: Any = north.holdings.get(made.id).body
    assert list(body.inputs) == sorted(inputs, reverse=True)
    assert world.decide(after).status == "permitted"


def _inputs_turned(intent: SignedRecord, author: Any) -> SignedRecord:
    body: Any = decode_body(intent)
    assert isinstance(body, Intent)
    (group,) = body.classes
    turned = msgspec.structs.replace(group, inputs=tuple(sorted(group.inputs, reverse=True)))
    return author.create_record(
        "intent", msgspec.structs.replace(body, classes=(turned,)), intent.header.at, realm="production"
    )


@pytest.mark.slow
def test_order_of_governance_sets_does_not_affect_evaluation() -> None:
    """Classes of the taxonomy, observers, publishers, and what a credential grants, turned round."""
    policy = build_policy_body(observers=(NORTH, SOUTH))
    taxonomy = build_taxonomy_body()
    turned_policy = build_policy_body(observers=(SOUTH, NORTH), purposes=tuple(reversed(policy.purposes)))
    turned_taxonomy = msgspec.structs.replace(taxonomy, classes=tuple(reversed(taxonomy.classes)))
    granted: dict[str, Any] = {
        "classes": ("agent", "data-steward"),
        "actions": ("approve", "materialize"),
        "assets": (f"{INSTITUTE}/**", f"{INSTITUTE}/plain/*"),
        "realms": ("preview/x", "production"),
        "purposes": ("care", "survival_study"),
    }
    said: list[Any] = []
    for way in (1, -1):
        world = MemoryCoalition(
            FOUR_MEMBERS,
            policy=(policy, turned_policy)[way < 0],
            taxonomy=(taxonomy, turned_taxonomy)[way < 0],
            publishers=(NORTH, SOUTH)[::way],
        )
        institute = world[INSTITUTE]
        grants = {name: value[::way] for name, value in granted.items()}
        world.distribute_records(
            institute.credential("automation/sets", kind="automation", held_by="node/n1", **grants)
        )
        intent = institute.intent("plain/a", who="automation/sets")
        tracked = world.decide(intent, (institute.evidence(intent),))
        (claim,) = tracked.permit.body.claims
        # The state lists what the credential grants in its order, and says the same.
        state = msgspec.structs.replace(
            claim.state, authority_classes=tuple(sorted(claim.state.authority_classes))
        )
        said.append((claim.mode, claim.extent, claim.obligations, claim.live, state))
    assert said[0] == said[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("judgements", ()),
        ("adverse", (bytes(32),)),
        ("working", bytes(32)),
        ("expires", START + 1),
        ("engine", bytes(32)),
        ("epoch", bytes(32)),
        ("scope", bytes(32)),
    ],
)
def test_reevaluation_detects_change_in_any_vote_field(field: str, value: Any) -> None:
    """Whatever one field says otherwise than the rules give is found, and nothing else is blamed."""
    held, governances = read_bundle_without_roots(WHOLE.to_bytes())
    vote = next(record for record in held.values() if record.header.kind == "vote")
    # The world of the tests judges by an engine of its own, which the bundle's epoch names.
    governance = dataclasses.replace(governances[vote.body.epoch], engine=ENGINE)
    case = build_vote_context(vote, held, governance)
    judgement = evaluate_vote_request(case)
    assert not isinstance(judgement, EvaluationFault)
    assert list_differing_vote_fields(case, judgement, vote) == ()
    bent = dataclasses.replace(vote, body=msgspec.structs.replace(vote.body, **{field: value}))
    assert list_differing_vote_fields(case, judgement, bent) == (field,)
