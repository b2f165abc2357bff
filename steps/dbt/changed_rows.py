"""Replace values of a query, and leave out its rows by a list or a flag, in DuckDB and in PostgreSQL.

`permits/replacing.py` changes the distinct values of a column, and the database joins the results from temporary
tables. So no key reaches the database. The statements go through the driver, past dbt's log, and none contains a
value. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
import io
import re
import secrets
from collections.abc import Callable, Container, Generator, Iterable, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final

from comity.node.client.value_forms import PermitValues
from comity.protocol.value_obligations import CONDITIONS, FIXED, Change
from comity.steps.permits.obligations import NOT_ENFORCEABLE, unfit
from comity.steps.permits.replacing import fixed_value, meets, replaced, row_test
from comity.steps.tables.arrow import pa
from comity.steps.tables.formats import UnwritableError, unwritable
from comity.steps.tables.pandas_types import TEXTS

_IN_ARROW: Final = {
    "bool": pa.bool_(),
    "int2": pa.int16(),
    "int4": pa.int32(),
    "int8": pa.int64(),
    "float4": pa.float32(),
    "float8": pa.float64(),
    "uuid": pa.string(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us"),
    "timestamptz": pa.timestamp("us", "UTC"),
}
"""The types of PostgreSQL that can be changed, apart from texts, enums and `numeric`."""
_DIGITS_MAX: Final = 76
"""Digits of Arrow's largest decimal type."""
_ENUM: Final = re.compile(r"""("(?:[^"]|"")*")|ENUM\((?:'(?:[^']|'')*'(?:, )?)*\)""")
"""An enum within a type of DuckDB, or the quoted name of a field."""


def without_labels(cursor: Any, rows: str) -> dict[str, str]:
    """The columns of some rows whose type lists values, each with a type that has texts in their place.

    The type of an enum keeps the values of rows that are left out.

    Args:
        rows: a table, or a query in parentheses.
    """
    query = f"select * from {rows} as comity_rows limit 0"
    if hasattr(cursor, "sql"):
        cursor.execute(f"describe {query}")
        kinds = {name: kind for name, kind, *_ in cursor.fetchall()}
        plain = {name: _ENUM.sub(lambda found: found[1] or "VARCHAR", kind) for name, kind in kinds.items()}
        return {name: kind for name, kind in plain.items() if kind != kinds[name]}
    cursor.execute(query)
    numbers = {each[0]: each[1] for each in cursor.description}
    cursor.execute(
        "select oid, 'text' from pg_type where typtype = 'e' union all"
        " select typarray, 'text[]' from pg_type where typtype = 'e'"
    )
    enums = dict(cursor.fetchall())
    return {name: enums[number] for name, number in numbers.items() if number in enums}


