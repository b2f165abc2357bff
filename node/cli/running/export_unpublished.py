"""Stops a feed that the project's `recipients.toml` has ended or removed, although nobody has published that."""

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
        f"{path} no longer sends {feed.export} to {entry.key}, but that change hasn't been published. Run"
        " `comity policy publish`, or undo the change."
    )
    raise StepRefused(text, [CodedReason("recipient_inactive", message=text)])


def _has_feed(tables: dict[str, Any], entry: RecipientEntry, feed: Feed, today: str) -> bool:
    # Publishing reports the file's mistakes. Here, an entry that can't be read counts as missing.
    with suppress(KeyError, TypeError, ValueError):
        table = tables[entry.key]
        is_listed = any(str(each["export"]).strip() == feed.export for each in table["files"])
        until = date.fromisoformat(str(table.get("until", date.max)))
        return is_listed and until.isoformat() >= today
    return False
