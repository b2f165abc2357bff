"""DuckDB. It runs in this process, so it calls functions of Python with arrays of Arrow."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from comity.node.client.forms import DatasetForm
from comity.steps.engines.port import PSEUDONYM_FORM, Computed, Engine, Function, Kind, new_name
from comity.steps.engines.table import Name
from comity.steps.storage.dataset_names import table_dataset
from comity.steps.tables.formats import UnwritableError

_BATCH_ROWS: Final = 65_536
"""Distinct values that are in Python at a time."""
_ENUM: Final = re.compile(r"""("(?:[^"]|"")*")|ENUM\((?:'(?:[^']|'')*'(?:, )?)*\)""")
"""An enum within a type, or the quoted name of a field."""
_KINDS: Final[dict[Kind, str]] = {
    "nested": r"(STRUCT|MAP|UNION)\(.*|VARIANT",
    "text": r"VARCHAR|ENUM\(.*\)",
    "whole": r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)",
    "fraction": r"FLOAT|DOUBLE",
    "zoned": r"TIMESTAMP WITH TIME ZONE",
    "time": r"DATE|TIMESTAMP(_S|_MS|_NS)?",
}


class DuckDB(Engine):
    dialect = "duckdb"
    drivers = ("duckdb", "_duckdb")
    parser = "duckdb"

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._functions: list[str] = []
        self._raised: list[UnwritableError] = []

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        try:
            self.connection.execute(sql)
            rows: list[tuple[Any, ...]] = self.connection.fetchall()
        except Exception:
            if self._raised:
                raise self._raised.pop() from None
            raise
        return rows

    @contextmanager
    def transaction(self, *, writes: bool) -> Generator[None]:
        try:
            with super().transaction(writes=writes):
                yield
        finally:
            self.drop_functions()

    def drop_functions(self) -> None:
        """Other connections of this process could call a function, and get pseudonyms."""
        while self._functions:
            with suppress(Exception):
                self.connection.remove_function(self._functions.pop())

    def columns(self, rows: str) -> dict[str, str]:
        return {name: kind for name, kind, *_ in self.run(f"describe select * from {rows} comity_rows")}

    def kind(self, name: str) -> Kind:
        return next((kind for kind, form in _KINDS.items() if re.fullmatch(form, name, re.DOTALL)), "other")

    def without_labels(self, rows: str) -> dict[str, str]:
        kinds = self.columns(rows)
        plain = {name: _ENUM.sub(lambda found: found[1] or "VARCHAR", kind) for name, kind in kinds.items()}
        return {name: kind for name, kind in plain.items() if kind != kinds[name]}

    def example(self, rows: str, column: str) -> Any:
        from comity.steps.tables.arrow import pa

        value, _ = self._value(rows, column)
        return (
            pa.table(self.connection.sql(f"select {value} from {rows} comity_rows limit 0"))
            .column(0)
            .combine_chunks()
        )

    def distinct(self, rows: str, column: str) -> Iterator[Any]:
        from comity.steps.tables.duckdb_types import reader_of

        found = self.connection.sql(f"select distinct {self._value(rows, column)[0]} from {rows} comity_rows")
        return (batch.column(0) for batch in reader_of(found, _BATCH_ROWS))

    def computed(self, rows: str, column: str, function: Function, result: str) -> Computed:
        raised = self._raised

        def call(values: Any) -> Any:
            encoded = values.combine_chunks().dictionary_encode(null_encoding="encode")
            try:
                return function(encoded.dictionary).take(encoded.indices)
            except UnwritableError as exc:
                raised.append(exc)
                raise

        name, (value, kind) = new_name(), self._value(rows, column)
        self.connection.create_function(name, call, [kind], result, type="arrow", null_handling="special")
        self._functions.append(name)
        return Computed(f"{name}({value})")

    def _value(self, rows: str, column: str) -> tuple[str, str]:
        """A column as functions get it, and its type. Enums and UUIDs come as texts."""
        kind, value = self.columns(rows)[column], f"comity_rows.{self.quote(column)}"
        is_text = kind == "UUID" or self.kind(kind) == "text"
        return (f"""(cast({value} as varchar) collate "C")""", "VARCHAR") if is_text else (value, kind)

    def is_pseudonym(self, text: str) -> str:
        return f"regexp_matches(cast({text} as varchar), '{PSEUDONYM_FORM}')"

    def group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        texts = (f"cast({self.quote(name)} as varchar)" for name in types)
        cells = ", ".join(f"coalesce(strlen({text}) || ':' || {text}, '-')" for text in texts)
        hashes = f"select sha256(concat({cells})) as h, count(*) as n from {rows} comity_rows group by 1"
        joined = "string_agg(h || n || ',', '' order by h)"
        ((zone,),) = self.run("select current_setting('TimeZone')")
        self.run("set session TimeZone = 'UTC'")
        try:
            found = self.run(f"select sha256({joined}), sum(n) from ({hashes}) group by left(h, 3)")
        finally:
            with suppress(Exception):
                self.run(f"set session TimeZone = {self.literal(zone)}")
        return [(digest, int(count)) for digest, count in found]

    def loaded(self, rows: str) -> object:
        from comity.steps.tables.arrow import pa

        return pa.table(self.connection.sql(f"select * from {rows} comity_rows"))

    def found(self, name: Name) -> Name | None:
        ((database, schema),) = self.run("select current_database(), current_schema()")
        # Two parts are a schema and a table, or else a database and a table.
        meant = (
            [(database, schema, name[0])]
            if len(name) == 1
            else [(database, *name)[-3:], (name[0], "main", name[-1])]
        )
        listed = self.run(
            "select table_catalog, table_schema, table_name from information_schema.tables"
            f" where lower(table_name) = lower({self.literal(name[-1])})"
        )
        spelled = {tuple(map(self.folded, each)): each for each in listed}
        return next(
            filter(None, (spelled.get(tuple(map(self.folded, each))) for each in meant[: 4 - len(name)])),
            None,
        )

    def beside(self, name: Name) -> list[str]:
        return [
            each for (each,) in self.run(f"select table_name from duckdb_tables() where {self._in(name[:2])}")
        ]

    def obstacle(self, name: Name) -> str:
        if not self.run(f"select 1 from duckdb_tables() where {self._in(name)}"):
            return "it is a view"
        pointing = self.run(
            f"select table_name from duckdb_constraints() where {self._in(name[:2])}"
            f" and constraint_type = 'FOREIGN KEY' and lower(referenced_table) = lower({self.literal(name[2])})"
        )
        return f"a foreign key of {pointing[0][0]} points at it" if pointing else ""

    def required(self, name: Name) -> set[str]:
        listed = self.run(
            f"select column_name from duckdb_columns() where not is_nullable and {self._in(name)}"
        )
        return {each for (each,) in listed}

    def dataset(self, name: Name) -> DatasetForm | None:
        ((path,),) = self.run(f"select path from duckdb_databases() where {self._in(name[:1])}")
        # The options of a path may hold a token.
        return table_dataset(f"duckdb://{(path or ':memory:').partition('?')[0]}", *name)

    def _in(self, name: Name) -> str:
        parts = zip(("database_name", "schema_name", "table_name"), name, strict=False)
        return " and ".join(f"{column} = {self.literal(part)}" for column, part in parts)


ENGINE: Final = DuckDB
