"""Adds an export job's reported, unconfirmed, and failed uploads to audit report rows.

The signed record of a delivery has only a salted digest. A report discloses the digest's inputs in the columns of the
delivery's row, so that a verifier can recompute it.

Spec: docs/spec/report.md section 4.3.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from comity.node.audit.rows import DELIVERY_NOT_CONFIRMED, DELIVERY_OUTCOME, UPLOAD_OUTCOMES, ReportRow
from comity.node.audit.wording import Wording
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.deliveries import Delivery
from comity.protocol.bodies.delivery_attempts import DeliveryAttempt, has_only_failures
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.toml_values import format_utc_timestamp


def set_delivery_fields(row: ReportRow, delivery: Delivery | None, wording: Wording) -> None:
    """Fill in a `delivery_reported` row. `delivery` is `None` if the details that the node signed are unavailable."""
    row.own_word = wording("delivery.source", member=row.member)
    # No node accepts a destination or name with a NUL character, which a CSV cell can't contain.
    if delivery is None or "\0" in delivery.destination + delivery.name_in_zip:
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
    _add_recipient(row, delivery, wording)
    # Format 9 has no phrases for version 2 of the details, and no node signed that version while it wrote that format.
    if "upload" in wording.sections:
        _add_packing(row, delivery, wording)


def _add_packing(row: ReportRow, delivery: Delivery, wording: Wording) -> None:
    row.key_fingerprint = delivery.key_fingerprint
    row.name_in_zip = delivery.name_in_zip
    if delivery.name_in_zip:
        row.text += " " + wording("upload.zip", name=json.dumps(delivery.name_in_zip, ensure_ascii=False))
    if delivery.key_fingerprint:
        row.text += " " + wording("upload.encrypted", fingerprint=delivery.key_fingerprint)


def set_attempt_fields(row: ReportRow, attempt: DeliveryAttempt | None, wording: Wording) -> None:
    """Fill in the row of an unconfirmed or failed upload. `attempt` is `None` if its details are unavailable."""
    row.own_word = wording(f"upload_source.{row.outcome}", member=row.member)
    if attempt is None:
        row.text = wording("upload.no_details")
        return
    row.destination = attempt.destination
    row.delivery_salt = attempt.salt.hex()
    row.text = wording("upload.destination", destination=json.dumps(row.destination, ensure_ascii=False))
    _add_recipient(row, attempt, wording)


def _add_recipient(row: ReportRow, details: Delivery | DeliveryAttempt, wording: Wording) -> None:
    # Format 9 has no phrase for a recipient, and no node signed one while it wrote that format.
    if details.recipient and "upload" in wording.sections:
        row.recipient_key = details.recipient
        row.recipient_name = details.recipient_name
        recipient = wording("upload.recipient", name=details.recipient_name, key=details.recipient)
        row.text = f"{recipient} {row.text}"


def encode_delivery_details(row: ReportRow) -> bytes:
    """Encode the details that a row discloses. The result is empty if they are absent or malformed."""
    if row.outcome not in UPLOAD_OUTCOMES:
        return b""
    recipient = (row.recipient_key, row.recipient_name)
    try:
        salt = bytes.fromhex(row.delivery_salt)
        if row.outcome != DELIVERY_OUTCOME:
            return encode(DeliveryAttempt(salt, row.destination, *recipient))
        if row.uploaded_bytes is None:
            return b""
        digest = bytes.fromhex(row.uploaded_sha256)
        packing = (row.key_fingerprint, row.name_in_zip)
        return encode(Delivery(salt, row.destination, digest, row.uploaded_bytes, *recipient, *packing))
    except (ValueError, LocalProtocolError):
        return b""


def set_delivery_status(
    row: ReportRow,
    versions: Sequence[StoredRecord],
    deliveries: Mapping[bytes, Sequence[StoredRecord]],
    attempts: Mapping[bytes, Sequence[StoredRecord]],
    wording: Wording,
) -> str:
    """Set `delivery` in a decision row that has versions from `comity export`, and return a sentence for its text."""
    missing = sum(not deliveries.get(version.id) for version in versions)
    failed = sum(has_only_failures([each.body for each in attempts.get(v.id, ())]) for v in versions)
    if missing == failed == len(versions):
        row.delivery = "failed"
        row.classes_left = ()
        row.own_word = (
            f"{row.own_word} {wording('upload_source.delivery_failed', member=row.member)}".lstrip()
        )
        return wording("upload.failed")
    if missing:
        row.delivery = DELIVERY_NOT_CONFIRMED
        row.own_word = f"{row.own_word} {wording('delivery.no_record')}".lstrip()
        return wording("delivery.not_confirmed", count=missing)
    row.delivery = "reported"
    latest = max(record.header.at for version in versions for record in deliveries[version.id])
    return wording("delivery.reported", at=format_utc_timestamp(latest))
