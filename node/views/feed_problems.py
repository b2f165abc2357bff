"""Describes the feeds that have failed, are unconfirmed, or are overdue, for `comity why` and the node's health."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, FeedStatus
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.export_attempts import PROBLEM_STATES, list_feed_statuses
from comity.node.derived_state.recipients import list_recipients
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.stored_data_responses import StoredDataWarning


def iter_feed_problems(core: CoalitionCore) -> Iterator[HealthProblem]:
    """Yield a problem for each feed that needs attention, and one if a restore has stopped all recipients."""
    if any(recipient.state == "restored" for recipient in list_recipients(core)):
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
            else "Run the export again.",
        }
        for feed in list_feed_statuses(core)
        if feed.asset == asset and feed.state in PROBLEM_STATES
    ]


def _may_be_running(feed: FeedStatus) -> bool:
    """Check whether the job has reported no result, so that it is either still uploading or was killed."""
    return feed.state == "unconfirmed" and feed.last_attempt is not None and not feed.last_attempt.cause


def _format_rerun(feed: FeedStatus) -> str:
    return f"comity export --recipient {quote_for_shell(feed.recipient)}" if feed.recipient else ""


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
