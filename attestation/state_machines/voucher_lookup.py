"""Finds the vouchers that an intent needs, and the currently valid vouchers among a member's records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from comity.attestation.evaluation.adverse import evaluate_adverse_records
from comity.attestation.evaluation.recognition import (
    AcceptedVoucher,
    VoucherKey,
    accept_voucher,
    iter_crossings_needing_vouchers,
)
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.vouchers import RecognizedEpoch, Voucher
from comity.protocol.serialization.verified import VerifiedRecord


def collect_required_voucher_keys(
    record_set: RecordSet, intent: VerifiedRecord[Intent], t: int
) -> set[VoucherKey]:
    """Return the lookup keys of the vouchers that an intent needs for data from other coalitions.

    This covers both the intent's direct inputs and the data that those inputs were derived from.
    """
    governance = record_set.get_governance()
    if governance is None or not governance.get_active_recognitions(t):
        return set()
    return {key for _, _, key in iter_crossings_needing_vouchers(intent, intent.body.classes, record_set.get)}


def iter_valid_vouchers(record_set: RecordSet, carrier: str, t: int) -> Iterator[AcceptedVoucher]:
    """Yield the vouchers that the member `carrier` published and that are valid at `t`, latest expiry first.

    A voucher is valid if all of the following are true:

    - It was issued for this coalition and this carrier.
    - It hasn't expired, and hasn't been disqualified, for example by a revocation.
    - A quorum of the source coalition signed it.
    - At time `t`, this coalition's policy accepts vouchers from the source coalition.
    - Its chain of epochs includes the source coalition's epoch that this policy specifies.
    """
    governance = record_set.get_governance()
    unexpired_ids = [i for expiry, _, i in reversed(record_set.vouchers.get(carrier, ())) if t < expiry]
    for record in (record_set.get(i, Voucher) for i in unexpired_ids):
        voucher = accept_voucher(record, governance, record_set.get, t) if record and governance else None
        if governance is None or record is None or voucher is None:
            continue
        if adverse := record_set.list_adverse_records({record.id, record.body.statement.epoch}):
            epochs = record_set.get_all(record.body.epochs, RecognizedEpoch)
            dependency_records = {part.id: part for part in (record, *epochs)}
            reporting_rights = ReportingRights(governance.epoch, governance.taxonomy)
            if (
                record.id
                in evaluate_adverse_records(
                    adverse, record, None, dependency_records, {}, reporting_rights, t
                ).voided
            ):
                continue
        yield voucher


def find_covering_vouchers(
    record_set: RecordSet, keys: Iterable[VoucherKey], t: int
) -> dict[VoucherKey, AcceptedVoucher]:
    """Return, for each of `keys` that has one, the covering voucher that is valid at time `t` and expires last."""
    keys_by_carrier: dict[str, set[VoucherKey]] = {}
    for key in keys:
        keys_by_carrier.setdefault(key[0], set()).add(key)
    vouchers: dict[VoucherKey, AcceptedVoucher] = {}
    for carrier, uncovered in sorted(keys_by_carrier.items()):
        for voucher in iter_valid_vouchers(record_set, carrier, t):
            covered = uncovered.intersection(voucher.iter_covered_keys())
            vouchers |= dict.fromkeys(sorted(covered), voucher)
            uncovered.difference_update(covered)
            if not uncovered:
                break
    return vouchers
