"""Canonical MessagePack: every value has exactly one encoding.

The value model is small on purpose: booleans, integers of 64 bits signed, UTF-8 text, byte strings, arrays,
and maps with text keys. There is no nil (absent values are left out), no float and no extension type. Map
keys are unique and sorted by their UTF-8 bytes; every length and integer takes its shortest form.

`decode` reads, checks the type, writes again and compares (law 1): bytes that another encoder could have
written for the same value are rejected, so one value has one digest. Nothing is ever re-encoded in order to
verify a signature; the bytes themselves travel.

Spec: docs/spec/encoding.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final, TypeAlias, TypeGuard, TypeVar

import msgpack
import msgspec

from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import DEPTH_MAX, INT_MAX, INT_MIN, INTENT_PARTITIONS_MAX, STRING_BYTES_MAX
from comity.protocol.serialization.encoded_size import check_encoded_limits

Value: TypeAlias = "bool | int | str | bytes | list[Any] | dict[str, Any]"

T = TypeVar("T")

_SHORT_STRING_CHARS: Final = STRING_BYTES_MAX // 4
"""UTF-8 takes at most four bytes for one code point: a text of fewer characters fits."""


# gc=False: a frozen object refers to older objects only, so it cannot be part of a cycle.
class CanonicalStruct(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Base of every structure that is written in canonical MessagePack.

    A required field is always written. An optional one has the empty value of its type as its default, or
    None, and is absent when it is empty: no optional field, known or not, is ever written empty. Unknown
    fields are kept in the bytes, which are never rewritten, and are ignored by this reader unless a field
    `critical` of the same map, a list of names, lists them.
    """


def pack(value: Value) -> bytes:
    """Write an already canonical value (sorted maps, allowed types).

    Raises:
        LocalProtocolError: the value is outside of the model.
    """
    try:
        packed: bytes = msgpack.packb(value, use_bin_type=True, strict_types=False)
    except (TypeError, ValueError, OverflowError, RecursionError) as exc:
        raise LocalProtocolError(f"cannot encode value: {exc}") from exc
    return packed


def encode(obj: msgspec.Struct | Value) -> bytes:
    """Write a form, or a plain value, canonically.

    Raises:
        LocalProtocolError: the value holds a float, a null, an integer beyond 64 bits signed, a text longer than
            `STRING_BYTES_MAX`, or a map with keys that are not text; or it is nested deeper than `DEPTH_MAX`.
    """
    encoded = _encode_fast(obj) if isinstance(obj, CanonicalStruct) else None
    if encoded is not None:
        return encoded
    value = msgspec.to_builtins(obj, builtin_types=(bytes,), order="sorted")
    problem = _find_value_problem(value, 0)
    if problem is not None:
        raise LocalProtocolError(f"cannot encode value: {problem}")
    return pack(value)


def decode_value(data: bytes, bytes_max: int, array_max: int = INTENT_PARTITIONS_MAX) -> Value:
    """Read one canonical value. `array_max` bounds the length of each array in it.

    Raises:
        DecodeError: longer than `bytes_max`, malformed, outside of the value model, nested deeper than
            `DEPTH_MAX`, or not canonical.
    """
    value = _unpack(data, bytes_max, array_max)
    _require_canonical(value, data)
    return value


def _require_canonical(value: Value, data: bytes) -> None:
    problem = _find_value_problem(value, 0)
    if problem is not None:
        raise DecodeError(problem)
    if pack(value) != data:
        raise DecodeError("not canonical: the encoding is not the shortest possible, or a key is duplicated")


