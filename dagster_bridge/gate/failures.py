"""Turns Comity's errors into Dagster failures: their metadata, their stack trace, and whether they may be retried.

The bridge raises the errors of `steps.course.errors`, like every other caller of the course. Each function that Dagster
calls turns them into the failure of the same name (`as_failures`).

The metadata keys are stable: programs read `comity/outcome`, `comity/intent`, `comity/causes`, `comity/needs`
and `comity/votes`; people read the description.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, TypeAlias

import dagster as dg
import msgspec

from comity.node.client import TermForm
from comity.protocol.errors import ComityError
from comity.steps.course import errors
from comity.steps.tables.formats import as_sentence

OUTCOME: Final = "comity/outcome"
"""On a materialization or failure: `execute`, `restrict`, `refuse`, `defer`, `held` or `unavailable`. As the launch
gate's tag of a run: the lowest outcome of its steps, or `failed` if a permitted step failed in its own code."""
INTENT: Final = "comity/intent"
"""On a materialization, a failure or a held run: the id of the intent, for `comity why`."""
CAUSES: Final = "comity/causes"
"""On a failure: the reasons, as a list of `{code, parameters, rule, message}`."""
NEEDS: Final = "comity/needs"
"""On a failure: the missing things, in the form of `comity/causes`. As the tag of a held run: the same in words."""
VOTES: Final = "comity/votes"
"""On a failure: each member's vote, or `silent`."""

Metadata: TypeAlias = dict[str, dg.MetadataValue[Any]]


class GovernanceFailure(dg.Failure):
    """The base class of the failures with which Comity stops a step.

    A step's retry policy does not repeat a decision, because asking again at once changes nothing. A later run of
    the same step of the same job goes on with the same intent, if its inputs are the same.

    Attributes:
        local: whether the step's own process has refused it. The node does not know of the refusal yet.
        retryable: whether the same step may pass later, as after an approval or an outage.
    """

    local = False
    retryable = False


def shorten_trace(failure: GovernanceFailure) -> None:
    """Leave only frames of the project's code in the stack trace that Dagster shows, or else the last frame.

    The description already has the text of a cause that is an error of Comity.
    """
    failure.__traceback__ = _project_frames(failure.__traceback__)
    if isinstance(failure.__cause__, ComityError):
        failure.__cause__ = None


def _project_frames(trace: TracebackType | None) -> TracebackType | None:
    frames: list[TracebackType] = []
    while trace is not None:
        package = str(trace.tb_frame.f_globals.get("__name__", "")).partition(".")[0]
        is_library = (
            package.startswith("dagster") or package == "comity" or package in sys.stdlib_module_names
        )
        # Dagster cannot report an error without any frame.
        if not is_library or (trace.tb_next is None and not frames):
            frames.append(trace)
        trace = trace.tb_next
    shortened: TracebackType | None = None
    for frame in reversed(frames):
        shortened = TracebackType(shortened, frame.tb_frame, frame.tb_lasti, frame.tb_lineno)
    return shortened


class StepRefused(GovernanceFailure):
    """The step is not permitted. The causes say why."""


class StepDeferred(GovernanceFailure):
    """Something is missing, or too few members were reachable. The needs say what would help."""


class ReadRefused(GovernanceFailure):
    """An input does not match its record, or has none. The step's function did not get it.

    The metadata `comity/input`, `comity/partition` and `comity/digest` name the input and the SHA-256 that was found.
    """


class InputMissing(GovernanceFailure):
    """An input has no version, or its file is missing. It may still be made, so a retry policy may repeat the step."""


class WriteRefused(GovernanceFailure):
    """An output cannot be held to its permit, or its store refuses it. Comity's stores keep the previous version."""


class NodeUnavailable(GovernanceFailure):
    """The node gave no answer. That says nothing about the step, so a retry policy may repeat it."""


def term_values(terms: Sequence[TermForm]) -> list[dict[str, object]]:
    """Terms as JSON values."""
    return [msgspec.to_builtins(term) for term in terms]


def causes_of(failure: GovernanceFailure) -> list[TermForm]:
    return msgspec.convert(failure.metadata[CAUSES].value, list[TermForm])


_FAILURES: Final[dict[type[errors.StepError], type[GovernanceFailure]]] = {
    errors.InputMissing: InputMissing,
    errors.NodeUnavailable: NodeUnavailable,
    errors.ReadRefused: ReadRefused,
    errors.StepDeferred: StepDeferred,
    errors.StepRefused: StepRefused,
    errors.WriteRefused: WriteRefused,
}


def failure_of(error: errors.StepError) -> GovernanceFailure:
    """The failure by which Dagster shows an error. A retry policy repeats it only if the outcome is `unavailable`."""
    causes: Sequence[Mapping[str, object]] = term_values(error.causes)
    if isinstance(error, errors.NodeUnavailable):
        # The description has the sentence, and programs compare this value as a whole.
        causes = [{"code": code} for code in error.codes]
    metadata: Metadata = {
        OUTCOME: dg.MetadataValue.text(error.outcome),
        CAUSES: dg.MetadataValue.json(causes),
        NEEDS: dg.MetadataValue.json(term_values(error.needs)),
        **{f"comity/{name}": dg.MetadataValue.text(text) for name, text in error.details.items()},
    }
    if error.answer is not None:
        metadata[INTENT] = dg.MetadataValue.text(error.intent)
        metadata[VOTES] = dg.MetadataValue.json(dict(error.answer.votes))
    retry_may_help = error.outcome == "unavailable" and not error.has_appended
    description = (
        f"Comity: {as_sentence(error)} {errors.APPENDED}" if error.has_appended else f"Comity: {error}"
    )
    failure = _FAILURES[type(error)](description=description, metadata=metadata, allow_retries=retry_may_help)
    failure.local, failure.retryable = error.is_local, error.retryable
    return failure


@contextlib.contextmanager
def as_failures() -> Generator[None]:
    """Decorate a function that Dagster calls, so that it raises Dagster's failures."""
    try:
        yield
    except errors.StepError as error:
        raise failure_of(error).with_traceback(error.__traceback__) from error.__cause__
