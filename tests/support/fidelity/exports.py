"""Stores a table in each kind of source, sends it with `comity export`, and lists the differences in what arrives."""

from __future__ import annotations

import itertools
import signal
from collections import Counter
from collections.abc import Collection, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from command_line import CommandResult, run_comity
from fidelity.conversions import list_refusable_exports
from fidelity.export_columns import AWKWARD_COLUMNS, POSTGRESQL_ENUM, ROWS, Column
from fidelity.export_values import LAYOUTS, find_changed_value, read_delivered_file
from fidelity.tables import COLUMNS, CONTROLS, LISTED, RESTRICTIONS, WITHHELD
from study_coalitions import NORTH, StudyMember, build_policy_toml, run_study_harness
from warehouses import Warehouse, create_warehouse

SOURCES = ("parquet", "csv", "duckdb", "postgresql")
FORMATS = ("parquet", "csv", "csv.gz")
EXPORT_RESTRICTIONS = [name for name in RESTRICTIONS if name != "drop"]
"""An export always has an allowlist, so `keep` takes the place of `drop`."""
_NUMBERS = itertools.count()


def _build_policy() -> str:
    entries = {}
    for name in EXPORT_RESTRICTIONS:
        restriction = RESTRICTIONS[name]
        retained_columns = [
            column
            for column in (*CONTROLS, *(AWKWARD_COLUMNS | COLUMNS))
            if column not in restriction.dropped
        ]
        plain = [column for column in retained_columns if column not in restriction.replaced]
        settings = "" if name == "keep" else restriction.entry.removeprefix("internal")
        entries[f"*/{name}/**"] = f"outgoing\nkeep = {retained_columns}\nplain = {plain}{settings}"
    return 'closed = ["outgoing"]\n' + build_policy_toml(entries | {"*/**": "internal"})


@contextmanager
def run_export_site() -> Generator[StudyMember]:
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], _build_policy())
        yield node


def build_controls() -> dict[str, Column]:
    """Return the columns that restrictions refer to. The rows aren't sorted by any of them."""
    rows = [7 * row % ROWS for row in range(ROWS)]
    values = {
        "id": rows,
        "secret": [f"{WITHHELD}_{chr(97 + row % 26)}" for row in rows],
        "person": [f"p{row % 7}" for row in rows],
        "refused": ["no" if row % 11 else "yes" for row in rows],
        "ward": [("east", "west")[row % 2] if row % 13 else f"ward_{row}" for row in rows],
        "visits": [1 + row % 19 for row in rows],
    }
    controls = {}
    for name, data_type in CONTROLS.items():
        sql_type = "bigint" if data_type == pa.int64() else "text"
        controls[name] = _Control(data_type, dict(enumerate(values[name])), sql_type, sql_type)
    return controls


class _Control(Column):
    """A column that has one value for each row, and no nulls."""

    def list_literals(self) -> list[str | None]:
        return list(map(str, self.values.values()))

    def build_array(self) -> pa.Array:
        return pa.array(list(self.values.values()), self.arrow_type)


def list_columns(source: str) -> dict[str, Column]:
    """Return the awkward columns that a kind of source can contain. A CSV file has the text of all of them."""
    if source == "csv":
        return {
            name: Column(pa.string(), {text: text for text in column.values})
            for name, column in AWKWARD_COLUMNS.items()
        }
    attribute = "in_parquet" if source == "parquet" else source
    return {name: column for name, column in AWKWARD_COLUMNS.items() if getattr(column, attribute)}


def _quote(text: str | None, mark: str, null: str) -> str:
    return null if text is None else mark + text.replace(mark, 2 * mark) + mark


