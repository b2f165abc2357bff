"""Checks the export views that show a model's rows, before and after that model is built.

Such a view shows the new rows at once, even if the command doesn't select it, skips it, or refuses it. The view was
checked against the model's previous record, so it must not read a column that has gained a class, or rows that have
lost a mask or a filter. Its values are also scanned for PII, and compared with what untraced code can read. If a
build fails or is killed after it has changed the model's table, no record describes the rows, so the view is dropped.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, split_source
from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import InputRelation
from comity.node.client.stored_data_schemas import EXPORT_PROTECTION
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.record_comparison import compare_with_record
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.scans import plan_scans
from comity.steps.dbt.self_test import SelfTest
from comity.steps.dbt.stored_views import list_mentioned_models, trace_stored_query
from comity.steps.dbt.table_changes import drop_relation
from comity.steps.dbt.untraced_models import UNTRACED_CODE
from comity.steps.dbt.untraced_values import UntracedValues
from comity.steps.dbt.view_records import list_source_names
from comity.steps.enforcement.column_names import find_allowed_columns
from comity.steps.enforcement.export_checks import require_no_pii
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, needs_pii_scan
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error


def list_shown_nodes(manifest: Any, export: str) -> list[Any]:
    """Return an export's node and, if it is a view, the nodes whose rows it shows."""
    nodes: list[Any] = []
    queue = [export]
    for key in queue:
        node = manifest.nodes.get(key) or manifest.sources[key]
        nodes.append(node)
        if node.config.get("materialized") == "view":
            queue.extend(set(list_direct_inputs(manifest.flat_graph, key)).difference(queue))
    return nodes


