"""Checks each dbt model against its permit before and after the model is built.

This module also reports in a results file what was built for each model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.libraries.sql_tracing.dbt_own_sources import find_own_sources
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.permit_values import PermitValues
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import UntracedBuild
from comity.node.client.step_schemas import SHOWN_BY
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.bodies.engine_media_types import CHANGED_ROWS_SUFFIX
from comity.protocol.decision_inputs.masked_columns import clear_applied_lists
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt import error_hints
from comity.steps.dbt.backups import list_backups, require_private_backups
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.changed_views import list_read_views, measure_changed_views
from comity.steps.dbt.concurrent_writes import read_stamp
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.error_hints import BuiltColumns
from comity.steps.dbt.existing_relation import (
    StoredQuery,
    digest_definition,
    require_no_withheld_values,
    require_permitted_existing_rows,
)
from comity.steps.dbt.exports import describe_model_columns, require_no_pii_in_query
from comity.steps.dbt.exposed_views import ExposedViews
from comity.steps.dbt.follow_ups import FollowUpRequest, FollowUpResponse, SourcesByModel
from comity.steps.dbt.hidden_sources import describe_hidden_source, is_protected_in_project
from comity.steps.dbt.input_versions import InputVersions
from comity.steps.dbt.kept_tables import require_current_rows
from comity.steps.dbt.lost_classes import (
    LOST_ROWS_CAUSE,
    UndeclaredSourcesError,
    describe_outdated_classes,
    is_unrestricted,
    require_classified_older_rows,
    withhold_derived_columns,
)
from comity.steps.dbt.materializations import (
    describe_without_reading,
    has_side_effects_when_read,
    may_be_unreadable,
    require_checkable_query,
    require_checkable_result,
)
from comity.steps.dbt.model import DbtModel, get_dbt_error_class
from comity.steps.dbt.model_tracer import ModelTracer
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from comity.steps.dbt.project_problems import find_project_problems
from comity.steps.dbt.quarantine import quarantine_relation
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.relations import identify_relation
from comity.steps.dbt.replaced_tables import watch_replacement
from comity.steps.dbt.restricting import (
    ModelWithholding,
    has_restrictions,
    plan_model_restriction,
    prepare_warehouse,
    require_allowed_digest_setting,
    require_supported_permit,
    restrict_model_query,
    uses_python_functions,
)
from comity.steps.dbt.scans import (
    describe_content,
    hash_whole_table,
    measure_model,
    plan_scans,
    require_pii_scan,
)
from comity.steps.dbt.self_test import SelfTest
from comity.steps.dbt.source_classes import SourceClasses
from comity.steps.dbt.source_files import SourceFileCheck
from comity.steps.dbt.stored_failures import find_failure_tables
from comity.steps.dbt.undeclared_exports import UndeclaredExports
from comity.steps.dbt.unrecorded_rows import (
    check_unrecorded_rows,
    describe_retained_classes,
    has_personal_column,
)
from comity.steps.dbt.unrecorded_views import UnrecordedViews
from comity.steps.dbt.untraced_builds import describe_failed_build, describe_untraced_build
from comity.steps.dbt.untraced_values import UntracedValues, annotate_copies, describe_copies
from comity.steps.enforcement.export_checks import require_allowlist
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError, as_sentence

FOLLOW_UPS_MAX: Final = 3
"""The number of follow-up decisions for one model. Its hooks can change what its query reads, and copy values."""
_STEP_ENDED: Final = CodedReason(
    "restriction_not_enforceable",
    message="The Dagster step that started dbt didn't respond. Run the step again.",
)
_NO_CHANNEL: Final = CodedReason(
    "restriction_not_enforceable",
    message="The Dagster step couldn't create a Unix socket for dbt. Set TMPDIR to a shorter path.",
)
_UNRECORDED_NOTE: Final = "dbt has already built the model, but it has no new record."
_PRE_HOOKS_NOTE: Final = (
    "The model's pre-hooks have already run, so any rows that they deleted may now be missing."
)


@dataclass(slots=True)
class _ModelState:
    """What one dbt process has found out about a model, across all of its batches.

    Attributes:
        backup: The table to which Comity moved existing rows that exceeded the permit.
        definition: The `digest` of the model's `StoredQuery`.
        table_digest: As in `RelationBuild`.
        revision: As in `ModelResult`.
        has_started: Whether a batch has passed its checks, after which the model's restrictions can't change.
        outdated: The warning about classes that the model has only from outdated lineage.
        unrestricted: The model or its latest batch, if its columns are traced after the build.
    """

    withheld: ModelWithholding = field(default_factory=ModelWithholding)
    problem: CodedReason | None = None
    returned: ReturnedColumns | None = None
    backup: str = ""
    definition: str = ""
    table_digest: str = ""
    warnings: list[str] = field(default_factory=list[str])
    failure_tables: list[str] = field(default_factory=list[str])
    has_checked_existing_rows: bool = False
    has_checked_unrecorded_rows: bool = False
    revision: int = 0
    has_started: bool = False
    follow_ups: int = 0
    outdated: str = ""
    unrestricted: DbtModel | None = None


class PermitEnforcer:
    """Enforces the permit of each model during a dbt run, and tracks what has been withheld so far.

    This class implements `ModelEnforcer`. dbt calls it from several threads.

    Args:
        follow_up: Sends a request to the step. Without it, a model that needs a follow-up decision is refused.
    """

    def __init__(
        self, plan: DbtPlan, follow_up: Callable[[FollowUpRequest], FollowUpResponse | None] | None = None
    ) -> None:
        self.excluded_nodes = frozenset(plan.left_out)
        self._plan = plan
        self._results = ModelResultsFile(Path(plan.results))
        self._lock = threading.Lock()
        self._states = {model: _ModelState() for model in plan.models}
        self._keeps_older_rows: dict[str, bool] = {}
        """For each model, whether its table has kept rows from earlier runs."""
        self._self_test = SelfTest()
        self._tracer = ModelTracer(plan)
        self._follow_up = follow_up
        self._follow_up_lock = threading.Lock()
        """Held during a follow-up decision, so that no further model starts."""
        self._undeclared: SourcesByModel = {}
        """The models that are waiting for that lock. One decision covers all of them."""
        self._sources = SourceFileCheck(plan.sources)
        self._rules = RelationRules(plan.relations, plan.defined_assets)
        self._source_classes = SourceClasses(plan)
        self._untraced = UntracedValues(plan)
        self._exposed = ExposedViews(plan, None, self._untraced, self._self_test, self._explain_outdated_view)
        self._unrecorded_views = UnrecordedViews(plan, None, self._exposed)
        self._parents = set[str]()
        """The nodes that the step's models read."""
        self._graph: Mapping[str, Any] = {}
        self._undeclared_exports = UndeclaredExports(plan)
        self._manifest: Any = None
        self._inputs = InputVersions(plan, None)
        self._untraced_builds: dict[DbtModel, UntracedBuild] = {}
        """What the node has been told about each model or batch that is being built."""
        self._attempted = set[str]()
        """The selected models that this command has tried to build, or that an earlier one has left unfinished."""

    def check_parsed_project(
        self, project: str, graph: Mapping[str, Any], macros: Iterable[tuple[str, str]]
    ) -> str:
        """Return a message if dbt parsed other files than those that the intent lists, or else an empty string."""
        self._graph = graph
        if change := self._sources.find_project_change(project, graph, macros):
            self._report_problem(*change)
        return change[1].message if change else ""

    def load_manifest(self, manifest: Any) -> None:
        """Save the parsed project before the first build."""
        self._manifest = manifest
        self._tracer = ModelTracer(self._plan, manifest)
        self._inputs = InputVersions(self._plan, manifest)
        self._source_classes = SourceClasses(self._plan, manifest)
        self._untraced = UntracedValues(self._plan, manifest, self._source_classes)
        self._exposed = ExposedViews(
            self._plan, manifest, self._untraced, self._self_test, self._explain_outdated_view
        )
        self._unrecorded_views = UnrecordedViews(self._plan, manifest, self._exposed)
        nodes = filter(None, map(manifest.nodes.get, self._plan.models))
        self._parents = {parent for node in nodes for parent in node.depends_on_nodes}
        self._undeclared_exports = UndeclaredExports(self._plan, manifest)
        self._plan.stopped.update(find_project_problems(self._plan, manifest))
        for model, tables in find_failure_tables(manifest).items():
            if model in self._states:
                self._states[model].failure_tables[:] = tables

    def announce_hook_targets(self) -> None:
        """Tell the node which tables the project's hooks write, or else stop every model, and with it its hooks."""
        if self._states and (targets := self._untraced.list_new_hook_targets()):
            request = FollowUpRequest(self._plan.revision, {}, hook_targets=targets)
            self._plan.stopped.update(self._report_writes(request, self._states))

    def _report_writes(self, request: FollowUpRequest, models: Iterable[str]) -> dict[str, CodedReason]:
        """Send a request to the step, and return the causes that stop models, as it does if the request fails."""
        if self._follow_up is None:
            return dict.fromkeys(models, _NO_CHANNEL)
        response = self._follow_up(request)
        return response.stopped if response else dict.fromkeys(models, _STEP_ENDED)

    def check_selection(self, manifest: Any, selected: Mapping[str, Relation]) -> str:
        """Return a message if the selected models must not be built with this target, or else an empty string."""
        self.load_manifest(manifest)
        # The sources have been linked since the project was checked.
        if self._graph and find_own_sources(self._graph):
            self._graph = manifest.flat_graph
        models = sorted(selected.keys() & self._states.keys())
        self._results.append_selected_models(models)
        self.announce_hook_targets()
        if not (problem := self._rules.find_destination_problem(selected[model] for model in models)):
            return ""
        for model in models:
            self._report_problem(model, problem)
        names = [AssetName.from_id(self._plan.models[model].asset).path for model in models]
        return f"Cannot build {format_truncated_list(names)}. {problem.message}"

    def on_before_models(self, adapter: Any, selected: Iterable[str]) -> None:
        """Have the step record the unselected views whose rows have changed, or else stop their readers."""
        with adapter.connection_named("comity"):
            self._exposed.load_stored_parents(adapter)
        permitted = self._plan.models.keys() & selected
        readers = permitted - self._plan.stopped.keys()
        unfinished = self._exposed.list_unfinished_models(permitted)
        # A selected model may be repaired by its build, so its export views are checked afterward.
        self._attempted |= unfinished & permitted
        for warning in self._unrecorded_views.drop_exports(adapter, except_models=readers):
            log_to_dbt(warning)
        for warning in self._exposed.check_unrecorded_models(adapter, unfinished - permitted):
            log_to_dbt(warning)
        if not self._plan.inputs:
            return
        with adapter.connection_named("comity"):
            views = list_read_views(self._plan, self._manifest, adapter, readers)
            views = self._inputs.list_recordable_views(adapter, views)
            changed = measure_changed_views(self._plan, self._manifest, adapter, views)
        if not changed:
            return
        request = FollowUpRequest(self._plan.revision, {}, changed)
        response = self._follow_up(request) if self._follow_up is not None else None
        self._plan.stopped.update(response.stopped if response else dict.fromkeys(readers, _STEP_ENDED))

    def on_after_models(self, adapter: Any) -> None:
        """Drop the export views that expose the rows of a failed model, or that dbt didn't get as far as checking."""
        built = [key for key, result in self._results.read_latest().items() if result.problem is None]
        failed = self._attempted.difference(built)
        for key in sorted(failed & self._untraced.with_governed_rows):
            self._report_failed_build(adapter, key)
        for key in sorted(failed & self._plan.models.keys()):
            if self._plan.models[key].export is not None and self._states[key].has_started:
                self._check_failed_export(adapter, key)
        for warning in self._unrecorded_views.drop_exports(adapter, except_models=built):
            log_to_dbt(warning)
        for warning in self._exposed.check_unrecorded_models(
            adapter, failed, self._results.list_overwritten()
        ):
            log_to_dbt(warning)
        # A write that started before a view's build may have ended after the view was checked.
        for warning in self._exposed.check_altered_models(adapter, self._results):
            log_to_dbt(warning)
        for warning in self._exposed.check_unbuilt_views(adapter, built):
            log_to_dbt(warning)

    def _check_failed_export(self, adapter: Any, key: str) -> None:
        """Remove the rows that a failed export may have stored from an input that another process has changed."""
        with adapter.connection_named("comity"):
            model = DbtModel(adapter, self._manifest.nodes[key], {})
            try:
                self._inputs.require_undisturbed_parents(model)
            except UnwritableError as exc:
                recorded = self._plan.view_records.get(self._plan.names.get(key, ""))
                content = hash_model_table(model)
                if content is None or not content.rows or (recorded and content.digest == recorded.digest):
                    return
                # dbt's cache doesn't show what a failed build has created.
                adapter.cache.clear()
                permitted = replace(self._plan.models[key], values=self._plan.values)
                outcome = quarantine_relation(model, permitted, (), should_empty=True)
                log_to_dbt(f"{permitted.asset}: {exc.cause.message} {outcome}")

    def _report_failed_build(self, adapter: Any, key: str) -> None:
        """Let the next build tell the rows that this one has committed from those of an ungoverned run."""
        recorded = self._plan.relations.unrecorded[self._plan.names[key]].recorded
        with adapter.connection_named("comity"):
            model = DbtModel(adapter, self._manifest.nodes[key], {})
            if (build := describe_failed_build(model, recorded)) is None:
                return
            try:
                self._inputs.require_undisturbed_parents(model)
            except UnwritableError:
                return
        if self._follow_up is not None:
            self._follow_up(FollowUpRequest(self._plan.revision, {}, untraced={key: build}))

    def on_refused_start(self, adapter: Any) -> None:
        """Drop the export views that an earlier step has left unchecked, although this one may build nothing."""
        for warning in self._unrecorded_views.drop_exports(adapter):
            log_to_dbt(warning)
        unfinished = self._exposed.list_unfinished_models(self._plan.models)
        for warning in self._exposed.check_unrecorded_models(adapter, unfinished):
            log_to_dbt(warning)

    def on_stored_failure(self, model: DbtModel) -> None:
        if model.id in self._plan.models:
            self._results.append_replaced_model(model.id)

    def on_rejected_build(self, model: DbtModel) -> None:
        build = self._untraced_builds.pop(model, None)
        # Untraced code, such as a pre-hook, may have stored rows before the error.
        if build is not None and not build.inputs:
            self._send_untraced_build(model, replace(build, is_rejected=True))
            self._unrecorded_views.forget_rejected_build(model)

    def on_before_build(self, model: DbtModel) -> None:
        """Restrict a model's query to its permit before dbt builds it.

        Each batch of a microbatch model is restricted separately.

        Raises:
            DbtRuntimeError: if the model can't be built under its permit, or if no permit was requested for it.
        """
        while columns := self._prepare_build(model):
            with self._lock:
                self._undeclared[model.id] = columns
                self._states[model.id].follow_ups += 1
        self._announce_untraced_build(model)
        watch_replacement(model, lambda: self._check_reused_table(model))

    def _announce_untraced_build(self, model: DbtModel) -> None:
        """Tell the node about a build whose classes or stored query would remain unknown if it were interrupted."""
        build = self._unrecorded_views.start_build(model) or describe_untraced_build(
            model,
            self._manifest,
            is_traced=model.id not in self._tracer.postponed,
            inputs=self._untraced.list_compared_inputs(model),
        )
        if build is None:
            return
        if problem := self._send_untraced_build(model, build):
            raise self._record_refusal(model, problem)
        self._untraced_builds[model] = build

    def _send_untraced_build(self, model: DbtModel, build: UntracedBuild) -> CodedReason | None:
        request = FollowUpRequest(self._plan.revision, {}, untraced={model.id: build})
        return self._report_writes(request, [model.id]).get(model.id)

    def _check_reused_table(self, model: DbtModel) -> None:
        try:
            require_no_withheld_values(model, self._plan.models[model.id])
        except UnwritableError as exc:
            raise self._record_refusal(model, exc.cause) from exc

    def _update_plan(self, model: str) -> None:
        """Request the follow-up decision that a model needs, and apply those that the step's other commands got."""
        if self._follow_up is None:
            return
        with self._lock:
            traced = dict(self._undeclared) if model in self._undeclared else {}
            for served in traced:
                del self._undeclared[served]
        response = self._follow_up(FollowUpRequest(self._plan.revision, traced))
        if response is None:
            self._plan.stopped.update(dict.fromkeys((model, *traced), _STEP_ENDED))
            return
        self._plan.models.update(response.models)
        self._plan.stopped.update(response.stopped)
        values = response.values or self._plan.values
        self._plan = replace(self._plan, values=values, revision=response.revision)

    def _prepare_build(self, model: DbtModel) -> list[ColumnAnnotationSpec]:
        """Restrict a model's query, or return the sources that a follow-up decision has to declare first."""
        with self._follow_up_lock:
            self._update_plan(model.id)
            problem = self._plan.stopped.get(model.id)
            permitted = self._plan.models.get(model.id)
            revision = self._plan.revision
        if problem:
            if advice := self._explain_retained_classes(model, problem):
                problem = replace(problem, message=f"{as_sentence(problem.message)} {advice}")
            self._report_problem(model.id, problem)
            notes = [_PRE_HOOKS_NOTE] if model.has_run_pre_hooks else []
            notes += filter(None, [self._untraced.drop_exposed_view(model, problem)])
            raise model.build_dbt_error(" ".join([f"Comity: {problem.message}", *notes]))
        if permitted is None:
            raise model.build_dbt_error(
                f"{model.id} is not an output of this step, so it has no permit. If the project has changed, run"
                " `dbt parse`. Under Dagster, also select the models with dbt.cli([...], context=context)."
            )
        # Only the first batch decides, because a model's later batches always add to the first.
        self._keeps_older_rows.setdefault(
            model.id,
            model.may_add_to_existing_table() or model.reads_itself or model.settings.has_foreign_rows,
        )
        state = self._states[model.id]
        stored_query = StoredQuery(model, permitted, self._rules.find_write(model.relation))
        try:
            self._check_relations(model, permitted)
            self._check_settings(model, permitted)
            stored_query.require_recorded_query()
            self._check_unrecorded_rows(model, permitted)
            self._require_no_outdated_rows(permitted)
            if model.has_pre_hooks:
                self._check_before_pre_hooks(model, permitted)
            self._restrict_query(model, permitted)
            self._exposed.require_safe_build(model, self._plan.models[model.id])
            stored_query.compare_unrecorded_query()
        except UnwritableError as exc:
            may_ask = (
                self._follow_up is not None and not state.has_started and state.follow_ups < FOLLOW_UPS_MAX
            )
            if isinstance(exc, UndeclaredSourcesError) and may_ask:
                return exc.columns
            notes = [f"Rows that exceeded the permit were moved to {state.backup}."] if state.backup else []
            if state.failure_tables:
                notes.append(
                    f"Failing rows from earlier tests may remain in {format_truncated_list(state.failure_tables)}."
                )
            if model.has_run_pre_hooks:
                notes.append(_PRE_HOOKS_NOTE)
            notes.append(self._untraced.drop_exposed_view(model, exc.cause))
            raise self._record_refusal(model, exc.cause, *notes) from exc
        if not state.has_started:
            state.revision = revision
        state.has_started = True
        state.unrestricted = model if is_unrestricted(self._plan.models[model.id]) else None
        state.definition = stored_query.digest
        state.warnings += stored_query.warnings
        self._keeps_older_rows[model.id] |= bool(stored_query.warnings)
        return []

    def _check_relations(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Refuse a model that would lose protections, or read a table that its input's record doesn't describe."""
        asset = AssetName.from_id(permitted.asset).path
        if cause := self._rules.find_lost_protection(asset, model.id, model.relation, permitted):
            raise UnwritableError(cause)
        # dbt skips a failed model's descendants, but a Dagster step can start another command for them.
        with self._lock:
            overwritten = self._results.list_overwritten()
        if overwritten and (unrecorded := overwritten & find_dbt_ancestors(self._graph, model.parents)):
            message = (
                f"It depends on {min(unrecorded)}, which was built but not recorded. Build that model first."
            )
            raise UnwritableError(CodedReason("input_without_lineage", message=message))
        for parent, warning in self._inputs.check_parents(model).items():
            self._states[model.id].warnings.append(warning)
            # That table was filtered with older lists, if at all.
            self._keeps_older_rows[parent] = True

    def _require_no_outdated_rows(self, permitted: PermittedOutput) -> None:
        """Refuse an export if it, or a model upstream, retains rows that the node has found to be outdated."""
        if message := self._explain_retained_rows(permitted.asset, self._plan.models):
            raise UnwritableError(CodedReason("input_without_lineage", message=message))

    def _explain_outdated_view(self, view: DbtModel, model: DbtModel) -> str:
        """Explain why an existing export view must not show a model's new rows, or return an empty string."""
        permitted = self._plan.models.get(model.id)
        if permitted is None or self._plan.values is None:
            return ""
        export = AssetName(AssetName.from_id(permitted.asset).member, self._plan.names[view.id]).id
        if message := self._plan.values.refused_if_built.get(export, {}).get(permitted.asset):
            return message
        return self._explain_retained_rows(SHOWN_BY + export, find_dbt_ancestors(self._graph, [model.id]))

    def _explain_retained_rows(self, export: str, models: Iterable[str]) -> str:
        values = self._plan.values or PermitValues()
        for key in filter(self._keeps_older_rows.get, sorted(self._plan.models.keys() & models)):
            is_changed = key in self._untraced.with_changed_rows
            by_export = values.refused_if_changed if is_changed else values.refused_if_retained
            if message := by_export.get(export, {}).get(self._plan.models[key].asset):
                return message
        return ""

    def _check_unrecorded_rows(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Account for the rows that earlier builds may have stored without a record, once for all batches."""
        state = self._states[model.id]
        builds = self._plan.relations.unrecorded.get(self._plan.names.get(model.id, ""))
        if builds is None or state.has_checked_unrecorded_rows:
            return
        with self._lock:
            earlier = self._results.read_latest().get(model.id)
        try:
            check_unrecorded_rows(
                model,
                permitted,
                builds,
                self._untraced,
                self._manifest,
                is_waived=self._plan.is_waived,
                earlier=earlier,
            )
        except UndeclaredSourcesError as exc:
            # The model is stopped unless the follow-up decision grants these classes.
            state.has_checked_unrecorded_rows = True
            state.warnings.append(f"{permitted.asset}: {exc.cause.message}")
            raise
        state.has_checked_unrecorded_rows = True

    def _check_settings(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Run the checks that need neither the model's query nor its rows."""
        if model.id in self._plan.with_lost_rows:
            if model.will_add_to_existing_table():
                raise UnwritableError(LOST_ROWS_CAUSE)
            # This batch replaces the table, so later batches may add to it.
            self._plan.with_lost_rows.remove(model.id)
        # An export without an allowlist must report its columns first, so that they can be reviewed.
        if _lacks_allowlist(permitted):
            return
        if reason := self._undeclared_exports.describe_exposure(model.id):
            # This makes `comity policy review` list the model.
            self._states[model.id].returned = ReturnedColumns(permitted.asset, [], sign=reason)
        self._undeclared_exports.require_no_exposure(model, permitted)
        if permitted.export is not None:
            require_private_backups(model)
        require_supported_permit(model, permitted)
        prepare_warehouse(model, permitted, self._self_test)
        require_pii_scan(model, permitted, permitted.columns, self._self_test)
        require_allowed_digest_setting(self._plan, model, permitted)

    def _check_before_pre_hooks(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Find as many refusals as possible before the pre-hooks run, because they may delete rows to reload them.

        The checks are repeated afterward, because a hook can change both the query's inputs and the table.
        """
        has_history = model.will_add_to_existing_table() or model.will_keep_stored_query()
        can_be_refused = not is_unrestricted(permitted) or bool(
            self._collect_withheld_upstream_columns(model)
        )
        if not (_lacks_allowlist(permitted) or (has_history and can_be_refused)):
            return
        with model.try_without_pre_hooks() as is_query_valid:
            if is_query_valid:
                if _lacks_allowlist(permitted):
                    self._report_export_columns(model, permitted)
                permitted = self._trace_columns(model, permitted)
                if has_restrictions(permitted):
                    with_values = replace(permitted, values=self._get_permit_values(model))
                    plan_model_restriction(model, with_values, self._self_test)
            elif has_history and _lacks_allowlist(permitted):
                names = list(open_relation(model).names)
                self._states[model.id].returned = ReturnedColumns(permitted.asset, names)
                require_allowlist(permitted, names)
            self._check_existing_rows(model, permitted)

    def _report_export_columns(self, model: DbtModel, permitted: PermittedOutput) -> None:
        state = self._states[model.id]
        if permitted.export is not None:
            state.returned = state.returned or describe_model_columns(model, permitted)
            require_allowlist(permitted, state.returned.columns)
            require_pii_scan(model, permitted, state.returned.columns, self._self_test)

    def _trace_columns(self, model: DbtModel, permitted: PermittedOutput) -> PermittedOutput:
        permitted = withhold_derived_columns(model, permitted, self._tracer)
        if not is_unrestricted(permitted):
            self._source_classes.require_declared(model, permitted)
        require_classified_older_rows(model, permitted, self._collect_withheld_upstream_columns(model))
        self._undeclared_exports.require_private_schemas(model, permitted)
        return permitted

    def _check_existing_rows(self, model: DbtModel, permitted: PermittedOutput) -> None:
        state = self._states[model.id]
        if has_restrictions(permitted) and not state.has_checked_existing_rows:
            backup = require_permitted_existing_rows(model, permitted)
            state.backup = " and ".join(filter(None, (state.backup, backup)))

    def _restrict_query(self, model: DbtModel, permitted: PermittedOutput) -> None:
        if not is_unrestricted(permitted):
            require_checkable_query(model)
        self._report_export_columns(model, permitted)
        permitted = self._plan.models[model.id] = self._trace_columns(model, permitted)
        if not has_restrictions(permitted):
            return
        withheld = restrict_model_query(
            model, replace(permitted, values=self._get_permit_values(model)), self._self_test
        )
        require_no_pii_in_query(model, permitted)
        self._untraced.require_clean_query(model, permitted)
        self._check_existing_rows(model, permitted)
        with self._lock:
            state = self._states[model.id]
            state.has_checked_existing_rows = True
            state.withheld.columns |= withheld.columns
            state.withheld.query_columns |= withheld.query_columns
            state.withheld.rows += withheld.rows
            state.warnings += withheld.warnings

    def on_after_build(self, model: DbtModel, *, built: bool = True) -> None:
        """Check a built model against its permit, and report the model's digest in the run's results file.

        Raises:
            DbtRuntimeError: if the built table or view contains more than the permit allows, or if every batch of a
                microbatch model was refused.
        """
        if model.id not in self._plan.models:
            return
        state = self._states[model.id]
        if state.problem:
            raise model.build_dbt_error(f"Comity: {state.problem.message}")
        if not built:
            return
        if change := self._sources.find_seed_change(model.id):
            raise self._record_refusal(model, change)
        try:
            require_current_rows(model)
            if state.unrestricted is None:
                require_checkable_result(model)
        except UnwritableError as exc:
            # A table that was kept may predate the permit.
            outcome = "" if model.has_written else self.on_build_bypassed(model)
            raise self._record_refusal(model, exc.cause, outcome) from exc
        with_values = replace(self._plan.models[model.id], values=self._plan.values)
        if copied := self._untraced.remove_copies_after_build(model, with_values):
            raise self._record_refusal(model, copied)
        copies = self._untraced.find_internal_copies(model, with_values)
        self._check_exposing_views(model, has_copies=bool(copies))
        if copies:
            cause = describe_copies(copies)
            self._declare_built_columns(model, UndeclaredSourcesError(cause, annotate_copies(copies)))
            state.warnings.append(f"{with_values.asset}: {cause.message}")
        # A stamp from before the hash can't cover rows that the hash doesn't.
        stamp = read_stamp(model) if model.id in self._parents and not may_be_unreadable(model) else ""
        content = self._check_with_follow_ups(model)
        self._inputs.concurrent_writes.remember(
            model.id, model.relation, state.table_digest or content.digest, stamp
        )
        try:
            # The model's pre-hooks, or another thread's hooks, have run since the check before its build.
            self._inputs.require_unaltered_parents(model)
            self._inputs.require_undisturbed_parents(model)
        except UnwritableError as exc:
            self._results.append_replaced_model(model.id)
            notes = [_UNRECORDED_NOTE]
            if with_values.export is not None:
                notes.append(quarantine_relation(model, with_values, (), should_empty=True))
            raise self._record_refusal(model, exc.cause, *notes) from exc
        self._report_build(model, content)

    def _check_exposing_views(
        self, model: DbtModel, undeclared: Sequence[ColumnAnnotationSpec] = (), *, has_copies: bool = False
    ) -> None:
        """Drop the export views that expose a built model's rows, and refuse the model if one isn't selected."""
        permitted = self._plan.models[model.id]
        problems, warnings = self._exposed.check_built_model(
            model, permitted, undeclared, has_copies=has_copies
        )
        self._states[model.id].warnings += warnings
        if problems:
            self._results.append_replaced_model(model.id)
            others = [problem.message for problem in problems[1:]]
            raise self._record_refusal(model, problems[0], *others, _UNRECORDED_NOTE)

    def _check_with_follow_ups(self, model: DbtModel) -> MeasuredVersion:
        while True:
            try:
                return self._check_built_model(model)
            except UndeclaredSourcesError as exc:
                self._check_exposing_views(model, exc.columns)
                self._declare_built_columns(model, exc)

    def _check_built_model(self, model: DbtModel) -> MeasuredVersion:
        """Return the content to record. An unrestricted model's rows don't have to be readable."""
        permitted = self._plan.models[model.id]
        if not (is_unrestricted(permitted) and may_be_unreadable(model)):
            return self._check_and_measure(model, permitted)
        try:
            if not has_side_effects_when_read(model):
                return self._check_and_measure(model, permitted)
        except UndeclaredSourcesError:
            raise
        except Exception:  # noqa: BLE001, S110  # each driver has its own exceptions
            pass
        content = describe_without_reading(model)
        self._trace_built_columns(model, content.columns)
        return content

    def _check_and_measure(self, model: DbtModel, permitted: PermittedOutput) -> MeasuredVersion:
        state = self._states[model.id]
        with_values = replace(permitted, values=self._plan.values)
        # The table contains all partitions, so its digest wouldn't match any single partition.
        may_hash = model.id not in self._plan.without_digest
        should_hash = may_hash and not permitted.partition
        scans = plan_scans(model, permitted, self._self_test)
        with model.read_committed_state():
            relation = open_relation(model, uses_python=uses_python_functions(model, permitted))
            self._trace_built_columns(model, list(relation.names))
            violation = relation.find_violation(with_values) if has_restrictions(permitted) else None
            content = UNBOUND
            if not violation:
                state.warnings += _describe_misplaced_backups(model, permitted)
                content = measure_model(
                    model,
                    relation,
                    permitted,
                    is_restricted=bool(permitted.obligations or state.withheld.columns),
                    should_hash=should_hash and scans.can_hash,
                )
                if (
                    may_hash
                    and permitted.partition
                    and permitted.asset in self._plan.relations.filtered_outputs
                ):
                    state.table_digest = hash_whole_table(model)
        if violation:
            outcome = quarantine_relation(model, with_values, state.withheld.query_columns)
            raise self._record_refusal(model, violation, outcome)
        self._tracer.known.update(model.name, relation.names)
        state.warnings += clear_statistics(model.name, relation, permitted)
        state.warnings += filter(None, [scans.hash_failure])
        return content

    def _trace_built_columns(self, model: DbtModel, columns: Sequence[str]) -> None:
        """Raise `UndeclaredSourcesError` if a built column of an unrestricted model would lose its class."""
        if (batch := self._states[model.id].unrestricted) is not None:
            # A microbatch model has no SQL of its own, and its batches' connections are closed.
            compiled = model if model is batch else DbtModel(model.adapter, batch.node, batch.context)
            withhold_derived_columns(compiled, self._plan.models[model.id], self._tracer, columns)
            self._source_classes.require_declared(compiled, self._plan.models[model.id], columns)

    def _declare_built_columns(self, model: DbtModel, error: UndeclaredSourcesError) -> None:
        """Continue under a permit that has the classes of a built model's columns, or refuse to record the model."""
        state = self._states[model.id]
        self._results.append_replaced_model(model.id)
        if self._follow_up is None or state.follow_ups >= FOLLOW_UPS_MAX:
            raise self._record_refusal(model, error.cause, _UNRECORDED_NOTE) from error
        with self._lock:
            self._undeclared[model.id] = error.columns
            state.follow_ups += 1
        with self._follow_up_lock:
            self._update_plan(model.id)
            problem = self._plan.stopped.get(model.id)
            state.revision = self._plan.revision
        # A model that was already restricted is checked against its new permit next.
        if problem is None and state.unrestricted and not is_unrestricted(self._plan.models[model.id]):
            problem = error.cause
        if problem is not None:
            raise self._record_refusal(
                model, problem, _UNRECORDED_NOTE, self.on_build_bypassed(model)
            ) from error

    def _report_build(self, model: DbtModel, content: MeasuredVersion) -> None:
        permitted = self._plan.models[model.id]
        state = self._states[model.id]
        outdated = [name for name in self._tracer.outdated.get(model.id, ()) if name in content.columns]
        # A follow-up decision has replaced the remembered lineage.
        if outdated and not state.follow_ups:
            keeps_rows = model.is_incremental_or_snapshot and model.kind != "snapshot"
            state.outdated = describe_outdated_classes(permitted.asset, outdated, keeps_rows=keeps_rows)
            state.warnings.append(state.outdated)
        if model.has_kept_rows is not None:
            has_other_rows = model.reads_itself or model.settings.has_foreign_rows
            self._keeps_older_rows[model.id] = model.has_kept_rows or has_other_rows
        has_older_rows = self._keeps_older_rows.get(model.id, False)
        if has_older_rows and model.id in self._untraced.with_changed_rows:
            content = replace(content, media_type=content.media_type + CHANGED_ROWS_SUFFIX)
        definition = digest_definition(model, state.definition)
        result = describe_content(
            model, content, permitted, state.withheld.columns, definition, table_digest=state.table_digest
        )
        self._append_result(
            replace(
                self._untraced.mark_result(model, result, keeps_rows=has_older_rows),
                rows_withheld=state.withheld.rows,
                set_aside=state.backup,
                keeps_rows=has_older_rows,
                warnings=list(dict.fromkeys(state.warnings)),
                returned=state.returned,
                failure_tables=state.failure_tables,
                revision=state.revision,
                earlier_inputs=self._inputs.list_earlier_versions(),
            )
        )

    def on_build_bypassed(self, model: DbtModel) -> str:
        """Remove disallowed data from a table that a plugin kept or cloned, and return a message about what remains."""
        permitted = self._plan.models.get(model.id)
        if permitted is None or not has_restrictions(permitted) or model.get_relation() is None:
            return ""
        with_values = replace(permitted, values=self._plan.values)
        with model.read_committed_state():
            relation = open_relation(model, uses_python=uses_python_functions(model, permitted))
            if not relation.find_violation(with_values):
                return ""
        if model.is_incremental_or_snapshot and not model.is_local:
            return "The table was kept for its history, so its disallowed data is still readable."
        return quarantine_relation(model, with_values, ())

    def on_hidden_source(self, node: Any, source: Any) -> None:
        # A command that only compiles or tests has no manifest here.
        if self._manifest is None or not (node.is_ephemeral_model or node.unique_id in self._plan.models):
            return
        if not is_protected_in_project(self._manifest, self._source_classes, node, source):
            request = FollowUpRequest(self._plan.revision, {}, hidden_source=source.unique_id)
            response = self._follow_up(request) if self._follow_up is not None else None
            if response is not None and response.is_source_unknown:
                return
        cause = describe_hidden_source(node, source)
        if not node.is_ephemeral_model:
            self._report_problem(node.unique_id, cause)
        raise get_dbt_error_class()(f"Comity: {cause.message}")

    def on_model_reached(self, unique_id: str, *, is_skipped: bool) -> None:
        self._results.append_reached_model(unique_id, is_skipped=is_skipped)
        if not is_skipped:
            self._attempted.add(unique_id)

    def on_before_test(self, test: DbtModel) -> None:
        if problem := self._undeclared_exports.explain_exposed_failures(test):
            raise test.build_dbt_error(f"Comity: {problem}")

    def explain_untestable_column(self, test: DbtModel) -> str:
        built = [self._find_built_columns(test, parent) for parent in test.parents]
        return error_hints.explain_untestable_column(test, built)

    def _find_built_columns(self, reader: DbtModel, model: str) -> BuiltColumns | None:
        """Return what this step withheld from a model or, if it doesn't build the model, what an earlier one did."""
        if permitted := self._plan.models.get(model):
            with self._lock:
                result = self._results.read_latest().get(model)
            return BuiltColumns(permitted.asset, result.columns, result.columns_withheld) if result else None
        node = self._manifest.nodes.get(model) if self._manifest is not None else None
        if node is None or not (write := self._rules.find_write(identify_relation(reader.adapter, node))):
            return None
        withheld = [each.column for each in write.build.protections if each.kind == "withheld"]
        return (
            BuiltColumns(
                write.asset, [name for name in write.build.columns if name not in withheld], withheld
            )
            if write.build.columns
            else None
        )

    def explain_error(self, model: DbtModel, error: Exception) -> str:
        state = self._states.get(model.id)
        if state is not None and state.problem:
            return ""
        # A unit test depends on the model that it tests, but its fixtures have the columns of that model's inputs.
        parents = (
            sorted(find_dbt_ancestors(self._graph, model.parents)) if model.is_unit_test else model.parents
        )
        built = list(filter(None, (self._find_built_columns(model, parent) for parent in parents)))
        with self._lock:
            withheld = sorted(state.withheld.columns) if state is not None else []
        return error_hints.explain_error(model, error, built, self._plan.models.get(model.id), withheld)

    def _get_permit_values(self, model: DbtModel) -> PermitValues | None:
        """Return the pseudonym keys and filter lists that are needed to apply a model's permit.

        The result also says which filter lists were already applied upstream. If any upstream table has kept rows from
        earlier runs, no list is marked as applied, because those rows may not have been filtered.
        """
        values = self._plan.values
        if values is None or not any(
            map(self._keeps_older_rows.get, find_dbt_ancestors(self._graph, model.parents))
        ):
            return values
        earlier = {
            asset: replace(history, replaced=clear_applied_lists(history.replaced))
            for asset, history in values.earlier.items()
        }
        return replace(values, earlier=earlier)

    def _collect_withheld_upstream_columns(self, model: DbtModel) -> set[str]:
        """Return the columns that this run has withheld from the ancestors of an incremental model or snapshot."""
        if not model.is_incremental_or_snapshot:
            return set()
        with self._lock:
            withheld = {
                name: set(state.withheld.columns)
                for name, state in self._states.items()
                if state.withheld.columns
            }
        ancestors = find_dbt_ancestors(self._graph, model.parents) if withheld else ()
        return {column for name in ancestors for column in withheld.get(name, ())}

    def _explain_retained_classes(self, model: DbtModel, cause: CodedReason) -> str:
        if cause.code != "personal_kept":
            return ""
        ancestors = find_dbt_ancestors(self._graph, [model.id])
        with self._lock:
            results = dict(self._results.read_latest())
        # A model that was just built without any personal column can't be the cause.
        for key in ancestors & results.keys() & self._plan.models.keys():
            if not results[key].problem and not has_personal_column(
                results[key].columns, self._plan.models[key]
            ):
                ancestors.remove(key)
        return describe_retained_classes(self._graph, ancestors)

    def _record_refusal(self, model: DbtModel, cause: CodedReason, *more: str) -> Exception:
        asset = self._plan.models[model.id].asset
        ancestors = find_dbt_ancestors(self._graph, model.parents) if cause.code == "personal_kept" else ()
        notes = [self._states[name].outdated for name in sorted(ancestors) if name in self._states]
        more = (*more, self._explain_retained_classes(model, cause))
        message = " ".join(
            [f"{asset}:", *filter(None, notes), as_sentence(cause.message), *filter(None, more)]
        )
        problem = CodedReason(cause.code, {"asset": asset, **cause.parameters}, message=message)
        with self._lock:
            state = self._states[model.id]
            state.problem = state.problem or problem
        if state.problem is problem:
            self._report_problem(model.id, problem, state.returned)
        return model.build_dbt_error(f"Comity: {problem.message}")

    def _report_problem(
        self, model: str, problem: CodedReason, returned: ReturnedColumns | None = None
    ) -> None:
        self._append_result(
            ModelResult(model, "", 0, "", 0, [], "nothing", [], 0, problem, returned=returned)
        )

    def _append_result(self, built: ModelResult) -> None:
        with self._lock:
            self._results.append(built)


def _describe_misplaced_backups(model: DbtModel, permitted: PermittedOutput) -> list[str]:
    """Return a warning for each backup that an export's readers may be able to read, now or after the next grant."""
    backups = list_backups(model) if permitted.export is not None else ()
    return [backup.describe() for backup in backups if backup.is_in_model_schema or backup.may_have_readers]


def _lacks_allowlist(permitted: PermittedOutput) -> bool:
    return permitted.has_allowlist and not permitted.columns
