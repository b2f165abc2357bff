"""Derives each recipient's next sequence number from the attempts to send its files.

A number is used up once any file with that number may have arrived. An attempt that has failed frees its number, so
that the recipient sees no gap.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from comity.node.client.recipient_schemas import Attempt, PublishedRecipient
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.recipients import get_latest_restore


def list_numbered_attempts(core: CoalitionCore) -> defaultdict[str, list[Attempt]]:
    """Return the attempts that have used up a number, by recipient, oldest first."""
    by_recipient = defaultdict[str, list[Attempt]](list)
    for attempt in list_attempts(core):
        if attempt.sequence and attempt.status != "failed":
            by_recipient[attempt.recipient].append(attempt)
    return by_recipient


def compute_next_sequences(core: CoalitionCore, recipients: Sequence[PublishedRecipient]) -> dict[str, int]:
    """Return the next number of each recipient that has them, by key, unless a restore has made it unknown."""
    entries = [each.entry for each in recipients if each.entry.has_sequence]
    if not entries:
        return {}
    attempts = list_numbered_attempts(core)
    restore = get_latest_restore(core)
    numbers: dict[str, int] = {}
    for entry in entries:
        since_restore = [each.sequence for each in attempts[entry.key] if each.restore == restore]
        if restore and not since_restore:
            continue
        # Continue from the latest number instead of the highest, so that a mistyped `--sequence` can be corrected.
        number = max(entry.first_sequence, since_restore[-1] + 1 if since_restore else 1)
        used = {each.sequence for each in attempts[entry.key]}
        while number in used:
            number += 1
        numbers[entry.key] = number
    return numbers
