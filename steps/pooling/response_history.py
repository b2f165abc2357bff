"""A site's response history, which records the rows that contributed to each aggregate that the site released.

The differencing check compares new aggregates with this history. It is one SQLite file, used by one process. The file
contains keyed hashes of values and records which rows were in the same group, so it is personal data.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
import sqlite3
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
from msgspec import msgpack

from comity.steps.pooling.layers import AggregateKind, AggregateLayer, Array, find_run_starts
from comity.steps.pooling.row_numbers import RowLedger
from comity.steps.pooling.span_cache import DraftedSpan, LedgerContext, SpanBuilder, compute_span_key
from comity.steps.tables.pandas_types import pd

HISTORY_BYTES_MAX: Final = 16 * 1024**3
"""The size limit of the history, which is enough for about 20,000 distinct queries on a million rows."""
LAYERS_MAX: Final = 100_000
"""The maximum number of distinct released aggregates. Drafting a response reads the group sizes of all of them."""
DRAFT_RETENTION_S: Final = 15 * 86_400
"""How long a draft response is retained, which is one day longer than its query can stay open."""
_CACHED_BYTES: Final = 128 * 1_048_576
"""The size of the in-memory cache of stored arrays. The arrays are scanned in order, so the first ones are cached and
never evicted.
"""
_FORMAT: Final = 2
"""The file format version. Format 1 has the same tables, but Comity 0.4, which uses it, can't compare the aggregates
stored in this format.
"""
_DURABILITY_PRAGMAS: Final = "PRAGMA synchronous = EXTRA; PRAGMA fullfsync = ON"
"""On macOS, only `fullfsync` flushes the drive's cache. An entry lost in a power failure would allow a differencing
attack.
"""
_LAST_VERSION: Final = b"last version"
_ArrayLayouts: TypeAlias = dict[str, tuple[str, tuple[int, ...]]]
"""The dtype and shape of each array in a cached `Span`."""
_SCHEMA: Final = f"""
PRAGMA page_size = 32768;
BEGIN;
CREATE TABLE parts (name BLOB PRIMARY KEY, crc INTEGER NOT NULL, body BLOB NOT NULL);
CREATE TABLE ledgers (id INTEGER PRIMARY KEY);
CREATE TABLE layers (id INTEGER PRIMARY KEY, ledger INTEGER NOT NULL, part BLOB NOT NULL, UNIQUE (ledger, part));
CREATE TABLE holds (name TEXT PRIMARY KEY, since REAL NOT NULL, crc INTEGER NOT NULL, body BLOB NOT NULL);
CREATE TABLE committed (name TEXT PRIMARY KEY);
PRAGMA user_version = {_FORMAT};
COMMIT;
"""


class HistoryEntry(msgspec.Struct, frozen=True):
    """The data that a draft response adds to a site's history of released aggregates, once the draft is committed.

    Attributes:
        layers: one record for each aggregate in the response.
        arrays: the arrays that those records refer to, by key.
        latest: the ID of the newest record that was in the history when the draft was made.
        has_passed: whether the draft passed the check that aggregates can't be combined to isolate people. False for a
            draft made by Comity 0.4.
        related: the columns that are linearly related to any column summed in the draft. Each is identified by the
            label under which the history stores its sums.
    """

    memory: bytes
    ledger: int
    person: int | None
    least: int
    latest: int
    let_go: bool
    layers: list[AggregateLayer]
    arrays: dict[bytes, bytes]
    has_passed: bool = False
    related: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RowNumbering:
    """A reference to an offered table's ledger, the registry that gives each row the same number in every version.

    Ledgers are stored in the site's database of released aggregates.

    Attributes:
        memory: the ID of that database.
        ledger: the ID of the ledger.
        places: each column's index in the ledger.
        person: the index of the person ID column, if there is one.
    """

    memory: bytes
    ledger: int
    places: dict[str, int]
    person: int | None


class NumberedVersion(msgspec.Struct, frozen=True):
    """The stable row number and the person number of each row in a table version, as packed 32-bit integers."""

    digest: bytes
    numbering: RowNumbering
    numbers: bytes
    persons: bytes


class ResponseHistory:
    """An open response history: a site's database of the aggregates that it has released and their rows.

    `name` is a random ID that distinguishes this history from all others.
    """

    def __init__(self, database: sqlite3.Connection, key: bytes, clock: Callable[[], float]) -> None:
        self._database = database
        self.key = key
        self._clock = clock
        self._layers: dict[bytes, AggregateLayer] = {}
        self._row_persons: dict[tuple[int, int | None], Array] = {}
        self._cached: dict[bytes, bytes] = {}
        self._cache_bytes_free = _CACHED_BYTES
        self.drafted_spans: dict[bytes, DraftedSpan] = {}
        self.name = b""

    @staticmethod
    def create(path: Path) -> None:
        """Create an empty response history at `path`, replacing any existing file."""
        for stale in (path, path.with_name(f"{path.name}-journal")):
            stale.unlink(missing_ok=True)
        path.touch(0o600, exist_ok=False)
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.executescript(f"{_DURABILITY_PRAGMAS}; {_SCHEMA}")

    @classmethod
    def open(cls, path: Path, key: bytes, clock: Callable[[], float] = time.time) -> ResponseHistory | None:
        """Open a site's database of released aggregates, and verify its integrity.

        Returns `None` if the file is missing, empty, or corrupt. Also returns `None` if the secret `key` differs from
        the one that the file was first opened with.
        """
        with contextlib.suppress(sqlite3.Error, UnicodeDecodeError), contextlib.ExitStack() as cleanup:
            database = sqlite3.connect(
                f"{path.absolute().as_uri()}?mode=rw", uri=True, check_same_thread=False
            )
            cleanup.callback(database.close)
            database.executescript(
                f"{_DURABILITY_PRAGMAS}; PRAGMA temp_store = MEMORY; PRAGMA secure_delete = ON"
            )
            history = cls(database, key, clock)
            if history._is_database_intact() and history._accepts_key():
                database.execute(f"PRAGMA user_version = {_FORMAT}")
                cleanup.pop_all()
                return history
        return None

    def close(self) -> None:
        self._database.close()

    @property
    def is_full(self) -> bool:
        """Whether the history of released aggregates has reached a size limit.

        Nothing is deleted from a full history, but the site responds to queries as if the history were missing.
        """
        pages = self._fetch_scalar("PRAGMA page_count") - self._fetch_scalar("PRAGMA freelist_count")
        return bool(
            pages * self._fetch_scalar("PRAGMA page_size") >= HISTORY_BYTES_MAX
            or self.latest_layer_id >= LAYERS_MAX
        )

    @property
    def latest_layer_id(self) -> int:
        return int(self._fetch_scalar("SELECT max(id) FROM layers") or 0)

    def save_draft(self, name: str, entry: bytes) -> None:
        """Store a draft response's history entry under `name`. It affects no other response until it is committed."""
        with self._database:
            self._delete_expired_drafts()
            self._database.execute(
                "REPLACE INTO holds VALUES (?, ?, ?, ?)", (name, self._clock(), zlib.crc32(entry), entry)
            )

    def commit_draft(self, name: str) -> bool:
        """Record a draft response's aggregates as released, and return whether the response may be sent.

        The draft is rejected if it conflicts with another response that was committed after the draft was made.

        `name` is the name that the draft was saved under. A new draft may reuse the name of a committed draft, and is
        then checked and recorded like any other.
        """
        with self._database:
            self._delete_expired_drafts()
        body = self._fetch_scalar("SELECT body FROM holds WHERE name = ?", name)
        if body is None:
            return self._fetch_scalar("SELECT 1 FROM committed WHERE name = ?", name) is not None
        entry = msgpack.decode(body, type=HistoryEntry) if body else None
        can_commit = entry is None or self._can_commit(entry)
        with self._database:
            self._database.execute("DELETE FROM holds WHERE name = ?", (name,))
            self._database.execute("DELETE FROM committed WHERE name = ?", (name,))
            if not can_commit:
                return False
            if entry is not None:
                self._write_entry(entry)
            self._database.execute("INSERT INTO committed VALUES (?)", (name,))
        if entry:
            for spans in self._create_span_builders(entry).values():
                spans.update_span()
        self.drafted_spans.clear()
        return True

    def encode_entry(self, entry: HistoryEntry) -> bytes:
        """Serialize a history entry, including only the arrays that it refers to and that aren't stored yet."""
        names = sorted({name for layer in entry.layers for name in (layer.planes, layer.amounts) if name})
        missing_names = (
            name for name in names if not self._fetch_scalar("SELECT 1 FROM parts WHERE name = ?", name)
        )
        return msgpack.encode(
            msgspec.structs.replace(entry, arrays={name: entry.arrays[name] for name in missing_names})
        )

    def list_layers(self, ledger: int, after: int = 0) -> list[AggregateLayer]:
        """Return the records (layers) of the aggregates released for a table, oldest first.

        `ledger` identifies the table. Only layers with an ID greater than `after` are returned.
        """
        query = "SELECT part FROM layers WHERE ledger = ? AND id > ? ORDER BY id"
        names: list[bytes] = [name for (name,) in self._database.execute(query, (ledger, after))]
        for name in set(names) - self._layers.keys():
            self._layers[name] = msgpack.decode(self._read_blob(name), type=AggregateLayer)
        return [self._layers[name] for name in names]

    def build_ledger_context(self, entry: HistoryEntry) -> LedgerContext:
        """Return the stored data that is needed to test whether the aggregates in `entry` could isolate people.

        The result maps each of the table's rows to a person, and has a function that reads stored arrays.
        """
        if (entry.ledger, entry.person) not in self._row_persons:
            if entry.person is None:
                row_persons = np.arange(1, len(self._read_blob(b"present %d" % entry.ledger)) + 1)
            else:
                hashes = self._read_column_hashes(entry.ledger, entry.person)
                persons = pd.factorize(hashes)[0]
                # A person's number is the position of their first row plus 1, and 0 means that the row has no ID.
                row_persons = (find_run_starts(np.maximum.accumulate(persons))[persons] + 1) * (hashes > 0)
            self._row_persons[entry.ledger, entry.person] = row_persons.astype(np.int32)
        row_persons = self._row_persons[entry.ledger, entry.person]
        return LedgerContext(
            entry.ledger, entry.person, entry.least, row_persons, partial(self._load_array, entry)
        )

    def assign_row_numbers(
        self,
        table: str,
        columns: Mapping[str, Array],
        person: str,
        zone: str,
        has_same_dates: Callable[[str], bool],
    ) -> tuple[RowNumbering, Array] | None:
        """Give each row of a table a number that stays the same across versions, by matching hashes of its values.

        If aggregates were already released for the table, the result is `None` in either of these cases:

        - The rows can't be matched to the earlier version that has the same table name.
        - Converting timestamps to dates in the time zone `zone` gives different dates than before. Some rows near
          midnight would move to another date period, so comparing old and new sums could reveal those rows.
        """
        if not columns:
            return None
        ids: list[int] = [
            number for (number,) in self._database.execute("SELECT id FROM ledgers ORDER BY id")
        ]
        ledgers_with_name = [number for number in ids if table in self._read_ledger_names(number)[0]]
        ledgers_with_responses = [
            number for number in ids if self._fetch_scalar("SELECT 1 FROM layers WHERE ledger = ?", number)
        ]
        replaced = list(ledgers_with_name)
        for number in ledgers_with_name or ids:
            tables, names = self._read_ledger_names(number)
            hashes = [self._read_column_hashes(number, column_index) for column_index in range(len(names))]
            ledger = RowLedger(
                tables, names, hashes, np.frombuffer(self._read_blob(b"present %d" % number), bool)
            )
            column_indexes = ledger.match_columns(columns)
            if not ledgers_with_name and 2 * len(column_indexes) <= min(len(columns), len(names)):
                continue
            numbers = ledger.match_rows(columns, column_indexes, person)
            if numbers is None:
                continue
            if has_same_dates(self._read_time_zone(number)):
                ledger.add_version(columns, column_indexes, numbers)
                self._save_ledger(number, ledger, table, zone)
                return RowNumbering(self.name, number, column_indexes, column_indexes.get(person)), numbers
            replaced.append(number)
        if set(replaced) & set(ledgers_with_responses):
            return None
        number = max(ids, default=0) + 1
        ledger = RowLedger([], [], [], np.zeros(0, bool))
        column_indexes = dict[str, int]()
        numbers = np.full(len(next(iter(columns.values()))), -1)
        ledger.add_version(columns, column_indexes, numbers)
        self._save_ledger(number, ledger, table, zone, replaced)
        return RowNumbering(self.name, number, column_indexes, column_indexes.get(person)), numbers

    def _save_ledger(
        self, number: int, ledger: RowLedger, table: str, zone: str, replaced: Sequence[int] = ()
    ) -> None:
        with self._database:
            # Drafts that refer to a replaced ledger can no longer be committed.
            self._database.executemany("DELETE FROM ledgers WHERE id = ?", [(old,) for old in replaced])
            self._database.execute("REPLACE INTO ledgers VALUES (?)", (number,))
            self._write_blob(
                b"names %d" % number, msgpack.encode([sorted({table, *ledger.tables}), ledger.names])
            )
            self._write_blob(b"zone %d" % number, zone.encode())
            self._write_blob(b"present %d" % number, ledger.present.tobytes())
            for column_index, column in enumerate(ledger.hashes):
                self._write_blob(b"column %d %d" % (number, column_index), column.tobytes())
            self._database.execute("DELETE FROM parts WHERE name = ?", (_LAST_VERSION,))
        self._row_persons.clear()
        self.drafted_spans.clear()

    def find_last_version(self, digest: bytes) -> NumberedVersion | None:
        """Return the saved row numbers for the table version with this digest, to avoid recomputing them on restart.

        Only the most recently numbered version is saved. For any other digest, the result is `None`.
        """
        stored = self._fetch_scalar("SELECT body FROM parts WHERE name = ?", _LAST_VERSION)
        version = msgpack.decode(stored, type=NumberedVersion) if stored else None
        return version if version is not None and version.digest == digest else None

    def save_last_version(self, version: NumberedVersion) -> None:
        with self._database:
            self._write_blob(_LAST_VERSION, msgpack.encode(version))

    def has_ledger(self, history_id: bytes, ledger: int) -> bool:
        return history_id == self.name and bool(
            self._fetch_scalar("SELECT 1 FROM ledgers WHERE id = ?", ledger)
        )

    def _can_commit(self, entry: HistoryEntry) -> bool:
        """Check whether a draft response can still be added to the site's history of released aggregates.

        These conditions must all hold:

        - The history still has the table that the draft was computed from.
        - The history isn't full.
        - The draft's aggregates can't isolate people when combined with those committed since the draft was made.
        """
        if not entry.has_passed:
            return False
        # A draft from 0.5.0 was not checked for related measures or category codes.
        if any(layer.unit == "values" and not layer.summed for layer in entry.layers):
            return False
        if not self.has_ledger(entry.memory, entry.ledger):
            return False
        if self.is_full:
            return False
        newer = [] if entry.let_go else self.list_layers(entry.ledger, entry.latest)
        # Testing related sums requires the table, so the response has to be drafted again.
        if any(old.has_sum.any() for old in filter(AggregateKind(entry.related, "values").includes, newer)):
            return False
        ranges = {old.fingerprints[cell]: bounds[:2] for old in newer for cell, bounds in old.ranges.items()}
        for layer in entry.layers:
            if any(
                ranges.get(layer.fingerprints[cell], entry_range[:2]) != entry_range[:2]
                for cell, entry_range in layer.ranges.items()
            ):
                return False
        for kind, spans in self._create_span_builders(entry).items():
            if not any(map(kind.includes, newer)):
                continue
            layers = [layer for layer in entry.layers if (layer.families, layer.unit) == kind]
            verdicts = spans.evaluate_layers(layers, [layer.sizes for layer in layers])
            if np.concatenate(verdicts).any():
                return False
        return True

    def _create_span_builders(self, entry: HistoryEntry) -> dict[AggregateKind, SpanBuilder]:
        amounts = {AggregateKind(layer.families, layer.unit): layer.amounts for layer in entry.layers}
        return {
            kind: SpanBuilder(self, self.build_ledger_context(entry), kind, name)
            for kind, name in amounts.items()
        }

    def load_cached_span(self, name: bytes) -> dict[str, Array]:
        """Return the arrays of the `Span` that is cached under `name`, or an empty dict on a cache miss.

        A `Span` represents all linear combinations of the aggregates that were already released.
        """
        stored = self._fetch_scalar("SELECT body FROM parts WHERE name = ?", b"span " + name)
        layouts = msgpack.decode(stored, type=_ArrayLayouts) if stored else {}
        return {
            field: np.frombuffer(self._read_blob(field.encode() + name), dtype).reshape(shape)
            for field, (dtype, shape) in layouts.items()
        }

    def cache_span(self, name: bytes, arrays: dict[str, Array]) -> None:
        with self._database:
            layouts = {field: (array.dtype.str, array.shape) for field, array in arrays.items()}
            self._write_blob(b"span " + name, msgpack.encode(layouts))
            for field, array in arrays.items():
                self._write_blob(field.encode() + name, array.tobytes())

    def count_independent_aggregates(
        self, numbering: RowNumbering, min_group_size: int, kind: AggregateKind
    ) -> int:
        """Count the released aggregates in the category `kind` that are linearly independent of each other.

        The count comes from the cached result of the last disclosure check, and is 0 if nothing is cached.
        """
        name = b"span " + compute_span_key(numbering.ledger, numbering.person, min_group_size, kind)
        stored = self._fetch_scalar("SELECT body FROM parts WHERE name = ?", name)
        return msgpack.decode(stored, type=_ArrayLayouts)["prints"][1][0] if stored else 0

    def get_data_cut_mask(self, cut: str, ledger: int, *, is_new: bool) -> Array | None:
        """Return a mask, indexed by row number, of the rows that a data cut includes.

        The result is `None` if the site has no stored record of the cut. If `is_new` is true, the cut is first created
        from the table's current rows.
        """
        name = b"cut %d %s" % (ledger, cut.encode())
        present = self._read_blob(b"present %d" % ledger)
        if is_new:
            with self._database:
                self._write_blob(name, zlib.compress(present))
        stored = self._fetch_scalar("SELECT body FROM parts WHERE name = ?", name)
        return np.frombuffer(zlib.decompress(stored).ljust(len(present), b"\0"), bool) if stored else None

    def _write_entry(self, entry: HistoryEntry) -> None:
        for name, array in entry.arrays.items():
            self._write_blob(name, array)
        for body in map(msgpack.encode, entry.layers):
            name = hashlib.sha256(body).digest()
            self._write_blob(name, body)
            self._database.execute(
                "INSERT OR IGNORE INTO layers (ledger, part) VALUES (?, ?)", (entry.ledger, name)
            )

    def _is_database_intact(self) -> bool:
        if self._fetch_scalar("PRAGMA user_version") not in (1, _FORMAT):
            return False
        if self._fetch_scalar("PRAGMA integrity_check") != "ok":
            return False
        stored = self._database.execute("SELECT crc, body FROM parts UNION ALL SELECT crc, body FROM holds")
        return all(isinstance(body, bytes) and zlib.crc32(body) == crc for crc, body in stored)

    def _accepts_key(self) -> bool:
        with self._database:
            self._delete_expired_drafts()
            if not self._fetch_scalar("SELECT 1 FROM parts"):
                self._write_blob(b"name", os.urandom(16))
                self._write_blob(b"key", hmac.digest(self.key, self._read_blob(b"name"), "sha256"))
        self.name = self._read_blob(b"name")
        return self._read_blob(b"key") == hmac.digest(self.key, self.name, "sha256")

    def _delete_expired_drafts(self) -> None:
        self._database.execute("DELETE FROM holds WHERE since < ?", (self._clock() - DRAFT_RETENTION_S,))

    def _read_ledger_names(self, ledger: int) -> tuple[list[str], list[str]]:
        return msgpack.decode(self._read_blob(b"names %d" % ledger), type=tuple[list[str], list[str]])

    def _read_time_zone(self, ledger: int) -> str:
        """Return the time zone in which a table's timestamps were converted to dates.

        Returns an empty string if none is stored, as in a history written by Comity 0.4.
        """
        return bytes(
            self._fetch_scalar("SELECT body FROM parts WHERE name = ?", b"zone %d" % ledger) or b""
        ).decode()

    def _read_column_hashes(self, ledger: int, column_index: int) -> Array:
        return np.frombuffer(self._read_blob(b"column %d %d" % (ledger, column_index)), "<u4")

    def _fetch_scalar(self, query: str, *parameters: object) -> Any:
        row = self._database.execute(query, parameters).fetchone()
        return None if row is None else row[0]

    def _load_array(self, entry: HistoryEntry, name: bytes) -> bytes:
        if drafted := entry.arrays.get(name):
            return drafted
        if name in self._cached:
            return self._cached[name]
        array = self._read_blob(name)
        if len(array) <= self._cache_bytes_free:
            self._cached[name] = array
            self._cache_bytes_free -= len(array)
        return array

    def _read_blob(self, name: bytes) -> bytes:
        row = self._fetch_scalar("SELECT rowid FROM parts WHERE name = ?", name) or 0
        with self._database.blobopen("parts", "body", row, readonly=True) as blob:
            return blob.read()

    def _write_blob(self, name: bytes, body: bytes) -> None:
        crc = zlib.crc32(body)
        if (
            self._fetch_scalar("SELECT crc FROM parts WHERE name = ?", name) == crc
            and self._read_blob(name) == body
        ):
            return
        self._database.execute("REPLACE INTO parts VALUES (?, ?, ?)", (name, crc, body))
