"""In-memory coalitions that recognize each other, for tests of vouchers and cross-coalition inputs.

The coalitions are `MemoryCoalition` instances, which use Comity's real state machines but no network.
"""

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
from memory_coalition import RULES, START, MemoryCoalition, MemoryOrganization, build_policy_body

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


def build_recognition(region: MemoryCoalition, name: str = "region", **changes: Any) -> Recognition:
    genesis = region.genesis.id
    fields = {"epoch_number": 0, "epoch": genesis, "made": START, "tier": 1, "classes": CLASSES, **changes}
    return Recognition(coalition=genesis, name=name, **fields)


def create_upper_coalition(
    members: Sequence[str], *recognised: Recognition, rules: str = VOUCHED_RULE, **more: Any
) -> MemoryCoalition:
    """Create a coalition in which `*/shared/**` assets require inputs that a recognized coalition vouches for."""
    assets = (AssetRule("*/shared/**", "shared"), *build_policy_body().assets)
    policy = build_policy_body(RULES + rules, assets=assets, recognises=recognised, critical=("recognises",))
    return MemoryCoalition(members, policy, edition=Edition.FOURTH, **more)


def respond_to_voucher_request(
    member: MemoryOrganization, request: VoucherRequestFrame, now: int
) -> PeerResponse:
    """Return the response that a member's node sends to a carrier that requests its signature for a voucher."""
    member.record_set.admit(map(decode_record, request.records))
    count = sum(len(crossing.versions) for crossing in request.crossings)
    reply = find_reason_to_decline(
        member.record_set, request.statement, request.crossings, now
    ) or sign_voucher_statement(member.node, request.statement, count, now)
    return (
        reply
        if isinstance(reply, DeclineFrame)
        else RecordsFrame((reply.to_bytes(), member.certificate.to_bytes()))
    )


@dataclass
class CarrierMember:
    """A member of two coalitions that transfers data from the `lower` coalition to the `upper` one."""

    lower: MemoryCoalition
    upper: MemoryCoalition
    name: str

    @property
    def carrier(self) -> VoucherPlanner:
        above = self.upper[self.name]
        return VoucherPlanner(self.lower[self.name].record_set, above.record_set, above.node)

    def build_crossing(
        self, *versions: SignedRecord, asset: str = "shared/regional"
    ) -> tuple[Crossing, VoucherCandidate]:
        """Describe `versions` as one cross-coalition input to the carrier's asset `asset`.

        The versions must share the same governance state. Returns the input as an intent lists it, and the description
        that the carrier needs to request a voucher.
        """
        record_set = self.lower[self.name].record_set
        upper_record_set = self.upper[self.name].record_set
        for version in versions:
            record_set.admit(
                collect_verification_records(self.lower[version.header.member].record_set, version.id)
            )
        materialization = record_set.get(versions[0].id, MaterializationRecord)
        state = build_vouched_state(
            record_set,
            record_set.get_governance(),
            VerifiedInput(materialization, materialization.header.governance),
        )
        ids = tuple(sorted(version.id for version in versions))
        lower = self.lower.genesis.id
        translated_state = translate_state(
            state,
            upper_record_set.get_governance().get_active_recognitions(START)[lower],
            upper_record_set.epoch.members,
        )
        crossing = Crossing(
            compute_origin_digest(self.upper.genesis.id, ids),
            translated_state,
            vouched=VouchedState(lower, state),
        )
        return crossing, VoucherCandidate(ids, state, f"{self.name}/{asset}", "care")

    def intent(self, *crossings: Crossing, asset: str = "shared/regional", **changes: Any) -> SignedRecord:
        columns = changes.pop("columns", ())
        group = PartitionGroup(
            f"{self.name}/{asset}", (OutputPartition(generation=1),), columns, crossings=crossings
        )
        return self.upper[self.name].intent(groups=(group,), **changes)

    def consent_to_transfer(
        self, *owners: str, to: MemoryCoalition | None = None, asset: str = "*/shared/**"
    ) -> list[SignedRecord]:
        """Publish transitions in which `owners` allow their data into the upper coalition, or into `to` if given."""
        target = (to or self.upper).genesis.id
        transitions = [self.lower[owner].transition(asset, "cross", to=target) for owner in owners]
        self.lower.distribute_records(*transitions)
        return transitions

    def collect_signatures(
        self, pending_voucher: PendingVoucher, now: int = START, down: Iterable[str] = ()
    ) -> PendingVoucher:
        for member in sorted(self.lower.members.keys() - set(down)):
            request = pending_voucher.request
            while request is not None and not pending_voucher.is_complete:
                request = pending_voucher.handle_response(
                    member, respond_to_voucher_request(self.lower[member], request, now)
                )
        return pending_voucher

    def run_carrier_round(
        self, *crossings: VoucherCandidate, now: int = START, down: Iterable[str] = ()
    ) -> list[SignedRecord]:
        """Run one round of voucher collection, and return the new vouchers.

        Every member of the upper coalition receives the records that the carrier publishes.
        """
        carrier = self.carrier
        vouchers = []
        checked_crossings = carrier.check_crossings(crossings, now)
        self.upper.distribute_records(
            *carrier.list_unpublished_epochs(now), *carrier.build_voucher_revocations(checked_crossings, now)
        )
        for pending_voucher in carrier.plan_vouchers(checked_crossings, now):
            if self.collect_signatures(pending_voucher, now, down).is_complete:
                self.upper.distribute_records(*(records := carrier.assemble_voucher(pending_voucher, now)))
                vouchers.append(records[-1])
        return vouchers
