"""Defines the value types, limits, and keys of a node's store, and converts between records and database rows."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from comity.protocol.errors import DecodeError, LocalProtocolError, StoreError
from comity.protocol.limits import INTENT_PARTITIONS_MAX, RECORD_BYTES_MAX
from comity.protocol.serialization.encoding import (
    CanonicalStruct,
    decode_value,
    encode,
    pack,
    try_decode_fast,
)
from comity.protocol.serialization.envelope import Header, Signature, SignedRecord, assemble_record
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import Log
from comity.protocol.serialization.name_escaping import add_indefinite_article

INCARNATION_BYTES: Final = 16
"""The length of an incarnation ID, the random value that identifies one instance of a store. It is long enough to make
collisions practically impossible without a registry.
"""
QUERY_ROWS_MAX: Final = 1_000
"""The maximum number of rows that one query returns. That is about 1 MiB of typical records, which takes about 50 ms to
read. To get more, request the next page.
"""
DAY_S: Final = 86_400
"""The number of seconds in a day, which is the interval that `Store.count_decisions_by_day` groups by."""
STATUSES_MAX: Final = 16
"""The maximum number of statuses that one query can filter on. A node uses fewer statuses than this."""
OBSERVATIONS_MAX: Final = 10_000
"""The maximum number of audit mode observations in a store: about ten reasons for each of a thousand assets."""
WITHHELD_BYTES_MAX: Final = 1_048_576
"""The maximum size of the canonically encoded values in one row of withheld data. It matches the limit for a record
body, because a row is always read in full.
"""
PRUNED_KEY: Final = "pruned"
"""The metadata key for the time before which records were pruned."""

Row = tuple[Any, ...]
_SIGNATURES: Final[Any] = tuple[tuple[bytes, str, bytes], ...]
_WITHHELD_COLUMNS: Final = ("intent", "asset", "partition", "obligation", "column", "rows", "values")


@dataclass(frozen=True, slots=True)
class FeedPage:
    """One page of the records that peers download from this node, such as credentials and revocations.

    The full sequence of these records is called the feed.

    Attributes:
        records: the records, in the order in which they arrived at this node.
        next: the position after which the next page starts.
        end: the last position in the feed. If a peer has already read past this position, this store has lost its
            newest records, and the peer must restart from 0.
    """

    records: tuple[SignedRecord, ...]
    next: int
    end: int


@dataclass(frozen=True, slots=True)
class FeedCursor:
    """The last position that this node has read in a peer's record feed.

    `incarnation` is the random ID of the peer's store. If that ID changes, reading must restart from position 0.
    """

    incarnation: bytes
    position: int


@dataclass(frozen=True, slots=True)
class RecordRow:
    """A record as it is stored in the database. It was verified when it was stored, and is not verified again.

    Attributes:
        row_number: a number that increases in the order in which records were stored.
        at: the timestamp in the record's header.
        body: the encoded body, or `None` if it was erased or has not arrived.
    """

    row_number: int
    id: bytes
    kind: str
    member: str
    at: int
    header: bytes
    body: bytes | None

    def read_body[StructT: CanonicalStruct](self, struct_type: type[StructT]) -> StructT | None:
        """Decode the record's body, or return `None` if it is missing, sealed, or not of type `struct_type`."""
        return _try_decode(self.body or b"", struct_type)

    def read_header(self) -> Header | None:
        return _try_decode(self.header, Header)

    def has_outcome(self, outcome: str) -> bool:
        header = self.read_header()
        return header is not None and header.outcome == outcome


def iter_pages(query: Callable[[int, int], list[RecordRow]], size: int) -> Iterator[list[RecordRow]]:
    """Yield every page of results from a store query that takes a starting row number and a limit."""
    after = 0
    while page := query(after, size):
        yield page
        if len(page) < size:
            return
        after = page[-1].row_number


def _try_decode[StructT: CanonicalStruct](data: bytes, struct_type: type[StructT]) -> StructT | None:
    try:
        return msgspec.msgpack.decode(data, type=struct_type)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


