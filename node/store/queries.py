"""`Store`: a node's methods to read and write records, heads, intents, runs, withheld values and observations.

Methods are synchronous. A write survives a crash of the process. With `durable` it also survives a loss of power, at
the cost of an fsync, so such a call belongs into a worker thread.

The order of answers depends only on the set of records. Only the feed and `RecordRow.row_number` show their arrival.

Tests and simulations have a store in memory with the same methods. One test suite covers both.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeVar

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
from comity.node.store.state_rows import TableRow
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import KINDS, Log

RowT = TypeVar("RowT", bound=TableRow)
_HEADS_PAGE: Final = 64
"""Heads that are read at once to find names. The further partitions of the last asset are skipped."""
_PARTITIONS_PER_QUERY: Final = 200
"""Partitions that one query names. SQLite searches the names of parameters one by one."""


class Store(Database):
    """The data that a node keeps for one coalition.

    Raises:
        StoreError: any method may raise it. The disk failed, or the file is not a store of this node. The node stops.
    """

    node_keys: frozenset[bytes] = frozenset()
    """The ids of this node's keys. Their records are appended to the log, also if a peer sends them back."""

    def _fetch_matching_rows(
        self, query: str, equal: Mapping[str, Any], /, *conditions: str, **values: Any
    ) -> list[Row]:
        """The rows of a query that also meet the optional conditions (`narrowed`)."""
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
        """Keep records, and return the ids of the new ones.

        The first copy of a record stays unchanged. If its body is missing, it is taken from a later copy.

        `own` means that this node is the author. The record then gets the next index in this node's governance or
        execution log for the coalition. Indices begin at 0 and have no gaps. It also becomes a leaf, like the records
        of `is_logged`.
        """
        with self.open_batch(durable=durable):
            return tuple([record.id for record in records if self._put_record(record, own=own)[1]])

    def _put_record(self, record: SignedRecord, *, own: bool) -> tuple[int, bool]:
        """The row of the record, and whether it is new."""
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
            # The first position is 1, so that a query after position 0 finds every record.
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
        coalition, log = get_coalition_id(record), get_record_log(record)
        return self._increment_counter(
            log, coalition, sql_statements.LAST_OWN_INDEX, first=0, coalition=coalition, log=log
        )

    def get(self, ids: Iterable[bytes]) -> list[SignedRecord]:
        """The records that are held, in the order asked for."""
        results = (self._fetch_rows(sql_statements.RECORD, id=record_id) for record_id in ids)
        return [decode_record_row(row) for rows in results for row in rows]

    def find_existing_ids(self, ids: Iterable[bytes]) -> frozenset[bytes]:
        """The ids of those records that are held, with or without a body."""
        return frozenset(i for i in ids if self._fetch_rows(sql_statements.RECORD_ROW, id=i))

    def list_ids_in_range(self, first: bytes, last: bytes, limit: int) -> list[tuple[bytes, str]]:
        """Ids of records from `first` to `last`, both included, in ascending order, each with its kind."""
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
        """Records whose header names the subject, in the order of their ids, after the id `after`.

        Args:
            member: only records by this member. Many records by other members then cannot push them out of the answer.
            execution: only records of the execution log. Adverse records are not in it, and any member may publish many
                of them.
        """
        equal, conditions = {"kind": kind, "member": member}, ["arrival IS NULL"] if execution else []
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
        """The records that `about(subject)` would find, after a given place (0: all).

        They are in the order in which they were stored. So reading a few of very many records costs only a few reads.
        """
        return self._fetch_record_rows(
            sql_statements.ROWS_BY_SUBJECT, subject=subject, after=after, limit=limit
        )

    def index_under_subject(self, subject: bytes, record: bytes) -> None:
        """Let `about(subject)` find a held record whose header does not name the subject. This is permanent."""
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
        """Records of a kind from the time `since` on, sorted by the time that they state and by id, both descending.

        `before` is the (`at`, id) of the last record on the previous page. A search by `name` uses an index for
        governance records. For other kinds it reads all records of the kind.
        """
        equal, conditions = {"coalition": coalition, "member": member, "name": name}, list[str]()
        if since:
            conditions.append("at >= :since")
        if before is not None:
            conditions.append("(at, id) < (:at, :id)")
        if name is not None and kind in KINDS and KINDS[kind].log == "governance":
            # Every governance record meets this condition. It is added so that the database uses the index by name.
            conditions.append("arrival IS NOT NULL")
        at, last = before or (None, None)
        values = {"kind": kind, "since": since, "at": at, "id": last, "limit": limit}
        return [
            decode_record_row(row)
            for row in self._fetch_matching_rows(sql_statements.RECORDS_BY_KIND, equal, *conditions, **values)
        ]

    def count(self, kind: str, *, since: int, before: tuple[int, bytes], limit: int) -> int:
        """Count the records of a kind from the time `since` on, and before an (`at`, id) as in `of_kind`.

        It stops at `limit`: to count 10,000 records takes some milliseconds.
        """
        at, last = before
        ((count,),) = self._fetch_rows(
            sql_statements.COUNT, kind=kind, since=since, at=at, id=last, limit=limit
        )
        return int(count)

    def get_row_number(self, record: bytes) -> int:
        """The place of a record in the order in which they were stored; 0 if it is not held."""
        return next((row[0] for row in self._fetch_rows(sql_statements.RECORD_ROW, id=record)), 0)

    def list_row_numbers(self, kind: str, since: int, after: int) -> list[int]:
        """The places after a given one of the records of a kind from the time `since` on, in ascending order."""
        return sorted(
            row[0]
            for row in self._fetch_rows(sql_statements.ROW_NUMBERS, kind=kind, since=since, after=after)
        )

    def _truncate_wal(self) -> None:
        """Empty the WAL, which has the pages with erased bytes. It stays if another program still reads it."""
        with self._write_lock, self._read_lock, self._error_translator:
            self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()

    def read_feed_page(self, coalition: bytes, after: int, *, records_max: int, bytes_max: int) -> FeedPage:
        """Records of a coalition's governance logs in the order of their arrival here, after the position `after`.

        The page has at most `records_max` records and `bytes_max` encoded bytes, but at least one record if there is
        one.
        """
        values = {"coalition": coalition, "after": after, "limit": records_max}
        ((end,),) = self._fetch_rows(sql_statements.LAST_ARRIVAL, coalition=coalition)
        with self._acquire_read_connection() as connection:
            # Rows are read one by one: if records are long, most of the rows do not fit into the page.
            rows = connection.execute(sql_statements.FEED, values)
            page = build_feed_page(
                ((row[0], decode_record_row(row[1:])) for row in rows), after, end or 0, bytes_max
            )
            rows.close()
        return page

    def read_feed_headers(self, coalition: bytes, count: int) -> list[tuple[bytes, bytes, bytes]]:
        """The first records of the feed: id, header, and `encode_signatures`. Nothing is checked."""
        rows = self._fetch_rows(sql_statements.FEED, coalition=coalition, after=0, limit=count)
        return [(row[1], row[2], row[3]) for row in rows]

    def list_own_record_ids(
        self, coalition: bytes, log: Log, first: int = 0, limit: int = QUERY_ROWS_MAX
    ) -> list[bytes]:
        """Ids of this node's own records in one of its logs, from the index `first`."""
        rows = self._fetch_rows(
            sql_statements.OWN_LOG, coalition=coalition, log=log, first=first, limit=limit
        )
        return [row[0] for row in rows]

    def get_own_log_size(self, coalition: bytes, log: Log) -> int:
        ((last,),) = self._fetch_rows(sql_statements.LAST_OWN_INDEX, coalition=coalition, log=log)
        return 0 if last is None else last + 1

    def read_leaves(self, first: int, end: int) -> list[bytes]:
        """The ids in the node's logs, from one position to before another."""
        return [row[0] for row in self._fetch_rows(sql_statements.LEAVES, first=first, end=end)]

    def count_leaves(self) -> int:
        ((last,),) = self._fetch_rows(sql_statements.LAST_LEAF)
        return 0 if last is None else last + 1

    def read_prune_cutoff(self) -> int:
        """The time before which records were pruned, as the store notes it without a signature; 0 if none were."""
        return next(
            (int(row[0]) for row in self._fetch_rows(sql_statements.METADATA_VALUE, name=PRUNED_KEY)), 0
        )

    # Records by asset (`asset_index`). The time of an answer does not grow with the records of other assets.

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
        """Ids of all members' intents for an asset or of a run, in the order of `of_kind`. A limit of -1 is none.

        An intent for several partitions counts for each `partition` from its first to its last.
        With `by_arrival`, the last intent of a second comes first. `before` cannot continue that order.
        """
        equal, conditions = {"asset": asset, "run": run, "member": member}, list[str]()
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
        """The runs that intents name and that begin with a text, in their order. At most `QUERY_ROWS_MAX`."""
        limits = {"first": prefix, "last": prefix + chr(sys.maxunicode), "limit": QUERY_ROWS_MAX}
        return [
            row[0] for row in self._fetch_rows(sql_statements.RUNS_BY_PREFIX, coalition=coalition, **limits)
        ]

    def list_versions(self, coalition: bytes, asset: str, after: int, limit: int) -> list[RecordRow]:
        """The promoted actuations of an asset in all realms, after a place and in the order of `filed`."""
        return self._fetch_record_rows(
            sql_statements.VERSIONS, coalition=coalition, asset=asset, after=after, limit=limit
        )

    def list_versions_with_subjects(self, coalition: bytes, after: int, limit: int) -> list[RecordRow]:
        """As `versions`, those of all assets that name an index of subjects."""
        return self._fetch_record_rows(
            sql_statements.VERSIONS_WITH_SUBJECTS, coalition=coalition, after=after, limit=limit
        )

    def list_derived_versions(self, version: bytes, after: int, limit: int) -> list[RecordRow]:
        """As `versions`, those that have a version among their inputs."""
        return self._fetch_record_rows(
            sql_statements.DERIVED_VERSIONS, version=version, after=after, limit=limit
        )

    def add_input(self, version: bytes, actuation: bytes) -> None:
        """Let `made_from(version)` find a held actuation whose body does not name the version."""
        with self.open_batch():
            self._execute(sql_statements.ADD_INPUT, version=version, id=actuation)

    def find_reader_row_numbers(self, versions: Iterable[bytes]) -> set[int]:
        """The places of the intents and actuations that read one of some versions."""
        return {
            row[0]
            for version in versions
            for row in self._fetch_rows(sql_statements.READERS, version=version)
        }

    def get_by_row_numbers(self, row_numbers: Iterable[int]) -> list[RecordRow]:
        """The records that are held, in the order asked for."""
        with self._acquire_read_connection() as connection:
            rows = (
                connection.execute(sql_statements.RECORD_BY_ROW_NUMBER, {"row": row_number}).fetchone()
                for row_number in row_numbers
            )
            return [RecordRow(*row) for row in rows if row is not None]

    # The feeds of peers

    def get_cursor(self, peer: str, coalition: bytes) -> FeedCursor | None:
        """The position up to which the peer's feed of a coalition was read; None if it was never read."""
        rows = self._fetch_rows(sql_statements.CURSOR, peer=peer, coalition=coalition)
        return FeedCursor(*rows[0]) if rows else None

    def set_cursor(self, peer: str, coalition: bytes, cursor: FeedCursor) -> None:
        self._save_row("cursors", cursor, peer=peer, coalition=coalition)

    # Records that the node signs only once

    def put_vote_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Keep this node's vote on (coalition, intent, t), or return the vote that was kept before.

        Only the returned vote may be sent.

        Raises:
            LocalProtocolError: not a vote.
        """
        require_kind(record, "vote")
        return self._put_once(
            [compute_round_key("vote", get_coalition_id(record), intent, t)], record, durable=False
        )

    def put_vote_request_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Keep this node's ask for (coalition, intent, t), or return the ask that was kept before.

        Raises:
            LocalProtocolError: not an ask.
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
        """Keep the start of an attempt under a permit, durably, or return the start that was kept before.

        Work begins only if the returned record is `record` itself.

        Args:
            also: further partitions that the start covers. It is kept for all partitions or for none.

        Raises:
            LocalProtocolError: not a start.
        """
        require_kind(record, "start")
        partitions, coalition = (partition, *other_partitions), get_coalition_id(record)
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

    # Local data of this node

    def save(self, row: TableRow) -> None:
        """Keep one of the `notes`. It replaces the row with the same key."""
        with self.open_batch():
            self._upsert_row(row.table, **asdict(row))

    def find(self, row_type: type[RowT], *key: object) -> RowT | None:
        """The row with a key, which is the values of its first fields."""
        with self._acquire_read_connection() as connection:
            rows = connection.execute(
                sql_statements.build_keyed_statement("SELECT *", row_type, len(key)), key
            ).fetchall()
        return row_type.from_columns(rows[0]) if rows else None

    def find_all(self, row_type: type[RowT], key: object, *, last: int = -1) -> list[RowT]:
        """The rows whose first field is `key`, or the last few of them, in the order of their second field."""
        order = f" ORDER BY {row_type.__struct_fields__[1]} DESC LIMIT ?"
        with self._acquire_read_connection() as connection:
            rows = connection.execute(
                sql_statements.build_keyed_statement("SELECT *", row_type, 1) + order, (key, last)
            ).fetchall()
        return [row_type.from_columns(row) for row in reversed(rows)]

    def find_assets_by_dataset(self, namespace: str, name: str) -> list[str]:
        """The assets with a newest version in a place, in any realm."""
        return [
            asset
            for (asset,) in self._fetch_rows(sql_statements.ASSETS_BY_DATASET, namespace=namespace, name=name)
        ]

    def delete(self, row_type: type[TableRow], *key: object) -> None:
        with self.open_batch():
            self._writer.execute(sql_statements.build_keyed_statement("DELETE", row_type, len(key)), key)

    def save_intent(self, row: IntentRow) -> None:
        """Keep the newest state of an intent of this node."""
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
        """Intents of this node that meet all given conditions, the last updated first.

        Raises:
            LocalProtocolError: more than `STATUSES_MAX` statuses.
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
        """The number of this node's intents by status. It reads all of them: a quarter of a second for a million."""
        return dict(self._fetch_rows(sql_statements.INTENT_COUNTS_BY_STATUS))

    def count_decisions_by_day(self, begin: int, end: int) -> dict[tuple[int, str], int]:
        """The number of held permits and refusals by day and kind, from the time `begin` to before `end`.

        Days are counted since 1970, in UTC, by the time that the records state. Days without any are left out.
        """
        rows = self._fetch_rows(sql_statements.DECISIONS_BY_DAY, begin=begin, end=end, day_s=DAY_S)
        return {(day, kind): count for day, kind, count in rows}

    def save_run(self, row: RunRow) -> None:
        """Keep the newest state of a run, or of a run together with an intent."""
        self._save_row("runs", row)

    def get_run(self, run: str) -> RunRow | None:
        """The row of a run itself, without those of its intents; None if there is no row."""
        return next((row for row in self.list_run_rows(run) if not row.intent), None)

    def list_run_rows(self, run: str) -> list[RunRow]:
        """All rows of a run: the row of the run itself, and then the rows with an intent, in the order of its id."""
        return [
            RunRow(*row) for row in self._fetch_rows(sql_statements.RUN_ROWS, run=run, limit=QUERY_ROWS_MAX)
        ]

    def list_runs(self, *, same: bytes | None = None, limit: int = QUERY_ROWS_MAX) -> list[RunRow]:
        """The rows of runs themselves, without those of their intents, the last updated first."""
        return [
            RunRow(*row)
            for row in self._fetch_matching_rows(sql_statements.RUNS, {"same": same}, limit=limit)
        ]

    def delete_run(self, run: str) -> None:
        """Delete the row of a run itself. The rows with an intent stay."""
        with self.open_batch():
            self._execute(sql_statements.DELETE_RUN, run=run)

    def advance_head(self, head: Head) -> Head:
        """Keep a slot's head if its generation is higher than that of the kept head. Returns the head in force.

        If both have the same generation, the first head stays: the caller has seen two actuations of one slot.
        """
        with self.open_batch():
            self._execute(sql_statements.ADVANCE_HEAD, **get_column_values(head))
            return self.list_heads(head.asset, head.partition, coalition=head.coalition)[0]

    def list_heads(
        self, asset: str, partition: str | None = None, *, coalition: bytes | None = None, limit: int = -1
    ) -> list[Head]:
        """Heads of an asset in the order of coalition and partition, all of them without a limit."""
        equal = {"partition": partition, "coalition": coalition}
        rows = self._fetch_matching_rows(sql_statements.HEADS, equal, asset=asset, limit=limit)
        return [Head(*row) for row in rows]

    def list_partition_heads(self, asset: str, partitions: Collection[str], coalition: bytes) -> list[Head]:
        """The heads of some partitions of an asset, by partition."""
        names, heads = sorted(set(partitions)), list[Head]()
        for first in range(0, len(names), _PARTITIONS_PER_QUERY):
            page = {f"p{at}": name for at, name in enumerate(names[first : first + _PARTITIONS_PER_QUERY])}
            condition = f"partition IN (:{', :'.join(page)})"
            rows = self._fetch_matching_rows(
                sql_statements.HEADS, {"coalition": coalition}, condition, asset=asset, limit=-1, **page
            )
            heads += [Head(*row) for row in rows]
        return heads

    def list_domain_heads(self, domain: str, coalition: bytes, *, limit: int, after: str = "") -> list[Head]:
        """The first heads below a trust domain in one coalition, by asset and partition, after the asset `after`."""
        # "0" follows "/" in ASCII, so all names that begin with the domain and a slash lie between the two limits.
        first, last = max(f"{domain}/", after), f"{domain}0"
        rows = self._fetch_rows(
            sql_statements.DOMAIN_HEADS, first=first, last=last, coalition=coalition, limit=limit
        )
        return [Head(*row) for row in rows]

    def save_withheld(self, rows: Iterable[WithheldRow]) -> None:
        """Keep withheld data. A new row replaces the row with the same (intent, asset, partition, obligation, column).

        Raises:
            LocalProtocolError: more than `ITEMS_MAX` values, or more than `WITHHELD_BYTES_MAX` bytes.
        """
        with self.open_batch():
            for row in rows:
                self._save_row("withheld", row, values=encode_withheld_values(row))

    def list_withheld(
        self, asset: str | None = None, *, skip: int, limit: int
    ) -> list[tuple[int, WithheldRow]]:
        """Withheld data, each with the time when its intent last changed, the newest first."""
        rows = self._fetch_matching_rows(sql_statements.WITHHELD, {"asset": asset}, skip=skip, limit=limit)
        return [(row[0], decode_withheld_row(row[1:])) for row in rows]

    def erase_withheld_values(self, before: int) -> None:
        """Erase the withheld values of intents that last changed before a time. The numbers of rows stay."""
        with self.open_batch():
            erased = self._execute(
                sql_statements.ERASE_WITHHELD_VALUES, before=before, none=pack([])
            ).rowcount
            outermost = self._depth == 1
        if erased and outermost:
            self._truncate_wal()

    def save_observation(self, row: ObservationRow) -> None:
        """Keep the newest state of an observation, by its asset and its reason."""
        self._save_row("observations", row)

    def list_observations(self, asset: str | None = None) -> list[ObservationRow]:
        """The observations, the last updated first, at most `OBSERVATIONS_MAX`."""
        rows = self._fetch_matching_rows(
            sql_statements.OBSERVATIONS, {"asset": asset}, limit=OBSERVATIONS_MAX
        )
        return [ObservationRow(*row) for row in rows]

    def delete_old_observations(self, before: int) -> None:
        """Delete observations that were last updated before a time, and the oldest beyond `OBSERVATIONS_MAX`."""
        with self.open_batch():
            self._execute(sql_statements.DELETE_OLD_OBSERVATIONS, before=before, most=OBSERVATIONS_MAX)


def find_subject_records_per_member(
    store: Store, subject: bytes, members: Iterable[str], kind: str | None = None
) -> list[SignedRecord]:
    """Records of the execution log that name a subject. If there are too many, the first ones of each member.

    So a member that writes many records about a subject does not hide the records of other members.
    """
    records = store.find_by_subject(subject, kind, execution=True)
    if len(records) < QUERY_ROWS_MAX:
        return records
    return [
        record
        for name in members
        for record in store.find_by_subject(subject, kind, member=name, execution=True)
    ]


def iter_domain_assets(store: Store, domain: str, coalition: bytes) -> Iterator[str]:
    """All names below a trust domain that have heads, in their order."""
    after = ""
    while page := store.list_domain_heads(domain, coalition, limit=_HEADS_PAGE, after=after):
        yield from dict.fromkeys(head.asset for head in page)
        after = page[-1].asset


def iter_heads_by_asset(store: Store, domain: str, coalition: bytes) -> Iterator[list[Head]]:
    """All heads of each asset below a trust domain."""
    return (
        store.list_heads(name, coalition=coalition) for name in iter_domain_assets(store, domain, coalition)
    )
