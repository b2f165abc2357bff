"""Counts the words in the manual's handwritten pages, in the same way as `wc -w`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_NOT_COUNTED: Final = ("spec", "reference")
"""The folders in `docs/` that are excluded: the specification, and the pages that are generated from the code."""


def count_words(root: Path) -> dict[str, int]:
    """Return each page's word count, including code blocks and tables, keyed by its path relative to `root`."""
    docs = root / "docs"
    pages = [page for page in docs.rglob("*.md") if page.relative_to(docs).parts[0] not in _NOT_COUNTED]
    return {
        page.relative_to(root).as_posix(): len(page.read_text(encoding="utf-8").split())
        for page in sorted([*root.glob("*.md"), *pages])
    }
