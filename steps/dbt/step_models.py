"""Turns a step's permit into a plan for dbt, and dbt's results into records, under Dagster and `comity dbt`."""

from __future__ import annotations

import secrets
import shutil
import sys
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import cast

from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    OmittedOutput,
    PermittedOutput,
    RefusalRequest,
    SourceManifest,
    StepRequest,
)
from comity.node.client.model_lineage import ModelLineage
from comity.node.client.permit_values import PermitValues
from comity.node.client.relation_schemas import InputRelation, RelationsRequest, RelationsResponse
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.follow_up_channel import FollowUpServer
from comity.steps.dbt.follow_ups import FollowUpResult, SourcesByModel, describe_failure, request_follow_up
from comity.steps.dbt.plan import DbtGuard, DbtPlan, ModelResult, ModelResultsFile, write_plan
from comity.steps.dbt.remembered_lineage import fetch_model_lineage, list_model_codes, save_model_lineage
from comity.steps.dbt.stored_failures import StoredFailureWarnings
from comity.steps.engines.restricting import build_withheld_report
from comity.steps.lifecycle.errors import StepError, StepRefused, WriteRefused, translate_node_error
from comity.steps.lifecycle.output import InPlaceOutputWriter
from comity.steps.lifecycle.permit_requests import report_refusal
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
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

    def record(self) -> None:
        super().record()
        build_result = cast("ModelResult", self.value)
        # The review ignores a report that is older than the latest version, because the exposure may have been removed.
        if build_result.exposure:
            self.lifecycle.exports.report_exposure(
                self.permitted[0], build_result.columns, build_result.exposure
            )


