"""Reads a store's records for audit reports, whether or not the store's node is running.

Records can be selected by period, by kind, or by the ID that they are about (their subject). This module accesses the
store from outside the node process. Each record was verified when it was stored, so signatures are not checked again. A
row whose header or body has been modified since then is treated as missing. No read transaction is left open, so the
node's writes and housekeeping never have to wait.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.node.store.rows import PRUNED_KEY, Row, decode_record_row
from comity.node.store.snapshot import open_read_only
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.envelope import (
    PAYLOAD_TYPE,
    BodyReference,
    SignedRecord,
    compute_record_id,
)
from comity.protocol.serialization.identifiers import Timestamp, matches_type, sha256
from comity.protocol.serialization.kinds import KINDS, RecordKind
from comity.protocol.serialization.toml_values import format_utc_timestamp

RECORDS_PER_PAGE: Final = 200
"""The number of records to fetch in one read. A single intent can be as large as a megabyte."""
_SELECT_RECORD_PARTS: Final = "SELECT id, header, signatures, body FROM"
_GAPS: Final = """
SELECT before, own_index FROM (
    SELECT own_index, lag(own_index, 1, ?3 - 1) OVER (ORDER BY own_index) AS before FROM records
    WHERE coalition = ?1 AND log = ?2 AND own_index >= ?3 AND own_index < ?4
    AND own_index IS NOT NULL AND typeof(own_index) = 'integer'
) WHERE own_index > before + 1
"""


class HeaderSummary(msgspec.Struct, frozen=True, gc=False):
    """The subset of a record header's fields that an audit report needs."""

    kind: str
    member: str
    key: bytes
    at: Timestamp
    realm: str
    body: BodyReference
    coalition: bytes | None = None
    authority: bytes | None = None
    subject: tuple[bytes, ...] = ()
    outcome: str | None = None
    governance: GovernanceState | None = None

    def describe_record(self, record: bytes) -> str:
        """Describe the record with the given ID for use in a message, by its kind, ID, and date."""
        return f"{self.kind.replace('_', ' ')} {record.hex()} from {format_utc_timestamp(self.at)}"


class StoredRecord(msgspec.Struct, frozen=True, gc=False):
    """A record that was verified when it was stored, decoded for use in an audit report.

    It has the attributes that `record_dependencies.iter_transitive_dependencies` reads.

    Attributes:
        parts: the encoded header, signatures, and body.
    """

    id: bytes
    kind: RecordKind
    header: HeaderSummary
    body: Any
    authority: bytes | None
    parts: tuple[bytes, bytes, bytes]

    @property
    def record(self) -> StoredRecord:
        return self

    @property
    def member(self) -> str:
        return self.header.member

    def encode(self) -> bytes:
        header, signatures, body = self.parts
        return _encode((PAYLOAD_TYPE, header, msgspec.Raw(signatures), body))

    def to_signed_record(self) -> SignedRecord:
        return decode_record_row((self.id, *self.parts))


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_header: Final = msgspec.msgpack.Decoder(HeaderSummary).decode
_decode_envelope: Final = msgspec.msgpack.Decoder(tuple[str, bytes, msgspec.Raw, bytes]).decode
_BODY_DECODERS: Final = {name: msgspec.msgpack.Decoder(kind.form).decode for name, kind in KINDS.items()}


def decode_header_summary(record: bytes, data: object) -> HeaderSummary | None:
    """Decode a record's header, or return `None` if the data is invalid or doesn't hash to the ID `record`."""
    try:
        header = (
            _decode_header(data) if isinstance(data, bytes) and compute_record_id(data) == record else None
        )
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return header if header is not None and header.kind in KINDS else None


def _decode_row(row: Row) -> StoredRecord | None:
    """Decode the record in a database row, or return `None` if its body was erased or the row can't be read."""
    header = decode_header_summary(row[0], row[1])
    if header is None or not isinstance(row[2], bytes):
        return None
    return build_stored_record(row[0], header, row[1:4])


