"""Reads what the node knows about steps that were blocked or failed: signed reports, and its local list.

The list is for display only. It has cause codes but no messages, which could quote data. Each day has its own quota, so
a step that fails in a loop can't displace earlier days.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, Literal, TypeAlias

import msgspec

from comity.node.client.problems import format_truncated_list
from comity.node.client.step_schemas import RefusalRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.store.rows import DAY_S
from comity.node.store.state_rows import StoppedStepRow
from comity.protocol.bodies.execution import Observation, Permit
from comity.protocol.bodies.stops import Stop, StopStatus, read_stop
from comity.protocol.serialization.verified import VerifiedRecord

RETAINED_DAYS: Final = 367
"""The number of days in the list, which covers the web UI's longest period."""
SEARCHED_ENTRIES_MAX: Final = 2_000
"""The number of entries that `comity why` reads, which takes about a hundredth of a second."""

Stage: TypeAlias = Literal["check", "vote", "wait", "step", "copy", "unlisted"]
"""Where a step was stopped: by a check outside the vote, by a vote that permitted only its other outputs, while it
waited for a decision, after the vote, or when its output was to be copied to a partner. `unlisted` stands for the stops
that exceed a day's quota."""


class StopKind(msgspec.Struct, frozen=True):
    """What repeated stops of one step have in common. `assets` lists the first of its `asset_count` stopped outputs."""

    stage: Stage
    status: StopStatus
    codes: tuple[str, ...] = ()
    assets: tuple[str, ...] = ()
    asset_count: int = 0
    realm: str = ""


class StoppedStep(msgspec.Struct, frozen=True):
    """One day's stops of one kind, with the time, step, and intent of the latest, and the latest runs, newest first."""

    kind: StopKind
    at: int
    count: int = 1
    runs: tuple[str, ...] = ()
    step: str = ""
    intent: str = ""


def iter_stopped_steps(core: CoalitionCore, day: int) -> Iterator[StoppedStep]:
    """Yield the entries of a day, which is counted from the Unix epoch."""
    for row in core.coalitions.node_state.find_all(StoppedStepRow, day % RETAINED_DAYS):
        with suppress(msgspec.DecodeError):
            entry = msgspec.json.decode(row.entry, type=StoppedStep)
            if entry.at // DAY_S == day:
                yield entry


def compute_stops_subject(day: int) -> bytes:
    """Compute the key under which the store indexes the signed stops of the permits that were issued on a day."""
    # A key with the length of a record ID would have to appear in the signed header.
    return f"stops {day}".encode()


def list_permit_stops(core: CoalitionCore, permit: VerifiedRecord[Permit]) -> list[Stop]:
    stored = core.store.find_by_subject(permit.id, "observation", member=permit.member)
    stops = (
        read_stop(permit, record) for record in core.record_set.get_all([r.id for r in stored], Observation)
    )
    return [stop for stop in stops if stop is not None]


def iter_stops_without_message(core: CoalitionCore, since: int = 0) -> Iterator[tuple[int, RefusalRequest]]:
    """Yield the time and a report of each listed stop whose message the node never had or has lost, newest first."""
    last_day = core.clock.now() // DAY_S
    runs_with_message = {report.run for _, report in core.refusals}
    days = range(last_day, max(since // DAY_S - 1, last_day - RETAINED_DAYS), -1)
    entries = (
        entry for day in days for entry in sorted(iter_stopped_steps(core, day), key=lambda entry: -entry.at)
    )
    for entry in islice(entries, SEARCHED_ENTRIES_MAX):
        kind = entry.kind
        run = entry.runs[0]
        is_earlier_block = (kind.stage, kind.status) == ("step", "blocked") and entry.at < core.clock.started
        if (kind.stage in ("check", "wait") or is_earlier_block) and run not in runs_with_message:
            names = format_truncated_list([format_local_asset_name(core, asset) for asset in kind.assets])
            codes = ", ".join(kind.codes)
            what = "The step gave up waiting to write" if kind.stage == "wait" else "Comity stopped"
            message = f"{what} {names or 'the step'} ({codes}). The run's log has the full message."
            yield entry.at, RefusalRequest(run, entry.step, list(kind.assets), message, list(kind.codes))
