"""Reads a PostgreSQL table as Arrow batches with exact types.

Integers, floats, and times arrive in binary, and all other values as text, which Arrow parses. Some Arrow types depend
on the values, such as the scale of an unconstrained `numeric`, so one query profiles those columns before any row is
read.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import json
import re
import zoneinfo
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from comity.steps.engines.engine_base import DECIMAL_DIGITS_MAX, NUMBERS_AS_TEXT, Engine
from comity.steps.engines.postgresql_records import (
    BINARY_TYPES,
    FetchBinary,
    RecordFields,
    build_records_sql,
    iter_record_batches,
)
from comity.steps.engines.postgresql_values import parse_values
from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.duckdb_types import TYPE_MARKERS_KEY
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.stable_types import UNCONSTRAINED_DECIMAL, with_stable_types

_CAST_TO_TEXT: Final = ("text", "character varying", "numeric", "uuid", "json", "jsonb")
"""The types for which a cast gives the text that the server would send. For some others, such as `inet`, it doesn't."""
_FIXED_TYPES: Final = {
    "boolean": pa.bool_(),
    "smallint": pa.int16(),
    "integer": pa.int32(),
    "bigint": pa.int64(),
    "oid": pa.int64(),
    "real": pa.float32(),
    "double precision": pa.float64(),
    "bytea": pa.binary(),
    "json": pa.json_(),
    "jsonb": pa.json_(),
    "date": pa.date32(),
    "time without time zone": pa.time64("us"),
    "timestamp without time zone": pa.timestamp("us"),
    "interval": pa.month_day_nano_interval(),
}
"""The Arrow equivalent of each type that needs no parameter. A type without an equivalent is read as text."""
_PROFILES: Final = {
    "numeric": (
        "count(*) filter (where {0} is not null and scale({0}) is null)",
        "length(trunc(max(abs({0})))::text)",
        "max(scale({0}))",
    ),
    "time without time zone": ("count(*) filter (where {0} = '24:00')",),
    "interval": ("count(*) filter (where abs(extract(hour from {0})) > 2500000)",),
}
"""The aggregates that profile a column of each type. The first one counts the values that Arrow can't represent."""
_DECLARED_DECIMAL_PROFILE: Final = ("count(*) filter (where {0} = 'NaN')",)
"""The profile of a `numeric` whose precision and scale are declared, and which therefore can't be infinite."""
_ARRAY_PROFILE: Final = (
    "count(*) filter (where array_dims({0}) !~ '^([[]1:[0-9]+])+$')",
    "min(array_ndims({0}))",
    "max(array_ndims({0}))",
)
"""The aggregates that count the arrays whose indexes don't start at 1, and find the fewest and most dimensions."""
_ENUM_LABELS_SQL: Final = "select enumlabel from pg_enum where enumtypid = {number} order by enumsortorder"


@dataclass(frozen=True, slots=True)
class DeclaredColumn:
    """A column as the server describes it. `precision` and `scale` are meaningful only for a constrained `numeric`."""

    name: str
    type_name: str
    type_number: int
    precision: int | None
    scale: int | None


@dataclass(frozen=True, slots=True)
class _ColumnPlan:
    """The way to read one column: the SQL that selects it, and the Arrow type of its values.

    `dimensions` is the depth of the lists around those values, and `labels` lists an enum's values in their order.
    """

    name: str
    expression: str
    value_type: Any
    dimensions: int = 0
    labels: Any = None

    @property
    def is_binary(self) -> bool:
        return not self.dimensions and self.value_type.id in BINARY_TYPES


def open_postgresql_reader(
    engine: Engine,
    rows: str,
    columns: Sequence[DeclaredColumn],
    fetch_binary: FetchBinary,
    encoding: str,
) -> Any:
    """Return an Arrow batch reader over the table expression `rows`. Read it within the current transaction.

    Args:
        encoding: The Python codec for the connection's text.
    """
    plans = _plan_columns(engine, rows, columns)
    empty = _parse_columns(plans, RecordFields(b"", [], encoding))
    # Composite values and XML are read as text. The marker lets the checks for nested data see that they have fields.
    markers = {
        column.name: ["JSON"]
        for column in columns
        if engine.get_type_family(column.type_name) == "nested"
        and not re.fullmatch(r"jsonb?(\[])?", column.type_name)
    }
    # An irregular array of bytes is read as hex, in which the checks of values would see nothing.
    for column, plan in zip(columns, plans, strict=True):
        if column.type_name == "bytea[]" and not plan.dimensions:
            markers[column.name] = ["JSON"]
    schema = empty.schema.with_metadata({TYPE_MARKERS_KEY: json.dumps(markers)} if markers else {})
    schema = with_stable_types(schema, _list_stable_types(columns, plans))
    for position, column in enumerate(columns):
        if column.type_name == "numeric" and schema.field(position).type == pa.string():
            schema = schema.set(position, schema.field(position).with_metadata(NUMBERS_AS_TEXT))
    fields = [_build_field_sql(column, plan) for column, plan in zip(columns, plans, strict=True)]
    records = iter_record_batches(fetch_binary, build_records_sql(fields, rows), encoding)
    batches = map(partial(_parse_columns, plans), records)
    return pa.RecordBatchReader.from_batches(schema, batches)


