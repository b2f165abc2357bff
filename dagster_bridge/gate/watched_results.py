"""The results of a step's function, before Dagster sees them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast

import dagster as dg

from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext
from comity.dagster_bridge.dagster_facts.step_facts import name_in
from comity.dagster_bridge.gate.check_reports import CheckReports
from comity.dagster_bridge.gate.failures import (
    as_failures,
)
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.node.client import StepAnswer, TermForm
from comity.protocol.errors import ConfigError
from comity.steps.course.errors import (
    WriteRefused,
)

RESERVED: Final = "comity/"
"""Prefix of the metadata by which a materialization names its decision. Only the bridge may set them."""


@dataclass(frozen=True, slots=True)
class WatchedResults:
    """Inspects the results of a governed step's function. Implements `ComputeWatch`."""

    step: GovernedStep
    context: StepExecutionContext

    @as_failures()
    def look(self, result: object) -> object:
        """The part of a result that Dagster may see.

        Raises:
            WriteRefused: no IO manager that keeps to the permit would receive the result, and the permit is
                restricted or does not list it.
            NodeUnavailable: a check that failed could not be recorded.
        """
        given: Any = result
        _require_no_claim(self.context, given, self.step.answer)
        self.step.checks.look(self.context, given)
        if isinstance(given, dg.AssetMaterialization):
            self._look_at_materialization(given)
        return self.step.passed_on(result)

    def _look_at_materialization(self, event: dg.AssetMaterialization) -> None:
        keys = {key for _, key in self.step.outputs_of(self.context)}
        name = name_in(self.context, event.asset_key)
        raise WriteRefused(
            f"step {self.step.name} reports a materialization of {name} by itself;"
            + (
                " return its value, or a MaterializeResult"
                if event.asset_key in keys
                else " it is not its output"
            ),
            [TermForm("materialization_not_an_output", {"asset": name})],
            self.step.answer,
        )


@dataclass(frozen=True, slots=True)
class UngovernedStep:
    """Inspects the results of a step that no policy covers, or of which only the reads are governed.

    `names` says whether the node's list of governed assets names any of these; None if there is no list.
    """

    context: StepExecutionContext
    names: Callable[[frozenset[str]], bool | None]
    answer: StepAnswer | None = None
    checks: CheckReports | None = None
    """Reports the results of its checks, if the step reads governed assets."""

    @as_failures()
    def look(self, result: object) -> object:
        """The part of a result that Dagster may see.

        Raises:
            WriteRefused: it claims that a governed asset was made, or claims a decision.
            NodeUnavailable: a check that failed could not be recorded.
        """
        _require_no_claim(self.context, result, self.answer)
        if self.checks is not None:
            self.checks.look(self.context, result)
        if isinstance(result, dg.AssetMaterialization):
            name = name_in(self.context, result.asset_key)
            if self._is_governed(name):
                raise WriteRefused(
                    f"step {self.context.step.key} reports a materialization of {name}, which is governed and"
                    " not its output: an asset's own step makes it, under a permit",
                    [TermForm("materialization_not_an_output", {"asset": name})],
                    self.answer,
                )
        return result

    def _is_governed(self, name: str) -> bool:
        try:
            return self.names(frozenset({name})) is True
        except ConfigError:
            # An unreadable list rules nothing out.
            return True


def _require_no_claim(context: StepExecutionContext, result: object, answer: StepAnswer | None) -> None:
    """Refuse a result with metadata that only the bridge may set.

    Raises:
        WriteRefused: it has such metadata.
    """
    given: Any = result
    if not isinstance(given, (dg.Output, dg.MaterializeResult, dg.AssetMaterialization, dg.AssetObservation)):
        return
    metadata = cast("Mapping[str, object]", cast("Any", given).metadata or {})
    claimed = sorted(key for key in metadata if key.startswith(RESERVED))
    if claimed:
        raise WriteRefused(
            f"step {context.step.key} sets the metadata {claimed[0]} by itself: what begins with {RESERVED} is"
            " said by the bridge alone. Use another name",
            [TermForm("metadata_reserved", {"key": claimed[0]})],
            answer,
        )
