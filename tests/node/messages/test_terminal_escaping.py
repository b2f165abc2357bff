"""Tests that text from a record can't move the cursor, reverse the text direction, or forge a line of output."""

from __future__ import annotations

import io
import json

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

from comity.node.cli import escape_unencodable_output
from comity.node.cli.terminal.errors import exit_with_error
from comity.node.cli.terminal.output import Console, print_json, print_table, print_warnings
from comity.node.client.step_schemas import CodedReason
from comity.node.dev.processes import ChildProcessFailedError
from comity.node.messages.escaping import (
    escape_inline,
    escape_invisible,
    format_safe_json,
    is_visible,
    quote_if_needed,
)
from comity.node.messages.reason_text import describe_reason, format_cause
from comity.protocol.errors import ConfigError

EVIL = "\x1b[2K\x1b[1A\x9b1mLevel: re-judged\r\n\u202eCOSIGNED\u2066\u200f\u2028\x7f\ue000\udc80"

IGNORABLE = (
    *(
        "00AD",
        "034F",
        "061C",
        "115F-1160",
        "17B4-17B5",
        "180B-180F",
        "200B-200F",
        "202A-202E",
        "2060-206F",
        "3164",
    ),
    *("FE00-FE0F", "FEFF", "FFA0", "FFF0-FFF8", "1BCA0-1BCA3", "1D173-1D17A", "E0000-E0FFF"),
)
"""Unicode's Default_Ignorable_Code_Point, whole."""
BLANK = ("2800", "13441-13442", "16FE4", "1D159")


def expand_code_points(*spans: str) -> list[str]:
    """The characters of spans of code points."""
    ends = [[int(bound, 16) for bound in span.split("-")] for span in spans]
    return [chr(point) for first, *last in ends for point in range(first, (*last, first)[0] + 1)]


UNSEEN = expand_code_points(*IGNORABLE, *BLANK)
SEEN = st.characters(exclude_categories=("C", "Z"), exclude_characters=UNSEEN)
ANY = st.text(st.one_of(st.characters(), st.sampled_from(UNSEEN)))


@pytest.mark.parametrize("span", [*IGNORABLE, *BLANK])
def test_invisible_characters_are_escaped(span: str) -> None:
    """Two names that look alike would otherwise be two, and a blank one a name."""
    for character in expand_code_points(span):
        assert not is_visible(character)
        assert escape_invisible(character) == character.encode("unicode_escape").decode()
        assert character not in escape_inline(f"clinic{character}-north")
        assert quote_if_needed(character) == f'"{escape_invisible(character)}"'
        for indent in (None, 2):
            line = format_safe_json({"name": character}, indent=indent)
            assert line.isascii()
            assert json.loads(line) == {"name": character}


def test_visible_letters_of_same_scripts_are_not_escaped() -> None:
    for character in expand_code_points(
        "AC00-D7A3", "1100-115E", "1161-11FF", "1780-17B3", "1820-1878", "2801-28FF", "3131-3163"
    ):
        assert escape_invisible(character) == character


@pytest.mark.slow
@given(ANY)
def test_escaped_text_contains_no_invisible_characters(text: str) -> None:
    escaped_text = escape_invisible(text)
    assert escaped_text.isprintable()
    assert not set(escaped_text) & set(UNSEEN)
    assert escape_invisible(escaped_text) == escaped_text
    assert escape_inline(text).isprintable()
    assert "  " not in escape_inline(text)
    assert quote_if_needed(text).isprintable()


@pytest.mark.slow
@given(st.text(SEEN))
def test_visible_text_is_unchanged(text: str) -> None:
    assert escape_invisible(text) == text


@pytest.mark.slow
@given(st.lists(st.text(st.characters(exclude_categories=["Cs"]))))
def test_json_output_is_printable_and_round_trips(texts: list[str]) -> None:
    line = format_safe_json(texts)
    assert line.isprintable()
    assert json.loads(line) == texts
    assert json.loads(format_safe_json(texts, indent=2)) == texts
    assert all(line.isprintable() for line in format_safe_json(texts, indent=2).split("\n"))


def test_free_text_is_quoted_when_ambiguous() -> None:
    assert quote_if_needed("2026-01-01") == "2026-01-01"
    assert quote_if_needed('a", b') == '"a\\", b"'
    assert quote_if_needed("") == '""'


def test_untrusted_text_cannot_forge_output_line(capsys: pytest.CaptureFixture[str]) -> None:
    out = Console()
    out.print(f"partition {EVIL}")
    print_table(out, ("A", "B"), [(EVIL, f"x{EVIL}")], "none")
    print_table(out, ("A",), [], f"none {EVIL}")
    print_json({"text": EVIL})
    print_warnings([EVIL], strict=False)
    with pytest.raises(typer.Exit):
        exit_with_error(ConfigError(f"wrong: {EVIL}"), as_json=True)
    captured_output = capsys.readouterr()
    for text in (captured_output.out, captured_output.err):
        assert text
        assert all(line.isprintable() for line in text.split("\n")), text
    assert not [
        line for line in (captured_output.out + captured_output.err).split("\n") if line.startswith("Level")
    ]
    assert r"\x1b[2K" in captured_output.out


def test_message_parameters_are_escaped() -> None:
    assert format_cause("not_a_member", {"member": EVIL}).isprintable()
    assert ":smile:" in describe_reason(CodedReason("x", {"a": ":smile:"}))


def test_console_does_not_interpret_markup(capsys: pytest.CaptureFixture[str]) -> None:
    Console().print("[red]a[/red] :smile:")
    assert capsys.readouterr().out == "[red]a[/red] :smile:\n"


def test_unencodable_characters_are_escaped_on_non_utf8_terminal() -> None:
    name = "Fälle 患者数 \U0001f600"
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, "latin-1")
    escape_unencodable_output(stream)
    stream.write(format_safe_json(name))
    stream.flush()
    assert written.getvalue().startswith('"Fälle \\u60a3'.encode("latin-1"))
    assert json.loads(written.getvalue().decode("latin-1")) == name


def test_log_excerpt_in_error_keeps_line_breaks(capsys: pytest.CaptureFixture[str]) -> None:
    """`comity dev` shows the end of a log, or a traceback."""
    with pytest.raises(typer.Exit):
        exit_with_error(
            ChildProcessFailedError("a node has ended; the end of its log:\n  one\x1b[2J\n  two"),
            as_json=False,
        )
    assert capsys.readouterr().err.split("\n") == [
        "comity: a node has ended; the end of its log:",
        "  one\\x1b[2J",
        "  two",
        "",
    ]
