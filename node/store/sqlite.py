"""The store in one SQLite file, in WAL mode.

*Durability.* The writing connection uses `synchronous=NORMAL`. A commit then writes to the WAL, which survives the end
of the process. A durable transaction uses `synchronous=FULL`. SQLite then syncs the WAL before the commit returns,
including all earlier commits. The level cannot change inside a transaction, so it is set before the transaction begins.
A test counts the calls to the operating system.

*Threads.* One connection writes. Another connection reads, and never waits for the disk writes of the first. Each
connection has a lock.

*Exclusion.* One process holds a store, by a lock on a file beside it. A store that was not closed before the machine
went down may lack its newest records. A copied file is a different store. Both get a new incarnation. A copy also
stores the time when it was found to be a copy.
"""

from __future__ import annotations

import secrets
import sqlite3
import sys
import threading
import time
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from msgspec.structs import asdict, astuple

from comity.node.store import statements
from comity.node.store.by_asset import FILED_KINDS, rows_of
from comity.node.store.lock import StoreLock, boot, make_private
from comity.node.store.notes import TableRow
from comity.node.store.port import (
    DAY_S,
    INCARNATION_BYTES,
    OBSERVATIONS_MAX,
    QUERY_ROWS_MAX,
    Cursor,
    FeedPage,
    Filed,
    Head,
    IntentRow,
    Observation,
    RowT,
    RunRow,
    Withheld,
    coalition_of,
    cut_page,
    log_of,
    require_erasable,
    require_kind,
    round_slot,
    start_slot,
    wanted_statuses,
    withheld_bytes,
)
from comity.node.store.rows import Row, filed_of, record_of, record_values, withheld_of
from comity.node.store.statements import narrowed
from comity.node.store.tables import SCHEMA, definitions
from comity.node.store.translated_errors import TranslatedErrors
from comity.node.store.upgrade import require_schema, upgrade
from comity.protocol.encoding import pack
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import LocalProtocolError, StoreError
from comity.protocol.kinds import KINDS, Log

BUSY_MS_MAX: Final = 5_000
"""The time that a statement waits for another program that has locked the file, such as a backup."""
WAL_PAGES_MAX: Final = 8_192
"""16 MiB. At this size a commit writes the WAL back into the file, if `maintain` has not done so before."""
PAGE_BYTES: Final = 2_048
"""Half the usual size of a page. A commit writes every page that it changes, about ten for a vote: 24 kB instead of
39 kB. With a quarter of the usual size there are so many pages that they cost noticeable processor time."""
_COPIED: Final = "copied"
"""The name of a fact that only copies have: the time when the store was found to be a copy."""


