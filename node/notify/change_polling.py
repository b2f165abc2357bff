"""Polls for changes that should refresh open web UI tabs or trigger the webhook.

Polling runs once a second, and only while a tab or the webhook is subscribed. It is needed because the node signals
progress on its own intents immediately, but doesn't signal the arrival of partners' records. Each poll checks whether
there is a newer record of any kind that users can see.

As a fallback, subscribers also reload their data periodically.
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
"""Maximum number of concurrent event streams across all sessions. Each browser tab has one."""
POLL_INTERVAL_S: Final = 1.0
"""Time between polls, short enough to feel immediate. A poll takes a few milliseconds on the worker thread."""
RECORDS_PER_KIND: Final = 8
"""Number of the newest records of each kind that a poll compares.

Fewer records than this that matter to a user arrive in one second.
"""


def compute_state_digest(core: CoalitionCore) -> bytes:
    """Return a digest that changes whenever something that the web UI shows has changed."""
    parts = [core.record_set.epoch.id]
    # Without this cutoff, a few records dated years in the future would remain the newest until then.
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
    """A poller that watches for changes while there are subscribers, and wakes them when something changes."""

    def __init__(self, service: CoalitionService) -> None:
        self._service = service
        self._streams = 0
        self._has_subscribers = trio.Event()
        self.changed = trio.Event()
        """The event that will be set at the next change."""
        self._last_digest = b""

    async def run(self) -> None:
        """Poll for changes whenever there are subscribers, until canceled."""
        while True:
            if not self._streams:
                self._has_subscribers = trio.Event()
                await self._has_subscribers.wait()
            # A bug in display-only code must not stop the node.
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
        """Raise `RequestRefusedError` with the code `busy` if `STREAMS_MAX` event streams are already open."""
        if self._streams >= STREAMS_MAX:
            raise RequestRefusedError(
                "busy", f"The web UI is already open in {STREAMS_MAX} tabs. Close one and try again.", 503
            )

    @contextmanager
    def subscribe(self) -> Generator[None]:
        """Register a subscriber, so that polling continues while the context is open."""
        self._streams += 1
        self._has_subscribers.set()
        try:
            yield
        finally:
            self._streams -= 1

    async def wait_for_change(self, timeout_s: float, changed: trio.Event) -> bool:
        """Wait up to `timeout_s` seconds for a change, and return whether there was one.

        Args:
            changed: The event to wait on. Get it from the watcher's `changed` attribute before you read the state that
                you are watching. A change between that read and this call then ends the wait immediately.
        """
        with trio.move_on_after(timeout_s):
            await changed.wait()
        return changed.is_set()
