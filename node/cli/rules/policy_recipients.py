"""Compares `recipients.toml` with the node's recipients before it is published, and finds the losses of protection."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from comity.node.client import NodeError
from comity.node.client.recipient_client import fetch_recipients, publish_recipients
from comity.node.client.recipient_schemas import (
    RECIPIENTS_FILE,
    Feed,
    PublishedRecipient,
    RecipientEntry,
    RecipientsRequest,
)
from comity.node.client.row_contract import DEFAULT_MAX_SHRINK
from comity.node.coalition.governance_files import NamedPolicy, PolicySource
from comity.node.coalition.recipients_file import read_recipients
from comity.node.signing.context import SigningContext
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_values import format_utc_timestamp


@dataclass(frozen=True, slots=True)
class RecipientsPlan:
    """What publishing the file would change.

    Attributes:
        changes: One sentence for each recipient that is added, changed, or removed.
        losses: One sentence for each change that lets data go somewhere new, or under new terms.
    """

    recipients: list[RecipientEntry] = field(default_factory=list[RecipientEntry])
    changes: list[str] = field(default_factory=list[str])
    losses: list[str] = field(default_factory=list[str])

    def publish(self, signing: SigningContext) -> None:
        if self.changes:
            publish_recipients(signing.create_operator_client(), RecipientsRequest(self.recipients))


def plan_recipients(
    signing: SigningContext,
    folder: Path,
    policies: Iterable[PolicySource | NamedPolicy],
    *,
    is_required: bool,
) -> RecipientsPlan:
    """Read the file in `folder`, and compare it with the node's recipients.

    Args:
        is_required: Whether this is the project's own policy folder, where the file can't be missing by design.
    """
    path = folder / RECIPIENTS_FILE
    if not path.exists():
        if is_required:
            _require_none_published(signing, path)
        return RecipientsPlan()
    purposes = {purpose.name for each in policies for purpose in each.policy.purposes}
    plan = RecipientsPlan(read_recipients(path, purposes))
    published = {
        each.entry.key: each for each in fetch_recipients(signing.create_operator_client()).recipients
    }
    for recipient in plan.recipients:
        before = published.pop(recipient.key, None)
        _require_unexpired_key(path, before, recipient)
        if before is None or before.state == "removed":
            plan.changes.append(f"Added the recipient {recipient.key}{_describe_key(recipient)}.")
            plan.losses.append(_describe_new_recipient(recipient))
        elif before.entry != recipient:
            plan.changes.append(f"Changed the recipient {recipient.key}{_describe_key(recipient)}.")
            plan.losses.extend(f"{recipient.key}: {loss}" for loss in _iter_losses(before.entry, recipient))
        elif before.state == "restored":
            plan.changes.append(f"Confirmed the recipient {recipient.key} after the restore.")
    plan.changes.extend(f"Removed the recipient {key}." for key in _list_current_keys(published))
    if plan.changes and not plan.recipients:
        plan.losses.append(f"{path} is empty, so every feed will stop, and none will be reported as overdue")
    return plan


def _require_unexpired_key(path: Path, before: PublishedRecipient | None, recipient: RecipientEntry) -> None:
    """Refuse a new key that has expired. One that has expired since it was published mustn't block other changes."""
    key = recipient.key_details
    if key is None or (before is not None and before.state != "removed" and before.entry.key_details == key):
        return
    if problem := key.describe_expiry(time.time()):
        raise ConfigError(
            f"Nothing was published. {problem} Ask {recipient.name} for its current public key, and replace the file"
            f" that `{recipient.key}.encrypt_to` specifies in {path}."
        )


def _describe_key(recipient: RecipientEntry) -> str:
    key = recipient.key_details
    if key is None:
        return ""
    expiry = f" (expires at {format_utc_timestamp(key.expires_at)})" if key.expires_at else ""
    return f", with the OpenPGP key {key.fingerprint}{expiry}"


def _describe_new_recipient(recipient: RecipientEntry) -> str:
    exports = ", ".join(feed.export for feed in recipient.files)
    end = f"until {recipient.until}" if recipient.until else "with no end date"
    return (
        f"The new recipient {recipient.key} ({recipient.name}) will get {exports} at {recipient.to}, for the purpose"
        f" {recipient.purpose}, {end}{_describe_key(recipient)}"
        + (f", and {_describe_notices(recipient)}" if recipient.erasures else "")
    )


