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

PERMITTED_OUTCOMES: Final = ("execute", "restrict")
UNDECIDED_OUTCOMES: Final = ("defer", "held")
RUNNABLE_OUTCOMES: Final = (*PERMITTED_OUTCOMES, "ungoverned")
"""The outcomes under which the work is done."""
INTENT_ID_CHARS: Final = 16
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
    request: StepRequest,
    wait_max_s: float,
    on_waiting: Callable[[StepResponse, str, float], None],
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
    response = client.submit_step(
        replace(request, wait_s=min(request.wait_s, FIRST_WAIT_S), policies=policies)
    )
    initial_warnings = response.warnings
    for warning in initial_warnings:
        client.warn(warning)
    pause_s, reported_needs = PAUSE_S_MIN, ""
    while _can_waiting_help(response):
        remaining_s = deadline - client.clock()
        has_time = remaining_s > 0
        if not has_time:
            break
        needs = describe_pending_needs(response)
        if needs != reported_needs:
            on_waiting(response, needs, remaining_s)
            reported_needs = needs
        polled_at, wait_s = client.clock(), min(remaining_s, WAIT_SLICE_S)
        response = client.get_step(response.intent, wait_s)
        if response.outcome not in UNDECIDED_OUTCOMES:
            break
        returned_immediately = client.clock() - polled_at < min(wait_s, PAUSE_S_MIN)
        if returned_immediately:
            client.pause(min(pause_s, max(0.0, deadline - client.clock())))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
    for warning in (warning for warning in response.warnings if warning not in initial_warnings):
        client.warn(warning)
    return response


def request_new_permit(client: RetryingClient, request: StepRequest, wait_max_s: float) -> StepResponse:
    """A permit for a step whose inputs have newer versions than its last one names. Raises: StepError: it gets none."""
    started_at = client.clock()

    def warn_waiting(_: StepResponse, needs: str, remaining_s: float) -> None:
        client.warn(f"Step {request.step} is waiting up to {remaining_s:.0f} s for {needs}.")

    try:
        response = request_decision(client, request, wait_max_s, warn_waiting)
    except NodeError as exc:
        raise build_submission_error(request.step, exc) from exc
    if response.outcome not in PERMITTED_OUTCOMES:
        raise build_not_permitted_error(
            request.step,
            response,
            client.clock() - started_at,
            "Run the step again once that requirement is met.",
        )
    return response


def _can_waiting_help(response: StepResponse) -> bool:
    if response.outcome == "held":
        return True
    if response.outcome != "defer":
        return False
    # In a coalition of one, no evidence becomes fresh by waiting.
    is_only_member = len(response.votes) == 1
    lasting_needs = (_NEEDS_PREVIEW, "fresh") if is_only_member else (_NEEDS_PREVIEW,)
    return all(need.code not in lasting_needs for need in response.needs)


def describe_pending_needs(response: StepResponse) -> str:
    """The needs of an undecided step, in words."""
    if response.outcome == "held":
        silent = sorted(member for member, vote in response.votes.items() if vote == "silent")
        return "a quorum of members to become reachable" + (
            f" (no response from {', '.join(silent)})" if silent else ""
        )
    return format_reasons(response.waiting_reasons) if response.waiting_reasons else "the members' votes"


def format_reasons(reasons: Sequence[CodedReason]) -> str:
    """Causes or needs in words, joined into one sentence."""
    return "; ".join(reason.describe().removesuffix(".") for reason in reasons) or "no reason given"


def build_submission_error(step: str, error: NodeError) -> StepError:
    """The error of a step whose intent the node has not taken."""
    what = f"Cannot request a permit for step {step}"
    if error.code == "input_without_lineage":
        return InputMissing(
            f"{what}: {error}", [CodedReason(error.code, message=format_clause(error.message))]
        )
    return translate_node_error(StepRefused, what, error)


def build_not_permitted_error(step: str, response: StepResponse, waited_s: float, advice: str) -> StepError:
    """The error of a step that was refused, or is still deferred. `advice` says how to run a deferred step again."""
    intent = response.intent[:INTENT_ID_CHARS]
    if response.outcome == "refuse":
        text = f"Step {step} was refused: {format_reasons(response.causes)}" + (
            f" (intent {intent})." if intent else "."
        )
        return StepRefused(text, response.causes, response, is_local=False)
    text = (
        f"Step {step} is still deferred after {waited_s:.0f} s. It is waiting for {describe_pending_needs(response)}"
        f" (intent {intent}). {advice}"
    )
    if any(need.code in ("tier", "fresh") for need in response.needs):
        text += f" To see how its evidence was evaluated, run `comity why {intent}`."
    return StepDeferred(text, response.causes, response, is_local=False)


def report_refusal(client: NodeClient, request: RefusalRequest) -> Sequence[str]:
    """Tell the node what this process has refused or could not finish, for `comity why`.

    Returns a sentence for each of the form's inputs from which something was withheld.
    """
    # An earlier release of the node does not know this request.
    with contextlib.suppress(NodeError):
        return client.report_refusal(request).withheld
    return ()
