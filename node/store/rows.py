"""The values that a store takes and returns, its bounds and keys, and how a record is kept in a row."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, TypeVar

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
"""Random bytes of an incarnation. Two equal incarnations are practically impossible, without a registry."""
QUERY_ROWS_MAX: Final = 1_000
"""Rows of one answer: about 1 MiB of ordinary records, read in some 50 ms. Ask for the next page to get more."""
DAY_S: Final = 86_400
"""Seconds of a day, by which `count_decisions_by_day` counts."""
STATUSES_MAX: Final = 16
"""Statuses that one query may name: a node has fewer."""
OBSERVATIONS_MAX: Final = 10_000
"""Observations that a store keeps: some ten reasons for each of a thousand assets."""
WITHHELD_BYTES_MAX: Final = 1_048_576
"""Bytes of the values in one withheld row, in canonical form. The limit is that of a body: a row is read as a whole."""
PRUNED_KEY: Final = "pruned"
"""The fact that says before which time records were removed."""

StructT = TypeVar("StructT", bound=CanonicalStruct)
Row = tuple[Any, ...]
_SIGNATURES: Final[Any] = tuple[tuple[bytes, str, bytes], ...]
_WITHHELD_COLUMNS: Final = ("intent", "asset", "partition", "obligation", "column", "rows", "values")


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
class FeedCursor:
    """The last position that was read in a peer's feed. If the incarnation of its store has changed, go back to 0."""

    incarnation: bytes
    position: int


@dataclass(frozen=True, slots=True)
class RecordRow:
    """A record as the store keeps it. It was checked when it was stored, and is not checked again.

    Attributes:
        place: grows in the order in which records were stored.
        at: the time that the record states.
        body: None if it was erased, or has not arrived.
    """

    row_number: int
    id: bytes
    kind: str
    member: str
    at: int
    header: bytes
    body: bytes | None

    def read_body(self, struct_type: type[StructT]) -> StructT | None:
        """The body; None if it is missing, sealed, or of another form."""
        return _try_decode(self.body or b"", struct_type)

    def read_header(self) -> Header | None:
        return _try_decode(self.header, Header)

    def has_outcome(self, outcome: str) -> bool:
        header = self.read_header()
        return header is not None and header.outcome == outcome


def iter_pages(query: Callable[[int, int], list[RecordRow]], size: int) -> Iterator[list[RecordRow]]:
    """All answers to a query of the store that takes a place and a limit."""
    after = 0
    while page := query(after, size):
        yield page
        if len(page) < size:
            return
        after = page[-1].row_number


def _try_decode(data: bytes, struct_type: type[StructT]) -> StructT | None:
    try:
        return msgspec.msgpack.decode(data, type=struct_type)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


@dataclass(frozen=True, slots=True)
class IntentRow:
    """The state of one of this node's intents. It is not shared with other nodes.

    Attributes:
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
class WithheldRow:
    """Data that an obligation kept out of an output. It stays on this node: no record, feed or bundle contains it."""

    intent: bytes
    asset: str
    obligation: str
    column: str
    rows: int
    values: tuple[str, ...] = ()
    partition: str = ""


@dataclass(frozen=True, slots=True)
class ObservationRow:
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


def get_coalition_id(record: SignedRecord) -> bytes:
    """The coalition that a record belongs to. The id of a genesis is also the id of its coalition."""
    return record.header.coalition if record.header.coalition is not None else record.id


def get_record_log(record: SignedRecord) -> Log:
    """The log that a record is kept in. Adverse records of every kind are kept in the governance log."""
    return record.kind.select_log(record.header.outcome)


def is_logged(record: SignedRecord, node_keys: Collection[bytes]) -> bool:
    """Whether a record becomes a leaf of the node's log, however it has come into the store."""
    return record.header.key in node_keys or "logged" in record.kind.traits


