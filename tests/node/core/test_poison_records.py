"""Tests that a record that crashes the code that reads it is rejected without affecting the node or other records."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from comity.attestation.authority.verification import verify_record
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines import record_set as record_set_module
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")

NO_ACTION = '@id("x") permit(principal, action in [], resource);'


def test_rule_with_empty_action_list_raises_decode_error() -> None:
    with pytest.raises(DecodeError, match=r"type_wrong"):
        compile_rules(NO_ACTION)


async def test_record_that_crashes_its_reader_does_not_stop_node(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A defect that nobody has found yet is no switch that turns off every node but the liar's.

    South's feed has a record that breaks whoever examines it, between two that are sound: the others take those,
    and go on deciding.
    """
    coalition = MemoryCoalition()
    south = coalition[SOUTH]
    before, after = (south.credential(f"operator/{name}", kind="person") for name in ("before", "after"))
    poison_record = south.owner_policy(7)
    original_validate = record_set_module.validate_policy_rules

    def validate_or_crash(record: Any) -> None:
        if record.id == poison_record.id:
            raise RuntimeError("a defect that nobody has found yet")
        original_validate(record)

    monkeypatch.setattr(record_set_module, "validate_policy_rules", validate_or_crash)
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(lambda: len(nodes[NORTH].service.get_connected_members()) == 3)
        _store_unchecked(nodes[SOUTH], [before, poison_record, after])
        others = [nodes[name] for name in (NORTH, INSTITUTE, BOARD)]
        await advance_time_until(
            lambda: all(n.core.record_set.peek(r.id) for n in others for r in (before, after))
        )
        assert not any(node.core.record_set.peek(poison_record.id) for node in others)
        intent = coalition[NORTH].intent("plain/a", timestamp=START)
        changed = nodes[NORTH].service.get_intent_change_event(intent.id)
        await nodes[NORTH].service.call(lambda: nodes[NORTH].core.submit_intent(intent, ()))
        await changed.wait()
        tracked = nodes[NORTH].core.requester.get_tracked_intent(intent.id)
        assert tracked is not None
        assert tracked.status == "permitted"


def _store_unchecked(node: Any, records: list[SignedRecord]) -> None:
    """The liar's own software does not look at what it publishes."""
    for record in records:
        node.core.record_set._index_record(verify_record(record, node.core.record_set.directory))
        node.core.store.put([record], own=True)


async def test_store_error_during_admission_is_not_swallowed(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store that fails while records are admitted ends the node: it is not taken for a record's fault."""
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH].core

        def raise_store_error(*_: Any, **__: Any) -> Any:
            raise StoreError("the disk failed")

        monkeypatch.setattr(north.record_set, "admit", raise_store_error)
        with pytest.raises(StoreError):
            north.admit_records([coalition[SOUTH].credential("operator/x")])
