"""Recipients with a list of erasures, for tests of erasure notices."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from export_shop import ExportShop
from recipient_shop import build_entry

ERASURES = 'erasures = { file = "erasures.csv", id = "person", name = "erase_{date}.csv" }'


def build_erasure_entry(key: str, export: str, purpose: str = "pharmacy", more: str = "") -> str:
    return build_entry(key, export, purpose, f"{ERASURES}\n{more}")


def write_ids(customers: Iterable[str], erased: Iterable[str]) -> None:
    Path("customers.csv").write_text("id,region\n" + "".join(f"{each},north\n" for each in customers))
    Path("erasures.csv").write_text("person,reason\n" + "".join(f"{each},asked\n" for each in erased))


def send(shop: ExportShop, day: int, status: int = 0) -> dict[str, str]:
    """Run the job for a day of January 2030, and return the status of each of the last recipient's files."""
    feeds = shop.node.comity("export", "--all", "--yes", "--date", f"2030-01-{day:02}", status=status)[
        "feeds"
    ]
    return {feed["asset"]: feed["status"] for feed in feeds}


def list_problems(shop: ExportShop) -> dict[str, Any]:
    """Return the node's warnings about erasures, by their topics."""
    problems = shop.node.comity("node", "status")["problems"]
    return {each["about"]: each for each in problems if each["check"] == "erasures"}