def decode(data: bytes, schema: type[T], bytes_max: int, array_max: int = INTENT_PARTITIONS_MAX) -> T:
    """Read one canonical value of the given form.

    Raises:
        DecodeError: as `decode_value`; or the value is not of the form; or a field is written although it equals
            its default; or a field named in `critical` is not known here.
    """
    typed = try_decode_fast(data, schema, bytes_max, array_max)
    if typed is not None:
        return typed
    value = _unpack(data, bytes_max, array_max)
    try:
        # Without `builtin_types` a base64 text would be accepted for bytes.
        typed = msgspec.convert(value, schema, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, ValueError, TypeError, RecursionError, OverflowError) as exc:
        raise DecodeError(f"not a {schema.__name__}: {exc}") from exc
    round_tripped = msgspec.to_builtins(typed, builtin_types=(bytes,), order="sorted")
    if pack(round_tripped) == data:
        # The form has a field for every value, its types are within the model, and the bytes are canonical.
        return typed
    # The data is outside of the model, not canonical, or has fields that this reader does not know.
    _require_canonical(value, data)
    _compare_known_fields(round_tripped, value, schema.__name__)
    return typed


_decoders: dict[type[Any], msgspec.msgpack.Decoder[Any]] = {}
"""One decoder for each form that was read: making a decoder takes longer than reading."""


def _get_decoder(schema: type[T]) -> msgspec.msgpack.Decoder[T]:
    decoder = _decoders.get(schema)
    if decoder is None:
        decoder = _decoders[schema] = msgspec.msgpack.Decoder(schema)
    return decoder


_encoder = msgspec.msgpack.Encoder(order="sorted")


def _encode_fast(struct: CanonicalStruct) -> bytes | None:
    """Write a form on a fast path. Return None if it is long, or if a value is not of its field's type.

    Most forms take this path; `encode` checks the others fully. The types of fields are within the value model, so a
    form that can be read back is, too. A test checks that both encoders write the same bytes.
    """
    try:
        data = _encoder.encode(struct)
        if len(data) > STRING_BYTES_MAX:
            return None
        _get_decoder(type(struct)).decode(data)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError, OverflowError):
        return None
    return data


def try_decode_fast(
    data: bytes, schema: type[T], bytes_max: int, array_max: int = INTENT_PARTITIONS_MAX
) -> T | None:
    """Read a form on a fast path. Return None if it is long, has unknown fields, or would be written differently.

    Most forms take this path. The data is read straight into its type, so nothing is built that the form has no field
    for. Data longer than the bounds of arrays and texts is left to the full check, which counts them.
    None does not mean that the data is wrong: `decode_value` or `decode` then checks the data fully.
    """
    if len(data) > min(bytes_max, array_max, STRING_BYTES_MAX):
        return None
    try:
        typed = _get_decoder(schema).decode(data)
        return typed if _encoder.encode(typed) == data else None
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError, OverflowError):
        return None


def _unpack(data: bytes, bytes_max: int, array_max: int) -> Value:
    if len(data) > bytes_max:
        raise DecodeError(f"the data is {len(data)} bytes, but the limit is {bytes_max}")
    check_encoded_limits(data, array_max)
    try:
        value: Value = msgpack.unpackb(
            data,
            raw=False,
            use_list=True,
            strict_map_key=True,
            max_str_len=min(len(data), STRING_BYTES_MAX),
            max_bin_len=len(data),
            # A list is allocated as soon as its length is read, so nested lists with false lengths must stay cheap.
            max_array_len=min(len(data), array_max),
            max_map_len=len(data),
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, OverflowError, msgpack.UnpackException) as exc:
        # ExtraData, StackError, FormatError, OutOfData and bad UTF-8 are all ValueErrors or UnpackExceptions.
        raise DecodeError(f"malformed MessagePack: {type(exc).__name__}") from exc
    return value


