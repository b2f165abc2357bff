"""The state that a node keeps beside its own intents: the launch ticket, the ways, the abstentions, the crossings.

This state cannot be derived from the records later. A launch ticket names no intent. The forecast for a way depended on
the records that were held then. A member that abstains signs nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec

from comity.node.client.column_schemas import ColumnCopy
from comity.node.client.step_schemas import ExecutionModePrediction
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.serialization.identifiers import DIGEST_BYTES

REASONS_STORED_MAX: Final = 16
"""Causes, and needs, that are kept for one way. That is more than people read."""


@dataclass(frozen=True, slots=True)
class IntentState:
    """The state of a row of the store.

    Attributes:
        ticket: id of the launch ticket; empty if the intent has no ticket.
        ways: the ways that were looked at before the intent was asked for, the least harmful first.
        together: whether the outputs of the intent have to be made together or not at all.
        declined: the reasons of members that did not vote on the last ask. Saved when the intent is finished.
        together_with: if several coalitions decide on the step, the ids of all of its intents, in hex.
        crossed: the versions behind each origin that the intent names, by the origin in hex.
        column_copies: the copies of columns that the step had found when it asked.
        later_copies: the copies that it has named in its next intent.
    """

    ticket: bytes = b""
    ways: list[ExecutionModePrediction] = field(default_factory=list[ExecutionModePrediction])
    together: bool = False
    declined: dict[str, str] = field(default_factory=dict[str, str])
    together_with: list[str] = field(default_factory=list[str])
    crossed: dict[str, list[VersionSlot]] = field(default_factory=dict[str, list[VersionSlot]])
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    later_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])

    def encode(self) -> bytes:
        """The state in bytes. If only the ticket is set, these are the id of the ticket alone."""
        if self == IntentState(self.ticket):
            return self.ticket
        truncated = [
            replace(
                attempt, causes=attempt.causes[:REASONS_STORED_MAX], needs=attempt.needs[:REASONS_STORED_MAX]
            )
            for attempt in self.ways
        ]
        fields = msgspec.to_builtins(replace(self, ways=truncated))
        del fields["ticket"]
        # The id is padded, so that the rest always begins at the same position.
        return self.ticket.ljust(DIGEST_BYTES, b"\0") + msgspec.json.encode(fields)


def decode_intent_state(state: bytes) -> IntentState:
    """The state in the bytes of a row."""
    ticket, rest = state[:DIGEST_BYTES], state[DIGEST_BYTES:]
    if not rest:
        return IntentState(ticket)
    stored = msgspec.json.decode(rest, type=list[Any] | dict[str, Any])
    # Earlier releases wrote the ways alone as a list. Their first maps lacked `together`, and all were `together`.
    fields: dict[str, Any] = {"ways": stored} if isinstance(stored, list) else {"together": True, **stored}
    return replace(msgspec.convert(fields, IntentState), ticket=ticket if any(ticket) else b"")
