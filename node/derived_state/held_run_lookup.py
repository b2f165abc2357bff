"""Reads the node's entries for held runs, which an orchestrator has paused in its queue until they are permitted.

Listings omit the runs that the queue has not polled for a day.
"""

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
"""How long a held run is remembered if the queue doesn't poll it, in case the orchestrator's storage is gone.

If the storage still exists, the queue polls the run again, and the run is remembered again.
"""


@dataclass(frozen=True, slots=True)
class HeldStep:
    """One step of a run that is paused in the orchestrator's queue until it is permitted.

    Attributes:
        intent: the hex ID of the step's pending or decided intent, or empty if no intent could be submitted.
        assets: the assets that the step would materialize, as dicts that are ready for display.
        outcome, causes: the outcome and the reasons that the node returned, if no intent could be submitted.
        lacks: the inputs that were missing, as (full asset ID, partition) pairs.
        realm: the environment in which the step would run.
        purpose: the step's purpose, if it differs from the run's.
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
    """A run that is paused (held) in the orchestrator's queue until it is permitted.

    Attributes:
        origin: the run ID under which this run's intents are submitted. It is normally this run's own ID. If this run
            continues an earlier run, it is the earlier run's ID.
        since: when the run was first held, as a Unix timestamp in seconds.
        resumes: the finished runs that this run re-executes. This run may be waiting for an intent that one of them
            submitted.
        makes: every asset that the run would materialize, including in later steps. Empty for runs that were held by
            earlier versions of Comity.
        ticket: the launch ticket that someone has signed for the run while it was held, in base64.
        asked_with: the launch tickets that were submitted with the run, in base64. They may cover only some of the
            coalitions that decide on the run.
        workload: the trusted workload that submitted the run, if any. No other caller may manage the run.
        has_device: whether the run's steps will provide hardware attestation evidence.
        purposes: whether the run's steps have different purposes, in which case a launch ticket for the run can't
            specify a purpose.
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
    workload: str = ""

    @property
    def intent_owner_runs(self) -> frozenset[str]:
        """The IDs of all runs that may have submitted the intents that this paused run is waiting for.

        These are:

        - The paused run itself or, if it continues an earlier run, that earlier run.
        - Any finished runs that the paused run re-executes.

        The intents of all these runs are no longer needed once the paused run finishes.
        """
        return frozenset((self.origin, *self.resumes))


def get_held_run_store(core: CoalitionCore) -> Store:
    """Return the store that tracks held runs, which are paused in an orchestrator's queue until they are permitted."""
    return core.coalitions.node_state.held_run_store


def list_held_runs(core: CoalitionCore) -> list[HeldRun]:
    """List up to `QUERY_ROWS_MAX` of the runs that are paused in an orchestrator's queue until they are permitted.

    The queue polls the node about each such run, and the most recently polled runs are listed.
    """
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
