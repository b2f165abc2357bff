"""Predicts, in audit mode, which dbt models would be refused because of their settings or columns.

The step asks the node for the permits that it would get. After dbt has built a model, the dbt process runs the checks
of an enforced build on it, and the step reports the refusal to the node. Nothing here raises an error or changes a
table, except that an enforced export's view is dropped if it exposes the new rows.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from comity.libraries.sql_tracing.dbt_dialects import ColumnKind
from comity.libraries.sql_tracing.dbt_manifest import get_dbt_subject_column
from comity.libraries.sql_tracing.dbt_support import Operation, explain_withheld_key
from comity.node.client import (
    CodedReason,
    ColumnAnnotationSpec,
    NodeClient,
    NodeError,
    PermittedOutput,
    RefusalRequest,
    StepRequest,
)
from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.delivery_schemas import DBT_ORCHESTRATOR
from comity.node.client.model_lineage import ModelLineageClient
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.backups import require_private_backups
from comity.steps.dbt.constraints import require_constraints_met
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.existing_relation import StoredQuery, require_no_withheld_values
from comity.steps.dbt.exposed_views import ExposedViews
from comity.steps.dbt.follow_ups import declare_columns
from comity.steps.dbt.hidden_sources import (
    describe_hidden_source,
    is_protected_in_project,
    watch_hidden_sources,
)
from comity.steps.dbt.input_versions import InputVersions
from comity.steps.dbt.kept_tables import require_current_rows
from comity.steps.dbt.lost_classes import UndeclaredSourcesError, is_unrestricted, withhold_derived_columns
from comity.steps.dbt.materializations import require_checkable_query, require_checkable_result
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_tracer import ModelTracer
from comity.steps.dbt.plain_sql import PlainSql
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.restricting import (
    has_restrictions,
    plan_model_restriction,
    require_allowed_digest_setting,
    require_supported_permit,
    restrict_model_query,
)
from comity.steps.dbt.scans import require_pii_scan
from comity.steps.dbt.self_test import HASH, UPLOAD, SelfTest
from comity.steps.dbt.source_classes import SourceClasses
from comity.steps.dbt.step_models import DbtModels, find_unsupported_model
from comity.steps.dbt.undeclared_exports import UndeclaredExports
from comity.steps.dbt.untraced_models import UntracedModels
from comity.steps.dbt.untraced_values import UntracedValues, annotate_copies
from comity.steps.enforcement.column_names import find_allowed_columns
from comity.steps.enforcement.export_checks import require_allowlist, require_no_keys_or_ssns, require_no_pii
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.contents import EngineRows
from comity.steps.lifecycle.exports import StepExports, send_audit_column_report
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.tables.formats import UnwritableError


class RefusalReporter:
    """Fetches the permits that a dbt step in audit mode would get, and reports its models' predicted refusals."""

    def __init__(self, client: NodeClient, request: StepRequest, models: DbtModels) -> None:
        # A step in audit mode doesn't wait for the node.
        self._client = RetryingClient(client, 0.0)
        self._step_client = client
        self._request = request
        self._models = models

    def add_permits_to_plan(self, manifest: Mapping[str, Any], exports: StepExports) -> None:
        """Make dbt check each model against its predicted permit, and report the refusals that are already certain."""
        try:
            by_name, way = self._fetch_permits()
        except NodeError:
            return
        predicted: dict[str, PermittedOutput] = {}
        for name in by_name.keys() & self._models.ids.keys():
            model = self._models.ids[name]
            predicted[model] = exports.apply_local_settings(by_name[name])
            self._send(name, find_unsupported_model(name, get_dbt_subject_column(manifest, model), way))
        self._models.plan = replace(self._models.plan, predicted=predicted)

    def report_hook_targets(self, manifest: Mapping[str, Any]) -> None:
        """Tell the node which tables the project's hooks write before they run, because the job may be killed."""
        # No error may fail a build in audit mode.
        with suppress(Exception):
            targets = {key: sorted(inputs) for key, inputs in UntracedModels(manifest).hook_targets.items()}
            ModelLineageClient(self._client).report_hook_targets("", targets)

    def report_model(self, name: str) -> None:
        """Report the refusal, if any, that the dbt process has predicted for a built model."""
        if name in self._models.ids and (result := self._models.get_build_result(name)):
            self._send(name, result.predicted_refusal)

    def report_with_traced_lineage(self) -> None:
        """Save the traced lineage, repeat the predictions that depend on it or on copies, and report hooks' writes."""
        results = {name: self._models.get_build_result(name) for name in self._models.ids}
        copies = {name: result.copies for name, result in results.items() if result and result.copies}
        if self._models.save_lineage(self._client) or copies:
            self._request = declare_columns(self._request, copies)
            self._repeat_predictions()
        plan = self._models.plan
        for model, cause in ModelResultsFile(Path(plan.results)).read_predicted_writes().items():
            self._send(plan.names[model], cause)

    def _repeat_predictions(self) -> None:
        with suppress(NodeError):
            self._client.submit_step(replace(self._request, wait_s=0.0))
            by_name, _ = self._fetch_permits()
            for name in self._models.ids:
                result = self._models.get_build_result(name)
                if result is None or result.returned is None:
                    continue
                send_audit_column_report(self._step_client, self._request, result.returned)
                if name in by_name and result.predicted_refusal is None:
                    columns = result.returned.columns
                    self._send(name, _find_withholding_problem(columns, result.key_columns, by_name[name]))

    def _fetch_permits(self) -> tuple[dict[str, PermittedOutput], str]:
        """Return the predicted permit of each output, by name, and the step's execution mode."""
        response = self._client.explain(self._request, in_audit_mode=True)
        # A model that would wait, for example for an approval, gets the same restrictions once it may run.
        outputs = [output for lifted in reversed(response.lifted) for output in lifted] + response.outputs
        if self._request.orchestrator != DBT_ORCHESTRATOR:
            self._models.mark_approved(_list_assets_needing_approval(response))
        return {AssetName.from_id(output.asset).path: output for output in outputs}, response.way

    def _send(self, name: str, cause: CodedReason | None) -> None:
        if cause is not None:
            request = RefusalRequest(
                self._request.run, self._request.step, [name], cause.message, [cause.code]
            )
            with suppress(NodeError):
                self._client.report_predicted_refusal(request)


