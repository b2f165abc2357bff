"""Coalitions that recognise each other, in the world of `world`: the product's machines, and no network."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.evaluation.recognition import translate_state
from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.attestation.state_machines.voucher_planning import PendingVoucher, VoucherPlanner
from comity.attestation.state_machines.voucher_signing import (
    build_vouched_state,
    find_reason_to_decline,
    sign_voucher_statement,
)
from comity.protocol.bodies.execution import (
    Crossing,
    MaterializationRecord,
    OutputPartition,
    PartitionGroup,
    VouchedState,
)
from comity.protocol.bodies.governance import AssetRule, Recognition
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.vouchers import VoucherCandidate, compute_origin_digest
from comity.protocol.exchange.frames import DeclineFrame, PeerResponse, RecordsFrame, VoucherRequestFrame
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from world import RULES, START, Organization, World, policy_body

VOUCHED_RULE = """
@id("admitted") @mode("defer") @reason("not_admitted") @needs("voucher")
forbid(principal, action == Action::"materialize", resource in DataClass::"shared") unless { context.input_vouched };
"""
CLASSES = {
    "released": "shared",
    "shared": "shared",
    "plain": "plain",
    "health": "health",
    "quasi_identifier": "identifying",
}


def recognition_of(region: World, name: str = "region", **changes: Any) -> Recognition:
    genesis = region.genesis.id
    said = {"epoch_number": 0, "epoch": genesis, "made": START, "tier": 1, "classes": CLASSES, **changes}
    return Recognition(coalition=genesis, name=name, **said)


def above(members: Sequence[str], *recognised: Recognition, rules: str = VOUCHED_RULE, **more: Any) -> World:
    """A coalition in which `*/shared/**` is made only from what these coalitions vouch for."""
    assets = (AssetRule("*/shared/**", "shared"), *policy_body().assets)
    policy = policy_body(RULES + rules, assets=assets, recognises=recognised, critical=("recognises",))
    return World(members, policy, edition=Edition.FOURTH, **more)


def answer_of(member: Organization, request: VoucherRequestFrame, now: int) -> PeerResponse:
    """What a member's node answers a carrier."""
    member.holdings.admit(map(decode_record, request.records))
    count = sum(len(crossing.versions) for crossing in request.crossings)
    reply = find_reason_to_decline(
        member.holdings, request.statement, request.crossings, now
    ) or sign_voucher_statement(member.node, request.statement, count, now)
    return (
        reply
        if isinstance(reply, DeclineFrame)
        else RecordsFrame((reply.to_bytes(), member.certificate.to_bytes()))
    )


@dataclass
class Border:
    """A member of two coalitions."""

    lower: World
    upper: World
    name: str

    @property
    def carrier(self) -> VoucherPlanner:
        above = self.upper[self.name]
        return VoucherPlanner(self.lower[self.name].holdings, above.holdings, above.node)

    def crossing(
        self, *versions: SignedRecord, asset: str = "shared/regional"
    ) -> tuple[Crossing, VoucherCandidate]:
        """Versions that are alike, as they cross into an asset of the carrier."""
        holdings, above = self.lower[self.name].holdings, self.upper[self.name].holdings
        for version in versions:
            holdings.admit(
                collect_verification_records(self.lower[version.header.member].holdings, version.id)
            )
        made = holdings.get(versions[0].id, MaterializationRecord)
        state = build_vouched_state(
            holdings, holdings.get_governance(), VerifiedInput(made, made.header.governance)
        )
        ids, lower = tuple(sorted(each.id for each in versions)), self.lower.genesis.id
        here = translate_state(
            state, above.get_governance().get_active_recognitions(START)[lower], above.epoch.members
        )
        crossing = Crossing(
            compute_origin_digest(self.upper.genesis.id, ids), here, vouched=VouchedState(lower, state)
        )
        return crossing, VoucherCandidate(ids, state, f"{self.name}/{asset}", "care")

    def intent(self, *crossings: Crossing, asset: str = "shared/regional", **changes: Any) -> SignedRecord:
        columns = changes.pop("columns", ())
        group = PartitionGroup(
            f"{self.name}/{asset}", (OutputPartition(generation=1),), columns, crossings=crossings
        )
        return self.upper[self.name].intent(groups=(group,), **changes)

    def agree(self, *owners: str, to: World | None = None, asset: str = "*/shared/**") -> list[SignedRecord]:
        """Owners let their data cross: into the upper coalition, or into another."""
        target = (to or self.upper).genesis.id
        said = [self.lower[each].transition(asset, "cross", to=target) for each in owners]
        self.lower.tell(*said)
        return said

    def fill(self, collection: PendingVoucher, now: int = START, down: Iterable[str] = ()) -> PendingVoucher:
        for member in sorted(self.lower.members.keys() - set(down)):
            request = collection.request
            while request is not None and not collection.is_complete:
                request = collection.handle_response(member, answer_of(self.lower[member], request, now))
        return collection

    def carry(
        self, *crossings: VoucherCandidate, now: int = START, down: Iterable[str] = ()
    ) -> list[SignedRecord]:
        """One round of the carrier. Every member above gets what it publishes. Returns the new vouchers."""
        carrier, vouchers = self.carrier, []
        looked = carrier.check_crossings(crossings, now)
        self.upper.tell(
            *carrier.list_unpublished_epochs(now), *carrier.build_voucher_revocations(looked, now)
        )
        for collection in carrier.plan_vouchers(looked, now):
            if self.fill(collection, now, down).is_complete:
                self.upper.tell(*(said := carrier.assemble_voucher(collection, now)))
                vouchers.append(said[-1])
        return vouchers