@dataclass(frozen=True, slots=True)
class IntentRow:
    """The local state of one of this node's intents. It is not shared with other nodes.

    Attributes:
        run, step: the run and the step that submitted the intent.
        dedup: a key that is equal for intents that request the same work. The node decides what goes into the key.
        status: a status name that the node defines.
        state: the node's working state, which is opaque to the store.
        updated: the Unix time of the last update, in whole seconds.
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
    """The local state of an orchestrator run. It is not shared with other nodes.

    A run has one main row, plus one row for each intent that it is linked to.

    Attributes:
        intent: the ID of the linked intent, or empty in the main row.
        same: a key that is equal for runs that are waiting for the same decision. The node decides what goes into the
            key.
        state: the node's working state, which is opaque to the store.
        updated: the Unix time of the last update, in whole seconds.
    """

    run: str
    intent: bytes = b""
    same: bytes = b""
    state: bytes = b""
    updated: int = 0


@dataclass(frozen=True, slots=True)
class Head:
    """The latest committed version of an asset partition that this node knows of, whether its own or a partner's."""

    coalition: bytes
    asset: str
    partition: str
    generation: int
    actuation: bytes


@dataclass(frozen=True, slots=True)
class WithheldRow:
    """Data that an obligation removed from an output.

    The data never leaves this node: it is not included in any record, feed, or bundle.
    """

    intent: bytes
    asset: str
    obligation: str
    column: str
    rows: int
    values: tuple[str, ...] = ()
    partition: str = ""


@dataclass(frozen=True, slots=True)
class ObservationRow:
    """A tally of how often audit mode found that an asset would be restricted or blocked for one reason.

    The row is never sent to other nodes.

    Attributes:
        reason: a key that identifies the reason. The node decides which reasons share a key.
        state: the node's working state, which is opaque to the store.
        updated: the Unix time of the last update, in whole seconds.
    """

    asset: str
    reason: str
    state: bytes
    updated: int


def get_coalition_id(record: SignedRecord) -> bytes:
    """Return the ID of the coalition that a record belongs to. For a genesis record, that is the record's own ID."""
    return record.header.coalition if record.header.coalition is not None else record.id


def get_record_log(record: SignedRecord) -> Log:
    """Return the name of the log that a record belongs in, which is `governance` or `execution`.

    The governance log contains the records that every member needs. A record that objects to another record, such as a
    revocation, always goes in the governance log.
    """
    return record.kind.select_log(record.header.outcome)


def is_logged(record: SignedRecord, node_keys: Collection[bytes]) -> bool:
    """Check whether a record must be added to the node's append-only log, however it reached the store.

    That is the case if one of `node_keys` signed the record, or if records of its kind are always logged.
    """
    return record.header.key in node_keys or "logged" in record.kind.traits


def compute_round_key(kind: str, coalition: bytes, intent: bytes, t: int) -> bytes:
    """Compute the uniqueness key that limits this node to one vote, or one vote request, per voting round."""
    return sha256(pack([kind, coalition, intent, t]))


def compute_start_key(coalition: bytes, permit: bytes, asset: str, partition: str, attempt: int) -> bytes:
    """Compute the uniqueness key that limits the store to one start record per permit, partition, and attempt."""
    return sha256(pack(["start", coalition, permit, asset, partition, attempt]))


def compute_slot_subject(coalition: bytes, member: str, asset: str, partition: str, generation: int) -> bytes:
    """Compute the index key for finding committed versions by writer, asset, partition, and version number.

    The key goes in the same index as the IDs from the `subject` field of record headers. It is longer than those IDs,
    so it can't collide with them.
    """
    return b"slot" + sha256(pack([coalition, member, asset, partition, generation]))


def compute_launch_subject(coalition: bytes, member: str, ticket: bytes) -> bytes:
    """Compute the index key for finding the runs that used a launch ticket.

    Each such run's first intent is stored under this key. The key shares an index with the IDs from the `subject` field
    of record headers, but can't collide with those IDs because it is longer.
    """
    return b"launch" + sha256(pack([coalition, member, ticket]))


def require_kind(record: SignedRecord, kind: str) -> None:
    if record.header.kind != kind:
        raise LocalProtocolError(
            f"expected {add_indefinite_article(kind)}, got a record of kind {record.header.kind}"
        )


def encode_signatures(record: SignedRecord) -> bytes:
    """Encode a record's signatures in the format that the store uses."""
    return pack([[s.key, s.suite, s.value] for s in record.signatures])


