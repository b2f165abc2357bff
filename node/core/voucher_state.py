"""Tracks the vouchers for data that this node carries from one coalition into another.

This module:

- Finds the inputs that need a voucher.
- Sends vouchers to peers.
- Remembers why a voucher is missing.
- Finds the owners that no longer consent to a transfer.

`comity.node.voucher_collector` obtains the vouchers.

Spec: docs/spec/recognition.md.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final

from comity.attestation.evaluation.recognition import (
    VoucherKey,
    collect_voucher_keys,
    list_groups_with_ancestors,
)
from comity.attestation.state_machines.releases import allows_transfer, was_exported_to
from comity.attestation.state_machines.voucher_lookup import find_covering_vouchers, iter_valid_vouchers
from comity.node.core.coalitions import BaseCore
from comity.node.core.crossings import get_crossing_slots
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup
from comity.protocol.bodies.governance import Recognition
from comity.protocol.bodies.outcome import Cause, merge_reasons
from comity.protocol.decision_inputs.vouchers import (
    VOUCHER,
    VoucherCandidate,
    compute_origin_digest,
    is_placeholder_owner,
)
from comity.protocol.limits import VOUCHER_S
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

VOUCHED_VERSIONS_KEY: Final = b"versions that are made from a crossing with a voucher"
"""The store key that indexes the versions derived from a cross-coalition input with a voucher.

The key is longer than any subject in a record header, so that an audit report doesn't mistake it for tampering.
"""
MISSING_REASONS_MAX: Final = 4_096
"""The maximum number of cross-coalition inputs for which the node remembers why they have no voucher."""


class VoucherState:
    """The in-memory state that a node uses to track one coalition's vouchers. It doesn't include signed records.

    Attributes:
        arrival_counts: how many records that can affect a voucher the node has received, keyed by record kind. Records
            that undermine an earlier record, such as revocations, are all counted under the key `adverse`.
    """

    def __init__(self) -> None:
        self.arrival_counts: Counter[str] = Counter()
        self._missing_reasons: OrderedDict[bytes, Cause] = OrderedDict()

    def count_record(self, record: AnyRecord) -> None:
        if record.is_adverse() or record.header.kind in ("transition", "voucher"):
            self.arrival_counts["adverse" if record.is_adverse() else record.header.kind] += 1

    def set_missing_reason(self, entry: bytes, cause: Cause | None) -> None:
        """Remember why a cross-coalition input has no voucher, or clear the reason if `cause` is `None`."""
        self._missing_reasons.pop(entry, None)
        if cause is not None:
            self._missing_reasons[entry] = cause
        if len(self._missing_reasons) > MISSING_REASONS_MAX:
            self._missing_reasons.popitem(last=False)

    def get_intent_causes(self, core: BaseCore, intent: VerifiedRecord[Intent]) -> tuple[Cause, ...]:
        """Return the causes that explain why this node has not yet obtained the vouchers for an intent's inputs."""
        inputs = core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
        return self.get_missing_voucher_causes(
            core, inputs, collect_voucher_keys(intent, intent.body.classes)
        )

    def get_missing_voucher_causes(
        self,
        core: BaseCore,
        versions: Iterable[VerifiedRecord[MaterializationRecord]],
        keys: Iterable[VoucherKey] = (),
    ) -> tuple[Cause, ...]:
        """Return the causes that explain why inputs from other coalitions have no valid voucher.

        Args:
            versions: the asset versions whose inputs to check. Versions that other organizations wrote are skipped.
            keys: additional inputs to check, each identified by the lookup key of the voucher that it needs.
        """
        reasons = {key: self._missing_reasons.get(key[2]) for key in keys}
        recognized = get_active_recognitions(core)
        own = {(v.body.intent, v.body.asset) for v in versions if v.member == core.identity.member}
        for intent_id, asset in own if recognized else ():
            if (intent := core.record_set.get(intent_id, Intent)) is not None:
                lost = (
                    None
                    if get_crossing_slots(core, intent_id)
                    else Cause("crossing_lost", parameters={"asset": asset})
                )
                for key in collect_voucher_keys(intent, list_groups_with_ancestors(intent.body, asset)):
                    reasons[key] = self._missing_reasons.get(key[2], lost)
        known = {key: cause for key, cause in reasons.items() if cause is not None and key[1] in recognized}
        vouchers = find_covering_vouchers(core.record_set, known, core.clock.now())
        return merge_reasons(tuple(cause for key, cause in known.items() if key not in vouchers))


def get_active_recognitions(core: BaseCore) -> dict[bytes, Recognition]:
    governance = core.record_set.get_governance()
    return governance.get_active_recognitions(core.clock.now()) if governance is not None else {}


def list_recognized_source_cores[C: BaseCore](core: C) -> list[C]:
    """List the node's other coalitions from which a given coalition accepts vouchers.

    Each coalition is represented by its core, the object that manages its records. A coalition is omitted if this
    organization has left it, or if a successor has replaced it. The list is empty if either is true of the given
    coalition.
    """
    recognized = get_active_recognitions(core)
    cores = core.coalitions
    other_cores = (
        cores.list_other_cores(core) if recognized and cores.get_membership_status(core) == "member" else ()
    )
    return [
        other
        for other in other_cores
        if other.coalition in recognized and cores.get_membership_status(other) == "member"
    ]


