"""PostgreSQL, through psycopg 2 or 3.

Python computes the results for the distinct values of a column, and the server joins them from a temporary table.
"""

from __future__ import annotations

import importlib
import io
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from comity.node.client.forms import DatasetForm
from comity.steps.engines.port import (
    LOWER,
    PSEUDONYM_FORM,
    Computed,
    Engine,
    EngineError,
    Function,
    Kind,
    new_name,
)
from comity.steps.engines.table import Name
from comity.steps.storage.dataset_names import table_dataset
from comity.steps.tables.formats import unwritable

_BATCH_ROWS: Final = 50_000
"""Distinct values that are in Python at a time."""
_DIGITS_MAX: Final = 76
"""Digits of Arrow's largest decimal type."""
_IN_ARROW: Final = {
    "boolean": "bool",
    "smallint": "int16",
    "integer": "int32",
    "bigint": "int64",
    "real": "float32",
    "double precision": "float64",
    "uuid": "string",
    "date": "date32",
    "timestamp without time zone": "timestamp[us]",
}
"""The types that functions can get, apart from texts, `numeric`, and times with a zone."""
_KINDS: Final[dict[str, Kind]] = {
    **dict.fromkeys(("smallint", "integer", "bigint"), "whole"),
    **dict.fromkeys(("real", "double precision", "numeric"), "fraction"),
    **dict.fromkeys(("date", "timestamp without time zone"), "time"),
    "timestamp with time zone": "zoned",
}
_PRINTING: Final = {
    "timezone": "UTC",
    "datestyle": "ISO, YMD",
    "intervalstyle": "postgres",
    "extra_float_digits": "1",
    "bytea_output": "hex",
    "lc_monetary": "C",
}
"""The settings that change the text of a value."""
_TYPES: Final = """
select t.oid, format_type(t.oid, null),
  case when t.typcategory in ('S', 'E') then 'text' when 'C' in (t.typcategory, e.typcategory) then 'nested' end
from pg_type t left join pg_type e on e.oid = t.typelem where t.oid in ({numbers})
"""
_OBSTACLES: Final = """
with own as (select {table}::regclass as oid union select relid from pg_partition_tree({table}::regclass))
select 'it is a view or a foreign table' from pg_class join own using (oid) where relkind not in ('r', 'p')
union all select 'it has row-level security' from own where row_security_active(oid)
union all select format('it has the trigger %I', tgname) from pg_trigger join own on own.oid = tgrelid
  where not tgisinternal and tgenabled <> 'D' and tgtype & 12 <> 0
union all select format('it has the rule %I', rulename) from pg_rewrite join own on own.oid = ev_class
  where ev_type in ('3', '4')
union all select format('a foreign key of %s points at it', conrelid::regclass)
  from pg_constraint join own on own.oid = confrelid where conrelid not in (select oid from own)
union all select format('%s inherits from it', inhrelid::regclass)
  from pg_inherits join own on own.oid = inhparent where inhrelid not in (select oid from own)
"""
"""Triggers and rules count if they run on `INSERT` or `DELETE`."""