def _list_stable_types(columns: Sequence[DeclaredColumn], plans: Sequence[_ColumnPlan]) -> dict[str, Any]:
    """Return a type that doesn't depend on the values, for each column that was profiled to choose its type."""
    types: dict[str, Any] = {}
    for column, plan in zip(columns, plans, strict=True):
        item_name = column.type_name.removesuffix("[]")
        if item_name == "numeric":
            kind = _find_declared_decimal(column) or UNCONSTRAINED_DECIMAL
        elif item_name in _PROFILES:
            kind = _FIXED_TYPES[item_name]
        else:
            continue
        for _ in range(max(plan.dimensions, 1) if item_name != column.type_name else 0):
            kind = pa.list_(kind)
        types[column.name] = kind
    return types


def _find_declared_decimal(column: DeclaredColumn) -> Any:
    """Return the Arrow type of a constrained `numeric`, or `None` if there is no such type."""
    if column.precision and 0 <= (column.scale or 0) <= column.precision <= DECIMAL_DIGITS_MAX:
        return pa.decimal128(column.precision, column.scale or 0)
    return None


def _plan_columns(engine: Engine, rows: str, columns: Sequence[DeclaredColumn]) -> list[_ColumnPlan]:
    aggregates: dict[str, Sequence[str]] = {}
    for column in columns:
        if column.type_name.endswith("[]"):
            aggregates[column.name] = _ARRAY_PROFILE
        elif column.type_name == "numeric" and _find_declared_decimal(column) is not None:
            aggregates[column.name] = _DECLARED_DECIMAL_PROFILE
        else:
            aggregates[column.name] = _PROFILES.get(column.type_name, ())
    profiles = _profile_columns(engine, rows, aggregates)
    plans: list[_ColumnPlan] = []
    for column in columns:
        name = engine.quote_identifier(column.name)
        profile = profiles.get(column.name, [0])
        if column.type_name.endswith("[]"):
            plans.append(_plan_array(engine, rows, column, profile))
        elif "." in column.type_name and (labels := _fetch_enum_labels(engine, column)):
            enum_type = pa.dictionary(pa.int32(), pa.string(), ordered=True)
            plans.append(_ColumnPlan(column.name, name, enum_type, labels=pa.array(labels, pa.string())))
        else:
            plans.append(_ColumnPlan(column.name, name, _choose_type(engine, column, profile)))
    return plans


def _fetch_enum_labels(engine: Engine, column: DeclaredColumn) -> list[str]:
    return engine.fetch_first_column(_ENUM_LABELS_SQL.format(number=column.type_number))


def _profile_columns(
    engine: Engine, rows: str, aggregates: Mapping[str, Sequence[str]]
) -> dict[str, list[int]]:
    """Compute the given aggregates of each column in one query. Nulls become 0."""
    selected: dict[str, str] = {}
    for name, templates in aggregates.items():
        if templates:
            expressions = [template.format(engine.quote_identifier(name)) for template in templates]
            selected[name] = f"array[{', '.join(expressions)}]"
    if not selected:
        return {}
    (results,) = engine.run(f"select {', '.join(selected.values())} from {rows} comity_rows")
    profiles: dict[str, list[int]] = {}
    for name, numbers in zip(selected, results, strict=True):
        profiles[name] = [number or 0 for number in numbers]
    return profiles


