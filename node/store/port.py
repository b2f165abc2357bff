"""The store port: the interface to the data that a node keeps.

Methods are synchronous. A write survives a crash of the process. With `durable` it also survives a loss of power, at
the cost of an fsync, so such a call belongs into a worker thread.

The order of answers depends only on the set of records. Only the feed and `Filed.place` show the order of arrival.

Adapters: `sqlite` (a file), and one in memory for tests and simulations. The same test suite covers both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

import msgspec

from comity.node.store.notes import TableRow
from comity.protocol.encoding import Form, encode, pack
from comity.protocol.envelope import Header, SignedRecord
from comity.protocol.errors import LocalProtocolError
from comity.protocol.identifiers import sha256
from comity.protocol.kinds import Log
from comity.protocol.limits import ITEMS_MAX

INCARNATION_BYTES: Final = 16
"""Random bytes of an incarnation. Two equal incarnations are practically impossible, without a registry."""
QUERY_ROWS_MAX: Final = 1_000
"""Rows of one answer: about 1 MiB of ordinary records, read in some 50 ms. Ask for the next page to get more."""
DAY_S: Final = 86_400
"""Seconds of a day, by which `decisions_by_day` counts."""
STATUSES_MAX: Final = 16
"""Statuses that one query may name: a node has fewer."""
OBSERVATIONS_MAX: Final = 10_000
"""Observations that a store keeps: some ten reasons for each of a thousand assets."""
WITHHELD_BYTES_MAX: Final = 1_048_576
"""Bytes of the values in one withheld row, in canonical form. The limit is that of a body: a row is read as a whole."""

FormT = TypeVar("FormT", bound=Form)
RowT = TypeVar("RowT", bound=TableRow)


@dataclass(frozen=True, slots=True)
class FeedPage:
    """A part of the feed.

    Attributes:
        records: in the order of their arrival here.
        next: the position after which the next page begins.
        end: the last position in the feed. If a cursor lies beyond it, the store has lost its newest records since:
            go back to 0.
    """

    records: tuple[SignedRecord, ...]
    next: int
    end: int


@dataclass(frozen=True, slots=True)
class Cursor:
    """The position up to which a peer's feed was read.

    Attributes:
        incarnation: the incarnation of the peer's store. If it has changed, positions are invalid: go back to 0.
        position: the last position that was read.
    """

    incarnation: bytes
    position: int


@dataclass(frozen=True, slots=True)
class Filed:
    """A record as the store keeps it. It was checked when it was stored, and is not checked again.

    Attributes:
        place: grows in the order in which records were stored.
        at: the time that the record states.
        body: None if it was erased, or has not arrived.
    """

    place: int
    id: bytes
    kind: str
    member: str
    at: int
    header: bytes
    body: bytes | None

    def read(self, form: type[FormT]) -> FormT | None:
        """The body; None if it is missing, sealed, or of another form."""
        return _read(self.body or b"", form)

    def read_header(self) -> Header | None:
        return _read(self.header, Header)

    def has_outcome(self, outcome: str) -> bool:
        header = self.read_header()
        return header is not None and header.outcome == outcome


def _read(data: bytes, form: type[FormT]) -> FormT | None:
    try:
        return msgspec.msgpack.decode(data, type=form)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


@dataclass(frozen=True, slots=True)
class IntentRow:
    """The state of one of this node's intents. It is not shared with other nodes.

    Attributes:
        intent: id of the intent record.
        run, step: the run and the step that asked for the intent.
        dedup: equal for intents that ask for the same work. The node decides what is compared.
        status: a word that the node chooses.
        state: the node's working state, opaque here.
        updated: whole seconds since 1970.
    """

    intent: bytes
    run: str
    step: str
    dedup: bytes
    status: str
    state: bytes
    updated: int


@dataclass(frozen=True, slots=True)
class RunRow:
    """The state of an orchestrator's run, or of a run together with an intent. It is not shared with other nodes.

    Attributes:
        intent: id of the intent record; empty in the row of the run itself.
        same: equal for runs that wait for the same decision. The node decides what is compared.
        state: the node's working state, opaque here.
        updated: whole seconds since 1970.
    """

    run: str
    intent: bytes = b""
    same: bytes = b""
    state: bytes = b""
    updated: int = 0


@dataclass(frozen=True, slots=True)
class Head:
    """The newest promoted actuation of a slot that this node knows, its own or a partner's."""

    coalition: bytes
    asset: str
    partition: str
    generation: int
    actuation: bytes


