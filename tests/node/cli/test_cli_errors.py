"""Tests CLI error reporting: the exit status, the file involved, the problem, and the suggested fix."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from comity.attestation.authority.signing import SigningKey, add_signature
from comity.node.cli.terminal.formatting import shorten_asset_name
from comity.node.cli.terminal.output import Console, print_table
from comity.node.cli.terminal.table_layout import format_table
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.node_dir.keystore import get_public_key_path, load_key
from comity.protocol.errors import ConfigError
from command_line import CommandResult, run_comity
from in_process_nodes import create_coalition, create_member
from memory_coalition import NORTH, SOUTH


def error_of(result: CommandResult) -> Any:
    return result.json["error"]


def test_errors_are_reported_as_text_and_json(place: Path) -> None:
    said = run_comity("coalition", "show", place / "absent.toml", status=2)
    assert said.output == ""
    assert said.errors.startswith("comity: ")
    assert "absent.toml" in said.errors
    said = run_comity("coalition", "show", place / "absent.toml", "--json", status=2)
    assert error_of(said)["code"] == "config_wrong"
    assert "absent.toml" in error_of(said)["message"]


def test_stopped_node_exits_with_status_3(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
    for words in (
        ("node", "status"),
        ("waiting",),
        ("intent", "list"),
        ("decision", "list"),
        ("credential", "list"),
        ("lineage", "show", "released"),
        ("owner-policy", "publish", "--consent", "*=live"),
        ("intent", "explain", "--asset", "released"),
    ):
        said = run_comity(*words, "--home", home.path, "--json", status=3)
        assert error_of(said)["code"] == "node_not_running"
        assert "comity node start --home" in error_of(said)["hint"]


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (("coalition", "propose", "x", "--days", "2027-01-31"), "expected an integer between 1 and 30"),
        (("coalition", "roots", "--epoch", "x"), "expected an integer of at least 0"),
        (("node", "status", "--within", "soon"), "expected a number between 0"),
        (("node", "status", "--until", "x"), "'--until': 'x' is not one of 'quorum', 'all'"),
        (("key", "stolen", "node", "--since", "31.1.2026"), "such as 2026-01-31 or 2026-01-31T18:00:00"),
    ],
)
def test_invalid_value_error_describes_accepted_values(words: tuple[str, ...], wanted: str) -> None:
    assert wanted in error_of(run_comity(*words, "--json", status=2))["message"]


def test_uninitialized_node_directory_exits_with_status_2(place: Path) -> None:
    (place / "empty").mkdir()
    for home in (place / "nothing", place / "empty"):
        for words in (
            ("node", "status"),
            ("node", "start"),
            ("why", "x"),
            ("config", "check"),
            ("coalition", "show"),
        ):
            assert "comity node init" in run_comity(*words, "--home", home, status=2).errors, words
        assert "comity node init" in run_comity("node", "doctor", "--home", home, status=1).output


def test_config_check_validates_settings_without_starting_node(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
    assert run_comity("config", "check", "--home", home.path, "--json").json["coalition"] is True
    text = home.config.read_text()
    home.config.write_text(text.replace("security = ", "securty = "))
    assert "did you mean security?" in run_comity("config", "check", "--home", home.path, status=2).errors
    home.config.write_text(text)
    public = get_public_key_path(home.get_key_path("organization"))
    with pytest.raises(ConfigError, match="is not a private key"):
        load_key(public)
    home.get_key_path("transport").chmod(0o644)
    assert "chmod 600" in run_comity("config", "check", "--home", home.path, status=2).errors


def test_usage_errors_exit_with_status_2() -> None:
    assert run_comity("node", "statsu", status=2).errors
    assert "Did you mean comity node doctor?" in error_of(run_comity("doctor", "--json", status=2))["message"]
    assert run_comity("verify", "x", status=2).errors
    assert run_comity("credential", "issue", "--kind", "robot", status=2).errors


def test_key_stolen_rejects_future_since_time() -> None:
    for whose in ("node", "agent/a1"):
        said = run_comity("key", "stolen", whose, "--since", "2999-01-31", status=2)
        assert "--since 2999-01-31T00:00:00Z is in the future. The current time is 2" in said.errors


def test_usage_errors_are_reported_as_json() -> None:
    for words, part in (
        (("node", "statsu"), "statsu"),
        (("verify", "x"), "--roots"),
        (("credential", "issue", "--kind", "robot"), "robot"),
        (("node", "status", "--withn", "3"), "--withn"),
    ):
        said = run_comity(*words, "--json", status=2)
        assert error_of(said)["code"] == "option_wrong"
        assert part in error_of(said)["message"]
        assert said.errors.startswith("comity: ")
    # What is no error stays what it is.
    assert "Usage" in run_comity("verify", "--help", "--json").output


def test_errors_include_file_name_and_fix(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    north = homes[NORTH]
    stranger = create_member(place, "stranger.example")
    damaged = place / "damaged.toml"
    text = north.coalition.read_text()
    damaged.write_text(text + "\n[unknown]\n")
    bundle = place / "no.bundle"
    bundle.write_bytes(b"no bundle")
    home = ("--home", north.path)
    cases: tuple[tuple[tuple[object, ...], tuple[str, ...], int], ...] = (
        (("coalition", "show", damaged), ("damaged.toml",), 2),
        (
            ("coalition", "sign", north.coalition, "--home", stranger.path),
            ("coalition.toml: stranger.example is not a member", "comity coalition admit CARD"),
            2,
        ),
        (
            ("coalition", "join", north.coalition, "--home", stranger.path),
            ("coalition.toml: stranger.example is not a member", "comity coalition admit CARD"),
            2,
        ),
        (
            ("coalition", "join", north.coalition, *home, "--fingerprint", "00" * 32),
            ("coalition.toml is", "does not match the one you provided", "Don't join"),
            1,
        ),
        (("key", "new", place / "nowhere/key"), (f"the directory {place / 'nowhere'} does not exist",), 2),
        (
            ("node", "init", "--member", "Bad Name", place / "x"),
            ("expected the organization's domain", "got 'Bad Name'"),
            2,
        ),
        (("verify", bundle, "--roots", north.roots), ("no.bundle: This is a text file, not a bundle",), 1),
        (("record", "show", "zz", *home), ("zz is neither an existing file nor a valid ID",), 2),
        (("decision", "show", "zzzzzzz", *home), ("is not a valid ID. Specify all 64 hex digits",), 2),
    )
    for words, parts, status in cases:
        said = run_comity(*words, status=status)
        for part in parts:
            assert part in said.errors, (words, said)
        assert "regex" not in said.errors


def test_invalid_signature_error_includes_file_name(place: Path) -> None:
    """Whatever command reads it."""
    home = create_coalition(place, (NORTH,))[NORTH]
    file = read_coalition_file(home.coalition)
    epoch = add_signature(file.epochs[0], SigningKey.from_seed(bytes(32)))
    others = [record for record in file.records if record.header.kind != "epoch"]
    forged = place / "forged.toml"
    write_coalition_file(forged, replace(file, records=(*others, epoch)))
    for words in (("show",), ("sign",), ("join",)):
        said = run_comity("coalition", *words, forged, "--home", home.path, status=2)
        assert "forged.toml: The coalition file failed verification" in said.errors


def test_os_errors_are_reported_with_file_path(place: Path) -> None:
    """As where a disk is full or a folder another user's, whichever command meets it."""
    home = create_coalition(place, (NORTH,))[NORTH]
    file = place / "file"
    file.touch()
    for named, *words in (
        (file / "home", "node", "init", "--member", NORTH),
        (file / "key.pem", "key", "new"),
        (file / "roots.toml", "coalition", "roots", "--home", home.path, "--out"),
        ("x" * 300, "record", "show", "--home", home.path),
    ):
        said = run_comity(*words, named, "--json", status=2)
        assert error_of(said)["code"] == "config_wrong", words
        assert str(named) in error_of(said)["message"], words


