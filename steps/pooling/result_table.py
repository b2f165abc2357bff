"""Computes the requester's result from pooled aggregates, formats it, and saves it as CSV or Parquet.

It applies the query's SELECT expressions, HAVING, ORDER BY, and LIMIT. This module avoids importing pandas. Because
`pa.array` and DuckDB's query parameters would import it, the aggregates are passed to DuckDB as JSON.
"""

from __future__ import annotations

import importlib
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import msgspec

from comity.libraries.os_utils.atomic_files import write_atomically
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.aggregates import PooledQueryError, SiteResponse
from comity.protocol.pooling.display_tables import (
    NO_VALUE,
    QUANTILES_NOTE,
    WITHHELD,
    format_coverage_suffix,
    format_float,
    format_range,
    format_table_one,
    iter_result_notes,
)
from comity.protocol.pooling.merging import (
    PooledBins,
    PooledCell,
    PooledCount,
    PooledResult,
    compute_mean_or_variance,
    compute_quantile_bounds,
    pool_responses,
)
from comity.protocol.pooling.response_validation import find_group_key_columns
from comity.protocol.pooling.table_one import TableOne
from comity.protocol.pooling.terms import Column
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.pooling.compiler import CompiledPooledQuery, Statistic
from comity.steps.pooling.group_and_filter_sql import require_key_or_measure
from comity.steps.pooling.result_sql import RangeSqlBuilder, build_is_known_sql, build_value_sql
from comity.steps.pooling.sql_tree import SqlNode
from comity.steps.pooling.statistic_cells import compute_statistic_rows
from comity.steps.storage.disk.file_system import copy_permissions
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal

pa: Any = importlib.import_module("pyarrow")

ALL_SITES: Final = "all"
"""The value of the `site` column in a row that combines all sites."""
_NOT_COMPUTED: Final = "not computed"
_SETTINGS: Final[dict[str, Any]] = {
    "threads": 1,
    "enable_external_access": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "lock_configuration": True,
}
_TABLE_ONE_COLUMN_TYPES: Final = {
    **dict.fromkeys(("column", "level", "group", "statistic"), "VARCHAR"),
    **dict.fromkeys(("value", "low", "high"), "DOUBLE"),
    "sites": "VARCHAR",
    "exact": "BOOLEAN",
}
"""The columns and SQL types of a Table 1 in its machine-readable format."""
_FORMULA_START: Final = re.compile('((?:\\A|[;,\t\r\n])[\\s"]*+)([=+\\-@\uff1d\uff0b\uff0d\uff20])?')
"""Matches a position at which some spreadsheet program starts a cell, and the character that would start a formula
there.
"""


@dataclass(frozen=True, slots=True)
class ResultTable:
    """A pooled query's result, as an Arrow table (`table`) and as display strings (`texts`).

    The Arrow schema depends only on the query. If `is_table_one` is true, `table` has one row per statistic, and
    `texts` is the formatted Table 1. A CSV file saved from such a result contains `texts`, followed by `notes`.
    """

    table: Any
    headings: tuple[str, ...]
    texts: tuple[tuple[str, ...], ...]
    notes: tuple[str, ...]
    is_table_one: bool = False


class _StatisticValue(NamedTuple):
    low: str | float | None
    high: str | float | None
    is_known: bool