class ExposedViews:
    """The check of one dbt process. dbt's threads can share an instance.

    Args:
        explain_outdated: Returns the node's reason why a view must not show a model's new rows, if there is one.
    """

    def __init__(
        self,
        plan: DbtPlan,
        manifest: Any,
        untraced: UntracedValues,
        self_test: SelfTest,
        explain_outdated: Callable[[DbtModel, DbtModel], str] = lambda _view, _model: "",
    ) -> None:
        self._plan = plan
        self._explain_outdated = explain_outdated
        self._manifest = manifest
        self._untraced = untraced
        self._self_test = self_test
        self._ids = {name: key for key, name in plan.names.items()}
        self._selected = {*plan.models, *plan.predicted, *plan.stopped, *plan.left_out}
        self._enforced = RelationRules(plan.relations)
        self._recorded = RelationRules(replace(plan.relations, writes=plan.relations.export_writes))
        self._lock = threading.Lock()
        self._stored_parents: dict[str, set[str]] = {}
        self._unscanned = set[str]()
        """The selected exports that show new rows. Their own builds scan them, unless dbt doesn't get that far."""

    def is_shown(self, model: DbtModel) -> bool:
        """Check whether an export may be a view of a model."""
        return model.id in self._exports_by_model

    def require_safe_build(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` if it is already known that an unselected view would expose a model's new rows."""
        # PostgreSQL drops the views of a relation that dbt replaces.
        if model.dialect == "postgres" and model.materialized in ("table", "view"):
            return
        for view in self._list_views(model):
            if view.id in self._selected or not self._is_enforced(view):
                continue
            name = view.node.name
            if not self._list_permits(view) and self._untraced.has_untraced_values(model):
                problem = f"The export {name} is a view of these rows, which {UNTRACED_CODE} writes."
                fix = f"This step can't look up the export's permit, so select {name} in the same run."
                raise build_unwritable_error(NOT_ENFORCEABLE, problem, fix)
            if cause := self._compare_with_record(view, model, permitted, ()):
                # Selecting the view wouldn't bring its rows up to date.
                if cause.code == "input_without_lineage":
                    raise UnwritableError(cause)
                fix = f"If the change is a mistake, undo it. Otherwise, select {name} in the same run."
                raise UnwritableError(replace(cause, message=f"{cause.message} {fix}"))

    def check_built_model(
        self,
        model: DbtModel,
        permitted: PermittedOutput,
        undeclared: Sequence[ColumnAnnotationSpec] = (),
        *,
        has_copies: bool = False,
    ) -> tuple[list[CodedReason], list[str]]:
        """Drop the enforced views that expose a built model's rows.

        Args:
            undeclared: The sources of the model's columns, if they show that the permit lacks a class.
            has_copies: Whether untraced code has copied personal values into the model.

        Returns:
            The causes for the unselected views, which refuse the model, and a warning for each selected view.
        """
        problems = list[CodedReason]()
        warnings = list[str]()
        for view in self._list_views(model):
            is_selected = view.id in self._selected
            is_enforced = self._is_enforced(view)
            # An export that is built in audit mode gets its own prediction.
            if not is_enforced and (is_selected or not self._plan.in_audit_mode):
                continue
            with view.read_committed_state():
                # The build may have dropped or broken the view, which then shows nothing.
                if not view.find_table_columns(view.stored_rows):
                    continue
                cause = self._compare_with_record(view, model, permitted, undeclared)
            if cause is None and (has_copies or not is_selected):
                cause = self._check_values(view)
            if cause is None:
                if is_selected:
                    self._unscanned.add(view.id)
                continue
            if is_enforced:
                cause = replace(cause, message=f"{cause.message} {drop_export_view(view)}")
            if is_selected:
                warnings.append(cause.message)
            else:
                problems.append(cause)
        return problems, warnings

    def check_unbuilt_views(self, adapter: Any, built: Iterable[str]) -> Iterator[str]:
        """Check the selected views that dbt has skipped or failed, and yield a warning for each dropped one."""
        for key in sorted(self._unscanned.difference(built)):
            with adapter.connection_named("comity"):
                view = DbtModel(adapter, self._manifest.nodes[key], {})
                if cause := self._check_values(view):
                    yield f"{cause.message} {drop_export_view(view)}"

    def check_altered_models(self, adapter: Any, results: ModelResultsFile) -> Iterator[str]:
        """Drop the export views that show what another node has written to a table, and yield a warning for each."""
        for key, writes in sorted(results.read_hook_writes().items()):
            if key not in self._exports_by_model:
                continue
            with adapter.connection_named("comity"):
                model = DbtModel(adapter, self._manifest.nodes[key], {})
                content = hash_model_table(model)
                if content is not None and content.digest == writes[0].digest:
                    continue
                # A selected view may have been created in this step, so that the node doesn't know it yet.
                for export in self._exports_by_model[key]:
                    view = DbtModel(adapter, self._manifest.nodes[export], {})
                    if export not in self._plan.models or getattr(view.get_relation(), "type", "") != "view":
                        continue
                    if cause := self._check_values(view):
                        self._unscanned.discard(export)
                        yield f"{cause.message} {drop_export_view(view)}"

    def list_unfinished_models(self, selected: Collection[str]) -> set[str]:
        """Return the shown models that an earlier step may have changed without a record, and that no other writes."""
        unfinished = set[str]()
        # A preview's records may be production's.
        for key in () if self._plan.is_preview else self._exports_by_model:
            recorded = self._find_record(key)
            # A build in audit mode has checked its views, and leaves no record to compare with.
            if recorded is None or "audit_mode" in recorded.gaps:
                continue
            has_gap = not {"unfinished_start", "lost_write"}.isdisjoint(recorded.gaps)
            if has_gap and (key in selected or not recorded.is_being_written):
                unfinished.add(key)
        return unfinished

    def check_unrecorded_models(
        self, adapter: Any, keys: Iterable[str], overwritten: Collection[str] = ()
    ) -> Iterator[str]:
        """Drop the export views that show rows from an attempt that left no record, and yield a warning for each.

        Args:
            keys: The models that were attempted, whether or not their tables have changed.
            overwritten: The models whose tables this step is known to have replaced.
        """
        for key in sorted(self._exports_by_model.keys() & keys):
            with adapter.connection_named("comity"):
                model = DbtModel(adapter, self._manifest.nodes[key], {})
                views = self.list_enforced_views(model)
                recorded = self._find_record(key)
                if not views or (comparison := compare_with_record(model, recorded)) == "same":
                    continue
                is_overwritten = key in overwritten or (
                    recorded is not None and "lost_write" in recorded.gaps
                )
                for view in views:
                    if comparison == "changed" or is_overwritten:
                        cause = self._check_recorded_rows(view, model)
                    else:
                        # Without a hash, only the values can show that the attempt has exposed something.
                        cause = self._check_values(view)
                    if cause is not None:
                        self._unscanned.discard(view.id)
                        yield f"{cause.message} {drop_export_view(view)}"

    def _check_recorded_rows(self, view: DbtModel, model: DbtModel) -> CodedReason | None:
        """Explain why a view can't show a model's unrecorded rows, unless it still has its own recorded rows."""
        recorded = self._find_record(view.id)
        content = hash_model_table(view) if recorded and recorded.digest else None
        if recorded and content and content.digest == recorded.digest:
            return None
        name = model.node.name
        message = (
            f"The export {view.node.name} is a view of {name}, which has changed without a record since a build was"
            f" started. Its rows can't be checked until {name} has been built again."
        )
        return CodedReason("content_changed", message=message)

    # Which views show a model

    def _find_record(self, key: str) -> InputRelation | None:
        return self._plan.view_records.get(self._plan.names.get(key, ""))

    def load_stored_parents(self, adapter: Any) -> None:
        """Find the models that the stored queries of views from audit mode mention, because no record lists them."""
        with self._lock:
            if self._stored_parents or self._manifest is None:
                return
            records = self._plan.view_records.values()
            pending = [self._ids.get(each.asset, "") for each in records if "audit_mode" in each.gaps]
            for key in pending:
                if key in self._manifest.nodes and key not in self._stored_parents:
                    view = DbtModel(adapter, self._manifest.nodes[key], {})
                    self._stored_parents[key] = list_mentioned_models(view, self._manifest)
                    pending += self._stored_parents[key]
            if self._stored_parents:
                vars(self).pop("_exports_by_model", None)

    def _list_parents(self, key: str) -> set[str]:
        """Return the models that a view reads, according to its record or to the project, which may have changed."""
        parents = set(self._stored_parents.get(key, ()))
        if recorded := self._find_record(key):
            parents.update(self._ids.get(name, "") for name in list_source_names(recorded))
        if self._manifest.nodes[key].config.get("materialized") == "view":
            parents.update(list_direct_inputs(self._manifest.flat_graph, key))
        return {parent for parent in parents if parent in self._manifest.nodes}

    @cached_property
    def _exports_by_model(self) -> dict[str, list[str]]:
        exports = defaultdict[str, list[str]](list)
        for export, role in sorted(self._plan.roles.items()):
            if role != "export" or self._manifest is None or export not in self._manifest.nodes:
                continue
            shown = [export]
            for key in shown:
                shown.extend(self._list_parents(key).difference(shown))
            for key in shown[1:]:
                exports[key].append(export)
        return exports

    def _list_views(self, model: DbtModel) -> list[DbtModel]:
        """Return the existing views that show a model's rows, and that were built as exports."""
        views = list[DbtModel]()
        for key in self._exports_by_model.get(model.id, ()):
            view = DbtModel(model.adapter, self._manifest.nodes[key], {})
            if (
                self._recorded.find_write(view.relation)
                and getattr(view.get_relation(), "type", "") == "view"
            ):
                views.append(view)
        return views

    def list_enforced_views(self, model: DbtModel) -> list[DbtModel]:
        return list(filter(self._is_enforced, self._list_views(model)))

    def _is_enforced(self, view: DbtModel) -> bool:
        write = self._enforced.find_write(view.relation)
        return write is not None and EXPORT_PROTECTION in write.build.protections

    # What has changed since the model's record

    def _compare_with_record(
        self,
        view: DbtModel,
        model: DbtModel,
        permitted: PermittedOutput,
        undeclared: Sequence[ColumnAnnotationSpec],
    ) -> CodedReason | None:
        """Explain what a view would show of a model that the model's previous record didn't describe."""
        problem = f"The export {view.node.name} is a view of {model.node.name}"
        if lost := self._list_lost_rules(view, model):
            message = f"{problem}, whose rows would no longer pass through {format_truncated_list(lost)}."
            return CodedReason(NOT_ENFORCEABLE, message=message)
        if outdated := self._explain_outdated(view, model):
            return CodedReason("input_without_lineage", message=f"{problem}. {outdated}")
        gained = self._find_gained_classes(model, permitted, undeclared)
        shown = self._trace_shown_columns(view.id, model, set(gained), (view.id,)) if gained else {}
        columns = sorted(set[str]().union(*shown.values()))
        if not columns:
            return None
        classes = sorted(set[str]().union(*(gained[name] for name in columns)))
        message = (
            f"{problem}, and may show {format_truncated_list([f'`{name}`' for name in columns])}, which now has the"
            f" class {format_truncated_list(classes)}."
        )
        return CodedReason("personal_kept" if PERSONAL in classes else NOT_ENFORCEABLE, message=message)

    def _list_lost_rules(self, view: DbtModel, model: DbtModel) -> list[str]:
        """Return the masks and filters that an export has inherited through a model, and that its build omits."""
        export = self._find_record(view.id)
        previous = self._find_record(model.id)
        if export is None or previous is None:
            return []
        lost = _name_rules(export.restrictions) & _name_rules(previous.restrictions)
        upstream = [previous.asset]
        for name in upstream:
            key = self._ids.get(name, "")
            if name in self._plan.reads:
                permitted = self._plan.predicted.get(key) or self._plan.models.get(key)
                lost -= _name_rules(permitted.obligations if permitted else ())
                upstream.extend(set(self._plan.reads[name]).difference(upstream))
            elif name in self._plan.view_records:
                lost -= _name_rules(self._plan.view_records[name].restrictions)
        return sorted(lost)

    def _find_gained_classes(
        self, model: DbtModel, permitted: PermittedOutput, undeclared: Sequence[ColumnAnnotationSpec]
    ) -> dict[str, set[str]]:
        """Return the classes that a model's columns lack in its previous record, keyed by lowercase column name."""
        previous = self._find_record(model.id)
        recorded = {name.lower(): each for name, each in previous.column_classes.items()} if previous else {}
        sources = {note.name.lower(): note.sources for note in undeclared}
        names = model.find_table_columns(model.stored_rows) or []
        gained = defaultdict[str, set[str]](set)
        for name in find_allowed_columns(names, permitted, model.engine.fold_case):
            column = name.lower()
            # An export view lists its columns, so an untraceable one is assumed not to read a new column.
            if not model.is_local and recorded and column not in recorded:
                continue
            origins = [name, *sources.get(column, ())]
            keys = set[str]().union(*map(compute_matching_hex_keys, origins))
            for entry in permitted.classed:
                has_class = ALL_COLUMNS in origins or not keys.isdisjoint(split_column_keys(entry.made))
                if has_class and entry.column_class not in (PLAIN, *recorded.get(column, ())):
                    gained[column].add(entry.column_class)
        return gained

    def _trace_shown_columns(
        self, key: str, model: DbtModel, columns: set[str], path: tuple[str, ...]
    ) -> dict[str, set[str]]:
        """Map the lowercase columns of a view to those among a model's `columns` that they are derived from."""
        if key == model.id:
            return {name: {name} for name in columns}
        by_table = defaultdict[str, list[dict[str, set[str]]]](list)
        for parent in self._list_parents(key).difference(path):
            if shown := self._trace_shown_columns(parent, model, columns, (*path, parent)):
                by_table[self._manifest.nodes[parent].alias.lower()].append(shown)
                by_table[""].append(shown)
        view = DbtModel(model.adapter, self._manifest.nodes[key], {})
        if not by_table or not (names := view.find_table_columns(view.stored_rows)):
            return {}
        traced = trace_stored_query(view, names)
        if traced is None:
            return {name.lower(): columns for name in names}
        derived = defaultdict[str, set[str]](set)
        for name, sources in traced.columns:
            for table, source in map(split_source, sources):
                # An unknown table, such as dbt's view of a model's latest version, may have any parent's rows.
                for shown in by_table.get(table.rpartition(".")[2], by_table[""]):
                    found = columns if source == ALL_COLUMNS else shown.get(source.lower(), set())
                    derived[name.lower()] |= found
        return {name: found for name, found in derived.items() if found}

    # The values that a view shows

    def _list_permits(self, view: DbtModel) -> list[PermittedOutput]:
        """Return an export's permits. There are none if the export is unselected and outside a worker's token."""
        if view.id in self._plan.models and not self._plan.in_audit_mode:
            return [self._plan.models[view.id]]
        recorded = self._find_record(view.id)
        return [each for each in recorded.permits if each.export is not None] if recorded else []

    def _check_values(self, view: DbtModel) -> CodedReason | None:
        """Scan and compare an export view's values as its own build would, and return the cause of a refusal."""
        problem = f"The export {view.node.name} is a view of rows that a build may have changed."
        unchecked = CodedReason(NOT_ENFORCEABLE, message=f"{problem} Comity can't check its values.")
        permits = self._list_permits(view)
        if not permits and self._untraced.has_untraced_values(view):
            return unchecked
        try:
            for permitted in permits:
                self._require_clean_values(view, permitted)
        except UnwritableError as exc:
            return replace(exc.cause, message=f"{problem} {as_sentence(exc.cause.message)}")
        except EngineFailedError:
            return unchecked
        return None

    def _require_clean_values(self, view: DbtModel, permitted: PermittedOutput) -> None:
        can_scan = (
            needs_pii_scan(permitted) and not plan_scans(view, permitted, self._self_test).search_failure
        )
        with view.read_committed_state():
            if not view.find_table_columns(view.stored_rows):
                return
            self._untraced.require_no_copies(view, permitted, view.stored_rows)
            if can_scan and view.is_listed:
                with view.engine.translate_errors(f"Cannot scan {view.name}", hide_values=True):
                    findings = EngineRows(view.engine, view.stored_rows, "restricted").scan_for_pii(permitted)
                require_no_pii(findings, permitted)


def _name_rules(rules: Iterable[CodedReason]) -> set[str]:
    """Name each mask, filter, or minimum by its policy setting and its list, regardless of its columns."""
    names = set[str]()
    for rule in rules:
        suffix = f" with {rule.parameters['list']}" if "list" in rule.parameters else ""
        names.add(f"`{get_setting_name(rule.code)}`{suffix}")
    return names


def drop_export_view(view: DbtModel) -> str:
    # The project may now configure the export as a table, which dbt would try to drop instead.
    outcome = drop_relation(view, is_view=True)
    return (
        f"{outcome} To create the export {view.node.name} again, build with `--select +{view.node.name}`. Add"
        " `--full-refresh` if an incremental model upstream has rows without a record."
    )
