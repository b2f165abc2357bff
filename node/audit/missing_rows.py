"""Checks that an audit report omits no rows.

The check finds records that the reporting organization signed during the period, and that need a row but have none.

Spec: docs/spec/report.md section 5.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from comity.node.audit.log_files import (
    OBSERVATIONS_FILE,
    LogManifest,
    open_scratch_database,
    read_base64_lines,
    read_record_headers,
)
from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.row_keys import is_key_delivery
from comity.node.audit.row_sources import WRITER_ONLY_CLAIMS, is_approval_or_decline, is_copy_observation
from comity.node.audit.rows import STATUS_FORMAT, ReportRow
from comity.node.audit.statement import ReportStatement
from comity.node.store.history import HeaderSummary, StoredRecord, build_stored_record
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM
from comity.protocol.bodies.delivery_attempts import FAILURE_CLAIM, START_CLAIM
from comity.protocol.bodies.stops import STOP_CLAIM, parse_stop
from comity.protocol.serialization.toml_values import format_utc_timestamp

_TABLES: Final = """
CREATE TABLE shown (id PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE unlogged (id PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE permits (id PRIMARY KEY, authority) WITHOUT ROWID;
CREATE TABLE starts (version, digest, PRIMARY KEY (version, digest)) WITHOUT ROWID;
CREATE TABLE endings (version, digest, PRIMARY KEY (version, digest)) WITHOUT ROWID;
CREATE TABLE absent (id PRIMARY KEY, intent, at, what);
CREATE INDEX absent_permits ON absent (intent);
"""
_COUNT_OPEN_STARTS: Final = """
SELECT count(*) FROM starts WHERE NOT EXISTS (
    SELECT 1 FROM endings WHERE version = starts.version AND digest IN (starts.digest, x'')
)"""
"""Counts the uploads that have no row and no ending. A delivery has an empty digest, because it ends every start."""


def check_for_missing_rows(
    verdict: LogVerdict, folder: Path, audit: ReportStatement, rows: Iterable[ReportRow], pruned: int
) -> int:
    """Check that an unfiltered audit report has a row for every logged record that needs one.

    Each missing row is added as a problem to `verdict`, the result of checking the report's log. Records dated before
    `pruned`, the pruning cutoff time, are skipped.

    Returns:
        The number of intents with the reverse problem: the report has rows for the intent, but the log has no entry for
            it. Only the organization's own intents in the reporting period are counted.
    """
    bodies = read_base64_lines(folder / OBSERVATIONS_FILE)
    with open_scratch_database(_TABLES) as database:
        finder = _MissingRowFinder(database, audit, rows)
        for _, record, header in read_record_headers(folder, audit.log or LogManifest()):
            if header is None or header.member != audit.member:
                continue
            if header.kind == "intent":
                database.execute("DELETE FROM unlogged WHERE id = ?", (record.hex(),))
            elif header.kind == "permit":
                database.execute("INSERT OR IGNORE INTO permits VALUES (?, ?)", (record, header.authority))
            body = next(bodies, b"") if audit.includes_observation_body(header) else None
            if header.at < max(audit.question.since, pruned):
                continue
            if body is None:
                finder.check_record(record, header)
            else:
                finder.check_observation(record, header, body)
        for (description,) in database.execute("SELECT what FROM absent"):
            verdict.coverage.add_finding(audit.wording("finding.no_row", record=description))
        (unlogged,) = database.execute("SELECT count(*) FROM unlogged").fetchone()
        finder.without_version += database.execute(_COUNT_OPEN_STARTS).fetchone()[0]
    if finder.without_version:
        verdict.gaps.append(audit.wording("doubt.without_version", count=finder.without_version))
    if finder.without_permit:
        verdict.gaps.append(audit.wording("stop.without_permit", count=finder.without_permit))
    return int(unlogged)


def _iter_covered_ids(row: ReportRow) -> Iterator[str]:
    """Yield the IDs of the records that an audit report row represents, so that they don't count as omitted.

    Every row represents its main record. An intent's row also represents the decision, approval, decline, stops, or
    versions that the row lists. Other kinds of row can't represent those records.
    """
    yield row.record
    if row.asked_at:
        yield from (f"request {row.record}", row.decision, row.answer, *row.versions, *row.taken_back)
        yield from row.stops


class _MissingRowFinder:
    def __init__(
        self, database: sqlite3.Connection, audit: ReportStatement, rows: Iterable[ReportRow]
    ) -> None:
        self._execute = database.execute
        self._audit = audit
        self.without_version = 0
        self.without_permit = 0
        since = format_utc_timestamp(audit.question.since)
        before = format_utc_timestamp(audit.question.before)
        for row in rows:
            database.executemany("INSERT OR IGNORE INTO shown VALUES (?)", zip(_iter_covered_ids(row)))
            if row.member == audit.member and since <= row.asked_at < before:
                database.execute("INSERT OR IGNORE INTO unlogged VALUES (?)", (row.record,))

    def _has_row(self, name: str) -> bool:
        return bool(self._execute("SELECT 1 FROM shown WHERE id = ?", (name,)).fetchall())

    def _require_row(self, name: str, description: str, intent: str = "", at: int = 0) -> None:
        if not self._has_row(name):
            self._execute("INSERT OR IGNORE INTO absent VALUES (?, ?, ?, ?)", (name, intent, at, description))

    def check_record(self, record: bytes, header: HeaderSummary) -> None:
        kind = header.kind
        subject = b"".join(header.subject[:1]).hex()
        if kind == "permit":
            # A permit that the node replaced with a narrower one has no row. The narrower permit is dated one second
            # later.
            self._execute("DELETE FROM absent WHERE intent = ? AND at = ?", (subject, header.at - 1))
        if header.at >= self._audit.question.before:
            return
        wording = self._audit.wording
        if kind == "vote":
            self._require_row(subject, wording("finding.voted_intent", id=subject))
        elif kind == "permit":
            self._require_row(record.hex(), wording.describe_record(header, record), subject, header.at)
        elif kind in ("intent", "refusal") or header.outcome == "promoted":
            self._require_row(record.hex(), wording.describe_record(header, record))
        elif header.outcome in ("rolled_back", "quarantined") and self._has_row(subject):
            self._require_row(f"{header.outcome} {subject}", wording.describe_record(header, record))

    def check_observation(self, record: bytes, header: HeaderSummary, body: bytes) -> None:
        observation = build_stored_record(record, header, (b"", b"", body))
        wording = self._audit.wording
        description = wording.describe_record(header, record)
        if observation is None:
            description = wording("finding.body_missing", record=description, file=OBSERVATIONS_FILE)
            self._require_row(f"body {record.hex()}", description)
        elif header.kind == "share_release":
            if is_key_delivery(observation, self._audit.member, self._audit.v):
                self._require_row(record.hex(), description)
        elif is_approval_or_decline(observation):
            if any(self._has_row(f"request {subject.hex()}") for subject in header.subject):
                self._require_row(record.hex(), description)
        elif observation.body.claim == STOP_CLAIM and self._audit.v >= STATUS_FORMAT:
            if header.outcome == "observed" and len(header.subject) == 1 and parse_stop(observation.body):
                self._check_stop(record, header, description)
        elif not is_copy_observation(observation, self._audit.member, self._audit.v):
            return
        elif observation.body.claim in WRITER_ONLY_CLAIMS:
            self._check_writer_claim(observation)
        else:
            self._require_row(record.hex(), description)

    def _check_writer_claim(self, observation: StoredRecord) -> None:
        claim = observation.body.claim
        version = observation.header.subject[0]
        digest = b"" if claim == DELIVERY_CLAIM else observation.body.shown or b""
        if claim in (DELIVERY_CLAIM, FAILURE_CLAIM):
            self._execute("INSERT OR IGNORE INTO endings VALUES (?, ?)", (version, digest))
        if self._has_row(observation.id.hex()):
            return
        if claim == START_CLAIM:
            self._execute("INSERT OR IGNORE INTO starts VALUES (?, ?)", (version, digest))
        else:
            # An honest node has no row for these observations if it has pruned the version that they refer to.
            self.without_version += 1

    def _check_stop(self, record: bytes, header: HeaderSummary, description: str) -> None:
        permit = self._execute("SELECT authority FROM permits WHERE id = ?", header.subject).fetchone()
        if permit is None:
            # An honest node has no row for the stop if the permit was pruned, or was signed with an earlier key.
            self.without_permit += not self._has_row(record.hex())
        elif permit == (header.authority,):
            self._require_row(record.hex(), description)
