"""Tests the command groups and wording of `comity --help`, and the suggestions for unknown commands."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
from typer import rich_utils

from comity.node.cli.terminal.command_list import _SYNONYMS, GROUPS
from command_line import get_root_command, run_comity

PRIVATE = re.compile(
    r"\b(actuations?|promoted|realms?|extents?|in reach|found wrong|taken back|the working|mend(s|ed)?|roads?|house"
    r"|whole numbers?|homes?|observation|(a|its|your|the|owner's) say|come about|not bound)\b"
)
NAMES = re.compile(r"`[^`]*`|--[a-z-]+|\[cyan\].*?\[/cyan\]|\b[A-Z_-]{2,}\b")
"""Code, options, examples and placeholders keep the names that programs use."""


def iter_help_texts(name: str, command: Any) -> Iterator[tuple[str, str]]:
    """The whole help of a command, and of each command below it."""
    texts = [command.help, command.epilog, *(getattr(parameter, "help", "") for parameter in command.params)]
    yield name, " ".join(" ".join(filter(None, texts)).split())
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from iter_help_texts(f"{name} {word}", subcommand)


def test_every_command_is_in_exactly_one_group() -> None:
    assert sorted(name for group in GROUPS.values() for name in group) == sorted(
        get_root_command().commands.keys()
    )


@pytest.mark.slow
def test_help_lists_common_commands_first_and_one_per_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rich_utils, "MAX_WIDTH", 80)
    short_help = run_comity("--help").output
    full_help = run_comity("--help-all").output
    listed = full_help[full_help.index("╭─ Set up") :]
    assert re.findall(r"^╭─ (.*?) ─", full_help, re.MULTILINE) == ["Options", *GROUPS]
    assert re.findall(r"^│ (\S*) +(.*?) *│$", listed, re.MULTILINE) == [
        item for group in GROUPS.values() for item in group.items()
    ]
    common = re.findall(r"^│ (\w\S*)", short_help, re.MULTILINE)
    assert {"init", "export", "verify", "dbt", "share"} <= set(common)
    assert len(common) <= 14
    assert "docs/quickstart.md" in listed.rpartition("╯")[2]


def test_help_contains_no_internal_jargon() -> None:
    lines = {name: line for group in GROUPS.values() for name, line in group.items()}
    violations = []
    for name, text in [*iter_help_texts("comity", get_root_command()), *lines.items()]:
        prose = NAMES.sub("", text).lower()
        violations += [(name, match[0]) for match in PRIVATE.finditer(prose)]
        if "epoch" in prose and "configuration version" not in prose:
            violations.append((name, "epoch"))
    assert violations == []


@pytest.mark.parametrize(
    ("typed", "suggestions"),
    [
        ("mask", "comity policy template, comity policy publish"),
        ("status", "comity node status"),
        ("docter", "comity node doctor"),
        ("linage", "comity lineage"),
        ("version", "comity --version"),
    ],
)
def test_unknown_command_suggests_alternatives(typed: str, suggestions: str) -> None:
    message = run_comity(typed, "--json", status=2).json["error"]["message"]
    assert message == f"No such command {typed!r}. Did you mean {suggestions}?"


def test_unknown_command_without_close_match_gets_no_suggestion() -> None:
    assert "Did you mean" not in run_comity("xyzzy", status=2).errors


def test_suggested_commands_exist() -> None:
    known = {name for name, _ in iter_help_texts("comity", get_root_command())} | {
        "comity --help",
        "comity --version",
    }
    assert {
        f"comity {suggestion}" for suggestions in _SYNONYMS.values() for suggestion in suggestions
    } <= known
