"""Selects the recipients that a job serves, and turns their published entries into the options of `comity export`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime

from comity.node.client import CodedReason, NodeClient
from comity.node.client.file_names import NameValues, format_file_name
from comity.node.client.problems import format_truncated_list
from comity.node.client.recipient_client import fetch_attempts, fetch_job_recipients
from comity.node.client.recipient_schemas import (
    RECIPIENTS_FILE,
    Attempt,
    Feed,
    PublishedRecipient,
    RecipientEntry,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.export.filter_lists import ListImport
from comity.steps.export.options import ExportOptions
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


def require_all_files_in_scope(recipient: PublishedRecipient) -> None:
    """Refuse to send some of a recipient's files under a ZIP file, manifest, number, or notice that covers all."""
    if recipient.has_hidden_files and (recipient.entry.is_indivisible or recipient.entry.erasures):
        text = (
            f"The files of {recipient.entry.key} form one delivery, but this worker's token doesn't cover all of their"
            " exports. Run the job with a token that does."
        )
        raise StepRefused(text, [CodedReason("delivery_incomplete", message=text)])


def fetch_next_sequence(client: NodeClient, key: str) -> int:
    """Return the number of a recipient's next delivery, or raise `StepRefused` if a restore has made it unknown."""
    if number := fetch_job_recipients(client).next_sequences.get(key):
        return number
    text = (
        f"The node was restored from a backup, so it doesn't know which sequence numbers {key} has received. Ask the"
        f" recipient for the next one, and run `comity export --recipient {key} --sequence NUMBER`."
    )
    raise StepRefused(text, [CodedReason("recipient_inactive", message=text)])


def format_destination(entry: RecipientEntry, feed: Feed, values: NameValues) -> str:
    return entry.to + format_file_name(entry.zip or feed.name, values)


def convert_to_driver_url(destination: str) -> str:
    """Remove the endpoint or account, which the driver takes from the job's configuration. The node checks it."""
    return re.sub(r"^((?:s3|az)://[^/@]+)@[^/]+", r"\1", destination)


def build_feed_options(
    common: ExportOptions, entry: RecipientEntry, feed: Feed, values: NameValues
) -> ExportOptions:
    """Add a feed's settings to the options that apply to the whole job."""
    lists = [
        ListImport(each.asset, each.source, each.id_column, CsvSettings(**asdict(each.csv)), each.database)
        for each in feed.lists
    ]
    return replace(
        common,
        asset=feed.export,
        source=feed.source,
        table=feed.table,
        destination=convert_to_driver_url(format_destination(entry, feed, values)),
        name_in_zip=format_file_name(feed.name, values) if entry.zip else "",
        layout=feed.layout,
        encrypt_to=entry.encrypt_to,
        is_direct_upload=entry.direct_upload,
        lists=lists,
        source_asset=feed.source_asset,
        is_unrecorded=feed.unrecorded,
        allows_hidden_rows=feed.allow_row_security,
        allows_missing_columns=feed.allow_missing_columns,
        allows_empty=feed.allow_empty,
        csv=CsvSettings(**asdict(feed.csv)),
    )


def fetch_delivered_dates(client: NodeClient, entry: RecipientEntry) -> tuple[set[str], str]:
    """Return the dates, as `YYYY-MM-DD`, of a recipient's complete deliveries, and the latest date of any file."""
    complete: list[set[str]] = []
    latest = ""
    for feed in entry.files:
        dates = set[str]()
        for attempt in fetch_attempts(client, escape_asset_name(feed.export)):
            # A file at an earlier location may not have reached the recipient.
            if attempt.recipient != entry.key or not attempt.destination.startswith(entry.to):
                continue
            day = _find_date(entry, feed, attempt)
            if attempt.status == "delivered":
                dates.add(day)
                latest = max(latest, day)
            elif attempt.status == "unconfirmed" and (entry.manifest or len(entry.files) > 1):
                # This attempt may have replaced some of an earlier delivery's files.
                dates.discard(day)
        complete.append(dates)
    return complete[0].intersection(*complete), latest


def _find_date(entry: RecipientEntry, feed: Feed, attempt: Attempt) -> str:
    if attempt.date:
        return attempt.date
    # A run with `--to` has no date. It counts for the day on which it ran, if it used that day's name.
    day = datetime.fromtimestamp(attempt.at, UTC).date()
    return day.isoformat() if attempt.destination == format_destination(entry, feed, NameValues(day)) else ""
