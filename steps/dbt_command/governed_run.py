"""Follows one `comity dbt` command from its decision to its records, and decides which of dbt's nodes must fail."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from comity.node.client import CodedReason, NodeClient, NodeError, RefusalRequest, StepResponse
from comity.node.client.relation_schemas import RelationsRequest, RelationsResponse
from comity.node.client.version_responses import DbtModelReport
from comity.protocol.errors import ConfigError
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.exports import record_audit_mode_columns
from comity.steps.dbt.hook_effects import watch_hooks
from comity.steps.dbt.hook_writes import protect_exports
from comity.steps.dbt.internals import install_build_observer
from comity.steps.dbt.interrupts import interrupt_once
from comity.steps.dbt.model_tracer import ModelTracer
from comity.steps.dbt.offline_relations import look_up_relations
from comity.steps.dbt.predicted_refusals import RefusalPredictor, RefusalReporter
from comity.steps.dbt.project_hooks import check_project_hooks
from comity.steps.dbt.project_problems import find_project_problems
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.step_models import DbtModels
from comity.steps.dbt_command.builds import (
    build_refusal,
    check_model_writes,
    look_up_filtered_assets,
    record_model,
    start_models,
)
from comity.steps.dbt_command.data_tests import DataTestReporter
from comity.steps.dbt_command.decision import (
    CommandOptions,
    explain_omitted_models,
    find_preview,
    request_permits,
)
from comity.steps.dbt_command.task import DbtTask
from comity.steps.evidence.measurement import CodeMeasurement
from comity.steps.lifecycle.errors import NodeUnavailable, StepDeferred, StepError, build_node_access_error
from comity.steps.lifecycle.exports import (
    build_audit_mode_export,
    report_defined_assets,
    report_predicted_refusal,
    send_audit_column_report,
)
from comity.steps.lifecycle.permit_requests import report_refusal
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.descriptions import send_descriptions
from comity.steps.node_access.node_location import create_node_client
from comity.steps.node_access.retrying_client import RetryingClient


class GovernedRun:
    """The state of one dbt command. dbt calls `find_stop` and `record_result` from several threads.

    Attributes:
        error: The error that keeps all remaining models from being built, if there is one.
        is_canceled: Whether dbt is canceling its queries, so that an error says nothing about the data.
    """

    def __init__(self, task: DbtTask, options: CommandOptions) -> None:
        # From here until the process exits, there are temporary files to delete, and then also queries to cancel.
        if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            interrupt_once(signal.SIGTERM)
        self._task = task
        self._options = options
        self._names = {model: task.project.tables[model].asset for model in task.relations}
        self._models = DbtModels({name: model for model, name in self._names.items()})
        # The plan for tests that run although no model may. dbt's hooks use its files until the command ends.
        self._no_models = DbtModels({})
        self._step: StepLifecycle | None = None
        self._tests: DataTestReporter | None = None
        self._independent_tests: set[str] = set()
        self._stops: dict[str, StepError] = {}
        self._written: dict[str, str] = {}
        self._statuses: dict[str, str] = {}
        self.error: StepError | None = None
        self.is_canceled = False

    @property
    def response(self) -> StepResponse | None:
        """The command's latest decision, which is a follow-up decision if that is still deferred."""
        for error in reversed(self._models.follow_up_errors.values()):
            if isinstance(error, StepDeferred) and error.intent:
                return error.answer
        return self._step.response if self._step else self.error.answer if self.error else None

    def begin(self, code: CodeMeasurement, stack: ExitStack) -> None:
        """Get the decision, and start the permitted models. Closing `stack` reports those that weren't recorded."""
        try:
            predicted = self._check_project_hooks()
        except StepError as error:
            self.error = error
            self._task.disable_hooks(is_testing=False)
            return
        try:
            self._step = step = request_permits(self._task, code, self._options, stack)
            if step is not None:
                for cause in predicted:
                    stack.callback(report_predicted_refusal, step.client, step.request, cause)
                stack.enter_context(step.client.summarize_warnings())
                stack.callback(self._save_descriptions, step)
                stack.callback(self._save_lineage, step)
                stack.callback(self._report_stops, step)
                self._start(step)
            elif self._names:
                known = self._check_unpermitted_models(partial(create_node_client, self._options.node))
                protect_exports(self._models.plan, known)
        except StepError as error:
            self.error = error
            is_final = not {"lease_held", "relation_mismatch"}.isdisjoint(error.codes)
            can_test = not (is_final or isinstance(error, NodeUnavailable))
            if self._step is None and self._names and can_test:
                self._start_independent_tests(code)
            self._task.disable_hooks(is_testing=bool(self._independent_tests))
        if self.response is not None:
            self._stops = explain_omitted_models(self.response) | self._stops

    def _check_project_hooks(self) -> list[CodedReason]:
        project = self._task.project
        names = {key: table.asset for key, table in project.tables.items()}
        home = self._options.node
        get_client = partial(create_node_client, home)
        return check_project_hooks(project.name, project.manifest, names, get_client, home)

    def _start(self, step: StepLifecycle) -> None:
        step.input_facts.is_waived = self._options.is_waived
        self._tests = DataTestReporter(self._task, step, self._written)
        if step.has_permit or not self._names:
            start_models(self._task, step, self._models)
        else:
            self._start_without_permits(step)
        step.client.enable_retries(log_to_dbt)

    def _start_independent_tests(self, code: CodeMeasurement) -> None:
        """Let the inputs' tests run although no model may, because a pass may clear what blocks the models."""
        task = self._task.select_independent_tests()
        with suppress(StepError):
            if task.tests and (step := request_permits(task, code, self._options)):
                self._tests = DataTestReporter(task, step, {})
                start_models(task, step, self._no_models)
                step.client.enable_retries(log_to_dbt)
                self._independent_tests.update(task.tests)
                log_to_dbt(
                    "No model can be built in this run, but the tests of their inputs still run. If a failed test"
                    " was the cause and it passes now, run `comity dbt retry`."
                )

    def _start_without_permits(self, step: StepLifecycle) -> None:
        """Let dbt build ungoverned models and those in audit mode, unless that would replace a protected table."""
        known = self._check_unpermitted_models(lambda: step.client)
        exports = (build_audit_mode_export(step.response, name) for name in self._models.ids)
        self._models.set_audit_plan(filter(None, exports))
        if step.response.in_audit_mode:
            defined = look_up_filtered_assets(self._task, step)
            report_defined_assets(step.client, step.request, step.response, defined)
            self._models.load_lineage(step.request, self._task.lineage)
            preview = find_preview(self._options.credential)
            self._models.load_relations_in_audit_mode(
                step.client, step.request, self._task.project.models, preview
            )
            check_model_writes(self._task, step, self._models)
            reporter = RefusalReporter(step.client, step.request, self._models)
            reporter.add_permits_to_plan(self._task.project.manifest, step.exports)
            if not preview:
                reporter.report_hook_targets(self._task.project.manifest)
            install_build_observer(ModelTracer(self._models.plan, self._task.manifest).trace_in_audit_mode)
            self._models.plan.stopped.update(find_project_problems(self._models.plan, self._task.manifest))
        predictor = RefusalPredictor(self._models.plan, self._task.manifest)
        install_build_observer(
            partial(record_audit_mode_columns, self._models.plan, predictor), predictor.check_export_views
        )
        if self._models.plan.predicted:
            watch_hooks(self._models.plan)
        protect_exports(self._models.plan, known)

    def _check_unpermitted_models(self, get_client: Callable[[], NodeClient]) -> RelationsResponse:
        request = RelationsRequest(list(self._models.ids), realm=find_preview(self._options.credential))
        try:
            known = look_up_relations(get_client, self._options.node, request)
        except (NodeError, ConfigError) as exc:
            raise build_node_access_error("Cannot look up the tables of the selected models", exc) from exc
        rules = RelationRules(known, self._task.project.models)
        for model, relation in self._task.relations.items():
            if cause := rules.find_unpermitted_problem(self._names[model], model, relation):
                raise build_refusal(cause)
        return known

    def find_stop(self, node: Any) -> StepError | None:
        """Return the reason why dbt must not run one of its nodes, or `None` if it may."""
        if node.is_ephemeral_model or node.unique_id in self._independent_tests:
            return None
        return self._stops.get(self._names.get(node.unique_id, ""), self.error)

    def should_skip(self, node: Any, *, is_skipped: bool) -> bool:
        """Make the first stopped models fail with their reason, instead of the source or unit tests before them."""
        if not self._names or self.find_stop(node) is None:
            return is_skipped
        if node.unique_id not in self._names:
            return True
        return is_skipped and not self._names.keys().isdisjoint(
            self._task.project.tables[node.unique_id].parents
        )

    def record_result(self, node: Any, status: str, message: str) -> StepError | None:
        """Record a built model or a test's result, and return the error with which that node must fail, if any."""
        name = self._names.get(node.unique_id, "")
        try:
            if name and status == "success" and self._step is not None:
                with self._models.lock:
                    self._record_model(self._step, name)
            elif self._tests is not None and not (self.is_canceled and status == "error"):
                self._tests.report_result(node, status, message)
        except StepError as error:
            # Further models would probably replace their tables without getting a record either.
            self.error = self.error or type(error)(
                f"The run has stopped. {error}", error.causes, is_local=False, details=error.details
            )
            if name:
                self._stops[name] = error
            return error
        self._statuses[name] = status
        return None

    def _record_model(self, step: StepLifecycle, name: str) -> None:
        if step.has_permit:
            if version := record_model(step, self._models, name):
                self._written[name] = version.actuation
            return
        RefusalReporter(step.client, step.request, self._models).report_model(name)
        if (result := self._models.get_build_result(name)) and result.returned is not None:
            send_audit_column_report(step.client, step.request, result.returned)

    def _save_descriptions(self, step: StepLifecycle) -> None:
        descriptions = map(self._task.project.read_description, list(self._written))
        send_descriptions(step.client, descriptions, step.response.apart)

    def _save_lineage(self, step: StepLifecycle) -> None:
        if not step.response.in_audit_mode:
            self._models.save_lineage(step.client)
        elif not find_preview(self._options.credential):
            RefusalReporter(step.client, step.request, self._models).report_with_traced_lineage()

    def _report_stops(self, step: StepLifecycle) -> None:
        """Tell the node why permitted models weren't recorded, for `comity why` and audit reports."""
        local = {name: error for name, error in self._stops.items() if error.is_local}
        if len(step.recorded_outputs) < len(self._models.plan.models):
            codes = self.error.codes if self.error else []
            by_asset = {
                name: list[str]() for name, status in self._statuses.items() if name and status != "success"
            }
            by_asset |= self._models.list_stop_codes(codes)
            by_asset |= {name: error.codes for name, error in local.items()}
            step.report_failure(codes, by_asset, self._models.list_overwritten())
        client = RetryingClient(step.client, 0.0)
        self._models.report_refusals(step, client, step.name)
        for name, error in local.items():
            report_refusal(
                client, RefusalRequest(step.request.run, step.name, [name], str(error), error.codes)
            )
        if self.error is not None and self.error.is_local:
            step.report_stop(str(self.error), self.error.codes)

    def describe_models(self) -> dict[str, DbtModelReport]:
        reports = dict[str, DbtModelReport]()
        refusals = self._models.get_refusals()
        for name, model in sorted(self._models.ids.items()):
            status = self._statuses.get(name)
            error = (
                self._models.follow_up_errors.get(name, build_refusal(refusals[name]))
                if name in refusals
                else self._stops.get(name, None if status else self.error)
            )
            reports[name] = DbtModelReport(
                unique_id=model,
                status=error.outcome if error else status or "skipped",
                record=self._written.get(name, ""),
                causes=error.codes if error else [],
                needs=[need.code for need in error.needs] if error else [],
            )
        return reports
