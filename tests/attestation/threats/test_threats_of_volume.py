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
from comity.attestation.evaluation import evaluator as judgement_module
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
def world() -> MemoryCoalition:
    return MemoryCoalition()


def test_input_referenced_thousands_of_times_is_checked_once_per_voter(
    world: MemoryCoalition, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its certificate is checked once for the judgement, not once for each mention."""
    north = world[NORTH]
    made = north.record_materialization(obtain_permit(world, north.intent("plain/a")))
    items = tuple(OutputPartition(generation=1, partition=str(n), inputs=(made.id,) * 64) for n in range(100))
    groups = tuple(
        PartitionGroup(asset=f"{NORTH}/plain/big-{n}", items=items, inputs=(made.id,), reversible=True)
        for n in range(2)
    )
    intent = north.intent(groups=groups, run="again")
    read: list[bytes] = []

    def counted(actuation_id: bytes, *rest: Any) -> Any:
        read.append(actuation_id)
        return verify_input(actuation_id, *rest)

    monkeypatch.setattr(judgement_module, "verify_input", counted)
    tracked = world.decide(intent)
    assert tracked.status == "permitted"
    assert read == [made.id] * len(FOUR_MEMBERS)


def test_verifier_rejects_vote_referencing_wrong_record_kinds(world: MemoryCoalition) -> None:
    """A stranger's bundle of it is refused with a reason."""
    north = world[NORTH]
    permit = obtain_permit(world, north.intent("plain/a"))
    vote = north.holdings.get(north.holdings.get(permit.id).body.votes[0])
    assert vote is not None
    ask = vote.body.ask
    intent = vote.body.intent
    for changes in ({"ask": intent}, {"intent": ask}, {"ask": vote.authority}, {"intent": vote.authority}):
        body = msgspec.structs.replace(vote.body, **changes)
        spliced = north.node.create_record("vote", body, at=START, subject=(intent,))
        north.holdings.admit([spliced])
        bundle = export_bundle((spliced.id,), north.holdings).to_bytes()
        with pytest.raises(VerificationError, match=r"vote_wrong|record_missing"):
            verify_bundle(bundle, build_genesis_roots(world), ENGINES)


@pytest.mark.parametrize("columns", [(), COLUMNS])
def test_permits_intent_with_maximum_output_count(columns: tuple[str, ...]) -> None:
    world = MemoryCoalition((NORTH, SOUTH))
    north = world[NORTH]
    names = [f"plain/asset_number_{n}" for n in range(PARTITION_GROUPS_MAX)]
    tracked = world.decide(north.intent(*names, columns=columns, purpose="survival_study"))
    assert (tracked.status, tracked.declined) == ("permitted", {})


def test_oversized_vote_becomes_refusal_with_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Silence would be `no_quorum` for a week. Whoever judges again arrives at the same vote."""
    bounds = {
        edition: dataclasses.replace(each, vote_bytes=2_000) for edition, each in EDITION_LIMITS.items()
    }
    monkeypatch.setattr("comity.attestation.state_machines.voter.EDITION_LIMITS", bounds)
    world = MemoryCoalition()
    north = world[NORTH]
    tracked = world.decide(
        north.intent(*[f"plain/a{n}" for n in range(8)], columns=COLUMNS, purpose="survival_study")
    )
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"vote_large"}
    assert tracked.refusal is not None
    bundle = export_bundle((tracked.refusal.id,), north.holdings).to_bytes()
    assert verify_bundle(bundle, build_genesis_roots(world), ENGINES).level == "re-judged"


def test_refuses_undeclared_columns_when_policy_classifies_columns(world: MemoryCoalition) -> None:
    """Which columns may be written is not evaded by naming none."""
    north = world[NORTH]
    tracked = world.decide(north.intent("released", columns=(), purpose="survival_study"))
    assert tracked.status == "refused"
    assert "columns_undeclared" in {cause.code for cause in tracked.causes}
    declared = world.decide(north.intent("released", columns=COLUMNS, purpose="survival_study", run="run-2"))
    assert declared.status == "permitted"


def notes_of(tracked: Any) -> list[Cause]:
    return [
        cause
        for vote in tracked.votes.values()
        for judgement in vote.body.judgements
        for cause in judgement.outcome.causes
        if cause.code == "approval_not_counted"
    ]


def approved(world: MemoryCoalition, flood: list[SignedRecord]) -> str:
    """How an intent that needs an approval stands after it, where somebody has published a flood."""
    north = world[NORTH]
    board = world[BOARD]
    world.distribute_records(
        board.credential("operator/dpo", classes=(DPO,), actions=("approve",), assets=("*/**",))
    )
    world.distribute_records(*flood)
    intent = north.intent("pooled")
    assert world.decide(intent).status == "deferred"
    world.distribute_records(board.approve("operator/dpo", intent))
    for at, event in ((START + 20, UpdatesArrived()), (START + 40, RevoteRequested(intent.id))):
        world.dispatch_effects(north.requester, north.requester.handle(at, event), at, frozenset())
    tracked = north.requester.get_tracked_intent(intent.id)
    assert tracked is not None
    return tracked.status


def test_reference_value_flood_does_not_displace_approval() -> None:
    for publishers in ((), (SOUTH,)):
        world = MemoryCoalition(publishers=publishers)
        flood = [
            world[SOUTH].owner.create_record(
                "reference_values",
                ReferenceValues(salt=NO_SALT, code=(sha256(str(n).encode()),)),
                START - 9,
                name=str(n),
            )
            for n in range(DEPENDENCY_RECORDS_MAX + 4)
        ]
        quiet = approved(MemoryCoalition(publishers=publishers), [])
        assert approved(world, flood) == quiet == "permitted"


def test_approval_flood_does_not_displace_valid_approval(world: MemoryCoalition) -> None:
    south = world[SOUTH]
    north_intent = world[NORTH].intent("pooled")
    body = Observation(salt=NO_SALT, claim="approval", shown=north_intent.header.body.digest)
    flood = [
        south.node.create_record(
            "observation", body, START - n, subject=(north_intent.id,), outcome="approved"
        )
        for n in range(DEPENDENCY_RECORDS_MAX)
    ]
    world.distribute_records(north_intent)
    assert approved(world, flood) == "permitted"


def test_invalid_approvals_are_reported_once_per_member_and_only_on_deferral(world: MemoryCoalition) -> None:
    """They are noted where something waits for approvals, once for each member, and never where nothing does."""
    north = world[NORTH]
    south = world[SOUTH]
    waiting = north.intent("pooled")
    right = north.intent(*[f"plain/a{n}" for n in range(10)], columns=COLUMNS, purpose="survival_study")
    for intent in (waiting, right):
        world.distribute_records(intent)
        for number in range(8):
            body = Observation(salt=NO_SALT, claim="approval", not_after=number)
            world.distribute_records(
                south.node.create_record("observation", body, START, subject=(intent.id,), outcome="approved")
            )
    permitted = world.decide(right)
    assert permitted.status == "permitted"
    assert notes_of(permitted) == []
    deferred = world.decide(waiting)
    assert [note.parameters["member"] for note in notes_of(deferred)] == [SOUTH] * len(deferred.votes)


def test_tally_tries_few_subsets_when_one_vote_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    """With thirteen votes there are more than a thousand subsets that are a quorum; with one liar, three are tried."""
    world = MemoryCoalition(THIRTEEN)
    north = world[NORTH]
    tracked = world.decide(north.intent("plain/a"))
    assert tracked.ask is not None
    votes: list[Any] = []
    for member in world.members.values():
        for effect in member.voter.handle(START, VoteRequestArrived(tracked.ask.record, tracked.attached)):
            if isinstance(effect, SendVote):
                north.holdings.admit([effect.vote])
                votes.append(north.holdings.get(effect.vote.id))
    outcome = votes[0].body.judgements[0].outcome
    lie = msgspec.structs.replace(
        outcome, mode=OutcomeKind.RESTRICT, causes=(Cause(code="x"),), obligations=(Obligation(code="o"),)
    )
    judgement = msgspec.structs.replace(votes[0].body.judgements[0], outcome=lie)
    liar = tracked_vote(world, tracked, judgement)
    tried = 0
    real = tally_module._build_joint_permit

    def counted(*rest: Any) -> Any:
        nonlocal tried
        tried += 1
        return real(*rest)

    monkeypatch.setattr(tally_module, "_build_joint_permit", counted)
    result = tally_votes([liar, *votes[1:]], tracked.ask, tracked.intent, north.holdings.epoch)
    assert isinstance(result, PermitTally)
    assert result.claims[0].mode is OutcomeKind.EXECUTE
    assert liar not in result.votes
    assert tried <= 3


def tracked_vote(world: MemoryCoalition, tracked: Any, judgement: Any) -> Any:
    """A vote of the first member that says something else."""
    name = THIRTEEN[0]
    vote = next(v for v in tracked.votes.values())
    body = msgspec.structs.replace(vote.body, judgements=(judgement,))
    record = world[name].node.create_record("vote", body, at=START, subject=(tracked.intent.id,))
    holdings = world[NORTH].holdings
    holdings.admit([record])
    return holdings.get(record.id)


# Records that nobody vouches for yet


def orphan(world: MemoryCoalition, number: int, size: int = 10) -> SignedRecord:
    """A record by a key that no record here vouches for."""
    author = world[SOUTH].node
    stray = type(author)(
        author.member, author.signer, author.salt_key, sha256(str(number).encode()), author.coalition
    )
    ask = VoteRequest(
        salt=NO_SALT, intent=bytes(32), t=START, epochs=(ScopeEpoch(bytes(32), bytes(32)),), relied=()
    )
    relied = tuple(sorted(sha256(bytes([i])) for i in range(size)))
    return stray.create_record("ask", msgspec.structs.replace(ask, relied=relied), START)


def test_flooding_peer_does_not_evict_other_peers_parked_records(world: MemoryCoalition) -> None:
    parking = WaitingRecords()
    honest = orphan(world, 0)
    parking.enqueue(honest, "honest", sha256(b"0"))
    for number in range(1, WAITING_RECORDS_MAX + 50):
        parking.enqueue(waiting := orphan(world, number), "flood", waiting.header.authority or b"")
    assert (honest, "honest") in parking.pop_for_authority(sha256(b"0"))
    assert len(parking.list_missing_authorities()) == WAITING_RECORDS_MAX
    big = [orphan(world, n, size=250) for n in range(1_000, 1_600)]
    for record in big:
        parking.enqueue(record, "bytes", record.header.authority or b"")
    held = [r for r in big if parking.pop_for_authority(r.header.authority or b"")]
    assert 0 < sum(len(r.header_bytes) + len(r.body_bytes or b"") for r in held) < WAITING_BYTES_MAX
    for number in range(SOURCES_MAX + 1):
        parking.enqueue(honest, f"source {number}", sha256(b"0"))
    assert len(parking.pop_for_authority(sha256(b"0"))) == SOURCES_MAX


def test_copy_with_invalid_signature_does_not_replace_parked_record(world: MemoryCoalition) -> None:
    """An id says nothing of signatures: what waits is the copy, and the good one verifies when its time comes."""
    north = world[NORTH]
    leaf = north.credential("operator/late", kind="person")
    spoken = north.credential("operator/below", under="operator/late", kind="person")
    wrong = tuple(forged(s) for s in spoken.signatures)
    bad = assemble_record(spoken.header_bytes, spoken.body_bytes, wrong)
    holdings: RecordSet = world[SOUTH].holdings
    assert holdings.admit([spoken], "honest").parked == (spoken,)
    holdings.admit([bad], "liar")
    holdings.admit([bad], "honest")
    assert [r.id for r in holdings.admit([leaf], "honest").admitted] == [leaf.id, spoken.id]


def forged(signature: Any) -> Any:
    return type(signature)(signature.key, signature.suite, bytes(64))
