"""Selects the recipients that a job serves, and turns their published entries into the options of `comity export`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, date, datetime

from comity.node.client import CodedReason, NodeClient
from comity.node.client.problems import format_truncated_list
from comity.node.client.recipient_client import fetch_attempts
from comity.node.client.recipient_schemas import (
    RECIPIENTS_FILE,
    Attempt,
    Feed,
    PublishedRecipient,
    RecipientEntry,
    format_file_name,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.export.command import ExportOptions
from comity.steps.export.filter_lists import ListImport
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.tables.formats import CsvSettings


def select_recipients(
    published: Sequence[PublishedRecipient], keys: Sequence[str]
) -> list[PublishedRecipient]:
    """Return the recipients with the given keys, or all of them if there are no keys."""
    if not published:
        raise ConfigError(
            f"The node has no recipient whose exports this job may send. Add one to comity/{RECIPIENTS_FILE}, and run"
            " `comity policy publish`. On a worker, also check the token's scope."
        )
    by_key = {each.entry.key: each for each in published}
    for key in keys:
        if key not in by_key:
            known = format_truncated_list(list(by_key))
            raise ConfigError(f"This job has no published recipient {key!r}. Its recipients are {known}.")
    return [by_key[key] for key in dict.fromkeys(keys or by_key)]


def describe_stop(recipient: PublishedRecipient) -> str:
    """Return why a recipient gets no more files, or an empty string if it has neither ended nor been removed."""
    reasons = {
        "ended": f"Its deliveries ended on {recipient.entry.until}.",
        "removed": "Its entry was removed.",
    }
    return reasons.get(recipient.state, "")


def require_not_stopped(recipient: PublishedRecipient) -> None:
    """Refuse a recipient that the node would refuse too, before the job logs in to its server."""
    if reason := describe_stop(recipient):
        text = (
            f"The recipient {recipient.entry.key} gets no more files. {reason} To resume the deliveries, edit"
            f" comity/{RECIPIENTS_FILE}, and run `comity policy publish`."
        )
        raise StepRefused(text, [CodedReason("recipient_inactive", message=text)])


def format_destination(entry: RecipientEntry, feed: Feed, day: date) -> str:
    return entry.to + format_file_name(feed.name, day)


def build_feed_options(common: ExportOptions, entry: RecipientEntry, feed: Feed, day: date) -> ExportOptions:
    """Add a feed's settings to the options that apply to the whole job."""
    # The driver takes the endpoint or account from the job's configuration, and the node compares it with the entry.
    destination = re.sub(r"^((?:s3|az)://[^/@]+)@[^/]+", r"\1", format_destination(entry, feed, day))
    lists = [
        ListImport(each.asset, each.source, each.id_column, CsvSettings(**asdict(each.csv)))
        for each in feed.lists
    ]
    return replace(
        common,
        asset=feed.export,
        source=feed.source,
        table=feed.table,
        destination=destination,
        lists=lists,
        source_asset=feed.source_asset,
        is_unrecorded=feed.unrecorded,
        allows_hidden_rows=feed.allow_row_security,
        allows_missing_columns=feed.allow_missing_columns,
        allows_empty=feed.allow_empty,
        csv=CsvSettings(**asdict(feed.csv)),
    )


def fetch_delivered_dates(client: NodeClient, entry: RecipientEntry) -> list[set[str]]:
    """Return the dates, as `YYYY-MM-DD`, for which each of a recipient's files has been delivered."""
    dates: list[set[str]] = []
    for feed in entry.files:
        attempts = fetch_attempts(client, escape_asset_name(feed.export))
        delivered = [each for each in attempts if each.recipient == entry.key and each.status == "delivered"]
        # A file at an earlier location may not have reached the recipient.
        delivered = [each for each in delivered if each.destination.startswith(entry.to)]
        dates.append({_find_date(entry, feed, each) for each in delivered} - {""})
    return dates


def _find_date(entry: RecipientEntry, feed: Feed, attempt: Attempt) -> str:
    if attempt.date:
        return attempt.date
    # A run with `--to` has no date. It counts for the day on which it ran, if it used that day's name.
    day = datetime.fromtimestamp(attempt.at, UTC).date()
    return day.isoformat() if attempt.destination == format_destination(entry, feed, day) else ""
