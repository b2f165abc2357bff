"""Tests offline verification of a bundle against roots: what is verified, and that any tampering is detected."""

from __future__ import annotations

import dataclasses
from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles import offline
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.bundles.roots import Roots
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.tally import compute_full_extents
from comity.protocol.bodies.execution import Claim, Permit
from comity.protocol.bodies.outcome import OutcomeKind, build_execute_outcome
from comity.protocol.errors import ComityError, DecodeError, VerificationError
from comity.protocol.exchange.bundle import Bundle, decode_bundle
from comity.protocol.serialization.envelope import assemble_record
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import PooledScenario, build_genesis_roots
from memory_coalition import ENGINES, INSTITUTE, NORTH, START, MemoryCoalition

STORY = PooledScenario.build()
DATA = STORY.export_lineage_bundle().to_bytes()
ROOTS = STORY.roots()


def reason_of(data: bytes, roots: Roots = ROOTS) -> str:
    with pytest.raises(VerificationError) as caught:
        verify_bundle(data, roots, ENGINES)
    return caught.value.reason


def test_complete_bundle_is_reevaluated() -> None:
    report = verify_bundle(DATA, ROOTS, ENGINES)
    assert report.level == "re-judged"
    assert report.cosigned is False
    assert report.votes_rejudged == report.kinds["vote"] >= 15
    assert report.targets[0]["asset"] == f"{INSTITUTE}/plain/pool"


def test_votes_on_same_context_share_one_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    judged: list[EvaluationContext] = []

    def counted(case: EvaluationContext) -> Evaluation | EvaluationFault:
        judged.append(case)
        return evaluate_vote_request(case)

    monkeypatch.setattr(offline, "evaluate_vote_request", counted)
    report = verify_bundle(DATA, ROOTS, ENGINES)
    assert len({case.vote_request.id for case in judged}) == len(judged) == report.votes_rejudged / 3


def test_only_signatures_are_checked_without_matching_engine() -> None:
    report = verify_bundle(DATA, ROOTS, {})
    assert report.level == "signed"
    assert report.why_not_rejudged


def test_refusal_bundle_is_reevaluated() -> None:
    report = verify_bundle(STORY.export_refusal_bundle().to_bytes(), ROOTS, ENGINES)
    assert report.level == "re-judged"
    assert report.targets[0]["kind"] == "refusal"


@pytest.mark.slow
def test_bundle_encoding_is_deterministic() -> None:
    assert PooledScenario.build().export_lineage_bundle().to_bytes() == DATA