def build_result_table(
    compiled: CompiledPooledQuery,
    responses: Mapping[str, SiteResponse],
    missing: Sequence[str] = (),
    *,
    by_site: bool = False,
) -> ResultTable:
    """Combine the sites' responses into the query's final result.

    If `by_site` is true, each pooled row is followed by one row for each site.

    Raises:
        `DecodeError`: if `pool_responses` rejects the responses, or counts exceed their total.
        `PooledQueryError`: if the responses are for a different query plan, or an expression can't be evaluated.
    """
    pooled = pool_responses(compiled.terms, responses, missing)
    if pooled.plan != compiled.plan:
        raise PooledQueryError("The sites responded to a different query. Run the query again.")
    if compiled.plan.describes:
        return _build_table_one(compiled, pooled)
    groups = [row.group for row in pooled.rows]
    site_results = (
        pool_responses(compiled.terms, {site: responses[site]}, groups=groups) for site in pooled.sites
    )
    sources = [
        compute_statistic_rows(compiled, source, pooled)
        for source in (pooled, *(site_results if by_site else ()))
    ]
    computed = _run_query(compiled, list(_iter_input_rows(compiled, sources)))
    rows = computed.to_pylist()
    sql_builder = RangeSqlBuilder(compiled)
    names, headings = _assign_column_names(compiled, by_site=by_site)
    texts: list[tuple[str, ...]] = []
    for row in rows:
        source = sources[int(row["source"])]
        cells = [_format_cell(sql_builder, index, row, source) for index in range(len(compiled.outputs))]
        sites = f"{row['sites']} of {len(source.sites) + len(source.missing)}"
        texts.append((*([row["site"]] if by_site else []), *cells, sites, "yes" if row["exact"] else "no"))
    notes = (*iter_result_notes(pooled), *_iter_result_notes(compiled, sources[0], rows, texts))
    return ResultTable(
        computed.select(list(names)).rename_columns(list(names.values())), headings, tuple(texts), notes
    )


def _build_table_one(compiled: CompiledPooledQuery, pooled: PooledResult) -> ResultTable:
    table = TableOne(compiled.terms, pooled)
    display_table = format_table_one(compiled.terms, pooled, table)
    with duckdb.connect(config=_SETTINGS) as database:
        _create_input_table(database, _TABLE_ONE_COLUMN_TYPES, list(_iter_table_one_rows(table)))
        statistics = pa.RecordBatchReader.from_stream(database.table("figures")).read_all()
    texts = tuple(tuple(cell.text for cell in row) for row in display_table.rows)
    return ResultTable(statistics, display_table.headings, texts, display_table.notes, is_table_one=True)


def _iter_table_one_rows(table: TableOne) -> Iterator[list[object]]:
    """Yield one machine-readable row for each statistic in a Table 1, with the columns in `_TABLE_ONE_COLUMN_TYPES`.

    The `value` column is filled for an exact statistic, and also for a mean that covers only some sites. A statistic
    that is known only as a range has bounds but no `value`. Other pooled query results follow the same convention.
    """
    for line in table.lines:
        for group, statistics in zip(table.groups, line.cells, strict=True):
            label = next((NO_VALUE if value is None else value for value in group), None)
            for name, statistic_value in statistics.items():
                is_exact = statistic_value.is_point and statistic_value.sites == table.site_count
                value = statistic_value.low if is_exact or line.kind == "mean" else None
                bounds = (
                    (statistic_value.low, statistic_value.high)
                    if is_exact or line.kind != "mean"
                    else (None, None)
                )
                statistic = "missing_percent" if (line.kind, name) == ("missing", "percent") else name
                sites = f"{statistic_value.sites} of {table.site_count}"
                yield [line.column, line.level, label, statistic, value, *bounds, sites, is_exact]


def require_evaluable_expressions(compiled: CompiledPooledQuery) -> None:
    """Check that DuckDB can evaluate the query's result expressions, by running them on a placeholder row.

    Raises:
        `PooledQueryError`: if the expressions would fail regardless of the sites' responses.
    """
    unset = [part for _ in compiled.statistics for part in (None, None, True, True, "", 0)]
    _run_query(
        compiled, [[0, 0, ALL_SITES, 0, 0, True, *[None] * len(_list_group_sql_types(compiled)), *unset]]
    )


def _get_measure_column(compiled: CompiledPooledQuery, statistic: Statistic) -> Column:
    return require_key_or_measure(compiled.terms, compiled.plan.figures[statistic.aggregate_index].column)


