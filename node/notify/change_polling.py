"""Polls for changes that refresh open pages and wake the webhook: once a second, and only while anybody watches.

The machines report at once when an own intent moves on, but they do not report what partners say. A look therefore
compares the newest records of each kind that people are shown. Every watcher also asks again from time to time, and
then finds what the looks have missed.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import trio

from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.held_run_lookup import list_held_runs
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import list_kinds_with_trait

STREAMS_MAX: Final = 64
"""Streams of events at one time, of all sessions: each tab has one."""
POLL_INTERVAL_S: Final = 1.0
"""Time between two looks: short enough to seem immediate. A look takes some milliseconds of the worker's thread."""
RECORDS_PER_KIND: Final = 8
"""The newest records of each kind that a look compares: more than arrive in a second that matters to a person."""


def compute_state_digest(core: CoalitionCore) -> bytes:
    """A digest that differs when something is new that the page shows."""
    parts = [core.record_set.epoch.id]
    # Otherwise a few records that are dated years ahead would remain the newest until then.
    before = core.clock.now() + VOTE_REQUEST_AHEAD_S, b""
    for kind in list_kinds_with_trait("shown"):
        newest = core.store.find_by_kind(
            kind, coalition=core.coalition, before=before, limit=RECORDS_PER_KIND
        )
        parts += [record.id for record in newest]
    for tracked in core.requester.list_active_intents():
        parts.append(f"{tracked.intent.id.hex()} {tracked.status} {tracked.request_count}".encode())
        parts.append(repr(tracked.needs).encode())
    parts += [signature.value for draft in core.epoch_chooser.drafts for signature in draft.record.signatures]
    parts += [f"{held_run.run} {held_run.steps}".encode() for held_run in list_held_runs(core)]
    return sha256(b"\n".join(parts))


class ChangeWatcher:
    """Looks for news while there are streams, and wakes the streams if something is new."""

    def __init__(self, service: CoalitionService) -> None:
        self._service = service
        self._streams = 0
        self._has_subscribers = trio.Event()
        self.changed = trio.Event()
        """The event that is set when something is new next."""
        self._last_digest = b""

    async def run(self) -> None:
        """Look until cancelled."""
        while True:
            if not self._streams:
                self._has_subscribers = trio.Event()
                await self._has_subscribers.wait()
            # A defect in what is only shown must not stop the node.
            await self._service.run_and_log_errors("this node", self._poll)
            await trio.sleep(POLL_INTERVAL_S)

    async def _poll(self) -> None:
        core = self._service.core
        connected = ",".join(sorted(self._service.get_connected_nodes())).encode()
        digest = sha256(await self._service.call(lambda: compute_state_digest(core)) + connected)
        if digest != self._last_digest:
            self._last_digest = digest
            self.changed.set()
            self.changed = trio.Event()

    def require_stream_capacity(self) -> None:
        """Raise `RequestRefusedError` with the code `busy` if `STREAMS_MAX` streams are open."""
        if self._streams >= STREAMS_MAX:
            raise RequestRefusedError(
                "busy", f"The web UI is already open in {STREAMS_MAX} tabs. Close one and try again.", 503
            )

    @contextmanager
    def subscribe(self) -> Generator[None]:
        """Keep looking as long as this is open."""
        self._streams += 1
        self._has_subscribers.set()
        try:
            yield
        finally:
            self._streams -= 1

    async def wait_for_change(self, timeout_s: float, changed: trio.Event) -> bool:
        """Wait at most `within_s` seconds for something new. Returns whether there is anything new.

        Args:
            changed: the attribute of that name, read before the caller looked for the last time. News that came
                meanwhile then ends the wait at once.
        """
        with trio.move_on_after(timeout_s):
            await changed.wait()
        return changed.is_set()