def test_table_cells_are_not_wrapped_in_redirected_output() -> None:
    out = StringIO()
    with redirect_stdout(out):
        print_table(Console(), ("A", "B"), [("x" * 150, "y" * 150)], "")
    assert f"{'x' * 150}  {'y' * 150}" in out.getvalue()


def test_terminal_table_does_not_split_names_ids_or_times(capsys: pytest.CaptureFixture[str]) -> None:
    out = Console()
    out.width = 100
    row = ("partner_export", "execute", "2026-12-22T10:20Z", "partner_export", "4f3a2b1c", "ab" * 6, "cd" * 6)
    headings = ("ASSETS", "OUTCOME", "AT", "STEP", "RUN", "DECISION", "INTENT")
    print_table(out, headings, [row, ("raw/hospital/patients_by_ward, raw/hospital/visits", *row[1:])], "")
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= 100
    for line in lines[1:3]:
        assert set(row[1:]) <= set(line.split())
    # The long names wrap at slashes and between words.
    assert [line.split()[0] for line in lines[2:]] == [
        "raw/hospital/",
        "patients_by_ward,",
        "raw/hospital/",
        "visits",
    ]


@pytest.mark.parametrize("width", [20, 40, 60, 80, 100, 200])
def test_table_wrapping_never_splits_words(width: int) -> None:
    rows = [
        ("ASSET", "BECAUSE", "NEWEST"),
        ("a_long_name/of_parts", "the purpose is not allowed", "0123456789abcdef"),
    ]
    lines = list(format_table(rows, width))
    assert max(map(len, lines)) <= width
    for word in ("a_long_name/", "of_parts", "purpose", "allowed", "0123456789abcdef"):
        assert any(word in line for line in lines), (word, lines)


def test_own_asset_names_omit_domain_unless_ambiguous() -> None:
    assert shorten_asset_name("a.example/raw/x", "a.example") == "raw/x"
    assert shorten_asset_name("b.example/raw/x", "a.example") == "b.example/raw/x"
    # Without the domain, this would be an asset of b.example.
    assert shorten_asset_name("a.example/b.example/x", "a.example") == "a.example/b.example/x"


def test_confirmation_prompt_ignores_typed_ahead_input():
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"y\n")
    program = "from comity.node.cli.terminal.errors import flush_and_confirm as ask; print(ask('Sign?'))"
    with subprocess.Popen(
        [sys.executable, "-P", "-c", program], stdin=terminal, stdout=subprocess.PIPE
    ) as asking:
        assert asking.stdout.read(5) == b"Sign?"
        os.write(keyboard, b"n\n")
        assert asking.stdout.read().endswith(b"False\n")
    for descriptor in (keyboard, terminal):
        os.close(descriptor)