def _compute_statistic_value(
    compiled: CompiledPooledQuery, statistic: Statistic, cell: PooledCell
) -> _StatisticValue:
    if isinstance(cell, PooledCount):
        return _StatisticValue(cell.low, cell.high, cell.exact)
    if isinstance(cell, PooledBins):
        if all(span.high == "0" for span in cell.spans):
            return _StatisticValue(None, None, cell.exact)
        low, high = compute_quantile_bounds(_get_measure_column(compiled, statistic), cell, statistic.share)
        return _StatisticValue(low, high, low is not None and low == high)
    number = compute_mean_or_variance(cell, int(statistic.function.endswith("_samp")))
    if number is None:
        return _StatisticValue(None, None, cell.exact)
    if statistic.function == "sum":
        return _StatisticValue(cell.total, None, True)
    return _StatisticValue(
        repr(math.sqrt(number) if statistic.function.startswith("stddev") else number), None, True
    )


def _iter_input_rows(
    compiled: CompiledPooledQuery, sources: Sequence[PooledResult]
) -> Iterator[list[object]]:
    """Yield the pooled aggregates as rows for DuckDB's `figures` table, with the columns from `_build_input_schema`."""
    for number, source in enumerate(sources):
        for index, row in enumerate(source.rows):
            cells, site_count = row.cells, len(source.sites) + len(source.missing)
            parts = list[object]()
            is_exact = True
            for statistic, cell in zip(compiled.statistics, cells, strict=True):
                value = _compute_statistic_value(compiled, statistic, cell)
                has_all_sites = value.is_known and len(cell.sites) == site_count
                parts += (*value, has_all_sites, str(cell.sites), len(cell.sites))
                is_exact &= has_all_sites
            site = source.sites[0] if number else ALL_SITES
            sites = min(len(cell.sites) for cell in cells)
            yield [number, index, site, sites, site_count, is_exact, *row.group, *parts]


def _list_group_sql_types(compiled: CompiledPooledQuery) -> list[str]:
    pairs = zip(find_group_key_columns(compiled.terms, compiled.plan), compiled.plan.groups, strict=True)
    types = [(key or Column("bins", group.type)).sql_type for key, group in pairs]
    return [*types, "DOUBLE", "DOUBLE"] if compiled.is_histogram else types


def _build_input_schema(compiled: CompiledPooledQuery) -> dict[str, str]:
    types = {"source": "INT", "place": "INT", "site": "VARCHAR", "sites": "BIGINT", "asked": "INT"}
    types["exact"] = "BOOLEAN"
    types |= {f"group_{index}": sql_type for index, sql_type in enumerate(_list_group_sql_types(compiled))}
    for index, statistic in enumerate(compiled.statistics):
        number = "BIGINT" if statistic.function in ("count", "histogram") else "DOUBLE"
        if statistic.function == "sum":
            column = _get_measure_column(compiled, statistic)
            number = {"integer": "HUGEINT", "decimal": f"DECIMAL(38,{column.places})"}.get(
                column.type, number
            )
        parts = {"low": number, "high": number, "known": "BOOLEAN", "exact": "BOOLEAN", "basis": "VARCHAR"}
        types |= {f"{name}_{index}": sql_type for name, sql_type in (parts | {"sites": "INT"}).items()}
    return types


def _create_input_table(database: Any, types: Mapping[str, str], inputs: Sequence[Sequence[object]]) -> None:
    """Create the DuckDB table `figures` from the rows in `inputs`, with the column names and types in `types`."""
    numbered = enumerate(types.items(), 1)
    columns = (
        f"CAST(parts[{index}] AS {sql_type}) AS {quote_identifier(name)}"
        for index, (name, sql_type) in numbered
    )
    json_literal = quote_literal(msgspec.json.encode(inputs).decode())
    rows = f"""SELECT unnest(from_json({json_literal}, '[["VARCHAR"]]')) AS parts"""
    database.execute(f"CREATE TABLE figures AS SELECT {', '.join(columns)} FROM ({rows})")


