"""Tests every protocol struct: the field types that it may use, and that its values round-trip."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import msgspec.inspect as mi
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.errors import DecodeError
from comity.protocol.limits import DEPTH_MAX, INT_MAX, INT_MIN
from comity.protocol.serialization.encoding import CanonicalStruct, decode, decode_value, encode
from comity.protocol.serialization.kinds import KINDS
from reference_encoding import encode_noncanonical_variant, encode_with_reference, list_noncanonical_variants
from strategies import build_struct_strategy, list_protocol_structs

MIB = 1_048_576
STRUCTS = list_protocol_structs()
SHORT_MAP = 16
"""Entries from which on a map's head has more than one byte."""
EXAMPLES = 2
THOROUGH_EXAMPLES = 8
"""For each of a hundred forms, which share one codec. The thorough profile is for laws of one type."""


def list_fields(struct: type[CanonicalStruct]) -> tuple[mi.Field, ...]:
    info = mi.type_info(struct)
    assert isinstance(info, mi.StructType)
    return info.fields


def iter_nested_types(info: mi.Type, path: str, depth: int) -> Iterator[tuple[str, mi.Type, int]]:
    """A type and every type inside it, with the nesting at which it stands."""
    yield path, info, depth
    match info:
        case mi.StructType():
            for field in info.fields:
                yield from iter_nested_types(field.type, f"{path}.{field.encode_name}", depth + 1)
        case mi.VarTupleType():
            yield from iter_nested_types(info.item_type, f"{path}[]", depth + 1)
        case mi.TupleType():
            for item in info.item_types:
                yield from iter_nested_types(item, f"{path}[]", depth + 1)
        case mi.DictType():
            yield from iter_nested_types(info.key_type, f"{path} key", depth + 1)
            yield from iter_nested_types(info.value_type, f"{path} value", depth + 1)
        case mi.UnionType():
            for item in info.types:
                yield from iter_nested_types(item, path, depth)
        case _:
            pass


def test_every_optional_field_is_empty_by_default() -> None:
    """Then `decode` can tell that a field is written although it is empty, known or not."""
    for struct in STRUCTS:
        for field in list_fields(struct):
            if not field.required:
                default = (
                    field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
                )
                assert default in (None, 0, False, "", b"", (), {}), (struct, field.name)


def test_nullable_integer_fields_exclude_zero() -> None:
    """Beside None, 0 would be a value. A reader that does not know the field refuses it as empty."""
    for struct in STRUCTS:
        for field in list_fields(struct):
            kinds = field.type.types if isinstance(field.type, mi.UnionType) and not field.required else ()
            assert all(kind.ge for kind in kinds if isinstance(kind, mi.IntType)), (struct, field.name)


def test_nullable_fields_default_to_none() -> None:
    for struct in STRUCTS:
        for field in list_fields(struct):
            if isinstance(field.type, mi.UnionType) and any(
                isinstance(t, mi.NoneType) for t in field.type.types
            ):
                assert field.default is None, (struct, field.name)


@pytest.mark.slow
def test_all_struct_field_types_are_supported_and_bounded() -> None:
    allowed = (
        mi.BoolType | mi.IntType | mi.StrType | mi.BytesType | mi.LiteralType | mi.EnumType | mi.NoneType
        | mi.VarTupleType | mi.TupleType | mi.DictType | mi.UnionType | mi.StructType
    )  # fmt: skip
    for struct in STRUCTS:
        for path, info, depth in iter_nested_types(mi.type_info(struct), struct.__name__, 0):
            assert isinstance(info, allowed), path
            assert depth <= 10 < DEPTH_MAX, path
            if isinstance(info, mi.IntType):
                high = info.le if info.le is not None else info.lt
                assert info.ge is not None, path
                assert high is not None, path
                assert INT_MIN <= info.ge < high <= INT_MAX, path
            if isinstance(info, mi.LiteralType):
                assert all(type(value) in (int, str) for value in info.values), path
            if isinstance(info, mi.BytesType):
                assert info.max_length is not None, path


