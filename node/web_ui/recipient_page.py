"""Builds the web UI's data about recipients: the state of every feed, and one recipient's contract and deliveries."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, Final

from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import Attempt, FeedStatus, PublishedRecipient
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.erasure_notices import list_notice_attempts
from comity.node.derived_state.export_attempts import list_feed_statuses
from comity.node.derived_state.locations import get_directory
from comity.node.derived_state.recipients import find_feed, list_recipients, list_unknown_periods
from comity.node.messages.catalog import find_catalog_entry
from comity.node.messages.escaping import quote_for_shell
from comity.node.views.delivery_attempts import AttemptIndex
from comity.node.views.version_disclosures import DisclosureReader, describe_columns, find_record_row

ATTEMPTS_MAX: Final = 400
"""The number of attempts on a recipient's page, which covers a year of one nightly feed."""


def summarize_recipients(core: CoalitionCore, since: int) -> dict[str, Any]:
    """Return the overview's fields for recipients, feeds, and the periods whose deliveries a restore has lost."""
    return {
        "recipients": [_describe_contract(each) for each in list_recipients(core)],
        "feeds": [_describe_feed(feed) for feed in list_feed_statuses(core)],
        "unknown_periods": [asdict(period) for period in list_unknown_periods(core) if period.end >= since],
    }


def build_recipient_view(core: CoalitionCore, key: str) -> Iterator[dict[str, Any] | None]:
    """Build the data of a recipient's page, yielding `None` between batches of work and finally the data.

    Raises:
        `RequestRefusedError`: `not_found`.
    """
    index = AttemptIndex(core)
    recipient = next((each for each in index.recipients if each.entry.key == key), None)
    if recipient is None:
        hint = "A recipient appears here after `comity policy publish` has published its entry in recipients.toml."
        raise RequestRefusedError("not_found", "Your node has no such recipient.", 404, hint)
    attempts = [attempt for attempt in reversed(index.attempts) if _get_recipient_key(index, attempt) == key]
    yield None

    feeds: list[dict[str, Any]] = []
    for status in list_feed_statuses(core):
        feed = find_feed(core, recipient.entry, status.asset) if status.recipient == key else None
        if feed is None:
            continue
        sent = next(
            (each for each in attempts if each.asset == status.asset and each.status != "failed"), None
        )
        settings = {
            "file": f"{feed.name} in {recipient.entry.zip}" if recipient.entry.zip else feed.name,
            "source": feed.table or feed.source,
            "lists": [each.asset for each in feed.lists],
        }
        feeds.append(
            _describe_feed(status) | settings | {"sent": _describe_sent_columns(core, sent) if sent else None}
        )
        yield None
    attempts = sorted([*list_notice_attempts(core, key), *attempts], key=lambda each: each.at, reverse=True)
    yield {
        "member": core.identity.member,
        **_describe_contract(recipient),
        "feeds": feeds,
        "attempts": [_describe_attempt(attempt) for attempt in attempts[:ATTEMPTS_MAX]],
        "attempts_count": len(attempts),
        "unknown_periods": [asdict(period) for period in list_unknown_periods(core)],
    }


def _get_recipient_key(index: AttemptIndex, attempt: Attempt) -> str:
    """Return the recipient that an attempt was meant for or, if it was sent without one, whose location it reached."""
    if attempt.recipient or attempt.status == "failed":
        return attempt.recipient
    return index.name_recipient(attempt.asset, attempt.version, get_directory(attempt.destination)).key


def _describe_contract(recipient: PublishedRecipient) -> dict[str, Any]:
    entry = recipient.entry
    return {
        "key": entry.key,
        "name": entry.name,
        "state": recipient.state,
        "contact": entry.contact,
        "purpose": entry.purpose,
        "to": entry.to,
        "until": entry.until,
        "expect_every_s": entry.expect_every_s,
        "key_fingerprint": entry.key_details.fingerprint if entry.key_details else "",
        "joins_with": entry.joins_with,
        "published_at": recipient.published_at,
    }


def _describe_feed(feed: FeedStatus) -> dict[str, Any]:
    return {
        "asset": feed.asset,
        "recipient": feed.recipient,
        "state": feed.state,
        "due_at": feed.due_at,
        "attempted_at": feed.last_attempt.at if feed.last_attempt else None,
        "delivered_at": feed.last_delivery.at if feed.last_delivery else None,
        "command": f"comity export --recipient {quote_for_shell(feed.recipient)}" if feed.recipient else "",
    }


def _describe_attempt(attempt: Attempt) -> dict[str, Any]:
    entry = find_catalog_entry(attempt.cause, "bridge") or find_catalog_entry(attempt.cause)
    return {
        "asset": attempt.asset,
        "at": attempt.at,
        "status": attempt.status,
        "destination": attempt.destination,
        "version": attempt.version,
        "rows": attempt.rows,
        "cause": attempt.cause,
        "meaning": entry.meaning if entry is not None else "",
    }


def _describe_sent_columns(core: CoalitionCore, attempt: Attempt) -> dict[str, Any]:
    """Describe the columns of a file that was or may have been sent, with their classes and masks."""
    version_id = bytes.fromhex(attempt.version)
    coalition = core.coalitions.find_core_with_record(version_id, core)
    contents = DisclosureReader().read(coalition, find_record_row(coalition, version_id)).contents
    return {
        **describe_columns(coalition, attempt.asset, contents),
        "names": attempt.columns,
        "at": attempt.at,
    }
