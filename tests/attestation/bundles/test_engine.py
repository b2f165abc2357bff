"""The engine id: what this engine makes of the conformance vectors, held to the byte."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from comity.attestation.bundles import engine_ids as engine_module
from comity.attestation.bundles.engine_ids import (
    ENGINES,
    compute_engine_id,
    compute_results_digest,
    compute_vectors_digest,
    read_conformance_vectors,
)
from comity.attestation.evaluation import evaluator as judgement_module
from comity.protocol.decision_inputs.editions import Edition, select_engine
from conformance import build_conformance_bundle

GOLDEN = Path(__file__).resolve().parents[2] / "vectors" / "engine.json"


@pytest.mark.parametrize("edition", Edition)
@pytest.mark.slow
def test_vectors_are_those_that_the_builder_makes(edition: Edition) -> None:
    assert build_conformance_bundle(edition).to_bytes() == read_conformance_vectors(edition)


def test_engine_ids_are_held() -> None:
    """Another id is another engine: members must agree on it in an epoch before it may judge."""
    golden = json.loads(GOLDEN.read_text())
    found = {
        str(edition): {
            "vectors": compute_vectors_digest(edition).hex(),
            "engine": compute_engine_id(edition).hex(),
        }
        for edition in Edition
    }
    assert found == golden


def test_the_oldest_engine_that_an_epoch_accepts_judges() -> None:
    """So members vote alike while some of them are upgraded already."""
    old, new = compute_engine_id(Edition.FIRST), compute_engine_id(Edition.SECOND)
    assert select_engine([old], ENGINES) == select_engine([new, old], ENGINES) == (old, Edition.FIRST)
    assert select_engine([new], ENGINES) == select_engine([bytes(32), new], ENGINES) == (new, Edition.SECOND)
    assert select_engine([compute_engine_id(), new], ENGINES) == (new, Edition.SECOND)
    assert select_engine([bytes(32)], ENGINES) == (compute_engine_id(), max(Edition))


@pytest.mark.parametrize("edition", Edition)
def test_a_node_computes_only_the_engine_id_that_its_epoch_names(
    edition: Edition, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted, computed = compute_engine_id(edition), set()
    monkeypatch.setattr(
        engine_module,
        "compute_engine_id",
        lambda edition: computed.add(edition) or compute_engine_id(edition),
    )
    assert select_engine([accepted], ENGINES) == (accepted, edition)
    assert computed == {edition}


def test_an_engine_that_judges_otherwise_has_another_id(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = compute_engine_id()
    original = judgement_module._build_output_state
    monkeypatch.setattr(
        judgement_module,
        "_build_output_state",
        lambda *given: msgspec.structs.replace(original(*given), owners=("nobody.example",)),
    )
    assert compute_results_digest(read_conformance_vectors()) != honest


@pytest.mark.slow
def test_an_engine_whose_votes_end_otherwise_has_another_id(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = compute_engine_id()
    original = judgement_module._compute_vote_expiry
    monkeypatch.setattr(judgement_module, "_compute_vote_expiry", lambda *given: original(*given) - 1)
    assert compute_results_digest(read_conformance_vectors()) != honest
