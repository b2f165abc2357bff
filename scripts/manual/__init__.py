"""The documentation tools behind `scripts/docs`, which generate reference pages, count words, and build the site."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
