"""Stores and expires the person index: the hashed IDs of the people in each version of an export or a shared asset.

The index is the database `people.sqlite3`. The newest set of hashes is stored whole. When a similar set follows, the
older one is replaced by the hashes that only one of the two has, so a daily feed costs only its daily changes. Every
call opens its own connection, so any thread or process may make it. `person_search` has the lookups.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final

from comity.libraries.data_subjects.person_hashes import (
    Hashes,
    compute_difference,
    decode_hashes,
    encode_hashes,
    intersect_hashes,
)
from comity.node.client.person_index_schemas import IndexProblem, Spelling
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import OWNER_ONLY
from comity.protocol.errors import StoreError

LOCK_TIMEOUT_S: Final = 60
"""How long a write waits for others. Saving the largest set takes seconds."""
UPLOAD_LIFETIME_S: Final = 86_400
"""How long the parts of an unfinished upload are retained."""

_TABLES: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS person_columns (
    record BLOB NOT NULL,  -- a version has these rows for its record in each coalition
    name TEXT NOT NULL,
    kind TEXT NOT NULL,
    salt TEXT NOT NULL,
    key_check TEXT NOT NULL,
    people INTEGER NOT NULL,
    problem TEXT,
    person_set INTEGER,
    spelling TEXT NOT NULL,
    spelling_set INTEGER,
    formats TEXT NOT NULL,
    PRIMARY KEY (record, name, kind)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS person_sets (
    id INTEGER PRIMARY KEY,
    series TEXT NOT NULL,  -- the asset, the column, and the key
    partition TEXT NOT NULL,
    at INTEGER NOT NULL,
    is_expired INTEGER NOT NULL,
    base INTEGER  -- the newer set from which this one differs by its hashes; null if it is stored whole
);
CREATE INDEX IF NOT EXISTS person_sets_series ON person_sets (series, partition);
CREATE TABLE IF NOT EXISTS person_hashes (person_set INTEGER PRIMARY KEY, hashes BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS person_uploads (
    record BLOB NOT NULL,
    start INTEGER NOT NULL,
    at INTEGER NOT NULL,
    data BLOB NOT NULL,
    PRIMARY KEY (record, start)
);
"""


@dataclass(frozen=True, slots=True)
class IndexedColumn:
    """One ID column of a version.

    Attributes:
        name: The column's name, casefolded.
        kind: The kind of ID: the asset ID of the list that filters the column, or else the column's name.
        salt: The value from which the key is derived.
        check: The hash of an empty string in hex, which identifies the key.
        people: The number of distinct IDs.
        problem: Why the column's hashes are missing or, if it is `expired`, incomplete.
        person_set: The row that has the hashes, if there are any.
        spelling_set: For a `mixed` column, the row that has the hashes of its exact spellings.
        formats: The formats of a sample of the IDs, one on each line.
    """

    name: str
    kind: str
    salt: str
    check: str
    people: int = 0
    problem: IndexProblem | None = None
    person_set: int | None = None
    spelling: Spelling = "mixed"
    spelling_set: int | None = None
    formats: str = ""


@dataclass(frozen=True, slots=True)
class VersionToIndex:
    """A version, with the IDs of its records in all coalitions."""

    records: Sequence[bytes]
    asset: str
    partition: str
    at: int


@contextmanager
def open_person_index(home: NodeDirectory, *, for_writing: bool = False) -> Generator[sqlite3.Connection]:
    """Open the index for one transaction. A reader of a missing index gets an empty one.

    Raises:
        `StoreError`: if the index can't be accessed.
    """
    path = home.person_index
    try:
        if for_writing and not path.exists():
            path.touch(OWNER_ONLY)
        location = path if path.exists() else ":memory:"
        with closing(sqlite3.connect(location, timeout=LOCK_TIMEOUT_S, isolation_level=None)) as database:
            database.executescript(_TABLES)
            database.execute("BEGIN IMMEDIATE" if for_writing else "BEGIN")
            yield database
            database.execute("COMMIT")
    except (OSError, sqlite3.Error) as exc:
        advice = (
            "If the file is damaged, move it away. The versions that it indexed then count as not searched."
        )
        raise StoreError(f"Error in the person index {path}: {exc}. {advice}") from exc


def read_columns(database: sqlite3.Connection, record: bytes) -> list[IndexedColumn]:
    rows = database.execute(
        "SELECT name, kind, salt, key_check, people, CASE WHEN is_expired THEN 'expired' ELSE problem END,"
        " person_set, spelling, spelling_set, formats"
        " FROM person_columns LEFT JOIN person_sets ON id = person_set WHERE record = ?",
        (record,),
    )
    return [IndexedColumn(*row) for row in rows]


def save_upload_part(home: NodeDirectory, record: bytes, offset: int, data: bytes, now: int) -> None:
    with open_person_index(home, for_writing=True) as database:
        database.execute("REPLACE INTO person_uploads VALUES (?, ?, ?, ?)", (record, offset, now, data))


def read_upload_parts(home: NodeDirectory, record: bytes, end: int) -> bytes | None:
    """Return the first `end` bytes of an upload, or `None` if a part is missing."""
    data = bytearray()
    with open_person_index(home) as database:
        query = "SELECT start, data FROM person_uploads WHERE record = ? AND start < ? ORDER BY start"
        for start, part in database.execute(query, (record, end)):
            if start != len(data):
                return None
            data += part
    return bytes(data) if len(data) == end else None


