"""Passes on the classes that a dbt source's columns have elsewhere in the project, although no record links them.

A source may name the table of one of the project's own models or seeds. A policy may also classify a column only in the
staging model that selects it, and not in the source. Filters and masks can't be passed on, so an export that may
need them is refused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Any

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, split_source
from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors, list_direct_inputs
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.column_schemas import ColumnClassesResponse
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
from comity.steps.dbt.own_sources import find_own_sources, is_seed, name_table
from comity.steps.dbt.personal_keys import PersonalKeys, compute_listed_key
from comity.steps.dbt.plan import DbtPlan
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.export_checks import build_personal_data_error
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.lost_classes import split_column_keys
from comity.steps.tables.formats import UnwritableError


class HiddenDependencyError(UnwritableError):
    """An export depends on one of the project's tables through a source."""


@dataclass(frozen=True, slots=True)
class ClassifiedSource:
    """A source's table, the keys of its classified columns by class, and its columns if they could be looked up."""

    table: str
    keys: dict[str, set[str]]
    columns: list[str] | None

    def find_classes(self, traced: str) -> dict[str, str]:
        """Return the classes that a traced column, which may not name its table, gets here, each with its origin."""
        table, name = split_source(traced)
        if table not in ("", self.table):
            return {}
        if self.columns is not None:
            names = [column for column in self.columns if name.lower() in (ALL_COLUMNS, column.lower())]
        elif name == ALL_COLUMNS:
            return dict.fromkeys(self.keys, name)
        else:
            names = [name]
        return {each: column for column in names for each in self.keys if has_key(column, self.keys[each])}


class SourceClasses:
    """The classes of one project's sources. dbt's threads can share an instance.

    Args:
        fetch: Returns what the node knows about a model's columns, given the model's unique ID.
    """

    def __init__(
        self, plan: DbtPlan, manifest: Any = None, fetch: Callable[[str], ColumnClassesResponse] | None = None
    ) -> None:
        self._plan = plan
        self._manifest = manifest
        self._fetch = fetch
        self._fetched: dict[str, ColumnClassesResponse] = {}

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
        """The model, seed, or snapshot that builds the table of each source that has one."""
        return find_own_sources(self._manifest.flat_graph) if self._manifest is not None else {}

    def _look_up(self, builder: str) -> ColumnClassesResponse | None:
        if self._fetch is not None and builder not in self._fetched and builder in self._plan.names:
            self._fetched[builder] = self._fetch(builder)
        return self._fetched.get(builder)

    def find_hidden_dependency(self, unique_id: str) -> CodedReason | None:
        """Explain why a node's rows can't be exported, if a source upstream hides a table whose rules would apply."""
        if not self._builders:
            return None
        for source in sorted(
            self._builders.keys() & find_dbt_ancestors(self._manifest.flat_graph, [unique_id])
        ):
            builder = self._builders[source]
            # A seed has no inputs, so only its own rules can be lost.
            if is_seed(builder) and not self._has_obligations(builder):
                continue
            name = self._manifest.nodes[builder].name
            node = self._manifest.sources[source]
            message = (
                f"The export depends on {name} through `source('{node.source_name}', '{node.name}')`, so Comity can't"
                f" check that {name} is up to date with its filters and masks. Read it with `ref('{name}')` instead."
            )
            return CodedReason(NOT_ENFORCEABLE, message=message)
        return None

    def _has_obligations(self, builder: str) -> bool:
        if permitted := self._plan.predicted.get(builder) or self._plan.models.get(builder):
            return bool(permitted.obligations)
        known = self._look_up(builder)
        return known is not None and known.has_obligations

    def require_no_hidden_dependency(self, model: DbtModel, permitted: PermittedOutput) -> None:
        if permitted.export is not None and (cause := self.find_hidden_dependency(model.id)):
            raise HiddenDependencyError(cause)

    def find_keys(self, source: str, reader: str) -> dict[str, set[str]]:
        """Return the keys of a source's classified columns by class, except those that a reader's policy has."""
        keys = defaultdict[str, set[str]](set)
        if self._manifest is None or source not in self._manifest.sources:
            return keys
        keys[PERSONAL].update(self._staged_keys.get(source, ()))
        if builder := self._builders.get(source):
            known = self._look_up(builder)
            for name, classes in known.classes.items() if known else ():
                for each in classes:
                    keys[each].add(compute_listed_key(name))
            # The step may build that model too, before or after its reader.
            permitted = self._plan.predicted.get(builder) or self._plan.models.get(builder)
            for entry in permitted.classed if permitted else ():
                keys[entry.column_class] |= split_column_keys(entry.made)
        keys[PERSONAL] -= self._policy_keys.collect([reader])
        return {name: each for name, each in keys.items() if each and name != PLAIN}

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
            if source.find_classes(ALL_COLUMNS):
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
        made = {entry.column_class: split_column_keys(entry.made) for entry in permitted.classed}
        missing = defaultdict[str, set[str]](set)
        reasons: dict[str, str] = {}
        for name, sources in trace_with_tables(model, built).columns:
            exemption = compute_exemption_key(permitted.asset, escape_column_name(name)).hex()
            for source, traced in product(classified, sorted(sources)):
                for each, column in source.find_classes(traced).items():
                    keys = made.get(each, set[str]())
                    if not has_key(name, keys) and exemption not in keys:
                        missing[name].add(each)
                        reasons[name] = (
                            f"may be derived from `{column}` in {source.table}, which is {each} in another model"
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
