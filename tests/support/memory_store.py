"""An in-memory implementation of the node's record store, for tests and simulations.

It provides the same guarantees as the SQLite store, except that its contents don't outlive the process.
"""

from __future__ import annotations

import dataclasses
import secrets
import threading
from collections import Counter
from collections.abc import Collection, Generator, Iterable, Sequence
from contextlib import contextmanager
from typing import Any, Final

from msgspec.structs import astuple

from comity.node.store.asset_index import InputRow, OutputRow, VersionRow, derive_index_rows
from comity.node.store.rows import (
    DAY_S,
    INCARNATION_BYTES,
    OBSERVATIONS_MAX,
    QUERY_ROWS_MAX,
    FeedCursor,
    FeedPage,
    Head,
    IntentRow,
    ObservationRow,
    RecordRow,
    RunRow,
    WithheldRow,
    build_feed_page,
    build_record_row,
    compute_round_key,
    compute_start_key,
    encode_signatures,
    encode_withheld_values,
    get_coalition_id,
    get_record_log,
    is_logged,
    normalize_status_filter,
    require_kind,
)
from comity.node.store.state_rows import DatasetRow, TableRow
from comity.protocol.errors import LocalProtocolError, StoreError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import Log

_ABSENT: Final = object()


class MemoryStore:
    """A node store that keeps everything in memory. Pass a fixed `incarnation` ID to make a simulation repeatable."""

    def __init__(self, incarnation: bytes | None = None) -> None:
        self._incarnation = incarnation or secrets.token_bytes(INCARNATION_BYTES)
        self._lock = threading.RLock()
        self._depth = 0
        self._durable = False
        self._batch_failed = False
        self._closed = False
        self._undo: list[tuple[dict[Any, Any], Any, Any]] = []
        self._records: dict[bytes, SignedRecord] = {}
        self._positions: dict[bytes, int] = {}
        self._ids: dict[int, bytes] = {}
        self._fetch_rows: dict[tuple[type, object], dict[TableRow, None]] = {}
        """Table rows, grouped by row type and first field. Within a group, the most recently saved row is last."""
        self._about: dict[bytes, dict[bytes, None]] = {}
        self._kinds: dict[str, dict[bytes, None]] = {}
        self._feeds: dict[tuple[bytes, int], bytes] = {}
        self._logs: dict[tuple[bytes, str, int], bytes] = {}
        self._logged: dict[bytes, int] = {}
        self._counts: dict[tuple[str, bytes], int] = {}
        self._copied = 0
        self._leaves: dict[int, bytes] = {}
        self.node_keys: frozenset[bytes] = frozenset()
        self._once_by_slot: dict[bytes, bytes] = {}
        self._intents: dict[bytes, IntentRow] = {}
        self._runs: dict[tuple[str, bytes], RunRow] = {}
        self._heads: dict[tuple[str, bytes, str], Head] = {}
        self._withheld: dict[tuple[bytes, str, str, str, str], WithheldRow] = {}
        self._observations: dict[tuple[str, str], ObservationRow] = {}
        self._cursors: dict[tuple[str, bytes], FeedCursor] = {}

    @property
    def incarnation(self) -> bytes:
        return self._incarnation

    @property
    def copied_at(self) -> int:
        return self._copied

    def mark_as_copy(self, at: int) -> None:
        self._copied = at

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        with self._lock:
            self._require_open()
            if self._depth and durable and not self._durable:
                raise LocalProtocolError("a durable write inside of a batch that is not durable")
            if not self._depth:
                self._durable = durable
                self._batch_failed = False
            self._depth += 1
            try:
                yield
                if self._depth == 1 and self._batch_failed:
                    raise LocalProtocolError("a write of this batch failed, so none of it is kept")
            except BaseException:
                self._batch_failed = True
                if self._depth == 1:
                    self._roll_back()
                raise
            finally:
                self._depth -= 1
                if not self._depth:
                    self._undo.clear()

    def sync(self) -> None:
        """Do nothing, because there is no disk to sync."""

    def _roll_back(self) -> None:
        for table, key, value in reversed(self._undo):
            if value is _ABSENT:
                del table[key]
            else:
                table[key] = value

    def _require_open(self) -> None:
        if self._closed:
            raise StoreError("the store in memory is closed")

    def _set_with_undo[K, V](self, table: dict[K, V], key: K, value: V) -> None:
        """Set `table[key]`, and log the previous value so that the batch can be rolled back."""
        self._undo.append((table, key, table.get(key, _ABSENT)))
        table[key] = value

    def _increment_counter(self, counter: str, scope: bytes) -> int:
        count = self._counts.get((counter, scope), 0)
        self._set_with_undo(self._counts, (counter, scope), count + 1)
        return count

    # Records

    def put(
        self, records: Iterable[SignedRecord], *, durable: bool = False, own: bool = False
    ) -> tuple[bytes, ...]:
        with self.open_batch(durable=durable):
            return tuple([record.id for record in records if self._put_record(record, own=own)])

    def _put_record(self, record: SignedRecord, *, own: bool) -> bool:
        coalition = get_coalition_id(record)
        log = get_record_log(record)
        existing = self._records.get(record.id)
        if existing is None:
            self._set_with_undo(self._records, record.id, record)
            self._set_with_undo(self._positions, record.id, len(self._positions) + 1)
            self._set_with_undo(self._ids, len(self._positions), record.id)
            self._index_by_asset(record)
            for subject in record.header.subject:
                self._set_with_undo(self._about.setdefault(subject, {}), record.id, None)
            self._set_with_undo(self._kinds.setdefault(record.header.kind, {}), record.id, None)
            if log == "governance":
                self._set_with_undo(
                    self._feeds, (coalition, 1 + self._increment_counter("feed", coalition)), record.id
                )
        elif existing.body_bytes is None and record.body_bytes is not None:
            self._set_with_undo(
                self._records, record.id, dataclasses.replace(existing, body_bytes=record.body_bytes)
            )
            self._index_by_asset(record)
        is_new_own = own and record.id not in self._logged
        if existing is None if is_logged(record, self.node_keys) else is_new_own:
            self._set_with_undo(self._leaves, len(self._leaves), record.id)
        if is_new_own:
            index = self._increment_counter(log, coalition)
            self._set_with_undo(self._logs, (coalition, log, index), record.id)
            self._set_with_undo(self._logged, record.id, index)
        return existing is None

    def _index_by_asset(self, record: SignedRecord) -> None:
        for row in derive_index_rows(build_record_row(record, self._positions[record.id])):
            self.save(row)

    def get(self, ids: Iterable[bytes]) -> list[SignedRecord]:
        with self._lock:
            self._require_open()
            return [self._records[i] for i in ids if i in self._records]

    def find_existing_ids(self, ids: Iterable[bytes]) -> frozenset[bytes]:
        with self._lock:
            self._require_open()
            return frozenset(i for i in ids if i in self._records)

    def list_ids_in_range(self, first: bytes, last: bytes, limit: int) -> list[tuple[bytes, str]]:
        with self._lock:
            self._require_open()
            matches = sorted(i for i in self._records if first <= i <= last)
            return [(i, self._records[i].header.kind) for i in matches[:limit]]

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
        with self._lock:
            matches = self.get(sorted(i for i in self._about.get(subject, ()) if i > after))
        return [
            record
            for record in matches
            if kind in (None, record.header.kind)
            and member in (None, record.header.member)
            and not (execution and get_record_log(record) == "governance")
        ][:limit]

    def list_rows_by_subject(
        self, subject: bytes, after: int = 0, limit: int = QUERY_ROWS_MAX
    ) -> list[RecordRow]:
        with self._lock:
            return self._list_rows_after((self._positions[i] for i in self._about.get(subject, ())), after)[
                :limit
            ]

    def _list_rows_after(
        self, positions: Iterable[int], after: int, coalition: bytes | None = None
    ) -> list[RecordRow]:
        matches = self.get_by_row_numbers(
            sorted(row_number for row_number in positions if row_number > after)
        )
        return [entry for entry in matches if coalition in (None, get_coalition_id(self._records[entry.id]))]

    def index_under_subject(self, subject: bytes, record: bytes) -> None:
        with self.open_batch():
            if record in self._records:
                self._set_with_undo(self._about.setdefault(subject, {}), record, None)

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
        with self._lock:
            matches = self.get(self._kinds.get(kind, ()))
        selected = [
            record
            for record in matches
            if coalition in (None, get_coalition_id(record))
            and record.header.at >= since
            and member in (None, record.header.member)
            and name in (None, record.header.name)
            and (before is None or (record.header.at, record.id) < before)
        ]
        return sorted(selected, key=lambda record: (record.header.at, record.id), reverse=True)[:limit]

    def count(self, kind: str, *, since: int, before: tuple[int, bytes], limit: int) -> int:
        matches = self.find_by_kind(kind, before=before, limit=len(self._records))
        return min(limit, sum(record.header.at >= since for record in matches))

    def get_row_number(self, record: bytes) -> int:
        return self._positions.get(record, 0)

    def list_row_numbers(self, kind: str, since: int, after: int) -> list[int]:
        matches = (
            self._positions[entry.id]
            for entry in self.find_by_kind(kind, since=since, limit=len(self._records))
        )
        return sorted(row_number for row_number in matches if row_number > after)

    def drop_body(self, record: bytes) -> None:
        self._records[record] = dataclasses.replace(self._records[record], body_bytes=None)

    def read_feed_page(self, coalition: bytes, after: int, *, records_max: int, bytes_max: int) -> FeedPage:
        with self._lock:
            self._require_open()
            end = self._counts.get(("feed", coalition), 0)
            matches = [
                (position, self._records[self._feeds[coalition, position]])
                for position in range(after + 1, min(after + records_max, end) + 1)
            ]
        return build_feed_page(matches, after, end, bytes_max)

    def read_feed_headers(self, coalition: bytes, count: int) -> list[tuple[bytes, bytes, bytes]]:
        page = self.read_feed_page(coalition, 0, records_max=count, bytes_max=2**40)
        return [(record.id, record.header_bytes, encode_signatures(record)) for record in page.records]

    def list_own_record_ids(
        self, coalition: bytes, log: Log, first: int = 0, limit: int = QUERY_ROWS_MAX
    ) -> list[bytes]:
        with self._lock:
            size = self.get_own_log_size(coalition, log)
            return [self._logs[coalition, log, index] for index in range(first, min(first + limit, size))]

    def get_own_log_size(self, coalition: bytes, log: Log) -> int:
        with self._lock:
            self._require_open()
            return self._counts.get((log, coalition), 0)

    # Records by asset

    def _list_table_rows(self, row_type: type, first: object = None) -> list[Any]:
        with self._lock:
            self._require_open()
            if first is not None:
                return list(self._fetch_rows.get((row_type, first), ()))
            return [row for (kind, _), rows in self._fetch_rows.items() if kind is row_type for row in rows]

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
        positions = {
            row.row
            for row in self._list_table_rows(OutputRow, asset)
            if run in (None, row.run) and member in (None, row.member) and row.at >= since
            if partition is None or row.first_partition <= partition <= row.last_partition
        }
        pairs = [(row.at, row.id) for row in self._list_rows_after(positions, 0, coalition)]
        pairs = sorted(pairs, key=lambda pair: pair[0] if by_arrival else pair)[::-1]
        return [pair[1] for pair in pairs if before is None or pair < before][: None if limit < 0 else limit]

    def find_runs_by_prefix(self, coalition: bytes, prefix: str) -> list[str]:
        rows = (row for row in self._list_table_rows(OutputRow) if row.run.startswith(prefix))
        return sorted({row.run for row in rows if self._list_rows_after([row.row], 0, coalition)})[
            :QUERY_ROWS_MAX
        ]

    def list_versions(self, coalition: bytes, asset: str, after: int, limit: int) -> list[RecordRow]:
        return self._list_rows_after(
            (row.row for row in self._list_table_rows(VersionRow, asset)), after, coalition
        )[:limit]

    def list_versions_with_subjects(self, coalition: bytes, after: int, limit: int) -> list[RecordRow]:
        return self._list_rows_after(
            (row.row for row in self._list_table_rows(VersionRow) if row.has_subjects), after, coalition
        )[:limit]

    def list_derived_versions(self, version: bytes, after: int, limit: int) -> list[RecordRow]:
        positions = sorted(
            row.row for row in self._list_table_rows(InputRow, version) if row.promoted and row.row > after
        )
        return self.get_by_row_numbers(positions[:limit])

    def add_input(self, version: bytes, output_version: bytes) -> None:
        if output_version in self._positions:
            self.save(InputRow(version, promoted=True, row=self._positions[output_version]))

    def find_reader_row_numbers(self, versions: Iterable[bytes]) -> set[int]:
        return {row.row for version in versions for row in self._list_table_rows(InputRow, version)}

    def get_by_row_numbers(self, row_numbers: Iterable[int]) -> list[RecordRow]:
        with self._lock:
            self._require_open()
            return [
                build_record_row(self._records[self._ids[row_number]], row_number)
                for row_number in row_numbers
                if row_number in self._ids
            ]

    # Positions in peers' feeds

    def get_cursor(self, peer: str, coalition: bytes) -> FeedCursor | None:
        with self._lock:
            self._require_open()
            return self._cursors.get((peer, coalition))

    def set_cursor(self, peer: str, coalition: bytes, cursor: FeedCursor) -> None:
        with self.open_batch():
            self._set_with_undo(self._cursors, (peer, coalition), cursor)

    # Records that a node may sign only once

    def put_vote_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        require_kind(record, "vote")
        return self._put_once(
            [compute_round_key("vote", get_coalition_id(record), intent, t)], record, durable=False
        )

    def put_vote_request_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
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
        require_kind(record, "start")
        coalition = get_coalition_id(record)
        slots = [
            compute_start_key(coalition, permit, asset, partition_key, attempt)
            for partition_key in (partition, *other_partitions)
        ]
        return self._put_once(slots, record, durable=True)

    def _put_once(self, slots: Sequence[bytes], record: SignedRecord, *, durable: bool) -> SignedRecord:
        with self.open_batch(durable=durable):
            for slot in slots:
                existing = self._once_by_slot.get(slot)
                if existing is not None:
                    return self._records[existing]
            self._put_record(record, own=True)
            for slot in slots:
                self._set_with_undo(self._once_by_slot, slot, record.id)
            return record

    # The node's local state

    def save(self, row: TableRow) -> None:
        with self.open_batch():
            rows = self._fetch_rows.setdefault((type(row), astuple(row)[0]), {})
            if row in rows:
                self._undo.append((rows, row, rows.pop(row)))
            self._set_with_undo(rows, row, None)

    def find(self, row_type: type, *key: object) -> Any:
        return next(
            (
                row
                for row in reversed(self._list_table_rows(row_type, key[0]))
                if astuple(row)[: len(key)] == key
            ),
            None,
        )

    def find_all(self, row_type: type, *key: object, last: int = -1) -> list[Any]:
        newest = {astuple(row)[len(key)]: row for row in self._list_table_rows(row_type, *key)}
        return [newest[key] for key in sorted(newest)][-last if last > 0 else 0 :]

    def find_worst_inspection(self, *_: object) -> None:
        """Return no result. Tests of inspections need the SQLite store."""

    def count_inspections(self, *_: object) -> list[Any]:
        return []

    def find_assets_by_dataset(self, namespace: str, name: str) -> list[str]:
        newest = {astuple(row)[:3]: row for row in self._list_table_rows(DatasetRow)}
        return sorted(
            {row.asset for row in newest.values() if (row.namespace, row.name) == (namespace, name)}
        )

    def read_leaves(self, first: int, end: int) -> list[bytes]:
        return [self._leaves[position] for position in range(first, min(end, len(self._leaves)))]

    def count_leaves(self) -> int:
        return len(self._leaves)

    def read_prune_cutoff(self) -> int:
        return 0

    def delete(self, row_type: type, *key: object) -> None:
        with self.open_batch():
            for group in [(row_type, key[0])] if key else list(self._fetch_rows):
                rows = self._fetch_rows.get(group, {})
                for row in [row for row in rows if type(row) is row_type and astuple(row)[: len(key)] == key]:
                    self._undo.append((rows, row, rows.pop(row)))

    def save_intent(self, row: IntentRow) -> None:
        with self.open_batch():
            self._set_with_undo(self._intents, row.intent, row)

    def get_intent(self, intent: bytes) -> IntentRow | None:
        with self._lock:
            self._require_open()
            return self._intents.get(intent)

    def list_intents(
        self,
        *,
        status: Collection[str] | None = None,
        dedup: bytes | None = None,
        run: str | None = None,
        step: str | None = None,
        limit: int = QUERY_ROWS_MAX,
    ) -> list[IntentRow]:
        statuses = normalize_status_filter(status)
        with self._lock:
            self._require_open()
            matches = [
                row
                for row in self._intents.values()
                if (statuses is None or row.status in statuses)
                and dedup in (None, row.dedup)
                and run in (None, row.run)
                and step in (None, row.step)
            ]
        return sorted(matches, key=lambda row: (-row.updated, row.intent))[:limit]

    def count_intents_by_status(self) -> dict[str, int]:
        with self._lock:
            self._require_open()
            return dict(Counter(row.status for row in self._intents.values()))

    def count_decisions_by_day(self, begin: int, end: int) -> dict[tuple[int, str], int]:
        with self._lock:
            self._require_open()
            ids = [i for kind in ("permit", "refusal") for i in self._kinds.get(kind, ())]
            headers = [self._records[i].header for i in ids]
        return dict(
            Counter((header.at // DAY_S, header.kind) for header in headers if begin <= header.at < end)
        )

    def save_run(self, row: RunRow) -> None:
        with self.open_batch():
            self._set_with_undo(self._runs, (row.run, row.intent), row)

    def get_run(self, run: str) -> RunRow | None:
        return next((row for row in self.list_run_rows(run) if not row.intent), None)

    def list_run_rows(self, run: str) -> list[RunRow]:
        with self._lock:
            self._require_open()
            matches = [row for row in self._runs.values() if row.run == run]
        return sorted(matches, key=lambda row: row.intent)[:QUERY_ROWS_MAX]

    def list_runs(self, *, same: bytes | None = None, limit: int = QUERY_ROWS_MAX) -> list[RunRow]:
        with self._lock:
            self._require_open()
            matches = [row for row in self._runs.values() if not row.intent and same in (None, row.same)]
        return sorted(matches, key=lambda row: (-row.updated, row.run))[:limit]

    def delete_run(self, run: str) -> None:
        with self.open_batch():
            if (run, b"") in self._runs:
                self._undo.append((self._runs, (run, b""), self._runs.pop((run, b""))))

    def advance_head(self, head: Head) -> Head:
        key = (head.asset, head.coalition, head.partition)
        with self.open_batch():
            existing = self._heads.get(key)
            if existing is not None and existing.generation >= head.generation:
                return existing
            self._set_with_undo(self._heads, key, head)
        return head

    def list_heads(
        self, asset: str, partition: str | None = None, *, coalition: bytes | None = None, limit: int = -1
    ) -> list[Head]:
        with self._lock:
            self._require_open()
            matches = [
                (key, head)
                for key, head in self._heads.items()
                if key[0] == asset
                and coalition in (None, head.coalition)
                and partition in (None, head.partition)
            ]
        return [head for _, head in sorted(matches, key=lambda pair: pair[0])[: None if limit < 0 else limit]]

    def list_partition_heads(self, asset: str, partitions: Collection[str], coalition: bytes) -> list[Head]:
        return [head for head in self.list_heads(asset, coalition=coalition) if head.partition in partitions]

    def list_domain_heads(self, domain: str, coalition: bytes, *, limit: int, after: str = "") -> list[Head]:
        with self._lock:
            self._require_open()
            matches = [
                head
                for head in self._heads.values()
                if head.asset.startswith(f"{domain}/") and head.coalition == coalition and head.asset > after
            ]
        return sorted(matches, key=lambda head: (head.asset, head.partition))[:limit]

    def save_withheld(self, rows: Iterable[WithheldRow]) -> None:
        with self.open_batch():
            for row in rows:
                encode_withheld_values(row)
                key = (row.intent, row.asset, row.partition, row.obligation, row.column)
                self._set_with_undo(self._withheld, key, row)

    def list_withheld(
        self, asset: str | None = None, *, skip: int, limit: int
    ) -> list[tuple[int, WithheldRow]]:
        with self._lock:
            self._require_open()
            matches = [
                (self._get_intent_update_time(row.intent), row)
                for _, row in sorted(self._withheld.items())
                if asset in (None, row.asset)
            ]
        return sorted(matches, key=lambda pair: -pair[0])[skip : skip + limit]

    def _get_intent_update_time(self, intent: bytes) -> int:
        row = self._intents.get(intent)
        return row.updated if row is not None else 0

    def erase_withheld_values(self, before: int) -> None:
        with self.open_batch():
            for key, row in self._withheld.items():
                if self._get_intent_update_time(row.intent) < before:
                    self._set_with_undo(self._withheld, key, dataclasses.replace(row, values=()))

    def save_observation(self, row: ObservationRow) -> None:
        with self.open_batch():
            self._set_with_undo(self._observations, (row.asset, row.reason), row)

    def list_observations(self, asset: str | None = None) -> list[ObservationRow]:
        with self._lock:
            self._require_open()
            matches = [row for row in self._observations.values() if asset in (None, row.asset)]
        return sorted(matches, key=lambda row: (-row.updated, row.asset, row.reason))[:OBSERVATIONS_MAX]

    def delete_old_observations(self, before: int) -> None:
        newest = {(row.asset, row.reason) for row in self.list_observations() if row.updated >= before}
        with self.open_batch():
            for key in self._observations.keys() - newest:
                self._undo.append((self._observations, key, self._observations.pop(key)))

    def checkpoint_wal(self) -> None:
        self._require_open()

    def close(self) -> None:
        with self._lock:
            if self._depth:
                raise LocalProtocolError("a store is not closed inside of a batch")
            self._closed = True
