"""Longer stories in the world, told once and used by several tests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.roots import Roots
from comity.protocol.bodies.execution import Crossing
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.envelope import SignedRecord
from world import FOUR, INSTITUTE, NORTH, SOUTH, START, YEAR, World

COLUMNS = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")


def permit_of(world: World, intent: SignedRecord, *offered: SignedRecord) -> SignedRecord:
    tracked = world.decide(intent, offered)
    assert tracked.status == "permitted", (tracked.causes, tracked.needs)
    record: SignedRecord = tracked.permit.record
    return record


def share(world: World, source: str, target: str) -> None:
    """What a consumer pulls: all execution records that the source holds."""
    source_holdings, holdings = world[source].holdings, world[target].holdings
    records = [source_holdings.get(i) for i in tuple(source_holdings._execution)]
    holdings.admit([r.record for r in records if r is not None])


def released(world: World, name: str, run: str = "run-1") -> SignedRecord:
    """A promoted actuation of `released`, made by a clinic from its patients."""
    clinic = world[name]
    patients = clinic.actuate(permit_of(world, clinic.intent("patients", run=run)))
    intent = clinic.intent(
        "released", inputs=(patients.id,), columns=COLUMNS, purpose="survival_study", run=run
    )
    return clinic.actuate(permit_of(world, intent))


def roots_of(world: World) -> Roots:
    """Roots that pin the genesis."""
    return Roots(coalition=world.genesis.id, epoch_number=0, epoch=world.genesis.id, name="test", made=START)


@dataclass
class Pooled:
    """Two clinics release, the institute pools: the story of most bundles."""

    world: World
    target: SignedRecord
    refused: Any

    @classmethod
    def told(cls) -> Pooled:
        world = World(FOUR)
        institute = world[INSTITUTE]
        inputs = []
        for name in (NORTH, SOUTH):
            inputs.append(released(world, name).id)
            share(world, name, INSTITUTE)
        world.tell(world[SOUTH].owner_policy(released=("standing", START + YEAR)))
        intent = institute.intent("plain/pool", inputs=tuple(inputs))
        target = institute.actuate(permit_of(world, intent, institute.evidence(intent)))
        refused = world.decide(institute.intent("forbidden/x", inputs=tuple(inputs), run="run-2"))
        return cls(world, target, refused)

    def bundle(self) -> Bundle:
        return export_bundle((self.target.id,), self.world[INSTITUTE].holdings)

    def refusal_bundle(self) -> Bundle:
        return export_bundle((self.refused.refusal.id,), self.world[INSTITUTE].holdings)

    def roots(self) -> Roots:
        return roots_of(self.world)


def crossing(*owners: str, asset: str | None = None, marked: bool = False, **state: Any) -> Crossing:
    """Data of some owners, as they cross from another coalition."""
    stated = {"tier": 0, "realm": "production", "purpose": "care", "weight": 0, **state}
    return Crossing(bytes(32), GovernanceState(owners=tuple(sorted(owners)), **stated), asset, marked)
