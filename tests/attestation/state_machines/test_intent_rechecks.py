"""Tests that a newly arrived record triggers a recheck of every waiting intent that it may affect."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines import requester
from comity.attestation.state_machines import tracked_intent as machine
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from deferred_intents import DeferredIntents
from memory_coalition import BOARD, CONTEXT, INSTITUTE, NORTH, SOUTH, START, YEAR


def reference_values(here: DeferredIntents) -> SignedRecord:
    body = ReferenceValues(salt=NO_SALT, distributions=(CONTEXT.distributions,), code=(CONTEXT.code,))
    return here.world[BOARD].owner.create_record("reference_values", body, START, name="values")


NEWS: dict[str, Callable[[DeferredIntents], SignedRecord]] = {
    "an approval": lambda here: here.world[SOUTH].approve("operator/dpo", here.intents[0]),
    "a failed check of an intent": lambda here: here.world[NORTH].observe(here.intents[0].id, "failed"),
    "a failed check of an input": lambda here: here.world[NORTH].observe(here.inputs[0], "failed"),
    "a passed check of an input": lambda here: here.world[NORTH].observe(here.inputs[0], "passed"),
    "the policy of an owner": lambda here: here.world[SOUTH].owner_policy(
        released=("standing", START + YEAR)
    ),
    "a transition": lambda here: here.world[SOUTH].transition(f"{INSTITUTE}/pooled"),
    "a revocation": lambda here: here.institute.revoke(here.institute.credentials["automation/main"][1].id),
    "reference values": reference_values,
    "something else": lambda here: here.world[NORTH].observe(sha256(b"other"), "failed"),
}


@pytest.mark.slow
@pytest.mark.parametrize("news", NEWS)
def test_selective_recheck_matches_rechecking_all_intents(news: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def heard() -> tuple[list[bytes], list[frozenset[bytes]]]:
        here = DeferredIntents(3)
        before = here.list_considered_records()
        asked = here.deliver_records(NEWS[news](here))
        assert (here.list_considered_records() == before) is (news == "something else")
        return asked, here.list_considered_records()

    quick = heard()
    monkeypatch.setattr(machine.NewRecordIndex, "may_affect", lambda *_: True)
    assert quick == heard()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["start", "permit"])
def test_arrival_of_missing_lineage_record_triggers_recheck(kind: str) -> None:
    here = DeferredIntents(3, without=kind)
    before = here.list_considered_records()
    here.deliver_records(*here.lacked)
    assert all(now > then for now, then in zip(here.list_considered_records(), before, strict=True))


@pytest.mark.slow
def test_approval_rechecks_only_its_intent_and_one_other(monkeypatch: pytest.MonkeyPatch) -> None:
    here = DeferredIntents(12)
    looked: list[bytes] = []

    def gather(intent: Any, *more: Any) -> Any:
        looked.append(intent.id)
        return requester_gather(intent, *more)

    requester_gather = requester.gather_supporting_records
    monkeypatch.setattr(requester, "gather_supporting_records", gather)
    approved = here.intents[5]
    assert here.deliver_records(here.world[SOUTH].approve("operator/dpo", approved)) == [approved.id]
    # The approved one is looked at and asked for, and another one is looked at in turn.
    assert len(looked) == 3
    assert len(set(looked)) == 2
    # In time each is looked at, whatever arrives.
    for _ in here.intents:
        here.deliver_records()
    assert set(looked) == {intent.id for intent in here.intents}


def test_rechecks_of_many_intents_run_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looking at hundreds of intents takes a second, in which the node would answer nobody."""
    here = DeferredIntents(12)
    looked: list[bytes] = []
    hear = requester.Requester._request_votes_if_changed

    def heard(machine: Any, now: float, tracked: Any, back: set[str]) -> Any:
        looked.append(tracked.intent.id)
        return hear(machine, now, tracked, back)

    monkeypatch.setattr(requester.Requester, "_request_votes_if_changed", heard)
    counts = [
        len(looked) for _ in here.iter_delivery_effects(here.world[NORTH].observe(here.inputs[0], "failed"))
    ]
    assert all(now - before < 5 for before, now in pairwise([0, *counts]))
    assert set(looked) == {intent.id for intent in here.intents}


def test_approval_is_not_missed_when_arrival_tracking_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "KEYS_MAX", 4)
    here = DeferredIntents(3)
    others = [here.world[NORTH].observe(sha256(b"%d" % number), "passed") for number in range(8)]
    approval = here.world[SOUTH].approve("operator/dpo", here.intents[0])
    assert here.deliver_records(*others, approval) == [here.intents[0].id]