def _find_value_problem(value: Any, depth: int) -> str | None:
    """The reason why a value is outside of the value model, or None."""
    kind: type[object] = value.__class__
    if kind is str:
        return "a string is too long" if _is_too_long(value) else None
    if kind is bytes or kind is bool:
        return None
    if kind is int:
        return None if INT_MIN <= value <= INT_MAX else "an integer is outside the signed 64-bit range"
    if depth >= DEPTH_MAX:
        return f"nested more than {DEPTH_MAX} levels deep"
    if kind is list or kind is tuple:
        for item in value:
            if (
                not _is_trivially_valid(item)
                and (problem := _find_value_problem(item, depth + 1)) is not None
            ):
                return problem
        return None
    if kind is dict:
        last: str | None = None
        for key, item in value.items():
            if type(key) is not str:
                return "a map key is not a string"
            if last is not None and key <= last:
                return f"map keys are out of order at {key[:80]!r}"
            last = key
            if (
                not _is_trivially_valid(item)
                and (problem := _find_value_problem(item, depth + 1)) is not None
            ):
                return problem
        return None
    return (
        "null values are not allowed" if value is None else f"values of type {kind.__name__} are not allowed"
    )


def _is_trivially_valid(value: Any) -> bool:
    """Whether a quick check shows that a value is within the model. Most values pass it and need no full check."""
    kind: type[object] = value.__class__
    return (
        kind is bytes
        or (kind is str and len(value) < _SHORT_STRING_CHARS)
        or (kind is int and 0 <= value <= INT_MAX)
    )


def _is_too_long(text: str) -> bool:
    # UTF-8 takes at most four bytes for one code point, so most texts need not be written to be measured.
    return len(text) * 4 > STRING_BYTES_MAX and len(text.encode(errors="surrogatepass")) > STRING_BYTES_MAX


def _is_map(value: Any) -> TypeGuard[dict[str, Any]]:
    return isinstance(value, dict)


def _is_array(value: Any) -> TypeGuard[Sequence[Any]]:
    return isinstance(value, list | tuple)


def _compare_known_fields(round_tripped: Any, value: Any, path: str) -> None:
    """Reject written defaults and unknown critical fields; accept other unknown fields.

    `again` is the value as this reader understands it; a difference means a field that is unknown here, or
    one that is written although it equals its default.
    """
    if _is_map(round_tripped) and _is_map(value):
        for key in value:
            if key in round_tripped:
                _compare_known_fields(round_tripped[key], value[key], f"{path}.{key[:80]}")
        unknown = {key: item for key, item in value.items() if key not in round_tripped}
        if unknown:
            _check_unknown_fields(unknown, value.get("critical", []), path)
        return
    if _is_array(round_tripped) and _is_array(value):
        if len(round_tripped) != len(value):
            raise DecodeError(f"{path}: the list is not in canonical form")
        for left, right in zip(round_tripped, value, strict=True):
            _compare_known_fields(left, right, path)
        return
    if round_tripped != value:
        raise DecodeError(f"{path}: the value is not in canonical form")


def _check_unknown_fields(unknown: dict[str, Any], critical: Any, path: str) -> None:
    if not _is_array(critical) or not all(isinstance(name, str) for name in critical):
        raise DecodeError(f"{path}: `critical` must be a list of field names")
    # The field `critical` itself is known in every form, even if the form does not declare it.
    names = frozenset(critical) - {"critical"}
    for key, item in unknown.items():
        if key in names:
            raise DecodeError(
                f"{path}: unsupported critical field {key[:80]!r} (a field marked as critical cannot be"
                " ignored)"
            )
        if item in (0, False, "", b"", [], {}):
            raise DecodeError(f"{path}: the empty field {key[:80]!r} must be omitted")


def split_encoded_values(data: bytes) -> list[bytes]:
    """The bytes of each of some values that follow each other. Malformed bytes are the last value."""
    reader, ends = msgpack.Unpacker(max_buffer_size=max(len(data), 1)), [0]
    reader.feed(data)
    with contextlib.suppress(ValueError, msgpack.UnpackException):
        while ends[-1] < len(data):
            reader.skip()
            ends.append(reader.tell())
    return [data[first:last] for first, last in pairwise([*ends, len(data)]) if first < last] or [data]
