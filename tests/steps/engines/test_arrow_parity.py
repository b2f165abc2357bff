"""Tests that every engine produces the same rows and refusals as in-memory restriction with Arrow."""

from __future__ import annotations

import math
import random
from collections import Counter
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.masked_columns import MaskedColumn, UpstreamMasking
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.dbt.plain_sql import PlainSql
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.engines.connections import connect_engine, open_table
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.tables.formats import UnwritableError
from distinct_person_cases import DISTINCT_PERSON_CASES, VISITS_WITH_ID_VARIANTS
from distinct_person_cases import build_ward_permit as permit_for
from engine_contract import ENGINES, FAST_ENGINES, parametrize_all_engines, publish_test_query
from warehouses import create_warehouse

THOROUGH = 25
"""So many times as many examples."""
ASSET = "north/export"
EARLIER = "p_" + "0123456789abcdef" * 2
TEXTS = ["", "ab", "AB", "ab ", "abc", "4711", "äö😀", 'it\'s "%s", \\.', "\\N", "a\nb", "no", EARLIER]
MOMENTS = [datetime(1999, 12, 31, 23, 30), datetime(2000, 1, 1), datetime(2000, 1, 1, 0, 0, 0, 1)]  # noqa: DTZ001
FLOATS = [0.0, -0.1, 99.99999999999999, 100.0, 1e15, math.nan, math.inf]

PSEUDONYMS = [("pseudonym", {}), ("pseudonym", {"key": "shared"})]
LISTS = [("without_listed", {"list": "them"}), ("only_listed", {"list": "them"})]
PERIODS = [("coarser", {"to": "year"}), ("coarser", {"to": "month"})]
NUMBERS = [
    ("coarser", {"step": 7}),
    ("fixed", {"value": 5}),
    ("min_count", {"least": 1}),
    ("min_count", {"least": 100}),
]
CUTS = [("coarser", {"first": 2}), ("fixed", {"value": "it's \\ %s"})]
ALWAYS = [
    ("without_flagged", {}),
    ("fixed", {}),
    ("min_group_rows", {"rows": 2}),
    ("min_group_rows", {"rows": 5}),
]
ANY = [*PSEUDONYMS, *LISTS, *PERIODS, *NUMBERS, *CUTS]
COLUMNS: dict[str, tuple[str, Any, list[Any], list[Any]]] = {
    'the "text"': ("text", pa.string(), TEXTS, [*PSEUDONYMS, *LISTS, *CUTS]),
    "any_case": ("text", pa.string(), ["ab", "AB", "Ab", "no"], [*PSEUDONYMS, *LISTS, *CUTS]),
    "digits": ("text", pa.string(), ["0", "1", "1984", "12.5", "1e3"], [*PSEUDONYMS, *NUMBERS]),
    "comity_stays": ("whole", pa.int64(), [0, 1, -1, 4711, 2**62 + 1], [*PSEUDONYMS, *LISTS, *NUMBERS]),
    "day": ("date", pa.date32(), [date(1984, 3, 12), date(1984, 12, 31)], [*PSEUDONYMS, *LISTS, *PERIODS]),
    "moment": ("time", pa.timestamp("us"), MOMENTS, PERIODS),
    "zoned": (
        "zoned",
        pa.timestamp("us", "UTC"),
        [moment.replace(tzinfo=UTC) for moment in MOMENTS],
        PERIODS,
    ),
    "k": ("decimal(9, 2)", pa.decimal128(9, 2), [*map(Decimal, ["-0.01", "99.99", "100.00"])], NUMBERS),
    "changed": ("fraction", pa.float64(), FLOATS, NUMBERS),
    "v": ("boolean", pa.bool_(), [True, False], NUMBERS[2:3]),
}
"""For each column: its type in SQL and in Arrow, its values, and the obligations that fit.

Some names are those that Comity's own statements use.
"""
LISTED = b"".join(
    hash_subject(b"list", subject_id)[:LIST_HASH_BYTES] for subject_id in ("ab", "4711", "1", "1984-03-12")
)


