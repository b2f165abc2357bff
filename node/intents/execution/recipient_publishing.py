"""Replaces the node's recipients, and signs a salted digest of each changed entry in the node's own log.

Spec: docs/spec/execution.md section 3.4.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_MAX, RecipientEntry
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.locations import get_directory, is_within
from comity.node.derived_state.recipients import (
    get_feed_asset,
    get_latest_restore,
    list_recipient_rows,
    list_recipients,
)
from comity.node.messages.escaping import quote_for_shell
from comity.node.store.state_rows import RecipientRow, SignedDetailsRow
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.recipient_entries import (
    RECIPIENT_ENTRY_CLAIM,
    RECIPIENT_ENTRY_SUBJECT,
    compute_entry_digest,
)
from comity.protocol.limits import SALT_BYTES


def publish_recipients(core: CoalitionCore, recipients: Sequence[RecipientEntry]) -> None:
    """Make `recipients` the node's only recipients, and mark all others as removed.

    Raises:
        `RequestRefusedError`: `form_invalid` if two entries conflict, an entry conflicts with the files that have been
            sent, or one of their exports is shared.
    """
    _require_separate(recipients)
    _require_not_shared(core, recipients)
    _require_same_parties(core, recipients)
    _require_no_swapped_directory(core, recipients)
    core.require_can_sign()

    # Find the entries that differ from their latest revisions.
    rows = list_recipient_rows(core)
    restore = get_latest_restore(core)
    wanted = {recipient.key: (msgspec.json.encode(recipient), 0) for recipient in recipients}
    for key in rows.keys() - wanted.keys():
        wanted[key] = (rows[key].entry, 1)
    changed: list[RecipientRow] = []
    for key, (entry, is_removed) in sorted(wanted.items()):
        row = rows.get(key)
        if (
            row
            and (row.entry, row.is_removed) == (entry, is_removed)
            and (is_removed or row.restore == restore)
        ):
            continue
        salt = secrets.token_bytes(SALT_BYTES)
        revision = row.revision + 1 if row else 1
        changed.append(RecipientRow(key, revision, core.clock.now(), is_removed, restore, salt, b"", entry))

    # Sign first, so that no entry takes effect that the log lacks.
    with core.store.open_batch(durable=True):
        signed = [_sign_entry(core, row) for row in changed]
    state = core.coalitions.node_state
    with state.open_batch(durable=True):
        for row in signed:
            state.save(row)


def _sign_entry(core: CoalitionCore, row: RecipientRow) -> RecipientRow:
    digest = compute_entry_digest(row.salt, row.entry, is_removed=bool(row.is_removed))
    record = core.identity.signing_identity.create_record(
        "observation",
        Observation(NO_SALT, RECIPIENT_ENTRY_CLAIM, shown=digest),
        row.at,
        subject=(RECIPIENT_ENTRY_SUBJECT,),
        outcome="observed",
    )
    core.store.put([record], own=True)
    core.store.save(SignedDetailsRow(digest, row.salt + bytes([row.is_removed]) + row.entry))
    return msgspec.structs.replace(row, record=record.id)


def _require_separate(recipients: Sequence[RecipientEntry]) -> None:
    """Refuse entries that leave it unclear whose location a file is in."""
    if len({each.key for each in recipients}) < len(recipients) or len(recipients) > RECIPIENTS_MAX:
        message = f"There can be at most {RECIPIENTS_MAX:,} recipients, each with its own key."
        raise RequestRefusedError("form_invalid", message, 422)
    previous: RecipientEntry | None = None
    for recipient in sorted(recipients, key=lambda each: each.to):
        if not recipient.to.endswith("/") or (previous and is_within(recipient.to, previous.to)):
            message = f"The location of {recipient.key} must be a directory outside every other recipient's location."
            raise RequestRefusedError("form_invalid", message, 422)
        previous = recipient


def _require_same_parties(core: CoalitionCore, recipients: Sequence[RecipientEntry]) -> None:
    """Refuse to pass a recipient's key or directory to another party, once a file may have been sent there."""
    sent = [attempt for attempt in list_attempts(core) if attempt.recipient and attempt.status != "failed"]
    directories = {(attempt.recipient, get_directory(attempt.destination)) for attempt in sent}
    last_by_key = {attempt.recipient: attempt for attempt in sent}
    for recipient in recipients:
        # A company can move or be renamed, but another name at another place is another party.
        last = last_by_key.get(recipient.key)
        if last and last.recipient_name != recipient.name and not is_within(last.destination, recipient.to):
            message = (
                f"{recipient.key} received files as {last.recipient_name}, and its entry now has another name and"
                " location. A new party would inherit those deliveries and their pseudonyms."
            )
            hint = "Give a new party its own key and purpose. Otherwise, change the name after the next delivery."
            raise RequestRefusedError("form_invalid", message, 422, hint)
        for key, directory in sorted(directories):
            if key != recipient.key and is_within(directory, recipient.to):
                message = (
                    f"The location of {recipient.key} includes {directory}, where {key} received its files."
                )
                hint = f"Give {recipient.key} a directory of its own. If it is the same party, keep the key {key}."
                raise RequestRefusedError("form_invalid", message, 422, hint)


def _require_no_swapped_directory(core: CoalitionCore, recipients: Sequence[RecipientEntry]) -> None:
    """Refuse a new location that has received only other exports, if the entry's own exports went elsewhere."""
    published = {(each.entry.key, each.entry.to) for each in list_recipients(core)}
    unnamed = [each for each in list_attempts(core) if not each.recipient and each.status != "failed"]
    for recipient in recipients:
        if (recipient.key, recipient.to) in published:
            continue
        own = {get_feed_asset(core, feed) for feed in recipient.files}
        received = {each.asset for each in unnamed if is_within(each.destination, recipient.to)}
        elsewhere = [each for each in unnamed if each.asset in own]
        if received and elsewhere and received.isdisjoint(own):
            message = (
                f"The location of {recipient.key} has received only other exports, such as"
                f" {format_local_asset_name(core, min(received))}, while its own went to"
                f" {get_directory(elsewhere[-1].destination)}."
            )
            raise RequestRefusedError("form_invalid", message, 422, "Correct `to`, or use a new directory.")


def _require_not_shared(core: CoalitionCore, recipients: Sequence[RecipientEntry]) -> None:
    shared = {asset for coalition in core.coalitions for asset, share in coalition.shares.items() if share.to}
    for recipient in recipients:
        for feed in recipient.files:
            if get_feed_asset(core, feed) in shared:
                message = f"{feed.export} is shared with a partner, so it can't be a file of {recipient.key}."
                hint = f"Use another export, or run `comity share {quote_for_shell(feed.export)} --stop`."
                raise RequestRefusedError("form_invalid", message, 422, hint)
