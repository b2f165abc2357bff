"""Finds the vouchers that an intent needs, and those among a member's records that count now."""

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
    holdings: RecordSet, intent: VerifiedRecord[Intent], t: int
) -> set[VoucherKey]:
    """The vouchers for the crossings of an intent, and for the crossings that its inputs were made from."""
    governance = holdings.get_governance()
    if governance is None or not governance.get_active_recognitions(t):
        return set()
    return {key for _, _, key in iter_crossings_needing_vouchers(intent, intent.body.classes, holdings.get)}


def iter_valid_vouchers(holdings: RecordSet, carrier: str, t: int) -> Iterator[AcceptedVoucher]:
    """The vouchers of a carrier that count at t, beginning with the one that ends last.

    A voucher counts if it names this coalition and carrier, has not ended, and no adverse record strikes it. A quorum
    must have signed it, in a coalition that is recognised at t and whose epochs include the recognised one.
    """
    governance = holdings.get_governance()
    unended = [i for end, _, i in reversed(holdings.vouchers.get(carrier, ())) if t < end]
    for record in (holdings.get(i, Voucher) for i in unended):
        voucher = accept_voucher(record, governance, holdings.get, t) if record and governance else None
        if governance is None or record is None or voucher is None:
            continue
        if against := holdings.list_adverse_records({record.id, record.body.statement.epoch}):
            epochs = holdings.get_all(record.body.epochs, RecognizedEpoch)
            relied = {part.id: part for part in (record, *epochs)}
            speakers = ReportingRights(governance.epoch, governance.taxonomy)
            if record.id in evaluate_adverse_records(against, record, None, relied, {}, speakers, t).struck:
                continue
        yield voucher


def find_covering_vouchers(
    holdings: RecordSet, keys: Iterable[VoucherKey], t: int
) -> dict[VoucherKey, AcceptedVoucher]:
    """For each of some keys, the voucher that counts at t and ends last, if there is one."""
    wanted: dict[str, set[VoucherKey]] = {}
    for key in keys:
        wanted.setdefault(key[0], set()).add(key)
    vouchers: dict[VoucherKey, AcceptedVoucher] = {}
    for carrier, lacking in sorted(wanted.items()):
        for voucher in iter_valid_vouchers(holdings, carrier, t):
            covered = lacking.intersection(voucher.iter_covered_keys())
            vouchers |= dict.fromkeys(sorted(covered), voucher)
            lacking.difference_update(covered)
            if not lacking:
                break
    return vouchers
