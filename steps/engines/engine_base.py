"""The base class of engine adapters: their standard SQL, the wording of drivers' errors, and which are retryable.

`rows` is always the quoted name of a table, or a query in parentheses. Statements call these rows `comity_rows`.
"""

from __future__ import annotations

import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from string import ascii_lowercase, ascii_uppercase
from typing import Any, ClassVar, Final, Literal, TypeAlias

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ComityError
from comity.steps.engines.table import TableName
from comity.steps.storage.interfaces import FileError

TypeFamily: TypeAlias = Literal["text", "whole", "fraction", "time", "zoned", "nested", "other"]
"""The family of a type. `fraction` may have a NaN, `time` includes dates, and `nested` has named fields somewhere."""
ColumnFunction: TypeAlias = Callable[[Any], Any]
"""Gives an array of Arrow for an array of values, with one result for each value. It may hold a key."""

PSEUDONYM_PATTERN: Final = "^(p_[0-9a-f]{32})?$"
ERROR_CHARS: Final = 500
"""Most characters of an engine's own error that a message repeats."""
BATCH_ROWS: Final = 50_000
"""Rows or distinct values that are in Python at a time."""
IS_VIEW: Final = "it is a view"
HAS_ROW_SECURITY: Final = "it has row-level security"
"""Prefixes of `Engine.find_replace_blocker` for tables that can hide rows. Adapters must use them, because checks rely on them."""
_TRANSIENT_STATES: Final = (
    "08",
    "25P03",
    "25P04",
    "40",
    "53",
    "55006",
    "55P03",
    "57",
    "58",
    "HYT",
    "KD",
    "XX",
)
"""SQLSTATEs about connections, conflicts, resources, locks, timeouts, replaced files, and the engine's own faults."""
_PERMANENT_ERROR_CLASSES: Final = frozenset(
    {"ProgrammingError", "IntegrityError", "DataError", "NotSupportedError"}
    | {"PermissionException", "DependencyException", "AnalysisException", "PythonException"}
)
"""The classes of errors that the same statement would raise again: those of the DB-API, of DuckDB and of Spark."""
ASCII_LOWERCASE_TABLE: Final = str.maketrans(ascii_uppercase, ascii_lowercase)
"""Engines take other letters for different ones: `Ä` and `ä` are two names."""


class EngineFailedError(FileError):
    """An engine cannot be used, or a statement has failed."""


class EngineUnavailableError(EngineFailedError):
    """An engine is down, locked or out of resources, so a retry may help."""

    retryable = True


@dataclass(frozen=True, slots=True)
class ComputedColumn:
    """The result of a function for each of `comity_rows`: an expression, and the join that it needs, if any."""

    expression: str
    join: str = ""


