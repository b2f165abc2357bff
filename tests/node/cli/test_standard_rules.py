"""Tests that `comity coalition join` summarizes only the rules that the inviter left at their standard values."""

from collections.abc import Callable
from pathlib import Path

import pytest

from comity.node.cli.membership.coalition_output import print_epoch_rules
from comity.node.cli.terminal.output import Console
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_view import summarize_epoch
from comity.node.coalition.initial_policy import generate_shared_policy_files
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity

pytestmark = pytest.mark.slow


@pytest.fixture
def show_rules(tmp_path: Path, monkeypatch, capsys) -> Callable[[dict[str, str]], str]:
    """Return a function that activates policy files, and returns the brief output for their rules."""

    def show(files: dict[str, str]) -> str:
        monkeypatch.chdir(tmp_path)
        Path("comity").mkdir()
        for name, text in files.items():
            Path("comity", name).write_text(text)
        run_comity("init", "clinic.example", "--home", tmp_path / "node", "--listen", "127.0.0.1:0")
        file = read_coalition_file(NodeDirectory(tmp_path / "node").coalition)
        out = Console()
        out.is_brief = True
        capsys.readouterr()
        print_epoch_rules(out, summarize_epoch(file, file.epochs[-1]), full=True)
        return capsys.readouterr().out

    return show


def generate_files() -> dict[str, str]:
    return generate_shared_policy_files("study", ["*/visits"], "research", is_closed=True, keep=["ward"])


def test_standard_rules_are_summarized(show_rules):
    output = show_rules(generate_files())
    assert all(text in output for text in ("*/visits", "ward", "research"))
    assert not any(text in output for text in ("@id", "data-steward", "*iban"))


@pytest.mark.parametrize(
    ("name", "old", "new", "shown"),
    [
        ("policy.cedar", '== "personal"', '== "other"', '== "other"'),
        ("policy.toml", '"*ssn", ', "", "*iban"),
        ("policy.toml", 'name = "main"', 'name = "main"\nweight_min = 123', "123 ppm"),
        ("taxonomy.toml", "issuers = []", 'issuers = ["clinic.example"]', "data-protection-officer"),
    ],
)
def test_changed_part_is_shown_in_full(show_rules, name, old, new, shown):
    files = generate_files()
    assert old in files[name]
    assert shown in show_rules(files | {name: files[name].replace(old, new)})
