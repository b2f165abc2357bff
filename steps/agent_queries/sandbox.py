"""The sandbox process, which parses and runs an agent's SQL in DuckDB and truncates oversized results.

The sandbox can see one agent's extracts and nothing else. It is started with:

    python -m comity.steps.agent_queries.sandbox FOLDER MEMORY_MB CPU_S

It reads from `FOLDER/tables` and writes to `FOLDER/work`. Each line of its input is a job, and each line of its output
is a response in the format of `JobResult`. It imports nothing after it has been confined.
"""

from __future__ import annotations

import json
import math
import os
import re
import sys
import time
from pathlib import Path
from typing import Any, Final

import duckdb

from comity.steps.agent_queries.sandbox_types import (
    build_result_copy_sql,
    read_select_list,
    strip_enum_categories,
)
from comity.steps.agent_queries.statement import (
    StatementError,
    list_referenced_tables,
    trace_statement_sources,
)
from comity.steps.query_runner.confinement import FILE_BYTES_MAX, confine_process, has_one_thread
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal

CELL_CHARS_MAX: Final = 10_000
"""The maximum length of a returned cell, which is a few pages of text. A query can get the rest with `substr`."""
ROWS_BYTES_MAX: Final = 1_048_576
"""The maximum size of a response's rows as JSON. A job may set a lower limit, which doesn't apply to the first row."""
COLUMNS_MAX: Final = 2_000
DETAIL_CHARS: Final = 1_000
RESULT_FILE: Final = "result.parquet"
_OVERHEAD_MB: Final = 512
"""The memory needed in addition to what DuckDB accounts for: Python, thread stacks, and the response."""
_THREADS_MAX: Final = 4
_EXACT_INTEGER_MAX: Final = 2**53
_INTEGERS: Final = ("TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT")
_NUMBERS: Final = frozenset({"BOOLEAN", "FLOAT", "DOUBLE", *_INTEGERS, *(f"U{size}" for size in _INTEGERS)})
_NON_TEXT_TYPE_PREFIXES: Final = ("DATE", "DECIMAL", "INTERVAL", "TIME", "UUID")
"""The prefixes of the SQL types whose values can't contain free text."""
_MICROSECOND_TYPES: Final = {"TIMESTAMP_NS": "TIMESTAMP", "TIMESTAMPTZ_NS": "TIMESTAMPTZ"}
_NANOSECOND_ERROR: Final = re.compile(r"Binder Error: .*\bTIMESTAMP(TZ)?_NS\b")
_MISSING_COLUMN_ERROR: Final = re.compile(
    r"Binder Error: (Referenced (column|table) |Column .* (not found|does not exist)|No matching columns"
    r"|.* does not have a column named )"
)
"""Matches DuckDB's errors about a missing column. In `buyer.email`, it takes the missing `buyer` for a table."""


