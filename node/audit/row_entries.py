"""Builds an audit report's rows for the published entries of `recipients.toml`.

The signed record of an entry has only a salted digest. The row discloses the digest's inputs in `change_details`.

Spec: docs/spec/report.md section 4.8.
"""

from __future__ import annotations

import json
from collections import defaultdict
from contextlib import suppress

import msgspec

from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.rows import ReportRow, format_truncated_list
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.bodies.recipient_entries import (
    RECIPIENT_ENTRY_CLAIM,
    RECIPIENT_ENTRY_SUBJECT,
    compute_entry_digest,
)
from comity.protocol.limits import SALT_BYTES


class _File(msgspec.Struct):
    export: str


class _Entry(msgspec.Struct):
    """The fields of an entry that a row describes. Unlike the API's type, they are fixed by the report format."""

    key: str
    name: str
    purpose: str
    to: str
    files: list[_File]
    contact: str = ""
    until: str = ""
    encrypt_to: str = ""


def _read_entry(record: StoredRecord, details: bytes) -> tuple[_Entry, bool] | None:
    """Return an entry and whether it was removed, or `None` if `details` isn't what the node signed."""
    salt = details[:SALT_BYTES]
    flag = details[SALT_BYTES : SALT_BYTES + 1]
    entry = details[SALT_BYTES + 1 :]
    is_removed = flag == b"\x01"
    if flag > b"\x01" or compute_entry_digest(salt, entry, is_removed=is_removed) != record.body.shown:
        return None
    try:
        return msgspec.json.decode(entry, type=_Entry), is_removed
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def list_entry_exports(row: ReportRow) -> list[str]:
    """Return the exports in a `recipient_published` row's entry, or none if the row has no valid details."""
    with suppress(ValueError, msgspec.DecodeError, RecursionError):
        entry = bytes.fromhex(row.change_details)[SALT_BYTES + 1 :]
        return [file.export for file in msgspec.json.decode(entry, type=_Entry).files]
    return []


def set_entry_fields(
    row: ReportRow, record: StoredRecord, details: bytes, history: GovernanceHistory
) -> None:
    """Fill in a `recipient_published` row from the entry's details, if they are what the node signed."""
    wording = history.wording
    row.asset = ""
    row.recipient = ""
    row.rows_made = 0
    if (found := _read_entry(record, details)) is None:
        row.text = wording("entry.no_details")
        return
    entry, is_removed = found
    row.recipient_key = entry.key
    row.recipient_name = entry.name
    row.purpose = entry.purpose
    row.destination = entry.to
    row.change = "removed" if is_removed else "published"
    row.change_details = details.hex()
    sentences = [
        wording("entry.removed" if is_removed else "entry.published", name=entry.name, key=entry.key)
    ]
    if not is_removed:
        exports = format_truncated_list(tuple(file.export for file in entry.files), wording)
        location = json.dumps(entry.to, ensure_ascii=False)
        sentences += (
            wording("entry.terms", exports=exports, to=location, purpose=entry.purpose),
            wording("entry.until", day=entry.until) if entry.until else wording("entry.no_end"),
            wording("entry.encrypted") if entry.encrypt_to else "",
            wording("entry.contact", contact=entry.contact) if entry.contact and history.names else "",
        )
    row.text = " ".join(filter(None, sentences))


def list_entries_in_force(store: HistoryReader, member: str, at: int) -> list[StoredRecord]:
    """Return the record of each recipient's last revision before the time `at`, unless that revision removed it."""
    revisions = defaultdict[str, list[tuple[StoredRecord, bool]]](list)
    for record in store.find_by_subject(RECIPIENT_ENTRY_SUBJECT):
        is_entry = record.header.kind == "observation" and record.body.claim == RECIPIENT_ENTRY_CLAIM
        if not is_entry or record.member != member or record.header.at >= at:
            continue
        if (found := _read_entry(record, store.read_signed_details(record))) is not None:
            entry, is_removed = found
            revisions[entry.key].append((record, is_removed))

    # Times have whole seconds, so several revisions can tie for the last.
    records: list[StoredRecord] = []
    for _, own in sorted(revisions.items()):
        last = max(record.header.at for record, _ in own)
        latest = [(record, is_removed) for record, is_removed in own if record.header.at == last]
        if not all(is_removed for _, is_removed in latest):
            records += (record for record, _ in latest)
    return records
