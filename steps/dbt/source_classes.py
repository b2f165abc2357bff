"""Passes on the class `personal` to a dbt source's readers, if only its staging model classifies the column."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Any

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, name_table, split_source
from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.libraries.sql_tracing.dbt_own_sources import find_own_sources
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    compute_exemption_key,
    filter_listed_columns,
)
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.dbt.column_copies import find_node_table, has_key, list_declared_keys
from comity.steps.dbt.lost_classes import UndeclaredSourcesError
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_tracer import trace_with_tables
from comity.steps.dbt.personal_keys import PersonalKeys
from comity.steps.dbt.plan import DbtPlan
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.export_checks import build_personal_data_error
from comity.steps.engines.lost_classes import split_column_keys


@dataclass(frozen=True, slots=True)
class ClassifiedSource:
    """A source's table, the keys of its personal columns, and its columns if they could be looked up."""

    table: str
    keys: set[str]
    columns: list[str] | None

    def find_personal_column(self, traced: str) -> str:
        """Return a personal column that a traced one, which doesn't always name its table, may be, or else `""`."""
        table, name = split_source(traced)
        if table not in ("", self.table):
            return ""
        if self.columns is None:
            return name if name == ALL_COLUMNS or has_key(name, self.keys) else ""
        names = (column for column in self.columns if name.lower() in (ALL_COLUMNS, column.lower()))
        return next((column for column in names if has_key(column, self.keys)), "")


class SourceClasses:
    """The classes of one project's sources. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any = None) -> None:
        self._plan = plan
        self._manifest = manifest

    @cached_property
    def _policy_keys(self) -> PersonalKeys:
        ids = {name: key for key, name in self._plan.names.items()}
        return PersonalKeys.from_policy(self._plan.relations, ids)

    @cached_property
    def _staged_keys(self) -> dict[str, set[str]]:
        """For each source, the personal keys of the models that read nothing else."""
        keys = defaultdict[str, set[str]](set)
        own = find_own_sources(self._manifest.flat_graph)
        for reader in self._plan.names.keys() & self._manifest.nodes.keys():
            direct = list_direct_inputs(self._manifest.flat_graph, reader)
            # A source and the node that builds its table are one input.
            inputs = list(set(direct).difference(map(own.get, direct)))
            if len(inputs) == 1 and inputs[0] in self._manifest.sources:
                keys[inputs[0]].update(self._policy_keys.by_node.get(reader, ()))
                keys[inputs[0]] |= list_declared_keys(self._manifest, reader)
        return keys

    def find_keys(self, source: str, reader: str) -> set[str]:
        """Return the keys of a source's personal columns, except those that a reader's policy has."""
        if self._manifest is None or source not in self._manifest.sources:
            return set()
        return self._staged_keys.get(source, set[str]()) - self._policy_keys.collect([reader])

    def find_classified_sources(self, model: DbtModel) -> list[ClassifiedSource]:
        """Return the sources that a SQL model reads, and whose columns may have additional classes."""
        found = list[ClassifiedSource]()
        if self._manifest is None or model.kind in ("seed", "python"):
            return found
        for key in list_direct_inputs(self._manifest.flat_graph, model.id):
            if not (keys := self.find_keys(key, model.id)):
                continue
            node = self._manifest.sources[key]
            # The login may be allowed to read only some of the columns.
            columns = model.find_table_columns(find_node_table(model.adapter, node) or node.relation_name)
            source = ClassifiedSource(name_table(node.relation_name or key), keys, columns)
            if source.find_personal_column(ALL_COLUMNS):
                found.append(source)
        return found

    def require_declared(
        self, model: DbtModel, permitted: PermittedOutput, built: Sequence[str] | None = None
    ) -> None:
        """Check a model's query, or its `built` columns, for classes that its permit lacks.

        Raises:
            `UndeclaredSourcesError`: with the classes that a follow-up decision has to add.
            `UnwritableError`: if an export's allowlist has a column that would be personal.
        """
        if not (classified := self.find_classified_sources(model)):
            return
        made = split_column_keys(
            "".join(each.made for each in permitted.classed if each.column_class == PERSONAL)
        )
        reasons: dict[str, str] = {}
        for name, sources in trace_with_tables(model, built).columns:
            exemption = compute_exemption_key(permitted.asset, escape_column_name(name)).hex()
            if has_key(name, made) or exemption in made:
                continue
            for source, traced in product(classified, sorted(sources)):
                if column := source.find_personal_column(traced):
                    reasons[name] = (
                        f"may be derived from `{column}` in {source.table}, which is personal in another model"
                    )

        # A withheld column isn't stored, and the policy has already decided on an exempt one.
        exempt = filter_listed_columns(reasons, permitted.exempt)
        names = [name for name in permitted.filter_allowed_columns(list(reasons)) if name not in exempt]
        unchanged = set(names) - find_replaced_columns(names, permitted)
        if permitted.has_allowlist and unchanged:
            raise build_personal_data_error({name: reasons[name] for name in sorted(unchanged)}, permitted)
        if names:
            findings = format_truncated_list([f"`{name}` {reasons[name]}" for name in names])
            message = (
                f"These columns need a class: {findings}. Read that model with `ref`, or declare the class in each"
                " column's `meta`, so that builds need no follow-up decision."
            )
            notes = [ColumnAnnotationSpec(name, [PERSONAL]) for name in names]
            raise UndeclaredSourcesError(CodedReason("columns_undeclared", message=message), notes)
