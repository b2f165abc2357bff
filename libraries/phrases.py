"""Formats counts and long lists for messages. Signed policies and audit reports have their own frozen wording."""

from __future__ import annotations

from collections.abc import Sequence


def format_count(number: int, noun: str) -> str:
    """Format a number with a singular or plural noun, such as `1 row` or `2 rows`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_first_items(items: Sequence[str], limit: int) -> str:
    """Join up to `limit` items with commas, and count the rest, as in `a, b and 3 more`."""
    listed = ", ".join(items[:limit])
    return f"{listed} and {len(items) - limit} more" if len(items) > limit else listed
