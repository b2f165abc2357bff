"""Reads the launch tickets of intents and runs, and detects a second run under a ticket that names no run.

Spec: docs/spec/credentials.md section 6.
"""

from __future__ import annotations

from typing import TypeAlias

from comity.protocol.bodies.execution import Intent, LaunchTicket
from comity.protocol.serialization.encoding import split_encoded_values
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.verified import AnyRecord

MemberTicket: TypeAlias = tuple[str, bytes]
"""The member whose intents are under a ticket, and the ticket's id."""


def get_ticket_id(record: AnyRecord) -> bytes | None:
    """The id of the launch ticket that an intent names. None if it names no ticket, and for records of other kinds."""
    if not isinstance(record.body, Intent) or len(record.header.subject) != 1:
        return None
    return record.header.subject[0]


def is_second_run(first: AnyRecord, second: AnyRecord, ticket: AnyRecord) -> bool:
    """Whether two intents of one member are under one ticket that names no run, for different runs."""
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
    """The records in the ticket of a run: one for each coalition that may decide on it, one after the other.

    Raises:
        DecodeError: the bytes are not records.
    """
    return [decode_record(part) for part in split_encoded_values(data)]
