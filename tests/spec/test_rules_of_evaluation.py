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

SCENARIO = PooledScenario.build()
FULL_BUNDLE = SCENARIO.export_lineage_bundle()


def build_record_set_without(record: SignedRecord) -> RecordSet:
    """All that the story's bundle holds but one record, which nobody vouches for a key by."""
    record_set = RecordSet(ENGINES)
    for epoch in FULL_BUNDLE.epochs:
        record_set.adopt_epoch(epoch)
    admission = record_set.admit(other for other in FULL_BUNDLE.records if other.id != record.id)
    assert not admission.rejected
    return record_set


def pick_record_per_kind(bundle: Bundle) -> list[SignedRecord]:
    """One record of each kind that vouches for no key, but the targets."""
    records_by_kind = {r.header.kind: r for r in bundle.records if r.id not in bundle.targets}
    return [
        records_by_kind[kind]
        for kind in sorted(records_by_kind)
        if kind not in ("node_certificate", "credential")
    ]


@pytest.mark.parametrize("record", pick_record_per_kind(FULL_BUNDLE), ids=lambda record: record.header.kind)
def test_bundle_export_fails_when_record_is_missing(record: SignedRecord) -> None:
    """Nor one without the taxonomy or a policy of an epoch that a vote names."""
    with pytest.raises(VerificationError) as caught:
        export_bundle(FULL_BUNDLE.targets, build_record_set_without(record))
    assert caught.value.reason == "record_missing"


def test_requester_signs_one_vote_request_per_round() -> None:
    """Asked again and again: a t that lies ahead of its clock, as after a start, is not used twice either."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    north = coalition[NORTH]
    north.reset(started=START - 3)
    coalition.distribute_records(*coalition.common, recipients=(NORTH,))
    intent = north.intent("plain/a")
    vote_requests: list[Any] = []
    effects = list(north.requester.handle(START, IntentFiled(intent, ())))
    for tenth in range(40):
        now = START + tenth / 10
        for effect in effects:
            if isinstance(effect, SendVoteRequest):
                vote_requests.append(effect.ask)
                for name in FOUR_MEMBERS:
                    # All decline, so that it may ask once more.
                    effects = list(north.requester.handle(now, VoterAbstained(name, effect.ask.id, "clock")))
        effects = list(north.requester.handle(now, RevoteRequested(intent.id)))
    rounds = [
        north.record_set.get(vote_request.id).body.t
        for vote_request in {a.id: a for a in vote_requests}.values()
    ]
    assert len(rounds) > 1
    assert len(set(rounds)) == len(rounds)


def test_voter_declines_when_vote_exceeds_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The form's bounds are smaller than what the judgement says: the voter abstains, and stores nothing."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    tracked = coalition.decide(coalition[NORTH].intent("plain/a"))
    limited_kinds = {**KINDS, "vote": dataclasses.replace(KINDS["vote"], bytes_max=100)}
    monkeypatch.setattr(envelope, "KINDS", limited_kinds)
    fresh_member = MemoryCoalition(FOUR_MEMBERS)[SOUTH]
    effects = fresh_member.voter.handle(
        START, VoteRequestArrived(tracked.ask.record, (tracked.intent.record,))
    )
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
    coalition = MemoryCoalition(FOUR_MEMBERS)
    north = coalition[NORTH]
    inputs = [
        north.record_materialization(obtain_permit(coalition, north.intent(f"plain/{name}"))).id
        for name in "ab"
    ]
    intent = north.intent("plain/c", inputs=inputs)
    reversed_intent = _reverse_inputs(intent, north.node)
    tracked_intents = [coalition.decide(candidate) for candidate in (intent, reversed_intent)]
    assert [tracked.status for tracked in tracked_intents] == ["permitted", "permitted"]
    evaluations = [[vote.body.judgements for _, vote in sorted(p.votes.items())] for p in tracked_intents]
    assert evaluations[0] == evaluations[1]
    materialization = north.record_materialization(tracked_intents[1].permit.record)
    after = north.intent("plain/d", inputs=(materialization.id,))
    assert north.record_set.get(materialization.id) is not None
    body: Any = north.record_set.get(materialization.id).body
    assert list(body.inputs) == sorted(inputs, reverse=True)
    assert coalition.decide(after).status == "permitted"


def _reverse_inputs(intent: SignedRecord, author: Any) -> SignedRecord:
    body: Any = decode_body(intent)
    assert isinstance(body, Intent)
    (group,) = body.classes
    reversed_group = msgspec.structs.replace(group, inputs=tuple(sorted(group.inputs, reverse=True)))
    return author.create_record(
        "intent",
        msgspec.structs.replace(body, classes=(reversed_group,)),
        intent.header.at,
        realm="production",
    )


@pytest.mark.slow
def test_order_of_governance_sets_does_not_affect_evaluation() -> None:
    """Classes of the taxonomy, observers, publishers, and what a credential grants, turned round."""
    policy = build_policy_body(observers=(NORTH, SOUTH))
    taxonomy = build_taxonomy_body()
    turned_policy = build_policy_body(observers=(SOUTH, NORTH), purposes=tuple(reversed(policy.purposes)))
    turned_taxonomy = msgspec.structs.replace(taxonomy, classes=tuple(reversed(taxonomy.classes)))
    credential_options: dict[str, Any] = {
        "classes": ("agent", "data-steward"),
        "actions": ("approve", "materialize"),
        "assets": (f"{INSTITUTE}/**", f"{INSTITUTE}/plain/*"),
        "realms": ("preview/x", "production"),
        "purposes": ("care", "survival_study"),
    }
    results: list[Any] = []
    for direction in (1, -1):
        coalition = MemoryCoalition(
            FOUR_MEMBERS,
            policy=(policy, turned_policy)[direction < 0],
            taxonomy=(taxonomy, turned_taxonomy)[direction < 0],
            publishers=(NORTH, SOUTH)[::direction],
        )
        institute = coalition[INSTITUTE]
        grants = {name: value[::direction] for name, value in credential_options.items()}
        coalition.distribute_records(
            institute.credential("automation/sets", kind="automation", holder_key="node/n1", **grants)
        )
        intent = institute.intent("plain/a", who="automation/sets")
        tracked = coalition.decide(intent, (institute.evidence(intent),))
        (claim,) = tracked.permit.body.claims
        # The state lists what the credential grants in its order, and says the same.
        state = msgspec.structs.replace(
            claim.state, authority_classes=tuple(sorted(claim.state.authority_classes))
        )
        results.append((claim.mode, claim.extent, claim.obligations, claim.live, state))
    assert results[0] == results[1]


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
    record_set, governances = read_bundle_without_roots(FULL_BUNDLE.to_bytes())
    vote = next(record for record in record_set.values() if record.header.kind == "vote")
    # The world of the tests judges by an engine of its own, which the bundle's epoch names.
    governance = dataclasses.replace(governances[vote.body.epoch], engine=ENGINE)
    case = build_vote_context(vote, record_set, governance)
    evaluation = evaluate_vote_request(case)
    assert not isinstance(evaluation, EvaluationFault)
    assert list_differing_vote_fields(case, evaluation, vote) == ()
    altered_vote = dataclasses.replace(vote, body=msgspec.structs.replace(vote.body, **{field: value}))
    assert list_differing_vote_fields(case, evaluation, altered_vote) == (field,)
