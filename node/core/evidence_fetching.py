"""Fetches the records that stored decisions depend on, while the members that have them are still reachable.

An audit report proves a decision with these records, and nothing can be fetched from a member that has left. Only
direct dependencies are looked up, which keeps each call short. A fetched record gets a new row, so it is checked too.
"""

from __future__ import annotations

import shutil
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import trio

from comity.node.client.expiry_schemas import FREE_BYTES_WARN
from comity.node.core.core import CoalitionCore
from comity.node.core.service import PULL_EVERY_S, CoalitionService
from comity.protocol.bodies.execution import Intent, VoteRequest
from comity.protocol.decision_inputs.record_dependencies import list_direct_dependencies
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.kinds import KINDS

BATCH_ROWS: Final = 16
"""The number of records to check in one call. A vote request may have to wait for one such call."""
RECHECKED_ROWS_MAX: Final = 4_096
"""How many of the newest records are checked at startup, and how many incomplete records are remembered for a retry."""
FETCH_TIMEOUT_S: Final = 5.0
RETRY_EVERY_S: Final = 300.0
_DEPENDENT_KINDS: Final = frozenset(name for name, kind in KINDS.items() if kind.depends_on)


async def run_evidence_fetching(service: CoalitionService) -> None:
    """Fetch the missing dependencies of new records, and of all records when a departure is proposed."""
    core = service.core
    incomplete = deque[int](maxlen=RECHECKED_ROWS_MAX)
    checked = max(0, await service.call(core.store.get_last_row_number) - RECHECKED_ROWS_MAX)
    nodes = service.get_connected_nodes()
    departures = set[bytes]()
    retry_at = 0.0
    while True:
        await trio.sleep(PULL_EVERY_S)
        if core.is_sole_member:
            continue
        earlier_departures = departures
        departures = await service.call(_find_departure_drafts, core)
        earlier_nodes = nodes
        nodes = service.get_connected_nodes()
        if departures - earlier_departures:
            checked = 0
            incomplete.clear()
        if nodes - earlier_nodes or trio.current_time() >= retry_at:
            for _ in range(len(incomplete)):
                # A stalled peer makes every retry slow, and new decisions must not wait for all of them.
                checked = await fetch_missing_evidence(service, checked, incomplete.append)
                await _try_fetch_for_rows(service, [incomplete.popleft()], incomplete.append)
            retry_at = trio.current_time() + RETRY_EVERY_S
        checked = await fetch_missing_evidence(service, checked, incomplete.append)


async def fetch_missing_evidence(
    service: CoalitionService, after: int, on_incomplete: Callable[[int], object]
) -> int:
    """Fetch the missing dependencies of the records after the row number `after`, and return the last row number.

    `on_incomplete` is called with the row number of each record that still lacks a dependency.
    """
    while after < (last := await service.call(service.core.store.get_last_row_number)):
        rows = range(after + 1, min(last, after + BATCH_ROWS) + 1)
        await _try_fetch_for_rows(service, rows, on_incomplete)
        after = rows[-1]
    return after


async def _try_fetch_for_rows(
    service: CoalitionService, rows: Iterable[int], on_incomplete: Callable[[int], object]
) -> None:
    # An unexpected error in one partner's record must not stop the checks of later records.
    await service.run_and_log_errors("this node", partial(_fetch_for_rows, service, rows, on_incomplete))


async def _fetch_for_rows(
    service: CoalitionService, rows: Iterable[int], on_incomplete: Callable[[int], object]
) -> None:
    core = service.core
    # A call to the worker thread ignores cancellation, so a long check would otherwise outlast its deadline.
    await trio.lowlevel.checkpoint()
    # Each record is handled separately, so that IDs that no node has can't crowd out those of other records.
    for row, record_id in await service.call(_list_incomplete_records, core, rows):
        has_space = shutil.disk_usage(core.store.path.parent).free >= FREE_BYTES_WARN
        missing = partial(_find_missing_dependencies, core, record_id)
        if not has_space or await service.fetch_missing_records(missing, FETCH_TIMEOUT_S):
            on_incomplete(row)


def _list_incomplete_records(core: CoalitionCore, rows: Iterable[int]) -> list[tuple[int, bytes]]:
    """List the row number and ID of each record that lacks a dependency, unless it predates the pruning cutoff."""
    cutoff = core.store.read_prune_cutoff()
    return [
        (row.row_number, row.id)
        for row in core.store.get_by_row_numbers(rows)
        if row.at >= cutoff and row.kind in _DEPENDENT_KINDS and _find_missing_dependencies(core, row.id)
    ]


def _find_missing_dependencies(core: CoalitionCore, record_id: bytes) -> tuple[bytes, ...]:
    record = try_decode_record(next(iter(core.store.get([record_id])), None), CanonicalStruct)
    if record is None:
        return ()
    needed = set(list_direct_dependencies(record))
    if isinstance(record.body, VoteRequest) and record.body.lineage:
        intent = try_decode_record(next(iter(core.store.get([record.body.intent])), None), Intent)
        needed.update(intent.body.collect_input_ids() if intent is not None else ())
    return tuple(sorted(needed - core.store.find_existing_ids(needed)))


def _find_departure_drafts(core: CoalitionCore) -> set[bytes]:
    members = set(core.record_set.epoch.members)
    return {
        draft.record.id
        for draft in core.epoch_chooser.drafts
        if members - {member.id for member in draft.verified.body.members}
    }
