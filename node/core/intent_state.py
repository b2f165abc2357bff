"""Defines the extra state that a node stores with each of its own intents.

This state can't be reconstructed from signed records. It includes:

- The launch ticket that the intent used. The ticket itself doesn't refer to any intent.
- The predicted outcome for each execution mode. The prediction depended on which records the node had at the time.
- The members that abstained from voting. An abstention is not signed.
- The versions that the step read from other coalitions.
- The source and destination of an export, which other members must not learn.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Final

import msgspec

from comity.node.client.column_schemas import ColumnCopy
from comity.node.client.delivery_schemas import ExportRoute
from comity.node.client.step_schemas import ExecutionModePrediction
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.serialization.identifiers import DIGEST_BYTES

REASONS_STORED_MAX: Final = 16
"""The maximum number of causes, and of needs, stored per execution mode. It is more than anyone would read."""


@dataclass(frozen=True, slots=True)
class IntentState:
    """The extra state that is stored in the database row of one of this node's intents.

    Attributes:
        ticket: the ID of the launch ticket, or empty if the intent has none.
        ways: the execution modes that were considered before votes were requested, lowest impact first.
        together: whether the intent's outputs must be written either all together or not at all.
        declined: the reasons given by the members that didn't vote on the last vote request. Saved when the intent is
            finished.
        together_with: the hex IDs of all of the step's intents, if several coalitions decide on the step.
        crossed: the input versions from other coalitions, each as its writer, asset, partition, and version number. The
            keys are the opaque hex IDs by which the intent refers to those inputs.
        column_copies: the output columns that the step had identified as copies of input columns when it submitted this
            intent.
        later_copies: the copied columns that the step reported afterward, in its next intent.
        route: the source and destination, if the intent is from `comity export`.
        filter_lists: the IDs of an export's filter lists, which are inputs but not its source.
        list_reads: by output and filter list, whether the step's own code reads the list, if that is known.
        is_send_refused: whether the export's version failed its latest check before sending.
        overtaken_by: the hex ID of an older version whose upload may have replaced the export's file.
        is_test: whether the step seemed to be a test.
    """

    ticket: bytes = b""
    ways: list[ExecutionModePrediction] = field(default_factory=list[ExecutionModePrediction])
    together: bool = False
    declined: dict[str, str] = field(default_factory=dict[str, str])
    together_with: list[str] = field(default_factory=list[str])
    crossed: dict[str, list[VersionSlot]] = field(default_factory=dict[str, list[VersionSlot]])
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    later_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    route: ExportRoute | None = None
    filter_lists: list[str] = field(default_factory=list[str])
    list_reads: dict[str, dict[str, bool]] = field(default_factory=dict[str, dict[str, bool]])
    is_send_refused: bool = False
    overtaken_by: str = ""
    is_test: bool = False

    def encode(self) -> bytes:
        """Encode the state as bytes. If only `ticket` is set, the result is just the ticket's ID."""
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
        # The ID is padded, so that the JSON always starts at the same offset.
        return self.ticket.ljust(DIGEST_BYTES, b"\0") + msgspec.json.encode(fields)


def decode_intent_state(state: bytes) -> IntentState:
    """Decode an `IntentState` from the bytes in an intent's database row."""
    ticket = state[:DIGEST_BYTES]
    rest = state[DIGEST_BYTES:]
    if not rest:
        return IntentState(ticket)
    stored = msgspec.json.decode(rest, type=list[Any] | dict[str, Any])
    # Earlier releases stored only the execution modes, as a list. The first map format had no `together` key, and all
    # of its intents were `together`.
    fields: dict[str, Any] = {"ways": stored} if isinstance(stored, list) else {"together": True, **stored}
    return replace(msgspec.convert(fields, IntentState), ticket=ticket if any(ticket) else b"")
