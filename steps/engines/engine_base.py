"""The base class for database engine adapters, with standard SQL defaults and driver error handling.

Throughout the interface, `rows` is a SQL table expression: either a quoted table name or a query in parentheses.
Statements refer to it by the alias `comity_rows`.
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
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

TypeFamily: TypeAlias = Literal["text", "whole", "fraction", "time", "zoned", "nested", "other"]
"""A family of SQL types. `fraction` values may be NaN, `time` includes dates, and `nested` types contain named fields
at some level.
"""
ClientTypes: TypeAlias = Literal["driver", "arrow", "spark"]
"""The kind of client whose types Python code expects from an engine: a DB-API driver, an Arrow client, or PySpark."""
ColumnFunction: TypeAlias = Callable[[Any], Any]
"""A function that maps an Arrow array to an Arrow array, with one result for each value. It may contain a secret key.
"""

PSEUDONYM_PATTERN: Final = "^(p_[0-9a-f]{32})?$"
ERROR_CHARS: Final = 500
"""The maximum number of characters of an engine's own error text to include in a message."""
BATCH_ROWS: Final = 50_000
"""The number of rows or distinct values to load into Python at a time."""
DECIMAL_DIGITS_MAX: Final = 38
"""The precision of the largest decimal type that Arrow, DuckDB, and Polars share. Longer numbers are read as text."""
NUMBERS_AS_TEXT: Final = {b"comity.numbers": b"text"}
"""The Arrow field metadata of a column whose numbers had to be read as text."""
IS_VIEW: Final = "it is a view"
HAS_ROW_SECURITY: Final = "it has row-level security"
"""The prefixes of the reasons that `Engine.find_replace_blocker` returns for tables that can hide rows. Adapters must
use these prefixes, because checks rely on them.
"""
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
"""The SQLSTATE prefixes for connection failures, conflicts, exhausted resources, locks, timeouts, replaced files, and
internal engine errors.
"""
_PERMANENT_ERROR_CLASSES: Final = frozenset(
    {"ProgrammingError", "IntegrityError", "DataError", "NotSupportedError"}
    | {"PermissionException", "DependencyException", "AnalysisException", "PythonException"}
)
"""The DB-API, DuckDB, and Spark exception classes that the same statement would raise again on a retry."""
ASCII_LOWERCASE_TABLE: Final = str.maketrans(ascii_uppercase, ascii_lowercase)
"""A translation table that lowercases only ASCII letters, because engines treat `Ä` and `ä` as different names."""


class EngineFailedError(FileError):
    """Raised when a database engine can't be used, or a statement fails."""


class EngineUnavailableError(EngineFailedError):
    """Raised when a database engine is down, locked, or out of resources, so that a retry may succeed."""

    retryable = True


@dataclass(frozen=True, slots=True)
class ComputedColumn:
    """A SQL expression for the result of applying a function to a column, with any JOIN clause that it needs.

    Both refer to the input table by the alias `comity_rows`.
    """

    expression: str
    join: str = ""


@dataclass(frozen=True, slots=True)
class HiddenRowsRefusal:
    """The cause code and the advice for refusing a table whose rows or values the database may hide."""

    code: str
    advice: str

    def build_error(self, policy: str) -> UnwritableError:
        problem = f"The database may hide some of the data from this login, because {policy}."
        return build_unwritable_error(self.code, problem, self.advice)


PARTIAL_LIST: Final = HiddenRowsRefusal(
    "list_unusable",
    "A filter list must be read in full. Use a login that is exempt from the policy (BYPASSRLS in PostgreSQL), or a"
    " table that has no policy.",
)


