"""Requests a step's decision from the node, waits for it, and describes and reports refusals and deferrals."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    NodeUnreachableError,
    RefusalRequest,
    StepRequest,
    StepResponse,
    WorkerAccess,
)
from comity.node.client.node_errors import NodeOutdatedError
from comity.node.client.problems import GAVE_UP_WAITING, format_clause
from comity.node.client.suspected_tests import detect_test_sign
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import (
    DENIAL_ERRORS,
    InputMissing,
    StepDeferred,
    StepError,
    StepRefused,
    build_node_access_error,
    translate_node_error,
)
from comity.steps.node_access.governed_assets import is_in_audit_mode, may_be_governed
from comity.steps.node_access.node_location import NodeLocation, read_project_policies
from comity.steps.node_access.retrying_client import RetryingClient

PERMITTED_OUTCOMES: Final = ("execute", "restrict")
UNDECIDED_OUTCOMES: Final = ("defer", "held")
RUNNABLE_OUTCOMES: Final = (*PERMITTED_OUTCOMES, "ungoverned")
"""The outcomes that allow the step to run."""
INTENT_ID_CHARS: Final = 16
"""The number of characters of an intent ID to show in a message."""
WAIT_MAX_S: Final = 3_600.0
"""The largest allowed `wait_max_s`. A step that waits longer only blocks a worker, and should be rerun later instead.
"""
WAIT_SLICE_S: Final = 20.0
"""The longest wait in a single request to the node. It is short so that an interrupted run stops promptly."""
FIRST_WAIT_S: Final = 5.0
"""The longest wait for the first response. The members that are online will have voted by then."""
PAUSE_S_MIN: Final = 0.25
PAUSE_S_MAX: Final = 5.0
"""The bounds on the pause between polls of an undecided intent, used if the node responds immediately instead of
waiting.
"""
_WITHHELD_VOTE_CODES: Final = ("copy_outdated", "owner_must_approve", "weight_claimed")
"""The causes that explain why a member that is reachable doesn't vote."""
_NEEDS_PREVIEW: Final = "tier"
"""The code of the deferral requirement that waiting can't meet, because the step's code must pass a preview first."""


def validate_wait_max(wait_max_s: float) -> None:
    """Raise `ConfigError` if `wait_max_s` is negative or greater than `WAIT_MAX_S`."""
    if not 0.0 <= wait_max_s <= WAIT_MAX_S:
        raise ConfigError(f"wait_max_s must be between 0 and {WAIT_MAX_S:g} seconds, got {wait_max_s:g}.")


def request_decision(
    client: RetryingClient,
    request: StepRequest,
    wait_max_s: float,
    on_waiting: Callable[[StepResponse, str, float], None],
    code: Path | None = None,
) -> StepResponse:
    """Submit an intent, wait up to `wait_max_s` seconds for a decision, and return the node's last response.

    The response is returned even if the step is refused or still undecided. An undecided intent stays open for a rerun,
    and the node is told that the step gave up. The wait ends early in two cases in which waiting can't help:

    - The step needs a higher trust tier.
    - The coalition has only one member, and it requires more recent evidence about where the step runs.

    Args:
        on_waiting: Called with the response, a description of what the step is waiting for, and the remaining seconds.
            It is called when the wait begins and whenever the description changes.
        code: The directory of the step's code. If it is set, the node compares the policy files in that project with
            the policy in force.

    Raises:
        `NodeError`: if the request to the node fails.
    """
    policies = read_project_policies(code) if code is not None else []
    request = replace(request, test_sign=request.test_sign or detect_test_sign())
    deadline = client.clock() + wait_max_s
    # Keep the first wait short, so that users soon see what the step is waiting for.
    response = client.submit_step(
        replace(request, wait_s=min(request.wait_s, FIRST_WAIT_S), policies=policies)
    )
    initial_warnings = response.warnings
    lists_served_assets = response.lists_served_assets
    for warning in initial_warnings:
        client.warn(warning)
    pause_s = PAUSE_S_MIN
    reported_needs = ""
    while _can_waiting_help(response):
        remaining_s = deadline - client.clock()
        has_time = remaining_s > 0
        if not has_time:
            break
        needs = describe_pending_needs(response)
        if needs != reported_needs:
            on_waiting(response, needs, remaining_s)
            reported_needs = needs
        polled_at = client.clock()
        wait_s = min(remaining_s, WAIT_SLICE_S)
        response = client.get_step(response.intent, wait_s)
        if response.outcome not in UNDECIDED_OUTCOMES:
            break
        returned_immediately = client.clock() - polled_at < min(wait_s, PAUSE_S_MIN)
        if returned_immediately:
            client.pause(min(pause_s, max(0.0, deadline - client.clock())))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
    for warning in (warning for warning in response.warnings if warning not in initial_warnings):
        client.warn(warning)
    if response.outcome in UNDECIDED_OUTCOMES:
        _report_giving_up(client, request, response)
    return replace(response, lists_served_assets=lists_served_assets)


