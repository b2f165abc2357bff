"""Finds dbt model columns that inherit a class, such as `personal`, but would be recorded without it.

Before the run, Comity predicts which input columns each model column comes from, and the permit is based on that
prediction. The prediction can't know what a macro, a loop, or a `*` expands to, so this module checks the model's
compiled SQL. It also checks the rows that remain in the model's table from earlier runs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, SqlSources
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.node.client import CodedReason, ColumnAnnotationSpec, PermittedOutput
from comity.node.client.model_lineage import ModelLineage
from comity.node.client.problems import format_truncated_list
from comity.node.client.step_schemas import ClassifiedColumnKeys
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.restricting import has_restrictions
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.lost_classes import (
    LostClassError,
    compute_column_key_hex,
    compute_matching_hex_keys,
    propagate_withheld_classes,
    split_column_keys,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.model import DbtModel
    from comity.steps.dbt.model_tracer import ModelTracer

LOST_ROWS_CAUSE: Final = CodedReason(
    "columns_undeclared",
    message=(
        "The table has rows that a hook wrote, or that were built after the node's backup, possibly with different SQL."
        " The restored node has no record of those rows' classes. Run dbt with --full-refresh, or"
        " drop the table if it is a snapshot or has full_refresh=false. To keep the rows instead, classify their"
        " columns in the policy, and build the model once with govern(defs, unbound_reads='allow') or"
        " `comity dbt --unbound-reads allow build`."
    ),
)


class UndeclaredSourcesError(UnwritableError):
    """A model needs a permit whose intent declares the sources in `columns`."""

    def __init__(self, cause: CodedReason, columns: list[ColumnAnnotationSpec]) -> None:
        super().__init__(cause)
        self.columns = columns


def is_unrestricted(permitted: PermittedOutput) -> bool:
    """Check whether a permit is for an internal model that dbt builds exactly as it would without Comity."""
    return permitted.all_columns and permitted.export is None and not has_restrictions(permitted)


def withhold_derived_columns(
    model: DbtModel, permitted: PermittedOutput, tracer: ModelTracer, built: Sequence[str] | None = None
) -> PermittedOutput:
    """Return a dbt model's permit, extended to withhold columns that are derived from withheld data.

    The model's compiled SQL shows which input columns each column is derived from, and therefore which classes it
    inherits. If the permit withholds one of those classes, the column is withheld too.

    An unrestricted model is checked twice: before its build as far as possible, and then with the `built` columns.

    Raises:
        `UndeclaredSourcesError`: if a column inherits a class that the permit doesn't withhold, and the column's record
            would omit that class.
        `UnwritableError`: if the sources can't be determined, or an allowlist has a column that is derived from PII.
    """
    if (
        permitted.classed
        and not permitted.columns
        and (tracer.may_have_outdated_lineage(model) or model.may_hide_renamed_columns or model.reads_itself)
    ):
        # A source has no record, so its columns get their classes from the names that the policy lists for this model.
        permitted = replace(permitted, classed=[replace(keys, read=keys.made) for keys in permitted.classed])
    if not any(class_keys.read for class_keys in permitted.classed) or model.kind in ("seed", "python"):
        return permitted
    classified = split_column_keys("".join(keys.read for keys in permitted.classed))

    def is_classified(name: str) -> bool:
        return not classified.isdisjoint(compute_matching_hex_keys(name))

    def check(lineage: ModelLineage) -> PermittedOutput:
        lineage = tracer.expand_wildcards(model, lineage, is_classified)
        tracer.remember(model, lineage)
        tracer.find_outdated_columns(
            model, lineage, lambda note: bool(_find_classified_sources(note, permitted, is_classified))
        )
        columns = [
            (note, _find_classified_sources(note, permitted, is_classified)) for note in lineage.columns
        ]
        sources = SqlSources([(note.name, found) for note, found in columns])
        try:
            return propagate_withheld_classes(sources, permitted, model.engine, _format_class_remedy)
        except LostClassError as exc:
            declared = [_match_by_name(note, found, permitted) for note, found in columns]
            raise UndeclaredSourcesError(exc.cause, declared) from exc

    if model.materialized == "metric_view":
        return check(tracer.describe(model, _trace_metric_view(model)))
    if is_unrestricted(permitted):
        # The SQL may be a template or have side effects, so only its materialization sends it to the database.
        lineage = tracer.trace_before_build(model) if built is None else tracer.trace_built(model, built)
        return check(lineage) if lineage else permitted
    if model.has_header:
        # The query may depend on its `sql_header`, which dbt runs only together with the query.
        sources = trace_column_sources(model.sql, model.dialect)
        # Without the tables' columns, older versions of sqlglot miss the sources in a lateral subquery.
        is_certain = sources.complete and "lateral" not in model.sql.lower()
        if lineage := tracer.describe(model, sources) if is_certain else tracer.trace_without_result(model):
            return check(lineage)
        text = (
            "Comity cannot determine the sources of the model's columns, which may have a data class. Move"
            " the model's sql_header into a pre_hook."
        )
        raise build_unwritable_error("columns_undeclared", text)
    model.run_pre_hooks()
    return check(tracer.trace_exactly(model))


def _trace_metric_view(model: DbtModel) -> SqlSources:
    """Assume that any column may be derived from any input column, because the definition is YAML."""
    definition: Any = import_module("yaml").safe_load(model.sql)
    columns: list[tuple[str, frozenset[str]]] = []
    for part in ("dimensions", "fields", "measures"):
        columns += [(entry["name"], frozenset({ALL_COLUMNS})) for entry in definition.get(part) or ()]
    return SqlSources(columns, complete=False)


def _match_by_name(
    note: ColumnAnnotationSpec, sources: Collection[str], permitted: PermittedOutput
) -> ColumnAnnotationSpec:
    """Make the node give these sources every class that their names have in any input, or in the model itself."""
    own = [AssetName.from_id(permitted.asset).path]
    return replace(note, inputs=note.inputs | dict.fromkeys(sources, own))


def _find_classified_sources(
    note: ColumnAnnotationSpec, permitted: PermittedOutput, is_classified: Callable[[str], bool]
) -> frozenset[str]:
    """Return the sources that have a class by their name, unless they have none in the inputs they are read from."""
    member = permitted.asset.partition("/")[0]

    def has_class(source: str, entry: ClassifiedColumnKeys) -> bool:
        keys = compute_matching_hex_keys(source) & split_column_keys(entry.read)
        absent = (entry.absent.get(f"{member}/{asset}", "") for asset in note.inputs.get(source) or [""])
        return any(keys - split_column_keys(each) for each in absent)

    return frozenset(
        source
        for source in note.sources
        if source == ALL_COLUMNS
        or (is_classified(source) and any(has_class(source, entry) for entry in permitted.classed))
    )


def _format_class_remedy(data_class: str) -> str:
    return (
        "Build the model again. If that fails too, assign the class in the column's `meta`:"
        f" {{comity: {{data_class: {data_class}}}}}."
    )


def describe_outdated_classes(asset: str, columns: Sequence[str], *, keeps_rows: bool) -> str:
    remedy = "Build it once with `full_refresh=true` in its config" if keeps_rows else "Build again"
    return (
        f"{AssetName.from_id(asset).path} no longer derives {format_truncated_list(columns)} from classified"
        f" columns, but this build kept the classes from the previous one. {remedy} to correct that, before"
        " you change the policy."
    )


def require_classified_older_rows(
    model: DbtModel, permitted: PermittedOutput, withheld_upstream: Collection[str]
) -> None:
    """Reject an incremental dbt build if the table's old rows would leave withheld data unprotected.

    A column is normally protected by the classes in the previous version's record. However, the table may contain rows
    from before Comity first recorded it. The check is skipped if the permit has a column allowlist.

    Args:
        withheld_upstream: The columns that this run has withheld from the model's ancestors.

    Raises:
        `UnwritableError`: if one of those columns has no class in this model, and has values in the existing table but
            none in the result of the model's current query.
    """
    if not withheld_upstream or permitted.columns or not model.will_add_to_existing_table():
        return
    unclassified = set(map(compute_column_key_hex, withheld_upstream)).difference(
        *(split_column_keys(entry.made) for entry in permitted.classed)
    )
    older = EngineRows(model.engine, model.stored_rows, "older")
    for name in older.list_non_empty_columns(
        [name for name in older.names if compute_column_key_hex(name) in unclassified]
    ):
        if not _does_query_fill_column(model, name):
            raise build_unwritable_error(
                "columns_undeclared",
                f"The table's existing rows contain values in column {name!r}, which a permit now withholds"
                " from the model's inputs, and no record assigns a data class to those values. The old"
                " values would therefore be unprotected. Run dbt with --full-refresh, or assign the class"
                " in the column's `meta`: {comity: {data_class: CLASS}}",
            )


def _does_query_fill_column(model: DbtModel, name: str) -> bool:
    """Check whether a model's current query returns any non-null value for a column.

    A column that is withheld from one input may still get values from another input.
    """
    if model.kind == "python" or model.has_header:
        return False
    model.run_pre_hooks()
    new = EngineRows(model.engine, model.subquery, "written")
    return name in new.names and bool(new.list_non_empty_columns([name]))
