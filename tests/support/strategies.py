"""Hypothesis strategies for encodable values and for every protocol struct, derived from the type annotations."""

from __future__ import annotations

import functools
import importlib
import pkgutil
import re
from collections.abc import Callable
from typing import Any

import msgspec
import msgspec.inspect as mi
from hypothesis import strategies as st

from comity import protocol
from comity.protocol.bodies.outcome import Extent, convert_indices_to_ranges
from comity.protocol.limits import INT_MAX, INT_MIN
from comity.protocol.pooling.terms import Column, TableTerms
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import PRINTABLE_PATTERN

for module in pkgutil.walk_packages(protocol.__path__, "comity.protocol."):
    # Import every protocol module, so that the list of structs doesn't depend on what else has been imported.
    importlib.import_module(module.name)

LIST_SIZE_MAX = 3
"""The maximum length of a generated list. A few elements are enough to test the properties of the encoding."""

SORTED_ID_FIELDS = {("VoteRequest", "relied"), ("Vote", "adverse"), ("Permit", "votes"), ("Refusal", "votes")}
"""The fields that contain a set of IDs, which must be sorted and unique."""

integers = st.integers(INT_MIN, INT_MAX) | st.integers(-200, 300)
scalars = st.booleans() | integers | st.text(max_size=40) | st.binary(max_size=40)
values = st.recursive(
    scalars,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)
"""Any value that the canonical encoding supports. Map keys can be in any order, because `encode` sorts them."""


def list_protocol_structs() -> list[type[CanonicalStruct]]:
    """Return every struct class in `comity.protocol`, sorted by name."""
    struct_types: set[type[CanonicalStruct]] = set()
    queue: list[type[CanonicalStruct]] = [CanonicalStruct]
    while queue:
        for struct_type in queue.pop().__subclasses__():
            queue.append(struct_type)
            if struct_type.__module__.startswith("comity.protocol."):
                struct_types.add(struct_type)
    return sorted(struct_types, key=lambda struct_type: struct_type.__name__)


@functools.cache
def build_struct_strategy(struct_type: type[CanonicalStruct]) -> st.SearchStrategy[Any]:
    """Return a strategy for well-formed instances of a protocol struct, omitting optional fields half the time."""
    if struct_type is Extent:
        return st.builds(
            lambda items, columns: Extent(
                convert_indices_to_ranges(items), convert_indices_to_ranges(columns)
            ),
            _indices,
            _indices,
        )
    fields: dict[str, st.SearchStrategy[Any]] = {}
    info = mi.type_info(struct_type)
    assert isinstance(info, mi.StructType)
    for field in info.fields:
        if (struct_type.__name__, field.name) in SORTED_ID_FIELDS:
            fields[field.name] = _build_type_strategy(field.type).map(lambda ids: tuple(sorted(set(ids))))
        elif field.required:
            fields[field.name] = _build_type_strategy(field.type)
        else:
            absent = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            fields[field.name] = st.just(absent) | _build_type_strategy(field.type)
    if struct_type.__name__ == "Release":
        return st.fixed_dictionaries(fields).map(
            lambda fields: struct_type(
                **fields | {"each_version": fields["each_version"] and bool(fields["approvals"])}
            )
        )
    return st.builds(_CUSTOM_BUILDERS.get(struct_type, struct_type), **fields)


def _build_valid_column(*, measure: bool, **fields: Any) -> Column:
    is_number = fields["type"] in ("integer", "decimal", "float")
    is_flag = len(fields["values"]) in (1, 2)
    return Column(measure=measure and is_number and not is_flag, **fields)


def _build_valid_terms(*, columns: tuple[Column, ...], person: str | None, **fields: Any) -> TableTerms:
    by_name = {column.name.casefold(): column for column in columns}
    is_taken = (person or "").casefold() in by_name
    return TableTerms(columns=tuple(by_name.values()), person=None if is_taken else person, **fields)


_CUSTOM_BUILDERS: dict[type[CanonicalStruct], Callable[..., CanonicalStruct]] = {
    Column: _build_valid_column,
    TableTerms: _build_valid_terms,
}
"""Builders for the structs whose fields depend on each other."""


_indices = st.sets(st.integers(0, 40), max_size=8)


def _build_type_strategy(info: mi.Type) -> st.SearchStrategy[Any]:
    match info:
        case mi.BoolType():
            return st.booleans()
        case mi.IntType():
            assert info.ge is not None
            high = info.le if info.le is not None else (info.lt or 0) - 1
            return st.integers(info.ge, high)
        case mi.StrType():
            return _build_text_strategy(info.pattern, info.min_length or 0, info.max_length)
        case mi.BytesType():
            low = info.min_length or 0
            return st.binary(min_size=low, max_size=min(info.max_length or 64, max(low, 64)))
        case mi.LiteralType():
            return st.sampled_from(info.values)
        case mi.EnumType():
            return st.sampled_from(list(info.cls))
        case mi.VarTupleType():
            low = info.min_length or 0
            high = min(
                info.max_length if info.max_length is not None else LIST_SIZE_MAX, max(low, LIST_SIZE_MAX)
            )
            return st.lists(_build_type_strategy(info.item_type), min_size=low, max_size=high).map(tuple)
        case mi.TupleType():
            return st.tuples(*(_build_type_strategy(item) for item in info.item_types))
        case mi.DictType():
            return st.dictionaries(
                _build_type_strategy(info.key_type),
                _build_type_strategy(info.value_type),
                min_size=info.min_length or 0,
                max_size=LIST_SIZE_MAX,
            )
        case mi.UnionType():
            return st.one_of(*(_build_type_strategy(t) for t in info.types if not isinstance(t, mi.NoneType)))
        case mi.StructType():
            return build_struct_strategy(info.cls)
        case _:
            raise AssertionError(f"a form holds a {type(info).__name__}")


@functools.cache
def _build_text_strategy(pattern: str | None, low: int, high: int | None) -> st.SearchStrategy[str]:
    if pattern == PRINTABLE_PATTERN:
        visible_characters = st.characters(exclude_categories=["Cs"]).filter(
            lambda c: re.match(PRINTABLE_PATTERN, c) is not None
        )
        return st.text(visible_characters, min_size=low, max_size=min(high or 24, 24))
    if pattern is not None:
        return st.from_regex(pattern, fullmatch=True).filter(lambda text: len(text) <= (high or 64))
    return st.text(min_size=low, max_size=min(high or 24, 24))