def iter_inputs_to_vouch(
    core: BaseCore, source_core: BaseCore, intent: VerifiedRecord[Intent], groups: Iterable[PartitionGroup]
) -> Iterator[VoucherCandidate]:
    """Yield the inputs of one of this organization's intents that need a voucher from another coalition.

    An input is skipped if the node no longer knows which asset versions the input consists of.

    Args:
        source_core: the coalition that the inputs come from.
        groups: some of the intent's outputs, as groups of partitions. Only the inputs of these outputs are checked.
    """
    slots_by_origin = get_crossing_slots(core, intent.id)
    for group in groups:
        for crossing in group.crossings:
            if crossing.vouched is not None and crossing.vouched.coalition == source_core.coalition:
                versions: list[bytes] = []
                for slot in slots_by_origin.get(crossing.origin, ()):
                    versions.extend(source_core.record_set.get_committed_version_ids(slot))
                versions.sort()
                if compute_origin_digest(core.coalition, versions) == crossing.origin:
                    yield VoucherCandidate(
                        tuple(versions), crossing.vouched.state, group.asset, intent.body.purpose
                    )


def find_owners_without_consent(
    core: BaseCore, newest: VerifiedRecord[MaterializationRecord], recipient: str
) -> list[str]:
    """List the owners that no longer consent to the use of their data in a version that this organization wrote.

    Only data that came from another coalition is considered. The check also follows the version's lineage through the
    upstream versions that this organization wrote. It skips any upstream version that was already sent to `recipient`,
    the partner that would receive the data.
    """
    record_set = core.record_set
    stack = [newest]
    seen = {newest.id}
    steps: dict[tuple[bytes, str], bool] = {}
    while stack:
        version = stack.pop()
        state = version.header.governance
        if (
            state is None
            or version.member != newest.member
            or not any(map(is_placeholder_owner, state.owners))
        ):
            continue
        if version is newest or not was_exported_to(record_set, version, recipient):
            steps[version.body.intent, version.body.asset] = state.vouched
            stack += record_set.get_all(set(version.body.inputs) - seen, MaterializationRecord)
            seen.update(version.body.inputs)
    withdrawn: set[str] = set()
    for (intent_id, asset), is_vouched in steps.items():
        # Without a voucher, owners that are members of this coalition never had to consent.
        exempt = [newest.member] if is_vouched else record_set.epoch.members
        for intent in record_set.get_all([intent_id], Intent):
            for group in list_groups_with_ancestors(intent.body, asset):
                owners = {o for c in group.crossings if c.vouched for o in c.vouched.state.owners}
                withdrawn.update(
                    o for o in owners.difference(exempt) if not _has_owner_consent(core, o, intent, group)
                )
    return sorted(withdrawn)


def _has_owner_consent(
    core: BaseCore, owner: str, intent: VerifiedRecord[Intent], group: PartitionGroup
) -> bool:
    """Check whether an owner still allows a step to use data of that owner that came from another coalition.

    `group` specifies which of the step's outputs to check. `owner` is either a member, or a placeholder that stands for
    all owners in the other coalition. A placeholder counts as consenting if there are valid vouchers from that
    coalition.
    """
    now = core.clock.now()
    keys = collect_voucher_keys(intent, [group])
    if is_placeholder_owner(owner):
        return (
            is_placeholder_owner(owner, core.coalition)
            or keys == find_covering_vouchers(core.record_set, keys, now).keys()
        )
    return allows_transfer_into(core, owner, group.asset, intent.body.purpose)


def allows_transfer_into(core: BaseCore, owner: str, asset: str, purpose: str) -> bool:
    """Check whether an owner currently allows its data to be transferred into an asset in the given coalition.

    The owner's consent may be recorded in any of the node's coalitions.
    """
    transfer = (owner, core.coalition, asset, purpose, core.clock.now())
    return any(allows_transfer(other.record_set, *transfer) for other in core.coalitions)


def index_for_voucher_renewal(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> None:
    """Index one of this organization's versions in the store if its vouchers will have to be renewed."""
    is_own = version.member == core.identity.member
    intent = core.record_set.get(version.body.intent, Intent) if is_own else None
    groups = (group for group in intent.body.classes if group.asset == version.body.asset) if intent else ()
    if intent is not None and collect_voucher_keys(intent, groups):
        core.store.index_under_subject(VOUCHED_VERSIONS_KEY, version.id)


def load_stored_vouchers(core: BaseCore) -> None:
    """Load the vouchers that may still be valid from the store into memory.

    The query loads vouchers up to twice as old as a voucher's lifetime. It leaves this margin because it filters on
    the timestamp in each record's header, which can be later than the time at which the quorum signed the voucher.
    """
    for member in core.record_set.epoch.members:
        core.record_set.admit(
            core.store.find_by_kind("voucher", member=member, since=core.clock.now() - 2 * VOUCHER_S)
        )


def send_vouchers(core: BaseCore, members: Iterable[str], already_sent: Iterable[SignedRecord] = ()) -> None:
    """Send this organization's valid vouchers to `members`.

    Vouchers must be sent explicitly, because they are not among the records that peers pull regularly.
    """
    known = {record.id for record in already_sent}
    own = iter_valid_vouchers(core.record_set, core.identity.member, core.clock.now())
    core.send_records((voucher.record.record for voucher in own if voucher.record.id not in known), members)


def send_missing_vouchers(core: BaseCore, vote: SignedRecord, attached: Iterable[SignedRecord]) -> None:
    """If this node's vote on an intent requires a voucher, send the requester the vouchers that it may lack.

    These are the vouchers that were not attached to the vote request.
    """
    if VOUCHER.encode() in (vote.body_bytes or b""):
        send_vouchers(
            core, (intent.member for intent in core.record_set.get_all(vote.header.subject, Intent)), attached
        )