class PostgreSQL(Engine):
    dialect = "postgresql"
    drivers = ("psycopg2", "psycopg")
    parser = "postgres"
    joins = True

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._kinds = dict(_KINDS)

    def literal(self, text: str) -> str:
        return "E" + super().literal(text.replace("\\", "\\\\"))

    def unquoted(self, word: str) -> str:
        return word.translate(LOWER)

    def folded(self, name: str) -> str:
        return name

    @contextmanager
    def _cursor(self) -> Generator[Any]:
        """A cursor whose rows are tuples, whichever rows the project has chosen."""
        if hasattr(self.connection, "row_factory"):
            options = {"row_factory": importlib.import_module("psycopg.rows").tuple_row}
        else:
            options = {"cursor_factory": importlib.import_module("psycopg2.extensions").cursor}
        with self.connection.cursor(**options) as cursor:
            yield cursor

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        with self._cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else []

    @contextmanager
    def transaction(self, *, writes: bool) -> Generator[None]:
        connection = self.connection
        if connection.info.transaction_status and self.run("select txid_current_if_assigned()")[0][0]:
            raise EngineError("the connection has changes that are not committed: commit them first")
        connection.commit()
        before, connection.autocommit = connection.autocommit, True
        try:
            with super().transaction(writes=writes):
                # A writer has to see the rows of the writer for whose lock it has waited.
                self.run(
                    f"set transaction isolation level {'read committed' if writes else 'repeatable read'}"
                )
                yield
        finally:
            with suppress(Exception):
                connection.autocommit = before

    def columns(self, rows: str) -> dict[str, str]:
        with self._cursor() as cursor:
            cursor.execute(f"select * from {rows} comity_rows limit 0")
            numbers = [(each[0], each[1]) for each in cursor.description]
        if len(dict(numbers)) < len(numbers) or not numbers:
            raise unwritable(
                "columns_not_named", "each column needs a name of its own: name the columns of the query"
            )
        types = self.run(_TYPES.format(numbers=", ".join(str(number) for _, number in numbers)))
        self._kinds |= {name: kind for _, name, kind in types if kind}
        names = {number: name for number, name, _ in types}
        return {column: names[number] for column, number in numbers}

    def kind(self, name: str) -> Kind:
        return self._kinds.get(name, "other")

    def example(self, rows: str, column: str) -> Any:
        return self._array([], self.columns(rows)[column])

    def distinct(self, rows: str, column: str) -> Iterator[Any]:
        return (values for _, values in self._keyed(rows, column))

    def computed(self, rows: str, column: str, function: Function, result: str) -> Computed:
        from comity.steps.tables.arrow import pa

        mapping = self.temporary(
            f"select cast(null as text) as original, cast(null as {result}) as changed limit 0"
        )
        statement = f"copy {mapping} from stdin (format csv, header, encoding 'utf8')"
        for keys, values in self._keyed(rows, column):
            lines = io.BytesIO()
            importlib.import_module("pyarrow.csv").write_csv(
                pa.table({"a": keys, "b": function(values)}), lines
            )
            with self._cursor() as cursor:
                if hasattr(cursor, "copy_expert"):
                    cursor.copy_expert(statement, io.BytesIO(lines.getvalue()))
                else:
                    with cursor.copy(statement) as copy:
                        copy.write(lines.getvalue())
        # An inner join: a value that is not in the mapping takes its row with it.
        return Computed(f"{mapping}.changed", f"join {mapping} on {mapping}.original = {self._key(column)}")

    def _key(self, column: str) -> str:
        """A text for each value, and for null. It is compared by its bytes, whatever the collation is."""
        return f"""(coalesce('=' || cast(comity_rows.{self.quote(column)} as text), '') collate "C")"""

    def _keyed(self, rows: str, column: str) -> Iterator[tuple[Any, Any]]:
        """Yield pairs of arrays: distinct keys of a column, and the value of each."""
        from comity.steps.tables.arrow import pa

        kind, key, cursor = self.columns(rows)[column], self._key(column), new_name()
        value = f"comity_rows.{self.quote(column)}" + (
            "::text" if kind == "uuid" or self.kind(kind) == "text" else ""
        )
        query = f"select distinct on ({key}) {key}, {value} from {rows} comity_rows"
        self.run(f"declare {cursor} no scroll cursor with hold for {query}")
        try:
            while pairs := self.run(f"fetch {_BATCH_ROWS} from {cursor}"):
                yield (
                    pa.array([each for each, _ in pairs], pa.string()),
                    self._array([each for _, each in pairs], kind),
                )
        finally:
            with suppress(Exception):
                self.run(f"close {cursor}")

    def _array(self, values: list[Any], kind: str) -> Any:
        from comity.steps.tables.arrow import pa

        if kind == "numeric":
            # Arrow's decimals have no NaN, which counts as a missing value.
            values = [None if value is None or value.is_nan() else value for value in values]
            scale = max((-value.as_tuple().exponent for value in values if value is not None), default=0)
            return pa.array(values, pa.decimal256(_DIGITS_MAX, scale))
        if self.kind(kind) == "zoned":
            return pa.array(values, pa.timestamp("us", "UTC"))
        alias = "string" if self.kind(kind) == "text" else _IN_ARROW.get(kind)
        return None if alias is None else pa.array(values, pa.type_for_alias(alias))

    def is_pseudonym(self, text: str) -> str:
        return f"""(cast({text} as text) collate "C") ~ '{PSEUDONYM_FORM}'"""

    def group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        cells = ", ".join(map(self.quote, types))
        hashes = f"select sha256(convert_to(row({cells})::text, 'UTF8')) as h, count(*) as n from {rows} comity_rows"
        joined = "string_agg(h || int8send(n), '' order by h)"
        (before,) = self.run("select " + ", ".join(f"current_setting('{name}')" for name in _PRINTING))
        self._set(_PRINTING)
        found = self.run(
            f"select encode(sha256({joined}), 'hex'), sum(n) from ({hashes} group by 1) comity_rows"
            " group by get_byte(h, 0), get_byte(h, 1) / 16"
        )
        self._set(dict(zip(_PRINTING, before, strict=True)))
        return [(digest, int(count)) for digest, count in found]

    def _set(self, settings: Mapping[str, str]) -> None:
        """Change settings until the transaction ends."""
        self.run(
            "select " + ", ".join(f"set_config('{k}', {self.literal(v)}, true)" for k, v in settings.items())
        )

    def loaded(self, rows: str) -> object:
        from comity.steps.tables.arrow import pd

        found = self.run(f"select * from {rows} comity_rows")
        return pd.DataFrame.from_records(found, columns=list(self.columns(rows)), coerce_float=True)

    def found(self, name: Name) -> Name | None:
        listed = self.run(
            "select current_database(), nspname, relname from pg_class c join pg_namespace n on n.oid = relnamespace"
            f" where c.oid = to_regclass({self.literal(self.named(name))})"
        )
        return listed[0] if listed else None

    def beside(self, name: Name) -> list[str]:
        return [
            each
            for (each,) in self.run(
                f"select tablename from pg_tables where schemaname = {self.literal(name[1])}"
            )
        ]

    def obstacle(self, name: Name) -> str:
        found = self.run(_OBSTACLES.format(table=self.literal(self.named(name))))
        return str(found[0][0]) if found else ""

    def required(self, name: Name) -> set[str]:
        table = self.literal(self.named(name))
        return {
            each
            for (each,) in self.run(
                f"select attname from pg_attribute where attrelid = {table}::regclass and attnotnull"
            )
        }

    def dataset(self, name: Name) -> DatasetForm | None:
        return table_dataset(f"postgres://{self.connection.info.host}:{self.connection.info.port}", *name)

    def lock(self, name: Name) -> None:
        if self.found(name) is not None:
            self.run(f"lock table {self.named(name)} in share row exclusive mode")

    def create(self, name: Name, query: str) -> None:
        # `create schema if not exists` needs the right to create one, even if it exists.
        if len(name) > 1 and not self.run(
            f"select 1 from pg_namespace where nspname = {self.literal(name[-2])}"
        ):
            self.run(f"create schema {self.quote(name[-2])}")
        self.run(f"create table {self.named(name)} as {query}")


ENGINE: Final = PostgreSQL
