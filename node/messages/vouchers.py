"""Formats vouchers for display, stating which quorum endorsed which data.

`comity why`, `comity lineage`, `comity verify`, and reports all use this wording.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from comity.protocol.serialization.name_escaping import unescape_asset_names

if TYPE_CHECKING:
    from comity.attestation.evaluation.recognition import VouchedOrigins
    from comity.node.client.version_responses import VouchedData


def build_voucher_rows(vouched_origins: Iterable[VouchedOrigins]) -> list[VouchedData]:
    return [
        {
            "asset": vouched.asset,
            "origins": [origin.hex() for origin in vouched.origins],
            "carrier": vouched.voucher.record.member,
            "coalition": vouched.voucher.recognition.coalition.hex(),
            "name": vouched.voucher.recognition.name,
            "epoch": vouched.voucher.quorum.chain[-1].number,
            "members": len(vouched.voucher.quorum.chain[-1].members),
            "signers": list(vouched.voucher.quorum.signers),
            "until": vouched.voucher.record.body.not_after,
            "voucher": vouched.voucher.record.id.hex(),
        }
        for vouched in vouched_origins
    ]


def describe_voucher(row: VouchedData) -> str:
    return (
        f"{row['name']} ({row['coalition'][:16]}, epoch {row['epoch']}) vouched for data in"
        f" {unescape_asset_names(row['asset'])} when the permit was issued. The voucher was signed by"
        f" {len(row['signers'])} of {row['members']} members: {', '.join(row['signers'])}"
    )