class Sandbox:
    """An in-memory DuckDB database that exposes the tables of one extract at a time as views."""

    def __init__(self, work: Path, memory_mb: int, threads: int) -> None:
        self._work_folder = work
        self._settings: dict[str, Any] = {
            "temp_directory": str(work / "spilled"),
            "max_temp_directory_size": f"{FILE_BYTES_MAX}B",
            "memory_limit": f"{memory_mb}MiB",
            "threads": threads,
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "allow_community_extensions": False,
            "python_enable_replacements": False,
        }
        self._views: list[Any] | None = []
        self._database = self._create_database([])

    def _create_database(self, views: list[Any], *, in_microseconds: bool = False) -> Any:
        """Create a locked-down database with the given views, each a pair of name parts and Parquet files.

        With `in_microseconds`, a nanosecond timestamp column gets a microsecond type if no value would change.
        """
        database = duckdb.connect(config=self._settings)
        database.execute("SET TimeZone = 'UTC'")
        for parts, files in views:
            *qualifiers, _ = names = [quote_identifier(part) for part in parts]
            if len(qualifiers) > 1 and parts[0].lower() != "memory":
                database.execute(f"ATTACH IF NOT EXISTS ':memory:' AS {qualifiers[0]}")
            for depth in range(2 if len(qualifiers) > 1 else 1, len(names)):
                database.execute(f"CREATE SCHEMA IF NOT EXISTS {'.'.join(qualifiers[:depth])}")
            read = (
                f"read_parquet([{', '.join(map(quote_literal, files))}], union_by_name = true,"
                " hive_partitioning = false)"
            )
            query = f"SELECT {read_select_list(files)} FROM {read}"
            query = _cast_to_microseconds(database, query) if in_microseconds else query
            database.execute(f"CREATE VIEW IF NOT EXISTS {'.'.join(names)} AS {query}")
        paths = [*(file for _, files in views for file in files), self._work_folder / RESULT_FILE]
        database.execute(f"SET allowed_paths = [{', '.join(map(quote_literal, paths))}]")
        database.execute("SET enable_external_access = false")
        database.execute("SET lock_configuration = true")
        return database

    def _parse_query(self, sql: str) -> Any:
        """Parse SQL that must be a single SELECT statement, and return its syntax tree."""
        # Use `json_serialize_sql` instead of `extract_statements`, which runs pragmas in some DuckDB versions.
        (text,) = self._database.execute(f"SELECT json_serialize_sql({quote_literal(sql)})").fetchone()
        parsed = json.loads(text)
        if parsed.get("error_type") == "parser":
            raise StatementError("sql_wrong", "Cannot parse the SQL.", parsed["error_message"])
        if parsed["error"] and _is_explain(sql):
            raise StatementError(
                "not_a_query",
                "EXPLAIN is not supported, so query plans are not available. To see what the policy would"
                " allow a query to read, pass the SELECT statement to the `explain` tool.",
            )
        if parsed["error"]:
            raise StatementError(
                "not_a_query",
                "Only a single SELECT statement is allowed, and it cannot modify tables, files, or"
                " settings. To save a result, use `make`. A PIVOT must list its values explicitly.",
            )
        if len(parsed["statements"]) != 1:
            raise StatementError(
                "not_a_query",
                f"Expected exactly one SELECT statement, got {len(parsed['statements'])} statements.",
            )
        return parsed["statements"][0]["node"]

    def run_job(
        self,
        sql: str,
        views: list[Any] | None = None,
        rows: int = 0,
        size: int = ROWS_BYTES_MAX,
        *,
        keep: bool = False,
    ) -> dict[str, Any]:
        """Run one sandbox job for a SQL query, and return the response.

        The first matching case determines what the job does:

        - If no table definitions (`views`) are given, it only lists the tables that the query references.
        - If `keep` is true, it writes the query's result to a file.
        - If the row limit `rows` is 0, it only describes the result's columns.
        - Otherwise, it returns up to `rows` rows.
        """
        if "\0" in sql:
            raise StatementError("sql_wrong", "The SQL contains a null byte.")
        tree = self._parse_query(sql)
        names = list_referenced_tables(tree)
        if views is None:
            return {"names": names}
        if views != self._views:
            self._database = self._create_database(views)
            self._views = views
        columns = self._describe_result(sql, views)
        if len(columns) > COLUMNS_MAX:
            raise StatementError("answer_large", f"The result exceeds the limit of {COLUMNS_MAX} columns.")
        response: dict[str, Any] = {"columns": columns}
        if keep:
            self._write_result(sql, columns)
        else:
            response |= (
                self._fetch_rows(sql, [sql_type for _, sql_type in columns], rows, size) if rows else {}
            )
            table_columns = {
                tuple(parts): [
                    name for name, _ in self._describe_columns(".".join(map(quote_identifier, parts)))
                ]
                for parts, _ in views
            }
            result = [name for name, _ in columns]
            traced = zip(result, trace_statement_sources(sql, result, table_columns), strict=True)
            response["notes"] = [{"name": name, "sources": read} for name, read in traced]
        return response

    def _describe_result(self, sql: str, views: list[Any]) -> list[tuple[str, str]]:
        """Describe a query's result, using microsecond timestamps if DuckDB lacks a function for nanosecond ones."""
        try:
            return self._describe_columns(f"query({quote_literal(sql)})")
        except duckdb.BinderException as exc:
            if not _NANOSECOND_ERROR.match(str(exc)):
                raise
        # Forget the views, so that the next query gets the original types again.
        self._views = None
        self._database = self._create_database(views, in_microseconds=True)
        return self._describe_columns(f"query({quote_literal(sql)})")

    def _describe_columns(self, table: str) -> list[tuple[str, str]]:
        """Return the name and type of each column of a table expression. DuckDB makes duplicate names unique."""
        return [
            (row[0], strip_enum_categories(row[1]))
            for row in self._database.execute(f"DESCRIBE FROM {table}").fetchall()
        ]

    def _write_result(self, sql: str, columns: list[tuple[str, str]]) -> None:
        query = f"query({quote_literal(sql)})"
        names = [name for name, _ in columns]
        sql_types = self._database.sql(f"FROM {query}").types
        self._database.execute(
            build_result_copy_sql(query, names, sql_types, self._work_folder / RESULT_FILE)
        )

    def _fetch_rows(self, sql: str, sql_types: list[str], rows_max: int, bytes_max: int) -> dict[str, Any]:
        """Run a query, and return its first rows as JSON values, with the reason if anything was truncated."""
        select_list = ", ".join(
            f"#{position}" if sql_type in _NUMBERS else f"left(#{position}::VARCHAR, {CELL_CHARS_MAX + 1})"
            for position, sql_type in enumerate(sql_types, 1)
        )
        cursor = self._database.execute(
            f"SELECT {select_list} FROM query({quote_literal(sql)}) LIMIT {rows_max + 1}"
        )
        rows: list[list[Any]] = []
        size = 0
        truncation_reason = ""
        while (row := cursor.fetchone()) is not None:
            if len(rows) == rows_max:
                return {"rows": rows, "cut": f"the result has more than {rows_max} rows"}
            values = [_to_json_cell(value, sql_type) for value, sql_type in zip(row, sql_types, strict=True)]
            size += len(json.dumps(values))
            if size > bytes_max and rows:
                return {
                    "rows": rows,
                    "cut": f"the rows exceed {bytes_max} bytes",
                    "bytes_exceeded": bytes_max,
                }
            if size > ROWS_BYTES_MAX:
                raise StatementError(
                    "answer_large",
                    f"A single row exceeds the limit of {ROWS_BYTES_MAX} bytes. Select fewer or smaller"
                    " columns.",
                )
            if any(isinstance(value, str) and len(value) > CELL_CHARS_MAX for value in row):
                truncation_reason = f"a cell exceeds {CELL_CHARS_MAX} characters"
            rows.append(values)
        return {"rows": rows, "cut": truncation_reason}