class Changer:
    """Changes rows through the cursor of a database's driver. Its tables end with the connection at the latest."""

    def __init__(self, cursor: Any, quote: Callable[[str], str], values: PermitValues | None) -> None:
        self._cursor, self._quote, self._values = cursor, quote, values or PermitValues()
        self._is_duckdb = hasattr(cursor, "sql")
        self._tables: list[str] = []

    def changed(
        self, sql: str, names: Sequence[str], changes: Sequence[Change], needed: Container[str]
    ) -> tuple[str, int]:
        """Make a temporary table of the changed rows of a query. Returns its name, and the rows that the query had.

        The query runs once, so its values cannot change between two reads.

        Args:
            changes: the conditions, and then the replacements.
            needed: the columns that keep their values. The others become nulls.

        Raises:
            UnwritableError: the query fails, or a column cannot be changed.
        """
        emptied = {each.column for each in changes if _empties(each)}
        changes = [each for each in changes if not _empties(each)]
        read = {name for name in names if name in needed} | {each.column for each in changes}
        try:
            with _shielded():
                listed = self._listed(names, {name: self._original(name) for name in read})
                rows = self._create(f"select {listed} from ({sql}\n) as comity_rows")
                self._cursor.execute(f"select count(*) from {rows}")
                count = int(self._cursor.fetchall()[0][0])
            staying, joins = f"{rows} as comity_rows", ""
            columns = {name: self._original(name) for name in names if name in needed and name not in emptied}
            for change in changes:
                with _shielded(change):
                    mapping = self._mapping(staying, change)
                # An inner join: a value that is not in the mapping takes its row with it.
                join = f" join {mapping} on {mapping}.original = {self._key(change)}"
                if change.code in CONDITIONS:
                    staying += join
                else:
                    joins += join
                    columns[change.column] = f"{mapping}.changed"
            with _shielded():
                kinds = without_labels(self._cursor, rows)
                replacing = {each.column for each in changes if each.code not in CONDITIONS}
                for name in kinds.keys() - replacing:
                    columns[name] = f"cast({columns.get(name, 'null')} as {kinds[name]})"
                result = self._create(f"select {self._listed(names, columns)} from {staying}{joins}")
            self._tables.remove(result)
            return result, count
        finally:
            # After an error, PostgreSQL takes no statement. The rollback then drops the tables.
            with suppress(Exception):
                while self._tables:
                    self._cursor.execute(f"drop table {self._tables.pop()}")

    def meets(self, table: str, change: Change) -> bool:
        """As `replacing.meets`, for a column of a table."""
        with _shielded(change):
            if _empties(change):
                self._cursor.execute(f"select count({self._quote(change.column)}) from {table}")
                return not self._cursor.fetchall()[0][0]
            _, found = self._distinct(f"{table} as comity_rows", change, self._text(change.column))
            return meets(pa.chunked_array([found]), change, self._values)

    def _mapping(self, rows: str, change: Change) -> str:
        """A table with the original values that stay, as `_key` gives them, and the replacement of each."""
        keys, found = self._distinct(rows, change, self._key(change))
        if change.code in CONDITIONS:
            keys = keys.filter(row_test(change, self._values)(found))
            new = pa.nulls(len(keys), pa.string())
        elif change.code == FIXED:
            new = pa.repeat(fixed_value(found.type, change), len(keys))
        else:
            new = replaced(found, change, self._values)
        if new.type in TEXTS:
            example = "cast(null as text)"
        else:
            example = "cast(null as bigint)" if change.how == "to" else self._original(change.column)
        name = self._create(
            f"select cast(null as text) as original, {example} as changed from {rows} limit 0"
        )
        pairs = pa.table({"original": keys, "changed": new})
        if self._is_duckdb:
            self._cursor.register(f"{name}_given", pairs)
            try:
                self._cursor.execute(f"insert into {name} select * from {name}_given")
            finally:
                self._cursor.unregister(f"{name}_given")
        else:
            lines = io.BytesIO()
            importlib.import_module("pyarrow.csv").write_csv(pairs, lines)
            lines.seek(0)
            self._cursor.copy_expert(f"copy {name} from stdin (format csv, header, encoding 'utf8')", lines)
        return name

    def _distinct(self, rows: str, change: Change, key: str) -> tuple[Any, Any]:
        """Two arrays: the distinct keys of some rows, and the value of the column for each key."""
        column = self._original(change.column)
        query = f"select distinct on ({key}) {key} as original, {column} as found from {rows}"
        if self._is_duckdb:
            keys, found = (each.combine_chunks() for each in pa.table(self._cursor.sql(query)).columns)
            return keys, found.dictionary_decode() if pa.types.is_dictionary(found.type) else found
        self._cursor.execute(f"select {column} from {rows} limit 0")
        number = self._cursor.description[0][1]
        self._cursor.execute(
            "select typname, typcategory in ('S', 'E') from pg_type where oid = %s", [number]
        )
        ((name, is_text),) = self._cursor.fetchall()
        if not is_text and name not in (*_IN_ARROW, "numeric"):
            raise unfit(change, f"its type is {name}")
        self._cursor.execute(query)
        pairs = self._cursor.fetchall()
        values: list[Any] = [value for _, value in pairs]
        kind = pa.string() if is_text else _IN_ARROW.get(name)
        if kind is None:
            # Arrow's decimals have no NaN, which counts as a missing value.
            values = [None if value is None or value.is_nan() else value for value in values]
            scale = max((-value.as_tuple().exponent for value in values if value is not None), default=0)
            kind = pa.decimal256(_DIGITS_MAX, scale)
        elif name == "uuid":
            # The driver gives texts, unless a program has registered the class `UUID`.
            values = [value and str(value) for value in values]
        return pa.array([text for text, _ in pairs], pa.string()), pa.array(values, kind)

    def _key(self, change: Change) -> str:
        """The expression by which a row finds its entry in a mapping. A fixed value has one entry for all rows."""
        return "cast('' as text)" if change.code == FIXED else self._text(change.column)

    def _text(self, name: str) -> str:
        """A text for each value, and for null. It is compared by its bytes, whatever the collation is."""
        return f"""(coalesce('=' || cast({self._original(name)} as text), '') collate "C")"""

    def _original(self, name: str) -> str:
        return f"comity_rows.{self._quote(name)}"

    def _listed(self, names: Iterable[str], columns: dict[str, str]) -> str:
        """A list for `select`. A name without an expression gets a missing value of the same type."""
        found = {
            name: columns.get(name, f"case when false then {self._original(name)} end") for name in names
        }
        return ", ".join(f"{column} as {self._quote(name)}" for name, column in found.items())

    def _create(self, query: str) -> str:
        name = f"comity_{secrets.token_hex(8)}"
        self._cursor.execute(f"create temporary table {name} as {query}")
        self._tables.append(name)
        return name


def _empties(change: Change) -> bool:
    return change.code == FIXED and not change.how


@contextmanager
def _shielded(change: Change | None = None) -> Generator[None]:
    """Hide the text of errors from the database and from Arrow, because it may quote an original value."""
    try:
        yield
    except UnwritableError:
        raise
    except Exception as exc:  # noqa: BLE001  # each driver has errors of its own
        why = f"failed with {type(exc).__name__}. The error is not shown, because it may quote a value"
        if change is None:
            raise unwritable(NOT_ENFORCEABLE, f"its query {why}") from None
        said = f"{change.code} of the column {change.column!r} {why}"
        raise unwritable("obligation_column_invalid", said, column=change.column) from None
