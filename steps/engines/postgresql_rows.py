"""Reads a PostgreSQL table as Arrow batches with exact types.

The server sends text columns as they are, and formats the rest of each row as one string, which Arrow parses. That is
several times faster than creating a Python object for each value, and it gives the same result with either driver. Some
Arrow types depend on the values, such as the scale of an unconstrained `numeric`, so one query profiles those columns
before any row is read.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
import json
import re
import zoneinfo
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, TypeAlias

from comity.steps.engines.engine_base import BATCH_ROWS, DECIMAL_DIGITS_MAX, NUMBERS_AS_TEXT, Engine
from comity.steps.engines.postgresql_values import parse_values
from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.duckdb_types import TYPE_MARKERS_KEY
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.stable_types import UNCONSTRAINED_DECIMAL, with_stable_types

_Rows: TypeAlias = list[tuple[Any, ...]]
_OpenCursor: TypeAlias = Callable[[str], AbstractContextManager[Callable[[int], _Rows]]]
"""Starts a query, and yields a function that fetches its next rows, up to a given number."""

_TEXT_TYPES: Final = ("text", "character varying")
"""The types that are selected as they are, which saves escaping and parsing each of their characters."""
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
_CHUNK_CHARS: Final = 16 * 2**20
"""The amount of text to parse at a time. It keeps a batch of wide rows far below Arrow's limit of 2 GiB per array."""
_FETCH_CHARS: Final = 2 * 2**20
"""The amount of text to fetch at a time. The server buffers a fetch, and by default spills it to disk beyond 4 MB."""
_FIRST_FETCH_ROWS: Final = 32
"""The number of rows to fetch while their size is unknown, which is safe even if each has a megabyte."""
_FETCH_GROWTH: Final = 8
"""The factor by which a fetch may exceed the previous one, whose few rows may have been unusually short."""
_FETCH_ROWS_MAX: Final = 10_000
"""Larger fetches are no faster, and take more memory if the rows suddenly become longer."""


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
    is_text: bool = False


def open_postgresql_reader(
    engine: Engine, rows: str, columns: Sequence[DeclaredColumn], open_cursor: _OpenCursor
) -> Any:
    """Return an Arrow batch reader over the table expression `rows`. Read it within the current transaction."""
    plans = _plan_columns(engine, rows, columns)
    empty = _parse_columns(plans, [pa.array([], pa.string())] * len(plans))
    # Composite values and XML are read as text. The marker lets the checks for nested data see that they have fields.
    markers = {
        column.name: ["JSON"]
        for column in columns
        if engine.get_type_family(column.type_name) == "nested"
        and not re.fullmatch(r"jsonb?(\[])?", column.type_name)
    }
    schema = empty.schema.with_metadata({TYPE_MARKERS_KEY: json.dumps(markers)} if markers else {})
    schema = with_stable_types(schema, _list_stable_types(columns, plans))
    for position, column in enumerate(columns):
        if column.type_name == "numeric" and schema.types[position] == pa.string():
            schema = schema.set(position, schema.field(position).with_metadata(NUMBERS_AS_TEXT))
    sql = f"select {_build_select_list(plans)} from {rows} comity_rows"
    parts = (_split_rows(chunk, plans) for chunk in _iter_chunks(open_cursor, sql))
    batches = (_parse_columns(plans, texts) for texts in _combine_parts(parts))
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
        elif column.type_name in _TEXT_TYPES:
            plans.append(_ColumnPlan(column.name, name, pa.string(), is_text=True))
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
    texts = name if item.type_name in ("character", "inet") else f"{name}::text[]"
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


def _build_select_list(plans: Sequence[_ColumnPlan]) -> str:
    """Return the SQL for each text column, followed by one string with all other columns, if there are any."""
    selected = [plan.expression for plan in plans if plan.is_text]
    if others := [plan.expression for plan in plans if not plan.is_text]:
        # The nulls separate the row's parentheses from its first and last values.
        selected.append(f"row(null, {', '.join(others)}, null)::text")
    return ", ".join(selected)


def _iter_chunks(open_cursor: _OpenCursor, sql: str) -> Iterator[_Rows]:
    """Yield a query's rows of strings. The size of the rows in each fetch determines how many are fetched next."""
    count = _FIRST_FETCH_ROWS
    with open_cursor(sql) as fetch:
        while rows := fetch(count):
            size = _count_characters(rows)
            fitting_rows = _FETCH_CHARS * len(rows) // max(size, 1)
            count = min(max(fitting_rows, 1), _FETCH_GROWTH * len(rows), _FETCH_ROWS_MAX)
            yield from _halve_until_small(rows, size)


def _count_characters(rows: _Rows) -> int:
    cells: Iterator[str | None] = chain.from_iterable(rows)
    return sum(map(len, filter(None, cells)))


def _halve_until_small(rows: _Rows, size: int) -> Iterator[_Rows]:
    if size <= _CHUNK_CHARS or len(rows) == 1:
        yield rows
        return
    middle = len(rows) // 2
    for half in (rows[:middle], rows[middle:]):
        yield from _halve_until_small(half, _count_characters(half))


def _split_rows(rows: _Rows, plans: Sequence[_ColumnPlan]) -> list[Any]:
    """Convert rows with the columns of `_build_select_list` to one Arrow string array for each plan."""
    selected = list(zip(*rows, strict=True))
    other_count = sum(not plan.is_text for plan in plans)
    others = iter(_split_cells(selected.pop(), other_count) if other_count else ())
    texts = (pa.array(values, pa.string()) for values in selected)
    return [next(texts if plan.is_text else others) for plan in plans]


def _combine_parts(parts: Iterator[list[Any]]) -> Iterator[list[Any]]:
    """Concatenate the columns of several fetches, because each batch has a fixed cost, such as a snapshot check."""
    pending: list[list[Any]] = []
    rows = 0
    size = 0
    for columns in parts:
        pending.append(columns)
        rows += len(columns[0])
        size += sum(column.get_total_buffer_size() for column in columns)
        if rows >= BATCH_ROWS or size >= _CHUNK_CHARS:
            yield _drain_parts(pending)
            rows = 0
            size = 0
    if pending:
        yield _drain_parts(pending)


def _drain_parts(parts: list[list[Any]]) -> list[Any]:
    columns = [pa.concat_arrays(arrays) for arrays in zip(*parts, strict=True)]
    parts.clear()
    return columns


def _split_cells(lines: Sequence[str], column_count: int) -> list[Any]:
    """Split rows into one Arrow string array per column. A row's text is CSV, except that backslashes are doubled."""
    csv: Any = importlib.import_module("pyarrow.csv")
    data = "\n".join(lines).replace("\\\\", "\\").encode()
    names = list(map(str, range(column_count + 2)))
    table = csv.read_csv(
        pa.BufferReader(data),
        csv.ReadOptions(column_names=names, block_size=len(data) + 1, use_threads=False),
        csv.ParseOptions(newlines_in_values=True),
        csv.ConvertOptions(
            column_types=dict.fromkeys(names, pa.string()),
            include_columns=names[1:-1],
            null_values=[""],
            strings_can_be_null=True,
            quoted_strings_can_be_null=False,
        ),
    )
    return [column.combine_chunks() for column in table.columns]


def _parse_columns(plans: Sequence[_ColumnPlan], columns: Sequence[Any]) -> Any:
    arrays: list[Any] = []
    for plan, texts in zip(plans, columns, strict=True):
        try:
            arrays.append(_parse_column(plan, texts))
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