def _plan_array(engine: Engine, rows: str, column: DeclaredColumn, profile: Sequence[int]) -> _ColumnPlan:
    """Plan to read an array column as nested lists, or as text if lists would lose its bounds or its shape."""
    name = engine.quote_identifier(column.name)
    shifted_arrays, fewest_dimensions, most_dimensions = profile
    if shifted_arrays or fewest_dimensions != most_dimensions:
        return _ColumnPlan(column.name, name, pa.string())
    item = DeclaredColumn(column.name, column.type_name.removesuffix("[]"), 0, None, None)
    items = f"(select unnest({name}) as {name} from {rows} comity_rows)"
    profiles = _profile_columns(engine, items, {item.name: _PROFILES.get(item.type_name, ())})
    item_type = _choose_type(engine, item, profiles.get(item.name, [0]))
    # Each item must arrive as a JSON string. These two types do anyway, and a cast would change their text.
    texts = name if item.type_name in ("bpchar", "inet") else f"{name}::text[]"
    return _ColumnPlan(column.name, f"array_to_json({texts})", item_type, max(most_dimensions, 1))


def _choose_type(engine: Engine, column: DeclaredColumn, profile: Sequence[int]) -> Any:
    """Return the Arrow type that represents every value of a column, given the column's profile."""
    if profile[0]:
        return pa.string()
    if column.type_name == "numeric":
        if (declared := _find_declared_decimal(column)) is not None:
            return declared
        _, whole_digits, scale = profile
        precision = max(whole_digits + scale, 1)
        return pa.decimal128(precision, scale) if precision <= DECIMAL_DIGITS_MAX else pa.string()
    if column.type_name == "timestamp with time zone":
        return pa.timestamp("us", _find_session_time_zone(engine))
    if column.type_name == "uuid":
        # psycopg 2 returns strings, unless the user has registered its UUID type.
        (example,) = engine.fetch_first_column("select '00000000-0000-0000-0000-000000000000'::uuid")
        return pa.string() if isinstance(example, str) else pa.uuid()
    return _FIXED_TYPES.get(column.type_name, pa.string())


def _find_session_time_zone(engine: Engine) -> str:
    """Return the time zone in which the session displays timestamps, or UTC if Arrow wouldn't recognize its name."""
    (name,) = engine.fetch_first_column("show timezone")
    if offset := re.match(r"<([+-]\d\d)(:\d\d)?>", name):
        return offset[1] + (offset[2] or ":00")
    # Python also accepts these files in the time zone directory, but other libraries accept only IANA names.
    if re.match(r"(?i)(localtime|posixrules|factory)$|(posix|right)/", name):
        return "UTC"
    try:
        return zoneinfo.ZoneInfo(name).key
    except (zoneinfo.ZoneInfoNotFoundError, ValueError):
        return "UTC"


def _build_field_sql(column: DeclaredColumn, plan: _ColumnPlan) -> str:
    """Return the SQL for a column's values in binary, or as the text that the server would send."""
    if plan.is_binary:
        return f"{plan.expression}::bigint" if column.type_name == "oid" else plan.expression
    if plan.dimensions or column.type_name in _CAST_TO_TEXT:
        return f"{plan.expression}::text"
    # `is null` would also be true for a composite value whose fields are all null.
    return f"case num_nulls({plan.expression}) when 0 then concat({plan.expression}) end"


def _parse_columns(plans: Sequence[_ColumnPlan], fields: RecordFields) -> Any:
    arrays: list[Any] = []
    for plan in plans:
        try:
            if plan.is_binary:
                arrays.append(fields.read_values(plan.value_type))
            else:
                arrays.append(_parse_column(plan, fields.read_texts()))
        except (pa.ArrowException, ValueError, OverflowError):
            message = (
                f"Column {plan.name!r} contains a value that doesn't fit the Arrow type {plan.value_type}."
                " Cast the column to text."
            )
            raise build_unwritable_error("column_not_writable", message, column=plan.name) from None
    return pa.record_batch(arrays, names=[plan.name for plan in plans])


def _parse_column(plan: _ColumnPlan, texts: Any) -> Any:
    if plan.labels is not None:
        indices = pc.index_in(texts, value_set=plan.labels)
        return pa.DictionaryArray.from_arrays(indices, plan.labels, ordered=True)
    if not plan.dimensions:
        return parse_values(texts, plan.value_type)
    list_type = pa.string()
    for _ in range(plan.dimensions):
        list_type = pa.list_(list_type)
    lists = pa.array([text and json.loads(text) for text in texts.to_pylist()], list_type)
    return _parse_items(lists, plan.value_type)


def _parse_items(array: Any, item_type: Any) -> Any:
    if not pa.types.is_list(array.type):
        return parse_values(array, item_type)
    return pa.ListArray.from_arrays(
        array.offsets, _parse_items(array.values, item_type), mask=array.is_null()
    )