class Engine(ABC):
    """One connection to an engine. The methods that are not abstract use standard SQL."""

    dialect: str
    """Its name in records."""
    drivers: ClassVar[Sequence[str]] = ()
    """The top-level packages whose connections it takes."""
    parser: str = ""
    """Its name in sqlglot."""
    can_restrict: ClassVar[bool] = True
    """Whether it has what obligations and digests need."""
    can_search: ClassVar[bool] = True
    """Whether it has `as_text` and `matches`, for the search of values."""
    computes_via_join: ClassVar[bool] = False
    """Whether `computed` reads the rows by itself, so that they must not change afterwards."""
    has_snapshots: ClassVar[bool] = True
    """Whether a transaction sees one state of the tables, whatever others write meanwhile."""
    requires_staging: ClassVar[bool] = True
    """The answer of `needs_staging`, if it is the same for all tables and queries."""
    widest_types: ClassVar[Mapping[str, str]] = {
        "text": "text",
        "whole": "bigint",
        "fraction": "double precision",
        "time": "timestamp",
        "zoned": "timestamp with time zone",
    }
    """The widest type of each family."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.temporaries: list[str] = []

    @classmethod
    def accepts_connection(cls, candidate: object) -> bool:
        """Whether an object is an open connection to this engine."""
        packages = {base.__module__.partition(".")[0] for base in type(candidate).__mro__}
        return not packages.isdisjoint(cls.drivers) and hasattr(candidate, "cursor")

    # Names and texts

    def quote_identifier(self, name: str) -> str:
        return '"' + name.replace('"', '""') + '"'

    def quote_table_name(self, name: TableName) -> str:
        return ".".join(map(self.quote_identifier, name))

    def quote_literal(self, text: str) -> str:
        return "'" + text.replace("'", "''") + "'"

    def resolve_unquoted_name(self, identifier: str) -> str:
        """The name that a word without quotes means."""
        return identifier

    def fold_case(self, name: str) -> str:
        """The form in which the name of a column is compared with the names in a policy."""
        return name.translate(ASCII_LOWERCASE_TABLE)

    def cast(self, value: str, family: TypeFamily) -> str:
        """An expression in the widest type of a family."""
        return f"cast({value} as {self.widest_types[family]})"

    # Statements

    @abstractmethod
    def run(self, sql: str) -> list[tuple[Any, ...]]:
        """Run one statement. Returns its rows, if it has any."""

    def fetch_first_column(self, sql: str) -> list[Any]:
        return [row[0] for row in self.run(sql)]

    def compute_aggregates(self, rows: str, expressions: Iterable[str]) -> list[int]:
        """The values of some aggregates over rows. A missing value is 0."""
        row = self.run(f"select {', '.join(expressions)} from {rows} comity_rows")[0]
        return [int(value or 0) for value in row]

    def count_rows(self, rows: str) -> int:
        return self.compute_aggregates(rows, ["count(*)"])[0]

    def has_rows(self, rows: str) -> bool:
        return bool(self.count_rows(f"(select * from {rows} comity_rows limit 1)"))

    def create_temp_table(self, query: str) -> str:
        """Run a query once, into a table that only this connection sees. It ends with the transaction."""
        name = generate_temp_name()
        self.run(f"create temporary table {name} as {query}")
        self.temporaries.append(name)
        return name

    def drop_temporaries(self) -> None:
        while self.temporaries:
            self.run(f"drop table if exists {self.temporaries.pop()}")

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        """Readers see all changes of the block, or none. A block that only reads sees one state of the tables."""
        del writes
        self.run("begin")
        try:
            yield
            self.drop_temporaries()
            self.run("commit")
        except BaseException:
            self.temporaries.clear()
            # A lost connection has undone everything already.
            with suppress(Exception):
                self.run("rollback")
            raise

    def format_error(self, error: Exception, *, hide_values: bool) -> str:
        """An error in words. If values are to be hidden, its text is left out, because it may quote one."""
        if hide_values:
            return (
                f"{type(error).__name__}. The error message is hidden, because it may contain a withheld"
                " value."
            )
        return f"{type(error).__name__}: {str(error).strip()[:ERROR_CHARS]}"

    def is_transient(self, error: Exception) -> bool:
        """Check whether retrying could get past a driver's error."""
        return is_transient(error)

    @contextmanager
    def translate_errors(self, what: str, *, hide_values: bool = False) -> Generator[None]:
        """Turn the errors of the driver into an `EngineFailedError`. `what` says what has failed."""
        try:
            yield
        except ComityError:
            raise
        except Exception as exc:  # noqa: BLE001  # each driver has errors of its own
            error_class = EngineUnavailableError if self.is_transient(exc) else EngineFailedError
            failure = error_class(f"{what}: {self.format_error(exc, hide_values=hide_values)}")
            try:
                raise failure from None
            finally:
                failure.__context__ = None

    @contextmanager
    def open_read_transaction(self, what: str, *, hide_values: bool = False) -> Generator[None]:
        """A `shielded` transaction that only reads."""
        with self.translate_errors(what, hide_values=hide_values), self.open_transaction(writes=False):
            yield

    # Columns

    @abstractmethod
    def get_column_types(self, rows: str) -> dict[str, str]:
        """The columns of some rows, with the engine's names of their types. No row is read."""

    @abstractmethod
    def get_type_family(self, name: str) -> TypeFamily:
        """The family of a type."""

    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        """The columns whose type would show values of rows that are left out, each with a type that shows none."""
        del rows
        return {}

    # Values. An engine that cannot restrict needs only `distinct`.

    def build_empty_array(self, rows: str, column: str) -> Any:
        """An empty array of Arrow in the type that a function gets for a column; None if there is no such type."""
        raise NotImplementedError

    @abstractmethod
    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        """Yield the distinct values of a column, in arrays of bounded size."""

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        """Apply a function of Python to a column. Neither SQL text, nor a plan, nor a log gets what the function holds.

        An `UnwritableError` of the function arrives as itself, from this call or from the statement that uses it.

        Args:
            result: the engine's type of the results.
        """
        raise NotImplementedError

    def build_exact_match_key_sql(self, text: str) -> str:
        """An expression that tells texts apart, even if their collation takes `ab` and `AB` for one."""
        return f"md5({text})"

    def build_pseudonym_test_sql(self, text: str) -> str:
        """The condition that an expression has the form `PSEUDONYM_PATTERN`."""
        raise NotImplementedError

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        """An expression for all text in a value, without a collation; None if its type holds no text."""
        raise NotImplementedError

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        """The condition that a part of a text matches a regular expression."""
        raise NotImplementedError

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the rows of a query, in lists of bounded size if the driver can."""
        if records := self.run(sql):
            yield records

    def iter_text_batches(self, sql: str) -> Iterator[list[Any]]:
        """Yield the rows of a query whose columns are texts. Each batch has an array of Arrow for each column."""
        for records in self.iter_row_batches(f"select distinct * from ({sql}) comity_texts"):
            from comity.steps.tables.arrow import pa

            yield [pa.array(cells, pa.large_string()) for cells in zip(*records, strict=True)]

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        """The SHA-256 (hex) and the number of rows of each group of row hashes, whatever the session has set."""
        raise NotImplementedError

    def load_rows(self, rows: str) -> Any:
        """All rows, as a table of Arrow or pandas: the one that the engine's usual IO manager would load."""
        from comity.steps.tables.arrow import pd

        records = self.run(f"select * from {rows} comity_rows")
        return pd.DataFrame.from_records(
            records, columns=list(self.get_column_types(rows)), coerce_float=True
        )

    # Tables

    @abstractmethod
    def find_table(self, name: TableName) -> TableName | None:
        """The whole name of a table or view, as the catalogue spells it; None if there is none."""

    @abstractmethod
    def list_sibling_tables(self, name: TableName) -> list[str]:
        """The tables in the schema of a table that `find_table` has named."""

    @abstractmethod
    def find_replace_blocker(self, name: TableName) -> str:
        """Why the rows of a table cannot be replaced, or not without a change of another table; empty if they can."""

    def get_not_null_columns(self, name: TableName) -> set[str]:
        """The columns of a table that take no missing value."""
        del name
        return set()

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        """The name of a table in OpenLineage. It has no user and no password."""
        del name
        return None

    def describe_missing_privileges(self, name: TableName) -> str:
        """The rights that a write to a table needs and lacks, if the catalogue tells. The table may not exist yet."""
        del name
        return ""

    def lock_table(self, name: TableName) -> None:  # noqa: B027  # most engines find a conflict by themselves
        """Make other writers of a table wait until the transaction ends. The table may not exist yet."""

    def allow_deletes(self, table: str) -> None:  # noqa: B027  # most engines need nothing
        """Prepare a table for statements that delete or change rows. Raises: UnwritableError: its owner has to."""

    def needs_staging(self, name: TableName | None, query: str) -> bool:
        """Whether a query has to fill a temporary table before it replaces all rows of a table, or makes a new one."""
        del name, query
        return self.requires_staging

    def create_table(self, name: TableName, query: str) -> None:
        """Make a table of the rows of a query, and its schema if there is none."""
        if len(name) > 1:
            self.run(f"create schema if not exists {self.quote_table_name(name[:-1])}")
        self.run(f"create table {self.quote_table_name(name)} as {query}")

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        """Replace the rows of a table that meet a condition, or all if it is empty, by some other rows."""
        table, column_list = self.quote_table_name(name), ", ".join(map(self.quote_identifier, columns))
        self.run(f"delete from {table}" + (f" where {where}" if where else ""))
        self.run(f"insert into {table} ({column_list}) select {column_list} from {staged}")


def is_transient(error: Exception) -> bool:
    """Whether the error of a driver may pass by itself. An error that tells nothing about its kind may."""
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if hasattr(error, "getSqlState"):
        # PySpark's method would ask the JVM, which may be gone.
        state = next(iter(re.findall(r"SQLSTATE: (\w{5})", str(error))), None)
    if re.fullmatch(r"\w{5}", str(state)):
        return str(state).startswith(_TRANSIENT_STATES)
    if getattr(error, "sqlite_errorname", "") in ("SQLITE_ERROR", "SQLITE_READONLY"):
        return False
    return _PERMANENT_ERROR_CLASSES.isdisjoint(base.__name__ for base in type(error).__mro__)


def generate_temp_name() -> str:
    """A name for something temporary, which no other session uses."""
    return f"comity_{secrets.token_hex(8)}"


def match_type_family(patterns: Mapping[TypeFamily, str], name: str) -> TypeFamily:
    """The first family whose regular expression matches the name of a type."""
    for family, pattern in patterns.items():
        if re.fullmatch(pattern, name, re.DOTALL):
            return family
    return "other"
