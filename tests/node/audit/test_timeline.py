"""Tests a report's timeline and the exceptions that qualify its headline verdict."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.timeline import (
    LISTED_ITEMS_MAX,
    ArrivalWindow,
    Timeline,
    belongs_in_timeline,
    build_timeline,
)
from comity.node.derived_state.audit_mode_records import AuditModeScope
from comity.node.store.history import decode_stored_record
from comity.protocol.bodies.control_changes import compute_control_subject
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.toml_values import format_utc_timestamp
from memory_coalition import NORTH, SOUTH, START, MemoryCoalition

ON = AuditModeScope((f"{NORTH}/export",)).to_record_parameters()[0]
OFF = AuditModeScope().to_record_parameters()[0]


@pytest.fixture(scope="module")
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


def create_control_record(
    coalition: MemoryCoalition, at: int, claim: str, parameters: Any, by: Any = None
) -> SignedRecord:
    body = Observation(salt=NO_SALT, claim=claim, parameters=parameters)
    author = by or coalition[NORTH].node
    subject = (compute_control_subject(claim),)
    return author.create_record("observation", body, START + at, subject=subject, outcome="observed")


def compute_timeline(
    coalition: MemoryCoalition, records: list[SignedRecord], since: int, before: int, *more: SignedRecord
) -> Timeline:
    def find_record(record_id: bytes) -> Any:
        stored_record = coalition[NORTH].record_set.get(record_id)
        record = (
            stored_record.record
            if stored_record
            else next((candidate for candidate in more if candidate.id == record_id), None)
        )
        return record and decode_stored_record(record.to_bytes())

    history = GovernanceHistory(find_record, NORTH, START, names=False)
    history.load_governance_records([decode_stored_record(coalition.genesis.to_bytes())], [])
    stored = [decode_stored_record(record.to_bytes()) for record in records]
    assert all(belongs_in_timeline(record.header.kind, record.header.subject) for record in stored)
    return build_timeline(stored, history, START + since, START + before, {})


@pytest.mark.parametrize(
    ("controls", "green_times", "doubted_times"),
    [
        ([(10, "audit_mode", ON), (20, "audit_mode", OFF)], (9, 21), (10, 15, 20)),
        ([(10, "audit_mode", ON)], (9,), (10, 999)),
        ([(20, "audit_mode", ON), (10, "audit_mode", OFF)], (9, 21), (10, 20)),
        ([(10, "audit_mode", ON), (11, "audit_mode", {**OFF, "latest": START + 30})], (31,), (30,)),
        ([(10, "audit_mode", AuditModeScope((), 1).to_record_parameters()[0])], (9,), (10,)),
        ([(10, "audit_mode", {**OFF, "earlier": 1})], (11,), (0, 10)),
        ([(50, "pruned", {"before": START + 10, "records": 3})], (10, 50), (0, 9)),
        ([(10, "log_begins", {"cause": "start"}), (20, "log_begins", {"cause": "key"})], (0, 10, 20), ()),
        ([(10, "log_begins", {"cause": "upgrade"})], (11,), (0, 10)),
        ([(10, "log_begins", {"cause": "lost"})], (11,), (0, 10)),
        ([(30, "log_begins", {"backup": START + 10, "restored": START + 20})], (9, 31), (10, 30)),
        (
            [
                (10, "log_begins", {"log": "a"}),
                (20, "log_begins", {"log": "b"}),
                (40, "records_lost", {"log": "a"}),
            ],
            (9, 21),
            (10, 20),
        ),
    ],
)
def test_control_records_flag_exactly_the_affected_seconds(
    coalition: MemoryCoalition, controls: list, green_times: tuple, doubted_times: tuple
) -> None:
    records = [create_control_record(coalition, *entry) for entry in controls]
    actual = tuple(
        at for at in (*green_times, *doubted_times) if compute_timeline(coalition, records, at, at + 1).doubts
    )
    assert actual == doubted_times


def test_audit_mode_events_list_assets_and_report_truncation(coalition: MemoryCoalition) -> None:
    large_scope = AuditModeScope(tuple(f"{NORTH}/table_{number}" for number in range(500)))
    parts = [ON, *large_scope.to_record_parameters(), OFF, *[ON, OFF] * LISTED_ITEMS_MAX]
    timeline = compute_timeline(
        coalition,
        [create_control_record(coalition, at, "audit_mode", part) for at, part in enumerate(parts)],
        0,
        99,
    )
    begins, changes, ends = timeline.events[:3]
    assert (begins.what, begins.text) == (
        "audit_mode_begins",
        f"Audit mode was turned on for {NORTH}/export.",
    )
    assert (changes.what, ends.what) == ("audit_mode_changes", "audit_mode_ends")
    assert changes.text.endswith("table_19 (and 480 more patterns).")
    assert timeline.doubts[-1].text == "Additional audit mode periods not listed here: 2."


def test_only_valid_and_relevant_records_become_events(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    south = coalition[SOUTH]
    coalition.distribute_records(north.credential("operator/anna", kind="person"))
    person = north.credentials["operator/anna"][0]
    intent = north.intent()
    records = [
        coalition.genesis,
        create_control_record(coalition, 0, "audit_mode", ON),
        create_control_record(coalition, 1, "audit_mode", OFF, south.node),
        create_control_record(coalition, 1, "audit_mode", OFF, person),
        north.owner_policy(1),
        north.owner_policy(2),
        south.revoke(person.authority),
        north.revoke(intent.id, north.node),
        north.suspend(person.authority, START + 99),
        revoked := north.revoke(person.authority),
    ]
    timeline = compute_timeline(coalition, records, -START, 999, intent)
    assert [event.what for event in timeline.events] == [
        "members",
        "audit_mode_begins",
        "rules",
        "suspension",
        "revocation",
    ]
    assert timeline.events[-1].record == revoked.id.hex()
    assert timeline.events[-1].text.startswith(
        f"The credential issued to person {person.authority.hex()[:8]} of {NORTH}"
    )
    assert "has not been turned off" in timeline.doubts[0].text


def test_epoch_becomes_event_if_it_changes_members_or_rules(coalition: MemoryCoalition) -> None:
    chain = [decode_stored_record(coalition.genesis.to_bytes())]
    first, second, *others = chain[0].body.members
    rekey_changes = {"members": (replace(second, keys=first.keys), *others)}
    for number, changes in enumerate(
        ({"quorum": 4}, {"taxonomy": bytes(32)}, {"members": (second, *others)}, rekey_changes)
    ):
        body = replace(chain[-1].body, previous=chain[-1].id, **changes)
        chain.append(replace(chain[-1], id=bytes([number]) * 32, body=body))
    history = GovernanceHistory(lambda _: None, NORTH, START, names=False)
    history.load_governance_records(chain, [])
    drafted_at = chain[0].header.at
    times = {0: (0, drafted_at), 2: (drafted_at + 100, drafted_at + 200), 3: (drafted_at, drafted_at + 200)}
    arrivals = {chain[number].id.hex(): ArrivalWindow(*window) for number, window in times.items()}
    missing_at, arrived_at = map(format_utc_timestamp, times[2])
    events = build_timeline(chain, history, 0, 2 * START, arrivals).events[1:]
    assert [event.text.partition(" was drafted. ")[2] for event in events] == [
        f"It changes the rules. It reached this node between {missing_at} and {arrived_at}.",
        f"It removes {first.id}. It reached this node by {arrived_at}.",
        f"It changes the keys of {second.id}. No checkpoint shows when it reached this node.",
    ]
    # A later period lists each version that may have reached the node in it.
    for since, expected in ((1, events[1:]), (150, events), (201, events[2:])):
        assert (
            build_timeline(chain, history, drafted_at + since, drafted_at + since + 9, arrivals).events
            == expected
        )
