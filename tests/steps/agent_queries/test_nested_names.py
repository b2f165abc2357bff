"""Tests the search for field names and keys in nested columns, including PostgreSQL's types."""

import io
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.node.client import PermittedOutput
from comity.steps.agent_queries.column_types import ExtractTypeConverter
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.agent_queries.sandbox import Sandbox
from comity.steps.engines.connections import open_table
from comity.steps.engines.reading import load_and_measure_partition
from comity.steps.tables.parquet_batches import ParquetTable, write_large_parquet
from warehouses import create_warehouse

DOCUMENT = '{"email": 1}'
MAP = pa.map_(pa.string(), pa.string())


def search_names(table):
    names = NestedNames()
    names.add_table(table, table.schema.names)
    return names


@pytest.mark.parametrize(
    "values",
    [
        pa.array([[{"email": None}]]),
        pa.array([], pa.struct({"email": pa.string()})),
        pa.array([[("hidden", "")], None, [("email", "")]], MAP).slice(1),
        pa.array([[(1, DOCUMENT)]], pa.map_(pa.int8(), pa.string())),
        pa.UnionArray.from_sparse(pa.array([0], pa.int8()), [pa.array([1])], ["email"]),
        pa.DictionaryArray.from_arrays([1, None], ['{"unused": 1}', DOCUMENT]),
        pa.RunEndEncodedArray.from_arrays([2], [DOCUMENT]),
        pa.array([DOCUMENT], pa.json_()),
        pa.array([[DOCUMENT]], pa.large_list(pa.string_view())),
        pa.array([b"\xff" + DOCUMENT.encode()]),
        pa.array([json.dumps([json.dumps([DOCUMENT])])]),
        pa.array(['{\n "\\u0065mail"\t: 1}']),
        pa.array(['"\\u007b\\u0022email\\u0022:1}"']),
        pa.array(['a stray " and then {"email": "trunc']),
        pa.array(["{'email': 1}"]),
        pa.array(["[" * 100_000 + DOCUMENT + "]" * 100_000]),
    ],
    ids=range(16),
)
def test_names_are_found(values):
    names = search_names(pa.table({"x": values}))

    assert (names.by_column["x"], names.problems) == ({"email"}, {})


def test_values_and_prose_are_not_names():
    texts = ['{"a": "email", "b": ["email", "c"]}', 'Dear {name}, email: "x"', 'so, "email": no', None]

    assert search_names(pa.table({"x": texts})).by_column["x"] == {"a", "b"}


@pytest.mark.slow
def test_the_last_row_of_a_streamed_file_is_searched():
    sink = io.BytesIO()
    pq.write_table(pa.table({"x": ["text"] * 200_000 + [DOCUMENT]}), sink)

    assert search_names(ParquetTable(sink.getvalue())).by_column["x"] == {"email"}


@pytest.mark.parametrize(
    "value",
    [
        json.dumps(dict.fromkeys(range(10_001))),
        json.dumps({"a" * 5_000: 1}),
        "{\\" + "u005c" * 20 + "u0022",
        {"metadata": b"email", "value": b""},
    ],
    ids=["many", "long", "escaped", "variant"],
)
def test_columns_that_cannot_be_searched_are_reported(value):
    assert list(search_names(pa.table({"x": [value]})).problems) == ["x"]


@pytest.mark.slow
def test_postgresql_types_can_be_queried_unless_their_fields_are_opaque(tmp_path):
    readable = {
        "inet": "192.0.2.1",
        "cidr": "192.0.2.0/24",
        "macaddr": "08:00:2b:01:02:03",
        "uuid": "00000000-0000-0000-0000-000000000001",
        "{s}.mood": "glad",
        "{s}.mood[]": "{glad}",
        "int[]": "[1]",
        "inet[]": "[192.0.2.1]",
        "interval": "1 year 2 days",
        "money": "$1.50",
        "int4range": "[1,5)",
        "bytea": "ab",
        "timetz": "12:00:00+05:30",
        "point": "(1,2)",
        "bit(2)": "10",
        "tsvector": "'a'",
        "jsonb": "[1]",
    }
    opaque_values = {
        "{s}.person": "(a)",
        "{s}.person[]": "[(a)]",
        "xml": "<email/>",
        "{s}.hstore": "email=>a",
    }
    casts = []
    for number, (kind, text) in enumerate((readable | opaque_values).items()):
        literal = "{" + text[1:-1] + "}" if kind.endswith("[]") else text
        casts.append(f"$q${literal}$q$::{kind} as c{number}")
    warehouse = create_warehouse("postgresql")
    warehouse.run(
        "drop extension if exists hstore cascade",
        "create extension hstore schema {s}",
        "create type {s}.mood as enum ('glad')",
        "create type {s}.person as (email text)",
        f"create table {{s}}.t as select {', '.join(casts)}, mixed::jsonb"
        """ from unnest(array['1', '"a"', '[1, "b"]', '{"a": 1}', '{"a": "x"}', 'null']) mixed""",
    )
    with open_table(warehouse.table("t"), "t") as target:
        table = load_and_measure_partition(target, {}, "")[1]
    warehouse.run("drop extension hstore cascade")
    converter = ExtractTypeConverter(PermittedOutput("a.example/t", "", "execute", [], True, []))
    file = tmp_path / "t.parquet"
    with file.open("xb") as sink:
        write_large_parquet(converter.convert_for_parquet(converter.normalize_input(table)), sink)
    converter.write_view_casts([str(file)])

    rows = Sandbox(tmp_path, 200, 1).run_job("SELECT COLUMNS(*)::TEXT FROM t", [[["t"], [str(file)]]], 9)[
        "rows"
    ]

    assert [value["cell"] for value in rows[0][: len(readable)]] == list(readable.values())
    assert [json.loads(row[-1]["cell"]) for row in rows] == [1, "a", [1, "b"], {"a": 1}, {"a": "x"}, None]
    assert list(search_names(table).problems) == table.column_names[len(readable) : -1]
