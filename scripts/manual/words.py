"""Counts the words in the manual's handwritten pages, in the same way as `wc -w`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_NOT_COUNTED: Final = ("spec", "reference")
"""The folders in `docs/` that are excluded: the specification, and the pages that are generated from the code."""
GUIDE_WORDS_MAX: Final = 2_000
"""The maximum length of a guide, including its code blocks."""
_NOT_GUIDES: Final = ("-reference", "glossary", "performance", "support", "threats", "upgrade")
"""The endings of the names of the pages in `docs/` that a reader consults, but doesn't follow."""


def count_words(root: Path) -> dict[str, int]:
    """Return each page's word count, including code blocks and tables, keyed by its path relative to `root`."""
    docs = root / "docs"
    pages = [page for page in docs.rglob("*.md") if page.relative_to(docs).parts[0] not in _NOT_COUNTED]
    return {
        page.relative_to(root).as_posix(): len(page.read_text(encoding="utf-8").split())
        for page in sorted([*root.glob("*.md"), *pages])
    }


def find_long_guides(pages: dict[str, int]) -> list[str]:
    """Return a message for each guide that exceeds `GUIDE_WORDS_MAX`, given the result of `count_words`."""
    problems: list[str] = []
    for page, words in pages.items():
        is_guide = page.startswith("docs/") and not Path(page).stem.endswith(_NOT_GUIDES)
        if is_guide and words > GUIDE_WORDS_MAX:
            problems.append(
                f"{page} has {words:,} words, but a guide may have {GUIDE_WORDS_MAX:,}."
                " Move its rare cases to a reference page."
            )
    return problems
