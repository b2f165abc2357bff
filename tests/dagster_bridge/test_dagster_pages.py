"""Tests that the code in the manual's Dagster and store pages loads and runs when added to the example project."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import dagster as dg
import pytest

from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from example_project import read_example_definitions

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"
SECTIONS = (
    ("dagster.md", "## Add Comity to your own project", "## Step outcomes"),
    ("dagster-reference.md", "# Dagster reference", "## Launch gate"),
    ("stores-reference.md", "## Your own IO managers", "## Steps in Python"),
)
"""Each page, and the headings between which its code extends the example project."""


def test_documented_assets_run_in_example_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pages = ""
    for name, start, end in SECTIONS:
        page = (DOCS / name).read_text(encoding="utf-8")
        pages += page[page.index(start) : page.index(end)]
    blocks = re.findall(r"```python\n(.*?)```", pages, re.DOTALL)
    all_assets = "defs = govern(dg.Definitions(assets=[patients, long_stays, letters, days], jobs=[billing]))"
    # The DuckDB IO manager has its test beside the others of that store.
    code = [
        read_example_definitions(governed=False),
        *(block for block in blocks if "DuckDB" not in block),
        all_assets,
    ]
    (tmp_path / "definitions.py").write_text("\n".join(code).replace("defs = govern(defs)", ""))
    (tmp_path / "lake").mkdir()
    monkeypatch.chdir(tmp_path)
    with ungoverned_tests():
        names = runpy.run_path(str(tmp_path / "definitions.py"))
        dg.Definitions.validate_loadable(names["defs"])
        assert dg.materialize(names["defs"].assets).success
    assert names["pytest_plugins"] == [ungoverned_tests.__module__]
    assert (tmp_path / "lake/days.parquet").exists()
