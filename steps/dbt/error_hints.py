"""Explains the dbt errors and untestable columns that result from a permit."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from comity.libraries.sql_tracing.selected_columns import find_column_references
from comity.node.client import PermittedOutput
from comity.steps.dbt.model import DbtModel
from comity.steps.enforcement.obligations import has_value_obligations


class BuiltColumns(NamedTuple):
    """The columns that an asset was built with, and those that its permit withheld."""

    asset: str
    columns: Sequence[str]
    columns_withheld: Sequence[str]


def explain_untestable_column(test: DbtModel, built: Sequence[BuiltColumns | None]) -> str:
    """Explain that a data test reads a withheld column, or return an empty string if it doesn't.

    The column may still exist with only nulls, so the test's query wouldn't fail. `built` has each parent's result.
    """
    if test.is_unit_test or not any(result and result.columns_withheld for result in built):
        return ""
    # A name may also belong to another of the test's tables, whose column must still be tested.
    available = {name.casefold() for result in built if result for name in result.columns}
    read = find_column_references(test.sql, test.engine.parser) - available if all(built) else set[str]()
    return "; ".join(
        _describe_withheld_column(result.asset, column)
        for result in filter(None, built)
        for column in result.columns_withheld
        if column.casefold() in read
    )


def explain_error(
    model: DbtModel,
    error: Exception,
    parents: Sequence[BuiltColumns],
    permitted: PermittedOutput | None,
    withheld: Sequence[str],
) -> str:
    """Explain how a permit may have caused a dbt error, or return an empty string if there is no explanation.

    `withheld` has the columns that were withheld from the model itself.
    """
    own = [BuiltColumns(permitted.asset, (), withheld)] if permitted is not None else []
    hints = [
        _describe_withheld_column(built.asset, column)
        for built in (*parents, *own)
        for column in built.columns_withheld
        if re.search(rf"\b{re.escape(column)}\b", str(error), re.IGNORECASE)
    ]
    if permitted is not None and permitted.columns and model.reads_itself and "column" in str(error):
        hints.append(
            f"{permitted.asset} reads its own table, which contains only the columns that its permit allows"
        )
    is_changed = withheld or (permitted is not None and has_value_obligations(permitted))
    if is_changed and "constraint" in str(error).lower():
        hints.append(
            "a withheld or masked column may violate a constraint. If so, remove that constraint. A"
            " failed build leaves any existing table in place, including the protected values that it"
            " contains"
        )
    return "; ".join(hints)


def _describe_withheld_column(asset: str, column: str) -> str:
    return f"the permit for {asset} withholds column {column!r}"
