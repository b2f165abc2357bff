"""Turn a node's answer into a decision about a run: proceed, narrow, hold or refuse.

This module uses nothing of Dagster's instance.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from comity.node.client import CodedReason, ExplainResponse, LaunchResponse, StepResponse
from comity.node.client.step_schemas import StepOutcome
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
"""By decision: the answers about units that lead to it."""


@dataclass(frozen=True, slots=True)
class StepDecision:
    """The node's answer about one unit of work. `foreseen`: from a dry run here, before the unit's inputs exist."""

    unit: str
    response: StepResponse | ExplainResponse

    @property
    def is_predicted(self) -> bool:
        return isinstance(self.response, ExplainResponse)

    @property
    def intent(self) -> str:
        """The intent that was filed; empty if none was filed."""
        return "" if isinstance(self.response, ExplainResponse) else self.response.intent


@dataclass(frozen=True, slots=True)
class RunDecision:
    """The decision about a run.

    Attributes:
        slots: for a narrowed run, what may be made: assets by name with their partitions.
        waiting: for a narrowed run, the slots that nobody refuses but that lack something, and all that reads them.
        steps: the node's answer about each unit.
        causes: reasons against the run as a whole, if no unit states them.
        held_already: a held run that waits for the same, if this run is not to be held beside it.
        facts: the facts of the run, if the node was asked about them.
    """

    action: RunAction
    steps: tuple[StepDecision, ...] = ()
    slots: frozenset[AssetPartitionKey] = frozenset()
    waiting: frozenset[AssetPartitionKey] = frozenset()
    causes: tuple[CodedReason, ...] = ()
    held_already: str = ""
    facts: LaunchFacts | None = None

    @property
    def outcome(self) -> StepOutcome:
        """The outcome in the words of a vote."""
        outcomes = {step.response.outcome for step in self.steps if not step.is_predicted}
        if self.action == "proceed":
            return "restrict" if "restrict" in outcomes else "execute"
        if self.action == "narrow":
            return "restrict"
        return "defer" if self.action == "hold" else "refuse"

    def list_causes(self) -> list[CodedReason]:
        """The causes of the run and of all units, each once. First come those that led to the decision."""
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
"""The decision about a run for which nobody is asked."""


def build_hold_decision(code: str, message: str) -> RunDecision:
    """Hold a run because nobody could be asked."""
    return RunDecision("hold", causes=(CodedReason(code, message=message),))


def build_refusal_decision(code: str, message: str) -> RunDecision:
    return RunDecision("refuse", causes=(CodedReason(code, message=message),))


def decide_run(facts: LaunchFacts, response: LaunchResponse) -> RunDecision:
    """Decide about a run from the node's answers about its units.

    The run waits as long as anything that can be asked for now is undecided. Refused outputs, and outputs that a dry
    run foresees as refused, are left out with everything that would read them. A deferral that is only foreseen holds
    nothing back, because results that are made meanwhile may lift it. If a step is permitted without some outputs, only
    because something is missing for them, these outputs are asked for separately.
    """
    now = {unit.name: reply for unit, reply in zip(facts.ready_steps, response.steps, strict=True)}
    later = {unit.name: reply for unit, reply in zip(facts.dependent_steps, response.later, strict=True)}
    replies: dict[str, StepResponse | ExplainResponse] = {**later, **now}
    steps = tuple(StepDecision(unit.name, replies[unit.name]) for unit in facts.steps if unit.name in replies)
    if any(reply.outcome in UNDECIDED_OUTCOMES for reply in now.values()):
        return RunDecision("hold", steps, held_already=response.held_already)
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
    """All outputs of a later unit if its inputs can be made and no refusal is foreseen; otherwise none."""
    is_refused = response is not None and response.outcome == "refuse"
    return unit.output_partitions if unit.in_run_inputs <= permitted and not is_refused else frozenset()


def _deduplicate_reasons(reasons: Iterable[CodedReason]) -> list[CodedReason]:
    distinct: list[CodedReason] = []
    for reason in reasons:
        if reason not in distinct:
            distinct.append(reason)
    return distinct
