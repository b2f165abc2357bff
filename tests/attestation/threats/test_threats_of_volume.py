"""Tests that decisions stay correct under floods of input references, records, outputs, and record copies."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.waiting_records import (
    SOURCES_MAX,
    WAITING_BYTES_MAX,
    WAITING_RECORDS_MAX,
    WaitingRecords,
)
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.evaluation import evaluator as evaluator_module
from comity.attestation.evaluation import tally as tally_module
from comity.attestation.evaluation.lineage import verify_input
from comity.attestation.evaluation.tally import PermitTally, tally_votes
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.requester import RevoteRequested, UpdatesArrived
from comity.attestation.state_machines.voter import SendVote, VoteRequestArrived
from comity.protocol.bodies.execution import (
    Observation,
    OutputPartition,
    PartitionGroup,
    ScopeEpoch,
    VoteRequest,
)
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.bodies.outcome import Cause, Obligation, OutcomeKind
from comity.protocol.decision_inputs.editions import EDITION_LIMITS
from comity.protocol.errors import VerificationError
from comity.protocol.limits import DEPENDENCY_RECORDS_MAX, PARTITION_GROUPS_MAX
from comity.protocol.serialization.envelope import SignedRecord, assemble_record
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import build_genesis_roots, obtain_permit
from memory_coalition import BOARD, COLUMNS, ENGINES, FOUR_MEMBERS, NORTH, SOUTH, START, MemoryCoalition

pytestmark = pytest.mark.slow

DPO = "data-protection-officer"
THIRTEEN = tuple(sorted((*FOUR_MEMBERS, *(f"m{number}.example" for number in range(9)))))


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def test_input_referenced_thousands_of_times_is_checked_once_per_voter(
    coalition: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its certificate is checked once for the judgement, not once for each mention."""
    north = coalition[NORTH]
    materialization = north.record_materialization(obtain_permit(coalition, north.intent("plain/a")))
    items = tuple(
        OutputPartition(generation=1, partition=str(n), inputs=(materialization.id,) * 64) for n in range(100)
    )
    groups = tuple(
        PartitionGroup(
            asset=f"{NORTH}/plain/big-{n}", items=items, inputs=(materialization.id,), reversible=True
        )
        for n in range(2)
    )
    intent = north.intent(groups=groups, run="again")
    read: list[bytes] = []

    def counting_wrapper(actuation_id: bytes, *rest: Any) -> Any:
        read.append(actuation_id)
        return verify_input(actuation_id, *rest)

    monkeypatch.setattr(evaluator_module, "verify_input", counting_wrapper)
    tracked = coalition.decide(intent)
    assert tracked.status == "permitted"
    assert read == [materialization.id] * len(FOUR_MEMBERS)


def test_verifier_rejects_vote_referencing_wrong_record_kinds(coalition: MemoryCoalition) -> None:
    """A stranger's bundle of it is refused with a reason."""
    north = coalition[NORTH]
    permit = obtain_permit(coalition, north.intent("plain/a"))
    vote = north.record_set.get(north.record_set.get(permit.id).body.votes[0])
    assert vote is not None
    vote_request = vote.body.ask
    intent = vote.body.intent
    for changes in (
        {"ask": intent},
        {"intent": vote_request},
        {"ask": vote.authority},
        {"intent": vote.authority},
    ):
        body = msgspec.structs.replace(vote.body, **changes)
        spliced_vote = north.node.create_record("vote", body, at=START, subject=(intent,))
        north.record_set.admit([spliced_vote])
        bundle = export_bundle((spliced_vote.id,), north.record_set).to_bytes()
        with pytest.raises(VerificationError, match=r"vote_wrong|record_missing"):
            verify_bundle(bundle, build_genesis_roots(coalition), ENGINES)


@pytest.mark.parametrize("columns", [(), COLUMNS])
def test_permits_intent_with_maximum_output_count(columns: tuple[str, ...]) -> None:
    coalition = MemoryCoalition((NORTH, SOUTH))
    north = coalition[NORTH]
    names = [f"plain/asset_number_{n}" for n in range(PARTITION_GROUPS_MAX)]
    tracked = coalition.decide(north.intent(*names, columns=columns, purpose="survival_study"))
    assert (tracked.status, tracked.declined) == ("permitted", {})