class DbtModels:
    """The dbt models of one step, with the plan that says which may be built and dbt's build results.

    Attributes:
        ids: The unique ID in dbt of each asset name.
        lock: Hold this while recording a model, so that a follow-up decision doesn't replace its permit meanwhile.
    """

    def __init__(self, ids: Mapping[str, str], without_digest: Iterable[str] = ()) -> None:
        self._failure_warnings = StoredFailureWarnings()
        self.ids = ids
        self._earlier_inputs: dict[tuple[str, str], int] = {}
        self._prepared: set[str] = set()
        self._warnings: set[str] = set()
        self.lock = threading.RLock()
        self._codes: dict[str, str] = {}
        self._revised_at: dict[str, int] = {}
        """The revision of the plan in which each model's terms last changed."""
        self._server: FollowUpServer | None = None
        self._folder = Path(mkdtemp(prefix="comity-dbt-"))
        self._remove_folder = weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        self._results = ModelResultsFile(self._folder / "results.jsonl")
        self.plan = DbtPlan({}, [], str(self._results.path), None, [ids[name] for name in without_digest])

    def close(self) -> None:
        """Delete the plan and results files now. Otherwise, they last until the process exits normally."""
        if self._server is not None:
            self._server.close()
        self._remove_folder()

    def set_plan(
        self,
        outputs: Iterable[PermittedOutput],
        sources: SourceManifest | None,
        refused: Iterable[OmittedOutput] = (),
    ) -> None:
        """Set the models that dbt may build, and the permit for each.

        One statement builds all partitions of a model, so they share the same permit.
        """
        # Pseudonym keys and filter lists are passed only to a command that actually runs.
        models = {
            self.ids[AssetName.from_id(output.asset).path]: replace(output, values=None) for output in outputs
        }
        stopped = {
            self.ids[name]: cause
            for name, cause in _iter_personal_export_refusals(refused)
            if name in self.ids
        }
        left_out = sorted(set(self.ids.values()) - models.keys() - stopped.keys())
        code = sources or SourceManifest()
        model_sources = {
            self.ids[name]: at for name, at in code.assets.items() if self.ids.get(name) in models
        }
        self.plan = replace(
            self.plan,
            models=models,
            left_out=left_out,
            stopped=stopped,
            sources=replace(code, assets=model_sources),
        )

    def load_relations(self, step: StepLifecycle, defined: Mapping[str, str]) -> None:
        """Add to the plan what the node remembers about the relations that the step may write and read.

        `defined` has the unique ID of each of the project's models, keyed by asset name.
        """
        read = (spec for spec in step.request.inputs if spec.asset in defined and spec.asset not in self.ids)
        request = RelationsRequest(
            list(self.ids), [PartitionName(spec.asset, spec.partition) for spec in read]
        )
        known, inputs = fetch_step_relations(step, request), defaultdict[str, list[InputRelation]](list)
        for recorded in known.inputs:
            inputs[defined[recorded.asset]].append(recorded)
        self.plan = replace(
            self.plan,
            relations=replace(known, inputs=[]),
            inputs=inputs,
            defined_assets=list(defined),
            names={model: name for name, model in defined.items()},
            is_preview=bool(step.response.apart),
        )

    def fetch_lineage(self, client: NodeClient, request: StepRequest) -> None:
        self.load_lineage(request, fetch_model_lineage(client, list(self.ids)))

    def load_lineage(self, request: StepRequest, remembered: Mapping[str, ModelLineage]) -> None:
        """Let dbt reuse the traces that the node remembers, and prepare `save_lineage`."""
        self._codes = list_model_codes(request)
        lineage = {
            self.ids[name]: each
            for name, each in remembered.items()
            if name in self.ids and each.code == self._codes.get(name)
        }
        names = {model: name for name, model in self.ids.items()} | self.plan.names
        self.plan = replace(self.plan, lineage=lineage, names=names)

    def save_lineage(self, client: NodeClient) -> bool:
        """Have the node remember what dbt has traced outside a preview, and return whether there was anything."""
        traced = {self.plan.names.get(each.asset, ""): each for each in self._results.pop_lineage()}
        if traced and not self.plan.is_preview:
            save_model_lineage(client, self._codes, traced)
        return bool(traced)

    def repeat_audit_mode_request(self, client: NodeClient, request: StepRequest) -> None:
        """Save the lineage of an audit mode build, and have the node predict the decision again with it."""
        if self.save_lineage(client):
            with suppress(NodeError):
                RetryingClient(client, 0.0).submit_step(replace(request, wait_s=0.0))

    def follow_up(
        self, step: StepLifecycle, log: Callable[[str, int], None], traced: SourcesByModel
    ) -> FollowUpResult:
        """Request a follow-up decision with the sources that dbt has traced, keyed by unique ID."""
        names = {model: name for name, model in self.ids.items()}
        with self.lock:
            started = {
                names[model] for model in self._results.list_started() - traced.keys() if model in names
            }
            try:
                omitted = request_follow_up(
                    step, {names[model]: traced[model] for model in traced}, started, log
                )
            except StepError as error:
                return FollowUpResult(
                    self.plan.revision, stopped=dict.fromkeys(traced, describe_failure(error))
                )
            models: dict[str, PermittedOutput] = {}
            values = None
            for slot in step.list_unrecorded_outputs():
                output = step.require_permitted_output(*slot)
                values = output.values
                if (name := AssetName.from_id(slot.asset).path) not in started:
                    models[self.ids[name]] = replace(output, values=None)
            stopped = {self.ids[name]: cause for name, cause in omitted.items()}
            revision = self.plan.revision + 1
            self._revised_at |= dict.fromkeys((*models, *stopped), revision)
            self.plan = replace(
                self.plan,
                models=self.plan.models | models,
                stopped=self.plan.stopped | stopped,
                revision=revision,
            )
            return FollowUpResult(revision, models, stopped, values)

    def serve_follow_ups(self, step: StepLifecycle, log: Callable[[str, int], None]) -> None:
        """Accept requests for follow-up decisions from the dbt processes that the step starts."""
        # Without a socket, a model that needs one fails once, because the node remembers its lineage.
        with self.lock, suppress(OSError):
            if self._server is None:
                self._server = FollowUpServer(str(self._folder / "step"), partial(self.follow_up, step, log))
                self.plan = replace(self.plan, channel=self._server.path)

    def require_full_refresh(self, names: Iterable[str]) -> None:
        """Make dbt refuse to keep the existing rows of these models, whose records were lost in a restore."""
        self.plan = replace(self.plan, with_lost_rows=[self.ids[name] for name in names])

    def set_audit_plan(self, exports: Iterable[PermittedOutput]) -> None:
        """Set a plan without permits, in which dbt builds models unchanged and reports the columns of `exports`."""
        models = {self.ids[AssetName.from_id(output.asset).path]: output for output in exports}
        self.plan = replace(self.plan, models=models, in_audit_mode=True)

    def set_guard(self, guard: DbtGuard | None) -> None:
        """Make dbt run without permits, but refuse to build the models that `guard` identifies as protected."""
        self.plan = replace(self.plan, in_audit_mode=True, guard=guard)

    def build_governed_command(self, command: Sequence[str], values: PermitValues | None) -> list[str]:
        """Write the plan to a file, and return a command that runs dbt with that plan enforced.

        Each command gets its own plan file, because the dbt process deletes a plan file that contains keys.
        """
        path = self._folder / f"plan-{secrets.token_hex(8)}.json"
        # The bridge also calls this method with no dbt arguments, to find out whether dbt is governed. That command
        # never runs.
        write_plan(path, replace(self.plan, values=values if command[1:] else None))
        return [sys.executable, "-P", "-m", "comity.steps.dbt", str(path), *command[1:]]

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
                f"{slots[0].name} was not recorded, because another dbt command in this step replaced its permit."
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


def fetch_step_relations(step: StepLifecycle, request: RelationsRequest) -> RelationsResponse:
    """Look up relations in a step's environment, raising `StepError` if the request fails."""
    try:
        return fetch_relations(
            step.client, replace(request, intent=step.response.intent, realm=step.response.apart)
        )
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, "Cannot look up the tables of the step's dbt models", exc
        ) from exc


def _iter_personal_export_refusals(refused: Iterable[OmittedOutput]) -> Iterator[tuple[str, CodedReason]]:
    """Yield the name and cause of each export that was refused because all of its allowlisted columns are personal."""
    for output in refused:
        name, causes = AssetName.from_id(output.asset).path, {cause.code: cause for cause in output.causes}
        if {"personal_kept", "extent_empty"} <= causes.keys():
            yield name, replace(causes["personal_kept"], message=f"{name}: {format_skip_reason(output)}")


def format_skip_reason(output: OmittedOutput) -> str:
    return "\n  - ".join(cause.message or cause.code for cause in (*output.causes, *output.needs))
