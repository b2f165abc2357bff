"""The size of the manual: all pages that people write, counted as `wc -w` counts."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_NOT_COUNTED: Final = ("spec", "reference")
"""Folders of `docs/`: the specification, and the pages that are generated from the code."""


def count_words(root: Path) -> dict[str, int]:
    """Return the words of each page, by its path below the repository's root. Code blocks and tables count."""
    docs = root / "docs"
    pages = [page for page in docs.rglob("*.md") if page.relative_to(docs).parts[0] not in _NOT_COUNTED]
    return {
        page.relative_to(root).as_posix(): len(page.read_text(encoding="utf-8").split())
        for page in sorted([*root.glob("*.md"), *pages])
    }