def _list_assets_needing_approval(response: ExplainResponse) -> set[str]:
    assets = set[str]()
    for needs, outputs in zip(response.lifts, response.lifted, strict=False):
        if any(need.code == "approval" for need in needs):
            assets.update(output.asset for output in outputs)
    return assets.difference(output.asset for output in response.outputs)


def _find_withholding_problem(
    columns: list[str], keys: list[str], permitted: PermittedOutput
) -> CodedReason | None:
    """Check whether a permit withholds all of a model's columns or one of its keys. This needs no connection."""
    # The node predicts what happens to a personal column in an allowlist.
    if permitted.has_allowlist:
        return None
    allowed = find_allowed_columns(columns, permitted)
    if columns and not allowed:
        return CodedReason(
            "columns_none_permitted", message="The permit does not allow any of the table's columns."
        )
    for name in filter_listed_columns(columns, keys):
        if name not in allowed:
            return CodedReason(NOT_ENFORCEABLE, message=explain_withheld_key(name))
    return None


class _BuiltModel(DbtModel):
    """A model whose hooks dbt has already run."""

    def run_pre_hooks(self) -> None:
        pass


class _StoredModel(_BuiltModel):
    """A built model that is described by its table, because its query may need a header or a temporary table."""

    @property
    def subquery(self) -> str:
        return f"(select * from {self.stored_rows})"


class _ReadOnlySelfTest(SelfTest):
    """Skips the self-test that creates tables, and the one whose failure isn't a refusal."""

    def find_failure(self, sql: PlainSql, operation: Operation, kind: ColumnKind = "text") -> str:
        return "" if operation in (UPLOAD, HASH) else super().find_failure(sql, operation, kind)


