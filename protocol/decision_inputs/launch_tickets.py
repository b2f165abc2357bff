"""Reads the launch tickets of intents and runs, and detects reuse of a ticket that doesn't specify a run.

Spec: docs/spec/credentials.md section 6.
"""

from __future__ import annotations

from typing import TypeAlias

from comity.protocol.bodies.execution import Intent, LaunchTicket
from comity.protocol.serialization.encoding import split_encoded_values
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.verified import AnyRecord

MemberTicket: TypeAlias = tuple[str, bytes]
"""The member whose intents use a launch ticket, and the ticket's ID."""


def get_ticket_id(record: AnyRecord) -> bytes | None:
    """Return the ID of an intent's launch ticket, or `None` if it has no ticket or the record isn't an intent."""
    if not isinstance(record.body, Intent) or len(record.header.subject) != 1:
        return None
    return record.header.subject[0]


def is_second_run(first: AnyRecord, second: AnyRecord, ticket: AnyRecord) -> bool:
    """Check whether two intents from one member reuse a launch ticket for two different runs.

    The result is always false if the ticket specifies the run that it is for.
    """
    return (
        isinstance(ticket.body, LaunchTicket)
        and isinstance(first.body, Intent)
        and isinstance(second.body, Intent)
        and not ticket.body.run
        and first.member == second.member
        and get_ticket_id(first) == get_ticket_id(second) == ticket.id
        and first.body.run.run != second.body.run.run
    )


def decode_ticket_records(data: bytes) -> list[SignedRecord]:
    """Decode a run's launch ticket into its records, one for each coalition that may vote on the run.

    Raises:
        `DecodeError`: if `data` is not a concatenation of encoded records.
    """
    return [decode_record(part) for part in split_encoded_values(data)]
