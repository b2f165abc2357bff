"""Tests that `comity config check` reports the file, line, and key of a mistake, and suggests a correction."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from comity.node.maintenance.config_check import check_node_directory
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from command_line import CommandResult, run_comity
from in_process_nodes import create_short_temp_dir

NORTH = "clinic-north.example"
SOUTH = "clinic-south.example"
NODE = f"spiffe://{SOUTH}/node/n1"


@pytest.fixture(scope="module")
def founded() -> Iterator[Path]:
    """Two members' homes and the site's files; nothing runs."""
    with create_short_temp_dir() as place:
        homes = {name: place / name for name in ("north", "south")}
        for port, (name, home) in enumerate(homes.items(), start=4101):
            run_comity(
                "node", "init", "--member", f"clinic-{name}.example", "--listen", f"127.0.0.1:{port}", home
            )
        run_comity("policy", "template", place / "site")
        draft(place, place / "coalition.toml")
        run_comity("coalition", "sign", place / "coalition.toml", "--home", homes["south"])
        run_comity("coalition", "join", place / "coalition.toml", "--home", homes["north"])
        yield place


@pytest.fixture
def place(founded: Path) -> Iterator[Path]:
    """A copy of it to spoil."""
    with create_short_temp_dir() as folder:
        yield shutil.copytree(founded, folder / "x")


def draft(place: Path, out: Path, *more: str, status: int = 0) -> CommandResult:
    site = place / "site"
    cards = [word for name in ("north", "south") for word in ("--card", place / name / "card.toml")]
    return run_comity(
        *("coalition", "new", "--home", place / "north", "--name", "study", *cards, "--out", out),
        *("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", *more),
        status=status,
    )


def check(place: Path, status: int = 2) -> CommandResult:
    return run_comity("config", "check", "--home", place / "north", status=status)


def spoil(file: Path, old: str, new: str) -> int:
    """Put one text in the place of another, and return the line of it."""
    text = file.read_text()
    assert old in text, (file, old)
    before, after = text.split(old, 1)
    file.write_text(before + new + after)
    return (before + new).count("\n") + 1


SETTINGS = [
    # A key that is unknown, misspelt, of another unit, or there twice.
    ("log_level =", "loglevel =", "loglevel", "unknown key; did you mean log_level?"),
    ("log_level =", "colour =", "colour", "unknown key; valid choices: member, node, listen"),
    ("max_s = 600", "max_ms = 60000", "wait.max_ms", "unknown key; did you mean max_s?"),
    ("[wait]", "[waits]", "waits", "unknown key; did you mean wait?"),
    ('security = "noise"', 'listen = "127.0.0.1:1"', "listen", "defined more than once in this file"),
    # A value of another type or unit, or beyond its bound.
    (
        'log_level = "info"',
        "log_level = 3",
        "log_level",
        'expected "debug", "info", "warning", or "error", got 3',
    ),
    ('log_level = "info"', 'log_level = "warn"', "log_level", "did you mean warning?"),
    ('security = "noise"', 'security = "nois"', "security", "did you mean noise?"),
    ("max_s = 600", 'max_s = "60s"', "wait.max_s", "expected an integer from 0 to 600, got '60s'"),
    ("max_s = 600", "max_s = 60000", "wait.max_s", "expected an integer from 0 to 600, got 60000"),
    ("max_s = 600", "max_s = 6.5", "wait.max_s", "expected an integer from 0 to 600, got 6.5"),
    # An address.
    (
        "/ip4/127.0.0.1/tcp/4101",
        "127.0.0.1",
        "listen",
        "'127.0.0.1' is not a valid address; expected HOST:PORT",
    ),
    ("/ip4/127.0.0.1/tcp/4101", "127.0.0.256:1", "listen", "not a valid IP address or hostname"),
    ("/ip4/127.0.0.1/tcp/4101", "localhost:1", "listen", "use an IP address of this machine"),
    ("[peers]", f'[peers]\n"{SOUTH}" = ["h:1"]', f"peers.{SOUTH}", "expected a node's SPIFFE ID"),
    ("[peers]", f'[peers]\n"{NODE}" = "h:1"', f"peers.{NODE}", "expected a list of 1 to 8 addresses"),
    # What no TOML is.
    ('security = "noise"', "security = noise", "security", "invalid TOML: Invalid value (column 12)"),
    ('security = "noise"', 'security = "noise', "security", "invalid TOML: Illegal character"),
    # What is sound by itself, and does not fit the files beside it.
    ("/node/n1", "/node/n2", "node", f"did you mean spiffe://{NORTH}/node/n1?"),
    ("store.sqlite3", "nowhere/store.sqlite3", "store", "nowhere does not exist"),
    (
        "[peers]",
        '[peers]\n"spiffe://clinic-soth.example/node/n1" = ["h:1"]',
        "peers.spiffe://clinic-soth.example/node/n1",
        f"unknown coalition member clinic-soth.example; did you mean {SOUTH}?",
    ),
    (
        "[peers]",
        f'[peers]\n"spiffe://{NORTH}/node/n1" = ["h:1"]',
        f"peers.spiffe://{NORTH}/node/n1",
        "this is the node's own ID",
    ),
]


COALITION = [
    ("name =", "nam =", "nam", "unknown key; did you mean name?"),
    ("epoch_number = 0", "epoch_number = 1", "epoch_number", "doesn't match the epoch records in this file"),
    ("/tcp/4102", "/tcp/70000", "members[1].nodes[0].addresses", "the port must be at most 65535"),
    ("addresses = [", "adresses = [", "members[0].nodes[0].adresses", "did you mean addresses?"),
    ("taxonomy = [", "taxonomi = [", "records.taxonomi", "unknown key; did you mean taxonomy?"),
    ("epoch_number = 0", "epoch_number = = 0", "epoch_number", "invalid TOML: Invalid value"),
]


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("name", "old", "new", "key", "problem"),
    [("node.toml", *case) for case in SETTINGS]
    + [pytest.param("coalition.toml", *case, marks=pytest.mark.slow) for case in COALITION],
)
def test_error_reports_file_line_key_and_problem(
    place: Path, name: str, old: str, new: str, key: str, problem: str
) -> None:
    file = place / "north" / name
    line = spoil(file, old, new)
    with pytest.raises(ConfigError) as caught:
        check_node_directory(NodeDirectory(place / "north"))
    assert str(caught.value).startswith(f"{file}:{line}: {key}: ")
    assert problem in str(caught.value)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (f'id = "{SOUTH}"', 'id = "clinic-soth.example"', f"did you mean {SOUTH}?"),
        (
            f'namespaces = ["{SOUTH}"]',
            'namespaces = ["a.example"]',
            f"the keys or namespaces of {SOUTH} don't match",
        ),
    ],
)
def test_rejects_member_that_does_not_match_epoch(place: Path, old: str, new: str, problem: str) -> None:
    file = place / "north/coalition.toml"
    spoil(file, old, new)
    line = file.read_text().split("[[members]]", 2)[:2]
    said = check(place).errors
    assert said.startswith(f"comity: {file}:{'[[members]]'.join(line).count(chr(10)) + 1}: members[1]: ")
    assert problem in said


def _remove(name: str) -> Callable[[Path], None]:
    return lambda home: (home / name).unlink()


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (
            _remove("node.toml"),
            "node.toml does not exist. To create a node directory, run `comity node init`",
        ),
        (
            _remove("keys/node.pem"),
            "keys/node.pem does not exist. To generate a new key for the node, run `comity key lost node`",
        ),
        (
            _remove("tokens/bridge"),
            "tokens/bridge does not exist. The node creates this file at startup",
        ),
        (lambda home: home.chmod(0o755), "chmod 700"),
        (
            lambda home: (home / "node.toml").write_bytes(b"# \xe9"),
            "node.toml:1: the file is not valid UTF-8",
        ),
        (
            lambda home: shutil.copy(home / "card.toml", home / "node.toml"),
            "expected a node settings file, but this is a node card",
        ),
        (
            lambda home: shutil.copy(home / "roots.toml", home / "coalition.toml"),
            "but this is a roots file",
        ),
        (shutil.rmtree, "is not a node directory. To create one, run `comity node init`"),
    ],
)
def test_reports_missing_or_mismatched_file(
    place: Path, change: Callable[[Path], None], problem: str
) -> None:
    change(place / "north")
    assert problem in check(place).errors


def test_node_directory_is_valid_without_card(place: Path) -> None:
    assert "are valid" in check(place, 0).output
    (place / "north/card.toml").unlink()
    assert "warning" not in check(place, 0).output


@pytest.mark.parametrize(
    ("old", "new", "key", "problem"),
    [
        ('# purpose = "research"', 'purpose = "survival_stdy"', "purpose", "did you mean survival_study?"),
        (
            "[peers]",
            f'[peers]\n"spiffe://{SOUTH}/node/m1" = ["h:1"]',
            f"peers.spiffe://{SOUTH}/node/m1",
            f"did you mean {NODE}?",
        ),
    ],
)
def test_warns_about_setting_that_refers_to_unknown_name(
    place: Path, old: str, new: str, key: str, problem: str
) -> None:
    # The node starts all the same: a later epoch may name the purpose, a record certify the node.
    file = place / "north/node.toml"
    line = spoil(file, old, new)
    said = check(place, 0).output
    assert said.startswith(f"warning: {file}:{line}: {key}: ")
    assert problem in said
    (warning,) = run_comity("config", "check", "--home", place / "north", "--json").json["warnings"]
    assert problem in warning


LINTED = [
    ("policy.toml", 'rows_by = "inst"', 'rows_by = "isnt"', "assets[1].rows_by", "did you mean inst?"),
    ("policy.toml", '"time", "status"]', '"tim", "status"]', "purposes[0].columns", "did you mean time?"),
]
DRAFTED = [
    ("policy.toml", "observers = []", f'observers = ["x{SOUTH}"]', "observers", f"did you mean {SOUTH}?"),
    (
        "taxonomy.toml",
        "issuers = []",
        f'issuers = ["x{SOUTH}"]',
        "classes[1].issuers",
        f"did you mean {SOUTH}?",
    ),
]


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(("name", "old", "new", "key", "problem"), [*LINTED, *DRAFTED])
def test_warns_about_undefined_name_in_policy_or_taxonomy(
    place: Path, name: str, old: str, new: str, key: str, problem: str
) -> None:
    file = place / "site" / name
    line = spoil(file, old, new)
    wanted = f"{file}:{line}:1: warning: {key}: "
    said = draft(place, place / "next.toml").output
    assert (wanted in said, problem in said) == (True, True), said
    policy = place / "site/policy.toml"
    taxonomy = place / "site/taxonomy.toml"
    linted = run_comity("policy", "lint", policy, "--taxonomy", taxonomy, "--strict", status=None)
    assert (wanted in linted.output, linted.status) == ((name, old, new, key, problem) in LINTED,) * 2


def test_rejects_publisher_option_with_unknown_member(place: Path) -> None:
    said = draft(place, place / "next.toml", "--publisher", "clinic-soth.example", status=2)
    assert (
        f"--publisher: clinic-soth.example is not a member of the coalition; did you mean {SOUTH}?"
        in said.errors
    )


def test_rejects_class_with_unknown_parent(place: Path) -> None:
    file = place / "site/taxonomy.toml"
    line = spoil(file, '# within = "data-steward"', 'within = "data-stewart"')
    said = draft(place, place / "next.toml", status=2).errors
    assert f"{file}:{line}: classes[2].within: unknown class data-stewart; did you mean data-steward?" in said


@pytest.mark.slow
def test_warns_about_two_nodes_with_same_address(place: Path) -> None:
    spoil(place / "south/card.toml", "/tcp/4102", "/tcp/4101")
    said = draft(place, place / "next.toml").output
    assert (
        f"card of {SOUTH}: warning: /ip4/127.0.0.1/tcp/4101 is also the address of spiffe://{NORTH}/node/n1"
        in said
    )
