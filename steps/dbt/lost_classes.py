"""Finds the columns of a model that would lose a class: in its compiled SQL, and in the older rows of its table.

The permit rests on a forecast of the sources, which cannot know what a macro, a loop or a `*` stands for.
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
    """The plan of a model, which also withholds the columns that turn out to be made from a withheld class.

    Raises:
        UnwritableError: a column is made from a class that is not withheld, and its record would not say so.
    """
    if not any(class_keys.read for class_keys in permitted.classed) or model.kind in ("seed", "python"):
        return permitted
    # This refusal comes before the hooks of the model.
    require_full_rebuild(model, permitted)
    if not model.has_header:
        model.run_pre_hooks()
        return propagate_withheld_classes(
            trace_query_sources(model.engine, model.sql), permitted, model.engine, _format_class_remedy
        )
    # The query may need its header, which dbt runs only together with it. So the database cannot be asked.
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
    """Raise `UnwritableError` if only older rows fill a column that is withheld upstream and has no class here.

    `lacking` has the columns that this run has withheld from the model's ancestors. A permit that lists columns passes.
    A column keeps the classes of the version before, but the table may be older than its records.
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
    """Whether today's query has values for a column, as from another input."""
    if model.kind == "python" or model.has_header:
        return False
    model.run_pre_hooks()
    new = EngineRows(model.engine, model.subquery, "written")
    return name in new.names and bool(new.list_non_empty_columns([name]))