def test_oversized_vote_becomes_refusal_with_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silence would be `no_quorum` for a week. Whoever judges again arrives at the same vote."""
    bounds = {
        edition: dataclasses.replace(limits, vote_bytes=2_000) for edition, limits in EDITION_LIMITS.items()
    }
    monkeypatch.setattr("comity.attestation.state_machines.voter.EDITION_LIMITS", bounds)
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    tracked = coalition.decide(
        north.intent(*[f"plain/a{n}" for n in range(8)], columns=COLUMNS, purpose="survival_study")
    )
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"vote_large"}
    assert tracked.refusal is not None
    bundle = export_bundle((tracked.refusal.id,), north.record_set).to_bytes()
    assert verify_bundle(bundle, build_genesis_roots(coalition), ENGINES).level == "re-judged"


def test_refuses_undeclared_columns_when_policy_classifies_columns(coalition: MemoryCoalition) -> None:
    """Which columns may be written is not evaded by naming none."""
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("released", columns=(), purpose="survival_study"))
    assert tracked.status == "refused"
    assert "columns_undeclared" in {cause.code for cause in tracked.causes}
    declared = coalition.decide(
        north.intent("released", columns=COLUMNS, purpose="survival_study", run="run-2")
    )
    assert declared.status == "permitted"


def list_causes(tracked: Any) -> list[Cause]:
    return [
        cause
        for vote in tracked.votes.values()
        for evaluation in vote.body.judgements
        for cause in evaluation.outcome.causes
        if cause.code == "approval_not_counted"
    ]


def get_status_after_approval(coalition: MemoryCoalition, flood: list[SignedRecord]) -> str:
    """How an intent that needs an approval stands after it, where somebody has published a flood."""
    north = coalition[NORTH]
    board = coalition[BOARD]
    coalition.distribute_records(
        board.credential("operator/dpo", classes=(DPO,), actions=("approve",), assets=("*/**",))
    )
    coalition.distribute_records(*flood)
    intent = north.intent("pooled")
    assert coalition.decide(intent).status == "deferred"
    coalition.distribute_records(board.approve("operator/dpo", intent))
    for timestamp, event in ((START + 20, UpdatesArrived()), (START + 40, RevoteRequested(intent.id))):
        coalition.dispatch_effects(
            north.requester, north.requester.handle(timestamp, event), timestamp, frozenset()
        )
    tracked = north.requester.get_tracked_intent(intent.id)
    assert tracked is not None
    return tracked.status


def test_reference_value_flood_does_not_displace_approval() -> None:
    for publishers in ((), (SOUTH,)):
        coalition = MemoryCoalition(publishers=publishers)
        flood = [
            coalition[SOUTH].owner.create_record(
                "reference_values",
                ReferenceValues(salt=NO_SALT, code=(sha256(str(n).encode()),)),
                START - 9,
                name=str(n),
            )
            for n in range(DEPENDENCY_RECORDS_MAX + 4)
        ]
        baseline_status = get_status_after_approval(MemoryCoalition(publishers=publishers), [])
        assert get_status_after_approval(coalition, flood) == baseline_status == "permitted"


def test_approval_flood_does_not_displace_valid_approval(coalition: MemoryCoalition) -> None:
    south = coalition[SOUTH]
    north_intent = coalition[NORTH].intent("pooled")
    body = Observation(salt=NO_SALT, claim="approval", shown=north_intent.header.body.digest)
    flood = [
        south.node.create_record(
            "observation", body, START - n, subject=(north_intent.id,), outcome="approved"
        )
        for n in range(DEPENDENCY_RECORDS_MAX)
    ]
    coalition.distribute_records(north_intent)
    assert get_status_after_approval(coalition, flood) == "permitted"


def test_invalid_approvals_are_reported_once_per_member_and_only_on_deferral(
    coalition: MemoryCoalition,
) -> None:
    """They are noted where something waits for approvals, once for each member, and never where nothing does."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    waiting = north.intent("pooled")
    right = north.intent(*[f"plain/a{n}" for n in range(10)], columns=COLUMNS, purpose="survival_study")
    for intent in (waiting, right):
        coalition.distribute_records(intent)
        for number in range(8):
            body = Observation(salt=NO_SALT, claim="approval", not_after=number)
            coalition.distribute_records(
                south.node.create_record("observation", body, START, subject=(intent.id,), outcome="approved")
            )
    permitted = coalition.decide(right)
    assert permitted.status == "permitted"
    assert list_causes(permitted) == []
    deferred_decision = coalition.decide(waiting)
    assert [note.parameters["member"] for note in list_causes(deferred_decision)] == [SOUTH] * len(
        deferred_decision.votes
    )