@dataclass(frozen=True, slots=True)
class Withheld:
    """Data that an obligation kept out of an output. It stays on this node: no record, feed or bundle contains it."""

    intent: bytes
    asset: str
    obligation: str
    column: str
    rows: int
    values: tuple[str, ...] = ()
    partition: str = ""


@dataclass(frozen=True, slots=True)
class Observation:
    """How often one reason would have counted against an asset under observation. It stays on this node.

    Attributes:
        reason: the node decides what makes two reasons equal.
        state: the node's working state, opaque here.
        updated: whole seconds since 1970.
    """

    asset: str
    reason: str
    state: bytes
    updated: int


class Store(Protocol):
    """The storage that a node needs.

    Raises:
        StoreError: any method may raise it. The disk failed, or the file is not a store of this node. The node stops.
    """

    @property
    def incarnation(self) -> bytes:
        """16 random bytes. The positions of the feed are valid for this incarnation only.

        A store that may have lost its newest records, or is a copy of another store, gets a new incarnation when it is
        opened.
        """
        ...

    @property
    def copied(self) -> int:
        """The time when this store was found to be a copy, in whole seconds since 1970; 0 if it is not a copy.

        A copy may lack records that were written to the other store later. So new numbers begin above the numbers that
        may be used there (`drafts`). Intents that may be finished there are not resumed (`past_intents`).
        """
        ...

    def take_for_copy(self, at: int) -> None:
        """Mark this store durably as a copy since `at`, for example an empty store that replaces a lost one."""
        ...

    def batch(self, *, durable: bool = False) -> AbstractContextManager[None]:
        """Write all changes inside the batch together. If an exception leaves the batch, none of them is written.

        Only the thread that opened the batch writes meanwhile. Calls inside may not be more durable than the batch.
        If a write inside fails, the whole batch fails, even if the exception was caught.
        """
        ...

    # Records

    def put(
        self, records: Iterable[SignedRecord], *, durable: bool = False, own: bool = False
    ) -> tuple[bytes, ...]:
        """Keep records, and return the ids of the new ones.

        The first copy of a record stays unchanged. If its body is missing and was not erased here, the body is taken
        from a later copy.

        `own` means that this node is the author. The record then gets the next index in this node's governance or
        execution log for the coalition. Indices begin at 0 and have no gaps.
        """
        ...

    def get(self, ids: Iterable[bytes]) -> list[SignedRecord]:
        """The records that are held, in the order asked for."""
        ...

    def holds(self, ids: Iterable[bytes]) -> frozenset[bytes]:
        """The ids of those records that are held, with or without a body."""
        ...

    def ids(self, first: bytes, last: bytes, limit: int) -> list[tuple[bytes, str]]:
        """Ids of records from `first` to `last`, both included, in ascending order, each with its kind."""
        ...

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
        """Records whose header names the subject, in the order of their ids, after the id `after`.

        Args:
            member: only records by this member. Many records by other members then cannot push them out of the answer.
            execution: only records of the execution log. Adverse records are not in it, and any member may publish many
                of them.
        """
        ...

    def filed(self, subject: bytes, after: int = 0, limit: int = QUERY_ROWS_MAX) -> list[Filed]:
        """The records that `about(subject)` would find, after a given place (0: all).

        They are in the order in which they were stored. So reading a few of very many records costs only a few reads.
        """
        ...

    def file_under(self, subject: bytes, record: bytes) -> None:
        """Let `about(subject)` find a held record whose header does not name the subject. This is permanent."""
        ...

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
        """Records of a kind from the time `since` on, sorted by the time that they state and by id, both descending.

        `before` is the (`at`, id) of the last record on the previous page. A search by `name` uses an index for
        governance records. For other kinds it reads all records of the kind.
        """
        ...

    def count(self, kind: str, *, since: int, before: tuple[int, bytes], limit: int) -> int:
        """Count the records of a kind from the time `since` on, and before an (`at`, id) as in `of_kind`.

        It stops at `limit`: to count 10,000 records takes some milliseconds.
        """
        ...

    def erase_body(self, record: bytes) -> bool:
        """Erase the body of a record, durably and permanently. Returns whether there was a body.

        Raises:
            LocalProtocolError: records of its kind keep their body.
        """
        ...

    def feed(self, coalition: bytes, after: int, *, records_max: int, bytes_max: int) -> FeedPage:
        """Records of a coalition's governance logs in the order of their arrival here, after the position `after`.

        The page has at most `records_max` records and `bytes_max` encoded bytes, but at least one record if there is
        one.
        """
        ...

    def headers(self, coalition: bytes, count: int) -> list[tuple[bytes, bytes, bytes]]:
        """The first records of the feed: id, header, and `signature_bytes`. Nothing is checked."""
        ...

    def own_log(self, coalition: bytes, log: Log, first: int = 0, limit: int = QUERY_ROWS_MAX) -> list[bytes]:
        """Ids of this node's own records in one of its logs, from the index `first`."""
        ...

    def own_log_size(self, coalition: bytes, log: Log) -> int: ...

    # Records by asset (`by_asset`). The time of an answer does not grow with the records of other assets.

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
        """Ids of all members' intents for an asset or of a run, in the order of `of_kind`. A limit of -1 is none.

        An intent for several partitions counts for each `partition` from its first to its last.
        """
        ...

    def runs_asking(self, coalition: bytes, beginning: str) -> list[str]:
        """The runs that intents name and that begin with a text, in their order. At most `QUERY_ROWS_MAX`."""
        ...

    def versions(self, coalition: bytes, asset: str, after: int, limit: int) -> list[Filed]:
        """The promoted actuations of an asset in all realms, after a place and in the order of `filed`."""
        ...

    def versions_with_subjects(self, coalition: bytes, after: int, limit: int) -> list[Filed]:
        """As `versions`, those of all assets that name an index of subjects."""
        ...

    def made_from(self, version: bytes, after: int, limit: int) -> list[Filed]:
        """As `versions`, those that have a version among their inputs."""
        ...

    def add_input(self, version: bytes, made: bytes) -> None:
        """Let `made_from(version)` find a held actuation whose body does not name the version."""
        ...

    def readers(self, versions: Iterable[bytes]) -> set[int]:
        """The places of the intents and actuations that read one of some versions."""
        ...

    def at_places(self, places: Iterable[int]) -> list[Filed]:
        """The records that are held, in the order asked for."""
        ...

    # The feeds of peers

    def cursor(self, peer: str, coalition: bytes) -> Cursor | None:
        """The position up to which the peer's feed of a coalition was read; None if it was never read."""
        ...

    def set_cursor(self, peer: str, coalition: bytes, cursor: Cursor) -> None: ...

    # What is said once

    def vote_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Keep this node's vote on (coalition, intent, t), or return the vote that was kept before.

        Only the returned vote may be sent.

        Raises:
            LocalProtocolError: not a vote.
        """
        ...

    def ask_once(self, intent: bytes, t: int, record: SignedRecord) -> SignedRecord:
        """Keep this node's ask for (coalition, intent, t), or return the ask that was kept before.

        Raises:
            LocalProtocolError: not an ask.
        """
        ...

    def start_once(
        self,
        permit: bytes,
        asset: str,
        partition: str,
        attempt: int,
        record: SignedRecord,
        also: Sequence[str] = (),
    ) -> SignedRecord:
        """Keep the start of an attempt under a permit, durably, or return the start that was kept before.

        Work begins only if the returned record is `record` itself.

        Args:
            also: further partitions that the start covers. It is kept for all partitions or for none.

        Raises:
            LocalProtocolError: not a start.
        """
        ...

    # What this node knows for itself

    def save(self, row: TableRow) -> None:
        """Keep one of the `notes`. It replaces the row with the same key."""
        ...

    def find(self, form: type[RowT], *key: object) -> RowT | None:
        """The row with a key, which is the values of its first fields."""
        ...

    def forget(self, form: type[TableRow], *key: object) -> None: ...

    def save_intent(self, row: IntentRow) -> None:
        """Keep the newest state of an intent of this node."""
        ...

    def intent(self, intent: bytes) -> IntentRow | None: ...

    def intents(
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
        ...

    def standings(self) -> dict[str, int]:
        """The number of this node's intents by status. It reads all of them: a quarter of a second for a million."""
        ...

    def decisions_by_day(self, begin: int, end: int) -> dict[tuple[int, str], int]:
        """The number of held permits and refusals by day and kind, from the time `begin` to before `end`.

        Days are counted since 1970, in UTC, by the time that the records state. Days without any are left out.
        """
        ...

    def save_run(self, row: RunRow) -> None:
        """Keep the newest state of a run, or of a run together with an intent."""
        ...

    def run(self, run: str) -> RunRow | None:
        """The row of a run itself, without those of its intents; None if there is no row."""
        ...

    def of_run(self, run: str) -> list[RunRow]:
        """All rows of a run: the row of the run itself, and then the rows with an intent, in the order of its id."""
        ...

    def runs(self, *, same: bytes | None = None, limit: int = QUERY_ROWS_MAX) -> list[RunRow]:
        """The rows of runs themselves, without those of their intents, the last updated first."""
        ...

    def forget_run(self, run: str) -> None:
        """Delete the row of a run itself. The rows with an intent stay."""
        ...

    def raise_head(self, head: Head) -> Head:
        """Keep a slot's head if its generation is higher than that of the kept head. Returns the head in force.

        If both have the same generation, the first head stays: the caller has seen two actuations of one slot.
        """
        ...

    def heads(
        self, asset: str, partition: str | None = None, *, coalition: bytes | None = None, limit: int = -1
    ) -> list[Head]:
        """Heads of an asset in the order of coalition and partition, all of them without a limit."""
        ...

    def heads_below(self, domain: str, coalition: bytes, *, limit: int, after: str = "") -> list[Head]:
        """The first heads below a trust domain in one coalition, by asset and partition, after the asset `after`."""
        ...

    def save_withheld(self, rows: Iterable[Withheld]) -> None:
        """Keep withheld data. A new row replaces the row with the same (intent, asset, partition, obligation, column).

        Raises:
            LocalProtocolError: more than `ITEMS_MAX` values, or more than `WITHHELD_BYTES_MAX` bytes.
        """
        ...

    def withheld(self, asset: str | None = None, *, skip: int, limit: int) -> list[tuple[int, Withheld]]:
        """Withheld data, each with the time when its intent last changed, the newest first."""
        ...

    def forget_withheld(self, before: int) -> None:
        """Erase the withheld values of intents that last changed before a time. The numbers of rows stay."""
        ...

    def save_observation(self, row: Observation) -> None:
        """Keep the newest state of an observation, by its asset and its reason."""
        ...

    def observations(self, asset: str | None = None) -> list[Observation]:
        """The observations, the last updated first, at most `OBSERVATIONS_MAX`."""
        ...

    def forget_observations(self, before: int) -> None:
        """Delete observations that were last updated before a time, and the oldest beyond `OBSERVATIONS_MAX`."""
        ...

    def maintain(self) -> None:
        """Do the maintenance that would otherwise delay a write.

        Call it every few seconds, from a worker thread.
        """
        ...

    def close(self) -> None:
        """Close the store and release its lock. A second call does nothing."""
        ...


