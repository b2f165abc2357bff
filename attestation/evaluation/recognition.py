"""Validates vouchers from a recognized coalition, and translates its classes and owners into local terms.

Spec: docs/spec/recognition.md sections 3 and 4.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from comity.attestation.authority.recognized_coalitions import VoucherQuorum, verify_voucher_quorum
from comity.attestation.evaluation.evaluation_context import Governance
from comity.protocol.bodies.execution import (
    Crossing,
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    VoteRequest,
)
from comity.protocol.bodies.governance import Recognition
from comity.protocol.bodies.outcome import contains_all_reasons
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.decision_inputs.vouchers import Voucher, build_placeholder_owner, compute_voucher_entry
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
)

VoucherKey = tuple[str, bytes, bytes]
"""Identifies what a voucher covers: the carrier, the source coalition, and one entry of the voucher."""


@dataclass(frozen=True, slots=True)
class AcceptedVoucher:
    """A valid voucher, with the policy setting that recognizes the coalition that issued it."""

    record: VerifiedRecord[Voucher]
    recognition: Recognition
    quorum: VoucherQuorum

    def iter_covered_keys(self) -> Iterator[VoucherKey]:
        statement = self.record.body.statement
        return ((statement.carrier, statement.coalition, entry) for entry in statement.entries)


def accept_voucher(
    record: VerifiedRecord[Voucher], governance: Governance, find: Callable[[bytes], AnyRecord | None], t: int
) -> AcceptedVoucher | None:
    """Validate a voucher at time `t`, and return it as an `AcceptedVoucher`, or `None` if it is invalid.

    The result includes the members that signed the voucher, and the policy setting that recognizes their coalition.
    Revocations and similar records aren't considered.
    """
    statement = record.body.statement
    recognition = governance.get_active_recognitions(t).get(statement.coalition)
    if recognition is None or (statement.to, statement.carrier) != (
        governance.epoch.coalition,
        record.member,
    ):
        return None
    quorum = verify_voucher_quorum(record.body, find) if t < statement.not_after else None
    if quorum is None or all(epoch.id != recognition.epoch for epoch in quorum.chain):
        return None
    return AcceptedVoucher(record, recognition, quorum)


def index_valid_vouchers(
    records: Mapping[bytes, AnyRecord], governance: Governance, t: int
) -> dict[VoucherKey, AcceptedVoucher]:
    """Return the vouchers in `records` that are valid at time `t`, keyed by the data that each one covers."""
    candidates = sorted(
        filter_by_body_type(Voucher, records.values()),
        key=lambda voucher: (voucher.body.not_after, voucher.id),
    )
    vouchers: dict[VoucherKey, AcceptedVoucher] = {}
    for record in candidates:
        accepted = accept_voucher(record, governance, records.get, t)
        if accepted is not None:
            for key in accepted.iter_covered_keys():
                vouchers[key] = accepted
    return vouchers


def compute_voucher_key(
    intent: VerifiedRecord[Intent], group: PartitionGroup, crossing: Crossing
) -> VoucherKey | None:
    """Return the lookup key of the voucher that an input from another coalition needs.

    Return `None` if the input's description (`crossing`) doesn't specify a coalition that would vouch for it.
    """
    if crossing.vouched is None:
        return None
    entry = compute_voucher_entry(crossing.origin, crossing.vouched.state, group.asset, intent.body.purpose)
    return intent.member, crossing.vouched.coalition, entry


def collect_voucher_keys(intent: VerifiedRecord[Intent], groups: Iterable[PartitionGroup]) -> set[VoucherKey]:
    """Return the voucher keys that the cross-coalition inputs of `groups` require."""
    keys: set[VoucherKey] = set()
    for group in groups:
        for source in group.crossings:
            key = compute_voucher_key(intent, group, source)
            if key:
                keys.add(key)
    return keys


def list_groups_with_ancestors(intent: Intent, asset: str) -> list[PartitionGroup]:
    """Return an intent's groups of outputs for `asset`, plus any of its other groups that are upstream of them."""
    indices = {index for index, group in enumerate(intent.classes) if group.asset == asset}
    for index in reversed(range(max(indices, default=0) + 1)):
        indices.update(intent.classes[index].parents if index in indices else ())
    return [group for index, group in enumerate(intent.classes) if index in indices]


