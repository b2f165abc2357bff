"""Measure decisions and vouchers in a hierarchy of coalitions, with the real machines in a seeded simulation.

Each organization makes a version in a leaf of ten, and the leaf pools them. Its first member carries the result into
the coalition above, which accepts only vouched data and pools again. Each coalition has as many faulty members as it
tolerates, and a network that loses, repeats and delays messages.

The figures are means, with all retries. `stored` and `cpu` are those of the member with the most, and the others are
sums over all members. They leave out the database, TLS and gossip. Whenever another member works, the caches of keys,
vouchers and rules' answers are emptied. Only compiled rules and the keys of column names stay shared.
"""

from __future__ import annotations

import argparse
import gc
import json
import math
import os
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from benches.figures import build_metric, describe_machine
from benches.hierarchy_network import TRIES_MAX, Cost, Network, clear_caches
from benches.lineage import measure_cpu_seconds
from comity.attestation.bundles.exporting import collect_bundle_records, export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.vouchers import (
    VoucherCandidate,
    compute_origin_digest,
    is_placeholder_owner,
)
from comity.protocol.errors import VerificationError
from comity.protocol.limits import MEMBERS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import build_genesis_roots
from linked_coalitions import CarrierMember, build_recognition, create_upper_coalition
from memory_coalition import ENGINE, START, YEAR, MemoryCoalition, build_policy_body

LEAF_MEMBERS: Final = 10
COLUMNS: Final = ("age", "time", "inst")
CLASSES: Final = {name: name for name in ("released", "shared", "plain", "quasi_identifier")}
VERIFICATIONS: Final = 5
UNITS: Final = {"messages": "", "sent": "kB", "stored": "kB", "cpu": "ms", "cpu_all": "ms"}


@dataclass
class Coalition:
    """A coalition in the hierarchy, with its child coalitions and its pooled result. Level 0 is a leaf."""

    network: Network
    level: int
    below: list[Coalition]
    pooled: SignedRecord = field(init=False)

    @property
    def memory_coalition(self) -> MemoryCoalition:
        return self.network.memory_coalition

    @property
    def first_member(self) -> str:
        """The member that pools the coalition's data and transfers the result to the parent coalition."""
        return self.network.names[0]