class RefusalPredictor:
    """Runs the checks of an enforced build on the models that one dbt process has built in audit mode."""

    def __init__(self, plan: DbtPlan, manifest: Any = None) -> None:
        self._plan = plan
        self._undeclared = UndeclaredExports(plan, manifest)
        self._inputs = InputVersions(replace(plan, models=plan.predicted), manifest)
        self._self_test = _ReadOnlySelfTest()
        self._source_classes = SourceClasses(plan, manifest)
        self._untraced = UntracedValues(plan, manifest, self._source_classes)
        self._tracer = ModelTracer(plan, manifest)
        self._exposed = ExposedViews(plan, manifest, self._untraced, self._self_test)
        if manifest is not None and plan.predicted:
            # No error may fail a build in audit mode.
            with suppress(Exception):
                watch_hidden_sources(partial(self._predict_hidden_source, manifest))
                ModelResultsFile(Path(plan.results)).append_hook_targets(
                    self._untraced.list_new_hook_targets()
                )

    def _predict_hidden_source(self, manifest: Any, node: Any, source: Any) -> None:
        with suppress(Exception):
            if is_protected_in_project(manifest, self._source_classes, node, source):
                self._plan.stopped[node.unique_id] = describe_hidden_source(node, source)

    def check_export_views(self, model: DbtModel) -> CodedReason | None:
        """Drop the enforced export views that expose a built model's rows, and return the model's predicted refusal."""
        permitted = self._plan.predicted.get(model.id)
        with suppress(Exception):
            self._exposed.load_stored_parents(model.adapter)
        if permitted is None or not self._exposed.is_shown(model):
            return None
        undeclared = list[ColumnAnnotationSpec]()
        built = _BuiltModel(model.adapter, model.node, model.context)
        with suppress(Exception), built.read_committed_state():
            try:
                columns = built.find_table_columns(built.stored_rows) or []
                withhold_derived_columns(built, permitted, self._tracer, columns)
            except UndeclaredSourcesError as exc:
                undeclared = exc.columns
        # No error may fail a build in audit mode.
        with suppress(Exception):
            problems, _ = self._exposed.check_built_model(built, permitted, undeclared)
            for problem in problems:
                log_to_dbt(problem.message)
            return next(iter(problems), None)
        return None

    def predict(self, model: DbtModel) -> CodedReason | None:
        """Return the reason why a model's next build would be refused under its predicted permit, if there is one."""
        permitted = self._plan.predicted.get(model.id)
        if permitted is None:
            return None
        if cause := RelationRules(self._plan.relations).find_target_problem(model.relation.target):
            return cause
        if cause := self._plan.stopped.get(model.id):
            return cause
        for model_class in (_BuiltModel, _StoredModel):
            try:
                built = model_class(model.adapter, model.node, model.context)
                built.has_written = model.has_written
                built.has_reused_table = model.has_reused_table
                self._check_model(built, permitted)
            except UnwritableError as exc:
                return exc.cause
            except Exception:  # noqa: BLE001, S112  # no error may fail a build in audit mode
                continue
            break
        try:
            self._check_stored_query(model, permitted)
        except UnwritableError as exc:
            return exc.cause
        except Exception:  # noqa: BLE001, S110  # no error may fail a build in audit mode
            pass
        return None

    def _check_stored_query(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` if an enforced build would refresh a relation that has another query."""
        if not model.will_keep_stored_query():
            return
        # Restricting a model rewrites its SQL, which must not reach dbt's artifacts.
        planned = _BuiltModel(model.adapter, copy(model.node), {**model.context, "model": {}})
        write = RelationRules(self._plan.relations).find_write(model.relation)
        stored_query = StoredQuery(planned, permitted, write)
        stored_query.require_recorded_query()
        # Obligations need keys and lists, which only a step with a permit gets.
        if model.dialect != "postgres" or permitted.obligations:
            return
        model.adapter.connections.rollback_if_open()
        with planned.engine.open_transaction(writes=True):
            if has_restrictions(permitted):
                restrict_model_query(planned, permitted, self._self_test)
            stored_query.compare_unrecorded_query()

    def find_copies(self, model: DbtModel) -> list[ColumnAnnotationSpec]:
        """Return the annotations that an enforced build would add for an internal model's copies of personal values."""
        notes = list[ColumnAnnotationSpec]()
        with suppress(Exception):
            permitted = self._plan.predicted[model.id]
            notes += annotate_copies(self._untraced.find_internal_copies(model, permitted))
            with model.read_committed_state():
                notes += self._find_source_classes(model, permitted)
        return notes

    def _find_source_classes(self, model: DbtModel, permitted: PermittedOutput) -> list[ColumnAnnotationSpec]:
        """Return the classes that a built model gets from its sources, or raise `UnwritableError` for an export."""
        try:
            if self._source_classes.find_classified_sources(model):
                self._source_classes.require_declared(
                    model, permitted, model.find_table_columns(model.stored_rows) or []
                )
        except UndeclaredSourcesError as exc:
            return exc.columns
        return []

    def _check_model(self, model: DbtModel, permitted: PermittedOutput) -> None:
        self._inputs.predict_start(model)
        require_current_rows(model, can_refresh=False)
        if not is_unrestricted(permitted):
            require_checkable_result(model)
            require_checkable_query(model)
        require_allowed_digest_setting(self._plan, model, permitted)
        self._undeclared.require_no_exposure(model, permitted)
        self._undeclared.require_private_schemas(model, permitted)
        if self._plan.inputs:
            self._inputs.check_parents(model)
        else:
            self._inputs.require_unaltered_parents(model)
        if permitted.all_columns and not permitted.obligations and permitted.export is None:
            return
        with model.read_committed_state():
            if permitted.export is not None:
                names = list(model.engine.get_column_types(model.stored_rows))
                require_allowlist(permitted, names)
                require_private_backups(model)
                require_pii_scan(model, permitted, names, self._self_test)
            require_supported_permit(model, permitted)
            if has_restrictions(permitted):
                withholding, _ = plan_model_restriction(model, permitted, self._self_test)
                require_constraints_met(model, sorted(withholding.query_columns), withholding.columns, ())
            if permitted.export is not None and model.is_local:
                rows = EngineRows(model.engine, model.stored_rows, "restricted")
                # Without an allowlist, a column may still be withheld once the node has its traced lineage.
                check = require_no_pii if permitted.has_allowlist else require_no_keys_or_ssns
                check(rows.scan_for_pii(permitted), permitted)
            self._untraced.require_no_copies(model, permitted, model.stored_rows)
            self._find_source_classes(model, permitted)
            if model.has_reused_table:
                require_no_withheld_values(model, permitted)
