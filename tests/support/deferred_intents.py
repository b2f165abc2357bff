"""Sets up many intents that await approval, for tests of how a requester reacts when a new record arrives."""

from __future__ import annotations

from collections.abc import Iterator

from comity.attestation.state_machines.requester import (
    Effect,
    SendVoteRequest,
    TimePassed,
    UpdatesArrived,
    WakeAt,
)
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import copy_execution_records, materialize_released_asset
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition

LATER = START + 3600


class DeferredIntents:
    """A set of the institute's intents that await approval, and whose inputs were released by two clinics."""

    def __init__(self, count: int, omitted_kind: str = "") -> None:
        self.memory_coalition = MemoryCoalition(publishers=(BOARD,))
        self.institute = self.memory_coalition[INSTITUTE]
        self.inputs = tuple(
            materialize_released_asset(self.memory_coalition, name).id for name in (NORTH, SOUTH)
        )
        self.missing_records = self.share_lineage(omitted_kind)
        officer = self.memory_coalition[SOUTH].credential(
            "operator/dpo",
            classes=("data-protection-officer",),
            actions=("approve",),
            assets=(f"{INSTITUTE}/**",),
        )
        self.memory_coalition.distribute_records(officer)
        unsorted_intents = (
            self.institute.intent("pooled", inputs=self.inputs, run=f"run-{n}") for n in range(count)
        )
        self.intents = sorted(unsorted_intents, key=lambda record: record.id)
        for intent in self.intents:
            tracked = self.memory_coalition.decide(
                intent, (self.institute.evidence(intent),), requester_name=INSTITUTE
            )
            assert tracked.status in ("deferred", "held")
        self.deliver_records()

    def share_lineage(self, omitted_kind: str) -> list[SignedRecord]:
        """Give the institute the lineage of its inputs, except for records of the kind `omitted_kind`.

        Returns the omitted records.
        """
        if not omitted_kind:
            for name in (NORTH, SOUTH):
                copy_execution_records(self.memory_coalition, name, INSTITUTE)
            return []
        records = [
            r.record
            for name in (NORTH, SOUTH)
            for r in self.memory_coalition[name].record_set._execution.values()
        ]
        self.institute.record_set.admit([r for r in records if r.header.kind != omitted_kind])
        return [r for r in records if r.header.kind == omitted_kind]

    def iter_delivery_effects(self, *records: SignedRecord) -> Iterator[tuple[Effect, ...]]:
        """Deliver records to the institute, and yield its requester's effects for each event until it is idle."""
        self.memory_coalition.distribute_records(*records, recipients=(INSTITUTE,))
        effects = self.institute.requester.handle(LATER, UpdatesArrived())
        yield effects
        while WakeAt(LATER) in effects:
            effects = self.institute.requester.handle(LATER, TimePassed())
            yield effects

    def deliver_records(self, *records: SignedRecord) -> list[bytes]:
        """Deliver records to the institute, and return the IDs of the intents for which it requests a new vote."""
        effects = (effect for event in self.iter_delivery_effects(*records) for effect in event)
        return [effect.ask.header.subject[0] for effect in effects if isinstance(effect, SendVoteRequest)]

    def list_considered_records(self) -> list[frozenset[bytes]]:
        return [
            tracked_intent.considered for tracked_intent in self.institute.requester.list_active_intents()
        ]
