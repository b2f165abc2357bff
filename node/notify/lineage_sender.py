"""Posts a coalition's OpenLineage events to the endpoint in order, with retries.

Each event in the outbox is sent at least once, and events that the endpoint rejects are dropped. Events are built and
sent on separate threads. The worker thread only reads and saves the outbox position.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from typing import Final

import msgspec
import structlog
import trio

from comity.node.core.service import CoalitionService
from comity.node.derived_state.relations import find_dataset_location
from comity.node.formats.lineage_data import Json
from comity.node.formats.openlineage import RunEventBuilder
from comity.node.notify import lineage_outbox as outbox
from comity.node.notify.webhook import PAUSE_S_MAX, PAUSE_S_MIN, HttpEndpoint
from comity.node.store.state_rows import StepFailureRow
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.errors import StoreError
from comity.protocol.serialization.identifiers import PRODUCTION

POLL_INTERVAL_S: Final = 1.0
"""Time between polls of an empty outbox."""
REJECTIONS_MAX: Final = 720
"""Number of rejections after which an event is dropped, if they could be caused by the settings rather than the event.
With the pauses between retries, this takes about a day.
"""
_INVALID_EVENT_STATUSES: Final = frozenset({400, 409, 413, 422})
"""HTTP statuses that reject the event itself, which is then dropped immediately. Other statuses are retried, so that a
wrong token or URL doesn't empty the outbox.
"""

log = structlog.get_logger("comity.node.openlineage")


class LineageSender:
    """A background task that sends the OpenLineage events in one coalition's outbox.

    `token` is sent as a bearer token unless it is empty.
    """

    def __init__(self, service: CoalitionService, url: str, token: bytes) -> None:
        self._service = service
        self._endpoint = HttpEndpoint(
            url, lambda _: {"Authorization": f"Bearer {token.decode()}"} if token else {}
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send OpenLineage events until canceled.

        The task signals through `task_status` that it has started, as soon as the queue of unsent events exists.
        """
        core = self._service.core
        call = self._service.call
        sent = await call(outbox.get_sent_position, core)
        task_status.started()
        while True:
            # The worker thread saves a dataset location in the same call as its version, so all locations up to `last`
            # are already stored.
            last = await call(outbox.get_end_position, core)
            if sent.records >= last.records and sent.failures >= last.failures:
                await trio.sleep(POLL_INTERVAL_S)
                continue
            pending, next_position = await trio.to_thread.run_sync(outbox.read_next_unsent, core, sent, last)
            namespace = f"{core.identity.member}/{core.name}"
            find_location = partial(find_dataset_location, core)
            rule_messages = await call(core.get_rule_explanations)
            event_builder = RunEventBuilder(
                core.store, namespace, find_location, self._get_version_environment, rule_messages
            )
            events = _iter_encoded_events(event_builder, pending)
            while body := await trio.to_thread.run_sync(next, events, b""):
                await self._deliver(body)
            await call(outbox.mark_sent, core, sent := next_position)

    def _get_version_environment(self, slot: VersionSlot) -> str:
        """Return the environment of an asset version, or production if the node has no such version.

        The version may be in another coalition, whose data only the worker thread may read. Because this method is
        called on the thread that builds events, it hands the lookup to the worker thread.
        """
        versions = trio.from_thread.run(
            self._service.call, partial(self._service.core.coalitions.find_versions_in_slot, slot)
        )
        return versions[0][1].header.realm if versions else PRODUCTION

    async def _deliver(self, body: bytes) -> None:
        """Post an event, retrying until the endpoint accepts it or rejects it permanently."""
        pause = PAUSE_S_MIN
        rejections = 0
        host = self._endpoint.host
        while (failure := await self._endpoint.try_post(body)) is not None:
            rejections += 0 < failure.status <= HTTPStatus.INTERNAL_SERVER_ERROR
            if failure.status in _INVALID_EVENT_STATUSES or rejections >= REJECTIONS_MAX:
                log.warning("lineage_event_dropped", host=host, detail=failure.reason)
                return
            log.warning("lineage_event_waits", host=host, detail=failure.reason)
            await trio.sleep(max(pause, failure.pause_s))
            pause = min(2 * pause, PAUSE_S_MAX)


def _iter_encoded_events(
    event_builder: RunEventBuilder, pending: list[bytes] | StepFailureRow
) -> Iterator[bytes]:
    sources: dict[bytes, Iterator[Json]]
    if isinstance(pending, StepFailureRow):
        starts = msgspec.msgpack.decode(pending.starts)
        codes = msgspec.msgpack.decode(pending.codes)
        sources = {start: event_builder.iter_failure_events(start, pending.at, codes) for start in starts}
    else:
        sources = {record: event_builder.iter_record_events(record) for record in pending}
    for record, events in sources.items():
        try:
            yield from map(msgspec.json.encode, events)
        except StoreError:
            raise
        except Exception as exc:  # noqa: BLE001  # a pruned record or a bug must not stop the node or outbox
            log.warning("lineage_event_unmade", record=record.hex(), detail=str(exc))
