"""An index of the runs that have used each launch ticket, built from the known intents.

A ticket that doesn't specify a run may be used by only one run. To detect reuse, it is enough to know the first two
runs that used each ticket. The index stores one intent for each of those runs.

Spec: docs/spec/credentials.md section 6.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final

from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.launch_tickets import MemberTicket, get_ticket_id
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, has_body_type

RUNS_PER_TICKET_MAX: Final = 2
CACHED_TICKETS_MAX: Final = 16_384
"""The maximum number of tickets in memory. Tickets expire, and evicted tickets remain in the store."""


class TicketRunIndex:
    """An index of the first runs that used each launch ticket, for detecting reuse of a ticket.

    Args:
        load: a function that loads the stored intents under a ticket, one for each of the first `RUNS_PER_TICKET_MAX`
            runs.
    """

    def __init__(self, load: Callable[[MemberTicket], Iterable[SignedRecord]] | None = None) -> None:
        self._load = load
        self._runs: OrderedDict[MemberTicket, dict[str, bytes]] = OrderedDict()

    def add(self, record: AnyRecord) -> MemberTicket | None:
        """Record which run used an intent's launch ticket.

        The index stores only the first intent of each run, for at most `RUNS_PER_TICKET_MAX` runs per ticket. Return
        the (member, ticket ID) pair if this intent is stored, and otherwise `None`.
        """
        ticket = get_ticket_id(record)
        if ticket is None or not has_body_type(record, Intent):
            return None
        key = (record.member, ticket)
        runs = self._load_runs(key)
        run = record.body.run.run
        if run in runs:
            return key if runs[run] == record.id else None
        if len(runs) == RUNS_PER_TICKET_MAX:
            return None
        runs[run] = record.id
        return key

    def list_other_run_intents(self, record: AnyRecord) -> tuple[bytes, ...]:
        """Return the IDs of the intents that use the same launch ticket as `record` for a different run."""
        ticket = get_ticket_id(record)
        if ticket is None or not has_body_type(record, Intent):
            return ()
        runs = self._load_runs((record.member, ticket))
        return tuple(sorted(intent_id for run, intent_id in runs.items() if run != record.body.run.run))

    def find_first_run(self, member: str, ticket: bytes) -> str | None:
        """Return the first run that was seen using a launch ticket, or `None` if no run has used it."""
        return next(iter(self._load_runs((member, ticket))), None)

    def _load_runs(self, key: MemberTicket) -> dict[str, bytes]:
        runs = self._runs.get(key)
        if runs is None:
            runs = self._runs[key] = {}
            if self._load is not None:
                for stored in self._load(key):
                    if (intent := try_decode_record(stored, Intent)) is not None:
                        runs.setdefault(intent.body.run.run, stored.id)
            while len(self._runs) > CACHED_TICKETS_MAX and self._load is not None:
                self._runs.popitem(last=False)
        return runs
