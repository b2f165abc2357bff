"""The failures by which Dagster shows a decision that is less than *execute*, with structured metadata.

The metadata keys are stable: programs read `comity/outcome`, `comity/intent`, `comity/causes`, `comity/needs`
and `comity/votes`; people read the description.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any, Final, TypeAlias

import dagster as dg
import msgspec

from comity.node.client import (
    NodeError,
    StepAnswer,
    TermForm,
)
from comity.protocol.errors import ComityError
from comity.steps.node_access.permitted_work import DENIED, listed, waits_for

OUTCOME: Final = "comity/outcome"
INTENT: Final = "comity/intent"
CAUSES: Final = "comity/causes"
NEEDS: Final = "comity/needs"
VOTES: Final = "comity/votes"
HINT: Final = "comity/hint"

Metadata: TypeAlias = dict[str, dg.MetadataValue[Any]]

NOT_MADE: Final = "input_without_lineage"
"""The code by which the node says that it knows no version of an input."""

INTENT_SHOWN: Final = 16
"""Characters of an intent's id that a sentence shows; the metadata has it whole."""


class GovernanceFailure(dg.Failure):
    """Root of the failures that governance causes.

    A step's retry policy does not repeat it, because asking again at once changes nothing. A later run of
    the same step of the same job goes on with the same intent, if its inputs are the same.

    Attributes:
        local: whether the bridge has refused the step by itself. Then the node does not know it yet.
    """

    local = False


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
        is_other = package.startswith("dagster") or package == "comity" or package in sys.stdlib_module_names
        # Dagster cannot report an error without any frame.
        if not is_other or (trace.tb_next is None and not frames):
            frames.append(trace)
        trace = trace.tb_next
    found: TracebackType | None = None
    for each in reversed(frames):
        found = TracebackType(found, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return found


class StepRefused(GovernanceFailure):
    """The step is not permitted. The causes say why."""


class StepDeferred(GovernanceFailure):
    """Something is missing, or too few members were in reach. The needs say what would help."""


class ReadRefused(GovernanceFailure):
    """No record vouches for the bytes of an input. They were not parsed."""


class InputMissing(GovernanceFailure):
    """An input has no version, or its file is missing. It may still be made, so a retry policy may repeat the step."""


class WriteRefused(GovernanceFailure):
    """An output may not be written, or not as it was made. The previous version stays."""


class NodeUnavailable(GovernanceFailure):
    """The node gave no answer. That says nothing about the step, so a retry policy may repeat it."""


def term_values(terms: Sequence[TermForm]) -> list[dict[str, object]]:
    """Terms as JSON values."""
    return [msgspec.to_builtins(term) for term in terms]


def codes_of(failure: GovernanceFailure) -> list[str]:
    """The codes of the causes of a failure."""
    causes: Any = failure.metadata[CAUSES].value
    return [cause["code"] for cause in causes]


def answer_metadata(answer: StepAnswer) -> Metadata:
    """The metadata of a failure that describe its decision."""
    return {
        OUTCOME: dg.MetadataValue.text(answer.outcome),
        INTENT: dg.MetadataValue.text(answer.intent),
        CAUSES: dg.MetadataValue.json(term_values(answer.causes)),
        NEEDS: dg.MetadataValue.json(term_values(answer.needs)),
        VOTES: dg.MetadataValue.json(dict(answer.votes)),
    }


def not_permitted(step: str, answer: StepAnswer, waited_s: float) -> GovernanceFailure:
    """The failure of a step that was refused, or was still deferred when the waiting ended."""
    metadata = answer_metadata(answer)
    intent = answer.intent[:INTENT_SHOWN]
    if answer.outcome == "refuse":
        text = f"Comity: step {step} is refused: {listed(answer.causes)} (intent {intent})"
        return StepRefused(description=text, metadata=metadata, allow_retries=False)
    text = (
        f"Comity: step {step} is deferred after waiting {waited_s:.0f} s; it needs: {waits_for(answer)}"
        f" (intent {intent})."
        " When that has arrived, re-execute the run from the failed step in Dagster: approvals count only for the same"
        " step of the same job with the same inputs. If a run makes the inputs anew, it needs new approvals."
    )
    if any(need.code in ("tier", "fresh") for need in answer.needs):
        text += f" `comity why {intent}` shows the checks of its evidence."
    return StepDeferred(description=text, metadata=metadata, allow_retries=False)


def refused_locally(
    kind: type[GovernanceFailure],
    text: str,
    causes: Sequence[TermForm],
    answer: StepAnswer | None = None,
    extra: Mapping[str, dg.MetadataValue[Any]] | None = None,
) -> GovernanceFailure:
    """The failure of a read or a write that the bridge itself stops, with causes of its own."""
    metadata: Metadata = {NEEDS: dg.MetadataValue.json([])} if answer is None else answer_metadata(answer)
    metadata |= {
        OUTCOME: dg.MetadataValue.text("refuse"),
        CAUSES: dg.MetadataValue.json(term_values(causes)),
        **(extra or {}),
    }
    failure = kind(description=f"Comity: {text}", metadata=metadata, allow_retries=False)
    failure.local = True
    return failure


def missing(what: str, asset: str) -> InputMissing:
    """The failure of a read whose file is missing."""
    return _missing(what, TermForm("file_missing", {"asset": asset}))


def not_made_yet(what: str, error: NodeError) -> InputMissing:
    """The failure of a step for which the node knows no version of an input (`NOT_MADE`)."""
    failure = _missing(f"{what}: {error}", TermForm(error.code, message=error.message))
    failure.local = True
    return failure


def _missing(text: str, cause: TermForm) -> InputMissing:
    return InputMissing(
        description=f"Comity: {text}",
        metadata={
            OUTCOME: dg.MetadataValue.text("unavailable"),
            CAUSES: dg.MetadataValue.json(term_values([cause])),
            NEEDS: dg.MetadataValue.json([]),
        },
        allow_retries=True,
    )


def unanswered(
    kind: type[GovernanceFailure], what: str, error: NodeError, answer: StepAnswer | None = None
) -> GovernanceFailure:
    """The failure of a request to the node: of `kind` if the node denied it, otherwise `NodeUnavailable`."""
    if not isinstance(error, DENIED):
        return unavailable(what, error)
    causes = [TermForm(error.code, message=error.message)]
    if answer is not None and answer.outcome == "refuse":
        causes += answer.causes
        what += f" ({'; '.join(each.in_words() for each in answer.causes)})" if answer.causes else ""
    return refused_locally(kind, f"{what}: {error}", causes, answer)


def unavailable(what: str, error: ComityError) -> NodeUnavailable:
    """The failure of a step whose node could not be asked; `what` says what that prevents."""
    code = error.code if isinstance(error, NodeError) else "config_wrong"
    hint = error.hint if isinstance(error, NodeError) else ""
    return NodeUnavailable(
        description=f"Comity: {what}: {error}",
        metadata={
            OUTCOME: dg.MetadataValue.text("unavailable"),
            CAUSES: dg.MetadataValue.json([{"code": code}]),
            NEEDS: dg.MetadataValue.json([]),
            HINT: dg.MetadataValue.text(hint),
        },
        allow_retries=True,
    )
