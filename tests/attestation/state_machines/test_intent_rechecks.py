"""Tests that a newly arrived record triggers a recheck of every waiting intent that it may affect."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines import requester
from comity.attestation.state_machines import tracked_intent as tracked_intent_module
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from deferred_intents import DeferredIntents
from memory_coalition import BOARD, CONTEXT, INSTITUTE, NORTH, SOUTH, START, YEAR


def create_reference_values(scenario: DeferredIntents) -> SignedRecord:
    body = ReferenceValues(salt=NO_SALT, distributions=(CONTEXT.distributions,), code=(CONTEXT.code,))
    return scenario.memory_coalition[BOARD].owner.create_record(
        "reference_values", body, START, name="values"
    )


NEWS: dict[str, Callable[[DeferredIntents], SignedRecord]] = {
    "an approval": lambda scenario: scenario.memory_coalition[SOUTH].approve(
        "operator/dpo", scenario.intents[0]
    ),
    "a failed check of an intent": lambda scenario: scenario.memory_coalition[NORTH].observe(
        scenario.intents[0].id, "failed"
    ),
    "a failed check of an input": lambda scenario: scenario.memory_coalition[NORTH].observe(
        scenario.inputs[0], "failed"
    ),
    "a passed check of an input": lambda scenario: scenario.memory_coalition[NORTH].observe(
        scenario.inputs[0], "passed"
    ),
    "the policy of an owner": lambda scenario: scenario.memory_coalition[SOUTH].owner_policy(
        released=("standing", START + YEAR)
    ),
    "a transition": lambda scenario: scenario.memory_coalition[SOUTH].transition(f"{INSTITUTE}/pooled"),
    "a revocation": lambda scenario: scenario.institute.revoke(
        scenario.institute.credentials["automation/main"][1].id
    ),
    "reference values": create_reference_values,
    "something else": lambda scenario: scenario.memory_coalition[NORTH].observe(sha256(b"other"), "failed"),
}


@pytest.mark.slow
@pytest.mark.parametrize("news", NEWS)
def test_selective_recheck_matches_rechecking_all_intents(news: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def deliver_update() -> tuple[list[bytes], list[frozenset[bytes]]]:
        scenario = DeferredIntents(3)
        before = scenario.list_considered_records()
        requested_ids = scenario.deliver_records(NEWS[news](scenario))
        assert (scenario.list_considered_records() == before) is (news == "something else")
        return requested_ids, scenario.list_considered_records()

    selective_result = deliver_update()
    monkeypatch.setattr(tracked_intent_module.NewRecordIndex, "may_affect", lambda *_: True)
    assert selective_result == deliver_update()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["start", "permit"])
def test_arrival_of_missing_lineage_record_triggers_recheck(kind: str) -> None:
    scenario = DeferredIntents(3, omitted_kind=kind)
    before = scenario.list_considered_records()
    scenario.deliver_records(*scenario.missing_records)
    assert all(now > earlier for now, earlier in zip(scenario.list_considered_records(), before, strict=True))


@pytest.mark.slow
def test_approval_rechecks_only_its_intent_and_one_other(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = DeferredIntents(12)
    checked_ids: list[bytes] = []

    def gather(intent: Any, *more: Any) -> Any:
        checked_ids.append(intent.id)
        return requester_gather(intent, *more)

    requester_gather = requester.gather_supporting_records
    monkeypatch.setattr(requester, "gather_supporting_records", gather)
    approved = scenario.intents[5]
    assert scenario.deliver_records(scenario.memory_coalition[SOUTH].approve("operator/dpo", approved)) == [
        approved.id
    ]
    # The approved one is looked at and asked for, and another one is looked at in turn.
    assert len(checked_ids) == 3
    assert len(set(checked_ids)) == 2
    # In time each is looked at, whatever arrives.
    for _ in scenario.intents:
        scenario.deliver_records()
    assert set(checked_ids) == {intent.id for intent in scenario.intents}


def test_rechecks_of_many_intents_run_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Looking at hundreds of intents takes a second, in which the node would answer nobody."""
    scenario = DeferredIntents(12)
    checked_ids: list[bytes] = []
    original_recheck = requester.Requester._request_votes_if_changed

    def spy_on_recheck(
        requester_machine: Any, now: float, tracked: Any, reconnected_members: set[str]
    ) -> Any:
        checked_ids.append(tracked.intent.id)
        return original_recheck(requester_machine, now, tracked, reconnected_members)

    monkeypatch.setattr(requester.Requester, "_request_votes_if_changed", spy_on_recheck)
    counts = [
        len(checked_ids)
        for _ in scenario.iter_delivery_effects(
            scenario.memory_coalition[NORTH].observe(scenario.inputs[0], "failed")
        )
    ]
    assert all(now - before < 5 for before, now in pairwise([0, *counts]))
    assert set(checked_ids) == {intent.id for intent in scenario.intents}


def test_approval_is_not_missed_when_arrival_tracking_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracked_intent_module, "KEYS_MAX", 4)
    scenario = DeferredIntents(3)
    others = [
        scenario.memory_coalition[NORTH].observe(sha256(b"%d" % number), "passed") for number in range(8)
    ]
    approval = scenario.memory_coalition[SOUTH].approve("operator/dpo", scenario.intents[0])
    assert scenario.deliver_records(*others, approval) == [scenario.intents[0].id]