def build_stored_record(
    record: bytes, header: HeaderSummary, parts: tuple[bytes, bytes, bytes]
) -> StoredRecord | None:
    """Build a record from an already validated header and the record's encoded header, signatures, and body.

    Return `None` if the body doesn't match the digest in the header, or can't be decoded.
    """
    try:
        if sha256(parts[2]) != header.body.digest:
            return None
        body = _BODY_DECODERS[header.kind](parts[2])
    except (msgspec.DecodeError, UnicodeDecodeError, TypeError):
        return None
    return StoredRecord(record, KINDS[header.kind], header, body, header.authority, parts)


def decode_stored_record(data: bytes) -> StoredRecord | None:
    """Decode an already verified record from its wire format."""
    _, header, signatures, body = _decode_envelope(data)
    return _decode_row((compute_record_id(header), header, bytes(signatures), body))


class HistoryReader:
    """Read access to one coalition's records in a store.

    Attributes:
        cache: the most recently read records, by ID. The caller should clear it periodically.
        has_index_mismatch: whether an audit scan (`node/store/scan.py`) found records whose index entries differ from
            their signed headers. The scan reindexes such records.
    """

    def __init__(self, connection: sqlite3.Connection, coalition: bytes) -> None:
        self.connection = connection
        self._execute = connection.execute
        self.has_index_mismatch = False
        connection.text_factory = partial(bytes.decode, errors="replace")
        self.coalition = coalition
        self.cache: dict[bytes, StoredRecord] = {}

    def find(self, record_id: bytes) -> StoredRecord | None:
        record = self.cache.get(record_id)
        if record is None:
            (record,) = self._select_records("records WHERE id = ?", record_id) or (None,)
        return record

    def find_by_subject(self, subject: bytes) -> list[StoredRecord]:
        """Return the records that are about the ID `subject`, according to their header's `subject` field."""
        tables = ("subjects", "unfiled") if self.has_index_mismatch else ("subjects",)
        by_id: dict[bytes, StoredRecord] = {}
        for table in tables:
            source = f"{table} JOIN records USING (row) WHERE subject = ?"
            for record in self._select_records(source, subject):
                if subject in record.header.subject:
                    by_id[record.id] = record
        return list(by_id.values())

    def list_governance_records(self, *kinds: str) -> list[StoredRecord]:
        """Return the records of the given kinds from the governance log (the records that every member needs)."""
        placeholders = ", ".join("?" * len(kinds))
        where = f"coalition = ? AND arrival IS NOT NULL AND +kind IN ({placeholders})"
        return [
            e
            for e in self._select_records(f"records WHERE {where}", self.coalition, *kinds)
            if e.header.kind in kinds
        ]

    def _select_records(self, source: str, *values: object) -> list[StoredRecord]:
        records = [
            r
            for r in map(_decode_row, self._execute(f"{_SELECT_RECORD_PARTS} {source}", values))
            if r is not None
        ]
        for record in records:
            self.cache[record.id] = record
        return records

    def iter_records_in_period(self, kind: str, since: int, before: int) -> Iterator[StoredRecord]:
        """Yield the records of one kind whose timestamps fall within a period, oldest first."""
        where = "kind = ? AND (at, id) > (?, ?) AND at < ? AND +coalition = ? ORDER BY at, id LIMIT ?"
        statement = f"SELECT id, header, signatures, body, at FROM records WHERE {where}"  # noqa: S608
        last = (since, b"")
        while rows := self._execute(
            statement, (kind, *last, before, self.coalition, RECORDS_PER_PAGE)
        ).fetchall():
            yield from (r for r in map(_decode_row, rows) if r is not None and r.header.kind == kind)
            last = (rows[-1][4], rows[-1][0])

    def count(self, kind: str, since: int, before: int) -> int:
        statement = "SELECT count(*) FROM records WHERE kind = ? AND at >= ? AND at < ?"
        return int(self._execute(statement, (kind, since, before)).fetchone()[0])

    def iter_log_gaps(
        self, execution_indexes: range
    ) -> Iterator[tuple[int, StoredRecord | None, StoredRecord | None]]:
        """Yield each gap in the sequence numbers of the records that this node wrote.

        Each result contains the number of missing records, the record before the gap, and the record after the gap.
        """
        where = "records WHERE coalition = ? AND log = ? AND own_index = ? AND own_index IS NOT NULL"
        for log, numbers in (("execution", execution_indexes), ("governance", range(INT_MAX))):
            for gap_bounds in self._execute(
                _GAPS, (self.coalition, log, numbers.start, numbers.stop)
            ).fetchall():
                before, after = (
                    next(iter(self._select_records(where, self.coalition, log, i)), None) for i in gap_bounds
                )
                self.cache.clear()
                yield gap_bounds[1] - gap_bounds[0] - 1, before, after

    def read_latest_versions(self) -> dict[str, bytes]:
        """Map each asset to the ID of its latest version. For a partitioned asset, an arbitrary partition is used."""
        statement = "SELECT CAST(asset AS TEXT), actuation FROM heads WHERE coalition = ?"
        return dict(self._execute(statement, (self.coalition,)))

    def read_delivery_details(self, record: StoredRecord) -> bytes:
        """Return the encoded `Delivery` that an observation refers to, or empty bytes if the store doesn't have it."""
        statement = "SELECT CAST(details AS BLOB) FROM deliveries WHERE version = ? AND record = ?"
        rows = self._execute(statement, (b"".join(record.header.subject), record.id))
        return next((details or b"" for (details,) in rows), b"")

    def read_recipient_change(self, record: StoredRecord) -> bytes:
        """Return the encoded `RecipientChange` that an observation refers to, or empty bytes if there is none."""
        statement = "SELECT CAST(details AS BLOB) FROM recipient_changes WHERE record = ?"
        return next((details or b"" for (details,) in self._execute(statement, (record.id,))), b"")

    def read_signed_details(self, record: StoredRecord) -> bytes:
        """Return the details of the upload attempt or recipient's entry that an observation shows, or empty bytes."""
        statement = "SELECT CAST(details AS BLOB) FROM signed_details WHERE digest = ?"
        return next((details or b"" for (details,) in self._execute(statement, (record.body.shown,))), b"")

    def count_withheld_rows(self, version: StoredRecord) -> int:
        """Return the number of rows that the permit's obligations filtered out of a version.

        The total includes only the row counts that the node's store still retains.
        """
        statement = "SELECT total(rows) FROM withheld WHERE intent = ? AND asset = ? AND partition = ?"
        body = version.body
        return int(self._execute(statement, (body.intent, body.asset, body.partition)).fetchone()[0])

    def read_latest_cosignature_times(self) -> dict[str, int]:
        """Return the time of each witness's latest cosignature, by witness."""
        return dict(
            self._execute("SELECT witness, max(at) FROM witnessed WHERE typeof(at) = 'integer' GROUP BY 1")
        )

    def read_prune_cutoff(self) -> int:
        """Return the time before which `comity node prune` has removed records, or 0 if the store was never pruned."""
        return self._read_timestamp_metadata(PRUNED_KEY)

    def read_restore_time(self) -> int:
        """Return the time at which the store was last detected to be a copy, or 0 if it never was."""
        return self._read_timestamp_metadata("copied")

    def _read_timestamp_metadata(self, key: str) -> int:
        row = self._execute("SELECT CAST(value AS INTEGER) FROM facts WHERE name = ?", (key,)).fetchone()
        return int(row[0]) if row is not None and matches_type(row[0], Timestamp) else 0


@contextmanager
def open_history(store: Path, coalition: bytes) -> Generator[HistoryReader]:
    """Open a store to read one coalition's records.

    Raises:
        StoreError: if the store doesn't exist or can't be read.
    """
    with open_read_only(store) as connection:
        yield HistoryReader(connection, coalition)
