"""Defines the requests that the launch gate sends before a run starts and while it is paused, and their responses.

If only part of a run is permitted, the run is stopped and replaced by new runs for the permitted parts, called
continuations. A continuation is recognized by its run ID, which is derived from the original run's ID. Ordinary runs
get random IDs, so forging a Dagster run tag isn't enough to make a run look like a continuation.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import Final, Literal

from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.step_schemas import (
    CodedReason,
    InputSpec,
    OutputSpec,
    SourceManifest,
    StepMeasurement,
    StepResponse,
)

LAUNCH_STEPS_MAX: Final = 256
"""The maximum number of steps in one launch for which the node requests votes. The other steps request them when they
start.
"""
LAUNCH_LATER_STEPS_MAX: Final = 64
"""The maximum number of steps in one launch whose decisions the node predicts. Each prediction costs one evaluation."""
RUNS_PER_REQUEST_MAX: Final = 256
"""The maximum number of held runs in one request, which is one page of an orchestrator's queue."""
CONTINUATIONS_MAX: Final = 1_024
"""The maximum number of runs that can replace one run, across all of its parts and over time. Each continuation leaves
less work to do.
"""
_NAMESPACE: Final = uuid.uuid5(uuid.NAMESPACE_URL, "urn:comity:continued-run")


@dataclass(frozen=True, slots=True)
class LaunchStepSpec:
    """A step in a run to be launched, with the `StepRequest` fields that differ between the run's steps."""

    step: str
    outputs: list[OutputSpec]
    inputs: list[InputSpec] = field(default_factory=list[InputSpec])
    together: bool = False
    purpose: str = ""
    """The step's purpose, if it differs from the run's."""


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """A run to be launched.

    `steps` lists the steps whose inputs all exist. The node submits their intents now, and reuses them when the steps
    run. `later` lists the steps that read outputs of the same run, each with only its inputs from outside the run. The
    node cannot request votes on those steps yet, so it only predicts their decisions.
    """

    orchestrator: str
    run: str
    job: str
    code: str
    steps: list[LaunchStepSpec]
    later: list[LaunchStepSpec] = field(default_factory=list[LaunchStepSpec])
    location: str = ""
    revision: str = ""
    purpose: str = ""
    credential: str = ""
    ticket: str = ""
    context: StepMeasurement | None = None
    continues: str = ""
    resumes: list[str] = field(default_factory=list[str])
    configuration: str = ""
    going: list[str] = field(default_factory=list[str])
    recurring: bool = False
    """Whether a schedule, sensor, or automation condition started the run. If so, the node does not immediately
    resubmit refused work, and this run is not held if another run is already waiting for the same work.
    """
    holds: bool = False
    """Whether the launcher holds the run while a decision is pending. If so, the node tracks the run until it is told
    that the run has ended.
    """
    wait_s: float = 0.0
    sources: SourceManifest | None = None
    unsubmitted: list[LaunchStepSpec] = field(default_factory=list[LaunchStepSpec])
    """Every step that isn't in `steps`. The run is held if one of them needs a coalition that has no quorum."""


@dataclass(frozen=True, slots=True)
class LaunchResponse:
    """The status of a run's `steps` and `later` steps, in the same order as in the request.

    `held_already` is another run that is waiting for the same work. It is set only for a recurring run, which must then
    not be held too. `missing_quorums` is set if the run must be held for one of its `unsubmitted` steps.
    """

    steps: list[StepResponse]
    later: list[ExplainResponse] = field(default_factory=list[ExplainResponse])
    held_already: str = ""
    missing_quorums: list[CodedReason] = field(default_factory=list[CodedReason])


@dataclass(frozen=True, slots=True)
class HeldRunStatus:
    """The status of a run that has not been launched yet.

    `standing` is one of the following:

    - `waits`: a decision is pending.
    - `decided`: all decisions have been made.
    - `ready`: a missing input or quorum is now available, or an input has a newer version. Submit the run again.
    - `withdrawn`: an intent that the run is waiting for was withdrawn.
    - `unknown`: the node has no record of the run.
    """

    run: str
    standing: Literal["waits", "decided", "ready", "withdrawn", "unknown"]
    steps: dict[str, StepResponse] = field(default_factory=dict[str, StepResponse])
    """The steps, keyed by name. A step that cannot be submitted yet has no intent, and its causes explain why."""
    ticket: str = ""
    """The base64-encoded launch ticket that a person signed while the run was held. Resubmit the run with this ticket.
    """


@dataclass(frozen=True, slots=True)
class RunStatusRequest:
    """The held runs to look up, at most `RUNS_PER_REQUEST_MAX`."""

    runs: list[str]


@dataclass(frozen=True, slots=True)
class AbandonRunRequest:
    """A held run that will not continue, because it was canceled or held for too long."""

    run: str


@dataclass(frozen=True, slots=True)
class AbandonRunResponse:
    """The intents that were withdrawn with the run because no other run is waiting for them."""

    withdrawn: list[str]


def compute_continuation_id(run: str, part: int = 0) -> str:
    """Derive the ID of a run that replaces the run `run`. `part` is the zero-based index of the replacement."""
    return str(uuid.uuid5(_NAMESPACE, f"{run}/{part}"))


def is_continuation(run: str, first: str) -> bool:
    """Check whether the run ID `run` belongs to one of the runs that replace the original run `first`."""
    return any(compute_continuation_id(first, part) == run for part in range(CONTINUATIONS_MAX))
