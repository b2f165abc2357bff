"""Removes disallowed data from a dbt model's table or view, while preserving as much history as possible."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from comity.node.client import PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.restricting import uses_python_functions
from comity.steps.dbt.table_changes import back_up_and_restrict_table, drop_columns, drop_relation
from comity.steps.enforcement.column_names import resolve_count_obligations
from comity.steps.enforcement.obligations import (
    has_person_count_obligation,
    has_value_obligations,
)
from comity.steps.engines.restricting import remove_small_groups
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.steps.dbt.model import DbtModel

_REBUILDABLE: Final = (
    "table",
    "view",
    "seed",
    "external",
    "materialized_view",
    "dynamic_table",
    "metric_view",
)
"""The materializations that are known to keep no history, so that dropping their relation loses nothing."""
_KEPT: Final = (
    "The table was kept for its history, so the disallowed data is still readable. Remove that data now."
)


def quarantine_relation(
    model: DbtModel, permitted: PermittedOutput, query_columns: Collection[str], *, should_empty: bool = False
) -> str:
    """Take a built relation's disallowed data away from its readers, and return a message about what remains.

    Pass `should_empty=True` if that data is in columns that the permit allows.
    """
    if (
        not (model.is_local or should_empty)
        and model.is_incremental_or_snapshot
        and (added := _find_added_columns(model, permitted, query_columns))
    ):
        names = format_truncated_list(added)
        # A hook or Python code can fill a column with anything.
        if (model.has_post_hooks or model.kind == "python") and drop_columns(model, added):
            return f"The rows were kept, but these unexpected columns were dropped: {names}."
        return (
            f"The table was kept for its history, so these unexpected columns are still readable: {names}. If dbt's"
            " adapter added them, allow them in the policy. Otherwise, drop them now."
        )
    if not model.is_local and (model.materialized not in _REBUILDABLE or model.reads_itself):
        return _KEPT
    if not model.is_local or model.get_relation().type != "table":
        # A renamed table would keep its grants, and a copy would inherit those of its schema.
        return drop_relation(model)
    try:
        return _move_disallowed_data(model, permitted, should_empty=should_empty)
    except UnwritableError as exc:
        if model.materialized == "table" and not model.reads_itself:
            return f"{exc} {drop_relation(model)}"
        return f"{exc} {_KEPT}"


def _move_disallowed_data(model: DbtModel, permitted: PermittedOutput, *, should_empty: bool) -> str:
    if should_empty or has_value_obligations(permitted) or has_person_count_obligation(permitted):
        # In a masked table, there is no way to tell which rows a hook added, so delete them all.
        backup = back_up_and_restrict_table(model, (), f"delete from {model.name}")
        return f"The unrestricted data was moved to {backup}. The model's table is now empty."
    backup = restrict_existing_table(model, permitted)
    return f"The unrestricted data was moved to {backup}. The model's table now contains only the permitted data."


def _find_added_columns(
    model: DbtModel, permitted: PermittedOutput, query_columns: Collection[str]
) -> list[str]:
    """Return the disallowed columns that the model's query didn't produce, if they are the table's only violation."""
    relation = open_relation(model, uses_python=uses_python_functions(model, permitted))
    known = set(map(model.engine.fold_case, (*query_columns, *relation.get_allowed_columns(permitted))))
    added = relation.list_non_empty_columns(
        [name for name in relation.names if relation.fold_name(name) not in known]
    )
    relation.names = [name for name in relation.names if name not in added]
    return added if added and not relation.find_violation(permitted) else []


def restrict_existing_table(model: DbtModel, permitted: PermittedOutput) -> str:
    """Back up a dbt model's existing table, and then remove from the original whatever the permit withholds.

    Return the name of the backup table.
    """
    relation = open_relation(model)
    filled = relation.list_non_empty_columns(relation.names)
    removal = ""
    # Small groups can be identified only by columns that have values.
    obligations = [
        narrowed
        for obligation in resolve_count_obligations(relation.names, permitted)
        if (narrowed := obligation.project_onto_columns(filled))
    ]
    if obligations:
        removal = f"delete from {model.name} as comity_old"
        rows = f"(select {model.row_id} as comity_row, * from {model.name})"
        # If removing small groups doesn't converge, delete every row.
        with suppress(UnwritableError):
            kept_rows = remove_small_groups(
                model.engine, rows, model.engine.get_column_types(rows), obligations, for_view=True
            )
            same = f"comity_kept.comity_row = comity_old.{model.row_id}"
            removal += f" where not exists (select 1 from {kept_rows} as comity_kept where {same})"
    return back_up_and_restrict_table(model, relation.list_columns_to_clear(permitted), removal)