def store_source(source: str, columns: Mapping[str, Column], folder: Path) -> list[object]:
    """Store the columns without Comity, and return the options with which `comity export` reads them."""
    path = folder / f"source{next(_NUMBERS)}.{source}"
    rows = list(zip(*(column.list_literals() for column in columns.values()), strict=True))
    if source == "parquet":
        table = pa.table({name: column.build_array() for name, column in columns.items()})
        pq.write_table(table, path, row_group_size=ROWS // 3)
        return ["--from", path]
    if source == "csv":
        lines = [",".join(_quote(text, '"', "") for text in row) + "\n" for row in (columns, *rows)]
        path.write_text("".join(lines), newline="")
        return ["--from", path]
    if source == "duckdb":
        location: object = path
        warehouse = Warehouse("duckdb", lambda: closing(duckdb.connect(path)), "main")
    else:
        warehouse = create_warehouse(source)
        warehouse.run(POSTGRESQL_ENUM)
        location = get_postgresql_url(warehouse)
    definitions = ", ".join(f'"{name}" {getattr(column, source)}' for name, column in columns.items())
    warehouse.run(f"create table {{s}}.given ({definitions})")
    values = ", ".join("(" + ", ".join(_quote(text, "'", "null") for text in row) + ")" for row in rows)
    warehouse.run(f"insert into {{s}}.given values {values}")
    return ["--from", location, "--table", f"{warehouse.schema}.given"]


def get_postgresql_url(warehouse: Warehouse) -> str:
    with warehouse.connection() as connection:
        return f"postgresql://comity@/postgres?host={connection.info.host}"


@dataclass
class Exporter:
    """Runs `comity export` on a node.

    Attributes:
        counts: How many values were compared, and how many columns were refused.
    """

    node: StudyMember
    folder: Path
    counts: Counter[str] = field(default_factory=Counter)

    def send(self, options: list[object], file_format: str, restriction: str) -> tuple[CommandResult, Path]:
        number = next(_NUMBERS)
        destination = self.folder / f"sent{number}.{file_format}"
        if restriction.endswith("_listed"):
            (self.folder / "people.csv").write_text("\n".join(["person", *LISTED, ""]))
            options = [*options, "--list", f"people={self.folder / 'people.csv'}", "--id-column", "person"]
        options = [*options, "--to", destination, "--purpose", "study", "--home", self.node.home]
        # The allowlists cover the columns of every source.
        options.append("--allow-missing-columns")
        # Other exports of the same people are filtered, but this one needn't be.
        self.node.comity("policy", "confirm-list", "people", "--exempt", f"{restriction}/t{number}")
        # The command expects to have a process of its own.
        handler = signal.getsignal(signal.SIGTERM)
        try:
            return run_comity("export", f"{restriction}/t{number}", *options, status=None), destination
        finally:
            signal.signal(signal.SIGTERM, handler)

    def find_differences(self, source: str, file_format: str, restriction: str) -> Iterator[str]:
        """Export all of a source's columns that Comity must accept, and return the differences."""
        refusable_columns = [] if source == "csv" else list_refusable_exports(file_format)
        names = [name for name in list_columns(source) if name not in refusable_columns]
        for problem in self._compare_columns(source, file_format, restriction, names, may_refuse=False):
            yield f"{source} to {file_format} with {restriction}: {problem}"

    def find_silent_changes(self, source: str, file_format: str) -> Iterator[str]:
        """Export each column that may be refused, which must then either arrive unchanged or be named in an error."""
        for name in list_refusable_exports(file_format):
            if name in list_columns(source):
                yield from self._compare_columns(source, file_format, "none", [name], may_refuse=True)

    def _compare_columns(
        self, source: str, file_format: str, restriction: str, names: Collection[str], *, may_refuse: bool
    ) -> Iterator[str]:
        available = list_columns(source)
        controls = build_controls()
        columns = controls | {name: available[name] for name in names}
        rule = RESTRICTIONS[restriction]
        options = store_source(source, columns, self.folder)
        if file_format in LAYOUTS:
            options += LAYOUTS[file_format].list_options(
                [name for name in columns if name not in rule.dropped]
            )
        result, destination = self.send(options, file_format, restriction)
        if result.status:
            is_named = any(repr(name) in result.errors for name in names)
            if not (may_refuse and is_named) or destination.exists():
                yield f"the export fails: {result.errors:.500}"
            self.counts["refused columns"] += 1
            return
        source_table = pa.table({name: column.build_array() for name, column in columns.items()})
        expected = source_table.take(rule.list_allowed_rows(source_table)).drop_columns(rule.dropped)
        if source == "csv":
            expected = expected.cast(pa.schema(dict.fromkeys(expected.column_names, pa.string())))
        yield from self._compare_file(destination, expected, rule.replaced)

    def compare_export(
        self, options: list[object], expected: pa.Table, refusable_columns: Collection[str] = ()
    ) -> Iterator[str]:
        """Export a source without restrictions in each format, and compare each file with `expected`."""
        for file_format in FORMATS:
            result, destination = self.send(options, file_format, "none")
            if result.status and any(repr(name) in result.errors for name in refusable_columns):
                continue
            problems = [result.errors] if result.status else self._compare_file(destination, expected)
            yield from (f"{file_format}: {problem}" for problem in problems)

    def _compare_file(
        self, destination: Path, expected: pa.Table, replaced: Collection[str] = ()
    ) -> Iterator[str]:
        actual = read_delivered_file(destination)
        if actual.column_names != expected.column_names:
            yield f"the columns are {actual.column_names} instead of {expected.column_names}"
            return
        for name in actual.column_names:
            if name in replaced:
                problem = "was not replaced" if WITHHELD in str(actual[name].to_pylist()) else ""
            else:
                self.counts["values"] += len(actual)
                problem = find_changed_value(
                    actual[name], expected[name], is_csv=destination.suffix != ".parquet"
                )
            if problem:
                yield f"{name} {problem}"
