"""Tests parsing of handwritten TOML files, and that errors report the file, line, and key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlFormat, parse_toml

BYTES_MAX = 100_000
TEXT = """\
# Größe\u2028 and \x85 are no ends of lines
name = \"\"\"
[tables]
weight = 1 ""\"""
'a = b' = '''
# weight = 2''''
weight = 3
lists = [
  ["x"],
  [
    "weight = 4", # ]
    "[[tables]]"
  ]
]

[[tables]]
weight = 5
inline = { weight = 6 }
  [[tables]] # the second
  columns.weight = 7
  [tables.deep."a.b"]
  weight = 8
[[tables.below]]
[[tables.below]]
"w\\u0065ight" = 9
"""


def test_key_line_numbers_are_correct_in_complex_documents() -> None:
    lines = {
        ("name",): 2,
        ("a = b",): 5,
        ("weight",): 7,
        ("lists", 1, 0): 8,
        ("tables",): 16,
        ("tables", 0, "weight"): 17,
        ("tables", 0, "inline", "weight"): 18,
        ("tables", 1): 19,
        ("tables", 1, "columns", "weight"): 20,
        ("tables", 1, "deep", "a.b", "weight"): 22,
        ("tables", 1, "below", 0, "weight"): 23,
        ("tables", 1, "below", 1, "weight"): 25,
        ("absent",): None,
    }
    windows_text = TEXT.replace("\n", "\r\n")
    for data in (
        TEXT.encode(),
        windows_text.encode(),
        TEXT.encode("utf-8-sig"),
        windows_text.encode("utf-16"),
    ):
        document = parse_toml(data, BYTES_MAX, "a.toml")
        assert {key: document.find_key_line(key) for key in lines} == lines
        assert document.values["name"] == '[tables]\nweight = 1 ""'


@given(
    st.integers(0, len(TEXT)),
    st.sampled_from(["\r", "\r\n", "\u00a0", '"', '"""', "''", "#", "=", "]", "[a]", "{"]),
)
@example(0, "\r\r\n")
@example(len(TEXT), "\u00a0")
def test_document_with_typo_parses_or_raises_config_error(at: int, typed: str) -> None:
    try:
        document = parse_toml(TEXT[:at] + typed + TEXT[at:], BYTES_MAX, "a.toml")
    except ConfigError:
        return
    assert document.find_key_line(("absent",)) is None


@pytest.mark.parametrize(
    ("data", "expected_message"),
    [
        ("a = 1\nb = 'é'".encode("latin-1"), "a.toml:2: the file is not valid UTF-8"),
        (b"\xef\xbb\xbfa = 1\n\xe9", "a.toml:2: the file is not valid UTF-8"),
        ("a = 1".encode("utf-16")[:-1], "a.toml:1: the file is not valid UTF-16"),
        ("a = 1".encode("utf-16-le"), "a.toml:1: the file contains a NUL character"),
        ("a = 1".encode("utf-32-be"), "a.toml:1: the file contains a NUL character"),
        ("a = 1\nb = '\ud800'", "a.toml:2: the file is not valid UTF-8"),
        (
            "# \u2028\x85\na = 1\nb = “x”",
            "a.toml:3: b: invalid TOML: Invalid value at the character '\\u201c' (column 5)",
        ),
        ("a =\u00a01", "a.toml:1: a: invalid TOML: Invalid value at the character '\\xa0' (column 4)"),
        ("a = 1\r\nb = 2\r\na = 3", "a.toml:3: a: defined more than once in this file"),
        ("a = 1\rb = 2", "a.toml:1: a: invalid TOML"),
        ('a = 1\nb = "x', "a.toml:2: b: invalid TOML: Unterminated string at the end of the file."),
    ],
)
def test_parse_error_reports_line_number(data: str | bytes, expected_message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_toml(data, BYTES_MAX, "a.toml")
    assert str(caught.value).startswith(expected_message)


class Entry(msgspec.Struct, forbid_unknown_fields=True):
    weight: int
    columns: dict[Annotated[str, msgspec.Meta(min_length=1)], int] | tuple[int, ...] = ()


class Form(msgspec.Struct, forbid_unknown_fields=True):
    entries: dict[str, Entry] = {}
    listed: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=2)] = ()


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        (
            "[entries.a]\nweight = 1\n[entries.b]\nweight = 'x'",
            "a.toml:4: entries.b.weight: expected a number",
        ),
        ("[entries.b]\nweigth = 1", "a.toml:2: entries.b.weigth: unknown key; did you mean weight?"),
        ("[entries.b]", "a.toml:1: entries.b.weight: required key is missing; expected a number"),
        (
            "[entries.b]\nweight = 1\n[entries.b.columns]\nc = 1\nweight = 'x'",
            "a.toml:5: entries.b.columns.weight: Expected `int`, got `str`",
        ),
        ("[entries.b]\nweight = 1\ncolumns = { '' = 1 }", "a.toml:3: entries.b.columns.: Expected `str` of"),
        ("[entries.b]\nweight = 1\ncolumns = [1, 'x']", "a.toml:3: entries.b.columns[1]: Expected `int`"),
        ("[entries.b]\nweight = 1\ncolumns = 7", "a.toml:3: entries.b.columns: Expected `"),
        ("[[listed]]\nweight = 1\n[[listed]]\nweight = 1.5", "a.toml:4: listed[1].weight: expected a number"),
        ("[[listed]]\nweight = 1\n" * 3, "a.toml:1: listed: Expected `array` of length <= 2"),
        ("listed = 1", "a.toml:1: listed: Expected `array`, got `int`"),
    ],
)
def test_schema_error_reports_innermost_invalid_key(text: str, expected_message: str) -> None:
    document = parse_toml(text, BYTES_MAX, "a.toml")
    with pytest.raises(ConfigError) as caught:
        document.convert(Form, {"weight": "a number"})
    assert str(caught.value).startswith(expected_message)


