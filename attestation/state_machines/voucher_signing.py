"""Checks and signs a voucher on behalf of a member of the coalition that the data comes from.

The carrier runs the same checks before it requests signatures, so that it can explain why a voucher can't be obtained.
This module does no I/O.

Spec: docs/spec/recognition.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.findings import Finding, build_version_parameters, defer, refuse
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import collect_input_column_classes, pack_column_classes
from comity.attestation.evaluation.lineage import PermitCheckCache, VerifiedInput, verify_input
from comity.attestation.evaluation.owners import was_member
from comity.attestation.evaluation.recognition import (
    AcceptedVoucher,
    VoucherKey,
    compute_voucher_key,
    is_at_least_as_restrictive,
    list_groups_with_ancestors,
)
from comity.attestation.state_machines.invalidation import is_invalidated_or_tainted
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.releases import allows_transfer
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.decision_inputs.vouchers import (
    VOUCHED,
    Destination,
    VoucherCandidate,
    VoucherStatement,
    is_placeholder_owner,
)
from comity.protocol.exchange.frames import DeclineFrame
from comity.protocol.limits import MISSING_IDS_MAX, VOUCHER_S, VOUCHER_VERSIONS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import is_pattern_within
from comity.protocol.serialization.verified import VerifiedRecord

_CrossingVoucher = tuple[str, AcceptedVoucher | Finding | None]
"""A pair for one cross-coalition input. The first item is the placeholder that represents the other coalition's owners.
The second is the input's voucher, the reason why the voucher is missing, or `None` if the input can't have one.
"""


def build_vouched_state(
    record_set: RecordSet, governance: Governance, verified_input: VerifiedInput
) -> GovernanceState:
    """Return a version's governance state (tier, owners, classes, and restrictions) as a voucher describes it.

    The result omits the requester's authority classes, and the names of the assets that column classes came from.
    """
    dependency_records, _ = collect_lineage((verified_input.actuation.id,), record_set.get)
    keys_by_label: dict[tuple[str, str], set[bytes]] = {}
    for (name, _), keys in collect_input_column_classes(
        governance, [verified_input], dependency_records
    ).items():
        keys_by_label.setdefault((name, ""), set()).update(keys)
    columns = pack_column_classes(governance, keys_by_label)
    return msgspec.structs.replace(
        verified_input.state, authority_classes=(), column_classes=columns, vouched=False
    )


class VoucherChecker:
    """A checker of whether versions can be vouched for, for one carrier at one time, using one member's records.

    Attributes:
        missing: the IDs of the records that the checks so far have needed but not found.
        vouchers: the vouchers from upstream coalitions that the checks have relied on, by ID.
    """

    def __init__(self, record_set: RecordSet, governance: Governance, carrier: str, t: int) -> None:
        self._record_set = record_set
        self._governance = governance
        self._carrier = carrier
        self._t = t
        self.missing: set[bytes] = set()
        self.vouchers: dict[bytes, SignedRecord] = {}
        self._consent_cache: dict[tuple[str, Destination], bool] = {}
        self._upstream_cache: dict[frozenset[object], list[_CrossingVoucher]] = {}
        self._valid_vouchers: dict[str, dict[VoucherKey, AcceptedVoucher]] = {}

    def find_objection(self, crossing: VoucherCandidate, to: bytes) -> Finding | None:
        """Return the reason not to vouch for transferring some versions to the coalition `to`, or else `None`.

        The versions must have valid records. Their owners, classes, and restrictions must match the carrier's
        description. Neither the versions nor their direct inputs may be tainted or have a reported problem. In
        addition, every owner must consent:

        - The carrier consents by requesting the voucher.
        - Another member consents by publishing a transition that allows the transfer (type `cross`).
        - Some of the data may have come from a third coalition. Its owners consent if every voucher for that data
          allows forwarding it to `to`.
        """
        record_set = self._record_set
        governance = self._governance
        dependency_records, missing_ids = collect_lineage(crossing.versions, record_set.get)
        self.missing.update(missing_ids)
        permit_cache = PermitCheckCache(dependency_records)
        for version in crossing.versions:
            checked = verify_input(version, permit_cache, governance.epochs, governance.edition)
            if isinstance(checked, Finding):
                return checked
            # The version's owners may not have seen it yet, in which case it hasn't been marked as tainted yet.
            if any(
                is_invalidated_or_tainted(record_set, i, self._t)
                for i in (version, *checked.actuation.body.inputs)
            ):
                return refuse("version_unsound", **build_version_parameters(checked.actuation))
            state = build_vouched_state(record_set, governance, checked)
            # A policy may have removed a class from a column since the transfer. The voucher can still be renewed.
            as_crossed = msgspec.structs.replace(state, column_classes=crossing.state.column_classes)
            if as_crossed != crossing.state or not is_at_least_as_restrictive(crossing.state, state):
                return refuse("state_differs", **build_version_parameters(checked.actuation))
        destination = Destination(to, crossing.asset, crossing.purpose)
        if owners := self.list_nonconsenting_owners(crossing.versions, crossing.state.owners, destination):
            problem = self.find_missing_voucher(crossing.versions, owners[0])
            return problem or defer("owner_not_agreed", member=owners[0], asset=crossing.asset, to=to.hex())
        return None

    def find_missing_voucher(self, versions: tuple[bytes, ...], owner: str) -> Finding | None:
        """Return a reason to defer if `versions` contain another coalition's data and its voucher is missing.

        Without that voucher, it is unknown whether the data's owners consent. Records represent those owners with one
        placeholder name. The result is `None` unless `owner` is that name.
        """
        upstream = self._collect_upstream_vouchers(versions) if is_placeholder_owner(owner) else ()
        return next(
            (problem for name, problem in upstream if name == owner and isinstance(problem, Finding)), None
        )

    def list_nonconsenting_owners(
        self, versions: tuple[bytes, ...], owners: Iterable[str], to: Destination
    ) -> list[str]:
        """Return the owners of `versions` that haven't consented to the destination `to`.

        The carrier is never included, because it consents by requesting the voucher.
        """
        return [
            owner
            for owner in owners
            if owner != self._carrier and not self._has_consented(owner, versions, to)
        ]

    def _has_consented(self, owner: str, versions: tuple[bytes, ...], to: Destination) -> bool:
        if is_placeholder_owner(owner) and not was_member(self._governance.epochs.values(), owner):
            upstream = [
                voucher for name, voucher in self._collect_upstream_vouchers(versions) if name == owner
            ]
            return bool(upstream) and all(
                isinstance(voucher, AcceptedVoucher) and _allows_destination(voucher, to)
                for voucher in upstream
            )
        if (owner, to) not in self._consent_cache:
            self._consent_cache[owner, to] = allows_transfer(
                self._record_set, owner, to.to, to.asset, to.purpose, self._t
            )
        return self._consent_cache[owner, to]

    def _collect_upstream_vouchers(self, versions: tuple[bytes, ...]) -> list[_CrossingVoucher]:
        """Return the vouchers for any data from other coalitions in the lineage of `versions`.

        Each item is a pair:

        1. The placeholder name that represents the other coalition's owners in this coalition's records.
        2. The voucher. This is a `Finding` (a reason to defer) if the voucher is missing, or `None` if the data can't
           have one.

        The list is empty if an ancestor's record is missing. The vouchers are also added to `self.vouchers`.
        """
        # The partitions of one step have the same ancestors, so thousands of them need only one search.
        records = ((version, self._record_set.get(version, MaterializationRecord)) for version in versions)
        steps = frozenset(
            (found.body.intent, found.body.asset, _has_placeholder_owner(found)) if found else i
            for i, found in records
        )
        if steps not in self._upstream_cache:
            distinct: dict[object, _CrossingVoucher] = {}
            for owner, asset, key in self._list_upstream_crossings(versions):
                voucher = self._find_voucher(key, asset) if key else None
                identity = voucher.record.id if isinstance(voucher, AcceptedVoucher) else voucher is None
                distinct[owner, identity] = owner, voucher
            self._upstream_cache[steps] = list(distinct.values())
        found = (
            voucher.record
            for _, voucher in self._upstream_cache[steps]
            if isinstance(voucher, AcceptedVoucher)
        )
        self.vouchers |= {record.id: record.record for record in found}
        return self._upstream_cache[steps]

    def _find_voucher(self, key: VoucherKey, asset: str) -> AcceptedVoucher | Finding:
        """Return the valid voucher for `key` that expires last, or a deferral if there is none.

        Each carrier's vouchers are read only once.
        """
        carrier, coalition, _ = key
        if carrier not in self._valid_vouchers:
            valid_vouchers = reversed(list(iter_valid_vouchers(self._record_set, carrier, self._t)))
            self._valid_vouchers[carrier] = {
                covered: found for found in valid_vouchers for covered in found.iter_covered_keys()
            }
        if (voucher := self._valid_vouchers[carrier].get(key)) is not None:
            return voucher
        if (recognition := self._governance.get_active_recognitions(self._t).get(coalition)) is None:
            return defer("input_not_vouched", input=asset)
        return defer("voucher_missing", input=asset, coalition=recognition.name, member=carrier)

    def _list_upstream_crossings(
        self, versions: tuple[bytes, ...]
    ) -> list[tuple[str, str, VoucherKey | None]]:
        """Return the inputs from other coalitions in the lineage of `versions`.

        The result is empty if the record of any ancestor is missing. Each item is a tuple of:

        - The placeholder name that represents the other coalition's owners in this coalition's records.
        - The asset that the data was imported into.
        - The key under which to look up the data's voucher.
        """
        upstream_crossings = list[tuple[str, str, VoucherKey | None]]()
        to_visit = list(versions)
        is_complete = True
        seen: set[object] = set(versions)
        while to_visit:
            record = self._record_set.get(version := to_visit.pop(), MaterializationRecord)
            if record is not None and not _has_placeholder_owner(record):
                continue
            intent = self._record_set.get(record.body.intent, Intent) if record is not None else None
            if record is None or intent is None:
                self.missing.add(version)
                is_complete = False
            elif (intent.id, record.body.asset) not in seen:
                seen.add((intent.id, record.body.asset))
                for group in list_groups_with_ancestors(intent.body, record.body.asset):
                    to_visit += (input_id for input_id in group.collect_input_ids() if input_id not in seen)
                    seen.update(group.collect_input_ids())
                    for crossing in group.crossings:
                        key = compute_voucher_key(intent, group, crossing)
                        for owner in filter(is_placeholder_owner, crossing.state.owners):
                            owners_key = key if key and is_placeholder_owner(owner, key[1]) else None
                            upstream_crossings.append((owner, group.asset, owners_key))
        return upstream_crossings if is_complete else []


def _has_placeholder_owner(version: VerifiedRecord[MaterializationRecord]) -> bool:
    return version.header.governance is not None and any(
        map(is_placeholder_owner, version.header.governance.owners)
    )


def _allows_destination(voucher: AcceptedVoucher, destination: Destination) -> bool:
    return any(
        onward.to == destination.to
        and is_pattern_within(destination.asset, onward.asset)
        and onward.purpose in ("", destination.purpose)
        for onward in voucher.record.body.statement.onward
    )


def find_reason_to_decline(
    record_set: RecordSet, statement: VoucherStatement, crossings: Sequence[VoucherCandidate], now: int
) -> DeclineFrame | None:
    """Return why this member declines to sign a voucher, or `None` if the member's own records support it.

    The member signs only if all of the following are true:

    - The voucher is for the current epoch, and expires within `VOUCHER_S` seconds.
    - It lists exactly the items in `crossings`, which describes the data to be transferred.
    - Each transferred version has valid records, and is neither invalidated nor tainted.
    - Each version has the owners, classes, and restrictions that the voucher states.
    - All owners except the carrier consent to the transfer, and to any further forwarding that the voucher allows.
    """
    governance = record_set.get_governance()
    epoch = record_set.epoch
    if governance is None:
        return DeclineFrame("governance_missing")
    if (statement.coalition, statement.epoch) != (epoch.coalition, epoch.id):
        return DeclineFrame("epoch_other", f"this node is on epoch {epoch.number}")
    if not now < statement.not_after <= now + VOUCHER_S:
        return DeclineFrame(
            "clock", f"by this node's clock, the voucher would expire in {statement.not_after - now} s"
        )
    count = sum(len(crossing.versions) for crossing in crossings)
    entries = (crossing.compute_entry_digest(statement.to) for crossing in crossings)
    is_complete = count <= VOUCHER_VERSIONS_MAX and statement.entries == tuple(entries)
    if not is_complete or statement.carrier not in epoch.members:
        return DeclineFrame(
            "not_vouched", "the statement does not match these transfers, or its carrier is not a member"
        )
    checker = VoucherChecker(record_set, governance, statement.carrier, now)
    findings = (checker.find_objection(crossing, statement.to) for crossing in crossings)
    objections = [finding.cause.code for finding in findings if finding]
    for crossing in crossings:
        objections.extend(
            "owner_not_agreed"
            for onward in statement.onward
            if checker.list_nonconsenting_owners(crossing.versions, crossing.state.owners, onward)
        )
    if objections and checker.missing:
        return DeclineFrame("records_missing", missing=tuple(sorted(checker.missing))[:MISSING_IDS_MAX])
    return DeclineFrame("not_vouched", objections[0]) if objections else None


def sign_voucher_statement(
    identity: SigningIdentity, statement: VoucherStatement, count: int, now: int
) -> SignedRecord:
    """Sign this member's endorsement of a voucher that covers `count` versions.

    The caller must store the returned record before sending it to the carrier.
    """
    parameters: dict[str, Parameter] = {
        "carrier": statement.carrier,
        "to": statement.to.hex(),
        "versions": count,
    }
    body = Observation(NO_SALT, VOUCHED, not_after=statement.not_after, parameters=parameters)
    return identity.create_record(
        "observation", body, now, subject=(statement.compute_digest(),), outcome="observed"
    )
