"""Reads one section of a manual page, for tests that follow a single procedure on a longer page."""

from __future__ import annotations

from pathlib import Path

_DOCS = Path(__file__).parents[2] / "docs"


def read_section(page: str, heading: str) -> str:
    """Return the text under a second-level heading of `docs/PAGE`, including its subsections."""
    _, found, rest = (_DOCS / page).read_text().partition(f"\n## {heading}\n")
    assert found, f"{page} has no section {heading!r}"
    return rest.partition("\n## ")[0] + "\n"
