"""Tests `docs/warehouses.md` by running its project as written, then its `comity.step` example on the same node."""

import re
from pathlib import Path

import pytest

from example_project import add_column_allowlist
from quick_terminal import QuickTerminal
from transcripts import DocumentedFile, iter_page_steps

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs" / "warehouses.md").read_text()
SCRIPT = """import duckdb, comity
connection = duckdb.connect("script.duckdb")
{block}
print(connection.sql("from partner_export").columns)
"""


def test_warehouse_walkthrough_runs_as_documented(temp_dir):
    terminal = QuickTerminal(temp_dir)
    try:
        for step in iter_page_steps(PAGE.partition("## Write the table yourself")[0]):
            if isinstance(step, DocumentedFile):
                (temp_dir / step.name).write_text(step.text)
            else:
                command = step.command.replace("clinic.example", "clinic.example --listen 127.0.0.1:0")
                step.assert_output_matches(terminal.type(command))
                if command == "comity node start --detach":
                    add_column_allowlist(PAGE, temp_dir / "comity/policy.toml")
        block = re.findall(r"```python\n(.*?)```", PAGE.partition("## Without Dagster")[2], re.DOTALL)[0]
        (temp_dir / "script.py").write_text(SCRIPT.format(block=block))
        assert "['days']" in terminal.type("python script.py")
    finally:
        terminal.close()
