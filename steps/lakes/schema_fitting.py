"""Makes restricted rows fit into a lake table that exists: it keeps its columns, and their types."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module
from typing import Any

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import COARSER, FIXED, PSEUDONYM
from comity.steps.enforcement.column_names import allowed_names, any_case, changes_of_columns, named
from comity.steps.enforcement.original_types import arranged
from comity.steps.tables.arrow import is_query, is_reader, pa, pd, shows_no_value
from comity.steps.tables.pandas_types import TEXTS
from comity.steps.tables.table_inspection import columns_in


def misfit(schema: Any, permitted: PermittedOutput) -> str:
    """Why a table with these columns cannot take rows under a permit; empty if it can."""
    allowed = allowed_names(schema.names, permitted, any_case)
    changes = changes_of_columns(allowed, permitted)
    blank = {change.column for change in changes if change.code == FIXED and not change.how}
    for field in schema:
        if not field.nullable and (field.name in blank or field.name not in allowed):
            return f"does not allow nulls in column {field.name!r}, which the permit withholds"
    for change in changes:
        kind, is_year = schema.field(change.column).type, change.amount == "year"
        is_retyped = change.code == PSEUDONYM or (change.code == COARSER and change.how != "step")
        takes_years = is_year and str(kind).startswith(("int", "float", "double"))
        if is_retyped and kind not in TEXTS and not takes_years:
            return (
                f"stores column {change.column!r} as {kind}, but {change.code} produces"
                f" {'integers' if is_year else 'strings'}"
            )
    return ""


@shows_no_value
def fitted(value: Any, schema: Any, withheld: Collection[str], replaced: Collection[str]) -> Any:
    """A restricted table in its class, with the types of a table's columns. Withheld columns have missing values."""
    if is_reader(value):
        return fitted(value.read_all(), schema, withheld, replaced).to_reader()
    if is_query(value):
        return fitted(value.collect(), schema, withheld, replaced).lazy()
    is_pandas = isinstance(value, pd.DataFrame)
    names = list(value.columns) if is_pandas else columns_in(value) or []
    blank = [name for name in schema.names if name not in names and named(withheld, name)]
    order = [name for name in schema.names if name in names or name in blank]
    value = arranged(value, {name: None if name in blank else name for name in (*order, *names)})
    for at, name in enumerate(dict.fromkeys((*order, *names))):
        # pandas does not know the type of a column of objects without values.
        is_empty = is_pandas and value[name].dtype == object and value[name].isna().all()
        field = schema.field(name) if name in order else pa.field(name, pa.string())
        if not is_empty and not (name in order and (name in blank or name in replaced)):
            if isinstance(value, pa.Table) and name in order and not field.nullable:
                value = value.set_column(at, value.field(at).with_nullable(False), value[name])
        elif isinstance(value, pa.Table):
            value = value.set_column(at, field, _cast(value[name], field.type))
        elif is_pandas:
            value[name] = pd.arrays.ArrowExtensionArray(
                _cast(pa.array(value[name], from_pandas=True), field.type)
            )
        else:
            column = _cast(value[name].to_arrow(), field.type)
            value = value.with_columns(import_module("polars").Series(name, column))
    return value


def _cast(column: Any, kind: Any) -> Any:
    return pa.nulls(len(column), kind) if column.null_count == len(column) else column.cast(kind)
