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


def get_error(result: CommandResult) -> Any:
    return result.json["error"]


def test_errors_are_reported_as_text_and_json(temp_dir: Path) -> None:
    result = run_comity("coalition", "show", temp_dir / "absent.toml", status=2)
    assert result.output == ""
    assert result.errors.startswith("comity: ")
    assert "absent.toml" in result.errors
    result = run_comity("coalition", "show", temp_dir / "absent.toml", "--json", status=2)
    assert get_error(result)["code"] == "config_wrong"
    assert "absent.toml" in get_error(result)["message"]


def test_stopped_node_exits_with_status_3(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    for arguments in (
        ("node", "status"),
        ("waiting",),
        ("intent", "list"),
        ("decision", "list"),
        ("credential", "list"),
        ("lineage", "show", "released"),
        ("owner-policy", "publish", "--consent", "*=live"),
        ("intent", "explain", "--asset", "released"),
    ):
        result = run_comity(*arguments, "--home", home.path, "--json", status=3)
        assert get_error(result)["code"] == "node_not_running"
        assert "comity node start --home" in get_error(result)["hint"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("coalition", "propose", "x", "--days", "2027-01-31"), "expected an integer between 1 and 30"),
        (("coalition", "roots", "--epoch", "x"), "expected an integer of at least 0"),
        (("node", "status", "--within", "soon"), "expected a number between 0"),
        (("node", "status", "--until", "x"), "'--until': 'x' is not one of 'quorum', 'all'"),
        (("key", "stolen", "node", "--since", "31.1.2026"), "such as 2026-01-31 or 2026-01-31T18:00:00"),
    ],
)
def test_invalid_value_error_describes_accepted_values(arguments: tuple[str, ...], expected: str) -> None:
    assert expected in get_error(run_comity(*arguments, "--json", status=2))["message"]


def test_uninitialized_node_directory_exits_with_status_2(temp_dir: Path) -> None:
    (temp_dir / "empty").mkdir()
    for home in (temp_dir / "nothing", temp_dir / "empty"):
        for arguments in (
            ("node", "status"),
            ("node", "start"),
            ("why", "x"),
            ("config", "check"),
            ("coalition", "show"),
        ):
            assert "comity node init" in run_comity(*arguments, "--home", home, status=2).errors, arguments
        assert "comity node init" in run_comity("node", "doctor", "--home", home, status=1).output


def test_config_check_validates_settings_without_starting_node(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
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
    assert (
        "Did you mean comity node doctor?" in get_error(run_comity("doctor", "--json", status=2))["message"]
    )
    assert run_comity("verify", "x", status=2).errors
    assert run_comity("credential", "issue", "--kind", "robot", status=2).errors


def test_key_stolen_rejects_future_since_time() -> None:
    for key_owner in ("node", "agent/a1"):
        result = run_comity("key", "stolen", key_owner, "--since", "2999-01-31", status=2)
        assert "--since 2999-01-31T00:00:00Z is in the future. The current time is 2" in result.errors


def test_usage_errors_are_reported_as_json() -> None:
    for arguments, part in (
        (("node", "statsu"), "statsu"),
        (("verify", "x"), "--roots"),
        (("credential", "issue", "--kind", "robot"), "robot"),
        (("node", "status", "--withn", "3"), "--withn"),
    ):
        result = run_comity(*arguments, "--json", status=2)
        assert get_error(result)["code"] == "option_wrong"
        assert part in get_error(result)["message"]
        assert result.errors.startswith("comity: ")
    # What is no error stays what it is.
    assert "Usage" in run_comity("verify", "--help", "--json").output


def test_errors_include_file_name_and_fix(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    north = node_dirs[NORTH]
    non_member = create_member(temp_dir, "stranger.example")
    damaged_file = temp_dir / "damaged.toml"
    text = north.coalition.read_text()
    damaged_file.write_text(text + "\n[unknown]\n")
    bundle = temp_dir / "no.bundle"
    bundle.write_bytes(b"no bundle")
    home = ("--home", north.path)
    cases: tuple[tuple[tuple[object, ...], tuple[str, ...], int], ...] = (
        (("coalition", "show", damaged_file), ("damaged.toml",), 2),
        (
            ("coalition", "sign", north.coalition, "--home", non_member.path),
            ("coalition.toml: stranger.example is not a member", "comity coalition admit CARD"),
            2,
        ),
        (
            ("coalition", "join", north.coalition, "--home", non_member.path),
            ("coalition.toml: stranger.example is not a member", "comity coalition admit CARD"),
            2,
        ),
        (
            ("coalition", "join", north.coalition, *home, "--fingerprint", "00" * 32),
            ("coalition.toml is", "does not match the one you provided", "Don't join"),
            1,
        ),
        (
            ("key", "new", temp_dir / "nowhere/key"),
            (f"the directory {temp_dir / 'nowhere'} does not exist",),
            2,
        ),
        (
            ("node", "init", "--member", "Bad Name", temp_dir / "x"),
            ("expected the organization's domain", "got 'Bad Name'"),
            2,
        ),
        (("verify", bundle, "--roots", north.roots), ("no.bundle: This is a text file, not a bundle",), 1),
        (("record", "show", "zz", *home), ("zz is neither an existing file nor a valid ID",), 2),
        (("decision", "show", "zzzzzzz", *home), ("is not a valid ID. Specify all 64 hex digits",), 2),
    )
    for arguments, parts, status in cases:
        result = run_comity(*arguments, status=status)
        for part in parts:
            assert part in result.errors, (arguments, result)
        assert "regex" not in result.errors


def test_invalid_signature_error_includes_file_name(temp_dir: Path) -> None:
    """Whatever command reads it."""
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    file = read_coalition_file(home.coalition)
    epoch = add_signature(file.epochs[0], SigningKey.from_seed(bytes(32)))
    others = [record for record in file.records if record.header.kind != "epoch"]
    forged_file = temp_dir / "forged.toml"
    write_coalition_file(forged_file, replace(file, records=(*others, epoch)))
    for arguments in (("show",), ("sign",), ("join",)):
        result = run_comity("coalition", *arguments, forged_file, "--home", home.path, status=2)
        assert "forged.toml: The coalition file failed verification" in result.errors


def test_os_errors_are_reported_with_file_path(temp_dir: Path) -> None:
    """As where a disk is full or a folder another user's, whichever command meets it."""
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    file = temp_dir / "file"
    file.touch()
    for path, *arguments in (
        (file / "home", "node", "init", "--member", NORTH),
        (file / "key.pem", "key", "new"),
        (file / "roots.toml", "coalition", "roots", "--home", home.path, "--out"),
        ("x" * 300, "record", "show", "--home", home.path),
    ):
        result = run_comity(*arguments, path, "--json", status=2)
        assert get_error(result)["code"] == "config_wrong", arguments
        assert str(path) in get_error(result)["message"], arguments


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
    pty_master, terminal = os.openpty()
    os.write(pty_master, b"y\n")
    program = "from comity.node.cli.terminal.errors import flush_and_confirm as ask; print(ask('Sign?'))"
    with subprocess.Popen(
        [sys.executable, "-P", "-c", program], stdin=terminal, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.read(5) == b"Sign?"
        os.write(pty_master, b"n\n")
        assert process.stdout.read().endswith(b"False\n")
    for descriptor in (pty_master, terminal):
        os.close(descriptor)