def generate_example(seed: int) -> tuple[pa.Table, PermittedOutput]:
    rng = random.Random(seed)
    names = rng.sample(list(COLUMNS), rng.randint(2, 4))
    size = rng.choice([0, 1, 12, 30, 30, 30, 30])
    table = pa.table(
        {name: pa.array(rng.choices([None, *COLUMNS[name][2]], k=size), COLUMNS[name][1]) for name in names}
    )
    terms = [
        CodedReason(code, {"column": name, **more})
        for name in names
        for code, more in rng.sample(
            ANY if rng.random() < 0.1 else [*COLUMNS[name][3], *ALWAYS], rng.choice([0, 1, 1, 2])
        )
    ]
    for build_obligation in terms:
        if build_obligation.code == "min_group_rows" and (person := names[seed % len(names)]) not in (
            "v",
            "zoned",
            "moment",
        ):
            build_obligation.parameters.update({"distinct": person} if seed % 2 else {})
    before = MaskedColumn("pseudonym", "north/first", 'the "text"', kind="own", stays=True)
    values = PermitValues(
        {"own": b"o" * 32, "shared": b"s" * 32},
        {"them": FilterListValues(b"list", LISTED)},
        {ASSET: UpstreamMasking([before])} if rng.random() < 0.4 else {},
    )
    columns = rng.choice([names, names[:1], names[1:], []])
    keys = ""
    if not columns and rng.random() < 0.7:
        keys = compute_column_key(escape_column_name(names[-1])).hex()
    is_all = not keys and columns in (names, [])
    return table, PermittedOutput(ASSET, "", "restrict", columns, is_all, terms, keys, values)


def build_query(table: pa.Table, warehouse, kinds=None) -> str:
    """A query that gives the rows of a table, with the names that the engine makes of words without quotes."""
    with connect_engine(warehouse.connection, "the test") as engine:
        rows = [
            ", ".join("null" if value is None else engine.quote_literal(str(value)) for value in row.values())
            for row in table.to_pylist()
        ]
        columns = []
        for number, name in enumerate(table.column_names):
            kind = kinds[name] if kinds else COLUMNS[name][0]
            value = f"cast(c{number} as {engine.widest_types.get(kind, kind)})"
            if name == "any_case":
                value = ENGINES[warehouse.dialect].any_case.replace("{0}", value)
            columns.append(f"{value} as {engine.quote_identifier(engine.resolve_unquoted_name(name))}")
        # The first row gives each column the type of texts.
        first = ", ".join([engine.cast("null", "text")] * table.num_columns)
    values_sql = ", ".join([f"(0, {first})", *(f"(1, {row})" for row in rows)])
    column_list = ", ".join(f"c{number}" for number in range(table.num_columns))
    return f"select {', '.join(columns)} from (values {values_sql}) as given (counts, {column_list}) where counts = 1"


def count_rows(rows) -> Counter[tuple[Any, ...]]:
    return Counter(tuple("NaN" if value != value else value for value in row) for row in rows)  # noqa: PLR0124


def restrict_in_memory(table: pa.Table, permit: PermittedOutput) -> object:
    restriction = restrict_table(table, permit)
    rows = count_rows(row.values() for row in restriction.table.to_pylist())
    return restriction.table.column_names, rows, restriction.rows_withheld, restriction.columns_withheld


def restrict_in_engine(warehouse, name: str, table: pa.Table, permit: PermittedOutput) -> object:
    result = publish_test_query(warehouse, name, build_query(table, warehouse), permit)
    withheld = tuple(sorted(column.lower() for column in result.restricted.columns_withheld))
    rows = warehouse.rows(name)
    assert result.contents[""].rows == len(rows)
    names = [column.lower() for column in result.contents[""].columns]
    return names, count_rows(rows), result.restricted.rows_withheld, withheld


def capture_outcome(function, *arguments) -> object:
    try:
        return function(*arguments)
    except UnwritableError as exc:
        return exc.cause.code


@pytest.fixture(params=FAST_ENGINES)
def warehouse(request):
    new = create_warehouse(request.param)
    new.run(ENGINES[request.param].prepare)
    return new


@pytest.mark.slow
@parametrize_all_engines
def test_engine_matches_arrow_for_random_tables_and_permits(warehouse, thorough):
    for seed in range(ENGINES[warehouse.dialect].examples * (THOROUGH if thorough else 1)):
        table, permit = generate_example(seed)
        actual = capture_outcome(restrict_in_engine, warehouse, f"t{seed}", table, permit)
        assert actual == capture_outcome(restrict_in_memory, table, permit), (seed, permit)


def build_obligation(code: str, column: str, **more: Any) -> CodedReason:
    return CodedReason(code, {"column": column, **more})


