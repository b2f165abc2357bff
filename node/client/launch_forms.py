"""The forms of a launch: the questions of the launch gate before a run, and while the run is held.

If a run is permitted only in part, it ends, and runs for the permitted parts replace it. Their ids follow from the id
of the first run. Orchestrators choose ids at random, so no other run gets such an id. A false tag can therefore not
make another run a replacement.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field
from typing import Final, Literal

from comity.node.client.forms import (
    ContextForm,
    ExplainAnswer,
    InputForm,
    OutputForm,
    SourcesForm,
    StepAnswer,
)

LAUNCHED_STEPS_MAX: Final = 256
"""The number of steps of one launch that the node asks for. The others ask when they begin."""
LAUNCHED_LATER_MAX: Final = 64
"""The number of steps of one launch that the node explains. Each costs one judgement."""
RUNS_ASKED_MAX: Final = 256
"""The number of held runs in one question: one page of an orchestrator's queue."""
CONTINUATIONS_MAX: Final = 1_024
"""The number of runs that can replace one run, for its parts and over time. Each time less work is left."""
_NAMESPACE: Final = uuid.uuid5(uuid.NAMESPACE_URL, "urn:comity:continued-run")


@dataclass(frozen=True, slots=True)
class LaunchedStep:
    """One step of a run that is to be launched: the fields of a `StepForm` that differ between the steps of a run."""

    step: str
    outputs: list[OutputForm]
    inputs: list[InputForm] = field(default_factory=list[InputForm])
    together: bool = False
    purpose: str = ""
    """The purpose of the step, if it is not that of the run."""


@dataclass(frozen=True, slots=True)
class LaunchForm:
    """A run that is to be launched.

    All inputs of `steps` exist. The node files their intents, and finds them again when the steps submit their own.
    `later` are steps that read outputs of the same run. The node cannot ask for them yet, and only explains them.
    Each has the inputs that it gets from outside the run.
    """

    orchestrator: str
    run: str
    job: str
    code: str
    steps: list[LaunchedStep]
    later: list[LaunchedStep] = field(default_factory=list[LaunchedStep])
    location: str = ""
    revision: str = ""
    purpose: str = ""
    credential: str = ""
    ticket: str = ""
    context: ContextForm | None = None
    continues: str = ""
    resumes: list[str] = field(default_factory=list[str])
    configuration: str = ""
    going: list[str] = field(default_factory=list[str])
    recurring: bool = False
    """Whether a schedule, a sensor or a condition started the run. The node then does not ask again at once for
    refused work. If another run already waits for the same work, this run does not wait for it too."""
    holds: bool = False
    """Whether the launcher keeps the run while something is undecided. The node then remembers the run until it
    hears of its end."""
    wait_s: float = 0.0
    sources: SourcesForm | None = None


@dataclass(frozen=True, slots=True)
class LaunchAnswer:
    """The state of the steps of a run: `steps` and `later`, in the order of the form.

    `held_already` is another run that waits for the same work. Only a recurring run gets it: it must not be held as
    well.
    """

    steps: list[StepAnswer]
    later: list[ExplainAnswer] = field(default_factory=list[ExplainAnswer])
    held_already: str = ""


@dataclass(frozen=True, slots=True)
class RunStanding:
    """The state of a run that was not launched yet.

    `standing` is one of these:

    - `waits`: something is undecided.
    - `decided`: everything is decided.
    - `ready`: a missing input has arrived, or an input has a newer version. Ask for the run again.
    - `withdrawn`: somebody withdrew an intent that the run waits for.
    - `unknown`: the node does not know the run.
    """

    run: str
    standing: Literal["waits", "decided", "ready", "withdrawn", "unknown"]
    steps: dict[str, StepAnswer] = field(default_factory=dict[str, StepAnswer])
    """By the name of the step. If the node cannot ask for a step yet, the step has no intent, and its causes say
    why."""
    ticket: str = ""
    """The launch ticket that a person has signed for this run while it was held, in base64. Ask again with it."""


@dataclass(frozen=True, slots=True)
class StandingsForm:
    """Held runs, at most `RUNS_ASKED_MAX`."""

    runs: list[str]


@dataclass(frozen=True, slots=True)
class EndedRunForm:
    """A held run that will not go on, because it was cancelled or held for too long."""

    run: str


@dataclass(frozen=True, slots=True)
class EndedRunAnswer:
    """The intents that were withdrawn with the run. No other run waits for them."""

    withdrawn: list[str]


def continuation_of(run: str, part: int = 0) -> str:
    """The id of a run that replaces another run. `part` counts from 0."""
    return str(uuid.uuid5(_NAMESPACE, f"{run}/{part}"))


def continues(run: str, first: str) -> bool:
    """Whether a run replaces another run."""
    return any(continuation_of(first, part) == run for part in range(CONTINUATIONS_MAX))
