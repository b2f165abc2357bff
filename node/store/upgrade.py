"""Migrates a store written by an older release. Only this module knows how older releases stored their data."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import asdict

from comity.node.store import sql_statements, state_rows
from comity.node.store.asset_index import InputRow, derive_index_rows
from comity.node.store.head_names import list_head_names
from comity.node.store.rows import INCARNATION_BYTES, Head, RecordRow, decode_record_row, get_column_values
from comity.node.store.tables import (
    SCHEMA_VERSION,
    SCHEMA_WITH_ASSET_INDEX,
    SCHEMA_WITH_ENVIRONMENT_HEADS,
    SCHEMA_WITH_MERKLE_LOG,
    iter_schema_statements,
)
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import StoreError
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.kinds import list_kinds_with_trait

PROGRESS_INTERVAL_S: Final = 5.0
CACHE_KIB: Final = 65_536
"""The memory available for modified pages during an upgrade. Additional pages spill to the WAL."""
_FAILURE_RING_SIZE: Final = 10_000
"""Schema 4 stored each failed step under its number modulo this value."""

_DELETE_HEAD: Final = 'DELETE FROM heads WHERE asset = ? AND coalition = ? AND "partition" = ?'
# The unary plus stops SQLite from using the index on `kind`, so that the file is read sequentially.
_RECORDS_TO_INDEX: Final = """
SELECT coalition, row, id, kind, member, at, header, body FROM records
WHERE +kind IN ('intent', 'actuation') ORDER BY row
"""
_FROM_HASHED_SUBJECTS: Final = "FROM subjects WHERE substr(subject, 1, length(subject) - 32) = ?"
"""Up to schema 4, records were also indexed under subjects made of the prefix `used` or `asset` and a digest."""
_FIRST_LEAVES: Final = """
INSERT INTO leaves SELECT row_number() OVER (ORDER BY row) - 1, id FROM records
WHERE own_index IS NOT NULL OR kind IN (SELECT value FROM json_each(:kinds))
OR key IN (SELECT key FROM records WHERE kind IN ('ask', 'vote') AND own_index IS NOT NULL)
"""
"""Seeds the log with the records that `Store.put` would have appended, in the order in which they were stored."""


def require_schema(path: Path, schema: str) -> None:
    """Raise `StoreError` unless this version of Comity supports the store's schema version."""
    if schema not in map(str, range(1, SCHEMA_VERSION + 1)):
        raise StoreError(
            f"The store {path} uses schema version {schema}, but this version of Comity supports only 1 to"
            f" {SCHEMA_VERSION}. Use the version of Comity that wrote the store, or a newer one."
        )


def upgrade_schema(
    connection: sqlite3.Connection, schema: int, report_progress: Callable[[int], object]
) -> None:
    """Create and populate the tables that a store with an older schema is missing.

    The caller must have started a transaction. If the process exits before the commit, the store is left unchanged.

    Args:
        report_progress: a callback that receives the percentage completed at the start, every `PROGRESS_INTERVAL_S`
            seconds, and at the end.
    """
    report_progress(0)
    (usual_cache,) = connection.execute("PRAGMA cache_size").fetchone()
    connection.execute(f"PRAGMA cache_size=-{CACHE_KIB}")
    for definition in iter_schema_statements(schema):
        connection.execute(definition)
    if schema < SCHEMA_WITH_ENVIRONMENT_HEADS:
        _split_heads_by_environment(connection)
    if schema < SCHEMA_WITH_ASSET_INDEX:
        _build_asset_index(connection, report_progress)
        _move_state_out_of_cursors(connection)
    if schema < SCHEMA_WITH_MERKLE_LOG:
        connection.execute(
            _FIRST_LEAVES, {"kinds": msgspec.json.encode(list_kinds_with_trait("logged")).decode()}
        )
    connection.execute(f"PRAGMA cache_size={usual_cache}")
    report_progress(100)


# Upgrade to schema 3


def _split_heads_by_environment(connection: sqlite3.Connection) -> None:
    """Migrate a store so that each environment tracks its own latest version of each asset.

    Older schemas had a single pointer to the latest version, so a version written in a preview overwrote the pointer
    for production. The migration points production back at its last version before the previews. A pointer is left
    unchanged if the record that it points to is not in the store.
    """
    rows = connection.execute('SELECT asset, coalition, "partition", actuation FROM heads').fetchall()
    for name, coalition, partition, newest in rows:
        asset = name.rpartition("\0")[2]
        versions = list(_walk_back_to_production(connection, newest))
        if not versions or versions[0][2] == PRODUCTION:
            continue
        if name == asset:
            connection.execute(_DELETE_HEAD, (name, coalition, partition))
        else:
            # This version came from a dry run, a sample, or an isolated run, so it didn't replace any other version.
            del versions[1:]
        for generation, version, realm in versions:
            for head_name in list_head_names(asset, realm):
                head = Head(coalition, head_name, partition, generation, version)
                connection.execute(sql_statements.ADVANCE_HEAD, get_column_values(head))


