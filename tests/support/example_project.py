"""The example project from docs/dagster.md, which the tests of other manual pages use as a starting point."""

from __future__ import annotations

import re
from pathlib import Path

from transcripts import DocumentedFile, iter_page_steps

DAGSTER_GUIDE = Path(__file__).parents[2] / "docs" / "dagster.md"
GOVERN_SNIPPET = "from comity.dagster_bridge import govern\n\ndefs = govern(defs)\n"


def read_walkthrough() -> str:
    """Return the part of the Dagster guide that builds and runs the example project."""
    return DAGSTER_GUIDE.read_text(encoding="utf-8").partition("## Add Comity to your own project")[0]


def add_column_allowlist(page: str, policy: Path) -> None:
    """Find the `keep` line in the text of a manual page, and add it to the policy entry for `partner_export`."""
    (line,) = re.findall(r"add `(keep = .*?)` to the entry", page)
    entry = 'pattern = "*/partner_export"\n'
    policy.write_text(policy.read_text().replace(entry, f"{entry}{line}\n"))


def apply_documented_entry(page: str, policy: Path) -> None:
    """Replace the generated policy entry for `partner_export` with the first TOML block of a manual page."""
    entry = re.findall(r"^```toml\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[0]
    generated = '[[assets]]\npattern = "*/partner_export"\ndata_class = "outgoing"\n'
    assert generated in policy.read_text()
    policy.write_text(policy.read_text().replace(generated, entry))


def read_example_definitions(*, governed: bool = True) -> str:
    """Return the source of the guide's `definitions.py`, with the `govern` call if `governed` is true."""
    steps = iter_page_steps(read_walkthrough())
    text = next(
        step.text for step in steps if isinstance(step, DocumentedFile) and step.name == "definitions.py"
    )
    return text + GOVERN_SNIPPET if governed else text