def _describe_notices(recipient: RecipientEntry) -> str:
    erasures = recipient.erasures
    if erasures is None:
        return "no erasure notices"
    listed = erasures.source
    details = [f"the column {listed.id_column} of {listed.source}"]
    if erasures.database:
        details.append(f"in {erasures.database}")
    details += (
        f"read with {name} {value!r}"
        for name, value in asdict(listed.csv).items()
        if value not in ("", 0, None)
    )
    details += (f"compared with {column} in {export}" for export, column in erasures.columns.items())
    return f"erasure notices named {erasures.name} (from {', '.join(details)})"


def _list_current_keys(published: Mapping[str, PublishedRecipient]) -> list[str]:
    return [key for key, each in published.items() if each.state != "removed"]


def _require_none_published(signing: SigningContext, path: Path) -> None:
    """Refuse a missing file if the node has recipients, because deleting it may have been meant to end them."""
    try:
        response = fetch_recipients(signing.create_reader_client())
    except (NodeError, ConfigError):
        # A policy can be published while the node is stopped.
        return
    if keys := _list_current_keys({each.entry.key: each for each in response.recipients}):
        raise ConfigError(
            f"Nothing was published, because {path} was not found, and the node has the recipients {', '.join(keys)}."
            " Restore the file. To remove every recipient, leave the file empty."
        )


def _iter_losses(before: RecipientEntry, after: RecipientEntry) -> Iterator[str]:
    if after.to != before.to:
        yield f"files will go to {after.to} instead of {before.to}"
    if after.name != before.name:
        yield f"{before.name} will be shown as {after.name}, also for earlier files. Another party needs its own key"
    if after.purpose != before.purpose:
        yield f"the purpose will be {after.purpose} instead of {before.purpose}"
    if before.until and (not after.until or after.until > before.until):
        yield f"deliveries will continue after {before.until}"
    if after.key_details != before.key_details:
        state = "be encrypted" if after.encrypt_to else "no longer be encrypted"
        yield f"files will {state}{_describe_key(after)}"
    for setting in ("zip", "manifest", "first_sequence", "direct_upload"):
        if (value := getattr(after, setting)) != getattr(before, setting):
            yield f"`{setting}` will be {json.dumps(value)} instead of {json.dumps(getattr(before, setting))}"
    if after.erasures != before.erasures:
        yield f"it will get {_describe_notices(after)} instead of {_describe_notices(before)}"
    for other in sorted(set(after.joins_with) - set(before.joins_with)):
        yield f"its pseudonyms may be joined with those of {other}"
    earlier = {feed.export: feed for feed in before.files}
    for feed in after.files:
        if feed.export in earlier:
            yield from (f"{feed.export} {loss}" for loss in _iter_feed_losses(earlier[feed.export], feed))
        else:
            yield f"it will also get {feed.export}"


def _iter_feed_losses(before: Feed, after: Feed) -> Iterator[str]:
    if (after.source, after.table) != (before.source, before.table):
        yield f"will be read from {_describe_source(after)} instead of {_describe_source(before)}"
    for setting in ("csv", "source_asset", "unrecorded"):
        if getattr(after, setting) != getattr(before, setting):
            yield f"will be read with another `{setting}` setting"
    if after.lists != before.lists:
        yield "will import other lists, or read them differently"
    if after.name != before.name:
        yield f"will be named {after.name} instead of {before.name}"
    for option in ("allow_row_security", "allow_missing_columns", "allow_empty"):
        if getattr(after, option) and not getattr(before, option):
            yield f"will be sent with `{option}`"
    yield from (f"will be written with {change}" for change in after.layout.iter_changes(before.layout))
    if after.min_rows < before.min_rows:
        yield f"will be sent with fewer than {before.min_rows:,} rows"
    if _get_shrink_limit(after) > _get_shrink_limit(before):
        yield "may lose more of its rows between deliveries"


def _get_shrink_limit(feed: Feed) -> int:
    return DEFAULT_MAX_SHRINK if feed.max_shrink is None else feed.max_shrink


def _describe_source(feed: Feed) -> str:
    return f"{feed.table} in {feed.source}" if feed.table else feed.source