def _walk_back_to_production(
    connection: sqlite3.Connection, newest: bytes | None
) -> Iterator[tuple[int, bytes, str]]:
    """Yield a version and its predecessors, stopping after the first production version that is reached.

    Each result is a `(version number, record ID, environment)` tuple.
    """
    realm = ""
    while newest is not None and realm != PRODUCTION:
        row = connection.execute(sql_statements.RECORD, {"id": newest}).fetchone()
        version = (
            try_decode_record(decode_record_row(row), MaterializationRecord) if row is not None else None
        )
        if version is None:
            return
        realm = version.record.header.realm
        yield version.body.generation, version.id, realm
        newest = version.body.previous


# Upgrade to schema 5


def _build_asset_index(connection: sqlite3.Connection, report_progress: Callable[[int], object]) -> None:
    """Build the tables that index records by asset and by input, when migrating an older store.

    The tables are defined in `node/store/asset_index.py`. Older stores kept this information in the `subjects` table,
    and those rows are deleted.
    """
    (last,) = connection.execute("SELECT max(row) FROM records").fetchone()
    reported_at = time.monotonic()
    for coalition, *columns in connection.execute(_RECORDS_TO_INDEX):
        record = RecordRow(*columns)
        for row in derive_index_rows(record):
            sql_statements.upsert_row(connection, row.table, asdict(row))
            if isinstance(row, InputRow) and row.promoted:
                used = b"used" + sha256(pack([coalition, row.version]))
                connection.execute("DELETE FROM subjects WHERE subject = ? AND row = ?", (used, row.row))
        if time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
            reported_at = time.monotonic()
            report_progress(99 * record.row_number // last)
    # The remaining inputs are versions from other coalitions, which no record body lists. They stay keyed by their
    # digest.
    connection.execute(
        f"INSERT INTO inputs SELECT substr(subject, 5), 1, row {_FROM_HASHED_SUBJECTS}", (b"used",)
    )
    connection.executemany(f"DELETE {_FROM_HASHED_SUBJECTS}", [(b"used",), (b"asset",)])


class _LegacyFailure(msgspec.Struct):
    after: int
    at: int
    starts: list[bytes]
    codes: list[str]


def _move_state_out_of_cursors(connection: sqlite3.Connection) -> None:
    """Move the rows of the `cursors` table that aren't cursors into the tables of `node/store/state_rows.py`."""
    for name, coalition, value, position in connection.execute("SELECT * FROM cursors"):
        try:
            rows = _convert_legacy_cursor_row(connection, name, coalition, value, position)
        except msgspec.DecodeError as exc:
            raise StoreError(f"The row {name!r} in the store's cursors table is corrupted: {exc}") from exc
        for row in rows:
            sql_statements.upsert_row(connection, row.table, asdict(row))
    # A real cursor is keyed by a peer's URI, optionally followed by a number.
    connection.execute("DELETE FROM cursors WHERE peer NOT LIKE 'spiffe://%' OR peer LIKE '% lost records'")


def _convert_legacy_cursor_row(
    connection: sqlite3.Connection, name: str, coalition: bytes, value: bytes, position: int
) -> list[state_rows.TableRow]:
    """Convert one legacy row of the `cursors` table into rows for the tables that replace it.

    Older schemas also used the `cursors` table for unrelated state, and stored that state in the `incarnation` column.
    `value` is the content of that column.
    """
    match name.split(" ", 4):
        case ["verified"]:
            return [state_rows.VerifiedProgressRow(coalition, position, value)]
        case ["lost", "records"]:
            return [state_rows.RecordLossRow(coalition, value, position)]
        case [peer, "lost", "records"]:
            incarnation = value[:INCARNATION_BYTES]
            record = value[INCARNATION_BYTES:]
            return [state_rows.RecoveryProgressRow(coalition, peer, incarnation, position, record)]
        case ["ballots"]:
            return [state_rows.BallotRecoveryRow(coalition, position)]
        case ["taken", "back", "elsewhere"]:
            states = msgspec.json.decode(value, type=dict[str, str])
            return [
                state_rows.RestoredCredentialRow(bytes.fromhex(credential), state)
                for credential, state in states.items()
            ]
        case ["openlineage", "place", realm, asset, partition]:
            dataset = msgspec.json.decode(value, type=dict[str, str])
            return [state_rows.DatasetRow(realm, asset, partition, dataset["namespace"], dataset["name"])]
        case ["openlineage", "sent"]:
            sent = msgspec.json.decode(value, type=dict[str, int])
            return [
                state_rows.LineageOutboxRow(
                    coalition, sent["records"], sent["failures"], _read_failure_count(connection, coalition)
                )
            ]
        case ["openlineage", "failure", remainder]:
            step = msgspec.json.decode(value, type=_LegacyFailure)
            newest = _read_failure_count(connection, coalition) - 1
            number = newest - (newest - int(remainder)) % _FAILURE_RING_SIZE
            return [
                state_rows.StepFailureRow(
                    coalition, number, step.after, step.at, pack(step.starts), pack(step.codes)
                )
            ]
        case _:
            return []


def _read_failure_count(connection: sqlite3.Connection, coalition: bytes) -> int:
    """Return the total number of failed steps ever added to the OpenLineage outbox."""
    key = {"peer": "openlineage failures", "coalition": coalition}
    row = connection.execute(sql_statements.CURSOR, key).fetchone()
    return msgspec.json.decode(row[0], type=int) if row is not None else 0