def coalition_of(record: SignedRecord) -> bytes:
    """The coalition that a record belongs to. The id of a genesis is also the id of its coalition."""
    return record.header.coalition if record.header.coalition is not None else record.id


def log_of(record: SignedRecord) -> Log:
    """The log that a record is kept in. Adverse records of every kind are kept in the governance log."""
    return record.kind.log_of(record.header.outcome)


def round_slot(kind: str, coalition: bytes, intent: bytes, t: int) -> bytes:
    """The key for which the store keeps only one vote, or only one ask, of this node."""
    return sha256(pack([kind, coalition, intent, t]))


def start_slot(coalition: bytes, permit: bytes, asset: str, partition: str, attempt: int) -> bytes:
    """The key for which the store keeps only one start."""
    return sha256(pack(["start", coalition, permit, asset, partition, attempt]))


def slot_subject(coalition: bytes, member: str, asset: str, partition: str, generation: int) -> bytes:
    """The subject under which the promoted actuations of a slot are filed.

    It is longer than any subject in a header.
    """
    return b"slot" + sha256(pack([coalition, member, asset, partition, generation]))


def launch_subject(coalition: bytes, member: str, ticket: bytes) -> bytes:
    """The subject under which the first intents of the runs under a launch ticket are filed.

    It is longer than any subject in a header.
    """
    return b"launch" + sha256(pack([coalition, member, ticket]))