def test_structs_are_frozen_and_omit_defaults() -> None:
    for struct in STRUCTS:
        config = struct.__struct_config__
        assert config.frozen, struct
        assert config.omit_defaults, struct


def test_every_body_has_required_salt_and_optional_critical_list() -> None:
    for kind in KINDS.values():
        names = {field.name: field for field in list_fields(kind.form)}
        assert names["salt"].required, kind
        assert not names["critical"].required, kind


@pytest.mark.mostly_slow(109)
@pytest.mark.parametrize("struct", STRUCTS, ids=lambda struct: struct.__name__)
def test_struct_values_satisfy_canonical_encoding_properties(
    struct: type[CanonicalStruct], *, thorough: bool
) -> None:
    """To draw a value costs more than to check a law: each value is held against all of them."""

    @settings(max_examples=THOROUGH_EXAMPLES if thorough else EXAMPLES)
    @given(build_struct_strategy(struct), st.data())
    def check_properties(value: CanonicalStruct, data: st.DataObject) -> None:
        plain: Any = decode_value(encode(value), MIB)
        assert_round_trips(value, struct)
        assert_noncanonical_encoding_rejected(value, struct, plain, data)
        assert_unknown_fields_ignored_unless_critical(value, struct, plain)
        assert_no_empty_fields(struct, plain, data)
        assert_required_fields_enforced(struct, plain)

    check_properties()


def assert_round_trips(value: CanonicalStruct, struct: type[CanonicalStruct]) -> None:
    data = encode(value)
    assert decode(data, struct, MIB) == value
    assert encode_with_reference(decode_value(data, MIB)) == data


def assert_noncanonical_encoding_rejected(
    value: CanonicalStruct, struct: type[CanonicalStruct], plain: Any, data: st.DataObject
) -> None:
    noncanonical_bytes = encode_noncanonical_variant(
        plain, *data.draw(st.sampled_from(list_noncanonical_variants(plain)), label="part")
    )
    with pytest.raises(DecodeError):
        decode(noncanonical_bytes, struct, MIB)
    if 1 < len(plain) < SHORT_MAP:
        head = encode(value)[:1]
        parts = [encode_with_reference(k) + encode_with_reference(v) for k, v in plain.items()]
        with pytest.raises(DecodeError):
            decode(head + b"".join(parts[::-1]), struct, MIB)


def assert_unknown_fields_ignored_unless_critical(
    value: CanonicalStruct, struct: type[CanonicalStruct], plain: Any
) -> None:
    if struct.__struct_config__.forbid_unknown_fields:
        with pytest.raises(DecodeError):
            decode(encode({**plain, "zz": 1}), struct, MIB)
        return
    assert decode(encode({**plain, "zz": 1}), struct, MIB) == value
    critical = [*plain.get("critical", []), "zz"][-16:]
    with pytest.raises(DecodeError):
        decode(encode({**plain, "zz": 1, "critical": critical}), struct, MIB)


def assert_no_empty_fields(struct: type[CanonicalStruct], plain: Any, data: st.DataObject) -> None:
    absent = [f for f in list_fields(struct) if not f.required and f.encode_name not in plain]
    if not absent:
        return
    field = data.draw(st.sampled_from(absent), label="field")
    empty_values: tuple[Any, ...] = (0, False, "", b"", [], {})
    for empty in empty_values:
        with pytest.raises(DecodeError):
            decode(encode({**plain, field.encode_name: empty}), struct, MIB)


def assert_required_fields_enforced(struct: type[CanonicalStruct], plain: Any) -> None:
    for field in list_fields(struct):
        if field.required:
            with pytest.raises(DecodeError):
                decode(encode({k: v for k, v in plain.items() if k != field.encode_name}), struct, MIB)


@given(st.lists(st.text("abc", max_size=3), min_size=1, unique=True))
def test_partition_lookup_works_for_sorted_and_unsorted_groups(partitions: list[str]) -> None:
    for listed in (partitions, sorted(partitions)):
        group = PartitionGroup("a.example/a", tuple(OutputPartition(1, partition) for partition in listed))
        assert [group.find_partition_index(partition) for partition in listed] == list(range(len(listed)))
        assert group.find_partition_index("d") is None
