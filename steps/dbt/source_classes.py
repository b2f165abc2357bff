"""Passes on the classes that a dbt source's columns have elsewhere in the project, although no record links them.

A source may name the table of one of the project's own models or seeds. A policy may also classify a column only in the
staging model that selects it, and not in the source.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, split_source
from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    compute_exemption_key,
    filter_listed_columns,
)
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.dbt.column_copies import find_node_table, has_key, list_declared_keys
from comity.steps.dbt.lost_classes import UndeclaredSourcesError
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_tracer import trace_with_tables
from comity.steps.dbt.own_sources import find_views_of_own_sources, list_live_views, name_table
from comity.steps.dbt.personal_keys import PersonalKeys, compute_listed_key
from comity.steps.dbt.plan import DbtPlan
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.export_checks import build_personal_data_error
from comity.steps.engines.lost_classes import split_column_keys
from comity.steps.tables.formats import build_unwritable_error

type ClassesByName = dict[str, list[str]]


class SourceClasses:
    """The classes of one project's sources. dbt's threads can share an instance.

    Args:
        fetch: Returns the classes that the node knows for a model's columns, given the model's unique ID.
    """

    def __init__(
        self, plan: DbtPlan, manifest: Any = None, fetch: Callable[[str], ClassesByName] = lambda _: {}
    ) -> None:
        self._plan = plan
        self._manifest = manifest
        self._fetch = fetch
        self._fetched: dict[str, ClassesByName] = {}

    @cached_property
    def _policy_keys(self) -> PersonalKeys:
        ids = {name: key for key, name in self._plan.names.items()}
        return PersonalKeys.from_policy(self._plan.relations, ids)

    @cached_property
    def _staged_keys(self) -> dict[str, set[str]]:
        """For each source, the personal keys of the models that read nothing else."""
        keys = defaultdict[str, set[str]](set)
        for reader in self._plan.names.keys() & self._manifest.nodes.keys():
            inputs = list_direct_inputs(self._manifest.flat_graph, reader)
            if len(inputs) == 1 and inputs[0] in self._manifest.sources:
                keys[inputs[0]].update(self._policy_keys.by_node.get(reader, ()))
                keys[inputs[0]] |= list_declared_keys(self._manifest, reader)
        return keys

    @cached_property
    def _builders(self) -> dict[str, str]:
        """The model, seed, or snapshot that builds each table, by `_name_table`."""
        return {
            _name_table(node): key for key, node in self._manifest.nodes.items() if key in self._plan.names
        }

    @cached_property
    def _views_of_own_sources(self) -> dict[str, list[str]]:
        return find_views_of_own_sources(self._manifest.flat_graph)

    def require_no_live_export(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Refuse an export view that reads a model through a source, and so would show its new rows unchecked."""
        if permitted.export is None or self._manifest is None or not self._views_of_own_sources:
            return
        for view in list_live_views(self._manifest.flat_graph, model.id):
            for built in self._views_of_own_sources.get(view, ()):
                name = self._manifest.nodes[built].name
                problem = (
                    f"The export is a view, and {self._manifest.nodes[view].name} reads {name} through a source, so"
                    f" the export would show each new build of {name} without a check."
                )
                fix = f"Make the export a table, or read {name} with `ref`. An existing view stays readable until then."
                raise build_unwritable_error("restriction_not_enforceable", problem, fix)

    def find_keys(self, source: str, reader: str) -> dict[str, set[str]]:
        """Return the keys of a source's classified columns by class, except those that a reader's policy has."""
        keys = defaultdict[str, set[str]](set)
        if self._manifest is None or (node := self._manifest.sources.get(source)) is None:
            return keys
        keys[PERSONAL].update(self._staged_keys.get(source, ()))
        if builder := self._builders.get(_name_table(node)):
            if builder not in self._fetched:
                self._fetched[builder] = self._fetch(builder)
            for name, classes in self._fetched[builder].items():
                for each in classes:
                    keys[each].add(compute_listed_key(name))
            # The step may build that model too, before or after its reader.
            permitted = self._plan.predicted.get(builder) or self._plan.models.get(builder)
            for entry in permitted.classed if permitted else ():
                keys[entry.column_class] |= split_column_keys(entry.made)
        keys[PERSONAL] -= self._policy_keys.collect([reader])
        return {name: each for name, each in keys.items() if each and name != PLAIN}

    def find_classified_columns(self, model: DbtModel) -> dict[tuple[str, str], set[str]]:
        """Return the additional classes of the source columns that a SQL model can read, by table and column."""
        classes = defaultdict[tuple[str, str], set[str]](set)
        if self._manifest is None or model.kind in ("seed", "python"):
            return classes
        for source in list_direct_inputs(self._manifest.flat_graph, model.id):
            if not (keys := self.find_keys(source, model.id)):
                continue
            node = self._manifest.sources[source]
            table = find_node_table(model.adapter, node) or node.relation_name
            for name in model.find_table_columns(table) or ():
                if found := {data_class for data_class in keys if has_key(name, keys[data_class])}:
                    classes[_name_table(node), name.lower()] = found
        return classes

    def require_declared(
        self, model: DbtModel, permitted: PermittedOutput, built: Sequence[str] | None = None
    ) -> None:
        """Check a model's query, or its `built` columns, for classes that its permit lacks.

        Raises:
            `UndeclaredSourcesError`: with the classes that a follow-up decision has to add.
            `UnwritableError`: if an export's allowlist has a column that would be personal.
        """
        if not (classified := self.find_classified_columns(model)):
            return
        made = {entry.column_class: split_column_keys(entry.made) for entry in permitted.classed}
        missing = defaultdict[str, set[str]](set)
        reasons: dict[str, str] = {}
        for name, sources in trace_with_tables(model, built).columns:
            exemption = compute_exemption_key(permitted.asset, escape_column_name(name)).hex()
            for (table, column), classes in classified.items():
                if not any(_may_be_column(source, table, column) for source in sources):
                    continue
                for each in classes:
                    keys = made.get(each, set[str]())
                    if not has_key(name, keys) and exemption not in keys:
                        missing[name].add(each)
                        reasons[name] = (
                            f"may be derived from `{column}` in {table}, which is {each} in another model"
                        )

        # A withheld column isn't stored, and the policy has already decided on an exempt one.
        exempt = filter_listed_columns(missing, permitted.exempt)
        names = [name for name in permitted.filter_allowed_columns(list(missing)) if name not in exempt]
        unchanged = set(names) - find_replaced_columns(names, permitted)
        if permitted.has_allowlist and (
            personal := [name for name in unchanged if PERSONAL in missing[name]]
        ):
            raise build_personal_data_error({name: reasons[name] for name in sorted(personal)}, permitted)
        if names:
            findings = format_truncated_list([f"`{name}` {reasons[name]}" for name in names])
            message = (
                f"These columns need a class: {findings}. Read that model with `ref`, or declare the class in each"
                " column's `meta`, so that builds need no follow-up decision."
            )
            notes = [ColumnAnnotationSpec(name, sorted(missing[name])) for name in names]
            raise UndeclaredSourcesError(CodedReason("columns_undeclared", message=message), notes)


def _name_table(node: Any) -> str:
    return name_table(node.relation_name or node.unique_id)


def _may_be_column(source: str, table: str, column: str) -> bool:
    """Check whether a traced source, which doesn't always name its table, may be a given column."""
    source_table, name = split_source(source)
    return source_table in ("", table) and name.lower() in (ALL_COLUMNS, column)
