"""Tests that the modules for derived state and views never sign or write records.

The import contracts can't check this, because they don't see which methods a module calls on the core that it receives.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

NODE = Path(__file__).resolve().parents[2] / "node"
READING = (
    "facts/*.py",
    "views/*.py",
    "formats/*.py",
    "web_ui/views.py",
    "web_ui/ancestors.py",
    "web_ui/daily_decisions.py",
)
WRITES = re.compile(
    r"\.(publish|ask_again|take_epoch|drain)\("
    r"|\b(core|each|other)\.(admit|adopt|file|request)\("
    r"|\bauthor\.write"
    r"|\bstore\.(batch|put|raise_head|file_under|(save|set|forget|erase)_\w+|\w+_once)\("
)


@pytest.mark.parametrize(
    "line",
    [
        "core.publish([said])",
        "core.admit(records)",
        'core.identity.author.write("x")',
        "core.store.save_run(row)",
    ],
)
def test_write_pattern_matches_sample_writes(line: str) -> None:
    assert WRITES.search(line)


@pytest.mark.parametrize("pattern", READING)
def test_derived_state_and_views_never_sign_or_write(pattern: str) -> None:
    sources = {path.name: path.read_text(encoding="utf-8") for path in NODE.glob(pattern)}
    assert sources
    assert {name: found[0] for name, text in sources.items() if (found := WRITES.search(text))} == {}
