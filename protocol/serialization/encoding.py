"""Canonical MessagePack, in which every value has exactly one encoding.

The value model is deliberately small: booleans, signed 64-bit integers, UTF-8 strings, byte strings, arrays, and maps
with string keys. There is no nil (absent values are omitted), no float, and no extension type. Map keys are unique and
sorted by their UTF-8 bytes, and every length and integer uses its shortest encoding.

`decode` parses the data, checks its type, encodes it again, and compares the bytes. Any other encoding of the same
value is rejected, so each value has exactly one digest. Signatures are always verified against the original bytes,
which are transmitted unchanged and never re-encoded.

Spec: docs/spec/encoding.md.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final, TypeAlias, TypeGuard

import msgpack
import msgspec

from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import DEPTH_MAX, INT_MAX, INT_MIN, INTENT_PARTITIONS_MAX, STRING_BYTES_MAX
from comity.protocol.serialization.encoded_size import check_encoded_limits

Value: TypeAlias = "bool | int | str | bytes | list[Any] | dict[str, Any]"


_SHORT_STRING_CHARS: Final = STRING_BYTES_MAX // 4
"""A string with fewer characters than this is always within the size limit, because UTF-8 uses at most four bytes per
code point.
"""


# gc=False is safe because a frozen object refers only to older objects, so it can't be part of a cycle.
class CanonicalStruct(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The base class of every struct that is serialized as canonical MessagePack, which has one encoding per value.

    Required fields are always encoded. An optional field defaults to `None` or to its type's empty value, and must be
    omitted when it is empty.

    Decoding normally ignores a field that the struct doesn't define. Such a field is an error if it is empty, or if its
    name is listed in the struct's `critical` field. Ignored fields remain in the original bytes, which are never
    rewritten.
    """


def pack(value: Value) -> bytes:
    """Encode a value that is already canonical, meaning that it has sorted maps and only allowed types.

    Raises:
        `LocalProtocolError`: if the value can't be encoded as MessagePack.
    """
    try:
        packed: bytes = msgpack.packb(value, use_bin_type=True, strict_types=False)
    except (TypeError, ValueError, OverflowError, RecursionError) as exc:
        raise LocalProtocolError(f"cannot encode value: {exc}") from exc
    return packed


def encode(obj: msgspec.Struct | Value) -> bytes:
    """Encode a struct or a plain value as canonical MessagePack.

    Raises:
        `LocalProtocolError`: if the value contains a float, a null, an integer outside the signed 64-bit range, a
            string longer than `STRING_BYTES_MAX`, or a map with non-string keys, or if it is nested deeper than
            `DEPTH_MAX`.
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
    """Decode one canonical MessagePack value, allowing at most `array_max` elements in each array.

    Raises:
        `DecodeError`: if the data is longer than `bytes_max`, is malformed, contains an unsupported value, is nested
            deeper than `DEPTH_MAX`, or is not canonical.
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


def decode[T](data: bytes, schema: type[T], bytes_max: int, array_max: int = INTENT_PARTITIONS_MAX) -> T:
    """Decode one canonical MessagePack value as the type `schema`.

    Raises:
        `DecodeError`: for the same reasons as `decode_value`, or if the value doesn't match `schema`, a field is
            present although it equals its default, or `critical` lists an unknown field.
    """
    typed = try_decode_fast(data, schema, bytes_max, array_max)
    if typed is not None:
        return typed
    value = _unpack(data, bytes_max, array_max)
    try:
        # Without `builtin_types`, msgspec would accept a Base64 string as bytes.
        typed = msgspec.convert(value, schema, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, ValueError, TypeError, RecursionError, OverflowError) as exc:
        raise DecodeError(f"not a {schema.__name__}: {exc}") from exc
    round_tripped = msgspec.to_builtins(typed, builtin_types=(bytes,), order="sorted")
    if pack(round_tripped) == data:
        # The round trip shows that the schema covers every field, all types are allowed, and the bytes are canonical.
        return typed
    # The data contains an unsupported value, is not canonical, or has fields that this version doesn't recognize.
    _require_canonical(value, data)
    _compare_known_fields(round_tripped, value, schema.__name__)
    return typed


