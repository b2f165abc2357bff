"""Adapts restricted rows to an existing Delta or Iceberg table, whose columns and types stay unchanged."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module
from typing import Any

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import COARSER, FIXED, PSEUDONYM
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    fold_case,
    resolve_column_obligations,
)
from comity.steps.enforcement.original_types import arrange_columns
from comity.steps.tables.arrow import is_batch_reader, is_lazy_frame, pa, pd, redact_errors
from comity.steps.tables.pandas_types import STRING_TYPES
from comity.steps.tables.table_inspection import find_column_names


def explain_schema_mismatch(schema: Any, permitted: PermittedOutput) -> str:
    """Explain why a table with this schema can't store the rows that a permit allows, or return "" if it can."""
    allowed = find_allowed_columns(schema.names, permitted, fold_case)
    changes = resolve_column_obligations(allowed, permitted)
    null_columns = {change.column for change in changes if change.code == FIXED and not change.option}
    for field in schema:
        if not field.nullable and (field.name in null_columns or field.name not in allowed):
            return f"does not allow nulls in column {field.name!r}, which the permit withholds"
    for change in changes:
        kind = schema.field(change.column).type
        is_year = change.value == "year"
        is_retyped = change.code == PSEUDONYM or (change.code == COARSER and change.option != "step")
        can_store_years = is_year and str(kind).startswith(("int", "float", "double"))
        if is_retyped and kind not in STRING_TYPES and not can_store_years:
            return (
                f"stores column {change.column!r} as {kind}, but {change.code} produces"
                f" {'integers' if is_year else 'strings'}"
            )
    return ""


@redact_errors
def conform_to_schema(value: Any, schema: Any, withheld: Collection[str], replaced: Collection[str]) -> Any:
    """Return restricted data with the column order and types of an existing table's schema.

    The result is the same kind of object as `value`. Withheld columns are filled with nulls.
    """
    if is_batch_reader(value):
        return conform_to_schema(value.read_all(), schema, withheld, replaced).to_reader()
    if is_lazy_frame(value):
        return conform_to_schema(value.collect(), schema, withheld, replaced).lazy()
    is_pandas = isinstance(value, pd.DataFrame)
    names = list(value.columns) if is_pandas else find_column_names(value) or []
    null_columns = [
        name for name in schema.names if name not in names and find_matching_columns(withheld, name)
    ]
    order = [name for name in schema.names if name in names or name in null_columns]
    value = arrange_columns(
        value, {name: None if name in null_columns else name for name in (*order, *names)}
    )
    for at, name in enumerate(dict.fromkeys((*order, *names))):
        # pandas can't infer the type of an `object` column that contains only nulls.
        is_empty = is_pandas and value[name].dtype == object and value[name].isna().all()
        field = schema.field(name) if name in order else pa.field(name, pa.string())
        if not is_empty and not (name in order and (name in null_columns or name in replaced)):
            if isinstance(value, pa.Table) and name in order and not field.nullable:
                value = value.set_column(at, value.field(at).with_nullable(False), value[name])
        elif isinstance(value, pa.Table):
            value = value.set_column(at, field, _cast_column(value[name], field.type))
        elif is_pandas:
            value[name] = pd.arrays.ArrowExtensionArray(
                _cast_column(pa.array(value[name], from_pandas=True), field.type)
            )
        else:
            column = _cast_column(value[name].to_arrow(), field.type)
            value = value.with_columns(import_module("polars").Series(name, column))
    return value


def _cast_column(column: Any, kind: Any) -> Any:
    return pa.nulls(len(column), kind) if column.null_count == len(column) else column.cast(kind)
