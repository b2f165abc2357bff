"""Tests `govern` in a notebook, which has no source file.

The directory and the cells are measured instead, and a cell can be run again.
"""

from __future__ import annotations

import linecache
from pathlib import Path
from typing import Any

import pytest

from comity.protocol.errors import ConfigError
from fake_node import FakeNode

ASSET = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset
def numbers() -> int:
    return LEAST
"""
GOVERN = "defs = govern(dg.Definitions([numbers]), home=HOME, purpose=PURPOSE)"
RUN = "assert dg.materialize([numbers]).success"


class Notebook:
    """Runs cells as IPython does: one after the other in the same names, which also hold the cells that ran."""

    def __init__(self, home: Path) -> None:
        self.names: dict[str, Any] = {"__name__": "__main__", "In": [""], "HOME": home, "PURPOSE": "first"}

    def run(self, *cells: str) -> None:
        for cell in cells:
            self.names["In"].append(cell)
            name = f"<cell {len(self.names['In'])}>"
            linecache.cache[name] = (len(cell), None, cell.splitlines(keepends=True), name)
            exec(compile(cell, name, "exec"), self.names)  # noqa: S102  as IPython does


@pytest.mark.slow
def test_notebook_cells_are_measured_and_can_be_rerun(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    notebook = Notebook(node.home)
    notebook.run("LEAST = 1", ASSET, GOVERN, RUN, RUN)
    notebook.names["PURPOSE"] = "second"
    notebook.run("LEAST = 2", GOVERN, RUN)
    (tmp_path / "beside.py").write_text("a = 1\n")
    notebook.run(GOVERN, RUN)
    first, same, changed, neighbor = node.steps
    assert (first.code, changed.code) == (same.code, neighbor.code)
    assert first.code != changed.code
    assert (first.purpose, changed.purpose) == ("first", "second")


def test_fileless_code_outside_notebook_requires_code_root(node: FakeNode) -> None:
    with pytest.raises(ConfigError, match="code_root"):
        exec(ASSET + GOVERN, {"HOME": node.home, "PURPOSE": ""})  # noqa: S102  code without a file
