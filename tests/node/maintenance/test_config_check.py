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
def template_dir() -> Iterator[Path]:
    """Two members' homes and the site's files; nothing runs."""
    with create_short_temp_dir() as directory:
        node_dirs = {name: directory / name for name in ("north", "south")}
        for port, (name, home) in enumerate(node_dirs.items(), start=4101):
            run_comity(
                "node", "init", "--member", f"clinic-{name}.example", "--listen", f"127.0.0.1:{port}", home
            )
        run_comity("policy", "template", directory / "site")
        draft_coalition(directory, directory / "coalition.toml")
        run_comity("coalition", "sign", directory / "coalition.toml", "--home", node_dirs["south"])
        run_comity("coalition", "join", directory / "coalition.toml", "--home", node_dirs["north"])
        yield directory


@pytest.fixture
def temp_dir(template_dir: Path) -> Iterator[Path]:
    """A copy of it to spoil."""
    with create_short_temp_dir() as folder:
        yield shutil.copytree(template_dir, folder / "x")


def draft_coalition(directory: Path, out: Path, *more: str, status: int = 0) -> CommandResult:
    site = directory / "site"
    cards = [word for name in ("north", "south") for word in ("--card", directory / name / "card.toml")]
    return run_comity(
        *("coalition", "new", "--home", directory / "north", "--name", "study", *cards, "--out", out),
        *("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", *more),
        status=status,
    )


def check_config(directory: Path, status: int = 2) -> CommandResult:
    return run_comity("config", "check", "--home", directory / "north", status=status)


def replace_text(file: Path, old: str, new: str) -> int:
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
    temp_dir: Path, name: str, old: str, new: str, key: str, problem: str
) -> None:
    file = temp_dir / "north" / name
    line = replace_text(file, old, new)
    with pytest.raises(ConfigError) as caught:
        check_node_directory(NodeDirectory(temp_dir / "north"))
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
def test_rejects_member_that_does_not_match_epoch(temp_dir: Path, old: str, new: str, problem: str) -> None:
    file = temp_dir / "north/coalition.toml"
    replace_text(file, old, new)
    line = file.read_text().split("[[members]]", 2)[:2]
    output = check_config(temp_dir).errors
    assert output.startswith(f"comity: {file}:{'[[members]]'.join(line).count(chr(10)) + 1}: members[1]: ")
    assert problem in output


def _build_remover(name: str) -> Callable[[Path], None]:
    return lambda home: (home / name).unlink()


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (
            _build_remover("node.toml"),
            "node.toml does not exist. To create a node directory, run `comity node init`",
        ),
        (
            _build_remover("keys/node.pem"),
            "keys/node.pem does not exist. To generate a new key for the node, run `comity key lost node`",
        ),
        (
            _build_remover("tokens/bridge"),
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
    temp_dir: Path, change: Callable[[Path], None], problem: str
) -> None:
    change(temp_dir / "north")
    assert problem in check_config(temp_dir).errors


def test_node_directory_is_valid_without_card(temp_dir: Path) -> None:
    assert "are valid" in check_config(temp_dir, 0).output
    (temp_dir / "north/card.toml").unlink()
    assert "warning" not in check_config(temp_dir, 0).output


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
    temp_dir: Path, old: str, new: str, key: str, problem: str
) -> None:
    # The node starts all the same: a later epoch may name the purpose, a record certify the node.
    file = temp_dir / "north/node.toml"
    line = replace_text(file, old, new)
    output = check_config(temp_dir, 0).output
    assert output.startswith(f"warning: {file}:{line}: {key}: ")
    assert problem in output
    (warning,) = run_comity("config", "check", "--home", temp_dir / "north", "--json").json["warnings"]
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
    temp_dir: Path, name: str, old: str, new: str, key: str, problem: str
) -> None:
    file = temp_dir / "site" / name
    line = replace_text(file, old, new)
    expected = f"{file}:{line}:1: warning: {key}: "
    output = draft_coalition(temp_dir, temp_dir / "next.toml").output
    assert (expected in output, problem in output) == (True, True), output
    policy = temp_dir / "site/policy.toml"
    taxonomy = temp_dir / "site/taxonomy.toml"
    lint_result = run_comity("policy", "lint", policy, "--taxonomy", taxonomy, "--strict", status=None)
    assert (expected in lint_result.output, lint_result.status) == (
        (name, old, new, key, problem) in LINTED,
    ) * 2


def test_rejects_publisher_option_with_unknown_member(temp_dir: Path) -> None:
    result = draft_coalition(temp_dir, temp_dir / "next.toml", "--publisher", "clinic-soth.example", status=2)
    assert (
        f"--publisher: clinic-soth.example is not a member of the coalition; did you mean {SOUTH}?"
        in result.errors
    )


def test_rejects_class_with_unknown_parent(temp_dir: Path) -> None:
    file = temp_dir / "site/taxonomy.toml"
    line = replace_text(file, '# within = "data-steward"', 'within = "data-stewart"')
    output = draft_coalition(temp_dir, temp_dir / "next.toml", status=2).errors
    assert (
        f"{file}:{line}: classes[2].within: unknown class data-stewart; did you mean data-steward?" in output
    )


@pytest.mark.slow
def test_warns_about_two_nodes_with_same_address(temp_dir: Path) -> None:
    replace_text(temp_dir / "south/card.toml", "/tcp/4102", "/tcp/4101")
    output = draft_coalition(temp_dir, temp_dir / "next.toml").output
    assert (
        f"card of {SOUTH}: warning: /ip4/127.0.0.1/tcp/4101 is also the address of spiffe://{NORTH}/node/n1"
        in output
    )
