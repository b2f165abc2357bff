"""Turns dbt's results into records and refusals, under Dagster and `comity dbt`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import cast

from comity.node.client import (
    CodedReason,
    NodeClient,
    RefusalRequest,
)
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.step_plan import StepPlan
from comity.steps.dbt.stored_failures import StoredFailureWarnings
from comity.steps.engines.restricting import build_withheld_report
from comity.steps.lifecycle.errors import (
    StepDeferred,
    WriteRefused,
)
from comity.steps.lifecycle.output import InPlaceOutputWriter
from comity.steps.lifecycle.permit_requests import report_refusal
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion, mark_older_rows


class DbtModelOutput(InPlaceOutputWriter):
    """A dbt model that the dbt process has already restricted, checked, and hashed. `value` is dbt's build result."""

    def measure_stored_partitions(self) -> Mapping[str, MeasuredVersion]:
        build_result = cast("ModelResult", self.value)
        self.restricted = build_withheld_report(
            build_result.columns_withheld, build_result.rows_withheld, self.permitted[0]
        )
        return {
            slot.partition: mark_older_rows(
                build_result.get_content(slot.partition), has_older_rows=build_result.keeps_rows
            )
            for slot in self.slots
        }


class DbtModels(StepPlan):
    """The dbt models of one step, with their plan and dbt's build results."""

    def __init__(self, ids: Mapping[str, str], without_digest: Iterable[str] = ()) -> None:
        super().__init__(ids, without_digest)
        self._failure_warnings = StoredFailureWarnings()
        self._earlier_inputs: dict[tuple[str, str], int] = {}
        self._prepared: set[str] = set()
        self._warnings: set[str] = set()

    def get_build_result(self, name: str) -> ModelResult | None:
        """Return dbt's result for a model, or `None` if the model wasn't built or another program built it."""
        return self._results.read_latest().get(self.ids[name])

    def has_failed(self, name: str) -> bool:
        """Check whether a governed dbt command has selected a model, but hasn't built it under its permit."""
        result = self.get_build_result(name)
        return self._results.is_selected(self.ids[name]) if result is None else result.problem is not None

    def list_unreported_builds(self) -> dict[str, ModelResult]:
        """Return the models that dbt has built but `prepare_output` hasn't received, in the order of their builds."""
        names = {model: name for name, model in self.ids.items()}
        return {
            names[model]: result
            for model, result in self._results.read_latest().items()
            if model in self.plan.models and model not in self._prepared and result.problem is None
        }

    def prepare_output(
        self, step: StepLifecycle, slots: Sequence[AssetPartition], build_result: ModelResult
    ) -> DbtModelOutput:
        """Report a built model's warnings and columns, and return the writer that records the model."""
        self._prepared.add(build_result.model)
        if build_result.revision < self._revised_at.get(build_result.model, 0):
            text = (
                f"{slots[0].name} was not recorded, because its permit was replaced after dbt had started to build it."
                " Run the step again."
            )
            raise WriteRefused(text, [CodedReason("columns_undeclared", message=text)], step.response)
        for warning in build_result.warnings:
            # A warning about a schema would otherwise be repeated for each of its models.
            if warning not in self._warnings:
                self._warnings.add(warning)
                step.client.warn(warning)
        if build_result.set_aside:
            step.client.warn(
                f"The existing rows of {slots[0].name} contained data that its permit does not allow. The original"
                f" rows were moved to {build_result.set_aside}, and the table now contains only the permitted data."
            )
        if build_result.returned is not None:
            step.exports.report_columns(build_result.returned)
        self._cite_read_versions(step, build_result)
        return DbtModelOutput(step, slots, build_result)

    def report_refusals(self, step: StepLifecycle, client: NodeClient, step_key: str) -> None:
        """Report the models that were refused inside dbt, for `comity why` and `comity policy review`."""
        for name, problem in self.get_refusals().items():
            if isinstance(self.follow_up_errors.get(name), StepDeferred):
                continue
            if (build_result := self.get_build_result(name)) and build_result.returned is not None:
                step.exports.report_columns(build_result.returned)
            step.exports.report_blocking_personal_columns([problem])
            report_refusal(
                client, RefusalRequest(step.request.run, step_key, [name], problem.message, [problem.code])
            )

    def _cite_read_versions(self, step: StepLifecycle, build_result: ModelResult) -> None:
        """Replace the step's permit if a model has read other versions of its inputs than the permit lists."""
        earlier = {(spec.asset, spec.partition): spec.generation for spec in build_result.earlier_inputs}
        if earlier != self._earlier_inputs:
            inputs = (recorded for partitions in self.plan.inputs.values() for recorded in partitions)
            latest = {(recorded.asset, recorded.partition): recorded.generation for recorded in inputs}
            step.cite_input_versions({slot: latest[slot] for slot in self._earlier_inputs} | earlier)
            self._earlier_inputs = earlier

    def warn_about_stored_failures(self, step: StepLifecycle, name: str) -> None:
        """Warn if the tests of a model that was just recorded can copy its classified columns to other tables."""
        build_result = self.get_build_result(name) if name in self.ids else None
        if build_result is not None:
            self._failure_warnings.warn(step.client, name, build_result.columns, build_result.failure_tables)

    def list_stop_codes(self, step_codes: Sequence[str]) -> dict[str, list[str]]:
        """Return the codes of refused and skipped models. If Comity stopped the step, `step_codes` explain skips."""
        skipped = set[str]() if step_codes else self._results.list_skipped()
        causes = {name: CodedReason("model_skipped") for name, model in self.ids.items() if model in skipped}
        return {name: [cause.code] for name, cause in (causes | self.get_refusals()).items()}

    def get_refusals(self) -> dict[str, CodedReason]:
        """Return the cause for each dbt model that was refused because of its permit, keyed by asset name."""
        results = self._results.read_latest()
        problems = {name: results[model].problem for name, model in self.ids.items() if model in results}
        return {name: problem for name, problem in problems.items() if problem is not None}


def find_unsupported_model(name: str, subject_column: object, way: str) -> CodedReason | None:
    """Return the reason why dbt can't build a model under any permit, given the step's execution mode."""
    if way != "staged":
        text = (
            f"{name} must be kept separate from production data (execution mode {way}), which dbt can't do."
        )
        return CodedReason("not_kept_apart", {"way": way}, message=text)
    if subject_column is not None:
        text = f"{name} declares a subject column, but Comity cannot index a dbt model. Write it with comity.step."
        return CodedReason("subjects_not_indexed", message=text)
    return None