def test_tally_tries_few_subsets_when_one_vote_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    """With thirteen votes there are more than a thousand subsets that are a quorum; with one liar, three are tried."""
    coalition = MemoryCoalition(THIRTEEN)
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("plain/a"))
    assert tracked.ask is not None
    votes: list[Any] = []
    for member in coalition.members.values():
        for effect in member.voter.handle(START, VoteRequestArrived(tracked.ask.record, tracked.attached)):
            if isinstance(effect, SendVote):
                north.record_set.admit([effect.vote])
                votes.append(north.record_set.get(effect.vote.id))
    outcome = votes[0].body.judgements[0].outcome
    false_outcome = msgspec.structs.replace(
        outcome, mode=OutcomeKind.RESTRICT, causes=(Cause(code="x"),), obligations=(Obligation(code="o"),)
    )
    evaluation = msgspec.structs.replace(votes[0].body.judgements[0], outcome=false_outcome)
    dishonest_vote = create_dishonest_vote(coalition, tracked, evaluation)
    attempts = 0
    original = tally_module._build_joint_permit

    def counting_wrapper(*rest: Any) -> Any:
        nonlocal attempts
        attempts += 1
        return original(*rest)

    monkeypatch.setattr(tally_module, "_build_joint_permit", counting_wrapper)
    result = tally_votes([dishonest_vote, *votes[1:]], tracked.ask, tracked.intent, north.record_set.epoch)
    assert isinstance(result, PermitTally)
    assert result.claims[0].mode is OutcomeKind.EXECUTE
    assert dishonest_vote not in result.votes
    assert attempts <= 3


def create_dishonest_vote(coalition: MemoryCoalition, tracked: Any, evaluation: Any) -> Any:
    """A vote of the first member that says something else."""
    name = THIRTEEN[0]
    vote = next(v for v in tracked.votes.values())
    body = msgspec.structs.replace(vote.body, judgements=(evaluation,))
    record = coalition[name].node.create_record("vote", body, at=START, subject=(tracked.intent.id,))
    record_set = coalition[NORTH].record_set
    record_set.admit([record])
    return record_set.get(record.id)


# Records that nobody vouches for yet


def create_orphan_record(coalition: MemoryCoalition, number: int, size: int = 10) -> SignedRecord:
    """A record by a key that no record here vouches for."""
    author = coalition[SOUTH].node
    unknown_author = type(author)(
        author.member, author.signer, author.salt_key, sha256(str(number).encode()), author.coalition
    )
    vote_request = VoteRequest(
        salt=NO_SALT, intent=bytes(32), t=START, epochs=(ScopeEpoch(bytes(32), bytes(32)),), relied=()
    )
    relied_ids = tuple(sorted(sha256(bytes([i])) for i in range(size)))
    return unknown_author.create_record(
        "ask", msgspec.structs.replace(vote_request, relied=relied_ids), START
    )


def test_flooding_peer_does_not_evict_other_peers_parked_records(coalition: MemoryCoalition) -> None:
    waiting_records = WaitingRecords()
    honest_record = create_orphan_record(coalition, 0)
    waiting_records.enqueue(honest_record, "honest", sha256(b"0"))
    for number in range(1, WAITING_RECORDS_MAX + 50):
        waiting_records.enqueue(
            waiting := create_orphan_record(coalition, number), "flood", waiting.header.authority or b""
        )
    assert (honest_record, "honest") in waiting_records.pop_for_authority(sha256(b"0"))
    assert len(waiting_records.list_missing_authorities()) == WAITING_RECORDS_MAX
    large_records = [create_orphan_record(coalition, n, size=250) for n in range(1_000, 1_600)]
    for record in large_records:
        waiting_records.enqueue(record, "bytes", record.header.authority or b"")
    retained_records = [
        r for r in large_records if waiting_records.pop_for_authority(r.header.authority or b"")
    ]
    assert (
        0 < sum(len(r.header_bytes) + len(r.body_bytes or b"") for r in retained_records) < WAITING_BYTES_MAX
    )
    for number in range(SOURCES_MAX + 1):
        waiting_records.enqueue(honest_record, f"source {number}", sha256(b"0"))
    assert len(waiting_records.pop_for_authority(sha256(b"0"))) == SOURCES_MAX


def test_copy_with_invalid_signature_does_not_replace_parked_record(coalition: MemoryCoalition) -> None:
    """An id says nothing of signatures: what waits is the copy, and the good one verifies when its time comes."""
    north = coalition[NORTH]
    leaf = north.credential("operator/late", kind="person")
    credential = north.credential("operator/below", delegator="operator/late", kind="person")
    forged_signatures = tuple(forge_signature(s) for s in credential.signatures)
    forged_record = assemble_record(credential.header_bytes, credential.body_bytes, forged_signatures)
    record_set: RecordSet = coalition[SOUTH].record_set
    assert record_set.admit([credential], "honest").parked == (credential,)
    record_set.admit([forged_record], "liar")
    record_set.admit([forged_record], "honest")
    assert [r.id for r in record_set.admit([leaf], "honest").admitted] == [leaf.id, credential.id]


def forge_signature(signature: Any) -> Any:
    return type(signature)(signature.key, signature.suite, bytes(64))
