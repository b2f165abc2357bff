"""The manual's tools: `scripts/docs` writes the reference pages, counts the words, and builds the site."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