class Engine(ABC):
    """An adapter for one connection to a database engine. The non-abstract methods use standard SQL."""

    dialect: str
    """The engine's name in records."""
    drivers: ClassVar[Sequence[str]] = ()
    """The top-level Python packages whose connections this adapter accepts."""
    parser: str = ""
    """The engine's dialect name in sqlglot."""
    can_restrict: ClassVar[bool] = True
    """Whether the adapter has the features that are needed to apply obligations and compute digests."""
    can_search: bool = True
    """Whether the adapter implements `build_text_extraction_sql` and `build_regex_match_sql`, which the PII scan needs.
    """
    computes_via_join: ClassVar[bool] = False
    """Whether `apply_python_function` reads the rows itself, which means that they must not change afterward."""
    has_snapshots: ClassVar[bool] = True
    """Whether a transaction sees a consistent snapshot of the tables, regardless of concurrent writes."""
    requires_staging: ClassVar[bool] = True
    """The value that `needs_staging` returns, for engines where it doesn't depend on the table or the query."""
    sample_order: ClassVar[str] = "random()"
    """A SQL expression that shuffles the rows of `comity_rows`, in order to draw a sample."""
    client_types: ClassVar[ClientTypes] = "driver"
    widest_types: ClassVar[Mapping[str, str]] = {
        "text": "text",
        "whole": "bigint",
        "fraction": "double precision",
        "time": "timestamp",
        "zoned": "timestamp with time zone",
    }
    """The widest SQL type in each type family."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.temporaries: list[str] = []
        self.batch_rows_max = BATCH_ROWS
        """A limit that a reader of wide rows can lower. Only PostgreSQL and DuckDB apply it."""

    @classmethod
    def accepts_connection(cls, candidate: object) -> bool:
        """Check whether an object is an open connection that this adapter supports."""
        packages = {base.__module__.partition(".")[0] for base in type(candidate).__mro__}
        return not packages.isdisjoint(cls.drivers) and hasattr(candidate, "cursor")

    # Identifiers and literals

    def quote_identifier(self, name: str) -> str:
        return '"' + name.replace('"', '""') + '"'

    def quote_table_name(self, name: TableName) -> str:
        return ".".join(map(self.quote_identifier, name))

    def quote_literal(self, text: str) -> str:
        return "'" + text.replace("'", "''") + "'"

    def resolve_unquoted_name(self, identifier: str) -> str:
        """Return the exact name that the engine resolves an unquoted identifier to."""
        return identifier

    def fold_case(self, name: str) -> str:
        """Normalize the case of a column name, so that it can be compared with the names in a policy."""
        return name.translate(ASCII_LOWERCASE_TABLE)

    def cast(self, value: str, family: TypeFamily) -> str:
        """Return SQL that casts the expression `value` to the engine's widest type of a given kind, such as text."""
        return f"cast({value} as {self.widest_types[family]})"

    # Statements

    @abstractmethod
    def run(self, sql: str) -> list[tuple[Any, ...]]:
        """Run one SQL statement, and return its rows, if any."""

    def fetch_first_column(self, sql: str) -> list[Any]:
        return [row[0] for row in self.run(sql)]

    def compute_aggregates(self, rows: str, expressions: Iterable[str]) -> list[int]:
        """Evaluate SQL aggregate expressions over `rows`, and return the results as integers, with null as 0."""
        row = self.run(f"select {', '.join(expressions)} from {rows} comity_rows")[0]
        return [int(value or 0) for value in row]

    def count_rows(self, rows: str) -> int:
        return self.compute_aggregates(rows, ["count(*)"])[0]

    def has_rows(self, rows: str) -> bool:
        return bool(self.count_rows(f"(select * from {rows} comity_rows limit 1)"))

    def create_temp_table(self, query: str) -> str:
        """Run a query once into a temporary table, and return the table's name.

        Only this connection can see the table, which is dropped when the transaction ends.
        """
        name = generate_temp_name()
        self.run(f"create temporary table {name} as {query}")
        self.temporaries.append(name)
        return name

    def drop_temporaries(self) -> None:
        while self.temporaries:
            self.run(f"drop table if exists {self.temporaries.pop()}")

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        """Run the block in a transaction, so that readers see either all of its changes or none of them.

        A block that only reads sees a consistent snapshot of the tables.
        """
        del writes
        self.run("begin")
        try:
            yield
            self.drop_temporaries()
            self.run("commit")
        except BaseException:
            self.temporaries.clear()
            # If the connection was lost, everything has already been rolled back.
            with suppress(Exception):
                self.run("rollback")
            raise

    def start_snapshot(self, table: str) -> None:  # noqa: B027  # most engines' snapshots need no lock
        """Wait for any reload of a table, which may not exist. Call this first in a read-only transaction."""

    @contextmanager
    def hold_snapshot(self, tables: Sequence[str]) -> Generator[None]:
        """Make all read-only transactions in the block see the same state of `tables`, if the engine can do that."""
        del tables
        yield

    def abandon_reads(self) -> None:  # noqa: B027  # most engines compute no rows that nobody fetches
        """Discard the unread rows of a read-only transaction. Call this last in the transaction."""

    def require_valid_snapshot(self) -> None:  # noqa: B027
        """Raise `EngineUnavailableError` if the rows read so far may be wrong, because a table was replaced.

        A read-only transaction also checks this when it ends.
        """

    def forbid_hidden_rows(self, rows: str, refusal: HiddenRowsRefusal) -> None:  # noqa: B027
        """Raise `refusal`'s error if the database's own policies apply when this login reads `rows`.

        The engine may find a policy only while it reads the rows, so do that in the same transaction.
        """

    def format_error(self, error: Exception, *, hide_values: bool) -> str:
        """Format a driver's error for a message. With `hide_values`, omit the error's text, which may quote a value."""
        if hide_values:
            return (
                f"{type(error).__name__}. The error message is hidden, because it may contain a withheld"
                " value."
            )
        return f"{type(error).__name__}: {str(error).strip()[:ERROR_CHARS]}"

    def is_transient(self, error: Exception) -> bool:
        """Check whether a driver's error may be temporary, so that a retry could succeed."""
        return is_transient(error)

    @contextmanager
    def translate_errors(self, what: str, *, hide_values: bool = False) -> Generator[None]:
        """Convert driver errors in the block to `EngineFailedError`. `what` describes the operation that failed."""
        try:
            yield
        except ComityError:
            raise
        except Exception as exc:  # noqa: BLE001  # each driver has its own exceptions
            error_class = EngineUnavailableError if self.is_transient(exc) else EngineFailedError
            failure = error_class(f"{what}: {self.format_error(exc, hide_values=hide_values)}")
            try:
                raise failure from None
            finally:
                failure.__context__ = None

    @contextmanager
    def open_read_transaction(self, what: str, *, hide_values: bool = False) -> Generator[None]:
        """Run the block in a read-only transaction, converting driver errors to `EngineFailedError`."""
        with self.translate_errors(what, hide_values=hide_values), self.open_transaction(writes=False):
            yield

    # Columns

    @abstractmethod
    def get_column_types(self, rows: str) -> dict[str, str]:
        """Return the engine's type name for each column of a table or query, without reading any rows."""

    def get_column_access(self, table: str) -> dict[str, bool]:
        """Return whether the login may read each of a table's columns. Most engines grant only whole tables."""
        return dict.fromkeys(self.get_column_types(table), True)

    def has_equal_spellings(self, rows: str, column: str) -> bool:
        """Check whether a case-insensitive column has values that the engine equates, although they differ."""
        name = self.quote_identifier(column)
        values = f"(select {name} as v from {rows} comity_rows)"
        kind = next(iter(self.get_column_types(values).values()))
        # An enum, whose name in PostgreSQL is qualified, would reject the two test values.
        if self.get_type_family(kind) != "text" or ("." in kind and not kind.endswith(".citext")):
            return False
        tests = f"(select v from {values} comity_rows where 1 = 0 union all select 'a' union all select 'A')"
        if self.count_rows(f"(select distinct v from {tests} comity_rows)") > 1:
            return False
        spelling = self.build_exact_match_key_sql(self.cast("v", "text"))
        groups = (
            f"select 1 as n from {values} comity_rows group by v having min({spelling}) <> max({spelling})"
        )
        return self.has_rows(f"({groups})")

    @abstractmethod
    def get_type_family(self, name: str) -> TypeFamily:
        """Classify one of the engine's SQL type names into a general category, such as `text` or `time`."""

    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        """Return a safe replacement type for each column whose type definition contains data values.

        For example, an enum type lists all of its values, including those that occur only in removed rows.
        """
        del rows
        return {}

    # Values. An engine that can't apply obligations needs to implement only `iter_distinct_values`.

    def build_empty_array(self, rows: str, column: str) -> Any:
        """Return an empty Arrow array of the type in which a Python function would receive a column's values.

        Return `None` if the column's type has no such Arrow type.
        """
        raise NotImplementedError

    @abstractmethod
    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        """Yield the distinct values of a column, in Arrow arrays of bounded size."""

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        """Return the SQL that applies a Python function to a column.

        Secrets inside the function never appear in SQL text, a query plan, or a log. If the function raises
        `UnwritableError`, that error propagates unchanged, either from this call or from the statement that uses the
        result.

        Args:
            result: The engine's type name for the function's results.
        """
        raise NotImplementedError

    def build_sample_text_sql(self, value: str, family: TypeFamily) -> str:
        """Return SQL that converts a value to a string for a column profile."""
        del family
        return self.cast(value, "text")

    def build_exact_match_key_sql(self, text: str) -> str:
        """Return a SQL expression that distinguishes strings exactly, even if their collation equates `ab` and `AB`."""
        return f"md5({text})"

    def build_pseudonym_test_sql(self, text: str) -> str:
        """Return a SQL condition that tests whether the expression `text` matches `PSEUDONYM_PATTERN`."""
        raise NotImplementedError

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        """Return SQL for all the text in a value, without a collation, or `None` if its type contains no text."""
        raise NotImplementedError

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        """Return a SQL condition that tests whether any part of the expression `text` matches a regular expression."""
        raise NotImplementedError

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the rows of a query, in lists of bounded size if the driver supports that."""
        if records := self.run(sql):
            yield records

    def iter_text_batches(self, sql: str) -> Iterator[list[Any]]:
        """Yield the distinct rows of a query that has only string columns, in batches of one Arrow array per column."""
        for records in self.iter_row_batches(f"select distinct * from ({sql}) comity_texts"):
            from comity.steps.tables.arrow import pa

            yield [pa.array(cells, pa.large_string()) for cells in zip(*records, strict=True)]

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        """Hash each row, split the row hashes into groups, and return each group's hex SHA-256 and row count.

        The result must not depend on the session's settings.
        """
        raise NotImplementedError

    def open_row_reader(self, rows: str) -> Any:
        """Return an Arrow batch reader over all rows, with types that represent every value exactly.

        Values that no Arrow type represents are returned as text, and JSON is marked as such. Read the batches within
        the current transaction.
        """
        raise NotImplementedError

    def load_rows_for_hashing(self, rows: str) -> Any:
        """Load all rows as an Arrow table or a pandas DataFrame, whichever the engine's usual IO manager returns.

        Existing content hashes depend on this result, so it must not change. It rounds some values, so use
        `open_row_reader` for any other purpose.
        """
        from comity.steps.tables.arrow import pd

        records = self.run(f"select * from {rows} comity_rows")
        return pd.DataFrame.from_records(
            records, columns=list(self.get_column_types(rows)), coerce_float=True
        )

    # Tables

    @abstractmethod
    def find_table(self, name: TableName) -> TableName | None:
        """Return a table's or view's fully qualified name as the catalog spells it, or `None` if it doesn't exist."""

    @abstractmethod
    def list_sibling_tables(self, name: TableName) -> list[str]:
        """Return the names of the tables in the same schema as `name`, which must come from `find_table`."""

    @abstractmethod
    def find_replace_blocker(self, name: TableName) -> str:
        """Return the reason why a table's rows can't be replaced, or an empty string if they can.

        One such reason is that replacing the rows would also modify another table.
        """

    def list_view_sources(self, name: TableName) -> set[TableName] | None:
        """Return the full names of the tables and views that a view reads directly, or `None` if they are unknown.

        The result for a table is empty.
        """
        del name
        return None

    def get_not_null_columns(self, name: TableName) -> set[str]:
        """Return the names of a table's NOT NULL columns."""
        del name
        return set()

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        """Return a table's OpenLineage dataset name, which never includes a user name or a password."""
        del name
        return None

    def describe_missing_privileges(self, name: TableName) -> str:
        """Describe the privileges that the connection lacks for writing to a table, which may not exist yet.

        Return an empty string if none are missing, or if the catalog doesn't reveal them.
        """
        del name
        return ""

    def lock_table(self, name: TableName) -> None:  # noqa: B027  # most engines detect conflicts themselves
        """Make other writers to a table wait until this transaction ends. The table may not exist yet."""

    def allow_deletes(self, table: str) -> None:  # noqa: B027  # most engines need no preparation
        """Make any change to a table's settings that the engine requires before rows can be deleted or updated.

        Raises:
            `UnwritableError`: if only the table's owner in the database can make that change.
        """

    def needs_staging(self, name: TableName | None, query: str) -> bool:
        """Check whether a query's rows must be staged in a temporary table before they replace or create a table."""
        del name, query
        return self.requires_staging

    def create_table(self, name: TableName, query: str) -> None:
        """Create a table from the rows of a query, and create its schema if necessary."""
        if len(name) > 1:
            self.run(f"create schema if not exists {self.quote_table_name(name[:-1])}")
        self.run(f"create table {self.quote_table_name(name)} as {query}")

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        """Replace a table's rows that match `where`, or all rows if `where` is empty, with the rows of `staged`."""
        table = self.quote_table_name(name)
        column_list = ", ".join(map(self.quote_identifier, columns))
        self.run(f"delete from {table}" + (f" where {where}" if where else ""))
        self.run(f"insert into {table} ({column_list}) select {column_list} from {staged}")


def is_transient(error: Exception) -> bool:
    """Check whether a driver's error may be temporary. An error of an unknown kind is assumed to be temporary."""
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if hasattr(error, "getSqlState"):
        # Parse the message instead, because PySpark's method would call the JVM, which may have exited.
        state = next(iter(re.findall(r"SQLSTATE: (\w{5})", str(error))), None)
    if re.fullmatch(r"\w{5}", str(state)):
        return str(state).startswith(_TRANSIENT_STATES)
    if getattr(error, "sqlite_errorname", "") in ("SQLITE_ERROR", "SQLITE_READONLY"):
        return False
    return _PERMANENT_ERROR_CLASSES.isdisjoint(base.__name__ for base in type(error).__mro__)


def generate_temp_name() -> str:
    """Return a random name for a temporary database object, which no other session uses."""
    return f"comity_{secrets.token_hex(8)}"


def match_type_family(patterns: Mapping[TypeFamily, str], name: str) -> TypeFamily:
    """Return the first type family whose regular expression matches a type name, or `other` if none matches."""
    for family, pattern in patterns.items():
        if re.fullmatch(pattern, name, re.DOTALL):
            return family
    return "other"
