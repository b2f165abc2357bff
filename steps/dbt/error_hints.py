"""Explains the dbt errors and untestable columns that result from a permit."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from comity.node.client import PermittedOutput
from comity.node.sql_tracing.selected_columns import find_column_references
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import ModelResult
from comity.steps.enforcement.obligations import has_value_obligations


def explain_untestable_column(
    test: DbtModel, built: Sequence[ModelResult | None], permits: Mapping[str, PermittedOutput]
) -> str:
    """Explain that a data test reads a withheld column, or return an empty string if it doesn't.

    The column may still exist with only nulls, so the test's query wouldn't fail. `built` has each parent's result.
    """
    if test.is_unit_test or not any(result and result.columns_withheld for result in built):
        return ""
    # A name may also belong to another of the test's tables, whose column must still be tested.
    available = {name.casefold() for result in built if result for name in result.columns}
    read = find_column_references(test.sql, test.engine.parser) - available if all(built) else set[str]()
    return "; ".join(
        _describe_withheld_column(permits[result.model], column)
        for result in filter(None, built)
        for column in result.columns_withheld
        if column.casefold() in read
    )


def explain_error(
    model: DbtModel,
    error: Exception,
    withheld: Mapping[str, Sequence[str]],
    permits: Mapping[str, PermittedOutput],
) -> str:
    """Explain how a permit may have caused a dbt error, or return an empty string if there is no explanation.

    `withheld` has the columns that were withheld from the model and from its parents, keyed by unique ID.
    """
    hints = [
        _describe_withheld_column(permits[name], column)
        for name, columns in withheld.items()
        for column in columns
        if re.search(rf"\b{re.escape(column)}\b", str(error), re.IGNORECASE)
    ]
    permitted = permits.get(model.id)
    if permitted is not None and permitted.columns and model.reads_itself and "column" in str(error):
        hints.append(
            f"{permitted.asset} reads its own table, which contains only the columns that its permit allows"
        )
    is_changed = withheld.get(model.id) or (permitted is not None and has_value_obligations(permitted))
    if is_changed and "constraint" in str(error).lower():
        hints.append(
            "a withheld or masked column may violate a constraint. If so, remove that constraint. A"
            " failed build leaves any existing table in place, including the protected values that it"
            " contains"
        )
    return "; ".join(hints)


def _describe_withheld_column(permitted: PermittedOutput, column: str) -> str:
    return f"the permit for {permitted.asset} withholds column {column!r}"
