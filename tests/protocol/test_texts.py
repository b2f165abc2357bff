"""Tests the user-visible string fields of every struct against `docs/spec/names.md`, section 6."""

from __future__ import annotations

import json
import unicodedata
from pathlib import Path

import msgspec
import msgspec.inspect as mi
import pytest

from comity.protocol.bodies.execution import Partition
from comity.protocol.bodies.governance import ColumnName
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import PRINTABLE_PATTERN, ShortText
from strategies import list_protocol_structs

VECTORS: dict[str, list[dict[str, str]]] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "texts.json").read_text(encoding="utf-8")
)
# Texts that are no short texts: rules are Cedar's, which policy.md narrows; details of frames are for logs.
LONG = {
    "OwnerPolicy.rules",
    "Policy.rules",
    "DeclineFrame.detail",
    "ProblemFrame.detail",
    "SqlStatement.text",
}
# A destination can be long. The node rejects unprintable ones, and reports escape them.
LONG |= {"Delivery.destination", "Delivery.name_in_zip", "DeliveryAttempt.destination"}
# A recipient comes from the organization's own `recipients.toml`, and is never sent to a peer. Reports escape it.
LONG |= {
    "Delivery.recipient",
    "Delivery.recipient_name",
    "DeliveryAttempt.recipient",
    "DeliveryAttempt.recipient_name",
}
# Pooled queries have SQL, and names and values as the tables have them. They are escaped where they are shown.
LONG |= {
    "PooledQuery.sql",
    "SiteResponseFrame.reason",
    "TableTerms.person",
    "Column.name",
    "Column.values",
    "Offer.lacks",
}


def is_a(kind: object, text: str) -> bool:
    try:
        msgspec.convert(text, kind, strict=True)
    except msgspec.ValidationError:
        return False
    return True


@pytest.mark.parametrize("kind", [ShortText, Partition, Parameter, ColumnName])
@pytest.mark.parametrize("verdict", VECTORS)
def test_string_types_match_test_vectors(kind: object, verdict: str) -> None:
    for case in VECTORS[verdict]:
        # The bounds of columns are others.
        if kind is not ColumnName or case["name"] not in ("empty", "256 code points"):
            assert is_a(kind, case["text"]) == (verdict == "accepted"), case["name"]


@pytest.mark.slow
def test_only_control_separator_and_bidi_characters_are_rejected() -> None:
    """By the properties that Unicode gives: control characters, separators, and Bidi_Control (UAX 9)."""
    bidi_controls = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    marks = {"\u061c", "\u200e", "\u200f"}
    for code in (*range(0xD800), *range(0xE000, 0x30000)):
        character = chr(code)
        is_invisible = (
            unicodedata.category(character) in ("Cc", "Zl", "Zp")
            or unicodedata.bidirectional(character) in bidi_controls
            or character in marks
        )
        assert is_a(ShortText, character) is not is_invisible, f"U+{code:04X}"


@pytest.mark.slow
def test_every_struct_string_field_is_safe_to_display() -> None:
    """By its grammar or by this rule, keys of maps among them."""
    unconstrained_fields: set[str] = set()

    def visit_type(info: mi.Type, where: str) -> None:
        match info:
            case mi.StrType():
                if info.pattern is None:
                    unconstrained_fields.add(where)
            case mi.VarTupleType():
                visit_type(info.item_type, where)
            case mi.DictType():
                visit_type(info.key_type, where)
                visit_type(info.value_type, where)
            case mi.UnionType():
                for part in info.types:
                    visit_type(part, where)
            case _:
                pass

    for struct in list_protocol_structs():
        info = mi.type_info(struct)
        assert isinstance(info, mi.StructType)
        assert issubclass(struct, CanonicalStruct)
        for field in info.fields:
            visit_type(field.type, f"{struct.__name__}.{field.name}")
    assert unconstrained_fields == LONG
    assert PRINTABLE_PATTERN.endswith(r"\Z"), "`$` would let a line feed stand at the end"
