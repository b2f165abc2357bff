"""Tests that editing a TOML value keeps the file's comments, order, line endings, and other values."""

from __future__ import annotations

import stat
import tomllib
from codecs import BOM_UTF8
from pathlib import Path

import pytest

from comity.node.node_dir.private_files import read_toml
from comity.node.node_dir.toml_edits import append_toml_items, overwrite_toml_file, set_toml_value
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlDocument, parse_toml

KEY = ("assets", 0, "keep")
LATER_TABLES = "\n# Purposes\n[[purposes]]\nname = 'study'\n\n# Exports\n[[assets]]\nkeep = []\n"


def parse(text: str) -> TomlDocument:
    return parse_toml(text, 10_000, "policy.toml")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("[]", '[\n    "b",\n]'),
        ('["a"]  # why', '["a",\n    "b",\n]  # why'),
        ('[\n    "a"  # why\n]', '[\n    "a",  # why\n    "b",\n]'),
    ],
)
def test_appended_item_gets_one_line_and_nothing_else_moves(before: str, after: str) -> None:
    document = parse(f"[[assets]]\nkeep = {before}\n{LATER_TABLES}")
    assert append_toml_items(document, KEY, ['"b"']) == f"[[assets]]\nkeep = {after}\n{LATER_TABLES}"


def test_replacing_array_keeps_its_comments() -> None:
    document = parse('[[assets]]\nkeep = [\n    "a#1",  # first\n    # second\n]  # last\n')
    assert set_toml_value(document, KEY, "[]") == "[[assets]]\n# first\n# second\nkeep = []  # last\n"


@pytest.mark.parametrize(
    "text",
    ["a.b = [1]\na.c = 1", "a = { b = [1], c = 1 }", "[a]\nb = [1]\nc = 1"],
    ids=["dotted", "inline", "header"],
)
def test_only_the_specified_key_changes(text: str) -> None:
    assert tomllib.loads(set_toml_value(parse(text), ("a", "b"), "2")) == {"a": {"b": 2, "c": 1}}
    assert tomllib.loads(append_toml_items(parse(text), ("a", "b"), ["2"])) == {"a": {"b": [1, 2], "c": 1}}


@pytest.mark.parametrize("setting", ['keep = "a"', 'keep.a = "b"', '[assets.keep]\na = "b"'])
def test_appending_to_other_values_is_rejected(setting: str) -> None:
    with pytest.raises(ConfigError, match=r"policy.toml:2: assets\[0\].keep"):
        append_toml_items(parse(f"[[assets]]\n{setting}\n{LATER_TABLES}"), KEY, ['"b"'])


def test_file_keeps_line_endings_byte_order_mark_and_mode(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(BOM_UTF8 + b'# Address\r\nlisten = "a"\r\n')
    path.chmod(0o640)
    overwrite_toml_file(path, set_toml_value(read_toml(path, 100), "listen", '"b"'))
    assert path.read_bytes() == BOM_UTF8 + b'# Address\r\nlisten = "b"\r\n'
    assert stat.S_IMODE(path.stat().st_mode) == 0o640
