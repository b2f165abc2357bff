"""Finds dbt model columns that inherit a class, such as `personal`, but would be recorded without it.

Before the run, Comity predicts which input columns each model column comes from, and the permit is based on that
prediction. The prediction can't know what a macro, a loop, or a `*` expands to, so this module checks the model's
compiled SQL. It also checks the rows that remain in the model's table from earlier runs.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from comity.node.client import CodedReason, PermittedOutput
from comity.node.sql_tracing.columns import ALL_COLUMNS, SqlSources
from comity.node.sql_tracing.sources import trace_column_sources
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.lost_classes import (
    compute_column_key_hex,
    propagate_withheld_classes,
    split_column_keys,
    trace_query_sources,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.known_columns import KnownColumns
    from comity.steps.dbt.model import DbtModel

LOST_ROWS_CAUSE: Final = CodedReason(
    "columns_undeclared",
    message=(
        "The table has rows that were built after the node's backup, possibly with different SQL."
        " The restored node has no record of those rows' classes. Run dbt with --full-refresh, or"
        " drop the table if it is a snapshot or has full_refresh=false. To keep the rows instead, classify their"
        " columns in the policy, and build the model once with govern(defs, unbound_reads='allow') or"
        " `comity dbt --unbound-reads allow build`."
    ),
)


def withhold_derived_columns(
    model: DbtModel, permitted: PermittedOutput, known: KnownColumns, *, is_under_dagster: bool
) -> PermittedOutput:
    """Return a dbt model's permit, extended to withhold columns that are derived from withheld data.

    The model's compiled SQL shows which input columns each column is derived from, and therefore which classes it
    inherits. If the permit withholds one of those classes, the column is withheld too.

    Raises:
        `UnwritableError`: if a column inherits a class that the permit doesn't withhold, and the column's record would
            omit that class.
    """
    if permitted.classed and not permitted.columns and model.may_hide_renamed_columns:
        # A source has no record, so its columns get their classes from the names that the policy lists for this model.
        permitted = replace(permitted, classed=[replace(keys, read=keys.made) for keys in permitted.classed])
    if not any(class_keys.read for class_keys in permitted.classed) or model.kind in ("seed", "python"):
        return permitted
    format_remedy = partial(_format_class_remedy, is_under_dagster=is_under_dagster)
    if model.materialized == "metric_view":
        # The definition is YAML, so any column may be derived from any input column.
        definition: Any = import_module("yaml").safe_load(model.sql)
        names = (
            entry["name"]
            for part in ("dimensions", "fields", "measures")
            for entry in definition.get(part) or ()
        )
        sources = SqlSources([(name, frozenset({ALL_COLUMNS})) for name in names], complete=False)
        return propagate_withheld_classes(sources, permitted, model.engine, format_remedy)
    is_unrestricted = permitted.all_columns and not (permitted.columns or permitted.withheld_keys)
    if model.is_metered and is_unrestricted and not (model.has_header or model.has_pre_hooks):
        # If no column loses a class, there is no need to ask the warehouse how it spells the result's columns.
        sources = known.trace_query(model.engine, model.sql)
        with suppress(UnwritableError):
            refined = propagate_withheld_classes(sources, permitted, model.engine, format_remedy)
            if sources.complete and not refined.withheld_keys:
                return permitted
    if not model.has_header:
        model.run_pre_hooks()
        return propagate_withheld_classes(
            trace_query_sources(
                model.engine,
                model.subquery[1:-2],
                lambda table: None if model.has_pre_hooks else known.find(table),
            ),
            permitted,
            model.engine,
            format_remedy,
        )
    # The query may depend on its `sql_header`, which dbt runs only together with the query, so the database can't be
    # consulted.
    sources = trace_column_sources(model.sql, model.dialect)
    if not sources.complete:
        text = (
            "Comity cannot determine the sources of the model's columns, which may have a data class. Move"
            " the model's sql_header into a pre_hook."
        )
        raise build_unwritable_error("columns_undeclared", text)
    return propagate_withheld_classes(sources, permitted, model.engine, format_remedy)


def _format_class_remedy(data_class: str, *, is_under_dagster: bool) -> str:
    meta = f"{{comity: {{data_class: {data_class}}}}}"
    remedy = (
        "List the column and its sources explicitly in the SQL, or assign the class in the column's `meta`:"
        f" {meta}."
    )
    if is_under_dagster:
        remedy += (
            " If the model uses macros, such as `dbt_utils.star`, you can instead run `dbt compile` so that Dagster's"
            " manifest has the expanded SQL, and then reload the definitions."
        )
    return remedy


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