def _run_query(compiled: CompiledPooledQuery, inputs: Sequence[Sequence[object]]) -> Any:
    sql_builder = RangeSqlBuilder(compiled)
    items = ["source", "place", "site", "sites", "exact", "is_sure"]
    for index, (_, node) in enumerate(compiled.outputs):
        value = build_value_sql(node)
        if sql_builder.has_bounds(node):
            low, high = sql_builder.build_bounds_sql(node)
            value = f"CASE WHEN exact_{node.collect_texts('statistic')[0]} THEN {value} END"
            items += (f"{low} AS out_{index}_low", f"{high} AS out_{index}_high")
        items += (f"{value} AS out_{index}", f"{build_is_known_sql(node)} AS has_{index}")
        if sites := ", ".join(f"sites_{statistic}" for statistic in node.collect_texts("statistic")):
            items.append(f"least({sites}) || ' of ' || asked AS out_{index}_sites")
    query = (
        f"SELECT {', '.join(items)} FROM figures JOIN ({sql_builder.build_row_selection_sql()}) USING (place)"
    )
    with duckdb.connect(config=_SETTINGS) as database:
        _create_input_table(database, _build_input_schema(compiled), inputs)
        try:
            database.execute(f"CREATE TABLE result AS {query} ORDER BY rank, source")
        except duckdb.Error as exc:
            problem = escape_column_name(str(exc).partition("\n")[0].partition(". You might")[0][:200])
            raise PooledQueryError(
                f"Cannot evaluate an expression in the query ({problem}). Correct the expression."
            ) from exc
        return pa.RecordBatchReader.from_stream(database.table("result")).read_all()


