"""Records and withheld data as rows of a store's `tables`."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from comity.node.store.port import WITHHELD_BYTES_MAX, Filed, Withheld, coalition_of, log_of, signature_bytes
from comity.protocol.encoding import decode_plain, decode_value
from comity.protocol.envelope import Signature, SignedRecord, assemble
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.limits import RECORD_BYTES_MAX

Row = tuple[Any, ...]
_SIGNATURES: Final[Any] = tuple[tuple[bytes, str, bytes], ...]
_WITHHELD: Final = ("intent", "asset", "partition", "obligation", "column", "rows", "values")


def record_values(
    record: SignedRecord, row: int, arrival: int | None, own_index: int | None
) -> dict[str, Any]:
    """A row of `records`."""
    header = record.header
    return {
        "row": row,
        "id": record.id,
        "kind": header.kind,
        "log": log_of(record),
        "coalition": coalition_of(record),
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
        "signatures": signature_bytes(record),
        "body": record.body_bytes,
    }


def filed_of(record: SignedRecord, row: int) -> Filed:
    header = record.header
    return Filed(
        row, record.id, header.kind, header.member, header.at, record.header_bytes, record.body_bytes
    )


def record_of(row: Row) -> SignedRecord:
    """The record in a row of id, header, signatures and body.

    Raises:
        StoreError: the row is damaged.
    """
    record_id, header, signatures, body = row
    try:
        plain: Any = decode_plain(signatures, _SIGNATURES, RECORD_BYTES_MAX)
        value: Any = plain if plain is not None else decode_value(signatures, RECORD_BYTES_MAX)
        record = assemble(header, body, tuple(Signature(key, suite, sig) for key, suite, sig in value))
    except (DecodeError, TypeError, ValueError) as exc:
        raise StoreError(f"record {record_id.hex()[:16]} is damaged in the store: {exc}") from exc
    if record.id != record_id:
        raise StoreError(f"record {record_id.hex()[:16]} is damaged in the store: its id is another")
    return record


def withheld_of(row: Row) -> Withheld:
    """The withheld data in a row of `withheld`, whose values are canonical bytes.

    Raises:
        StoreError: the row is damaged.
    """
    *known, packed = row
    try:
        values: Any = decode_value(packed, WITHHELD_BYTES_MAX) if isinstance(packed, bytes) else None
        # A column of SQLite holds a value of any type.
        return msgspec.convert(dict(zip(_WITHHELD, (*known, values), strict=True)), Withheld)
    except (DecodeError, msgspec.ValidationError) as exc:
        raise StoreError(f"what was withheld from {row[1]!r} is damaged in the store: {exc}") from exc