CHAIN = {"comity_stays": [0, 0, 1, 1, 2, 2, 7, 7], "digits": ["0", "1", "1", "2", "2", "3", "9", "9"]}
RARE = {
    "collation": (
        {"any_case": ["ab", "AB", "no", "no"]},
        [build_obligation("min_group_rows", "any_case", rows=2)],
    ),
    "passes": (CHAIN, [build_obligation("min_group_rows", name, rows=2) for name in CHAIN]),
    "two columns": (
        {
            "any_case": ["ab", "AB", *["no"] * 6, None, None],
            "changed": [1.0] * 4 + [None, math.nan] * 2 + [1.0] * 2,
        },
        [CodedReason("min_group_rows", {"columns": "changed|any_case", "rows": 2})],
    ),
    "a class": (
        {"v": [True, False], "digits": ["1", "2"]},
        [
            CodedReason("without_flagged", {"class": "a", "_keys": compute_column_key("v").hex()}),
            CodedReason(
                "fixed",
                {"class": "b", "_keys": compute_column_key("digits").hex(), "text": "_x0020_'_x00E4__x005C_"},
            ),
        ],
    ),
    "left out before": (
        {"v": [True, False, False], "changed": [0.5, 1.0, 2.0], "digits": ["x", "1", "2"]},
        [
            build_obligation("without_flagged", "v"),
            build_obligation("without_listed", "changed", list="them"),
            build_obligation("coarser", "digits", step=2),
        ],
    ),
    "no numbers": ({"digits": ["7", " 7"]}, [build_obligation("min_count", "digits", least=1)]),
    "not a number": (
        {"changed": [math.nan, math.nan, 100.0, 100.0, 99.99999999999999]},
        [build_obligation("min_group_rows", "changed", rows=2)],
    ),
    "earlier": ({'the "text"': [EARLIER, "ab", "", None]}, [build_obligation("pseudonym", 'the "text"')]),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", RARE)
def test_engine_matches_arrow_for_rare_edge_cases(warehouse, case):
    columns, terms = RARE[case]
    table = pa.table({name: pa.array(values, COLUMNS[name][1]) for name, values in columns.items()})
    values = next(permit.values for _, permit in map(generate_example, range(99)) if permit.values.earlier)
    permit = PermittedOutput(ASSET, "", "restrict", list(columns), True, terms, values=values)
    assert capture_outcome(restrict_in_engine, warehouse, "t", table, permit) == capture_outcome(
        restrict_in_memory, table, permit
    )


@pytest.mark.slow
def test_engines_count_distinct_people_consistently(warehouse, thorough):
    is_fast = thorough or ENGINES[warehouse.dialect].examples > 6
    for number, (columns, permit, expected) in enumerate(
        list(DISTINCT_PERSON_CASES.values())[: None if is_fast else 1]
    ):
        table = pa.table(columns)
        kinds = {pa.string(): "text", pa.int64(): "whole", pa.float64(): "fraction"}
        query = build_query(table, warehouse, {field.name: kinds[field.type] for field in table.schema})
        actual = capture_outcome(publish_test_query, warehouse, f"p{number}", query, permit)
        if isinstance(expected, str):
            assert actual == expected
        else:
            assert count_rows(warehouse.rows(f"p{number}")) == count_rows(
                zip(*expected.values(), strict=True)
            ), number


def test_table_inspection_counts_distinct_people(warehouse):
    table = pa.table(VISITS_WITH_ID_VARIANTS)
    warehouse.run(
        f"create table {{s}}.t as {build_query(table, warehouse, dict.fromkeys(VISITS_WITH_ID_VARIANTS, 'text'))}"
    )
    with open_table(warehouse.table("t"), "asset") as target:
        with pytest.raises(
            UnwritableError, match=r"(?i)19 rows that the permit filters out with min_group_rows on 'ward'"
        ):
            inspect_table_after_step(target, permit_for("ward patient"), {"": {}}, "", TableStateBeforeStep())
        with pytest.raises(UnwritableError, match="cannot verify these obligations by inspecting"):
            inspect_table_after_step(target, permit_for("ward"), {"": {}}, "", TableStateBeforeStep())


def test_restricted_view_query_needs_no_temp_table(warehouse):
    table = pa.table(CHAIN)
    terms = [*RARE["passes"][1], build_obligation("min_count", "digits", least=1)]
    permit = PermittedOutput(ASSET, "", "restrict", list(CHAIN), all_columns=True, obligations=terms)
    rows = f"({build_query(table, warehouse)})"
    with connect_engine(warehouse.connection, "the test") as engine, engine.open_transaction(writes=False):
        query = PlainSql(engine, engine.parser).restrict_query(rows, permit).build_select()
    assert count_rows(warehouse.run(query)) == restrict_in_memory(table, permit)[1]