def iter_crossings_needing_vouchers(
    intent: VerifiedRecord[Intent],
    groups: Sequence[PartitionGroup],
    find: Callable[[bytes], AnyRecord | None],
) -> Iterator[tuple[str, bytes, VoucherKey]]:
    """Yield the inputs from other coalitions that need a voucher before the outputs in `groups` can be written.

    This includes indirect inputs: if a direct input was itself derived from vouched data, that data is yielded too.
    Each item is a tuple of:

    - The asset that the data was imported into.
    - An identifier of the original versions in the other coalition.
    - The key under which to look up the voucher.
    """
    inputs = filter_by_body_type(
        MaterializationRecord, map(find, sorted({i for group in groups for i in group.collect_input_ids()}))
    )
    vouched = {
        (version.body.intent, version.body.asset)
        for version in inputs
        if (state := version.header.governance) and state.vouched
    }
    intent_groups = [(intent, groups)]
    for intent_id, asset in sorted(vouched):
        intent_groups += (
            (upstream_intent, list_groups_with_ancestors(upstream_intent.body, asset))
            for upstream_intent in filter_by_body_type(Intent, [find(intent_id)])
        )
    for record, record_groups in intent_groups:
        for group in record_groups:
            yield from (
                (group.asset, c.origin, key)
                for c in group.crossings
                if (key := compute_voucher_key(record, group, c))
            )


@dataclass(frozen=True, slots=True)
class VouchedOrigins:
    """A voucher, the versions from another coalition that it covers, and the asset that they were imported into."""

    asset: str
    origins: tuple[bytes, ...]
    voucher: AcceptedVoucher


def list_vouched_origins(
    permit: Permit,
    groups: Sequence[PartitionGroup],
    find: Callable[[bytes], AnyRecord | None],
    governance: Governance,
) -> list[VouchedOrigins]:
    """Return the vouchers that a permit relies on for the outputs in `groups`, each with the data it covers.

    The vouchers may cover the step's direct inputs, or data further upstream. A voucher counts if all of the following
    were true when the permit was issued:

    - The voucher hadn't expired.
    - This coalition's policy recognized (accepted vouchers from) the issuing coalition.
    - A quorum of the issuing coalition had signed the voucher.

    Revocations aren't considered.

    Args:
        governance: the permit's epoch, with its taxonomy and policies.
    """
    vote_request = find(permit.ask)
    intent = find(permit.intent)
    if (
        not governance.get_active_recognitions(permit.t)
        or not has_body_type(vote_request, VoteRequest)
        or not has_body_type(intent, Intent)
    ):
        return []
    dependency_records, _ = collect_request_dependencies(vote_request.body, intent, find)
    vouchers = index_valid_vouchers(dependency_records, governance, permit.t)
    by_id = {voucher.record.id: voucher for voucher in vouchers.values()}
    origins = defaultdict[tuple[str, bytes], set[bytes]](set)
    for asset, origin, key in iter_crossings_needing_vouchers(intent, groups, find):
        if key in vouchers:
            origins[asset, vouchers[key].record.id].add(origin)
    return [
        VouchedOrigins(asset, tuple(sorted(origins[asset, voucher])), by_id[voucher])
        for asset, voucher in sorted(origins)
    ]


def list_untranslated_classes(state: GovernanceState, recognition: Recognition) -> list[str]:
    """Return the classes in `state` for which `recognition` defines no equivalent in this coalition."""
    names = {*state.data_classes, *(entry.column_class for entry in state.column_classes)}
    return sorted(names - recognition.classes.keys())


def translate_state(
    state: GovernanceState, recognition: Recognition, members: Collection[str]
) -> GovernanceState:
    """Translate a governance state from a recognized coalition into this coalition's class and owner names.

    A single placeholder owner represents the owners that aren't members of this coalition.
    """
    names = recognition.classes
    columns = (
        msgspec.structs.replace(entry, column_class=names.get(entry.column_class, entry.column_class))
        for entry in state.column_classes
    )
    owners = {
        build_placeholder_owner(recognition.coalition, recognition.name),
        *(o for o in state.owners if o in members),
    }
    return msgspec.structs.replace(
        state,
        owners=tuple(sorted(owners)),
        data_classes=tuple(sorted({names.get(name, name) for name in state.data_classes})),
        column_classes=tuple(entry for entry in columns if entry.column_class != PLAIN),
    )


def is_at_least_as_restrictive(state: GovernanceState, other: GovernanceState) -> bool:
    """Check whether the metadata `state` restricts the use of data at least as much as the metadata `other`.

    The comparison covers the data's tier, owners, classes, and restrictions. The environment and purpose must be equal.
    """
    classes_on_all_columns = {entry.column_class for entry in state.column_classes if entry.every}
    keys = defaultdict[str, set[bytes]](set)
    for entry in state.column_classes:
        keys[entry.column_class] |= entry.to_key_set()
    return (
        (state.realm, state.purpose) == (other.realm, other.purpose)
        and state.tier >= other.tier
        and set(state.owners).issuperset(other.owners)
        and set(state.data_classes).issuperset(other.data_classes)
        and contains_all_reasons(state.restrictions, other.restrictions)
        and all(
            required.column_class in classes_on_all_columns
            or (
                not required.every
                and required.listing is None
                and required.to_key_set() <= keys[required.column_class]
            )
            for required in other.column_classes
        )
    )
