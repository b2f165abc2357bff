"""Compares a dbt model's values with the personal columns that untraced code in or upstream of it can read.

Comity can't tell from the code whether a Python model or a hook, for example, has put personal data into a column. An
export with such a copy is refused, and an internal model's record gets the class. The node also remembers which tables
are affected, because the rows can outlast the code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN, filter_listed_columns
from comity.steps.dbt.column_copies import (
    fetch_personal_fields,
    find_copies,
    find_node_table,
    has_key,
    hide_values,
    list_declared_keys,
    list_node_columns,
    list_unclassified_columns,
    open_column,
)
from comity.steps.dbt.internals import describe_manifest
from comity.steps.dbt.materializations import has_side_effects_when_read
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.personal_keys import PersonalKeys
from comity.steps.dbt.plan import DbtPlan, ModelResult
from comity.steps.dbt.quarantine import quarantine_relation
from comity.steps.dbt.source_classes import SourceClasses
from comity.steps.dbt.table_changes import drop_relation
from comity.steps.dbt.unrecorded_values import UnrecordedValues
from comity.steps.dbt.untraced_models import UNTRACED_CODE, UntracedModels
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.export_checks import build_personal_data_error, get_columns_to_scan
from comity.steps.engines.engine_base import Engine, EngineFailedError, EngineUnavailableError
from comity.steps.engines.lost_classes import (
    split_column_keys,
)
from comity.steps.tables.formats import UnwritableError, as_sentence

if TYPE_CHECKING:
    from comity.steps.enforcement.copy_matching import InputColumn

_COMPARISON_RETRIES: Final = 5
_UNCOMPARED: Final = f"depends on {UNTRACED_CODE}, and can't be compared with its personal inputs"


class UntracedValues:
    """The check of one dbt process. dbt's threads can share an instance."""

    def __init__(
        self, plan: DbtPlan, manifest: Any = None, source_classes: SourceClasses | None = None
    ) -> None:
        self._plan = plan
        self._source_classes = source_classes or SourceClasses(plan, manifest)
        self._manifest = manifest
        self._marked = dict(plan.relations.untraced_keys)
        """The `RelationBuild.untraced_keys` of each model that has them, including this command's builds."""
        self._unrecorded = UnrecordedValues(manifest)
        self.with_changed_rows = set[str]()
        """The models whose tables have changed since their records."""
        self.with_governed_rows = set[str]()
        """The models whose tables were found to have only the rows of governed builds."""
        self._with_copies = set[str]()
        """The models in which this command has found copies."""
        self._overwritten = {key for key, name in plan.names.items() if name in plan.relations.overwritten}
        """The models that may have rows from a build without a record, whose untraced code may be gone."""

    @cached_property
    def _untraced(self) -> UntracedModels:
        return UntracedModels(describe_manifest(self._manifest), self._plan.relations.hook_targets)

    def list_new_hook_targets(self) -> dict[str, list[str]]:
        """Return the tables that other nodes' hooks write, with their inputs, unless the node already knows them."""
        known = self._plan.relations.hook_targets
        targets = self._untraced.hook_targets.items()
        return {key: sorted(inputs) for key, inputs in targets if not inputs.issubset(known.get(key, ()))}

    def _list_upstream(self, key: str) -> set[str]:
        return self._untraced.list_upstream(key)

    def _find_readable(self, model: DbtModel) -> set[str]:
        """Return the nodes whose values may have reached a model's query or table without being traced."""
        if self._manifest is None or not (self._untraced.inputs or self._marked or self._overwritten):
            return set()
        upstream = self._list_upstream(model.id)
        readable = self._untraced.list_inputs(upstream)
        marked = [key for key in upstream if key in self._marked and key != model.id]
        if self._may_keep_unrecorded_rows(model):
            readable |= upstream
        return readable | find_dbt_ancestors(self._manifest.flat_graph, marked)

    def has_untraced_values(self, model: DbtModel) -> bool:
        return bool(self._find_readable(model))

    def mark_overwritten(self, model: DbtModel) -> None:
        """Have a model compared after its build, because it may retain rows from code that no record describes."""
        self._overwritten.add(model.id)

    def _may_keep_unrecorded_rows(self, model: DbtModel) -> bool:
        return model.id in self._overwritten and model.materialized not in ("table", "view", "seed")

    def _collect_personal_keys(self, nodes: set[str], *, with_other_classes: bool = False) -> set[str]:
        """Return the keys of the columns that are personal in some nodes, according to their permits or builds."""
        keys = set[str]()
        for key in nodes:
            keys |= split_column_keys(self._marked.get(key, ""))
            permitted = self._plan.predicted.get(key) or self._plan.models.get(key)
            for entry in permitted.classed if permitted else ():
                if entry.column_class == PERSONAL or (with_other_classes and entry.column_class != PLAIN):
                    keys |= split_column_keys(entry.made)
        return keys

    def mark_result(self, model: DbtModel, result: ModelResult, *, keeps_rows: bool) -> ModelResult:
        """Add what later commands need in order to check the exports downstream, and to recognize a renamed export."""
        if not keeps_rows:
            self._marked.pop(model.id, None)
            self._overwritten.discard(model.id)
        readable = self._find_readable(model)
        if readable or model.id in self._marked:
            keys = self._collect_personal_keys({model.id, *readable})
            self._marked[model.id] = "".join(
                sorted(keys - split_column_keys(self._plan.relations.personal_keys))
            )
        if result.build is None:
            return result
        parents = sorted(model.parents) if self._plan.roles.get(model.id) == "export" else []
        was_written = model.id in self._plan.relations.hook_targets
        build = replace(
            result.build,
            untraced_keys=self._marked.get(model.id),
            parents=parents,
            ends_hook_writes=was_written and model.id not in self._untraced.hook_targets,
        )
        return replace(result, build=build)

    def require_clean_query(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` if an export's query returns personal values in a column that isn't personal."""
        if model.kind in ("seed", "python") or model.has_header:
            return
        try:
            self.require_no_copies(model, permitted, model.subquery)
        except CopyError:
            self._with_copies.add(model.id)
            raise

    def drop_exposed_view(self, model: DbtModel, cause: CodedReason) -> str:
        """Drop a refused export's view if it already shows this command's copies, and describe the outcome."""
        if cause.code != "personal_kept" or self._plan.roles.get(model.id) != "export":
            return ""
        if not self._with_copies or self._with_copies.isdisjoint(self._list_upstream(model.id)):
            return ""
        return drop_relation(model) if getattr(model.get_relation(), "type", "") == "view" else ""

    def list_comparable_inputs(self, model: DbtModel) -> set[str]:
        """Return the nodes that a model's values can be compared with."""
        return self._list_upstream(model.id) | self._find_readable(model) if self._manifest else set()

    def list_compared_inputs(self, model: DbtModel) -> set[str]:
        """Return the nodes that an internal model's values must be compared with after its build."""
        if not (readable := self._find_readable(model)):
            return set()
        # If an upstream model was compared after the last write to its table, its classes are traced from there.
        compared = self._marked.keys() - self._untraced.shared - {model.id}
        is_traced = (self._list_upstream(model.id) - compared).isdisjoint(self._untraced.inputs)
        return set() if is_traced and not self._may_keep_unrecorded_rows(model) else readable

    def find_internal_copies(self, model: DbtModel, permitted: PermittedOutput) -> dict[str, str]:
        """Return a phrase for each column of a built internal model that needs the class `personal` but lacks it."""
        if permitted.export is not None or not (readable := self.list_compared_inputs(model)):
            return {}
        return _retry_comparison(lambda: self._compare_internal_model(model, permitted, readable))

    def _compare_internal_model(
        self, model: DbtModel, permitted: PermittedOutput, readable: set[str]
    ) -> dict[str, str]:
        with model.read_committed_state():
            names = list_unclassified_columns(model, permitted, self._manifest)
            # A column stays in `reasons` unless a comparison clears it.
            reasons = dict.fromkeys(names, _UNCOMPARED)
            with suppress(EngineFailedError, UnwritableError), hide_values(model.engine):
                inputs = list(self._iter_input_columns(model, readable)) if names else []
                if not sum(each.distinct_count for each in inputs if each.is_classified):
                    return {}
                for name in () if has_side_effects_when_read(model) else names:
                    with suppress(EngineFailedError, UnwritableError), hide_values(model.engine):
                        found = _find_untraced_copies(model.engine, model.stored_rows, [name], inputs)
                        del reasons[name]
                        reasons |= found
        if set(reasons.values()) - {_UNCOMPARED}:
            self._with_copies.add(model.id)
        return reasons

    def find_unrecorded_copies(self, model: DbtModel, permitted: PermittedOutput) -> dict[str, str]:
        """Search a model's existing table before its build. See `UnrecordedValues.find_copies`."""
        ids = {name: key for key, name in self._plan.names.items()}
        keys = PersonalKeys.from_policy(self._plan.relations, ids)
        for key in self._list_upstream(model.id):
            keys.add(key, self._collect_personal_keys({key}))
        if copies := self._unrecorded.find_copies(model, permitted, keys):
            self._with_copies.add(model.id)
        return copies

    def remove_copies_after_build(self, model: DbtModel, permitted: PermittedOutput) -> CodedReason | None:
        """Check an export whose query didn't show all of its values, and return the cause if it is refused."""
        if permitted.export is None or self._manifest is None:
            return None
        has_other_values = model.id in self._untraced.inputs or self._may_keep_unrecorded_rows(model)
        if not has_other_values and not model.has_header:
            return None

        def compare() -> None:
            with model.read_committed_state():
                self.require_no_copies(model, permitted, model.stored_rows)

        try:
            _retry_comparison(compare)
        except UnwritableError as exc:
            return _add_outcome(exc.cause, quarantine_relation(model, permitted, (), should_empty=True))
        return None

    def require_no_copies(self, model: DbtModel, permitted: PermittedOutput, rows: str) -> None:
        """Raise `UnwritableError` if an export's `rows` copy personal values, or can't be compared with them."""
        if permitted.export is None or not (readable := self._find_readable(model)):
            return
        engine = model.engine
        types = engine.get_column_types(rows)
        exempt = find_replaced_columns(types, permitted).union(filter_listed_columns(types, permitted.exempt))
        names = [name for name in get_columns_to_scan(types, permitted) if name not in exempt]
        names = [name for name in names if engine.fold_case(name) not in model.bookkeeping_columns]
        if not names:
            return
        try:
            with hide_values(engine):
                inputs = list(self._iter_input_columns(model, readable))
                reasons = _find_untraced_copies(engine, rows, names, inputs)
        except EngineUnavailableError:
            raise
        except (EngineFailedError, UnwritableError) as exc:
            raise build_personal_data_error(
                dict.fromkeys(names, _UNCOMPARED), permitted, f" {as_sentence(str(exc))}"
            ) from None
        if reasons:
            hint = " If the copy is a mistake, correct that code and rebuild its model instead."
            raise CopyError(build_personal_data_error(reasons, permitted, hint).cause)

    def _read_permit_keys(self, key: str) -> set[str] | None:
        """Return the personal keys of a selected model and of its inputs, or `None` if its permit doesn't show them."""
        permitted = self._plan.predicted.get(key) or self._plan.models.get(key)
        if permitted is None or permitted.columns:
            return None
        entries = (entry for entry in permitted.classed if entry.column_class == PERSONAL)
        return split_column_keys("".join(entry.read + entry.made for entry in entries))

    def _find_table_keys(self, key: str, upstream: set[str]) -> set[str] | None:
        """Return one table's personal keys if the permits show them, because a name may be personal only elsewhere."""
        if key in self._untraced.inputs or key in self._marked:
            return None
        if key not in self._manifest.sources:
            return self._read_permit_keys(key) if key in upstream else None
        # Each reader inherits all of a source's classes.
        readers = (
            each
            for each in upstream
            if each in self._manifest.nodes and key in self._manifest.nodes[each].depends_on_nodes
        )
        known = [keys for keys in map(self._read_permit_keys, readers) if keys is not None]
        if not known:
            return None
        return known[0].intersection(*known) | split_column_keys(self._plan.relations.personal_keys)

    def _iter_input_columns(self, model: DbtModel, readable: set[str]) -> Iterator[InputColumn]:
        """Yield the personal columns that untraced code can read, and the columns that could explain a match."""
        untraced = self._untraced
        upstream = self._list_upstream(model.id)
        keys = self._collect_personal_keys(upstream | readable)
        keys |= split_column_keys(self._plan.relations.personal_keys)
        classified = self._collect_personal_keys(upstream | readable, with_other_classes=True)
        written = untraced.inputs.keys() | self._marked.keys()
        # An export's table may be from an earlier build, but a seed's hook can read only the seed itself.
        skipped = set[str]() if model.kind == "seed" else {model.id}
        for key in sorted(untraced.tables.keys() & (upstream | readable) - skipped):
            node = self._manifest.nodes.get(key) or self._manifest.sources[key]
            # Any other table may have an unclassified copy that untraced code has made.
            is_original = node.resource_type in ("source", "seed") and key not in written
            if not (key in readable or is_original) or not (table := find_node_table(model.adapter, node)):
                continue
            # dbt lists a table before another thread has committed it, and until then no code can have read it.
            is_concurrent = key not in upstream and (key in self._plan.models or key in self._plan.predicted)
            if is_concurrent and model.find_table_columns(table) is None:
                continue
            own_keys = self._find_table_keys(key, upstream)
            own_keys = (keys if own_keys is None else own_keys) | list_declared_keys(self._manifest, key)
            renamed = {new for old, new in untraced.renamed.get(key, ()) if has_key(old, own_keys)}
            elsewhere = self._source_classes.find_keys(key, model.id)
            for name in list_node_columns(model.engine, table):
                is_personal = has_key(name, own_keys)
                if key in readable and has_key(name, elsewhere):
                    yield open_column(
                        model.engine, table, name, node.name, f"{name} (personal in another model)"
                    )
                elif key in readable and (is_personal or name.lower() in renamed):
                    # The node has already decided on an export's column that has a personal column's name.
                    label = name if is_personal else f"{name} (renamed by a hook)"
                    yield open_column(model.engine, table, name, node.name, label)
                elif key in readable and (
                    fields := fetch_personal_fields(model, table, name, node.name, own_keys)
                ):
                    yield fields
                elif is_original and not is_personal and not has_key(name, classified):
                    yield open_column(model.engine, table, name, node.name, "")


class CopyError(UnwritableError):
    """An export contains the values of a personal column."""


def _retry_comparison[T](compare: Callable[[], T]) -> T:
    """Repeat a comparison if it fails for a temporary reason, as when another thread replaces one of its tables."""
    for _ in range(_COMPARISON_RETRIES):
        with suppress(EngineUnavailableError):
            return compare()
    return compare()


def _find_untraced_copies(
    engine: Engine, rows: str, names: list[str], inputs: list[InputColumn]
) -> dict[str, str]:
    copies = find_copies(engine, rows, names, inputs)
    return {name: f"{reason}, which {UNTRACED_CODE} can read" for name, reason in copies.items()}


def _add_outcome(cause: CodedReason, outcome: str) -> CodedReason:
    return replace(cause, message=f"{as_sentence(cause.message)} {outcome}")


def annotate_copies(names: Iterable[str]) -> list[ColumnAnnotationSpec]:
    return [ColumnAnnotationSpec(name, [PERSONAL]) for name in sorted(names)]


def format_copies(reasons: Mapping[str, str]) -> str:
    return format_truncated_list([f"`{name}` {reason}" for name, reason in reasons.items()])


def describe_copies(reasons: Mapping[str, str]) -> CodedReason:
    findings = format_copies(reasons)
    message = (
        f"These columns need the class personal: {findings}. If that is a mistake, correct the code. Otherwise,"
        " declare `meta: {comity: {data_class: personal}}` for each, so that builds need no follow-up decision."
    )
    return CodedReason("columns_undeclared", message=message)