def about_of_all(
    store: Store, subject: bytes, members: Iterable[str], kind: str | None = None
) -> list[SignedRecord]:
    """Records of the execution log that name a subject. If there are too many, the first ones of each member.

    So a member that writes many records about a subject does not hide the records of other members.
    """
    found = store.about(subject, kind, execution=True)
    if len(found) < QUERY_ROWS_MAX:
        return found
    return [each for name in members for each in store.about(subject, kind, member=name, execution=True)]


def require_kind(record: SignedRecord, kind: str) -> None:
    """Check that a record has the expected kind.

    Raises:
        LocalProtocolError: the record has another kind.
    """
    if record.header.kind != kind:
        raise LocalProtocolError(f"a record of kind {record.header.kind} where a {kind} is kept")


def require_erasable(record: SignedRecord) -> None:
    """Check that the body of a record may be erased. Bodies that a quorum's state rests on are kept.

    Raises:
        LocalProtocolError: records of its kind keep their body.
    """
    if not record.kind.erasable:
        raise LocalProtocolError(f"a record of kind {record.header.kind} keeps its body")


def signature_bytes(record: SignedRecord) -> bytes:
    """The signatures of a record as a store keeps them."""
    return pack([[s.key, s.suite, s.value] for s in record.signatures])


def cut_page(found: Iterable[tuple[int, SignedRecord]], after: int, end: int, bytes_max: int) -> FeedPage:
    """A page with as many of the found records as fit into `bytes_max` bytes, but at least one if there is one.

    It reads at most one record more than it returns.
    """
    records: list[SignedRecord] = []
    position, size = after, 0
    for arrival, record in found:
        size += len(record.encoded())
        if records and size > bytes_max:
            break
        records.append(record)
        position = arrival
    # More records may have arrived since `end` was read. A cursor beyond the end does not change it.
    return FeedPage(records=tuple(records), next=position, end=max(end, position) if records else end)


def withheld_bytes(row: Withheld) -> bytes:
    """The values of a withheld row, in canonical bytes.

    Raises:
        LocalProtocolError: more than `ITEMS_MAX` values or `WITHHELD_BYTES_MAX` bytes, or one text too long.
    """
    packed = encode(list(row.values))
    if len(row.values) > ITEMS_MAX or len(packed) > WITHHELD_BYTES_MAX:
        raise LocalProtocolError(
            f"{len(row.values)} withheld values of {len(packed)} bytes; "
            f"at most {ITEMS_MAX} of {WITHHELD_BYTES_MAX} are kept"
        )
    return packed


def wanted_statuses(status: Collection[str] | None) -> tuple[str, ...] | None:
    """The statuses of a query, each once.

    Raises:
        LocalProtocolError: more than `STATUSES_MAX`.
    """
    if status is None:
        return None
    wanted = tuple(sorted(set(status)))
    if len(wanted) > STATUSES_MAX:
        raise LocalProtocolError(f"{len(wanted)} statuses in one query; at most {STATUSES_MAX} are allowed")
    return wanted
