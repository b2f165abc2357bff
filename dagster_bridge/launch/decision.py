"""Turns the node's response to a launch request into a decision on the run: proceed, narrow, hold, or refuse.

Narrowing a run means replacing it with runs that contain only its permitted part. This module doesn't use the Dagster
instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from comity.node.client import (
    CodedReason,
    ExplainResponse,
    LaunchResponse,
    NodeError,
    NodeUnreachableError,
    StepResponse,
)
from comity.node.client.step_schemas import StepOutcome
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetPartitionKey
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES, UNDECIDED_OUTCOMES

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.launch_facts import LaunchFacts, PlannedStep

RunAction: TypeAlias = Literal["proceed", "narrow", "hold", "refuse"]

_DECISIVE_OUTCOMES: Final[Mapping[RunAction, tuple[str, ...]]] = {
    "proceed": ("restrict",),
    "narrow": ("refuse",),
    "hold": UNDECIDED_OUTCOMES,
    "refuse": ("refuse",),
}
"""For each action on a run, the step outcomes that lead to that action."""


@dataclass(frozen=True, slots=True)
class StepDecision:
    """The node's decision on one step (an op or a graph-backed asset) in a run.

    If the step needs an input that the same run has yet to produce, the decision is only this node's prediction from a
    dry run, and `is_predicted` is true.
    """

    unit: str
    response: StepResponse | ExplainResponse

    @property
    def is_predicted(self) -> bool:
        return isinstance(self.response, ExplainResponse)

    @property
    def intent(self) -> str:
        """The ID of the submitted intent, or an empty string if no intent was submitted."""
        return "" if isinstance(self.response, ExplainResponse) else self.response.intent


@dataclass(frozen=True, slots=True)
class RunDecision:
    """The launch gate's decision on a Dagster run: proceed, run only the permitted part, pause it, or refuse it.

    A run that is reduced to its permitted part is called *narrowed*.

    Attributes:
        slots: For a narrowed run, the asset partitions that may be materialized.
        waiting: For a narrowed run, the asset partitions that are waiting for a requirement such as an approval, plus
            everything downstream of them.
        steps: The node's decision on each step.
        causes: The causes that apply to the whole run and are not reported by any step.
        duplicate_run_id: The ID of another run that is already paused for the same decision. If there is one, this run
            shouldn't be paused too.
        facts: The run's planned steps and partitions, if they were submitted to the node.
    """

    action: RunAction
    steps: tuple[StepDecision, ...] = ()
    slots: frozenset[AssetPartitionKey] = frozenset()
    waiting: frozenset[AssetPartitionKey] = frozenset()
    causes: tuple[CodedReason, ...] = ()
    duplicate_run_id: str = ""
    facts: LaunchFacts | None = None

    @property
    def outcome(self) -> StepOutcome:
        """The run's decision expressed as a step outcome: `execute`, `restrict`, `defer`, or `refuse`."""
        outcomes = {step.response.outcome for step in self.steps if not step.is_predicted}
        if self.action == "proceed":
            return "restrict" if "restrict" in outcomes else "execute"
        if self.action == "narrow":
            return "restrict"
        return "defer" if self.action == "hold" else "refuse"

    def list_causes(self) -> list[CodedReason]:
        """Return the distinct causes for the run and its steps, starting with those that led to the decision."""
        decisive_outcomes = _DECISIVE_OUTCOMES[self.action]
        steps = sorted(self.steps, key=lambda reply: reply.response.outcome not in decisive_outcomes)
        return _deduplicate_reasons(
            (*self.causes, *(cause for step in steps for cause in step.response.causes))
        )

    def list_needs(self) -> list[CodedReason]:
        return _deduplicate_reasons(
            need
            for step in self.steps
            if step.response.outcome in UNDECIDED_OUTCOMES
            for need in step.response.needs
        )


PROCEED: Final = RunDecision("proceed")
"""The decision for a run that proceeds without a request to the node."""


def build_hold_decision(code: str, message: str) -> RunDecision:
    """Build a decision that holds a run because no decision could be requested from the node."""
    return RunDecision("hold", causes=(CodedReason(code, message=message),))


