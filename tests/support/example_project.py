"""The manual's example project, as docs/quickstart.md shows it. The tests of other pages begin with it."""

from __future__ import annotations

import re
from pathlib import Path

from transcripts import DocumentedFile, iter_page_steps

QUICKSTART = Path(__file__).parents[2] / "docs" / "quickstart.md"
GOVERN_SNIPPET = "from comity.dagster_bridge import govern\n\ndefs = govern(defs)\n"


def add_column_allowlist(page: str, policy: Path) -> None:
    """Add the line `keep` that a page names to the entry of the export."""
    (line,) = re.findall(r"add `(keep = .*?)` to the entry", page)
    entry = 'pattern = "*/partner_export"\n'
    policy.write_text(policy.read_text().replace(entry, f"{entry}{line}\n"))


def read_example_definitions(*, governed: bool = True) -> str:
    """The text of `definitions.py`, with the line that governs it or without."""
    steps = iter_page_steps(QUICKSTART.read_text(encoding="utf-8"))
    text = next(
        step.text for step in steps if isinstance(step, DocumentedFile) and step.name == "definitions.py"
    )
    return text + GOVERN_SNIPPET if governed else text
