"""Inspects an op's results before Dagster does, refusing `comity/` metadata and self-reported materializations."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.check_reports import iter_check_evaluations, log_unrecorded_check
from comity.dagster_bridge.gate.failures import raise_as_dagster_failures
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.introspection.asset_facts import collect_output_and_upstream_ids
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode
from comity.node.client import CodedReason, NodeClient
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.node_access.retrying_client import RetryingClient

RESERVED_PREFIX: Final = "comity/"
"""The prefix of the metadata keys that describe a materialization's decision. Only Comity may set these keys."""


@dataclass(frozen=True, slots=True)
class StepResultInspector:
    """A `ResultInspector` that checks each result of a step's function before Dagster sees it.

    Attributes:
        step: The governed step, or `None` if no policy covers the step.
        is_any_governed: Returns whether any of the given assets is on the node's list of governed assets, or `None` if
            there is no list.
        audit_client: The step's client, if the step is in audit mode.
    """

    context: StepExecutionContext
    step: GovernedStep | None
    is_any_governed: Callable[[frozenset[str]], bool | None]
    audit_client: NodeClient | None = None

    def summarize_warnings(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that combines the warnings about a step's unclassified outputs into one."""
        client = self.step.client if self.step is not None else self.audit_client
        return client.summarize_warnings() if isinstance(client, RetryingClient) else contextlib.nullcontext()

    @raise_as_dagster_failures()
    def inspect_result(self, result: object) -> object:
        """Validate a function's result, report any asset checks in it, and return the part that Dagster may see.

        If data is withheld or sealed, only outputs retain their metadata.

        Raises:
            WriteRefused: if the result sets Comity's reserved metadata, or reports a materialization that requires a
                permit.
            NodeUnavailable: if a failed check couldn't be recorded.
        """
        self._require_no_reserved_metadata(result)
        step = self.step
        for evaluation in iter_check_evaluations(self.context, result):
            self._report_check_result(evaluation)
        if isinstance(result, dg.AssetMaterialization):
            self._check_self_reported_materialization(result.asset_key)
        return (
            step.redact_result(result)
            if step is not None and (step.has_permit or step.has_sealed_data)
            else result
        )

    def _report_check_result(self, evaluation: dg.AssetCheckEvaluation) -> None:
        """Submit an asset check's result to be recorded.

        If the result can't be recorded and the asset may be governed, report that in the run's log.
        """
        if self.step is not None and self.step.checks.submit_result(self.context, evaluation):
            return
        if is_in_test_mode() or (self.step is None and evaluation.passed):
            return
        graph = self.context.job_def.asset_layer.asset_graph
        key = evaluation.asset_key
        # If the list of governed assets is unreadable, assume that the asset may be governed.
        with contextlib.suppress(ConfigError):
            _, related_assets = collect_output_and_upstream_ids(graph, [key] if graph.has(key) else [], [key])
            if self.is_any_governed(related_assets) is False:
                return
        log_unrecorded_check(self.context, evaluation)

    def _require_no_reserved_metadata(self, result: object) -> None:
        untyped: Any = result
        if not isinstance(
            result, (dg.Output, dg.MaterializeResult, dg.AssetMaterialization, dg.AssetObservation)
        ):
            return
        metadata: Mapping[str, object] = untyped.metadata or {}
        if reserved_keys := sorted(key for key in metadata if key.startswith(RESERVED_PREFIX)):
            text = (
                f"Step {self.context.step.key} sets the metadata key {reserved_keys[0]}, but keys that start with"
                f" {RESERVED_PREFIX} are reserved for Comity. Use a different key."
            )
            raise self._build_refusal(text, CodedReason("metadata_reserved", {"key": reserved_keys[0]}))

    def _check_self_reported_materialization(self, key: dg.AssetKey) -> None:
        """Refuse a materialization event that a step's function reports itself instead of returning as an output.

        If the step has a permit, the event is always refused. Otherwise, the event is accepted if the asset is
        ungoverned, the asset is in audit mode, or the node has no list of governed assets.
        """
        step = self.step
        name = get_step_asset_id(self.context, key)
        if step is not None and step.has_permit:
            is_output = key in dict(step.get_op_outputs(self.context)).values()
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
            # If the list of governed assets is unreadable, assume that the asset may be governed.
            with contextlib.suppress(ConfigError):
                if not self.is_any_governed(frozenset({name})):
                    return
            text = (
                f"Step {self.context.step.key} reports a materialization of {name}, which is not one of its"
                " outputs. A governed asset can be materialized only by its own step, under a permit."
            )
        raise self._build_refusal(text, CodedReason("materialization_not_an_output", {"asset": name}))

    def _build_refusal(self, text: str, cause: CodedReason) -> WriteRefused:
        return WriteRefused(text, [cause], self.step.response if self.step is not None else None)
