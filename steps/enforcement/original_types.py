"""Restores a restricted table's original pandas, Polars, or Arrow class, index, and column types.

This lets a project's own store receive the type that it expects. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.enforcement.column_names import find_replaced_columns, fold_case
from comity.steps.enforcement.frame_labels import require_permitted_labels
from comity.steps.enforcement.obligations import (
    ERROR_COLUMNS_MAX,
    NOT_ENFORCEABLE,
    is_withholding_data,
    needs_pii_scan,
)
from comity.steps.tables.arrow import (
    Table,
    is_batch_reader,
    is_lazy_frame,
    pa,
    pd,
    redact_errors,
    validate_column_names,
)
from comity.steps.tables.data_frames import POLARS, RELATION, convert_to_kind, get_table_kind_for_class
from comity.steps.tables.duckdb_types import is_duckdb_relation, quote_identifier
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.frame_layout import flatten_frame, restore_frame
from comity.steps.tables.leaves import list_leaf_types
from comity.steps.tables.pandas_types import convert_to_pandas, list_free_form_metadata
from comity.steps.tables.table_inspection import is_columnar_dict

_ROW_NUMBER_COLUMN: Final = "comity_row_number"
"""A temporary column that tracks which rows of a DataFrame are kept. It is never passed to a store."""


def can_restrict_type(kind: type, permitted: PermittedOutput) -> bool:
    """Check whether `kind` is a table class that Comity can restrict and return as the same class."""
    return get_table_kind_for_class(kind) is not None and not explain_unrestrictable_type(kind, permitted)


def explain_unrestrictable_type(kind: type, permitted: PermittedOutput) -> str:
    """Explain why a table of class `kind` can't be restricted and returned as the same class.

    Return an empty string if it can be, or if the class isn't a table.
    """
    table_kind = get_table_kind_for_class(kind)
    if table_kind == RELATION and permitted.obligations:
        return (
            "Comity cannot mask values or filter rows in a DuckDB relation, which is tied to its"
            " connection. Return a pandas, Polars, or Arrow table instead."
        )
    if table_kind is None and hasattr(kind, "to_spark"):
        return (
            "Comity cannot remove data from a pandas-on-Spark DataFrame. Return the result of `to_spark()`"
            " instead."
        )
    if table_kind is None and hasattr(kind, "columns"):
        name = f"{kind.__module__}.{kind.__name__}"
        return (
            f"Comity cannot remove data from {add_indefinite_article(name)}. Return a pandas, Polars, or Arrow table,"
            " and use an IO manager that accepts it."
        )
    return ""


def drop_columns_from_dicts(
    value: Any, permitted: PermittedOutput, names: Sequence[str], disallowed: Sequence[str]
) -> object:
    """Return a copy of a list of dicts, or of a dict of lists, without the columns named in `disallowed`.

    This function only handles columns that are missing from the policy's list of columns. It can't enforce any other
    restriction.

    Raises:
        `UnwritableError`: if the table has another type, or if no column would remain. Also if the permit has
            obligations or withholds data that the step requested to write.
    """
    kind = value.__class__
    unlisted = frozenset(disallowed)
    if len(disallowed) < len(names) and not is_withholding_data(permitted):
        if is_columnar_dict(value):
            return {name: cells for name, cells in value.items() if name not in unlisted}
        if kind is list and all(type(row) is dict for row in value):
            return [{name: cell for name, cell in row.items() if str(name) not in unlisted} for row in value]
    # If no key is allowed, don't show the keys, because they may be data values.
    names_text = (
        f" ({', '.join(map(repr, disallowed[:ERROR_COLUMNS_MAX]))})" if len(disallowed) < len(names) else ""
    )
    reason = (
        explain_unrestrictable_type(kind, permitted)
        or f"Comity cannot remove data from this {kind.__name__}. Return a table instead."
    )
    raise build_unwritable_error(
        NOT_ENFORCEABLE,
        f"The output contains columns that its permit does not allow{names_text}. {reason}"
        if disallowed
        else reason,
    )


def load_for_restriction(value: Any, permitted: PermittedOutput) -> tuple[Any, PermittedOutput]:
    """Load a step's output into memory so that a permit can be applied, and return the data and the permit.

    For a DuckDB relation, only the schema is loaded, without any rows. A pandas DataFrame gets an extra column of row
    numbers, and the returned permit is extended to allow that column.

    Raises:
        `UnwritableError`: if a DataFrame has invalid column names, no permitted column, or index data that can't be
            converted to columns.
    """
    if is_duckdb_relation(value):
        return value.limit(0), permitted
    if not isinstance(value, pd.DataFrame):
        if is_lazy_frame(value):
            return value.collect(), permitted
        return (value.read_all() if is_batch_reader(value) else value), permitted
    frame, layout = flatten_frame(pd.DataFrame(value))
    frame = frame.reset_index(drop=True)
    validate_column_names([*frame.columns, _ROW_NUMBER_COLUMN], for_record=False)
    require_permitted_labels(frame, layout, permitted)
    if not permitted.filter_allowed_columns(frame.columns):
        raise build_unwritable_error(
            "columns_none_permitted", "The permit does not allow any of the table's columns."
        )
    permit_with_row_number = (
        replace(permitted, columns=[*permitted.columns, _ROW_NUMBER_COLUMN])
        if permitted.columns
        else permitted
    )
    return frame.assign(**{_ROW_NUMBER_COLUMN: range(len(frame))}), permit_with_row_number


def restore_original_type(value: Any, loaded_value: Any, table: Table, permitted: PermittedOutput) -> Any:
    """Convert a restricted Arrow table back to the Python type of the step's original output.

    Args:
        value: the step's original output.
        loaded_value: that output as `load_for_restriction` loaded it.
        table: the Arrow table that remains after restricting `loaded_value`.
    """
    if is_duckdb_relation(value):
        return arrange_columns(value, {name: name for name in table.column_names})
    if isinstance(value, pd.DataFrame):
        frame = _build_permitted_frame(loaded_value, table, permitted)
        _, layout = flatten_frame(pd.DataFrame(value))
        return _convert_to_same_class(restore_frame(frame, layout), value)
    unchanged = set(table.column_names) - find_replaced_columns(table.column_names, permitted)
    if isinstance(loaded_value, pa.Table):
        for field in (loaded_value.schema.field(name) for name in unchanged):
            if field.type != table.schema.field(field.name).type and "dictionary" not in str(field.type):
                column = table.column(field.name).cast(field.type)
                table = table.set_column(table.column_names.index(field.name), field, column)
        if needs_pii_scan(permitted) and (unscanned := list_free_form_metadata(table.schema)):
            metadata = {key: text for key, text in table.schema.metadata.items() if key not in unscanned}
            table = table.replace_schema_metadata(metadata or None)
        return table.to_reader() if is_batch_reader(value) else table
    restricted: Any = convert_to_kind(table, POLARS)
    polars: Any = importlib.import_module("polars")
    # An Enum's type lists its values, including those of rows that were removed.
    kinds = {name: loaded_value.schema[name] for name in unchanged}
    if _may_withhold_rows(permitted):
        kinds = {name: kind for name, kind in kinds.items() if not _contains_enum(polars, kind)}
    restricted = restricted.cast(kinds)
    return _convert_to_same_class(restricted.lazy() if is_lazy_frame(value) else restricted, value)


def _contains_enum(polars: Any, kind: Any) -> bool:
    if kind == polars.Struct:
        return any(_contains_enum(polars, field.dtype) for field in kind.fields)
    return _contains_enum(polars, kind.inner) if kind in (polars.List, polars.Array) else kind == polars.Enum


def _may_withhold_rows(permitted: PermittedOutput) -> bool:
    return any(obligation.code not in REPLACEMENTS for obligation in permitted.obligations)


def _build_permitted_frame(frame: Any, table: Table, permitted: PermittedOutput) -> Any:
    """Return the rows and columns of a DataFrame that remain in the restricted `table`.

    Replaced values are taken from `table`.
    """
    names = [name for name in table.column_names if name != _ROW_NUMBER_COLUMN]
    restricted = frame[names].take(table.column(_ROW_NUMBER_COLUMN).to_numpy()).reset_index(drop=True)
    replaced = find_replaced_columns(list(frame.columns), permitted)
    hidden_dtypes = [frame[name].dtype for name in frame.columns if name not in names or name in replaced]
    for name in names:
        kind = restricted[name].dtype
        if name in replaced:
            restricted[name] = _build_replaced_series(table, name, restricted[name])
        elif isinstance(kind, pd.CategoricalDtype):
            # Unused categories could reveal the values of withheld rows, or of a hidden column with the same dtype.
            shares_type = (isinstance(other, type(kind)) and other == kind for other in hidden_dtypes)
            if _may_withhold_rows(permitted) or any(shares_type):
                restricted[name] = restricted[name].cat.remove_unused_categories()
        elif isinstance(kind, pd.ArrowDtype) and any(
            map(pa.types.is_dictionary, list_leaf_types(kind.pyarrow_dtype))
        ):
            restricted[name] = pd.arrays.ArrowExtensionArray(table.column(name))
    restricted.attrs = {}
    return restricted


def _build_replaced_series(table: Table, name: str, original: Any) -> Any:
    """Return a replaced column as a pandas Series, keeping its extension dtype if the value type is unchanged."""
    series = convert_to_pandas(table.select([name]).replace_schema_metadata(None))[name]
    has_pandas_type = pd.api.types.is_extension_array_dtype(original) and not isinstance(
        original.dtype, pd.CategoricalDtype
    )
    with contextlib.suppress(pa.ArrowException, TypeError, ValueError):
        old, new = (
            str(cells.type).removeprefix("large_") for cells in (pa.array(original[:0]), table.column(name))
        )
        if has_pandas_type and old == new:
            return series.astype(original.dtype)
    return series


def _convert_to_same_class(table: Any, value: object) -> Any:
    """Convert `table` to the class of `value`, which may be a subclass defined by the project.

    Raises:
        `UnwritableError`: if the class can't be constructed from a table, or has attributes that may contain withheld
            values.
    """
    kind: Any = type(value)
    if type(table) is kind:
        return table
    has_metadata = any(getattr(value, name, None) is not None for name in getattr(kind, "_metadata", ()))
    if not has_metadata:
        # The constructor is the project's own code, so it may raise anything.
        with contextlib.suppress(Exception):
            rebuilt: object = kind(table)
            lost_attributes = {name for name in vars(value) if name[0] != "_"}.difference(vars(rebuilt))
            if rebuilt.__class__ is kind and not lost_attributes:
                return rebuilt
    raise build_unwritable_error(
        NOT_ENFORCEABLE,
        f"Comity cannot rebuild {add_indefinite_article(kind.__name__)}, including its attributes, from the permitted"
        " data. Applying the permit creates a new table, which must be converted back to the class that the"
        f" step returned. Return a plain {type(table).__name__} instead.",
    )


@redact_errors
def arrange_columns(value: Any, sources: Mapping[str, str | None], original: Any = None) -> Any:
    """Return a copy of a table with its columns selected, renamed, and reordered.

    `sources` maps each new column name, in order, to the existing column to copy. A name that is mapped to `None`
    becomes a column of nulls.

    Args:
        original: the table before it was restricted. In Polars, each column of nulls gets its type from this table,
            because some database drivers reject the `Null` type.
    """
    if is_duckdb_relation(value):
        return value.project(
            ", ".join(
                f"{'NULL' if old is None else quote_identifier(old)} AS {quote_identifier(new)}"
                for new, old in sources.items()
            )
        )
    if isinstance(value, pd.DataFrame):
        frame = value[[old for old in sources.values() if old is not None]].copy()
        frame.columns = [new for new, old in sources.items() if old is not None]
        for position, (new, old) in enumerate(sources.items()):
            if old is None:
                frame.insert(position, new, None)
        return _convert_to_same_class(frame, value)
    if is_batch_reader(value):
        return arrange_columns(value.read_all(), sources).to_reader()
    if isinstance(value, pa.Table):
        nulls = pa.nulls(value.num_rows)
        return pa.table({new: nulls if old is None else value.column(old) for new, old in sources.items()})
    polars: Any = importlib.import_module("polars")
    schema: Mapping[str, Any] = original.collect_schema() if hasattr(original, "collect_schema") else {}
    kinds = {fold_case(name): _choose_placeholder_type(polars, kind) for name, kind in schema.items()}
    columns = (
        (polars.lit(None, kinds.get(fold_case(new))) if old is None else polars.col(old)).alias(new)
        for new, old in sources.items()
    )
    return _convert_to_same_class(value.select(list(columns)), value)


def _choose_placeholder_type(polars: Any, kind: Any) -> Any:
    """Return the Polars type for a withheld column's nulls, without categories or field names, which may be data."""
    if kind in (polars.List, polars.Array):
        return polars.List(_choose_placeholder_type(polars, kind.inner))
    is_plain = kind.is_numeric() or kind.is_temporal() or kind in (polars.Boolean, polars.Binary)
    return kind if is_plain else polars.String