def _is_explain(sql: str) -> bool:
    # Only newer versions of DuckDB return comments as tokens. The positions count bytes.
    starts = (start for start, kind in duckdb.tokenize(sql) if kind != duckdb.token_type.comment)
    return sql.encode()[next(starts, 0) :].lower().startswith(b"explain")


def _cast_to_microseconds(database: Any, query: str) -> str:
    casts: list[str] = []
    for name, sql_type, *_ in database.execute(f"DESCRIBE {query}").fetchall():
        if sql_type in _MICROSECOND_TYPES:
            column = quote_identifier(name)
            cast = f"{column}::{_MICROSECOND_TYPES[sql_type]}"
            if not database.execute(f"FROM ({query}) SELECT 1 WHERE {cast} <> {column} LIMIT 1").fetchall():
                casts.append(f"{cast} AS {column}")
    return f"SELECT * REPLACE ({', '.join(casts)}) FROM ({query})" if casts else query


def _to_json_cell(value: Any, sql_type: str) -> Any:
    if isinstance(value, str):
        return value if sql_type.startswith(_NON_TEXT_TYPE_PREFIXES) else {"cell": value[:CELL_CHARS_MAX]}
    is_inexact = (
        abs(value) > _EXACT_INTEGER_MAX
        if isinstance(value, int)
        else value is not None and not math.isfinite(value)
    )
    return str(value) if is_inexact else value


def _run_job_catching_errors(sandbox: Sandbox, job: dict[str, Any], folder: str) -> dict[str, Any]:
    try:
        return sandbox.run_job(**job)
    except StatementError as exc:
        code, message, detail = exc.code, str(exc), exc.detail
    except (duckdb.OutOfMemoryException, MemoryError):
        code = "query_memory"
        message = "The query exceeded its memory limit."
        detail = ""
    except RecursionError:
        code = "sql_wrong"
        message = "The SQL is nested too deeply."
        detail = ""
    except (duckdb.Error, ValueError) as exc:
        code, message, detail = "sql_wrong", "The database rejected the query.", str(exc)
        if _NANOSECOND_ERROR.match(detail):
            message += (
                " A timestamp has nanoseconds. Use epoch_ns() to keep them, or cast it to TIMESTAMPTZ to"
                " discard them."
            )
    detail = detail.replace(folder, "")[:DETAIL_CHARS]
    lacks_column = bool(_MISSING_COLUMN_ERROR.match(detail))
    return {"code": code, "message": message, "detail": detail, "lacks_column": lacks_column}


def main(folder: Path, memory_mb: int, cpu_s: int) -> None:
    threads = min(os.cpu_count() or 1, _THREADS_MAX)
    # The CPU limit lets three queries use their full time. The process asks to be replaced early enough for the runner
    # to start another sandbox.
    cpu_s *= threads
    if not has_one_thread():
        # Some DuckDB releases open a connection, which starts threads, when they are imported.
        duckdb.default_connection().close()
    devnull = os.open(os.devnull, os.O_WRONLY)
    protections = confine_process(
        folder / "tables", folder / "work", (2 * memory_mb + _OVERHEAD_MB) * 1_048_576, 3 * cpu_s + 5
    )
    sandbox = Sandbox(folder / "work", memory_mb, threads)
    # Standard error goes to the node's log, and is meant only for explaining why this process failed to start.
    os.dup2(devnull, 2)
    for line in sys.stdin.buffer:
        response = _run_job_catching_errors(sandbox, json.loads(line), str(folder))
        needs_restart = time.process_time() > 2 * cpu_s or response.get("code") == "query_memory"
        sys.stdout.write(json.dumps(response | {"walls": protections, "worn": needs_restart}) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