def build_feed_page(
    arrivals: Iterable[tuple[int, SignedRecord]], after: int, end: int, bytes_max: int
) -> FeedPage:
    """Build one page of the feed, which is the sequence of records that peers read from this node.

    The page takes as many records from the iterable `arrivals` as fit in `bytes_max` bytes, and at least one if any is
    available. At most one record is consumed from `arrivals` without being included.
    """
    records: list[SignedRecord] = []
    position = after
    size = 0
    for arrival, record in arrivals:
        size += len(record.to_bytes())
        if records and size > bytes_max:
            break
        records.append(record)
        position = arrival
    # More records may have arrived since `end` was read. A cursor that is beyond the end must not change `end`.
    return FeedPage(records=tuple(records), next=position, end=max(end, position) if records else end)


def encode_withheld_values(row: WithheldRow) -> bytes:
    """Encode the values in a row of withheld data as canonical bytes.

    Raises:
        LocalProtocolError: if there are more than `INTENT_PARTITIONS_MAX` values or `WITHHELD_BYTES_MAX` bytes, or a
            string is too long.
    """
    packed = encode(list(row.values))
    if len(row.values) > INTENT_PARTITIONS_MAX or len(packed) > WITHHELD_BYTES_MAX:
        raise LocalProtocolError(
            f"cannot store {len(row.values)} withheld values ({len(packed)} bytes); the limits are"
            f" {INTENT_PARTITIONS_MAX} values and {WITHHELD_BYTES_MAX} bytes"
        )
    return packed


def normalize_status_filter(status: Collection[str] | None) -> tuple[str, ...] | None:
    """Deduplicate and sort the statuses that a query filters on.

    Raises:
        LocalProtocolError: if there are more than `STATUSES_MAX` statuses.
    """
    if status is None:
        return None
    statuses = tuple(sorted(set(status)))
    if len(statuses) > STATUSES_MAX:
        raise LocalProtocolError(
            f"the query filters on {len(statuses)} statuses, but the limit is {STATUSES_MAX}"
        )
    return statuses


def build_record_columns(
    record: SignedRecord, row: int, arrival: int | None, own_index: int | None
) -> dict[str, Any]:
    """Return the column values for inserting a record into the `records` table."""
    header = record.header
    return {
        "row": row,
        "id": record.id,
        "kind": header.kind,
        "log": get_record_log(record),
        "coalition": get_coalition_id(record),
        "member": header.member,
        "key": header.key,
        "at": header.at,
        "adverse": int(record.kind.is_adverse(header.outcome)),
        "name": header.name,
        "number": header.number,
        "arrival": arrival,
        "own_index": own_index,
        "erased": 0,
        "header": record.header_bytes,
        "signatures": encode_signatures(record),
        "body": record.body_bytes,
    }


def build_record_row(record: SignedRecord, row: int) -> RecordRow:
    header = record.header
    return RecordRow(
        row, record.id, header.kind, header.member, header.at, record.header_bytes, record.body_bytes
    )


def decode_record_row(row: Row) -> SignedRecord:
    """Decode a signed record from a database row that contains its ID, header, signatures, and body.

    Raises:
        StoreError: if the row is corrupted.
    """
    record_id, header, signatures, body = row
    try:
        plain: Any = try_decode_fast(signatures, _SIGNATURES, RECORD_BYTES_MAX)
        value: Any = plain if plain is not None else decode_value(signatures, RECORD_BYTES_MAX)
        record = assemble_record(header, body, tuple(Signature(key, suite, sig) for key, suite, sig in value))
    except (DecodeError, TypeError, ValueError) as exc:
        raise StoreError(f"Record {record_id.hex()[:16]} is corrupted in the store: {exc}") from exc
    if record.id != record_id:
        raise StoreError(
            f"Record {record_id.hex()[:16]} is corrupted in the store: its content does not match its ID."
        )
    return record


def decode_withheld_row(row: Row) -> WithheldRow:
    """Decode a row of the `withheld` table, in which the values are stored as canonical bytes.

    Raises:
        StoreError: if the row is corrupted.
    """
    *leading_columns, packed = row
    try:
        values: Any = decode_value(packed, WITHHELD_BYTES_MAX) if isinstance(packed, bytes) else None
        # Validate the types, because a SQLite column can contain a value of any type.
        return msgspec.convert(
            dict(zip(_WITHHELD_COLUMNS, (*leading_columns, values), strict=True)), WithheldRow
        )
    except (DecodeError, msgspec.ValidationError) as exc:
        raise StoreError(f"The withheld values for {row[1]!r} are corrupted in the store: {exc}") from exc


def get_column_values(row: Any) -> dict[str, Any]:
    """Return the fields of one of this module's row dataclasses as a dictionary, keyed by column name."""
    return {name: getattr(row, name) for name in row.__slots__}