class SqliteStore:
    """A `Store` in a file that this process alone uses.

    Args:
        seconds: returns the time in seconds since 1970.
        upgrading: receives the progress in percent while an older store is brought up to date, as in `upgrade`.

    Raises:
        StoreError: another process holds the file, other users can read it, a newer program wrote it, it is not a
            store, or the disk failed.
    """

    def __init__(
        self,
        path: Path,
        seconds: Callable[[], float] = time.time,
        upgrading: Callable[[int], object] = lambda _: None,
    ) -> None:
        self._path = path
        self._seconds = seconds
        self._translated = TranslatedErrors(path)
        self._write_lock = threading.RLock()
        self._read_lock = threading.Lock()
        self._depth = 0
        self._durable = False
        self._spoilt = False
        self._synced: bool = False
        self._writing_thread: int | None = None
        self._last: dict[tuple[str, bytes], int] = {}
        self._closed = False
        self.committed: Callable[[float], object] = lambda _: None
        """Called after each commit with its duration in seconds, in the thread that wrote."""
        with self._translated, ExitStack() as undo:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = StoreLock(path.with_name(path.name + ".lock"))
            undo.callback(self._lock.release)
            # Only under the lock: closing a descriptor drops every lock of this process on the file.
            make_private(path)
            self._writer = self._connect()
            undo.callback(self._writer.close)
            self._incarnation = self._claim(upgrading)
            self._copied = int(self._fact(_COPIED) or 0)
            self._reader = self._connect()
            undo.callback(self._reader.close)
            self._reader.execute("PRAGMA query_only=ON")
            undo.pop_all()

    @property
    def incarnation(self) -> bytes:
        return self._incarnation

    @property
    def copied(self) -> int:
        return self._copied

    def take_for_copy(self, at: int) -> None:
        with self.batch(durable=True):
            self._set_fact(_COPIED, str(at))
        self._copied = at

    # Opening and closing

    def _connect(self) -> sqlite3.Connection:
        with ExitStack() as undo:
            connection = sqlite3.connect(
                self._path, timeout=BUSY_MS_MAX / 1_000, isolation_level=None, check_same_thread=False
            )
            undo.callback(connection.close)
            connection.execute(f"PRAGMA page_size={PAGE_BYTES}")
            (mode,) = connection.execute("PRAGMA journal_mode=WAL").fetchone()
            if mode != "wal":
                raise StoreError(f"store {self._path}: this file system cannot hold a write-ahead log")
            for pragma in (
                "synchronous=NORMAL",
                # On macOS the ordinary sync stops at the cache of the drive.
                "fullfsync=ON",
                "checkpoint_fullfsync=ON",
                # Erased data is overwritten.
                "secure_delete=ON",
                "trusted_schema=OFF",
                f"wal_autocheckpoint={WAL_PAGES_MAX}",
                # The WAL shrinks again after a large transaction, such as an upgrade.
                f"journal_size_limit={2 * WAL_PAGES_MAX * PAGE_BYTES}",
            ):
                connection.execute(f"PRAGMA {pragma}")
            undo.pop_all()
        return connection

    def _claim(self, upgrading: Callable[[int], object]) -> bytes:
        """Create missing tables, check the schema, and note that the store is open. Returns the incarnation."""
        with self.batch(durable=True):
            tables = {row[0] for row in self._writer.execute("SELECT name FROM sqlite_master")}
            if not tables:
                self._create()
            elif "facts" not in tables:
                raise StoreError(f"{self._path} is a database, but not a store of Comity")
            schema = self._fact("schema")
            require_schema(self._path, schema)
            if schema != str(SCHEMA):
                upgrade(self._writer, self, int(schema), upgrading)
                self._set_fact("schema", str(SCHEMA))
            state = self._path.stat()
            incarnation, opened = bytes.fromhex(self._fact("incarnation")), self._fact("opened")
            here, running = f"{state.st_ino}", boot()
            if opened not in (f"{here} closed", f"{here} {running}"):
                incarnation = secrets.token_bytes(INCARNATION_BYTES)
                self._set_fact("incarnation", incarnation.hex())
            if opened and opened.split()[0] != here:
                self._set_fact(_COPIED, str(int(self._seconds())))
            self._set_fact("opened", f"{here} {running}")
        return incarnation

    def _create(self) -> None:
        for definition in definitions():
            self._writer.execute(definition)
        for name, value in (("schema", str(SCHEMA)), ("incarnation", ""), ("opened", "")):
            self._set_fact(name, value)

    def _fact(self, name: str) -> str:
        row = self._run(statements.FACT, name=name).fetchone()
        if row is None and name == _COPIED:
            return ""
        if row is None:
            raise StoreError(f"store {self._path} does not say its {name}")
        return str(row[0])

    def _set_fact(self, name: str, value: str) -> None:
        self._write("facts", name=name, value=value)

    def close(self) -> None:
        with self._write_lock, self._read_lock, self._translated:
            if self._closed:
                return
            if self._depth:
                raise LocalProtocolError("a store is not closed inside of a batch")
            self._closed = True
            # Lock and connections are released even if the disk is full.
            with ExitStack() as after:
                for end in (self._lock.release, self._writer.close, self._reader.close):
                    after.callback(end)
                with self.batch(durable=True):
                    self._set_fact("opened", f"{self._path.stat().st_ino} closed")

    def maintain(self) -> None:
        if self._closed:
            raise StoreError(f"store {self._path} is closed")
        # On a connection of its own, so that neither readers nor writers wait while pages are copied.
        with self._translated:
            connection = self._connect()
            try:
                connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
            finally:
                connection.close()

    # Transactions

    @contextmanager
    def batch(self, *, durable: bool = False) -> Generator[None, None, None]:
        with self._write_lock, self._translated:
            if self._depth:
                yield from self._inner(durable=durable)
                return
            self._begin(durable=durable)
            try:
                yield
                if self._spoilt:
                    raise LocalProtocolError("a write of this batch failed, so none of it is kept")
                began = time.perf_counter()
                self._writer.execute("COMMIT")
                self.committed(time.perf_counter() - began)
            except BaseException:
                # The counters are ahead of the rows, which were not written.
                self._last.clear()
                if self._writer.in_transaction:
                    self._writer.execute("ROLLBACK")
                raise
            finally:
                self._depth = 0
                self._writing_thread = None

    def _begin(self, *, durable: bool) -> None:
        if durable is not self._synced:
            self._writer.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            self._synced = durable
        self._writer.execute("BEGIN IMMEDIATE")
        self._depth, self._durable, self._spoilt = 1, durable, False
        self._writing_thread = threading.get_ident()

    def _inner(self, *, durable: bool) -> Generator[None, None, None]:
        if durable and not self._durable:
            raise LocalProtocolError("a durable write inside of a batch that is not durable")
        self._depth += 1
        try:
            yield
        except BaseException:
            self._spoilt = True
            raise
        finally:
            self._depth -= 1

    def _run(self, statement: str, /, **values: Any) -> sqlite3.Cursor:
        """Run a statement on the writing connection."""
        return self._writer.execute(statement, values)

    @contextmanager
    def _reading(self) -> Generator[sqlite3.Connection, None, None]:
        """The connection to read from. A thread with an open batch reads from its own connection, with its changes."""
        with self._translated:
            if self._writing_thread == threading.get_ident():
                yield self._writer
            else:
                with self._read_lock:
                    yield self._reader

    def _rows(self, statement: str, /, **values: Any) -> list[Row]:
        with self._reading() as connection:
            return connection.execute(statement, values).fetchall()

    def _matching(
        self, query: str, given: Mapping[str, Any], /, *conditions: str, **values: Any
    ) -> list[Row]:
        """The rows of a query that also meet the optional conditions (`narrowed`)."""
        return self._rows(narrowed(query, given, *conditions), **given, **values)

    def _filed(self, statement: str, /, **values: Any) -> list[Filed]:
        return [Filed(*row) for row in self._rows(statement, **values)]

    def _next(self, counter: str, scope: bytes, statement: str, *, first: int, **values: Any) -> int:
        """The next number of a counter without gaps: `first`, or one more than the highest number in the table."""
        last = self._last.get((counter, scope))
        if last is None:
            (found,) = self._run(statement, **values).fetchone()
            last = first - 1 if found is None else int(found)
        self._last[counter, scope] = last + 1
        return last + 1

    def _write(self, table: str, **columns: Any) -> None:
        self._writer.execute(statements.saving(table, *columns), tuple(columns.values()))

    def _save(self, table: str, row: Any, **more: Any) -> None:
        with self.batch():
            self._write(table, **_columns(row) | more)

    # Records

    def put(
        self, records: Iterable[SignedRecord], *, durable: bool = False, own: bool = False
    ) -> tuple[bytes, ...]:
        with self.batch(durable=durable):
            return tuple([record.id for record in records if self._put(record, own=own)[1]])

    def _put(self, record: SignedRecord, *, own: bool) -> tuple[int, bool]:
        """The row of the record, and whether it is new."""
        held = self._run(statements.RECORD_ROW, id=record.id).fetchone()
        if held is None:
            return self._insert(record, own=own), True
        row, own_index, erased, bodiless = held
        if own and own_index is None:
            index = self._next_own_index(record)
            self._run(statements.SET_OWN_INDEX, own_index=index, row=row)
        if bodiless and not erased and record.body_bytes is not None:
            self._run(statements.SET_BODY, body=record.body_bytes, erased=0, row=row)
            self._file_by_asset(record, row)
        return row, False

    def _insert(self, record: SignedRecord, *, own: bool) -> int:
        row = self._next("row", b"", statements.LAST_ROW, first=1)
        arrival = None
        if log_of(record) == "governance":
            coalition = coalition_of(record)
            # The first position is 1, so that a query after position 0 finds every record.
            arrival = self._next("feed", coalition, statements.LAST_ARRIVAL, first=1, coalition=coalition)
        own_index = self._next_own_index(record) if own else None
        self._run(statements.INSERT_RECORD, **record_values(record, row, arrival, own_index))
        for subject in record.header.subject:
            self._run(statements.INSERT_SUBJECT, subject=subject, row=row)
        self._file_by_asset(record, row)
        return row

    def _file_by_asset(self, record: SignedRecord, row: int) -> None:
        if record.header.kind in FILED_KINDS:
            for derived in rows_of(filed_of(record, row)):
                self._write(derived.table, **asdict(derived))

    def _next_own_index(self, record: SignedRecord) -> int:
        coalition, log = coalition_of(record), log_of(record)
        return self._next(log, coalition, statements.LAST_OWN_INDEX, first=0, coalition=coalition, log=log)

    def get(self, ids: Iterable[bytes]) -> list[SignedRecord]:
        found = (self._rows(statements.RECORD, id=record_id) for record_id in ids)
        return [record_of(row) for rows in found for row in rows]

    def holds(self, ids: Iterable[bytes]) -> frozenset[bytes]:
        return frozenset(i for i in ids if self._rows(statements.RECORD_ROW, id=i))

    def ids(self, first: bytes, last: bytes, limit: int) -> list[tuple[bytes, str]]:
        rows = self._rows(statements.IDS, first=first, last=last, limit=limit)
        return [(bytes(row[0]), str(row[1])) for row in rows]

    def about(
        self,
        subject: bytes,
        kind: str | None = None,
        *,
        member: str | None = None,
        execution: bool = False,
        after: bytes = b"",
        limit: int = QUERY_ROWS_MAX,
    ) -> list[SignedRecord]:
        given, conditions = {"kind": kind, "member": member}, ["arrival IS NULL"] if execution else []
        values = {"subject": subject, "after": after, "limit": limit}
        return [record_of(row) for row in self._matching(statements.ABOUT, given, *conditions, **values)]

    def filed(self, subject: bytes, after: int = 0, limit: int = QUERY_ROWS_MAX) -> list[Filed]:
        return self._filed(statements.FILED, subject=subject, after=after, limit=limit)

    def file_under(self, subject: bytes, record: bytes) -> None:
        with self.batch():
            self._run(statements.FILE_UNDER, subject=subject, id=record)

    def of_kind(
        self,
        kind: str,
        *,
        coalition: bytes | None = None,
        member: str | None = None,
        name: str | None = None,
        since: int = 0,
        before: tuple[int, bytes] | None = None,
        limit: int = QUERY_ROWS_MAX,
    ) -> list[SignedRecord]:
        given, conditions = {"coalition": coalition, "member": member, "name": name}, list[str]()
        if since:
            conditions.append("at >= :since")
        if before is not None:
            conditions.append("(at, id) < (:at, :id)")
        if name is not None and kind in KINDS and KINDS[kind].log == "governance":
            # Every governance record meets this condition. It is added so that the database uses the index by name.
            conditions.append("arrival IS NOT NULL")
        at, last = before or (None, None)
        values = {"kind": kind, "since": since, "at": at, "id": last, "limit": limit}
        return [record_of(row) for row in self._matching(statements.OF_KIND, given, *conditions, **values)]

    def count(self, kind: str, *, since: int, before: tuple[int, bytes], limit: int) -> int:
        at, last = before
        ((count,),) = self._rows(statements.COUNT, kind=kind, since=since, at=at, id=last, limit=limit)
        return int(count)

    def erase_body(self, record: bytes) -> bool:
        with self.batch(durable=True):
            held = self._run(statements.RECORD, id=record).fetchone()
            if held is None:
                return False
            require_erasable(record_of(held))
            row, _, _, bodiless = self._run(statements.RECORD_ROW, id=record).fetchone()
            for derived in rows_of(filed_of(record_of(held), row)):
                self.forget(type(derived), *astuple(derived))
            self._run(statements.SET_BODY, body=None, erased=1, row=row)
            outermost = self._depth == 1
        if outermost:
            # The WAL contains the page with the body until it is written back into the file.
            with self._write_lock, self._read_lock, self._translated:
                busy, *_ = self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            if busy:
                raise StoreError(f"store {self._path}: another program reads it, so the body is not gone yet")
        return not bodiless

    def feed(self, coalition: bytes, after: int, *, records_max: int, bytes_max: int) -> FeedPage:
        values = {"coalition": coalition, "after": after, "limit": records_max}
        ((end,),) = self._rows(statements.LAST_ARRIVAL, coalition=coalition)
        with self._reading() as connection:
            # Rows are read one by one: if records are long, most of the rows do not fit into the page.
            rows = connection.execute(statements.FEED, values)
            page = cut_page(((row[0], record_of(row[1:])) for row in rows), after, end or 0, bytes_max)
            rows.close()
        return page

    def headers(self, coalition: bytes, count: int) -> list[tuple[bytes, bytes, bytes]]:
        rows = self._rows(statements.FEED, coalition=coalition, after=0, limit=count)
        return [(row[1], row[2], row[3]) for row in rows]

    def own_log(self, coalition: bytes, log: Log, first: int = 0, limit: int = QUERY_ROWS_MAX) -> list[bytes]:
        rows = self._rows(statements.OWN_LOG, coalition=coalition, log=log, first=first, limit=limit)
        return [row[0] for row in rows]

    def own_log_size(self, coalition: bytes, log: Log) -> int:
        ((last,),) = self._rows(statements.LAST_OWN_INDEX, coalition=coalition, log=log)
        return 0 if last is None else last + 1

    # Records by asset

    def asking(
        self,
        coalition: bytes,
        *,
        asset: str | None = None,
        partition: str | None = None,
        run: str | None = None,
        member: str | None = None,
        since: int = 0,
        before: tuple[int, bytes] | None = None,
        limit: int = QUERY_ROWS_MAX,
    ) -> list[bytes]:
        given, conditions = {"asset": asset, "run": run, "member": member}, list[str]()
        if partition is not None:
            conditions.append(":partition BETWEEN first_partition AND last_partition")
        if before is not None:
            conditions.append("at <= :at AND (at, id) < (:at, :id)")
        at, last = before or (None, None)
        values = {"coalition": coalition, "partition": partition, "since": since, "at": at, "id": last}
        return [
            row[0] for row in self._matching(statements.ASKING, given, *conditions, **values, limit=limit)
        ]

    def runs_asking(self, coalition: bytes, beginning: str) -> list[str]:
        limits = {"first": beginning, "last": beginning + chr(sys.maxunicode), "limit": QUERY_ROWS_MAX}
        return [row[0] for row in self._rows(statements.RUNS_ASKING, coalition=coalition, **limits)]

    def versions(self, coalition: bytes, asset: str, after: int, limit: int) -> list[Filed]:
        return self._filed(statements.VERSIONS, coalition=coalition, asset=asset, after=after, limit=limit)

    def versions_with_subjects(self, coalition: bytes, after: int, limit: int) -> list[Filed]:
        return self._filed(statements.VERSIONS_WITH_SUBJECTS, coalition=coalition, after=after, limit=limit)

    def made_from(self, version: bytes, after: int, limit: int) -> list[Filed]:
        return self._filed(statements.MADE_FROM, version=version, after=after, limit=limit)

    def add_input(self, version: bytes, made: bytes) -> None:
        with self.batch():
            self._run(statements.ADD_INPUT, version=version, id=made)

    def readers(self, versions: Iterable[bytes]) -> set[int]:
        return {row[0] for version in versions for row in self._rows(statements.READERS, version=version)}

    def at_places(self, places: Iterable[int]) -> list[Filed]:
        with self._reading() as connection:
            found = (connection.execute(statements.AT_PLACE, {"row": place}).fetchone() for place in places)
            return [Filed(*row) for row in found if row is not None]

    # The feeds of peers

    def cursor(self, peer: str, coalition: bytes) -> Cursor | None:
        rows = self._rows(statements.CURSOR, peer=peer, coalition=coalition)
        return Cursor(*rows[0]) if rows else None

    def set_cursor(self, peer: str, coalition: bytes, cursor: Cursor) -> None:
        self._save("cursors", cursor, peer=peer, coalition=coalition)

    # What is said once

    def vote_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        require_kind(record, "vote")
        return self._once([round_slot("vote", coalition_of(record), intent, t)], record, durable=False)

    def ask_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        require_kind(record, "ask")
        return self._once([round_slot("ask", coalition_of(record), intent, t)], record, durable=False)

    def start_once(
        self,
        permit: bytes,
        asset: str,
        partition: str,
        attempt: int,
        record: SignedRecord,
        also: Sequence[str] = (),
    ) -> SignedRecord:
        require_kind(record, "start")
        made, coalition = (partition, *also), coalition_of(record)
        return self._once(
            [start_slot(coalition, permit, asset, each, attempt) for each in made], record, durable=True
        )

    def _once(self, slots: Sequence[bytes], record: SignedRecord, *, durable: bool) -> SignedRecord:
        with self.batch(durable=durable):
            for slot in slots:
                held = self._run(statements.ONCE, slot=slot).fetchone()
                if held is not None:
                    return record_of(held)
            row, _ = self._put(record, own=True)
            for slot in slots:
                self._run(statements.INSERT_ONCE, slot=slot, row=row)
        return record

    # What this node knows for itself

    def save(self, row: TableRow) -> None:
        with self.batch():
            self._write(row.table, **asdict(row))

    def find(self, form: type[RowT], *key: object) -> RowT | None:
        with self._reading() as connection:
            rows = connection.execute(statements.with_key("SELECT *", form, len(key)), key).fetchall()
        return form(*rows[0]) if rows else None

    def forget(self, form: type[TableRow], *key: object) -> None:
        with self.batch():
            self._writer.execute(statements.with_key("DELETE", form, len(key)), key)

    def save_intent(self, row: IntentRow) -> None:
        self._save("intents", row)

    def intent(self, intent: bytes) -> IntentRow | None:
        rows = self._rows(statements.INTENT, intent=intent)
        return IntentRow(*rows[0]) if rows else None

    def intents(
        self,
        *,
        status: Collection[str] | None = None,
        dedup: bytes | None = None,
        run: str | None = None,
        step: str | None = None,
        limit: int = QUERY_ROWS_MAX,
    ) -> list[IntentRow]:
        given = {"dedup": dedup, "run": run, "step": step}
        wanted = wanted_statuses(status)
        if wanted == ():
            return []
        statuses = {f"status_{index}": word for index, word in enumerate(wanted or ())}
        conditions = [f"status IN ({', '.join(f':{name}' for name in statuses)})"] if statuses else []
        rows = self._matching(statements.INTENTS, given, *conditions, **statuses, limit=limit)
        return [IntentRow(*row) for row in rows]

    def standings(self) -> dict[str, int]:
        return dict(self._rows(statements.STANDINGS))

    def decisions_by_day(self, begin: int, end: int) -> dict[tuple[int, str], int]:
        rows = self._rows(statements.DECISIONS_BY_DAY, begin=begin, end=end, day_s=DAY_S)
        return {(day, kind): count for day, kind, count in rows}

    def save_run(self, row: RunRow) -> None:
        self._save("runs", row)

    def run(self, run: str) -> RunRow | None:
        return next((row for row in self.of_run(run) if not row.intent), None)

    def of_run(self, run: str) -> list[RunRow]:
        return [RunRow(*row) for row in self._rows(statements.OF_RUN, run=run, limit=QUERY_ROWS_MAX)]

    def runs(self, *, same: bytes | None = None, limit: int = QUERY_ROWS_MAX) -> list[RunRow]:
        return [RunRow(*row) for row in self._matching(statements.RUNS, {"same": same}, limit=limit)]

    def forget_run(self, run: str) -> None:
        with self.batch():
            self._run(statements.FORGET_RUN, run=run)

    def raise_head(self, head: Head) -> Head:
        with self.batch():
            self._run(statements.RAISE_HEAD, **_columns(head))
            return self.heads(head.asset, head.partition, coalition=head.coalition)[0]

    def heads(
        self, asset: str, partition: str | None = None, *, coalition: bytes | None = None, limit: int = -1
    ) -> list[Head]:
        given = {"partition": partition, "coalition": coalition}
        rows = self._matching(statements.HEADS, given, asset=asset, limit=limit)
        return [Head(*row) for row in rows]

    def heads_below(self, domain: str, coalition: bytes, *, limit: int, after: str = "") -> list[Head]:
        # "0" follows "/" in ASCII, so all names that begin with the domain and a slash lie between the two limits.
        first, last = max(f"{domain}/", after), f"{domain}0"
        rows = self._rows(statements.HEADS_BELOW, first=first, last=last, coalition=coalition, limit=limit)
        return [Head(*row) for row in rows]

    def save_withheld(self, rows: Iterable[Withheld]) -> None:
        with self.batch():
            for row in rows:
                self._save("withheld", row, values=withheld_bytes(row))

    def withheld(self, asset: str | None = None, *, skip: int, limit: int) -> list[tuple[int, Withheld]]:
        rows = self._matching(statements.WITHHELD, {"asset": asset}, skip=skip, limit=limit)
        return [(row[0], withheld_of(row[1:])) for row in rows]

    def forget_withheld(self, before: int) -> None:
        with self.batch():
            self._run(statements.FORGET_WITHHELD, before=before, none=pack([]))

    def save_observation(self, row: Observation) -> None:
        self._save("observations", row)

    def observations(self, asset: str | None = None) -> list[Observation]:
        rows = self._matching(statements.OBSERVATIONS, {"asset": asset}, limit=OBSERVATIONS_MAX)
        return [Observation(*row) for row in rows]

    def forget_observations(self, before: int) -> None:
        with self.batch():
            self._run(statements.FORGET_OBSERVATIONS, before=before, most=OBSERVATIONS_MAX)


def _columns(row: Any) -> dict[str, Any]:
    return {name: getattr(row, name) for name in row.__slots__}