def _report_giving_up(client: NodeClient, request: StepRequest, response: StepResponse) -> None:
    assets = sorted({output.asset for output in request.outputs})
    message = f"Step {request.step} gave up waiting for {describe_pending_needs(response)}."
    codes = list(dict.fromkeys([GAVE_UP_WAITING, *(cause.code for cause in response.causes)]))
    report_refusal(
        RetryingClient(client, 0.0), RefusalRequest(request.run, request.step, assets, message, codes)
    )


def request_new_permit(client: RetryingClient, request: StepRequest, wait_max_s: float) -> StepResponse:
    """Request a new permit for a step whose inputs have newer versions than its previous permit lists.

    Raises:
        `StepError`: if the step doesn't get a permit.
    """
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
    # In a single-member coalition, waiting never produces fresh evidence.
    is_only_member = len(response.votes) == 1
    lasting_needs = (_NEEDS_PREVIEW, "fresh") if is_only_member else (_NEEDS_PREVIEW,)
    return all(need.code not in lasting_needs for need in response.needs)


def describe_pending_needs(response: StepResponse) -> str:
    """Return a phrase that describes what an undecided step is waiting for."""
    withheld = [c for c in response.causes if c.code in _WITHHELD_VOTE_CODES and "member" in c.parameters]
    if withheld and response.outcome == "held":
        return f"an owner's vote: {format_reasons(withheld)}"
    if response.outcome == "held":
        silent = sorted(member for member, vote in response.votes.items() if vote == "silent")
        return "a quorum of members to become reachable" + (
            f" (no response from {', '.join(silent)})" if silent else ""
        )
    declines = response.declined_approvals
    needs = [reason for reason in response.waiting_reasons if reason not in declines]
    text = format_reasons(needs) if needs else "a decision"
    return f"{text}. The request was {format_reasons(declines)}" if declines else text


def format_reasons(reasons: Sequence[CodedReason]) -> str:
    """Join the messages of several causes or unmet requirements into one semicolon-separated string."""
    return "; ".join(reason.describe().removesuffix(".") for reason in reasons) or "no reason given"


def require_unenforced_step(
    step: str,
    error: NodeError | ConfigError,
    home: NodeLocation | None,
    outputs: Iterable[str],
    upstream_assets: Iterable[str],
) -> None:
    """Raise `StepError`, unless a step may run although its request for a decision has failed with `error`.

    - If the node is unreachable or a setting is invalid, the step runs if the node's list of governed assets shows that
      no policy is enforced for it. A worker has no local list, so it always fails if it can't reach its node.
    - If the node responds with an error other than a denial, the step runs if all of its outputs are in audit mode.
    - If the node is outdated, the step never runs.
    """
    if isinstance(error, NodeUnreachableError | ConfigError):
        has_waited = isinstance(error, NodeUnreachableError) and isinstance(home, WorkerAccess)
        with contextlib.suppress(NodeError):
            if not has_waited and not may_be_governed(home, outputs, upstream_assets):
                return
        what = f"Step {step} may be covered by a policy, but Comity could not get a decision"
        raise build_node_access_error(what, error) from error
    if isinstance(error, (*DENIAL_ERRORS, NodeOutdatedError)) or not is_in_audit_mode(home, outputs):
        raise build_submission_error(step, error) from error


def build_submission_error(step: str, error: NodeError) -> StepError:
    """Build the error for a step whose intent could not be submitted to the node."""
    what = f"Cannot request a permit for step {step}"
    if error.code == "input_without_lineage":
        return InputMissing(
            f"{what}: {error}", [CodedReason(error.code, message=format_clause(error.message))]
        )
    return translate_node_error(StepRefused, what, error)


def build_not_permitted_error(step: str, response: StepResponse, waited_s: float, advice: str) -> StepError:
    """Build the error for a step that was refused or is still deferred.

    `advice` tells the user how to rerun a deferred step.
    """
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
    # A stop without a cause would be recorded as a failure of the step's own code.
    causes = response.causes or [CodedReason("gave_up_waiting", message="the step gave up waiting")]
    return StepDeferred(text, causes, response, is_local=False)


def report_refusal(client: NodeClient, request: RefusalRequest) -> Sequence[str]:
    """Report to the node that this process refused a step or couldn't finish it, so that `comity why` can show it.

    Returns:
        A message for each of the request's inputs from which data was withheld.
    """
    # The step's own error matters more than a failure to report it.
    with contextlib.suppress(NodeError):
        return client.report_refusal(request).withheld
    return ()
