"""Tests the engine ID, which is derived from the engine's exact results on the conformance vectors."""

from __future__ import annotations

import json
from functools import cache, partial
from operator import itemgetter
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
    verify_with_pinned_engines,
)
from comity.attestation.evaluation import evaluator as evaluator_module
from comity.protocol.decision_inputs.editions import Edition, select_engine
from command_line import run_comity
from conformance import build_conformance_bundle
from study_coalitions import HOME_POLICY, NORTH, run_study_harness

GOLDEN = Path(__file__).resolve().parents[2] / "vectors" / "engine.json"


@pytest.mark.parametrize("edition", Edition)
@pytest.mark.slow
def test_shipped_vectors_match_builder_output(edition: Edition) -> None:
    assert build_conformance_bundle(edition).to_bytes() == read_conformance_vectors(edition)


def test_engine_ids_match_golden_file() -> None:
    """Another id is another engine: members must agree on it in an epoch before it may judge."""
    golden = json.loads(GOLDEN.read_text())
    actual = {
        str(edition): {
            "vectors": compute_vectors_digest(edition).hex(),
            "engine": compute_engine_id(edition).hex(),
        }
        for edition in Edition
    }
    assert actual == golden


def test_selects_oldest_engine_that_epoch_accepts() -> None:
    """So members vote alike while some of them are upgraded already."""
    old = compute_engine_id(Edition.FIRST)
    new = compute_engine_id(Edition.SECOND)
    assert select_engine([old], ENGINES) == select_engine([new, old], ENGINES) == (old, Edition.FIRST)
    assert select_engine([new], ENGINES) == select_engine([bytes(32), new], ENGINES) == (new, Edition.SECOND)
    assert select_engine([compute_engine_id(), new], ENGINES) == (new, Edition.SECOND)
    assert select_engine([bytes(32)], ENGINES) == (compute_engine_id(), max(Edition))


@pytest.mark.parametrize("edition", Edition)
def test_computes_only_engine_id_listed_in_epoch(edition: Edition, monkeypatch: pytest.MonkeyPatch) -> None:
    accepted = compute_engine_id(edition)
    computed_editions = set()
    monkeypatch.setattr(
        engine_module,
        "compute_engine_id",
        lambda edition: computed_editions.add(edition) or compute_engine_id(edition),
    )
    assert select_engine([accepted], ENGINES) == (accepted, edition)
    assert computed_editions == {edition}


def test_engine_id_changes_when_evaluation_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    original_id = compute_engine_id()
    original = evaluator_module._build_output_state
    monkeypatch.setattr(
        evaluator_module,
        "_build_output_state",
        lambda *arguments: msgspec.structs.replace(original(*arguments), owners=("nobody.example",)),
    )
    assert compute_results_digest(read_conformance_vectors()) != original_id


@pytest.mark.slow
def test_engine_id_changes_when_vote_expiry_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    original_id = compute_engine_id()
    original = evaluator_module._compute_vote_expiry
    monkeypatch.setattr(evaluator_module, "_compute_vote_expiry", lambda *arguments: original(*arguments) - 1)
    assert compute_results_digest(read_conformance_vectors()) != original_id


@pytest.fixture
def self_tests(monkeypatch):
    """The editions whose engine ID gets computed. The process's cache is neither used nor changed."""
    editions = []
    compute = cache(compute_engine_id.__wrapped__)
    monkeypatch.setattr(
        engine_module, "compute_engine_id", lambda edition: editions.append(edition) or compute(edition)
    )
    return editions


@pytest.mark.slow
def test_verifier_runs_the_self_test_only_before_blaming_a_bundle(self_tests, monkeypatch):
    with run_study_harness() as harness:
        harness.create_coalition("home", [node := harness.member(NORTH)], HOME_POLICY)
        node.materialize("table")
        node.comity("lineage", "export", "table", "--out", bundle := harness.directory / "bundle")
        node.stop()
        verify = partial(
            run_comity, "verify", bundle, "--roots", node.home / "roots.toml", "--json", status=0
        )
        self_tests.clear()
        assert (verify().json["votes_rejudged"], self_tests) == (1, [])

        original = evaluator_module._compute_vote_expiry
        monkeypatch.setattr(
            evaluator_module, "_compute_vote_expiry", lambda *arguments: original(*arguments) - 1
        )
        # The cached self-test still passes, so the bundle is to blame.
        verify(status=1)
        monkeypatch.setattr(engine_module, "compute_engine_id", compute_engine_id.__wrapped__)
        assert verify().json["level"] == "signed"


def test_pinned_ids_are_the_golden_ones(self_tests):
    for edition, golden in json.loads(GOLDEN.read_text()).items():
        assert str(verify_with_pinned_engines(itemgetter(bytes.fromhex(golden["engine"])))) == edition
    assert self_tests == []
