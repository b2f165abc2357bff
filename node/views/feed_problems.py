"""Describes the feeds that have failed, are unconfirmed, or are overdue, and the erasures that a recipient lacks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from comity.libraries.phrases import format_count
from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, FeedStatus, PublishedRecipient
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.erasure_notices import read_backlog
from comity.node.derived_state.export_attempts import PROBLEM_STATES, list_feed_statuses
from comity.node.derived_state.recipients import list_recipients
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.stored_data_responses import StoredDataWarning


def iter_feed_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """Yield a problem for each feed that needs attention, and one if a restore has stopped all recipients."""
    recipients = list_recipients(core)
    for recipient in recipients:
        if recipient.entry.erasures is not None:
            yield from _iter_erasure_problems(core, recipient)
    if any(recipient.state == "restored" for recipient in recipients):
        yield {
            "check": "feeds",
            "verdict": "warning",
            "about": "",
            "sentence": f"After the restore, no recipient gets a file until {RECIPIENTS_FILE} is published again.",
            "command": "comity policy publish",
        }
    for feed in list_feed_statuses(core):
        if feed.state not in PROBLEM_STATES:
            continue
        name = format_local_asset_name(core, feed.asset)
        yield {
            "check": "uploads" if _may_be_running(feed) and feed.is_first_try else "feeds",
            "verdict": "warning",
            "about": f"{name} to {feed.recipient}" if feed.recipient else name,
            "sentence": _describe_feed(name, feed),
            "command": _format_rerun(feed) or f"comity why {quote_for_shell(name)}",
        }


def _iter_erasure_problems(core: CoalitionCore, recipient: PublishedRecipient) -> Iterator[HealthProblem]:
    """Yield a problem for the erasures that await a notice, and for those that someone has to pass on."""
    entry = recipient.entry
    backlog = read_backlog(core, entry.key)
    command = f"comity export --recipient {quote_for_shell(entry.key)}"
    is_stopped = recipient.state in ("ended", "removed")
    problems: dict[str, tuple[str, str]] = {}
    if backlog.still_sent and not is_stopped:
        sentence = (
            f"{entry.name} is still being sent {format_count(backlog.still_sent, 'erased ID')}, so no notice counts"
            " for those people. Delete them from the source, or put them on the feed's opt-out list first."
        )
        problems["still sent"] = (sentence, command)
    due = backlog.due if backlog.is_waiting else backlog.due_unsent
    if due and not is_stopped:
        sentence = f"{entry.name} hasn't been told about {format_count(due, 'erasure')}."
        problems["notice"] = (sentence, command)
        if backlog.is_waiting:
            sentence += " The notice is for more than a tenth of its people, so it waits for a confirmation."
            problems["notice"] = (sentence, f"{command} --confirm-erasures {backlog.due}")

    who = f"{entry.name} ({entry.contact})" if entry.contact else entry.name
    by_hand = backlog.untold if is_stopped else backlog.by_hand
    if by_hand:
        reason = (
            "it gets no more files"
            if is_stopped
            else "the list has no ID that it is confirmed to have in exactly that spelling and form"
        )
        sentence = f"Someone has to tell {who} about {format_count(by_hand, 'erasure')}, because {reason}."
        problems["by hand"] = (sentence, f"{command} --told-by-hand")
    if backlog.misformatted:
        sentence = (
            f"The list of erasures of {entry.name} has {format_count(backlog.misformatted, 'row')} with a missing ID,"
            " a note, or another format than its files, matching nobody. Write each ID as the source does. If the"
            " rows are right, add --told-by-hand to the command."
        )
        problems["format"] = (sentence, command)
    if backlog.is_unsearched and backlog.listed not in (0, backlog.told_listed):
        sentence = f"Someone has to check whether {who} received erased people, because it got files without an index."
        problems["unsearched"] = (sentence, f"{command} --told-by-hand")
    for topic, (sentence, remedy) in problems.items():
        about = f"{entry.key} ({topic})"
        yield {
            "check": "erasures",
            "verdict": "warning",
            "about": about,
            "sentence": sentence,
            "command": remedy,
        }


def list_feed_warnings(core: CoalitionCore, asset: str) -> list[StoredDataWarning]:
    """Return a warning for each of an export's feeds that needs attention."""
    name = format_local_asset_name(core, asset)
    return [
        {
            "code": "feed_problem",
            "asset": asset,
            "partition": "",
            "message": _describe_feed(name, feed),
            "advice": f"To send it, run `{_format_rerun(feed)}`."
            if feed.recipient
            else "Resolve the cause, and run the export again.",
        }
        for feed in list_feed_statuses(core)
        if feed.asset == asset and feed.state in PROBLEM_STATES
    ]


def _may_be_running(feed: FeedStatus) -> bool:
    """Check whether the job has reported no result, so that it is either still uploading or was killed."""
    return feed.state == "unconfirmed" and feed.last_attempt is not None and not feed.last_attempt.cause


def _format_rerun(feed: FeedStatus) -> str:
    if not feed.recipient:
        return ""
    command = f"comity export --recipient {quote_for_shell(feed.recipient)}"
    attempt = feed.last_attempt
    if attempt is not None and attempt.status != "delivered" and attempt.date:
        command += f" --date {quote_for_shell(attempt.date)}"
    return command


def _describe_feed(name: str, feed: FeedStatus) -> str:
    label = f"{name} to {feed.recipient}" if feed.recipient else name
    attempt = feed.last_attempt
    if feed.state == "overdue" or attempt is None:
        problem = f"The delivery of {label} has been overdue since {format_utc_timestamp(feed.due_at)}."
    else:
        subject = f"The attempt to send {label} at {format_utc_timestamp(attempt.at)}"
        if feed.state == "failed":
            problem = f"{subject} failed ({attempt.cause}). Its destination was {attempt.destination}."
        elif _may_be_running(feed):
            problem = f"{subject} is still running or was killed, so {attempt.destination} may have the file."
        else:
            problem = (
                f"{subject} is unconfirmed ({attempt.cause}), so {attempt.destination} may have the file."
            )
    if feed.last_delivery is None:
        return problem
    return f"{problem} The last recorded delivery was at {format_utc_timestamp(feed.last_delivery.at)}."
