"""Scans a whole store for `comity audit`, to read the node's logs and detect edited rows.

Anyone with access to the file can edit it, so no column is trusted, and each row is compared with its record's signed
header. The scan runs outside the node process. Intermediate results are stored in temporary tables instead of in
memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from comity.node.store.history import HeaderSummary, HistoryReader, StoredRecord, decode_header_summary
from comity.protocol.limits import INT_MAX, LATE_S
from comity.protocol.serialization.identifiers import DIGEST_BYTES, sha256
from comity.protocol.serialization.kinds import KINDS

_PAGE_SIZE: Final = 1_000
"""The number of headers to fetch in one read. Reads are kept short so that the node's housekeeping doesn't have to
wait.
"""
_CREATE_TEMP_TABLES: Final = """
CREATE TEMP TABLE places (place INTEGER PRIMARY KEY, position, id);
CREATE TEMP TABLE filed (row INTEGER PRIMARY KEY, subjects);
CREATE TEMP TABLE unfiled (subject, row, PRIMARY KEY (subject, row));
CREATE TEMP TABLE matters (id PRIMARY KEY, at);
CREATE INDEX matters_at ON matters (at);
BEGIN;
"""
_COPY_SUBJECT_INDEX: Final = """
INSERT INTO filed SELECT row, group_concat(hex(subject)) FROM subjects
WHERE length(subject) = 32 AND typeof(subject) = 'blob' AND typeof(row) = 'integer' GROUP BY row
"""
_LOGS: Final = """
SELECT CAST(origin AS TEXT), CAST(first AS INTEGER), length(ahead) FROM logs
WHERE origin IS NOT NULL AND first IS NOT NULL ORDER BY 2
"""
_NUMBER_LEAVES: Final = """
INSERT INTO places SELECT row_number() OVER (ORDER BY position) - 1, position, CAST(id AS BLOB) FROM leaves
WHERE position >= ?
"""
_CHECKPOINTS: Final = """
WITH kept AS (SELECT * FROM checkpoints WHERE origin = ?1 AND note IS NOT NULL),
early AS (SELECT * FROM kept WHERE size < coalesce((SELECT min(size) FROM kept WHERE at >= ?2), 9e18))
SELECT CAST(note AS BLOB), CAST(at AS INTEGER), witnesses FROM kept
WHERE size = (SELECT min(size) FROM kept WHERE witnesses)
OR size >= coalesce((SELECT max(size) FROM early WHERE witnesses), (SELECT max(size) FROM early), 0) ORDER BY size
"""
_WITNESSED: Final = """
SELECT CAST(key AS TEXT), CAST(note AS BLOB) FROM witnessed WHERE origin = ? AND key || note IS NOT NULL
"""
_RECORDS: Final = """
SELECT row, CAST(id AS BLOB), header, body, own_index, subjects, (SELECT min(place) FROM places WHERE id = +records.id),
kind, at, member, coalition, log, arrival IS NOT NULL
FROM {} LEFT JOIN filed USING (row) WHERE row BETWEEN ? AND ? ORDER BY row LIMIT ?
"""
_COLUMNS: Final = ("kind", "at", "member", "coalition", "log", "arrival", "subjects")
_LEAVES: Final = """
SELECT places.id, CASE WHEN place >= ? AND place < ? THEN (SELECT header FROM records WHERE id = places.id)
ELSE (SELECT 1 FROM records WHERE id = places.id) END FROM places WHERE place >= ? AND place < ?
"""


class StoreScan:
    """A point-in-time view of a node's append-only logs, for an audit report on one period.

    The entries (leaves) of all logs are numbered consecutively from 0. An entry's number is its *leaf index*, which
    the SQL queries call `place`.

    Attributes:
        logs: the number of entries in each log, keyed by log name, oldest log first. It is empty if only older Comity
            releases have used the store.
        checkpoints: for each log, the checkpoints that show when the period's records were logged.
        cosignatures: for each log, each witness's key and the latest checkpoint that the witness cosigned.
        is_rolled_back: whether the node has detected that its disk was reverted to an earlier state.
        period_leaf_bounds: the lowest and highest leaf index among the records from the period.
        own_index_range: the node also numbers the records that it writes about running steps. This is the range of
            those numbers that the scan covers.
    """

    _SOURCE = "records"

    def __init__(self, store: HistoryReader, since: int, before: int) -> None:
        self._store = store
        self._period = (since, before)
        self.period_leaf_bounds = list[int]()
        self.own_index_range = range(INT_MAX)
        self._execute = run = store.connection.execute
        store.connection.isolation_level = None
        store.connection.executescript(_CREATE_TEMP_TABLES)
        self._row_bounds = run("SELECT coalesce(min(row), 1), coalesce(max(row), 0) FROM records").fetchone()
        has_logs = run("SELECT 1 FROM sqlite_master WHERE name = 'logs'").fetchall()
        logs = run(_LOGS).fetchall() if has_logs else []
        leaf_offsets = self._fill_temp_tables([first for _, first, _ in logs])
        self.logs: dict[str, int] = {e[0]: leaf_offsets[n + 1] - leaf_offsets[n] for n, e in enumerate(logs)}
        self.checkpoints = {
            origin: self._select_checkpoints(run(_CHECKPOINTS, (origin, since - LATE_S)).fetchall())
            for origin in self.logs
        }
        self.cosignatures = {origin: run(_WITNESSED, (origin,)).fetchall() for origin in self.logs}
        self.is_rolled_back = any(log[2] for log in logs[-1:])
        run("COMMIT")
        run("CREATE INDEX places_id ON places (id)")

    def _fill_temp_tables(self, log_starts: list[int]) -> list[int]:
        """Fill the scan's temporary tables, and return the boundaries between the node's logs.

        The entries of all logs are numbered consecutively. The result lists the number of each log's first entry, and
        ends with the total number of entries across all logs.
        """
        self._execute(_COPY_SUBJECT_INDEX)
        if log_starts:
            self._execute(_NUMBER_LEAVES, (log_starts[0],))
        count = "SELECT count(*) FROM places WHERE position < ?"
        return [self._execute(count, (end,)).fetchone()[0] for end in (*log_starts, INT_MAX)]

    def _select_checkpoints(self, checkpoints: list[tuple[bytes, int, int]]) -> list[bytes]:
        """Choose the log checkpoints to include in the audit report, and return their signed text.

        Each checkpoint is given as a `(signed text, time, witness count)` tuple. This implementation includes all of
        them, but a subclass may select fewer.
        """
        return [note for note, _, _ in checkpoints]

    def iter_checked_records(
        self, add_finding: Callable[[str], None], progress: Callable[[str, int, int], object]
    ) -> Iterator[tuple[bytes, HeaderSummary, int | None, bool]]:
        """Compare each stored row with its signed header, and yield the records whose headers are intact.

        Each result is a tuple of:

        - the record's ID,
        - the record's header,
        - the index of the record's first entry in the node's log, or `None` if the record isn't logged, and
        - whether the store lists the record as written by this node.

        Args:
            add_finding: a callback that receives a message for each difference between a row and its signed header.
        """
        first, last = self._row_bounds
        since, before = self._period
        while first <= last:
            rows = self._execute(_RECORDS.format(self._SOURCE), (first, last, _PAGE_SIZE))
            progress("checking the store", max(first, 0), last)
            page = list[tuple[bytes, HeaderSummary, int | None, bool]]()
            first = last + 1
            for row, record, data, body, own_index, subjects, leaf_index, *columns in rows:
                first = row + 1
                header = decode_header_summary(record, data)
                if header is None:
                    add_finding(f"The header of record {record.hex()} was modified in the store.")
                    continue
                is_body_valid = isinstance(body, bytes) and sha256(body) == header.body.digest
                if not is_body_valid and (body is not None or leaf_index is not None):
                    add_finding(
                        f"The body of {header.describe_record(record)} was modified or removed in the store."
                    )
                columns.append(sorted(subjects.lower().split(",")) if subjects else [])
                if changed := self._check_indexed_columns(row, record, header, columns):
                    add_finding(
                        f"The store's index does not match the signed {header.describe_record(record)} in these"
                        f" fields: {changed}."
                    )
                if leaf_index is not None and since <= header.at < before:
                    self.period_leaf_bounds = [
                        min([leaf_index, *self.period_leaf_bounds]),
                        max([leaf_index, *self.period_leaf_bounds]),
                    ]
                page.append((record, header, leaf_index, own_index is not None))
            yield from page

    def _check_indexed_columns(
        self, row: int, record: bytes, header: HeaderSummary, columns: list[Any]
    ) -> str:
        log = KINDS[header.kind].select_log(header.outcome)
        subjects = [subject_id.hex() for subject_id in header.subject]
        coalition = header.coalition or record
        signed = [header.kind, header.at, header.member, coalition, log, log == "governance", subjects]
        if signed == columns:
            return ""
        self._store.has_index_mismatch = True
        for subject in header.subject:
            self._execute("INSERT INTO unfiled VALUES (?, ?) ON CONFLICT DO NOTHING", (subject, row))
        return ", ".join(name for name, a, b in zip(_COLUMNS, signed, columns, strict=True) if a != b)

    def add_report_candidate(self, record: bytes, at: int) -> None:
        """Register a record that may need to appear in the audit report.

        The report is ordered by the timestamp `at`. If a record is registered twice, its first timestamp is used.
        """
        self._execute("INSERT INTO matters VALUES (?, ?) ON CONFLICT DO NOTHING", (record, at))

    def iter_report_candidates(self) -> Iterator[StoredRecord]:
        """Yield the records that were registered with `add_report_candidate`, by time and then in that order."""
        statement = "SELECT at, rowid, id FROM matters WHERE (at, rowid) > (?, ?) ORDER BY at, rowid LIMIT ?"
        page = [(-1, 0, b"")]
        while page := self._execute(statement, (*page[-1][:2], _PAGE_SIZE)).fetchall():
            yield from filter(None, (self._store.find(record) for _, _, record in page))

    def iter_leaves(
        self, first: int, end: int, header_range: range, progress: Callable[[str, int, int], object]
    ) -> Iterator[tuple[bytes, Any]]:
        """Yield a `(record ID, header)` pair for each log entry from index `first` up to, but not including, `end`.

        The header is `None` if the record is no longer stored. Headers are read only for the indexes in `header_range`.
        Every other stored record gets a placeholder instead of its header.
        """
        for begin in range(first, end, _PAGE_SIZE):
            progress("writing the log", begin, end)
            for record, header in self._execute(
                _LEAVES, (header_range.start, header_range.stop, begin, min(begin + _PAGE_SIZE, end))
            ).fetchall():
                yield (record + bytes(DIGEST_BYTES))[:DIGEST_BYTES], header