_decoders: dict[type[Any], msgspec.msgpack.Decoder[Any]] = {}
"""A cached decoder for each schema, because creating a decoder takes longer than decoding."""


def _get_decoder[T](schema: type[T]) -> msgspec.msgpack.Decoder[T]:
    decoder = _decoders.get(schema)
    if decoder is None:
        decoder = _decoders[schema] = msgspec.msgpack.Decoder(schema)
    return decoder


_encoder = msgspec.msgpack.Encoder(order="sorted")


def _encode_fast(struct: CanonicalStruct) -> bytes | None:
    """Encode a struct without full validation, or return `None` if it is large or a field has the wrong type.

    Most structs are encoded this way, and `encode` fully validates the rest. The only check here is that the bytes
    decode back into the struct's type. That is enough, because structs declare only field types that canonical
    MessagePack supports. A test checks that both methods produce the same bytes.
    """
    try:
        data = _encoder.encode(struct)
        if len(data) > STRING_BYTES_MAX:
            return None
        _get_decoder(type(struct)).decode(data)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError, OverflowError):
        return None
    return data


def try_decode_fast[T](
    data: bytes, schema: type[T], bytes_max: int, array_max: int = INTENT_PARTITIONS_MAX
) -> T | None:
    """Decode MessagePack quickly into the type `schema`, or return `None` if the data needs full validation.

    Most structs are decoded by this function, which never builds objects for unknown fields. It returns `None` if the
    data has unknown fields, isn't canonical, or is long enough that it could exceed a size limit. `None` doesn't mean
    that the data is invalid: call `decode_value` or `decode` to find out.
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
            # msgpack allocates a list as soon as it reads the length, so cap the cost of nested lists with false
            # lengths.
            max_array_len=min(len(data), array_max),
            max_map_len=len(data),
            max_ext_len=0,
        )
    except (ValueError, TypeError, RecursionError, OverflowError, msgpack.UnpackException) as exc:
        # ExtraData, StackError, FormatError, OutOfData, and invalid UTF-8 are all ValueErrors or UnpackExceptions.
        raise DecodeError(f"malformed MessagePack: {type(exc).__name__}") from exc
    return value


def _find_value_problem(value: Any, depth: int) -> str | None:
    """Return the reason why a value can't be represented in canonical MessagePack, or `None` if it can."""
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
    """Check cheaply whether a value is a scalar that canonical MessagePack can certainly represent.

    Most values pass this check and don't need full validation.
    """
    kind: type[object] = value.__class__
    return (
        kind is bytes
        or (kind is str and len(value) < _SHORT_STRING_CHARS)
        or (kind is int and 0 <= value <= INT_MAX)
    )


def _is_too_long(text: str) -> bool:
    # UTF-8 uses at most four bytes per code point, so most strings don't need to be encoded to check their size.
    return len(text) * 4 > STRING_BYTES_MAX and len(text.encode(errors="surrogatepass")) > STRING_BYTES_MAX


def _is_map(value: Any) -> TypeGuard[dict[str, Any]]:
    return isinstance(value, dict)


def _is_array(value: Any) -> TypeGuard[Sequence[Any]]:
    return isinstance(value, list | tuple)


def _compare_known_fields(round_tripped: Any, value: Any, path: str) -> None:
    """Check that any decoded fields that were lost in the conversion to a schema type are safe to ignore.

    `value` is the decoded data, and `round_tripped` is the same data after conversion to the schema and back. A field
    is lost in that conversion in two cases:

    - The field equals its default. It should have been omitted, so it is rejected.
    - The schema doesn't define the field. It is accepted, unless it is empty or the data lists it as `critical`.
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
    # Every schema implicitly supports the `critical` field itself, even if it doesn't declare the field.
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
    """Split concatenated MessagePack values into the bytes of each value.

    Any malformed remainder is returned as the last element.
    """
    reader = msgpack.Unpacker(max_buffer_size=max(len(data), 1))
    ends = [0]
    reader.feed(data)
    with contextlib.suppress(ValueError, msgpack.UnpackException):
        while ends[-1] < len(data):
            reader.skip()
            ends.append(reader.tell())
    return [data[first:last] for first, last in pairwise([*ends, len(data)]) if first < last] or [data]