class Hierarchy:
    """A tree of simulated coalitions. `shape` gives the members per coalition at each level, leaves first."""

    def __init__(self, shape: Sequence[int], seed: int = 0) -> None:
        self.names = [f"org-{number:04}.example" for number in range(math.prod(shape))]
        self.costs: dict[str, list[Cost]] = defaultdict(list)
        self.all: list[Coalition] = []
        """All coalitions, with each one listed after its descendants."""
        self._shape = shape
        self._seed = seed
        self.top = self._create_coalitions(self.names, len(shape) - 1)
        self._publish_consents(self.top, [])

    def _create_coalitions(self, names: Sequence[str], level: int) -> Coalition:
        subtree_size = len(names) // self._shape[level]
        below = [
            self._create_coalitions(names[i : i + subtree_size], level - 1)
            for i in range(0, len(names), subtree_size)
            if level
        ]
        if below:
            recognitions = (
                build_recognition(lower.memory_coalition, lower.first_member[:8], classes=CLASSES)
                for lower in below
            )
            world = create_upper_coalition([lower.first_member for lower in below], *recognitions)
        else:
            policy = build_policy_body(
                assets=(AssetRule("*/shared/**", "shared"), *build_policy_body().assets)
            )
            world = MemoryCoalition(names, policy, edition=Edition.FOURTH)
        self.all.append(Coalition(Network(world, self._seed + len(self.all)), level, below))
        return self.all[-1]

    def _publish_consents(self, coalition: Coalition, higher: list[Coalition]) -> None:
        """Have every owner publish a standing consent and allow transfers to each higher-level coalition."""
        for member in coalition.memory_coalition.members.values():
            transitions = (
                member.transition("*/shared/**", "cross", to=upper.memory_coalition.genesis.id)
                for upper in higher
            )
            coalition.memory_coalition.distribute_records(
                member.owner_policy(any_=("standing", START + YEAR)), *transitions
            )
            member.record_set.get_governance()
        for child in coalition.below:
            self._publish_consents(child, [*higher, coalition])

    def _start_metering(self, work: str, actor: str, *coalitions: Coalition) -> None:
        """Start measuring the cost of an operation in `coalitions`, labeled with the first coalition's level."""
        level = coalitions[0].level
        cost = Cost()
        name = "leaf" if not level else "top" if level == self.top.level else "middle"
        self.costs[f"{name} {work}"].append(cost)
        for coalition in coalitions:
            coalition.network.start_operation(actor, cost)

    def pool_results(self, on_progress: Callable[[int, int], object] = lambda *_: None) -> None:
        """Materialize every organization's version, and pool the versions level by level up to the top coalition."""
        for completed, coalition in enumerate(self.all, 1):
            if coalition.below:
                coalition.network.run(max(lower.network.now for lower in coalition.below))
                inputs = [self._transfer_to_parent(lower, coalition) for lower in coalition.below]
            else:
                inputs = [self._materialize_leaf_version(coalition, name) for name in coalition.network.names]
            self._start_metering("pool", coalition.first_member, coalition)
            for version in inputs:
                writer = version.header.member
                records = collect_verification_records(
                    coalition.memory_coalition[writer].record_set, version.id
                )
                coalition.network.deliver_records(writer, {coalition.first_member} - {writer}, records)
            asset = f"shared/result-{coalition.level}" if coalition.below else "plain/result"
            intent = coalition.memory_coalition[coalition.first_member].intent(
                asset, inputs=[i.id for i in inputs], columns=COLUMNS
            )
            coalition.pooled = _decide_and_materialize(coalition, intent)
            coalition.network.check_safety()
            on_progress(completed, len(self.all))

    def _materialize_leaf_version(self, leaf: Coalition, name: str) -> SignedRecord:
        self._start_metering("version", name, leaf)
        return _decide_and_materialize(leaf, leaf.memory_coalition[name].intent("released", columns=COLUMNS))

    def _transfer_to_parent(self, lower: Coalition, upper: Coalition) -> SignedRecord:
        """Collect a voucher for a pooled result, and have both coalitions decide on the step that transfers it."""
        border = CarrierMember(lower.memory_coalition, upper.memory_coalition, lower.first_member)
        asset = f"shared/into-{upper.level}"
        crossing, voucher_target = border.build_crossing(lower.pooled, asset=asset)
        self._start_metering("voucher", lower.first_member, lower, upper)
        _collect_vouchers(lower, upper, voucher_target)
        self._start_metering("crossing", lower.first_member, lower, upper)
        _decide_and_materialize(
            lower,
            lower.memory_coalition[lower.first_member].intent(
                asset, inputs=[lower.pooled.id], columns=COLUMNS
            ),
        )
        return _decide_and_materialize(upper, border.intent(crossing, asset=asset, columns=COLUMNS))

    def get_first_leaf_costs(self) -> list[tuple[int, int, int]]:
        """Return the message count, bytes sent, and bytes stored for each decision of the first leaf coalition.

        That coalition has the same simulated faults whatever the size of the hierarchy.
        """
        costs = (*self.costs["leaf version"][: self._shape[0]], self.costs["leaf pool"][0])
        return [(cost.messages, cost.sent, cost.stored.total()) for cost in costs]

    def check_owners_and_vouchers(self) -> None:
        """Exit unless every organization owns the final result and the top coalition rejects an incomplete voucher."""
        if mismatched := set(self.names).symmetric_difference(_iter_owners(self.top)):
            raise SystemExit(
                f"the owners of the result are wrong in {len(mismatched)} names, such as {min(mismatched)}"
            )
        for lower in self.top.below[:1]:
            self.top.network.start_operation(lower.first_member, Cost())
            border = CarrierMember(lower.memory_coalition, self.top.memory_coalition, lower.first_member)
            now = int(self.top.network.now)
            crossing, voucher_target = border.build_crossing(lower.pooled, asset="shared/forged")
            (collection,) = border.carrier.plan_vouchers(
                border.carrier.check_crossings([voucher_target], now), now
            )
            border.collect_signatures(collection, now).signatures.popitem()
            self.top.memory_coalition.distribute_records(*border.carrier.assemble_voucher(collection, now))
            intent = border.intent(crossing, asset="shared/forged")
            if self.top.network.run_until_decided(intent, ("permitted", "deferred")).permit is not None:
                raise SystemExit("the top has accepted a voucher with too few words")

    def measure_bundle_verification(self, rounds: int) -> tuple[int, list[float]]:
        """Return the size of the final result's bundle, and the CPU seconds of each verification of it.

        Verification uses only the roots of the top coalition.
        """
        top = self.top
        seconds = list[float]()
        record_set = top.memory_coalition[top.first_member].record_set
        for materialization in record_set.get_all(
            _get_record_body(top, top.pooled.id, MaterializationRecord).inputs, MaterializationRecord
        ):
            dependencies = collect_bundle_records(
                [materialization.id], top.memory_coalition[materialization.member].record_set
            )
            record_set.admit(stored.record for stored in dependencies.values())
        data = export_bundle([top.pooled.id], record_set).to_bytes()

        def verify() -> None:
            report = verify_bundle(data, build_genesis_roots(top.memory_coalition), {ENGINE: Edition.FOURTH})
            if (report.level, len(report.vouched), report.crossed_into) != ("re-judged", len(top.below), ()):
                raise SystemExit("the bundle does not show a voucher of each coalition below the top")

        for _ in range(rounds):
            clear_caches()
            seconds.append(measure_cpu_seconds(verify))
        return len(data), seconds


