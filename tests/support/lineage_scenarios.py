"""Reusable multi-step scenarios in an in-memory coalition, for tests that need permits, lineage, or bundles."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.roots import Roots
from comity.protocol.bodies.execution import Crossing
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH, START, YEAR, MemoryCoalition

COLUMNS = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")


def obtain_permit(coalition: MemoryCoalition, intent: SignedRecord, *offered: SignedRecord) -> SignedRecord:
    tracked = coalition.decide(intent, offered)
    assert tracked.status == "permitted", (tracked.causes, tracked.needs)
    record: SignedRecord = tracked.permit.record
    return record


def copy_execution_records(coalition: MemoryCoalition, source: str, target: str) -> None:
    """Copy all execution records from the member `source` to the member `target`, as a consumer would pull them."""
    source_records = coalition[source].record_set
    record_set = coalition[target].record_set
    records = [source_records.get(i) for i in tuple(source_records._execution)]
    record_set.admit([r.record for r in records if r is not None])


def materialize_released_asset(coalition: MemoryCoalition, name: str, run: str = "run-1") -> SignedRecord:
    """Have a clinic materialize `patients` and then `released`, and return the committed record for `released`."""
    clinic = coalition[name]
    patients = clinic.record_materialization(obtain_permit(coalition, clinic.intent("patients", run=run)))
    intent = clinic.intent(
        "released", inputs=(patients.id,), columns=COLUMNS, purpose="survival_study", run=run
    )
    return clinic.record_materialization(obtain_permit(coalition, intent))


def build_genesis_roots(coalition: MemoryCoalition) -> Roots:
    """Return coalition roots that pin the coalition's first epoch."""
    return Roots(
        coalition=coalition.genesis.id, epoch_number=0, epoch=coalition.genesis.id, name="test", made=START
    )


@dataclass
class PooledScenario:
    """The scenario for most bundle tests: two clinics release their data, and the institute combines it."""

    memory_coalition: MemoryCoalition
    target: SignedRecord
    refused: Any

    @classmethod
    def build(cls) -> PooledScenario:
        coalition = MemoryCoalition(FOUR_MEMBERS)
        institute = coalition[INSTITUTE]
        inputs = []
        for name in (NORTH, SOUTH):
            inputs.append(materialize_released_asset(coalition, name).id)
            copy_execution_records(coalition, name, INSTITUTE)
        coalition.distribute_records(coalition[SOUTH].owner_policy(released=("standing", START + YEAR)))
        intent = institute.intent("plain/pool", inputs=tuple(inputs))
        target = institute.record_materialization(
            obtain_permit(coalition, intent, institute.evidence(intent))
        )
        refused = coalition.decide(institute.intent("forbidden/x", inputs=tuple(inputs), run="run-2"))
        return cls(coalition, target, refused)

    def export_lineage_bundle(self) -> Bundle:
        return export_bundle((self.target.id,), self.memory_coalition[INSTITUTE].record_set)

    def export_refusal_bundle(self) -> Bundle:
        return export_bundle((self.refused.refusal.id,), self.memory_coalition[INSTITUTE].record_set)

    def roots(self) -> Roots:
        return build_genesis_roots(self.memory_coalition)


def build_crossing_input(
    *owners: str, asset: str | None = None, marked: bool = False, **state: Any
) -> Crossing:
    """Build an intent's description of an input from another coalition that contains the data of `owners`."""
    fields = {"tier": 0, "realm": "production", "purpose": "care", "weight": 0, **state}
    return Crossing(bytes(32), GovernanceState(owners=tuple(sorted(owners)), **fields), asset, marked)
