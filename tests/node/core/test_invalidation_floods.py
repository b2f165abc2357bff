"""Tests that flooding a node with reports about a version that has many descendants causes bounded work."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.invalidation import TAINT_RECORDS_MAX, get_version_findings
from comity.node.core import versions_to_recheck
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Content, MaterializationRecord, Metering, Observation
from comity.protocol.bodies.governance import Revocation
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import HEADER_BYTES_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import BOARD, FOUR_MEMBERS, NORTH, SOUTH, START, MemoryCoalition, MemoryOrganization
from virtual_time_nodes import FrozenClock, create_standalone_core


class TickingClock(FrozenClock):
    """A clock by which a second passes whenever somebody looks."""

    _seconds = itertools.count(START)

    def now(self) -> int:
        return next(self._seconds)


def create_version(
    writer: MemoryOrganization, partition: str, *inputs: bytes, owners: tuple[str, ...], **state: Any
) -> SignedRecord:
    """What a member says that it made, under a permit that nobody gave, and whose it says that it is."""
    body = MaterializationRecord(
        salt=NO_SALT,
        intent=writer.intent("plain/a").id,
        permit=sha256(b"permit"),
        start=sha256(b"start"),
        asset=f"{writer.name}/plain/a",
        partition=partition,
        generation=1,
        attempt=1,
        content=Content(digest=sha256(b"content"), size=1, media_type="text/csv"),
        inputs=inputs,
        metering=Metering(authority=sha256(b"authority")),
    )
    governed = GovernanceState(tier=0, realm="production", owners=owners, purpose="care", weight=0, **state)
    return writer.node.create_record("actuation", body, START, outcome="promoted", governance=governed)


def create_derived_versions(
    coalition: MemoryCoalition, count: int
) -> tuple[CoalitionCore, SignedRecord, list[SignedRecord]]:
    """Clinic North's node, a version of Clinic South's, and what was made from it, of which both own a part."""
    south = coalition[SOUTH]
    core = create_standalone_core(coalition, NORTH)
    source = create_version(south, "", owners=(SOUTH,))
    derived_versions = [create_version(south, str(n), source.id, owners=(NORTH, SOUTH)) for n in range(count)]
    assert not core.admit_records([south.intent("plain/a"), source, *derived_versions]).rejected
    process_until_idle(core)
    return core, source, derived_versions


def process_until_idle(core: CoalitionCore) -> int:
    """Say all that follows. Returns in how many turns."""
    turns = 0
    while core.versions_to_recheck:
        core.drain_outbox()
        turns += 1
    return turns


def count_records_by(core: CoalitionCore, member: str) -> int:
    state = core.record_set.state
    return sum(r.member == member for kind in ("observation", "revocation") for r in state.list_by_kind(kind))


def test_repeated_failure_and_revocation_cause_bounded_number_of_taints() -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core, source, derived_versions = create_derived_versions(coalition, 2)
    south = coalition[SOUTH]
    core.clock = TickingClock()
    for attempt in range(TAINT_RECORDS_MAX + 4):
        body = Observation(salt=NO_SALT, claim="check", weight=attempt)
        observation = south.node.create_record(
            "observation", body, START, subject=(source.id,), outcome="failed"
        )
        core.admit_records([observation])
        process_until_idle(core)
        revocation = Revocation(salt=NO_SALT, reason=f"mistaken_{attempt}")
        core.admit_records(
            [south.owner.create_record("revocation", revocation, START, subject=(observation.id,))]
        )
        process_until_idle(core)
    # Each mark but the last was taken back.
    assert count_records_by(core, NORTH) == len(derived_versions) * (2 * TAINT_RECORDS_MAX - 1)


def test_report_from_non_owner_does_not_trigger_descendant_scan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(versions_to_recheck, "RECHECK_BATCH_MAX", 2)
    coalition = MemoryCoalition(FOUR_MEMBERS)
    core, source, derived_versions = create_derived_versions(coalition, 9)
    core.admit_records([coalition[BOARD].observe(source.id, "failed")])
    assert process_until_idle(core) == 1
    # Who has one is heard, a few versions at a time.
    core.admit_records([coalition[SOUTH].observe(source.id, "failed")])
    assert process_until_idle(core) >= len(derived_versions) // 2
    assert count_records_by(core, NORTH) == len(derived_versions)


def test_invalidating_version_with_full_header_does_not_crash_node() -> None:
    """Owners of inputs say what restrictions stand in the header of what is made from them."""
    coalition = MemoryCoalition(FOUR_MEMBERS)
    north = coalition[NORTH]
    core = create_standalone_core(coalition, NORTH)

    def create_restricted_version(last: int) -> SignedRecord:
        lengths = {f"o{n:02}": 245 for n in range(28)} | {"rest": last}
        restrictions = tuple(Obligation(code, {"x": "y" * length}) for code, length in lengths.items())
        return create_version(north, "", owners=(NORTH, SOUTH), restrictions=restrictions)

    spare_bytes = HEADER_BYTES_MAX - len(create_restricted_version(100).header_bytes)
    full = create_restricted_version(100 + spare_bytes)
    assert len(full.header_bytes) == HEADER_BYTES_MAX
    assert not core.admit_records([north.intent("plain/a"), full]).rejected
    core.admit_records([coalition[SOUTH].sign_verification(full.id, "row_count_wrong", outcome="failed")])
    process_until_idle(core)
    verified = core.record_set.get(full.id)
    assert verified is not None
    findings = get_version_findings(core.record_set, verified, core.clock.now())
    assert findings is not None
    assert findings.codes == {"verification_failed"}
