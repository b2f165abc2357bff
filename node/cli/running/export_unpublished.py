"""Stops a feed that an unpublished edit of `recipients.toml` has ended, moved, or given other sources or keys."""

from __future__ import annotations

import os
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

from comity.libraries.openpgp import read_public_key
from comity.node.client import CodedReason, NodeError
from comity.node.client.local_node import RULES_FOLDER
from comity.node.client.recipient_client import fetch_job_recipients
from comity.node.client.recipient_schemas import (
    FILE_BYTES_MAX,
    RECIPIENTS_FILE,
    CsvOptions,
    Erasures,
    Feed,
    FeedList,
    RecipientEntry,
)
from comity.node.node_dir.private_files import read_toml
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlDocument
from comity.steps.export.command import Export
from comity.steps.export.options import ExportOptions
from comity.steps.export.project import find_export_project
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.node_access.node_location import find_configured_node, find_policy_project


def require_destination_in_file(job: Export, options: ExportOptions) -> None:
    """Check a run with `--to` like the published feed into whose directory it sends, if there is one."""
    try:
        published = fetch_job_recipients(job.client)
    except NodeError:
        # The request for the permit reports the error.
        return
    for recipient in published.recipients:
        entry = recipient.entry
        if recipient.state == "active" and job.report.destination.startswith(entry.to):
            project = find_export_project(find_configured_node(options.home))
            for feed in entry.files:
                if feed.export == options.asset:
                    require_feed_in_file(project, entry, feed, published.today)


def require_feed_in_file(project: Path, entry: RecipientEntry, feed: Feed, today: str) -> None:
    """Refuse a published feed that the project's file no longer has. A job without that file isn't checked."""
    path = find_policy_project(project) / RULES_FOLDER / RECIPIENTS_FILE
    if not path.is_file():
        return
    document = read_toml(path, FILE_BYTES_MAX)
    tables = document.values
    if _has_feed(tables, entry, feed, today) and _has_same_location(document, path.parent.parent, entry):
        _require_same_key(path, tables[entry.key].get("encrypt_to"), entry)
        return
    text = (
        f"{path} has an unpublished change that ends the feed {feed.export} of {entry.key}, or changes its source,"
        " lists, or destination. Run `comity policy publish`, or undo the change."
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


def _has_same_location(document: TomlDocument, project: Path, entry: RecipientEntry) -> bool:
    # Importing this module loads the policy engine, which an export without a recipient doesn't need.
    from comity.node.coalition.recipients_file import normalize_location

    text = str(document.values[entry.key].get("to", "")).strip()
    try:
        location = normalize_location(document, (entry.key, "to"), text, project)
    except ConfigError:
        return False
    if location == entry.to:
        return True

    # In a copy of the project, or for another user, the same relative path stands for another directory.
    is_relative = "://" not in text and not text.startswith("/")
    if not is_relative or Path(entry.to).is_relative_to(project.resolve()):
        return False
    names = [name for name in Path(os.path.normpath(text)).parts if name not in ("..", "~")]
    return bool(names) and entry.to.endswith(f"/{'/'.join(names)}/")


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
        FeedList(
            asset,
            (each.get("table") or each["file"]).strip(),
            each["id"].strip(),
            _read_csv_options(each.get("csv", {})),
            each.get("from", "").strip(),
        )
        for asset, each in table.get("lists", {}).items()
    }
    return source == (feed.export, feed.source, feed.table) and lists == set(feed.lists)


def _read_csv_options(table: dict[str, Any]) -> CsvOptions:
    # Publishing trims every string but the separator, which can be a tab.
    trimmed = {key: table[key].strip() for key in ("encoding", "decimal") if key in table}
    return CsvOptions(**(table | trimmed))