def save_version(
    home: NodeDirectory,
    version: VersionToIndex,
    columns: Iterable[tuple[IndexedColumn, Hashes]],
    spellings: Mapping[IndexedColumn, Hashes] | None = None,
) -> None:
    """Save all columns of a version, each with its sorted hashes, or none. A version's index is never replaced.

    Args:
        spellings: The sorted hashes of the exact spellings in each `mixed` column.
    """
    with open_person_index(home, for_writing=True) as database:
        database.executemany("DELETE FROM person_uploads WHERE record = ?", zip(version.records))
        if any(read_columns(database, record) for record in version.records):
            return
        for column, hashes in columns:
            series = f"{version.asset} {column.check} {column.name}"
            person_set = None if column.problem else _save_set(database, version, series, hashes)
            spelling_set = None
            if spellings and spellings.get(column) and not column.problem:
                spelling_set = _save_set(database, version, f"spellings {series}", spellings[column])
            row = (
                column.name,
                column.kind,
                column.salt,
                column.check,
                len(hashes),
                column.problem,
                person_set,
                column.spelling,
                spelling_set,
                column.formats,
            )
            database.executemany(
                "INSERT INTO person_columns VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                [(record, *row) for record in version.records],
            )


def _save_set(
    database: sqlite3.Connection, version: VersionToIndex, series: str, hashes: Hashes
) -> int | None:
    # A partition is most like its own previous version. A new one, such as a day, is most like the latest partition.
    previous = database.execute(
        "SELECT id FROM person_sets WHERE series = ? AND base IS NULL AND NOT is_expired AND at <= ?"
        " ORDER BY partition = ? DESC, id DESC LIMIT 1",
        (series, version.at, version.partition),
    ).fetchone()
    person_set = database.execute(
        "INSERT INTO person_sets VALUES (NULL, ?, ?, ?, 0, NULL)", (series, version.partition, version.at)
    ).lastrowid
    if previous is not None:
        older = _read_hashes(database, previous[0])
        difference = compute_difference(older, hashes)
        if len(difference) < len(older):
            _write_hashes(database, previous[0], difference)
            database.execute("UPDATE person_sets SET base = ? WHERE id = ?", (person_set, previous[0]))
    _write_hashes(database, person_set, hashes)
    return person_set


def _read_hashes(database: sqlite3.Connection, person_set: int) -> Hashes:
    with database.blobopen("person_hashes", "hashes", person_set, readonly=True) as blob:
        return decode_hashes(blob.read())


def _write_hashes(database: sqlite3.Connection, person_set: int | None, hashes: Iterable[int]) -> None:
    database.execute("REPLACE INTO person_hashes VALUES (?, ?)", (person_set, encode_hashes(hashes)))


def iter_members(
    database: sqlite3.Connection, person_sets: Collection[int], wanted: set[int] | None
) -> Iterator[tuple[int, set[int]]]:
    """Yield each set with the wanted hashes that it contains, or with all of its hashes if `wanted` is `None`.

    A result is valid only until the next one is requested, because the next is derived from it.
    """
    # A set is the base of at most one other, so the sets form chains that each start at a whole set.
    older: dict[int, int] = {}
    whole: list[int] = []
    visited: set[int] = set()
    for person_set in person_sets:
        current = person_set
        while current not in visited:
            visited.add(current)
            (base,) = database.execute("SELECT base FROM person_sets WHERE id = ?", (current,)).fetchone()
            if base is None:
                whole.append(current)
            else:
                older[base] = current
                current = base

    for newest in whole:
        members: set[int] = set()
        link: int | None = newest
        while link is not None:
            hashes = _read_hashes(database, link)
            members.symmetric_difference_update(
                hashes if wanted is None else intersect_hashes(hashes, wanted)
            )
            if link in person_sets:
                yield link, members
            link = older.get(link)


def expire_people(home: NodeDirectory, now: int, retention_s: int) -> None:
    """Delete the hashes of the people whose last version of an asset is older than the retention period.

    Someone who is still in a newer version stays in the older ones too. Those versions are marked as expired, because
    they can no longer show that they lack a person.
    """
    if not home.person_index.exists():
        return
    with open_person_index(home, for_writing=True) as database:
        database.execute("DELETE FROM person_uploads WHERE at < ?", (now - UPLOAD_LIFETIME_S,))
        due = database.execute(
            "UPDATE person_sets SET is_expired = 1 WHERE NOT is_expired AND at < ? RETURNING series, id",
            (now - retention_s,),
        ).fetchall()
        # A person is among the stored hashes of the last set that contains them, because its base lacks them.
        candidates: dict[str, set[int]] = {}
        for series, person_set in due:
            candidates.setdefault(series, set()).update(_read_hashes(database, person_set))
        for series, departed in candidates.items():
            _delete_departed(database, series, departed)


def _delete_departed(database: sqlite3.Connection, series: str, departed: set[int]) -> None:
    """Delete some people from the expired sets of a series, except those whom an unexpired set has."""
    query = "SELECT id, is_expired FROM person_sets WHERE series = ? ORDER BY is_expired"
    for person_set, is_expired in database.execute(query, (series,)).fetchall():
        hashes = _read_hashes(database, person_set)
        found = intersect_hashes(hashes, departed)
        if not is_expired:
            departed -= found
        elif found:
            _write_hashes(database, person_set, (each for each in hashes if each not in found))