def _assign_column_names(
    compiled: CompiledPooledQuery, *, by_site: bool
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return a mapping from internal column names to the result's column names, and the headings to display.

    A name that is already in use gets a numeric suffix.
    """
    names = {"site": "site"} if by_site else {}
    headings = [*names]
    taken = {*names, "sites", "exact"}

    def reserve_unique_name(preferred_name: str, suffixes: Sequence[str]) -> str:
        numbered = (f"{preferred_name}_{number}" if number else preferred_name for number in count())
        name = next(
            name for name in numbered if taken.isdisjoint((name + suffix).casefold() for suffix in suffixes)
        )
        taken.update((name + suffix).casefold() for suffix in suffixes)
        return name

    sql_builder = RangeSqlBuilder(compiled)
    suffixes_by_output = [
        ("", "_low", "_high") if sql_builder.has_bounds(node) else ("",) for _, node in compiled.outputs
    ]
    # Reserve the query's own column names first, so that they take priority over the generated `_sites` columns.
    chosen = [
        reserve_unique_name(preferred_name, suffixes_by_output[index])
        for index, (preferred_name, _) in enumerate(compiled.outputs)
    ]
    for index, name in enumerate(chosen):
        names |= {f"out_{index}{suffix}": name + suffix for suffix in suffixes_by_output[index]}
        if compiled.outputs[index][1].collect_texts("statistic"):
            names[f"out_{index}_sites"] = reserve_unique_name(f"{name}_sites", ("",))
        headings.append(escape_column_name(name))
    return names | {"sites": "sites", "exact": "exact"}, (*headings, "sites", "exact")


def _list_referenced_statistics(
    compiled: CompiledPooledQuery, node: SqlNode, cells: Sequence[PooledCell]
) -> list[tuple[Statistic, PooledCell]]:
    return [(compiled.statistics[index], cells[index]) for index in map(int, node.collect_texts("statistic"))]


def _format_cell(
    sql_builder: RangeSqlBuilder, index: int, row: Mapping[str, Any], source: PooledResult
) -> str:
    node = sql_builder.compiled.outputs[index][1]
    cells = [
        cell
        for _, cell in _list_referenced_statistics(
            sql_builder.compiled, node, source.rows[int(row["place"])].cells
        )
    ]
    basis = format_coverage_suffix(cells[0], len(source.sites) + len(source.missing)) if cells else ""
    value, low, high = (
        _format_for_display(row.get(f"out_{index}{suffix}")) for suffix in ("", "_low", "_high")
    )
    if (low, high) != (None, None):
        return format_range(low, high, least="0" if isinstance(cells[0], PooledCount) else None) + basis
    if row[f"has_{index}"]:
        return (NO_VALUE if value is None else value) + basis
    if not all(cell.sites for cell in cells):
        return WITHHELD
    return "unknown" if node.kind == "statistic" else _NOT_COMPUTED


def _format_for_display(value: object) -> str | None:
    if value is None:
        return None
    return format_float(value) if isinstance(value, float) else escape_column_name(_format_plain_value(value))


def _format_plain_value(value: object) -> str:
    if isinstance(value, Decimal):
        return format(value, "f")
    return str(value).lower() if isinstance(value, bool) else str(value)


def _iter_result_notes(
    compiled: CompiledPooledQuery, pooled: PooledResult, rows: Sequence[Any], texts: Sequence[Sequence[str]]
) -> Iterator[str]:
    if any(statistic.function == "quantile" for statistic in compiled.statistics):
        yield QUANTILES_NOTE
    if compiled.is_histogram:
        yield (
            "Sites round bin counts and merge sparse bins. The intervals shown are those that all sites"
            " have in common."
        )
    if any(_NOT_COMPUTED in row for row in texts):
        yield (
            "Expressions are not computed from ranges, or from aggregates that are based on different sets"
            " of sites."
        )
    if not all(row["is_sure"] for row in rows):
        yield (
            "HAVING could not be evaluated for some ranges or withheld aggregates. Those rows are included"
            " and marked as not exact."
        )
    nodes = (node for node, _ in compiled.order)
    keys = (
        pair
        for node in nodes
        for row in pooled.rows
        for pair in _list_referenced_statistics(compiled, node, row.cells)
    )
    site_count = len(pooled.sites) + len(pooled.missing)
    if not all(
        len(cell.sites) == site_count and _compute_statistic_value(compiled, key, cell).is_known
        for key, cell in keys
    ):
        yield (
            "ORDER BY uses aggregates that are not exact, and sorts each range by its lower bound."
            " The true order may differ."
        )


def require_result_path(path: Path) -> None:
    """Check that a pooled query's result can be saved at `path`.

    Raises:
        `ConfigError`: if the suffix is not `.csv` or `.parquet`, or the parent directory doesn't exist.
    """
    if path.suffix.lower() not in (".csv", ".parquet"):
        raise ConfigError(
            f"{path}: Results can be saved only as CSV or Parquet. Use a file name that ends in .csv or"
            " .parquet."
        )
    if not path.parent.is_dir():
        raise ConfigError(f"{path}: The directory does not exist. Create it, or specify a different path.")


def write_result(result: ResultTable, path: Path) -> None:
    """Write a pooled query's result to a CSV or Parquet file atomically.

    Raises:
        `ConfigError`: if the file can't be written, in which case `path` is unchanged.
    """
    require_result_path(path)
    try:
        with write_atomically(path) as file:
            copy_permissions(Path(file.name), path)
            if path.suffix.lower() == ".csv":
                file.write(_encode_csv(result))
            else:
                table_with_notes = result.table.replace_schema_metadata(
                    {"comity notes": "\n".join(result.notes)}
                )
                importlib.import_module("pyarrow.parquet").write_table(table_with_notes, file)
    except OSError as exc:
        raise ConfigError(f"Cannot write {path}: {exc.strerror}. Specify a different path.") from exc


def _encode_csv(result: ResultTable) -> bytes:
    def format_csv_field(value: object) -> str:
        if isinstance(value, str):
            escaped = _FORMULA_START.sub(
                lambda start: f"{start[1]}'{start[2]}" if start[2] else start[0], value
            )
            return '"' + escaped.replace('"', '""') + '"'
        return "" if value is None else _format_plain_value(value)

    rows: list[Any] = [
        result.headings,
        *result.texts,
        [" ".join(result.notes), *[None] * (len(result.headings) - 1)],
    ]
    if not result.is_table_one:
        rows = [result.table.column_names, *(row.values() for row in result.table.to_pylist())]
    text = "".join(",".join(map(format_csv_field, row)) + "\r\n" for row in rows)
    # Spreadsheet programs recognize UTF-8 only by its byte order mark.
    return text.encode("ascii" if text.isascii() else "utf-8-sig")
