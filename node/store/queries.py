"""Defines `Store`, through which a node reads and writes its records and local state, such as intents and runs.

All methods are synchronous. Every write survives a process crash. With the `durable` option, a write also survives a
power loss at the cost of an fsync, so durable calls should be made from a worker thread.

Query results are ordered independently of when the records arrived, with two exceptions: `RecordRow.row_number`, and
the feed of records that peers read from this node.

Tests and simulations use an in-memory store with the same methods, and one test suite covers both implementations.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import asdict

from comity.node.store import sql_statements
from comity.node.store.asset_index import INDEXED_KINDS, derive_index_rows
from comity.node.store.database import Database
from comity.node.store.rows import (
    DAY_S,
    OBSERVATIONS_MAX,
    PRUNED_KEY,
    QUERY_ROWS_MAX,
    FeedCursor,
    FeedPage,
    Head,
    IntentRow,
    ObservationRow,
    RecordRow,
    Row,
    RunRow,
    WithheldRow,
    build_feed_page,
    build_record_columns,
    build_record_row,
    compute_round_key,
    compute_start_key,
    decode_record_row,
    decode_withheld_row,
    encode_withheld_values,
    get_coalition_id,
    get_column_values,
    get_record_log,
    is_logged,
    normalize_status_filter,
    require_kind,
)
from comity.node.store.sql_statements import add_conditions
from comity.node.store.state_rows import InspectionRow, TableRow
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import KINDS, Log

_HEADS_PAGE: Final = 64
"""The number of heads to read at a time when listing asset names. The remaining partitions of the last asset on a page
are skipped.
"""
_PARTITIONS_PER_QUERY: Final = 200
"""The maximum number of partitions in one query, because SQLite looks up named parameters with a linear search."""


class Store(Database):
    """The database in which a node stores its records and local state for one coalition, or its node-wide state.

    Raises:
        StoreError: from any method, if the disk failed or the file is not this node's store. The node then stops.
    """

    node_keys: frozenset[bytes] = frozenset()
    """The IDs of this node's keys. Records signed with these keys are appended to the log, even if they come back from
    a peer.
    """

    def _fetch_matching_rows(
        self, query: str, equal: Mapping[str, Any], /, *conditions: str, **values: Any
    ) -> list[Row]:
        """Run a query with optional extra conditions (see `add_conditions`), and return the matching rows."""
        return self._fetch_rows(add_conditions(query, equal, *conditions), **equal, **values)

    def _fetch_record_rows(self, statement: str, /, **values: Any) -> list[RecordRow]:
        return [RecordRow(*row) for row in self._fetch_rows(statement, **values)]

    def _save_row(self, table: str, row: Any, **more: Any) -> None:
        with self.open_batch():
            self._upsert_row(table, **get_column_values(row) | more)

    # Records

    def put(
        self, records: Iterable[SignedRecord], *, durable: bool = False, own: bool = False
    ) -> tuple[bytes, ...]:
        """Store records, and return the IDs of those that were new.

        A record that is already stored is left unchanged, except that a missing body is filled in from the new copy.

        Set `own` if this node wrote the records. The store then numbers them, starting at 0 and without gaps. Each
        coalition has two such sequences: `governance` for records that every member needs, and `execution` for records
        about running steps.

        A record is also appended to the node's append-only log if `own` is set or if `is_logged` returns true for the
        record.
        """
        with self.open_batch(durable=durable):
            return tuple([record.id for record in records if self._put_record(record, own=own)[1]])

    def _put_record(self, record: SignedRecord, *, own: bool) -> tuple[int, bool]:
        """Store one record, and return its row number and whether it was new."""
        existing = self._execute(sql_statements.RECORD_ROW, id=record.id).fetchone()
        if existing is None:
            return self._insert(record, own=own), True
        row, own_index, is_body_missing = existing
        if own and own_index is None:
            index = self._allocate_own_index(record)
            self._execute(sql_statements.SET_OWN_INDEX, own_index=index, row=row)
            if not is_logged(record, self.node_keys):
                self._append_leaf(record)
        if is_body_missing and record.body_bytes is not None:
            self._execute(sql_statements.SET_BODY, body=record.body_bytes, row=row)
            self._index_by_asset(record, row)
        return row, False

    def _insert(self, record: SignedRecord, *, own: bool) -> int:
        row = self._increment_counter("row", b"", sql_statements.LAST_ROW, first=1)
        arrival = None
        if get_record_log(record) == "governance":
            coalition = get_coalition_id(record)
            # Positions start at 1, so that a query for everything after position 0 finds every record.
            arrival = self._increment_counter(
                "feed", coalition, sql_statements.LAST_ARRIVAL, first=1, coalition=coalition
            )
            self._needs_sync |= not self._durable
        own_index = self._allocate_own_index(record) if own else None
        self._execute(sql_statements.INSERT_RECORD, **build_record_columns(record, row, arrival, own_index))
        if own or is_logged(record, self.node_keys):
            self._append_leaf(record)
        for subject in record.header.subject:
            self._execute(sql_statements.INSERT_SUBJECT, subject=subject, row=row)
        self._index_by_asset(record, row)
        return row

    def _append_leaf(self, record: SignedRecord) -> None:
        position = self._increment_counter("leaf", b"", sql_statements.LAST_LEAF, first=0)
        self._execute(sql_statements.INSERT_LEAF, position=position, id=record.id)
        self._needs_sync |= not self._durable

    def _index_by_asset(self, record: SignedRecord, row: int) -> None:
        if record.header.kind in INDEXED_KINDS:
            for derived in derive_index_rows(build_record_row(record, row)):
                self._upsert_row(derived.table, **asdict(derived))

    def _allocate_own_index(self, record: SignedRecord) -> int:
        coalition = get_coalition_id(record)
        log = get_record_log(record)
        return self._increment_counter(
            log, coalition, sql_statements.LAST_OWN_INDEX, first=0, coalition=coalition, log=log
        )

    def get(self, ids: Iterable[bytes]) -> list[SignedRecord]:
        """Return the stored records with the given IDs, in the same order. Unknown IDs are skipped."""
        results = (self._fetch_rows(sql_statements.RECORD, id=record_id) for record_id in ids)
        return [decode_record_row(row) for rows in results for row in rows]

    def find_existing_ids(self, ids: Iterable[bytes]) -> frozenset[bytes]:
        """Return the subset of `ids` whose records are in the store, with or without a body."""
        return frozenset(i for i in ids if self._fetch_rows(sql_statements.RECORD_ROW, id=i))

    def list_ids_in_range(self, first: bytes, last: bytes, limit: int) -> list[tuple[bytes, str]]:
        """List the ID and kind of each record whose ID is between `first` and `last` inclusive, in ascending order."""
        rows = self._fetch_rows(sql_statements.IDS, first=first, last=last, limit=limit)
        return [(bytes(row[0]), str(row[1])) for row in rows]

    def find_by_subject(
        self,
        subject: bytes,
        kind: str | None = None,
        *,
        member: str | None = None,
        execution: bool = False,
        after: bytes = b"",
        limit: int = QUERY_ROWS_MAX,
    ) -> list[SignedRecord]:
        """Return the records that are about `subject`, an ID that they list in their header's `subject` field.

        The results are ordered by record ID, and start after the ID `after`.

        Args:
            member: return only this member's records, so that many records from other members can't crowd them out of
                the result.
            execution: return only records about the execution of steps. This excludes revocations and other objections,
                which any member can publish in large numbers.
        """
        equal = {"kind": kind, "member": member}
        conditions = ["arrival IS NULL"] if execution else []
        values = {"subject": subject, "after": after, "limit": limit}
        return [
            decode_record_row(row)
            for row in self._fetch_matching_rows(
                sql_statements.RECORDS_BY_SUBJECT, equal, *conditions, **values
            )
        ]

    def list_rows_by_subject(
        self, subject: bytes, after: int = 0, limit: int = QUERY_ROWS_MAX
    ) -> list[RecordRow]:
        """List the records that are about the ID `subject`, in the order in which they were stored.

        The list starts after the row number `after`, so pass 0 to start at the beginning. `find_by_subject` returns the
        same records in ID order. Insertion order makes it cheap to fetch a few records out of very many.
        """
        return self._fetch_record_rows(
            sql_statements.ROWS_BY_SUBJECT, subject=subject, after=after, limit=limit
        )

    def index_under_subject(self, subject: bytes, record: bytes) -> None:
        """Permanently index a stored record under a subject that isn't in its header, for `find_by_subject`."""
        with self.open_batch():
            self._execute(sql_statements.INDEX_UNDER_SUBJECT, subject=subject, id=record)

    def find_by_kind(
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
        """Return the records of one kind from the time `since` onward, sorted by timestamp and ID, both descending.

        To get the next page, pass the `(at, id)` of the last record on the previous page as `before`. Filtering by
        `name` uses an index for governance records, but scans all records of the kind otherwise.
        """
        equal = {"coalition": coalition, "member": member, "name": name}
        conditions = list[str]()
        if since:
            conditions.append("at >= :since")
        if before is not None:
            conditions.append("(at, id) < (:at, :id)")
        if name is not None and kind in KINDS and KINDS[kind].log == "governance":
            # Every governance record meets this condition. It is added only so that SQLite uses the index on `name`.
            conditions.append("arrival IS NOT NULL")
        at, last = before or (None, None)
        values = {"kind": kind, "since": since, "at": at, "id": last, "limit": limit}
        return [
            decode_record_row(row)
            for row in self._fetch_matching_rows(sql_statements.RECORDS_BY_KIND, equal, *conditions, **values)
        ]

    def count(self, kind: str, *, since: int, before: tuple[int, bytes], limit: int) -> int:
        """Count the records of one kind in a time range.

        The range starts at the time `since`. It ends just before `before`, which is a `(timestamp, record ID)` pair.
        Counting stops at `limit`, because counting 10,000 records takes several milliseconds.
        """
        at, last = before
        ((count,),) = self._fetch_rows(
            sql_statements.COUNT, kind=kind, since=since, at=at, id=last, limit=limit
        )
        return int(count)

    def get_row_number(self, record: bytes) -> int:
        """Return a record's row number, which reflects insertion order, or 0 if the record is not stored."""
        return next((row[0] for row in self._fetch_rows(sql_statements.RECORD_ROW, id=record)), 0)

    def get_last_row_number(self) -> int:
        return self._fetch_rows(sql_statements.LAST_ROW)[0][0] or 0

    def list_row_numbers(self, kind: str, since: int, after: int) -> list[int]:
        """List the row numbers of the records of one kind, in ascending order.

        A record is included only if its row number is above `after` and its timestamp is `since` or later.
        """
        return sorted(
            row[0]
            for row in self._fetch_rows(sql_statements.ROW_NUMBERS, kind=kind, since=since, after=after)
        )

    def _truncate_wal(self) -> None:
        """Truncate the write-ahead log, which still contains pages with erased data.

        The log is not truncated if another program is still reading it.
        """
        with self._write_lock, self._read_lock, self._error_translator:
            self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()

    def read_feed_page(self, coalition: bytes, after: int, *, records_max: int, bytes_max: int) -> FeedPage:
        """Read one page of the records that every member of a coalition needs, such as credentials.

        The records are in order of arrival, starting after the position `after`. The page has at most `records_max`
        records and `bytes_max` encoded bytes, but it always includes at least one record if any is available.
        """
        values = {"coalition": coalition, "after": after, "limit": records_max}
        ((end,),) = self._fetch_rows(sql_statements.LAST_ARRIVAL, coalition=coalition)
        with self._acquire_read_connection() as connection:
            # Read the rows one at a time, because most of them won't fit on the page if the records are large.
            rows = connection.execute(sql_statements.FEED, values)
            page = build_feed_page(
                ((row[0], decode_record_row(row[1:])) for row in rows), after, end or 0, bytes_max
            )
            rows.close()
        return page

    def read_feed_headers(self, coalition: bytes, count: int) -> list[tuple[bytes, bytes, bytes]]:
        """Return the ID, header, and signatures of a coalition's first `count` governance records.

        Governance records are those that every member needs, such as credentials. They are returned in order of
        arrival, and are not verified. The signatures are in the format of `encode_signatures`.
        """
        rows = self._fetch_rows(sql_statements.FEED, coalition=coalition, after=0, limit=count)
        return [(row[1], row[2], row[3]) for row in rows]

    def list_own_record_ids(
        self, coalition: bytes, log: Log, first: int = 0, limit: int = QUERY_ROWS_MAX
    ) -> list[bytes]:
        """List the IDs of the records that this node wrote, starting at the sequence number `first`.

        The node numbers its `governance` records and its `execution` records separately, and `log` selects one of the
        two.
        """
        rows = self._fetch_rows(
            sql_statements.OWN_LOG, coalition=coalition, log=log, first=first, limit=limit
        )
        return [row[0] for row in rows]

    def get_own_log_size(self, coalition: bytes, log: Log) -> int:
        ((last,),) = self._fetch_rows(sql_statements.LAST_OWN_INDEX, coalition=coalition, log=log)
        return 0 if last is None else last + 1

    def read_leaves(self, first: int, end: int) -> list[bytes]:
        """Return the record IDs in the node's Merkle logs from position `first` up to, but not including, `end`."""
        return [row[0] for row in self._fetch_rows(sql_statements.LEAVES, first=first, end=end)]

    def count_leaves(self) -> int:
        ((last,),) = self._fetch_rows(sql_statements.LAST_LEAF)
        return 0 if last is None else last + 1

    def read_prune_cutoff(self) -> int:
        """Return the time before which records were pruned, or 0 if none were. The stored value is not signed."""
        return next(
            (int(row[0]) for row in self._fetch_rows(sql_statements.METADATA_VALUE, name=PRUNED_KEY)), 0
        )

    # Records by asset (see `node/store/asset_index.py`). These queries don't slow down as other assets gain records.

    def find_intent_ids(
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
        by_arrival: bool = False,
    ) -> list[bytes]:
        """Return the IDs of all members' intents for an asset or a run, newest first.

        Args:
            partition: a partition key to filter on. An intent that writes several partitions matches if the key lies
                between the intent's first and last partition key.
            limit: the maximum number of IDs, or -1 for no limit.
            by_arrival: whether to break timestamp ties by arrival, latest first, instead of by descending ID. If this
                is set, the `before` argument can't be used for paging.
        """
        equal = {"asset": asset, "run": run, "member": member}
        conditions = list[str]()
        if partition is not None:
            conditions.append(":partition BETWEEN first_partition AND last_partition")
        if before is not None:
            conditions.append("at <= :at AND (at, id) < (:at, :id)")
        at, last = before or (None, None)
        values = {"coalition": coalition, "partition": partition, "since": since, "at": at, "id": last}
        statement = sql_statements.INTENT_IDS_BY_ARRIVAL if by_arrival else sql_statements.INTENT_IDS
        return [
            row[0] for row in self._fetch_matching_rows(statement, equal, *conditions, **values, limit=limit)
        ]

    def find_runs_by_prefix(self, coalition: bytes, prefix: str) -> list[str]:
        """Return the run IDs in stored intents that start with `prefix`, sorted and limited to `QUERY_ROWS_MAX`."""
        limits = {"first": prefix, "last": prefix + chr(sys.maxunicode), "limit": QUERY_ROWS_MAX}
        return [
            row[0] for row in self._fetch_rows(sql_statements.RUNS_BY_PREFIX, coalition=coalition, **limits)
        ]

    def list_versions(self, coalition: bytes, asset: str, after: int, limit: int) -> list[RecordRow]:
        """List an asset's committed versions in all environments, in insertion order after the row number `after`."""
        return self._fetch_record_rows(
            sql_statements.VERSIONS, coalition=coalition, asset=asset, after=after, limit=limit
        )

    def find_version_before(self, coalition: bytes, asset: str, before: int, at: int) -> RecordRow | None:
        """Return the last of `list_versions` that precedes the row number `before`, and isn't later than `at`."""
        rows = self._fetch_record_rows(
            sql_statements.VERSION_BEFORE, coalition=coalition, asset=asset, before=before, at=at
        )
        return rows[0] if rows else None

    def list_versions_with_subjects(self, coalition: bytes, after: int, limit: int) -> list[RecordRow]:
        """List the committed versions that have an index of the people that their rows are about.

        The list is in insertion order, and starts after the row number `after`.
        """
        return self._fetch_record_rows(
            sql_statements.VERSIONS_WITH_SUBJECTS, coalition=coalition, after=after, limit=limit
        )

    def list_derived_versions(self, version: bytes, after: int, limit: int) -> list[RecordRow]:
        """List the committed versions that have `version` as an input, in insertion order after row `after`."""
        return self._fetch_record_rows(
            sql_statements.DERIVED_VERSIONS, version=version, after=after, limit=limit
        )

    def add_input(self, version: bytes, actuation: bytes) -> None:
        """Add `version` to the indexed inputs of a stored materialization record.

        Use this for an input that the record itself doesn't list, so that `list_derived_versions(version)` still finds
        the record.
        """
        with self.open_batch():
            self._execute(sql_statements.ADD_INPUT, version=version, id=actuation)

    def find_reader_row_numbers(self, versions: Iterable[bytes]) -> set[int]:
        """Return the row numbers of the intents and materialization records that read any of the given versions."""
        row_numbers: set[int] = set()
        for version in versions:
            rows = self._fetch_rows(sql_statements.READERS, version=version)
            row_numbers.update(row[0] for row in rows)
        return row_numbers

    def get_by_row_numbers(self, row_numbers: Iterable[int]) -> list[RecordRow]:
        """Return the records with the given row numbers, in the same order. Missing rows are skipped."""
        with self._acquire_read_connection() as connection:
            rows = (
                connection.execute(sql_statements.RECORD_BY_ROW_NUMBER, {"row": row_number}).fetchone()
                for row_number in row_numbers
            )
            return [RecordRow(*row) for row in rows if row is not None]

    # Read positions in peers' feeds

    def get_cursor(self, peer: str, coalition: bytes) -> FeedCursor | None:
        """Return how far this node has read a peer's record feed for a coalition, or `None` if it has never read it."""
        rows = self._fetch_rows(sql_statements.CURSOR, peer=peer, coalition=coalition)
        return FeedCursor(*rows[0]) if rows else None

    def set_cursor(self, peer: str, coalition: bytes, cursor: FeedCursor) -> None:
        self._save_row("cursors", cursor, peer=peer, coalition=coalition)

    # Records that the node signs only once

    def put_vote_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Store this node's vote in a voting round unless a vote is already stored, and return the stored vote.

        A round is identified by the coalition, the intent, and the vote request's time `t`. Only the returned vote may
        be sent, so that the node never casts two different votes in one round.

        Raises:
            LocalProtocolError: if the record is not a vote.
        """
        require_kind(record, "vote")
        return self._put_once(
            [compute_round_key("vote", get_coalition_id(record), intent, t)], record, durable=False
        )

    def put_vote_request_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Store this node's vote request for an intent at time `t`, or return the request already stored.

        Raises:
            LocalProtocolError: if the record is not a vote request.
        """
        require_kind(record, "ask")
        return self._put_once(
            [compute_round_key("ask", get_coalition_id(record), intent, t)], record, durable=False
        )

    def put_start_once(
        self,
        permit: bytes,
        asset: str,
        partition: str,
        attempt: int,
        record: SignedRecord,
        other_partitions: Sequence[str] = (),
    ) -> SignedRecord:
        """Durably store a start record, which says that an attempt at a permitted step has begun.

        If that attempt already has a start record, return the existing record instead. The caller may begin work only
        if the returned record is the one that it passed in.

        Args:
            other_partitions: additional partitions that the start record covers. The record is stored for all
                partitions or for none.

        Raises:
            LocalProtocolError: if the record is not a start record.
        """
        require_kind(record, "start")
        partitions = (partition, *other_partitions)
        coalition = get_coalition_id(record)
        return self._put_once(
            [compute_start_key(coalition, permit, asset, key, attempt) for key in partitions],
            record,
            durable=True,
        )

    def _put_once(self, slots: Sequence[bytes], record: SignedRecord, *, durable: bool) -> SignedRecord:
        with self.open_batch(durable=durable):
            for slot in slots:
                existing = self._execute(sql_statements.ONCE, slot=slot).fetchone()
                if existing is not None:
                    return decode_record_row(existing)
            row, _ = self._put_record(record, own=True)
            for slot in slots:
                self._execute(sql_statements.INSERT_ONCE, slot=slot, row=row)
        return record

    # This node's local data

    def save(self, row: TableRow) -> None:
        """Save a row in one of the node's local state tables, replacing any row with the same key.

        The row classes are defined in `node/store/state_rows.py`.
        """
        with self.open_batch():
            self._upsert_row(row.table, **asdict(row))

    def find[RowT: TableRow](self, row_type: type[RowT], *key: object) -> RowT | None:
        """Return the row of type `row_type` whose leading fields equal `key`, or `None` if there is none."""
        with self._acquire_read_connection() as connection:
            rows = connection.execute(
                sql_statements.build_keyed_statement("SELECT *", row_type, len(key)), key
            ).fetchall()
        return row_type.from_columns(rows[0]) if rows else None

    def find_all[RowT: TableRow](self, row_type: type[RowT], *key: object, last: int = -1) -> list[RowT]:
        """Return the rows of type `row_type` whose leading fields equal `key`, sorted by the next field.

        If `last` is given, return only that many rows from the end.
        """
        order = f" ORDER BY {row_type.__struct_fields__[len(key)]} DESC LIMIT ?"
        with self._acquire_read_connection() as connection:
            rows = connection.execute(
                sql_statements.build_keyed_statement("SELECT *", row_type, len(key)) + order, (*key, last)
            ).fetchall()
        return [row_type.from_columns(row) for row in reversed(rows)]

    def find_assets_by_dataset(self, namespace: str, name: str) -> list[str]:
        """Return the assets whose latest version, in any environment, was written to the given OpenLineage dataset."""
        return [
            asset
            for (asset,) in self._fetch_rows(sql_statements.ASSETS_BY_DATASET, namespace=namespace, name=name)
        ]

    def delete(self, row_type: type[TableRow], *key: object) -> None:
        with self.open_batch():
            self._writer.execute(sql_statements.build_keyed_statement("DELETE", row_type, len(key)), key)

    def save_intent(self, row: IntentRow) -> None:
        """Save the current state of one of this node's intents."""
        self._save_row("intents", row)

    def get_intent(self, intent: bytes) -> IntentRow | None:
        rows = self._fetch_rows(sql_statements.INTENT, intent=intent)
        return IntentRow(*rows[0]) if rows else None

    def list_intents(
        self,
        *,
        status: Collection[str] | None = None,
        dedup: bytes | None = None,
        run: str | None = None,
        step: str | None = None,
        limit: int = QUERY_ROWS_MAX,
    ) -> list[IntentRow]:
        """List this node's intents that match all of the given filters, most recently updated first.

        Raises:
            LocalProtocolError: if more than `STATUSES_MAX` statuses are given.
        """
        equal = {"dedup": dedup, "run": run, "step": step}
        status_filter = normalize_status_filter(status)
        if status_filter == ():
            return []
        statuses = {f"status_{index}": status_value for index, status_value in enumerate(status_filter or ())}
        conditions = [f"status IN ({', '.join(f':{name}' for name in statuses)})"] if statuses else []
        rows = self._fetch_matching_rows(sql_statements.INTENTS, equal, *conditions, **statuses, limit=limit)
        return [IntentRow(*row) for row in rows]

    def count_intents_by_status(self) -> dict[str, int]:
        """Count this node's intents by status.

        This scans every intent, which takes a quarter of a second per million intents.
        """
        return dict(self._fetch_rows(sql_statements.INTENT_COUNTS_BY_STATUS))

    def count_decisions_by_day(self, begin: int, end: int) -> dict[tuple[int, str], int]:
        """Count the stored permits and refusals by day and kind, from the time `begin` up to, but not including, `end`.

        Days are numbered from 1970 in UTC, according to the records' own timestamps. Days with no decisions are
        omitted.
        """
        rows = self._fetch_rows(sql_statements.DECISIONS_BY_DAY, begin=begin, end=end, day_s=DAY_S)
        return {(day, kind): count for day, kind, count in rows}

    def save_run(self, row: RunRow) -> None:
        """Save the current state of a run, or of a run's link to one of its intents."""
        self._save_row("runs", row)

    def get_run(self, run: str) -> RunRow | None:
        """Return the row that stores the state of a run, or `None` if there is none.

        The rows that link the run to its intents are not returned.
        """
        return next((row for row in self.list_run_rows(run) if not row.intent), None)

    def list_run_rows(self, run: str) -> list[RunRow]:
        """List the row that stores a run's state, followed by the rows that link the run to its intents.

        The linking rows are ordered by intent ID.
        """
        return [
            RunRow(*row) for row in self._fetch_rows(sql_statements.RUN_ROWS, run=run, limit=QUERY_ROWS_MAX)
        ]

    def list_runs(self, *, same: bytes | None = None, limit: int = QUERY_ROWS_MAX) -> list[RunRow]:
        """List one row per run, with the run's state, most recently updated first.

        The rows that link runs to their intents are not included.
        """
        return [
            RunRow(*row)
            for row in self._fetch_matching_rows(sql_statements.RUNS, {"same": same}, limit=limit)
        ]

    def delete_run(self, run: str) -> None:
        """Delete the row that stores a run's state, but retain the rows that link the run to its intents."""
        with self.open_batch():
            self._execute(sql_statements.DELETE_RUN, run=run)

    def advance_head(self, head: Head) -> Head:
        """Save `head` as a partition's latest version, unless the stored version is at least as new.

        Return whichever version is the latest afterward. Versions are compared by their version number (`generation`).
        If two different versions have the same number, the stored one is retained.
        """
        with self.open_batch():
            self._execute(sql_statements.ADVANCE_HEAD, **get_column_values(head))
            return self.list_heads(head.asset, head.partition, coalition=head.coalition)[0]

    def list_heads(
        self, asset: str, partition: str | None = None, *, coalition: bytes | None = None, limit: int = -1
    ) -> list[Head]:
        """List an asset's heads (latest versions), ordered by coalition and partition, with no default limit."""
        equal = {"partition": partition, "coalition": coalition}
        rows = self._fetch_matching_rows(sql_statements.HEADS, equal, asset=asset, limit=limit)
        return [Head(*row) for row in rows]

    def find_last_head(self, asset: str, coalition: bytes) -> Head | None:
        """Return the head (latest version) of the asset's partition whose key sorts last."""
        rows = self._fetch_rows(sql_statements.LAST_HEAD, asset=asset, coalition=coalition)
        return Head(*rows[0]) if rows else None

    def list_partition_heads(self, asset: str, partitions: Collection[str], coalition: bytes) -> list[Head]:
        """List the heads (latest versions) of the given partitions of an asset, ordered by partition."""
        names = sorted(set(partitions))
        heads = list[Head]()
        for first in range(0, len(names), _PARTITIONS_PER_QUERY):
            page = {f"p{at}": name for at, name in enumerate(names[first : first + _PARTITIONS_PER_QUERY])}
            condition = f"partition IN (:{', :'.join(page)})"
            rows = self._fetch_matching_rows(
                sql_statements.HEADS, {"coalition": coalition}, condition, asset=asset, limit=-1, **page
            )
            heads += [Head(*row) for row in rows]
        return heads

    def list_domain_heads(self, domain: str, coalition: bytes, *, limit: int, after: str = "") -> list[Head]:
        """List up to `limit` heads (latest versions) of the assets in a member's domain, in one coalition.

        The heads are ordered by asset and partition, and start after the asset `after`.
        """
        # "0" follows "/" in ASCII, so every name that starts with the domain and a slash lies between these bounds.
        first = max(f"{domain}/", after)
        last = f"{domain}0"
        rows = self._fetch_rows(
            sql_statements.DOMAIN_HEADS, first=first, last=last, coalition=coalition, limit=limit
        )
        return [Head(*row) for row in rows]

    def save_withheld(self, rows: Iterable[WithheldRow]) -> None:
        """Save entries that describe the data that obligations removed from steps' outputs.

        An entry replaces any earlier entry for the same intent, asset, partition, obligation, and column.

        Raises:
            LocalProtocolError: if an entry has more than `INTENT_PARTITIONS_MAX` values or `WITHHELD_BYTES_MAX` bytes.
        """
        with self.open_batch():
            for row in rows:
                self._save_row("withheld", row, values=encode_withheld_values(row))

    def list_withheld(
        self, asset: str | None = None, *, skip: int, limit: int
    ) -> list[tuple[int, WithheldRow]]:
        """List the entries that describe the data that obligations removed from steps' outputs, newest first.

        Each entry is paired with the time at which the step's intent was last updated.
        """
        rows = self._fetch_matching_rows(sql_statements.WITHHELD, {"asset": asset}, skip=skip, limit=limit)
        return [(row[0], decode_withheld_row(row[1:])) for row in rows]

    def erase_withheld_values(self, before: int) -> None:
        """Erase this node's old copies of the values that obligations removed from steps' outputs.

        A step's values are erased if its intent was last updated before the time `before`. The counts of removed rows
        are retained.
        """
        with self.open_batch():
            erased = self._execute(
                sql_statements.ERASE_WITHHELD_VALUES, before=before, none=pack([])
            ).rowcount
            outermost = self._depth == 1
        if erased and outermost:
            self._truncate_wal()

    def find_worst_inspection(
        self, coalition: bytes, name: str, partition: str | None, unrecorded_since: int
    ) -> InspectionRow | None:
        """Return the worst inspection result that still applies to an asset, or to one of its partitions."""
        rows = self._fetch_matching_rows(
            sql_statements.WORST_INSPECTION,
            {"partition": partition},
            coalition=coalition,
            name=name,
            unrecorded_since=unrecorded_since,
        )
        return InspectionRow.from_columns(rows[0]) if rows else None

    def count_inspections(
        self, coalition: bytes, realm: str, name: str | None, unrecorded_since: int
    ) -> list[tuple[str, int, int, int]]:
        """Count the inspection results that still apply, for one asset or for all assets.

        Each entry has a head name, a status rank, the number of partitions, and the newest result's time.
        """
        return self._fetch_matching_rows(
            sql_statements.INSPECTION_COUNTS,
            {"name": name},
            coalition=coalition,
            realm=realm,
            unrecorded_since=unrecorded_since,
        )

    def delete_unrecorded_inspections(self, before: int, reporter: str, most: int) -> None:
        """Delete the results for partitions without a version that have expired or exceed a reporter's quota."""
        with self.open_batch():
            self._execute(
                sql_statements.DELETE_UNRECORDED_INSPECTIONS, before=before, reporter=reporter, most=most
            )

    def save_observation(self, row: ObservationRow) -> None:
        """Save how often one reason would have restricted or blocked an asset in audit mode.

        The row replaces any earlier row for the same asset and reason.
        """
        self._save_row("observations", row)

    def list_observations(self, asset: str | None = None) -> list[ObservationRow]:
        """List the reasons for which assets in audit mode would have been restricted or blocked.

        The most recently updated rows come first, and at most `OBSERVATIONS_MAX` are returned.
        """
        rows = self._fetch_matching_rows(
            sql_statements.OBSERVATIONS, {"asset": asset}, limit=OBSERVATIONS_MAX
        )
        return [ObservationRow(*row) for row in rows]

    def delete_old_observations(self, before: int) -> None:
        """Delete old rows from the table of what audit mode would have restricted or blocked.

        Rows that were last updated before the time `before` are deleted. Of the rest, only the newest
        `OBSERVATIONS_MAX` are retained.
        """
        with self.open_batch():
            self._execute(sql_statements.DELETE_OLD_OBSERVATIONS, before=before, most=OBSERVATIONS_MAX)


def find_subject_records_per_member(
    store: Store, subject: bytes, members: Iterable[str], kind: str | None = None
) -> list[SignedRecord]:
    """Return the records about the ID `subject` that concern running steps, such as votes and permits.

    If the query reaches its row limit, it is repeated separately for each member. This prevents a member that writes
    many such records from crowding out the records of other members.
    """
    records = store.find_by_subject(subject, kind, execution=True)
    if len(records) < QUERY_ROWS_MAX:
        return records
    member_records: list[SignedRecord] = []
    for name in members:
        member_records.extend(store.find_by_subject(subject, kind, member=name, execution=True))
    return member_records


def iter_domain_assets(store: Store, domain: str, coalition: bytes) -> Iterator[str]:
    """Yield, in sorted order, the name of every asset in a member's domain that has a head (latest version)."""
    after = ""
    while page := store.list_domain_heads(domain, coalition, limit=_HEADS_PAGE, after=after):
        yield from dict.fromkeys(head.asset for head in page)
        after = page[-1].asset


def iter_heads_by_asset(store: Store, domain: str, coalition: bytes) -> Iterator[list[Head]]:
    """Yield, for each asset in a member's domain, the list of its heads (the latest version of each partition)."""
    return (
        store.list_heads(name, coalition=coalition) for name in iter_domain_assets(store, domain, coalition)
    )
