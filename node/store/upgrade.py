"""Bring the store of an older release up to date. Only this module knows how older releases kept their data."""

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
"""Memory for changed pages during an upgrade. Further pages wait in the WAL."""
_FAILURE_RING_SIZE: Final = 10_000
"""Schema 4 kept a failed step under its number modulo this."""

_DELETE_HEAD: Final = 'DELETE FROM heads WHERE asset = ? AND coalition = ? AND "partition" = ?'
# The plus keeps SQLite from the index by kind, so the file is read from its beginning to its end.
_RECORDS_TO_INDEX: Final = """
SELECT coalition, row, id, kind, member, at, header, body FROM records
WHERE +kind IN ('intent', 'actuation') ORDER BY row
"""
_FROM_HASHED_SUBJECTS: Final = "FROM subjects WHERE substr(subject, 1, length(subject) - 32) = ?"
"""Up to schema 4, records were also filed under the words `used` and `asset`, each followed by a digest."""
_FIRST_LEAVES: Final = """
INSERT INTO leaves SELECT row_number() OVER (ORDER BY row) - 1, id FROM records
WHERE own_index IS NOT NULL OR kind IN (SELECT value FROM json_each(:kinds))
OR key IN (SELECT key FROM records WHERE kind IN ('ask', 'vote') AND own_index IS NOT NULL)
"""
"""The log begins with the records that `Store.put` would have appended, in the order in which they were stored."""


def require_schema(path: Path, schema: str) -> None:
    """Raise a `StoreError` unless this program reads the schema of a store."""
    if schema not in map(str, range(1, SCHEMA_VERSION + 1)):
        raise StoreError(
            f"The store {path} uses schema version {schema}, but this version of Comity supports only 1 to"
            f" {SCHEMA_VERSION}. Use the version of Comity that wrote the store, or a newer one."
        )


def upgrade_schema(
    connection: sqlite3.Connection, schema: int, report_progress: Callable[[int], object]
) -> None:
    """Add the tables that an older schema lacks, and fill them.

    The caller has begun a transaction. If the process ends before the commit, the store stays as it was.

    Args:
        tell: receives the progress in percent: at the beginning, every `PROGRESS_INTERVAL_S` seconds, and at the end.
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


# To schema 3


def _split_heads_by_environment(connection: sqlite3.Connection) -> None:
    """Give each realm its own heads. Before, a preview replaced the head of production.

    The head of production is the version that the first preview replaced. A head whose record is not held stays.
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
            # The version was made in one of the less harmful ways, and has replaced no other version.
            del versions[1:]
        for generation, version, realm in versions:
            for head_name in list_head_names(asset, realm):
                head = Head(coalition, head_name, partition, generation, version)
                connection.execute(sql_statements.ADVANCE_HEAD, get_column_values(head))


def _walk_back_to_production(
    connection: sqlite3.Connection, newest: bytes | None
) -> Iterator[tuple[int, bytes, str]]:
    """A version and the earlier ones, back to the first version of production: generation, id, realm."""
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


# To schema 5


def _build_asset_index(connection: sqlite3.Connection, report_progress: Callable[[int], object]) -> None:
    """Fill the tables of `asset_index`, and remove the rows of `subjects` that stood in for them."""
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
    # The remaining inputs are versions of other coalitions, which no body names. Their digest stays their key.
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
    """Move all that is no cursor from `cursors` into the tables of `notes`."""
    for name, coalition, value, position in connection.execute("SELECT * FROM cursors"):
        try:
            rows = _convert_legacy_cursor_row(connection, name, coalition, value, position)
        except msgspec.DecodeError as exc:
            raise StoreError(f"The row {name!r} in the store's cursors table is corrupted: {exc}") from exc
        for row in rows:
            sql_statements.upsert_row(connection, row.table, asdict(row))
    # The name of a peer is a URI, perhaps followed by a number.
    connection.execute("DELETE FROM cursors WHERE peer NOT LIKE 'spiffe://%' OR peer LIKE '% lost records'")


def _convert_legacy_cursor_row(
    connection: sqlite3.Connection, name: str, coalition: bytes, value: bytes, position: int
) -> list[state_rows.TableRow]:
    """The notes that a row of `cursors` stood for. `value` is its column `incarnation`."""
    match name.split(" ", 4):
        case ["verified"]:
            return [state_rows.VerifiedProgressRow(coalition, position, value)]
        case ["lost", "records"]:
            return [state_rows.RecordLossRow(coalition, value, position)]
        case [peer, "lost", "records"]:
            incarnation, record = value[:INCARNATION_BYTES], value[INCARNATION_BYTES:]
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
            step, newest = (
                msgspec.json.decode(value, type=_LegacyFailure),
                _read_failure_count(connection, coalition) - 1,
            )
            number = newest - (newest - int(remainder)) % _FAILURE_RING_SIZE
            return [
                state_rows.StepFailureRow(
                    coalition, number, step.after, step.at, pack(step.starts), pack(step.codes)
                )
            ]
        case _:
            return []


def _read_failure_count(connection: sqlite3.Connection, coalition: bytes) -> int:
    """The number of failed steps that the outbox has ever had."""
    key = {"peer": "openlineage failures", "coalition": coalition}
    row = connection.execute(sql_statements.CURSOR, key).fetchone()
    return msgspec.json.decode(row[0], type=int) if row is not None else 0
