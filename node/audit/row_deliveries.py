"""Adds an export job's reports of its uploads to audit report rows.

The signed record of a delivery has only a salted digest. A report discloses the digest's inputs in the columns of the
delivery's row, so that a verifier can recompute it.

Spec: docs/spec/report.md section 4.3.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from comity.node.audit.rows import DELIVERY_NOT_CONFIRMED, ReportRow
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.deliveries import Delivery
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.toml_values import format_utc_timestamp


def set_delivery_fields(row: ReportRow, delivery: Delivery | None, wording: Wording) -> None:
    """Fill in a `delivery_reported` row. `delivery` is `None` if the details that the node signed are unavailable."""
    row.own_word = wording("delivery.source", member=row.member)
    # No node accepts a destination with a NUL character, which a CSV cell can't contain.
    if delivery is None or "\0" in delivery.destination:
        row.text = wording("delivery.no_details")
        return
    row.destination, row.delivery_salt = delivery.destination, delivery.salt.hex()
    row.uploaded_sha256, row.uploaded_bytes = delivery.sha256.hex(), delivery.size
    row.text = wording(
        "delivery.details",
        destination=json.dumps(row.destination, ensure_ascii=False),
        sha256=row.uploaded_sha256,
        size=row.uploaded_bytes,
    )


def encode_delivery_details(row: ReportRow) -> bytes:
    """Encode the details that a row discloses. The result is empty if they are absent or malformed."""
    if row.uploaded_bytes is None:
        return b""
    try:
        salt = bytes.fromhex(row.delivery_salt)
        digest = bytes.fromhex(row.uploaded_sha256)
        return encode(Delivery(salt, row.destination, digest, row.uploaded_bytes))
    except (ValueError, LocalProtocolError):
        return b""


def set_delivery_status(
    row: ReportRow,
    versions: Sequence[StoredRecord],
    deliveries: Mapping[bytes, Sequence[StoredRecord]],
    wording: Wording,
) -> str:
    """Set `delivery` in a decision row that has versions from `comity export`, and return a sentence for its text."""
    if missing := sum(not deliveries.get(version.id) for version in versions):
        row.delivery = DELIVERY_NOT_CONFIRMED
        row.own_word = f"{row.own_word} {wording('delivery.no_record')}".lstrip()
        return wording("delivery.not_confirmed", count=missing)
    row.delivery = "reported"
    latest = max(record.header.at for version in versions for record in deliveries[version.id])
    return wording("delivery.reported", at=format_utc_timestamp(latest))
