"""Tests that names with non-Latin scripts, spaces, or line breaks round-trip through record escaping."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.bodies.governance import ColumnName
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import AssetId, AssetPattern, matches_pattern
from comity.protocol.serialization.name_escaping import (
    add_indefinite_article,
    escape_asset_name,
    escape_asset_pattern,
    escape_column_for_rule,
    escape_column_name,
    qualify_asset_pattern,
    unescape_asset_names,
    unescape_column_name,
)

PARTS = st.text(st.characters(exclude_characters="/", exclude_categories=["Cs"]), min_size=1, max_size=20)


@pytest.mark.parametrize(
    "name",
    [
        "clinic.example/Городская клиническая больница/пациенты",
        "clinic.example/größe der praxis",
        "clinic.example/what's the *weather*?",
        "clinic.example/.hidden.",
        "clinic.example/_u-_",
        "clinic.example/a\nb",
    ],
)
def test_any_asset_name_escapes_to_valid_id(name: str) -> None:
    escaped_name = escape_asset_name(name)
    assert msgspec.convert(escaped_name, AssetId) == escaped_name
    assert unescape_asset_names(f"made {escaped_name}, generation 2") == f"made {name}, generation 2"
    assert escape_asset_name(escaped_name) == escaped_name


@pytest.mark.parametrize(
    "name", ["clinic.example/released", "a.example/Study_1/v1.2-x", "*/released", "a.example/**"]
)
def test_already_valid_names_are_not_escaped(name: str) -> None:
    assert escape_asset_name(name) == name == unescape_asset_names(name)
    assert msgspec.convert(escape_asset_pattern("*/пациенты/*"), AssetPattern)


@pytest.mark.parametrize("pattern", ["*/monthly*", "a.example/*_daily/**", "a.example/***", "*/пациенты*"])
def test_wildcard_inside_path_segment_is_rejected(pattern: str) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(escape_asset_pattern(pattern), AssetPattern)


@pytest.mark.parametrize("domains", [(), ("north.example", "south.example", "harbour")])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("released", "north.example/released"),
        ("sales.csv", "north.example/sales.csv"),
        ("raw/sales.csv/2024.1", "north.example/raw/sales.csv/2024.1"),
        ("drafts/*", "north.example/drafts/*"),
        ("*", "north.example/*"),
        ("**", "north.example/**"),
        ("*/released", "*/released"),
        ("*/**", "*/**"),
        ("south.example/sales.csv", "south.example/sales.csv"),
        ("north.example/**", "north.example/**"),
    ],
)
def test_pattern_without_member_gets_member_prefix(
    text: str, expected: str, domains: tuple[str, ...]
) -> None:
    assert qualify_asset_pattern(text, member="north.example", domains=domains) == expected


def test_first_segment_is_member_only_if_domain_is_known() -> None:
    domains = ("north.example", "south.example", "harbour")

    def qualify_pattern(text: str, **more: bool) -> str:
        return qualify_asset_pattern(text, member="north.example", domains=domains, **more)

    assert qualify_pattern("exports.v2/daily") == "north.example/exports.v2/daily"
    assert qualify_pattern("harbour/ships") == "harbour/ships"
    assert qualify_pattern("**", of_everybody=True) == "*/**"
    with pytest.raises(ConfigError, match=r"use 'south\.example/\*\*'"):
        qualify_pattern("south.example")
    for invalid_pattern in ("re*", "", "/released", "**/released"):
        with pytest.raises(ConfigError, match="Invalid asset pattern"):
            qualify_pattern(invalid_pattern)


@pytest.mark.slow
@given(PARTS.filter(lambda part: "*" not in part), PARTS.filter(lambda part: "*" not in part))
def test_literal_pattern_matches_asset_with_same_name(part: str, other: str) -> None:
    for name in (part, f"{part}/{other}"):
        pattern = qualify_asset_pattern(name, member="a.example", domains=("a.example",))
        assert matches_pattern(pattern, escape_asset_name(f"a.example/{name}"))


def test_escaped_segment_containing_slash_is_not_unescaped() -> None:
    name = "clinic.example/_u-cmVsZWFzZWQvYWxs_"
    assert unescape_asset_names(name) == name


@pytest.mark.slow
@given(PARTS, PARTS)
def test_asset_name_escaping_round_trips_without_collisions(name: str, other: str) -> None:
    assert unescape_asset_names(escape_asset_name(f"x/{name}")) == f"x/{name}"
    assert (escape_asset_name(name) == escape_asset_name(other)) == (name == other)


@pytest.mark.slow
@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=30))
def test_column_name_escaping_round_trips(name: str) -> None:
    escaped_name = escape_column_name(name)
    assert msgspec.convert(escaped_name, ColumnName) == escaped_name
    assert unescape_column_name(escaped_name) == name
    assert unescape_column_name(escape_column_for_rule(name)) == name


def test_spreadsheet_escape_sequence_in_column_name_is_escaped_again() -> None:
    assert escape_column_name("name_x000D_") == "name_x005F_x000D_"
    assert escape_column_name("How many?\nIn a week") == "How many?_x000A_In a week"
    assert escape_column_name("plain_x_name") == "plain_x_name"


def test_indefinite_article_matches_initial_sound():
    for expected in (
        "an officer",
        "an int64",
        "an OrderedDict",
        "an underwriter",
        "a user",
        "a uint8",
        "a steward",
    ):
        assert add_indefinite_article(expected.partition(" ")[2]) == expected
