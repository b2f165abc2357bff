"""Reads the node's entries on runs that an orchestrator holds in its queue. The list omits those unasked for a day."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.store.queries import Store
from comity.node.store.rows import RunRow
from comity.protocol.errors import StoreError
from comity.protocol.serialization.identifiers import PRODUCTION

UNPOLLED_S_MAX: Final = 86_400
"""If the queue does not ask for a run for a day, the run is forgotten: the orchestrator's storage may be gone. If the
storage still exists, the queue asks for the run again, and it is remembered anew."""


@dataclass(frozen=True, slots=True)
class HeldStep:
    """One step of a held run.

    Attributes:
        intent: the intent that it waits for or has a decision on, in hex; empty if none could be filed.
        assets: the assets that it would make, as listings show them.
        outcome, causes: the answer to the step, if it has no intent.
        lacks: the inputs (whole asset id, partition) that were missing.
        realm: the realm in which it would work.
        purpose: its purpose, if it is not that of the run.
    """

    step: str
    intent: str
    assets: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])
    outcome: str = ""
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    lacks: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    realm: str = PRODUCTION
    purpose: str = ""


@dataclass(frozen=True, slots=True)
class HeldRun:
    """A run that is held.

    Attributes:
        origin: the run that this one continues and to which the intents belong; its own id if it continues none.
        since: when it was first held, in whole seconds since 1970.
        resumes: earlier runs that this one executes again, all of them over. It may wait for an intent of theirs.
        makes: every asset that the run would make, also in later steps. Runs that earlier versions held list none.
        ticket: the launch ticket that somebody has signed for the run since it is held, in base64.
        asked_with: the tickets that the run was asked for with, in base64. They are for some of its coalitions.
        has_device: whether its steps will give the evidence of a device.
        purposes: whether its steps have different purposes, so that its ticket cannot name one.
    """

    run: str
    origin: str
    job: str
    purpose: str
    since: int
    steps: list[HeldStep]
    resumes: list[str] = field(default_factory=list[str])
    makes: list[str] = field(default_factory=list[str])
    ticket: str = ""
    purposes: bool = False
    asked_with: str = ""
    has_device: bool = False

    @property
    def intent_owner_runs(self) -> frozenset[str]:
        """The runs whose intents nobody wants any more when this one ends."""
        return frozenset((self.origin, *self.resumes))


def get_held_run_store(core: CoalitionCore) -> Store:
    """The store with the held runs. A run belongs to no coalition."""
    return core.coalitions.first.store


def list_held_runs(core: CoalitionCore) -> list[HeldRun]:
    """The runs that are held, at most `QUERY_ROWS_MAX`: those that their queues asked for last."""
    polled_since = core.clock.now() - UNPOLLED_S_MAX
    return [
        decode_held_run(row) for row in get_held_run_store(core).list_runs() if row.updated >= polled_since
    ]


def find_held_run(core: CoalitionCore, run: str) -> HeldRun | None:
    row = get_held_run_store(core).get_run(run)
    return decode_held_run(row) if row is not None else None


def decode_held_run(row: RunRow) -> HeldRun:
    try:
        return msgspec.json.decode(row.state, type=HeldRun)
    except msgspec.DecodeError as exc:
        raise StoreError(
            f"The entry for the held run {row.run!r:.80} is corrupted in the store. A held run is one that"
            " is waiting for a decision before it starts."
        ) from exc
