"""Tests that every cause code has one plain-language explanation, with valid commands, that matches the docs."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import typer.main
from typer.testing import CliRunner

from comity.node.cli.app import app
from comity.node.messages import catalog as cause_pages
from comity.node.messages.catalog import (
    FAMILIES,
    CatalogEntry,
    find_catalog_entry,
    load_catalog,
    suggest_similar_codes,
)
from comity.node.messages.reason_text import format_example_lines
from command_line import find_usage_error, run_comity
from manual.reference import causes
from manual.reference.causes import (
    CODES_OUTSIDE_TABLES,
    COMMON_CODES,
    SPEC,
    TITLES,
    regenerate_spec_tables,
    specification,
)

DIALECT = re.compile(r"\b(promoted|actuation|extent|bound|realm)s?\b(?!`)")


def list_pages() -> list[CatalogEntry]:
    return [page for listed in load_catalog().values() for page in listed]


def test_generated_code_specification_is_up_to_date() -> None:
    """`scripts/docs --write` writes them. tests/test_spec.py compares the tables with the codes in the code."""
    assert SPEC.read_text(encoding="utf-8") == specification()
    assert set(TITLES) == set(FAMILIES)


def test_regeneration_restores_edited_table_rows() -> None:
    written = SPEC.read_text(encoding="utf-8")
    row = next(line for line in written.splitlines() if line.startswith("| `busy` |"))
    assert regenerate_spec_tables(written.replace(row + "\n", "")) == written
    assert regenerate_spec_tables(written.replace(row, "| `busy` | another text | nobody |")) == written
    assert regenerate_spec_tables(written.replace("# Codes", "# Other codes")) != written


def test_every_code_has_anchor_and_spec_prose_mentions_untabulated_codes() -> None:
    """Messages and pages of earlier releases link to the anchors."""
    common_codes = [code for codes in COMMON_CODES.values() for code in codes]
    written = causes.page()
    assert re.findall(r"^### `(.+)`$", written, re.MULTILINE) == common_codes + sorted(
        {*load_catalog()} - {*common_codes}
    )
    prose = re.sub(r"^\|.*$", "", SPEC.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert [code for code in CODES_OUTSIDE_TABLES - {"input"} if f"`{code}" not in prose] == []


def test_codes_are_unique_within_each_family() -> None:
    counted = Counter((page.code, page.family) for page in list_pages())
    assert [code for code, count in counted.items() if count > 1] == []
    written = json.loads(Path(cause_pages.__file__).with_name("causes.json").read_text(encoding="utf-8"))
    assert len(written) == len(counted)


def test_only_causes_affect_outcome() -> None:
    assert {page.family for page in list_pages() if page.effect} == {"cause"}
    assert [page.code for page in list_pages() if page.family == "cause" and not page.effect] == []
    assert [page.code for page in list_pages() if page.effect == "explains"] == ["approval_not_counted"]


def test_examples_fill_all_message_placeholders() -> None:
    for page in list_pages():
        lines = format_example_lines(page)
        assert bool(lines) == (page.family in ("cause", "need"))
        for line in lines:
            assert "{" not in line, line
            assert not line.startswith((f"because {page.code} (", f"needs {page.code} (")), line
    expired = find_catalog_entry("credential_expired")
    assert expired is not None
    assert format_example_lines(expired) == (
        "because the credential for spiffe://institute.example/agent/fitter has expired",
    )


def test_related_codes_exist_and_are_not_self_references() -> None:
    assert {
        (page.code, other) for page in list_pages() for other in page.related if other not in load_catalog()
    } == set()
    assert [page.code for page in list_pages() if page.code in page.related] == []


def test_explanations_follow_length_and_punctuation_rules() -> None:
    for page in list_pages():
        assert len(page.meaning) >= 20, page.code
        assert page.meaning.endswith("."), page.code
        assert page.how.endswith("."), page.code
        assert page.who, page.code
        assert not page.who.endswith("."), page.code
        assert not page.sentence.endswith("."), page.code
        assert len(page.commands) <= 3, page.code


def test_explanations_avoid_internal_terms() -> None:
    """The texts use internal terms only as identifiers in backticks."""
    for page in list_pages():
        assert not DIALECT.search(f"{page.meaning} {page.how}"), page.code


# Commands


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("line", sorted({command for page in list_pages() for command in page.commands}))
def test_every_suggested_command_is_valid(line: str) -> None:
    assert find_usage_error(line) == ""


@pytest.mark.parametrize(
    "line",
    [
        "comity credentials list",
        "comity credential issue --subject S --kind person",
        "comity credential issue --subject S --kind robot --class C",
        "comity node status --untill quorum",
        "comity credential",
        "comty node status",
    ],
)
def test_command_checker_detects_invalid_command(line: str) -> None:
    assert find_usage_error(line)


@pytest.mark.slow
def test_commands_mentioned_in_explanations_exist() -> None:
    sentences = [f"{page.meaning} {page.how}" for page in list_pages()]
    commands = {command for text in sentences for command in re.findall(r"`(comity [a-z -]+)`", text)}
    root: Any = typer.main.get_command(app)
    for mention in commands:
        command = root
        for word in mention.split()[1:]:
            assert word in command.commands, mention
            command = command.commands[word]


# The command


def test_cause_command_works_without_node() -> None:
    result = run_comity("cause", "owner_silent")
    assert "has not voted" in result.output
    assert "comity node status" in result.output
    page_json = run_comity("cause", "owner_silent", "--json").json
    assert page_json["code"] == "owner_silent"
    assert [family["family"] for family in page_json["families"]] == ["cause", "node"]


def test_unknown_code_suggests_closest_match() -> None:
    result = run_comity("cause", "owner_silant", status=1)
    assert "owner_silent" in result.errors
    assert suggest_similar_codes("silent")[0] == "owner_silent"
    error_json = run_comity("cause", "owner_silant", "--json", status=1).json
    assert error_json["error"]["code"] == "not_found"


def test_cause_command_lists_all_codes() -> None:
    listed = run_comity("cause", "--json").json
    assert {entry["code"] for entry in listed} == set(load_catalog())
    assert "owner_silent" in run_comity("cause").output


@pytest.mark.slow
def test_help_shows_an_example() -> None:
    assert "comity cause" in CliRunner().invoke(app, ["cause", "--help"]).output