def compute_round_key(kind: str, coalition: bytes, intent: bytes, t: int) -> bytes:
    """The key for which the store keeps only one vote, or only one ask, of this node."""
    return sha256(pack([kind, coalition, intent, t]))


def compute_start_key(coalition: bytes, permit: bytes, asset: str, partition: str, attempt: int) -> bytes:
    """The key for which the store keeps only one start."""
    return sha256(pack(["start", coalition, permit, asset, partition, attempt]))


def compute_slot_subject(coalition: bytes, member: str, asset: str, partition: str, generation: int) -> bytes:
    """The subject under which the promoted actuations of a slot are filed.

    It is longer than any subject in a header.
    """
    return b"slot" + sha256(pack([coalition, member, asset, partition, generation]))


def compute_launch_subject(coalition: bytes, member: str, ticket: bytes) -> bytes:
    """The subject under which the first intents of the runs under a launch ticket are filed.

    It is longer than any subject in a header.
    """
    return b"launch" + sha256(pack([coalition, member, ticket]))


def require_kind(record: SignedRecord, kind: str) -> None:
    if record.header.kind != kind:
        raise LocalProtocolError(
            f"expected {add_indefinite_article(kind)}, got a record of kind {record.header.kind}"
        )


def encode_signatures(record: SignedRecord) -> bytes:
    """The signatures of a record as a store keeps them."""
    return pack([[s.key, s.suite, s.value] for s in record.signatures])


def build_feed_page(
    arrivals: Iterable[tuple[int, SignedRecord]], after: int, end: int, bytes_max: int
) -> FeedPage:
    """A page with as many of the found records as fit into `bytes_max` bytes, but at least one if there is one.

    It reads at most one record more than it returns.
    """
    records: list[SignedRecord] = []
    position, size = after, 0
    for arrival, record in arrivals:
        size += len(record.to_bytes())
        if records and size > bytes_max:
            break
        records.append(record)
        position = arrival
    # More records may have arrived since `end` was read. A cursor beyond the end does not change it.
    return FeedPage(records=tuple(records), next=position, end=max(end, position) if records else end)


def encode_withheld_values(row: WithheldRow) -> bytes:
    """The values of a withheld row, in canonical bytes.

    Raises:
        LocalProtocolError: more than `INTENT_PARTITIONS_MAX` values or `WITHHELD_BYTES_MAX` bytes, or one text too long.
    """
    packed = encode(list(row.values))
    if len(row.values) > INTENT_PARTITIONS_MAX or len(packed) > WITHHELD_BYTES_MAX:
        raise LocalProtocolError(
            f"cannot store {len(row.values)} withheld values ({len(packed)} bytes); the limits are"
            f" {INTENT_PARTITIONS_MAX} values and {WITHHELD_BYTES_MAX} bytes"
        )
    return packed


def normalize_status_filter(status: Collection[str] | None) -> tuple[str, ...] | None:
    """The statuses of a query, each once.

    Raises:
        LocalProtocolError: more than `STATUSES_MAX`.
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
    """A row of `records`."""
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
    """The record in a row of id, header, signatures and body.

    Raises:
        StoreError: the row is damaged.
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
    """The withheld data in a row of `withheld`, whose values are canonical bytes.

    Raises:
        StoreError: the row is damaged.
    """
    *leading_columns, packed = row
    try:
        values: Any = decode_value(packed, WITHHELD_BYTES_MAX) if isinstance(packed, bytes) else None
        # A column of SQLite holds a value of any type.
        return msgspec.convert(
            dict(zip(_WITHHELD_COLUMNS, (*leading_columns, values), strict=True)), WithheldRow
        )
    except (DecodeError, msgspec.ValidationError) as exc:
        raise StoreError(f"The withheld values for {row[1]!r} are corrupted in the store: {exc}") from exc


def get_column_values(row: Any) -> dict[str, Any]:
    """The fields of one of the dataclasses above, by name."""
    return {name: getattr(row, name) for name in row.__slots__}
