"""Asks the node for a step's decision, waits up to `wait_max_s`, and words and reports a refusal or a deferral."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from comity.node.client import CodedReason, NodeClient, NodeError, RefusalRequest, StepRequest, StepResponse
from comity.node.client.problems import format_clause
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import (
    InputMissing,
    StepDeferred,
    StepError,
    StepRefused,
    translate_node_error,
)
from comity.steps.node_access.node_location import read_project_policies
from comity.steps.node_access.retrying_client import RetryingClient

PERMITTED: Final = ("execute", "restrict")
UNDECIDED: Final = ("defer", "held")
GOES_AHEAD: Final = (*PERMITTED, "ungoverned")
"""The outcomes under which the work is done."""
INTENT_SHOWN: Final = 16
"""Characters of an intent's id that a sentence shows."""
WAIT_MAX_S: Final = 3_600.0
"""Longest `wait_max_s`. A step that waits longer only blocks a worker: run it again later."""
WAIT_SLICE_S: Final = 20.0
"""Longest wait of one request to the node. It is short so that an interrupted run ends soon."""
FIRST_WAIT_S: Final = 5.0
"""Longest wait for the first answer. Members that are online have voted by then."""
PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 5.0
"""Pauses between two requests about an undecided intent, if the node answers at once instead of waiting."""
_NEEDS_PREVIEW: Final = "tier"
"""A need that does not go away while a step waits: its code has to pass a preview first."""


def validate_wait_max(wait_max_s: float) -> None:
    """Raises: ConfigError: the time is negative, or longer than `WAIT_MAX_S`."""
    if not 0.0 <= wait_max_s <= WAIT_MAX_S:
        raise ConfigError(f"wait_max_s must be between 0 and {WAIT_MAX_S:g} seconds, got {wait_max_s:g}.")


def request_decision(
    client: RetryingClient,
    form: StepRequest,
    wait_max_s: float,
    tell: Callable[[StepResponse, str, float], None],
    code: Path | None = None,
) -> StepResponse:
    """Submit an intent, wait at most `wait_max_s`, and return the last answer, even if it refuses or is undecided.

    Waiting cannot help if the step needs a higher trust tier or, in a coalition of one, fresh evidence.
    `tell` is called with the answer, what it waits for, and the seconds left: at first, and when the needs change.
    With `code`, the folder of the step's code, the node compares the rules of that project with those in force.

    Raises:
        NodeError: the node gives no answer.
    """
    policies = read_project_policies(code) if code is not None else []
    deadline = client.clock() + wait_max_s
    # The first wait is short, so that people soon read what the work waits for.
    answer = client.submit_step(replace(form, wait_s=min(form.wait_s, FIRST_WAIT_S), policies=policies))
    warned = answer.warnings
    for warning in warned:
        client.warn(warning)
    pause_s, reported_needs = PAUSE_S_MIN, ""
    while _can_waiting_help(answer):
        left_s = deadline - client.clock()
        has_time = left_s > 0
        if not has_time:
            break
        needs = describe_pending_needs(answer)
        if needs != reported_needs:
            tell(answer, needs, left_s)
            reported_needs = needs
        asked_at, wait_s = client.clock(), min(left_s, WAIT_SLICE_S)
        answer = client.get_step(answer.intent, wait_s)
        if answer.outcome not in UNDECIDED:
            break
        answered_at_once = client.clock() - asked_at < min(wait_s, PAUSE_S_MIN)
        if answered_at_once:
            client.pause(min(pause_s, max(0.0, deadline - client.clock())))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
    for warning in (warning for warning in answer.warnings if warning not in warned):
        client.warn(warning)
    return answer


def request_new_permit(client: RetryingClient, form: StepRequest, wait_max_s: float) -> StepResponse:
    """A permit for a step whose inputs have newer versions than its last one names. Raises: StepError: it gets none."""
    began = client.clock()

    def warn_waiting(_: StepResponse, needs: str, left_s: float) -> None:
        client.warn(f"Step {form.step} is waiting up to {left_s:.0f} s for {needs}.")

    try:
        answer = request_decision(client, form, wait_max_s, warn_waiting)
    except NodeError as exc:
        raise build_submission_error(form.step, exc) from exc
    if answer.outcome not in PERMITTED:
        raise build_not_permitted_error(
            form.step, answer, client.clock() - began, "Run the step again once that requirement is met."
        )
    return answer


def _can_waiting_help(answer: StepResponse) -> bool:
    if answer.outcome == "held":
        return True
    if answer.outcome != "defer":
        return False
    # In a coalition of one, no evidence becomes fresh by waiting.
    is_only_member = len(answer.votes) == 1
    lasting_needs = (_NEEDS_PREVIEW, "fresh") if is_only_member else (_NEEDS_PREVIEW,)
    return all(need.code not in lasting_needs for need in answer.needs)


def describe_pending_needs(answer: StepResponse) -> str:
    """The needs of an undecided step, in words."""
    if answer.outcome == "held":
        silent = sorted(member for member, vote in answer.votes.items() if vote == "silent")
        return "a quorum of members to become reachable" + (
            f" (no response from {', '.join(silent)})" if silent else ""
        )
    return format_reasons(answer.waiting_reasons) if answer.waiting_reasons else "the members' votes"


def format_reasons(terms: Sequence[CodedReason]) -> str:
    """Causes or needs in words, joined into one sentence."""
    return "; ".join(term.describe().removesuffix(".") for term in terms) or "no reason given"


def build_submission_error(step: str, error: NodeError) -> StepError:
    """The error of a step whose intent the node has not taken."""
    what = f"Cannot request a permit for step {step}"
    if error.code == "input_without_lineage":
        return InputMissing(
            f"{what}: {error}", [CodedReason(error.code, message=format_clause(error.message))]
        )
    return translate_node_error(StepRefused, what, error)


def build_not_permitted_error(step: str, answer: StepResponse, waited_s: float, advice: str) -> StepError:
    """The error of a step that was refused, or is still deferred. `advice` says how to run a deferred step again."""
    intent = answer.intent[:INTENT_SHOWN]
    if answer.outcome == "refuse":
        text = f"Step {step} was refused: {format_reasons(answer.causes)}" + (
            f" (intent {intent})." if intent else "."
        )
        return StepRefused(text, answer.causes, answer, is_local=False)
    text = (
        f"Step {step} is still deferred after {waited_s:.0f} s. It is waiting for {describe_pending_needs(answer)}"
        f" (intent {intent}). {advice}"
    )
    if any(need.code in ("tier", "fresh") for need in answer.needs):
        text += f" To see how its evidence was evaluated, run `comity why {intent}`."
    return StepDeferred(text, answer.causes, answer, is_local=False)


def report_refusal(client: NodeClient, form: RefusalRequest) -> Sequence[str]:
    """Tell the node what this process has refused or could not finish, for `comity why`.

    Returns a sentence for each of the form's inputs from which something was withheld.
    """
    # An earlier release of the node does not know this request.
    with contextlib.suppress(NodeError):
        return client.report_refusal(form).withheld
    return ()
