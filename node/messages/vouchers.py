"""Says which quorum has vouched for what, in the same words for `why`, `lineage`, `verify` and reports."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from comity.protocol.serialization.name_escaping import unescape_asset_names

if TYPE_CHECKING:
    from comity.attestation.evaluation.recognition import VouchedOrigins
    from comity.node.client.version_responses import VouchedData


def build_voucher_rows(vouchings: Iterable[VouchedOrigins]) -> list[VouchedData]:
    return [
        {
            "asset": vouching.asset,
            "origins": [origin.hex() for origin in vouching.origins],
            "carrier": vouching.by.record.member,
            "coalition": vouching.by.recognition.coalition.hex(),
            "name": vouching.by.recognition.name,
            "epoch": vouching.by.quorum.chain[-1].number,
            "members": len(vouching.by.quorum.chain[-1].members),
            "signers": list(vouching.by.quorum.signers),
            "until": vouching.by.record.body.not_after,
            "voucher": vouching.by.record.id.hex(),
        }
        for vouching in vouchings
    ]


def describe_voucher(row: VouchedData) -> str:
    return (
        f"{row['name']} ({row['coalition'][:16]}, epoch {row['epoch']}) vouched for data in"
        f" {unescape_asset_names(row['asset'])} when the permit was issued. The voucher was signed by"
        f" {len(row['signers'])} of {row['members']} members: {', '.join(row['signers'])}"
    )
