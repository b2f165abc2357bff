"""Converts Comity's errors to Dagster failures, and sets their metadata, traceback, and retry behavior.

Internally, the Dagster integration raises the same errors as Comity's other integrations
(`comity.steps.lifecycle.errors`). Each function that Dagster calls uses `raise_as_dagster_failures` to convert such an
error to the failure class of the same name.

A failure's description is for people. Programs should read these metadata keys, which are stable: `comity/outcome`,
`comity/intent`, `comity/causes`, `comity/needs`, and `comity/votes`.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, TypeAlias

import dagster as dg
import msgspec

from comity.node.client import CodedReason, NodeError
from comity.protocol.errors import ComityError
from comity.steps.lifecycle import errors
from comity.steps.tables.formats import as_sentence

OUTCOME: Final = "comity/outcome"
"""Materialization or failure metadata. The step's outcome: `execute`, `restrict`, `refuse`, `defer`, `held`, or
`unavailable`. The launch gate also sets this as a run tag, which contains the worst outcome among the run's steps. In
the tag, `failed` means that a permitted step failed in its own code."""
INTENT: Final = "comity/intent"
"""Materialization or failure metadata, and a tag on paused runs. The ID of the intent, which you can pass to
`comity why`."""
CAUSES: Final = "comity/causes"
"""Failure metadata. The reasons for the failure, as a list of `{code, parameters, rule, message}` objects."""
NEEDS: Final = "comity/needs"
"""Failure metadata. The unmet requirements, in the same format as `comity/causes`. On a paused run, a tag with this
name describes the requirements in plain text."""
VOTES: Final = "comity/votes"
"""Failure metadata. Each member's vote, or `silent` if the member didn't respond."""

Metadata: TypeAlias = dict[str, dg.MetadataValue[Any]]


class GovernanceFailure(dg.Failure):
    """The base class for Dagster failures that are raised when Comity stops a step.

    A step's retry policy doesn't retry a step that was stopped by a decision, because an immediate retry would have the
    same result. A later run of the same step in the same job resumes the same intent, as long as its inputs haven't
    changed.

    Attributes:
        local: Whether the step was refused by its own process, in which case the node doesn't know about it yet.
        retryable: Whether the step may succeed later, such as after an approval or an outage.
    """

    local = False
    retryable = False


def shorten_traceback(failure: GovernanceFailure) -> None:
    """Reduce a failure's traceback to the frames in the project's code, or to the last frame if there are none.

    If the failure was caused by a Comity error, that cause is removed, because the description already includes its
    text.
    """
    failure.__traceback__ = _filter_project_frames(failure.__traceback__)
    if isinstance(failure.__cause__, ComityError):
        failure.__cause__ = None


def _filter_project_frames(trace: TracebackType | None) -> TracebackType | None:
    frames: list[TracebackType] = []
    while trace is not None:
        package = str(trace.tb_frame.f_globals.get("__name__", "")).partition(".")[0]
        is_library = (
            package.startswith("dagster") or package == "comity" or package in sys.stdlib_module_names
        )
        # Dagster can't report an error that has no frames.
        if not is_library or (trace.tb_next is None and not frames):
            frames.append(trace)
        trace = trace.tb_next
    shortened: TracebackType | None = None
    for frame in reversed(frames):
        shortened = TracebackType(shortened, frame.tb_frame, frame.tb_lasti, frame.tb_lineno)
    return shortened


class StepRefused(GovernanceFailure):
    """The step is not permitted. The `comity/causes` metadata lists the reasons."""


class StepDeferred(GovernanceFailure):
    """A requirement hasn't been met, or too few members were reachable.

    The `comity/needs` metadata lists what would unblock the step.
    """


class ReadRefused(GovernanceFailure):
    """An input has no record or doesn't match its record, so it was not passed to the step's function.

    The `comity/input` and `comity/partition` metadata identify the input, and `comity/digest` contains the SHA-256 hash
    of the data that was found.
    """


class InputMissing(GovernanceFailure):
    """An input has no version, or the input's file is missing.

    The input may still be materialized, so the step's retry policy is allowed to retry the step.
    """


class WriteRefused(GovernanceFailure):
    """An output can't be made to comply with its permit, or its store rejected it.

    If you use one of Comity's stores, the previous version remains in place.
    """


class NodeUnavailable(GovernanceFailure):
    """The node didn't respond. This doesn't mean that the step was refused, so its retry policy may retry it."""


def serialize_reasons(reasons: Sequence[CodedReason]) -> list[dict[str, object]]:
    """Convert a decision's causes, obligations, or unmet requirements to JSON-compatible dicts."""
    return [msgspec.to_builtins(reason) for reason in reasons]


def get_failure_causes(failure: GovernanceFailure) -> list[CodedReason]:
    return msgspec.convert(failure.metadata[CAUSES].value, list[CodedReason])


_FAILURES: Final[dict[type[errors.StepError], type[GovernanceFailure]]] = {
    errors.InputMissing: InputMissing,
    errors.NodeUnavailable: NodeUnavailable,
    errors.ReadRefused: ReadRefused,
    errors.StepDeferred: StepDeferred,
    errors.StepRefused: StepRefused,
    errors.WriteRefused: WriteRefused,
}


def to_dagster_failure(error: errors.StepError) -> GovernanceFailure:
    """Convert a Comity step error to the Dagster failure of the same name.

    A retry policy retries the failure only if the outcome is `unavailable`.
    """
    causes: Sequence[Mapping[str, object]] = serialize_reasons(error.causes)
    if isinstance(error, errors.NodeUnavailable) or "hint" in error.details:
        # The description of a node access error contains the message, and programs compare this value as a whole.
        causes = [{"code": code} for code in error.codes]
    metadata: Metadata = {
        OUTCOME: dg.MetadataValue.text(error.outcome),
        CAUSES: dg.MetadataValue.json(causes),
        NEEDS: dg.MetadataValue.json(serialize_reasons(error.needs)),
        **{f"comity/{name}": dg.MetadataValue.text(text) for name, text in error.details.items()},
    }
    if error.answer is not None:
        metadata[INTENT] = dg.MetadataValue.text(error.intent)
        metadata[VOTES] = dg.MetadataValue.json(dict(error.answer.votes))
    retry_may_help = error.outcome == "unavailable" and not error.has_appended
    description = (
        f"Comity: {as_sentence(error)} {errors.APPENDED_ROWS_NOTE}"
        if error.has_appended
        else f"Comity: {error}"
    )
    failure = _FAILURES[type(error)](description=description, metadata=metadata, allow_retries=retry_may_help)
    failure.local, failure.retryable = error.is_local, error.retryable
    return failure


@contextlib.contextmanager
def raise_as_dagster_failures() -> Generator[None]:
    """Re-raise step errors and node errors as Dagster failures. Use this on any function that Dagster calls."""
    try:
        yield
    except errors.StepError as error:
        raise to_dagster_failure(error).with_traceback(error.__traceback__) from error.__cause__
    except NodeError as error:
        failure = errors.translate_node_error(errors.StepRefused, "A request to the node failed", error)
        raise to_dagster_failure(failure) from error
