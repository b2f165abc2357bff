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

SCENARIO = PooledScenario.build()
DATA = SCENARIO.export_lineage_bundle().to_bytes()
ROOTS = SCENARIO.roots()


def get_rejection_reason(data: bytes, roots: Roots = ROOTS) -> str:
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
    evaluated_contexts: list[EvaluationContext] = []

    def counting_evaluate(case: EvaluationContext) -> Evaluation | EvaluationFault:
        evaluated_contexts.append(case)
        return evaluate_vote_request(case)

    monkeypatch.setattr(offline, "evaluate_vote_request", counting_evaluate)
    report = verify_bundle(DATA, ROOTS, ENGINES)
    assert (
        len({case.vote_request.id for case in evaluated_contexts})
        == len(evaluated_contexts)
        == report.votes_rejudged / 3
    )


def test_only_signatures_are_checked_without_matching_engine() -> None:
    report = verify_bundle(DATA, ROOTS, {})
    assert report.level == "signed"
    assert report.why_not_rejudged


def test_refusal_bundle_is_reevaluated() -> None:
    report = verify_bundle(SCENARIO.export_refusal_bundle().to_bytes(), ROOTS, ENGINES)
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
        assert get_rejection_reason(dataclasses.replace(bundle, records=records).to_bytes(), ROOTS) in {
            "record_missing",
            "authority_missing",
        }


def test_rejects_reordered_or_duplicate_records() -> None:
    bundle = decode_bundle(DATA)
    swapped_records = (bundle.records[1], bundle.records[0], *bundle.records[2:])
    with pytest.raises(DecodeError, match="must be sorted by ID"):
        verify_bundle(dataclasses.replace(bundle, records=swapped_records).to_bytes(), ROOTS, ENGINES)
    duplicated_records = (bundle.records[0], *bundle.records)
    with pytest.raises(DecodeError, match="must be sorted by ID"):
        verify_bundle(dataclasses.replace(bundle, records=duplicated_records).to_bytes(), ROOTS, ENGINES)


def test_rejects_unrelated_record() -> None:
    bundle = decode_bundle(DATA)
    stray_record = SCENARIO.memory_coalition[NORTH].observe(SCENARIO.target.id, "passed")
    records = tuple(sorted((*bundle.records, stray_record), key=lambda r: r.id))
    assert get_rejection_reason(dataclasses.replace(bundle, records=records).to_bytes()) == "record_foreign"
    other = MemoryCoalition(("a.example", "b.example"))["a.example"].certificate
    records = tuple(sorted((*bundle.records, other), key=lambda r: r.id))
    assert get_rejection_reason(dataclasses.replace(bundle, records=records).to_bytes()) == "record_foreign"


def test_rejects_bundle_from_forged_coalition() -> None:
    """A whole coalition of the forger's own, under the roots of the real one."""
    forger_coalition = MemoryCoalition((*sorted(SCENARIO.memory_coalition.members)[:3], "mallory.example"))
    tracked = forger_coalition.decide(forger_coalition[NORTH].intent("plain/a"))
    target = forger_coalition[NORTH].record_materialization(tracked.permit.record)
    forged_bundle = export_bundle((target.id,), forger_coalition[NORTH].record_set)
    assert get_rejection_reason(forged_bundle.to_bytes()) == "roots_other"
    relabeled_bundle = dataclasses.replace(forged_bundle, coalition=ROOTS.coalition)
    assert get_rejection_reason(relabeled_bundle.to_bytes()) in {"roots_other", "record_foreign"}


def test_rejects_roots_of_another_coalition() -> None:
    other = MemoryCoalition(("a.example", "b.example")).genesis.id
    roots = Roots(coalition=other, epoch_number=0, epoch=other, name="other", made=START)
    assert get_rejection_reason(DATA, roots) == "roots_other"


def test_rejects_chain_without_pinned_epoch() -> None:
    wrong_epoch_roots = msgspec.structs.replace(ROOTS, epoch=sha256(b"another epoch"))
    assert get_rejection_reason(DATA, wrong_epoch_roots) == "pin_missed"
    future_roots = msgspec.structs.replace(ROOTS, epoch_number=3)
    assert get_rejection_reason(DATA, future_roots) == "pin_not_reached"


def test_rejects_signature_copied_from_another_record() -> None:
    bundle = decode_bundle(DATA)
    first = bundle.records[0]
    second = bundle.records[1]
    signature = dataclasses.replace(first.signatures[0], value=second.signatures[0].value)
    forged_record = assemble_record(first.header_bytes, first.body_bytes, (signature,))
    records = (forged_record, *bundle.records[1:])
    assert get_rejection_reason(dataclasses.replace(bundle, records=records).to_bytes()) == "signature_wrong"


def test_reevaluation_detects_votes_that_contradict_policy() -> None:
    """Three members sign what the rules do not give: signatures check, judging again does not."""
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("forbidden/a"))
    full = compute_full_extents(tracked.intent.body)[0]
    votes = []
    for name, vote in sorted(tracked.votes.items())[:3]:
        evaluation = msgspec.structs.replace(vote.body.judgements[0], outcome=build_execute_outcome(full))
        tampered_body = msgspec.structs.replace(vote.body, judgements=(evaluation,), salt=NO_SALT)
        votes.append(
            coalition[name].node.create_record("vote", tampered_body, START, subject=(tracked.intent.id,))
        )
    state = tracked.votes[NORTH].body.judgements[0].state
    body = Permit(
        salt=NO_SALT,
        intent=tracked.intent.id,
        ask=tracked.ask.id,
        t=START,
        scope=coalition.genesis.id,
        epoch=coalition.genesis.id,
        claims=(Claim(index=0, mode=OutcomeKind.EXECUTE, extent=full, state=state),),
        votes=tuple(sorted(v.id for v in votes)),
        expires=START + 600,
    )
    permit = north.node.create_record("permit", body, START, subject=(tracked.intent.id,))
    north.record_set.admit([*votes, permit])
    bundle: Bundle = export_bundle((permit.id,), north.record_set)
    assert get_rejection_reason(bundle.to_bytes(), build_genesis_roots(coalition)) == "judgement_differs"
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), {}).level == "signed"


def test_rejects_work_started_after_permit_expired() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    tracked = coalition.decide(north.intent("plain/a"))
    materialization = north.record_materialization(tracked.permit.record)
    start = north.record_set.get(north.record_set.get(materialization.id).body.start)
    assert start is not None
    late_start = north.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), tracked.permit.body.expires + 1
    )
    north.record_set.admit([late_start])
    body = north.record_set.get(materialization.id).body
    forged_record = north.node.create_record(
        "actuation",
        msgspec.structs.replace(body, start=late_start.id, salt=NO_SALT),
        START + 9,
        outcome="promoted",
        governance=materialization.header.governance,
    )
    north.record_set.admit([forged_record])
    bundle = export_bundle((forged_record.id,), north.record_set)
    assert get_rejection_reason(bundle.to_bytes(), build_genesis_roots(coalition)) == "permit_expired"


def test_rejects_two_materializations_of_same_version_slot() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    materializations = []
    for run in ("one", "two"):
        tracked = coalition.decide(north.intent("plain/a", run=run))
        materializations.append(north.record_materialization(tracked.permit.record).id)
    bundle = export_bundle(materializations, north.record_set)
    assert get_rejection_reason(bundle.to_bytes(), build_genesis_roots(coalition)) == "slot_twice"
