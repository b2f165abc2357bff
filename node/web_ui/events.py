"""Server-sent events that tell open web UI tabs that something changed or that the session has ended."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

import trio
from starlette.responses import Response

from comity.node.api.access import Receive, Scope, Send
from comity.node.notify.change_polling import ChangeWatcher

HEARTBEAT_S: Final = 15.0
"""If nothing changes for this many seconds, a comment is sent, so that a stream whose tab has closed is detected and
ended.
"""


class EventStream(Response):
    """A server-sent event stream that sends `changed` on every change and `ended` when the session is over.

    Args:
        get_watchers: Returns the change watchers of all coalitions. If the node joins another coalition, the stream
            ends and the browser reconnects.
        get_seconds_left: Returns the number of seconds until the session ends.
    """

    media_type = "text/event-stream"

    def __init__(
        self, get_watchers: Callable[[], Sequence[ChangeWatcher]], get_seconds_left: Callable[[], float]
    ) -> None:
        super().__init__()
        del self.headers["content-length"]
        # Make nginx forward each event immediately instead of buffering it.
        self.headers["x-accel-buffering"] = "no"
        self._get_watchers = get_watchers
        self._get_seconds_left = get_seconds_left

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope
        await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
        with ExitStack() as stack:
            watchers = self._get_watchers()
            for watcher in watchers:
                stack.enter_context(watcher.subscribe())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_on_disconnect, receive, nursery.cancel_scope)
                await self._send_events(send, watchers)
                nursery.cancel_scope.cancel()

    async def _send_events(self, send: Send, watchers: Sequence[ChangeWatcher]) -> None:
        async def send_event(text: bytes, *, more: bool = True) -> None:
            await send({"type": "http.response.body", "body": text + b"\n\n", "more_body": more})

        # Capture the change events first, because a change may happen while a message is being sent to a slow browser.
        changed = [watcher.changed for watcher in watchers]
        await send_event(b"event: begun\ndata: 1")
        while (seconds_left := self._get_seconds_left()) > 0:
            if len(self._get_watchers()) != len(watchers):
                await send_event(b"event: changed\ndata: 1", more=False)
                return
            with trio.move_on_after(min(HEARTBEAT_S, seconds_left)) as waiting:
                async with trio.open_nursery() as nursery:
                    for event in changed:
                        nursery.start_soon(_cancel_when_set, event, waiting)
            has_changed = any(event.is_set() for event in changed)
            changed = [watcher.changed for watcher in watchers]
            await send_event(b"event: changed\ndata: 1" if has_changed else b": still here")
        await send_event(b"event: ended\ndata: 1", more=False)


async def _cancel_on_disconnect(receive: Receive, scope: trio.CancelScope) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
    scope.cancel()


async def _cancel_when_set(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()