def _decide_and_materialize(coalition: Coalition, intent: SignedRecord) -> SignedRecord:
    network = coalition.network
    writer = coalition.memory_coalition[intent.header.member]
    permit: Any = network.run_until_decided(intent).permit
    with network.measure_cpu(writer.name):
        materialization = writer.record_materialization(permit.record)
    network.count_stored_bytes(
        writer.name, (stored.record for stored in writer.record_set.list_permit_records(permit.id))
    )
    return materialization


def _collect_vouchers(lower: Coalition, upper: Coalition, wanted: VoucherCandidate) -> None:
    """Repeat the carrier's voucher collection round until no more vouchers are due."""
    network = lower.network
    carrier = CarrierMember(lower.memory_coalition, upper.memory_coalition, lower.first_member).carrier
    for _ in range(TRIES_MAX):
        with network.measure_cpu(lower.first_member):
            inspections = carrier.check_crossings([wanted], now := int(network.now))
            withdrawals = carrier.build_voucher_revocations(inspections, now)
            carrier.list_unpublished_epochs(now)
            due = carrier.plan_vouchers(inspections, now)
        if withdrawals or any(inspection.objection for inspection in inspections.values()):
            raise SystemExit(
                f"{lower.first_member} cannot vouch: {[inspection.objection for inspection in inspections.values()]}"
            )
        for collection in due:
            network.collect_signatures(collection)
            if collection.is_complete:
                with network.measure_cpu(lower.first_member):
                    voucher = carrier.assemble_voucher(collection, int(network.now))
                upper.network.deliver_records(lower.first_member, upper.network.names, voucher)
        if all(collection.is_complete for collection in due):
            return
    raise SystemExit(f"{lower.first_member} has not got a voucher")


def _get_record_body(coalition: Coalition, record: bytes, form: Any) -> Any:
    stored: Any = coalition.memory_coalition[coalition.first_member].record_set.get(record, form)
    return stored.body


def _iter_owners(coalition: Coalition) -> Iterator[str]:
    """Yield the organizations that own a coalition's pooled result.

    A placeholder owner, which represents a child coalition, is replaced by the owners of the result that was
    transferred from that coalition.
    """
    record_set = coalition.memory_coalition[coalition.first_member].record_set
    inputs = record_set.get_all(
        _get_record_body(coalition, coalition.pooled.id, MaterializationRecord).inputs, MaterializationRecord
    )
    groups = (
        group
        for materialization in inputs
        for group in _get_record_body(coalition, materialization.body.intent, Intent).classes
    )
    origins = {crossing.origin for group in groups for crossing in group.crossings if crossing.vouched}
    state: Any = coalition.pooled.header.governance
    yield from (owner for owner in state.owners if not is_placeholder_owner(owner))
    for lower in coalition.below:
        is_owner = any(
            is_placeholder_owner(owner, lower.memory_coalition.genesis.id) for owner in state.owners
        )
        if (
            is_owner
            and compute_origin_digest(coalition.memory_coalition.genesis.id, [lower.pooled.id]) in origins
        ):
            yield from _iter_owners(lower)


