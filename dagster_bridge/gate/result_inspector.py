"""Inspects a function's results before Dagster does: refuses `comity/` metadata and self-reported materializations."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.check_reports import evaluations_in, say_not_counted
from comity.dagster_bridge.gate.failures import as_failures
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.introspection.asset_facts import names_concerned
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import name_in
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import CodedReason
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import WriteRefused

RESERVED: Final = "comity/"
"""Prefix of the metadata by which a materialization names its decision. Only the bridge may set them."""


@dataclass(frozen=True, slots=True)
class StepResultInspector:
    """Inspects the results of a step's function. Implements `ComputeWatch`.

    Attributes:
        step: None if no policy covers the step.
        names: says whether the node's list of governed assets names any of these; None if there is no list.
    """

    context: StepExecutionContext
    step: GovernedStep | None
    names: Callable[[frozenset[str]], bool | None]

    @as_failures()
    def look(self, result: object) -> object:
        """Report a result's checks, and return it. If data are withheld or sealed, only outputs keep their metadata.

        Raises:
            WriteRefused: it sets Comity's own metadata, or reports a materialization that needs a permit.
            NodeUnavailable: a check that failed could not be recorded.
        """
        self._require_no_reserved_metadata(result)
        step = self.step
        for evaluation in evaluations_in(self.context, result):
            self._take(evaluation)
        if isinstance(result, dg.AssetMaterialization):
            self._require_ungoverned(result.asset_key)
        return step.passed_on(result) if step is not None and (step.has_permit or step.has_sealed) else result

    def _take(self, evaluation: dg.AssetCheckEvaluation) -> None:
        """Report the result of a check. If it cannot count for an asset that may be governed, say so in the log."""
        if self.step is not None and self.step.checks.take(self.context, evaluation):
            return
        if in_test() or (self.step is None and evaluation.passed):
            return
        graph, key = self.context.job_def.asset_layer.asset_graph, evaluation.asset_key
        # An unreadable list rules nothing out.
        with contextlib.suppress(ConfigError):
            _, concerned = names_concerned(graph, [key] if graph.has(key) else [], [key])
            if self.names(concerned) is False:
                return
        say_not_counted(self.context, evaluation)

    def _require_no_reserved_metadata(self, result: object) -> None:
        untyped: Any = result
        if not isinstance(
            result, (dg.Output, dg.MaterializeResult, dg.AssetMaterialization, dg.AssetObservation)
        ):
            return
        metadata: Mapping[str, object] = untyped.metadata or {}
        if claimed := sorted(key for key in metadata if key.startswith(RESERVED)):
            text = (
                f"Step {self.context.step.key} sets the metadata key {claimed[0]}, but keys that start with"
                f" {RESERVED} are reserved for Comity. Use a different key."
            )
            raise self._refusal(text, CodedReason("metadata_reserved", {"key": claimed[0]}))

    def _require_ungoverned(self, key: dg.AssetKey) -> None:
        """Refuse a materialization that a function reports by itself under a permit, or of a governed asset.

        Without a permit, the report passes if the node has no list, or the asset is in audit mode.
        """
        step, name = self.step, name_in(self.context, key)
        if step is not None and step.has_permit:
            is_output = key in dict(step.outputs_of(self.context)).values()
            advice = (
                "Return the asset's value or a MaterializeResult instead."
                if is_output
                else "That asset is not one of the step's outputs."
            )
            text = (
                f"Step {step.name} reports a materialization of {name} directly, which is not allowed."
                f" {advice}"
            )
        else:
            # An unreadable list rules nothing out.
            with contextlib.suppress(ConfigError):
                if not self.names(frozenset({name})):
                    return
            text = (
                f"Step {self.context.step.key} reports a materialization of {name}, which is not one of its"
                " outputs. A governed asset can be materialized only by its own step, under a permit."
            )
        raise self._refusal(text, CodedReason("materialization_not_an_output", {"asset": name}))

    def _refusal(self, text: str, cause: CodedReason) -> WriteRefused:
        return WriteRefused(text, [cause], self.step.answer if self.step is not None else None)
