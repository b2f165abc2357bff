"""Finds the columns of a dbt model that would lose a class, in its compiled SQL or in its table's older rows.

The permit is based on a prediction of each column's sources, which can't know what a macro, a loop, or a `*` expands
to.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.node.sql_tracing.sources import trace_column_sources
from comity.steps.dbt.restricting import require_full_rebuild
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.lost_classes import (
    compute_column_key_hex,
    propagate_withheld_classes,
    split_column_keys,
    trace_query_sources,
)
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.internals import DbtModel


def withhold_derived_columns(model: DbtModel, permitted: PermittedOutput) -> PermittedOutput:
    """Return a model's permit, extended to withhold the columns that turn out to derive from a withheld class.

    Raises:
        `UnwritableError`: if a column derives from a class that is not withheld, and its record would omit that class.
    """
    if not any(class_keys.read for class_keys in permitted.classed) or model.kind in ("seed", "python"):
        return permitted
    # Check this first, so that a refusal comes before the model's hooks run.
    require_full_rebuild(model, permitted)
    if not model.has_header:
        model.run_pre_hooks()
        return propagate_withheld_classes(
            trace_query_sources(model.engine, model.sql), permitted, model.engine, _format_class_remedy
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
    return propagate_withheld_classes(sources, permitted, model.engine, _format_class_remedy)


def _format_class_remedy(data_class: str) -> str:
    meta = f"{{comity: {{data_class: {data_class}}}}}"
    return (
        "List the column and its sources explicitly in the SQL, or assign the class in the column's `meta`:"
        f" {meta}"
    )


def require_classified_older_rows(
    model: DbtModel, permitted: PermittedOutput, withheld_upstream: Collection[str]
) -> None:
    """Check that rows from earlier runs don't retain unclassified values in a column that is withheld upstream.

    A column normally keeps the classes of the previous version, but the table may predate its records. A permit that
    has a column allowlist always passes.

    Args:
        withheld_upstream: The columns that this run has withheld from the model's ancestors.

    Raises:
        `UnwritableError`: if one of those columns has no class in this model, and has values in the existing table but
            not in the model's current query.
    """
    if not withheld_upstream or permitted.columns or not model.will_add_to_existing_table():
        return
    unclassified = set(map(compute_column_key_hex, withheld_upstream)).difference(
        *(split_column_keys(entry.made) for entry in permitted.classed)
    )
    older = EngineRows(model.engine, model.name, "older")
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
    """Check whether the model's current query returns any values for a column, for example from another input."""
    if model.kind == "python" or model.has_header:
        return False
    model.run_pre_hooks()
    new = EngineRows(model.engine, model.subquery, "written")
    return name in new.names and bool(new.list_non_empty_columns([name]))