def compute_mean_costs(costs: Sequence[Cost]) -> dict[str, float]:
    """Return the mean of each cost metric across `costs`, in the units given by `UNITS`."""
    rows = [
        (
            c.messages,
            c.sent / 1e3,
            max(c.stored.values()) / 1e3,
            max(c.cpu.values()) * 1e3,
            sum(c.cpu.values()) * 1e3,
        )
        for c in costs
    ]
    return dict(zip(UNITS, map(statistics.fmean, zip(*rows, strict=True)), strict=True))


def parse_hierarchy_shape(text: str) -> tuple[int, ...]:
    """Convert a number of organizations into the number of members per coalition at each level."""
    counts = (LEAF_MEMBERS, *range(MEMBERS_MAX, 1, -1))
    for shape in (
        (LEAF_MEMBERS,),
        *((LEAF_MEMBERS, a) for a in counts),
        *((LEAF_MEMBERS, a, b) for a in counts for b in counts),
    ):
        if str(math.prod(shape)) == text:
            return shape
    raise argparse.ArgumentTypeError(
        f"{text} is not {LEAF_MEMBERS} times one or two numbers up to {MEMBERS_MAX}"
    )


def _make_progress_callback(what: str) -> Callable[[int, int], None]:
    def on_progress(done: int, total: int) -> None:
        if done == total or not done % LEAF_MEMBERS:
            print(f"  {what}: {done} of {total}", file=sys.stderr, flush=True)
        # A real node's garbage collector would not have to scan the objects of all the other nodes.
        gc.freeze()

    return on_progress


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench hierarchy", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    default_shapes = [parse_hierarchy_shape(size) for size in ("10", "100", "1000")]
    parser.add_argument(
        "--sizes",
        type=parse_hierarchy_shape,
        nargs="+",
        default=default_shapes,
        help="numbers of organizations",
    )
    parser.add_argument("--seed", type=int, default=0, help="chooses the liars, outages and lost messages")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    metrics = list[dict[str, Any]]()
    spreads = dict[str, list[float]]()
    leaves = list[object]()
    table = [f"{'':<22}{'count':>6}" + "".join(f"{f'{name} {unit}':>12}" for name, unit in UNITS.items())]
    for shape in options.sizes:
        hierarchy = Hierarchy(shape, options.seed)
        size = math.prod(shape)
        gc.freeze()
        hierarchy.pool_results(_make_progress_callback(f"{size} organizations, coalitions that have pooled"))
        hierarchy.check_owners_and_vouchers()
        leaves.append(hierarchy.get_first_leaf_costs())
        if leaves[-1] != leaves[0]:
            raise SystemExit(f"the decisions of the first leaf have another cost among {size} organizations")
        for work, costs in hierarchy.costs.items():
            name, row = f"{size} {work}", compute_mean_costs(costs)
            metrics += (
                build_metric(f"{name} {metric}", row[metric], unit, None) for metric, unit in UNITS.items()
            )
            spreads[f"{name} cpu"] = [compute_mean_costs([cost])["cpu"] for cost in costs]
            table.append(f"{name:<22}{len(costs):>6}" + "".join(f"{mean:>12.1f}" for mean in row.values()))
        try:
            length, seconds = hierarchy.measure_bundle_verification(VERIFICATIONS)
        except VerificationError as exc:
            raise SystemExit(f"the bundle of {size} organizations does not verify: {exc}") from exc
        spreads[f"{size} verify"], median = (
            [1e3 * elapsed_s for elapsed_s in seconds],
            1e3 * statistics.median(seconds),
        )
        metrics += (
            build_metric(f"{size} bundle", length / 1e3, "kB", None),
            build_metric(f"{size} verify", median, "ms", None),
        )
        table.append(f"{size} bundle: {length / 1e3:.0f} kB, verified in {median:.0f} ms, {size} owners")
    if not options.json:
        print(
            *table, "The decisions of the first leaf take the same messages and bytes at each size.", sep="\n"
        )
    machine_info = describe_machine(load, 1, spreads) | {"seed": options.seed}
    print(json.dumps({"bench": "hierarchy", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