def build_access_hold_decision(error: ConfigError | NodeError) -> RunDecision:
    """Build a decision that holds a run because of an outage, a rejected token, or a wrong setting."""
    if isinstance(error, NodeUnreachableError):
        return build_hold_decision(error.code, f"The node is unavailable. {error}")
    return build_hold_decision(error.code if isinstance(error, NodeError) else "config_wrong", str(error))


def build_refusal_decision(code: str, message: str) -> RunDecision:
    return RunDecision("refuse", causes=(CodedReason(code, message=message),))


def decide_run(facts: LaunchFacts, response: LaunchResponse) -> RunDecision:
    """Combine the node's decisions on a run's steps into one action: proceed, pause, refuse, or run only a part.

    A step whose inputs all come from outside the run gets a real decision. A step that reads another step's output gets
    only a prediction, from a dry run.

    - If any real decision is still pending, or a later step's coalition has no quorum, the run is paused in the queue.
    - If an output is refused, or is predicted to be refused, it is excluded along with everything downstream of it.
    - A predicted deferral doesn't pause the run, because the results of earlier steps may resolve it.
    - A permitted step may have some outputs that still await a requirement, such as an approval. Those outputs are set
      aside for a separate run.
    """
    now = {unit.name: reply for unit, reply in zip(facts.ready_steps, response.steps, strict=True)}
    later = {unit.name: reply for unit, reply in zip(facts.dependent_steps, response.later, strict=True)}
    replies: dict[str, StepResponse | ExplainResponse] = {**later, **now}
    steps = tuple(StepDecision(unit.name, replies[unit.name]) for unit in facts.steps if unit.name in replies)
    if response.missing_quorums or any(reply.outcome in UNDECIDED_OUTCOMES for reply in now.values()):
        return RunDecision(
            "hold", steps, causes=tuple(response.missing_quorums), duplicate_run_id=response.held_already
        )
    all_slots = {slot for unit in facts.steps for slot in unit.output_partitions}
    permitted: set[AssetPartitionKey] = set()
    waiting: set[AssetPartitionKey] = set()
    for unit in facts.steps:
        if unit.name in now:
            permitted |= _get_permitted_partitions(unit, now[unit.name])
            waiting |= {
                AssetPartitionKey(output.asset, output.partition).strip_member()
                for output in now[unit.name].left_waiting
            }
        else:
            group = permitted if unit.in_run_inputs <= permitted else waiting
            group |= _predict_permitted_partitions(unit, later.get(unit.name), permitted | waiting)
    if all_slots <= permitted:
        return RunDecision("proceed", steps)
    if not permitted:
        return RunDecision("refuse", steps)
    return RunDecision("narrow", steps, frozenset(permitted), frozenset(waiting))


def _get_permitted_partitions(unit: PlannedStep, response: StepResponse) -> frozenset[AssetPartitionKey]:
    if response.outcome == "ungoverned":
        return unit.output_partitions
    if response.outcome not in PERMITTED_OUTCOMES:
        return frozenset()
    listed = {
        AssetPartitionKey(output.asset, output.partition).strip_member()
        for output in response.outputs
        if output.mode in PERMITTED_OUTCOMES
    }
    return unit.output_partitions & listed


def _predict_permitted_partitions(
    unit: PlannedStep, response: ExplainResponse | None, permitted: set[AssetPartitionKey]
) -> frozenset[AssetPartitionKey]:
    """Predict which output partitions will be permitted for a step that reads outputs of earlier steps in its run.

    The result is all of the step's output partitions if both of these are true, and is otherwise empty:

    - All of those earlier outputs are permitted.
    - The node's dry run doesn't predict a refusal.
    """
    is_refused = response is not None and response.outcome == "refuse"
    return unit.output_partitions if unit.in_run_inputs <= permitted and not is_refused else frozenset()


def _deduplicate_reasons(reasons: Iterable[CodedReason]) -> list[CodedReason]:
    distinct: list[CodedReason] = []
    for reason in reasons:
        if reason not in distinct:
            distinct.append(reason)
    return distinct