@pytest.mark.slow
@given(st.integers(0, len(DATA) * 8 - 1))
def test_detects_any_flipped_bit(position: int) -> None:
    changed = bytearray(DATA)
    changed[position // 8] ^= 1 << (position % 8)
    with pytest.raises((DecodeError, VerificationError)):
        verify_bundle(bytes(changed), ROOTS, ENGINES)


@pytest.mark.slow
def test_detects_changed_bytes_throughout_bundle() -> None:
    """Every 37th byte, each with another value: a walk over the whole bundle."""
    rng = Random(1)
    for position in range(rng.randrange(37), len(DATA), 37):
        changed = bytearray(DATA)
        changed[position] ^= rng.randrange(1, 256)
        with pytest.raises(ComityError):
            verify_bundle(bytes(changed), ROOTS, ENGINES)


@pytest.mark.slow
def test_detects_any_missing_record() -> None:
    bundle = decode_bundle(DATA)
    for index in range(len(bundle.records)):
        records = bundle.records[:index] + bundle.records[index + 1 :]
        assert reason_of(dataclasses.replace(bundle, records=records).to_bytes(), ROOTS) in {
            "record_missing",
            "authority_missing",
        }


def test_rejects_reordered_or_duplicate_records() -> None:
    bundle = decode_bundle(DATA)
    swapped = (bundle.records[1], bundle.records[0], *bundle.records[2:])
    with pytest.raises(DecodeError, match="must be sorted by ID"):
        verify_bundle(dataclasses.replace(bundle, records=swapped).to_bytes(), ROOTS, ENGINES)
    twice = (bundle.records[0], *bundle.records)
    with pytest.raises(DecodeError, match="must be sorted by ID"):
        verify_bundle(dataclasses.replace(bundle, records=twice).to_bytes(), ROOTS, ENGINES)


def test_rejects_unrelated_record() -> None:
    bundle = decode_bundle(DATA)
    stray = STORY.world[NORTH].observe(STORY.target.id, "passed")
    records = tuple(sorted((*bundle.records, stray), key=lambda r: r.id))
    assert reason_of(dataclasses.replace(bundle, records=records).to_bytes()) == "record_foreign"
    other = MemoryCoalition(("a.example", "b.example"))["a.example"].certificate
    records = tuple(sorted((*bundle.records, other), key=lambda r: r.id))
    assert reason_of(dataclasses.replace(bundle, records=records).to_bytes()) == "record_foreign"


def test_rejects_bundle_from_forged_coalition() -> None:
    """A whole coalition of the forger's own, under the roots of the real one."""
    own = MemoryCoalition((*sorted(STORY.world.members)[:3], "mallory.example"))
    tracked = own.decide(own[NORTH].intent("plain/a"))
    target = own[NORTH].record_materialization(tracked.permit.record)
    forged = export_bundle((target.id,), own[NORTH].holdings)
    assert reason_of(forged.to_bytes()) == "roots_other"
    pretended = dataclasses.replace(forged, coalition=ROOTS.coalition)
    assert reason_of(pretended.to_bytes()) in {"roots_other", "record_foreign"}


def test_rejects_roots_of_another_coalition() -> None:
    other = MemoryCoalition(("a.example", "b.example")).genesis.id
    roots = Roots(coalition=other, epoch_number=0, epoch=other, name="other", made=START)
    assert reason_of(DATA, roots) == "roots_other"


def test_rejects_chain_without_pinned_epoch() -> None:
    missed = msgspec.structs.replace(ROOTS, epoch=sha256(b"another epoch"))
    assert reason_of(DATA, missed) == "pin_missed"
    ahead = msgspec.structs.replace(ROOTS, epoch_number=3)
    assert reason_of(DATA, ahead) == "pin_not_reached"


def test_rejects_signature_copied_from_another_record() -> None:
    bundle = decode_bundle(DATA)
    one = bundle.records[0]
    two = bundle.records[1]
    signature = dataclasses.replace(one.signatures[0], value=two.signatures[0].value)
    forged = assemble_record(one.header_bytes, one.body_bytes, (signature,))
    records = (forged, *bundle.records[1:])
    assert reason_of(dataclasses.replace(bundle, records=records).to_bytes()) == "signature_wrong"


def test_reevaluation_detects_votes_that_contradict_policy() -> None:
    """Three members sign what the rules do not give: signatures check, judging again does not."""
    world = MemoryCoalition()
    north = world[NORTH]
    tracked = world.decide(north.intent("forbidden/a"))
    full = compute_full_extents(tracked.intent.body)[0]
    votes = []
    for name, vote in sorted(tracked.votes.items())[:3]:
        judgement = msgspec.structs.replace(vote.body.judgements[0], outcome=build_execute_outcome(full))
        bent = msgspec.structs.replace(vote.body, judgements=(judgement,), salt=NO_SALT)
        votes.append(world[name].node.create_record("vote", bent, START, subject=(tracked.intent.id,)))
    state = tracked.votes[NORTH].body.judgements[0].state
    body = Permit(
        salt=NO_SALT,
        intent=tracked.intent.id,
        ask=tracked.ask.id,
        t=START,
        scope=world.genesis.id,
        epoch=world.genesis.id,
        claims=(Claim(index=0, mode=OutcomeKind.EXECUTE, extent=full, state=state),),
        votes=tuple(sorted(v.id for v in votes)),
        expires=START + 600,
    )
    permit = north.node.create_record("permit", body, START, subject=(tracked.intent.id,))
    north.holdings.admit([*votes, permit])
    bundle: Bundle = export_bundle((permit.id,), north.holdings)
    assert reason_of(bundle.to_bytes(), build_genesis_roots(world)) == "judgement_differs"
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(world), {}).level == "signed"


def test_rejects_work_started_after_permit_expired() -> None:
    world = MemoryCoalition()
    north = world[NORTH]
    tracked = world.decide(north.intent("plain/a"))
    made = north.record_materialization(tracked.permit.record)
    start = north.holdings.get(north.holdings.get(made.id).body.start)
    assert start is not None
    late = north.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), tracked.permit.body.expires + 1
    )
    north.holdings.admit([late])
    body = north.holdings.get(made.id).body
    forged = north.node.create_record(
        "actuation",
        msgspec.structs.replace(body, start=late.id, salt=NO_SALT),
        START + 9,
        outcome="promoted",
        governance=made.header.governance,
    )
    north.holdings.admit([forged])
    bundle = export_bundle((forged.id,), north.holdings)
    assert reason_of(bundle.to_bytes(), build_genesis_roots(world)) == "permit_expired"


def test_rejects_two_materializations_of_same_version_slot() -> None:
    world = MemoryCoalition()
    north = world[NORTH]
    made = []
    for run in ("one", "two"):
        tracked = world.decide(north.intent("plain/a", run=run))
        made.append(north.record_materialization(tracked.permit.record).id)
    bundle = export_bundle(made, north.holdings)
    assert reason_of(bundle.to_bytes(), build_genesis_roots(world)) == "slot_twice"
