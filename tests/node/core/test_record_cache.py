"""Tests that a node's in-memory cache of stored records, and its index of their subjects, are bounded."""

from __future__ import annotations

import msgspec
import pytest

from comity.attestation.state_machines import recent_records
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import NORTH, SOUTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core

CACHED_RECORDS = 8
LONG = 400
"""Each record here has more bytes."""


def test_evicted_records_are_reloaded_from_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_records, "RECENT_BYTES_MAX", CACHED_RECORDS * LONG)
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, NORTH)
    south = coalition[SOUTH]
    permit = sha256(b"permit")
    early_record, late_record = (south.observe(permit, "passed", claim) for claim in ("early", "late"))
    others = [south.observe(sha256(b"%d" % number), "passed") for number in range(5 * CACHED_RECORDS)]
    core.admit_records([early_record])
    assert [record.id for record in core.record_set.list_permit_records(permit)] == [early_record.id]
    core.admit_records([*others, late_record])
    assert len(core.record_set._ids_by_subject) <= CACHED_RECORDS
    record_ids = {record.id for record in core.record_set.list_permit_records(permit)}
    assert record_ids == {early_record.id, late_record.id}


def test_listed_records_are_sorted_and_stay_in_memory() -> None:
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, NORTH)
    permit = sha256(b"permit")
    records = [
        coalition[SOUTH].observe(permit, "passed", f"check{number}") for number in range(CACHED_RECORDS)
    ]
    core.admit_records(records)
    for _ in range(2):
        listed = core.record_set.list_permit_records(permit)
        core.record_set.evict_unused()
    assert [record.id for record in listed] == sorted(record.id for record in records)
    assert all(core.record_set.peek(record.id) for record in records)


def test_materializations_are_listed_by_asset_before_and_after_eviction() -> None:
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, NORTH)
    south = coalition[SOUTH]
    permit = coalition.decide(south.intent("plain/a")).current_permit
    template = south.record_set.get(south.record_materialization(permit.record).id, MaterializationRecord)
    assert template is not None
    assets = [f"{SOUTH}/table_{number}" for number in range(3)]
    records = [
        south.node.create_record(
            "actuation",
            msgspec.structs.replace(template.body, asset=asset),
            START,
            subject=(permit.id,),
            outcome="promoted",
            realm=template.header.realm,
            governance=template.header.governance,
        )
        for asset in assets
    ]
    assert not core.admit_records(records).rejected
    record_set = core.record_set
    expected = sorted(record.id for record in records[:2])

    def list_ids(permit_id: bytes) -> list[bytes]:
        return [record.id for record in record_set.list_permit_materializations(permit_id, assets[:2])]

    assert list_ids(sha256(b"another permit")) == []
    for _ in range(2):
        assert list_ids(permit.id) == expected
        record_set.evict_unused()
    assert records[2].id in record_set._execution, "the permit's other records stay in memory"
    record_set.evict_unused()
    assert not record_set._execution._materialization_ids
    assert list_ids(permit.id) == expected
