"""Stops a feed that an unpublished edit of `recipients.toml` has ended, removed, or given other sources."""

from __future__ import annotations

from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason
from comity.node.client.local_node import RULES_FOLDER
from comity.node.client.recipient_schemas import FILE_BYTES_MAX, RECIPIENTS_FILE, Feed, RecipientEntry
from comity.node.node_dir.private_files import read_toml
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.node_access.node_location import find_policy_project


def require_feed_in_file(project: Path, entry: RecipientEntry, feed: Feed, today: str) -> None:
    """Refuse a published feed that the project's file no longer has. A job without that file isn't checked."""
    path = find_policy_project(project) / RULES_FOLDER / RECIPIENTS_FILE
    if not path.is_file() or _has_feed(read_toml(path, FILE_BYTES_MAX).values, entry, feed, today):
        return
    text = (
        f"{path} has an unpublished change that ends the feed {feed.export} of {entry.key}, or changes its source or"
        " lists. Run `comity policy publish`, or undo the change."
    )
    raise StepRefused(text, [CodedReason("recipient_inactive", message=text)])


def _has_feed(tables: dict[str, Any], entry: RecipientEntry, feed: Feed, today: str) -> bool:
    # Publishing reports the file's mistakes. Here, an entry that can't be read counts as missing.
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        table = tables[entry.key]
        is_listed = any(_is_same_feed(each, feed) for each in table["files"])
        until = date.fromisoformat(str(table.get("until", date.max)))
        return is_listed and until.isoformat() >= today
    return False


def _is_same_feed(table: dict[str, Any], feed: Feed) -> bool:
    """Check whether a file's table names a feed's export, and reads the same source and lists."""
    source = tuple(table.get(key, "").strip() for key in ("export", "from", "table"))
    lists = {
        (asset, (each.get("table") or each["file"]).strip(), each["id"].strip())
        for asset, each in table.get("lists", {}).items()
    }
    published = {(each.asset, each.source, each.id_column) for each in feed.lists}
    return source == (feed.export, feed.source, feed.table) and lists == published
