"""Stops a feed that an unpublished edit of `recipients.toml` has ended, removed, or given other sources or keys."""

from __future__ import annotations

from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

from comity.libraries.openpgp import read_public_key
from comity.node.client import CodedReason
from comity.node.client.local_node import RULES_FOLDER
from comity.node.client.recipient_schemas import (
    FILE_BYTES_MAX,
    RECIPIENTS_FILE,
    Erasures,
    Feed,
    RecipientEntry,
)
from comity.node.node_dir.private_files import read_toml
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.node_access.node_location import find_policy_project


def require_feed_in_file(project: Path, entry: RecipientEntry, feed: Feed, today: str) -> None:
    """Refuse a published feed that the project's file no longer has. A job without that file isn't checked."""
    path = find_policy_project(project) / RULES_FOLDER / RECIPIENTS_FILE
    if not path.is_file():
        return
    tables = read_toml(path, FILE_BYTES_MAX).values
    if _has_feed(tables, entry, feed, today):
        _require_same_key(path, tables[entry.key].get("encrypt_to"), entry)
        return
    text = (
        f"{path} has an unpublished change that ends the feed {feed.export} of {entry.key}, or changes its source or"
        " lists. Run `comity policy publish`, or undo the change."
    )
    raise StepRefused(text, [CodedReason("recipient_inactive", message=text)])


def _require_same_key(path: Path, key_file: object, entry: RecipientEntry) -> None:
    """Refuse to send plaintext, or to use the old key, after someone has added, replaced, or revoked the key."""
    if not isinstance(key_file, str):
        return
    key_path = path.parent / key_file.strip()
    # The job needs no copy of the key's file, because the node has the key.
    if entry.encrypt_to and not key_path.is_file():
        return
    try:
        if read_public_key(key_path).details == entry.key_details:
            return
        text = (
            f"{key_path} isn't the published OpenPGP key of {entry.key}. Run `comity policy publish`, or undo the"
            " change."
        )
    except ConfigError as exc:
        text = f"Cannot use {key_path} for {entry.key}. {exc} Then run `comity policy publish`."
    raise StepRefused(text, [CodedReason("export_not_sendable", message=text)])


def _has_feed(tables: dict[str, Any], entry: RecipientEntry, feed: Feed, today: str) -> bool:
    # Publishing reports the file's mistakes. Here, an entry that can't be read counts as missing.
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        table = tables[entry.key]
        is_listed = any(_is_same_feed(each, feed) for each in table["files"])
        until = date.fromisoformat(str(table.get("until", date.max)))
        return (
            is_listed
            and _has_same_erasures(table.get("erasures"), entry.erasures)
            and until.isoformat() >= today
        )
    return False


def _has_same_erasures(table: dict[str, Any] | None, published: Erasures | None) -> bool:
    """Check whether a file's table still has the published list, because a notice can't be recalled."""
    if published is None:
        return True
    if table is None:
        return False
    source = ((table.get("table") or table["file"]).strip(), table["id"].strip())
    return source == (published.source.source, published.source.id_column)


def _is_same_feed(table: dict[str, Any], feed: Feed) -> bool:
    """Check whether a file's table names a feed's export, and reads the same source and lists."""
    source = tuple(table.get(key, "").strip() for key in ("export", "from", "table"))
    lists = {
        (asset, (each.get("table") or each["file"]).strip(), each["id"].strip())
        for asset, each in table.get("lists", {}).items()
    }
    published = {(each.asset, each.source, each.id_column) for each in feed.lists}
    return source == (feed.export, feed.source, feed.table) and lists == published