@dataclass
class Part:
    weight: Annotated[int, TomlFormat("a number", int)]
    colour: Annotated[Literal["red", "green"], TomlFormat("red or green")] = "red"


@dataclass
class Whole:
    name: Annotated[str, TomlFormat("text")]
    parts: tuple[Part, ...] = ()
    sizes: Mapping[
        Annotated[str, msgspec.Meta(max_length=1), TomlFormat("a letter")],
        Annotated[int, TomlFormat("a size")],
    ] = field(default_factory=dict)


def test_dataclass_annotations_define_toml_field_formats() -> None:
    text = "name = 'x'\n[[parts]]\nweight = '1'\n[[parts]]\nweight = 2\ncolour = 'green'\n[sizes]\na = 3"
    document = parse_toml(text, BYTES_MAX, "a.toml")
    assert document.read(Whole) == Whole("x", (Part(1), Part(2, "green")), {"a": 3})


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ("[[parts]]\nweight = 1", "a.toml: name: required key is missing; expected text"),
        ("name = 1", "a.toml:1: name: expected text, got 1"),
        (
            "name = 'x'\nparts = 1",
            "a.toml:2: parts: expected an array of tables, each starting with [[parts]]",
        ),
        ("name = 'x'\nparts = [1]", "a.toml:2: parts[0]: expected a table"),
        ("name = 'x'\n[[parts]]", "a.toml:2: parts[0].weight: required key is missing; expected a number"),
        ("name = 'x'\n[[parts]]\nweigth = 1", "a.toml:3: parts[0].weigth: unknown key; did you mean weight?"),
        ("name = 'x'\n[[parts]]\nweight = 'y'", "a.toml:3: parts[0].weight: invalid literal for int()"),
        (
            "name = 'x'\n[[parts]]\nweight = 1\ncolour = 'gren'",
            "a.toml:4: parts[0].colour: expected red or green, got 'gren'; did you mean green?",
        ),
        ("name = 'x'\nsizes = 1", "a.toml:2: sizes: expected a table"),
        ("name = 'x'\n[sizes]\na = 1\nbb = 2", "a.toml:4: sizes.bb: expected a letter, got 'bb'"),
        ("name = 'x'\n[sizes]\na = 'y'", "a.toml:3: sizes.a: expected a size, got 'y'"),
    ],
)
def test_dataclass_field_error_reports_line_number(text: str, expected_message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_toml(text, BYTES_MAX, "a.toml").read(Whole)
    assert str(caught.value).startswith(expected_message)
