"""Tests the contract that every engine adapter in `engine_contract.ENGINES` must meet."""

from __future__ import annotations

import base64
from dataclasses import replace
from datetime import UTC, datetime

import pytest

import comity
from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES, hash_subject
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.steps.engines.connections import connect_engine, list_engine_classes, open_table
from comity.steps.engines.contents import measure_for_verification, measure_rows
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.publishing import publish_query, require_publishable
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.tables.formats import UnwritableError
from engine_contract import ENGINES, FAST_ENGINES, parametrize_all_engines, publish_test_query
from warehouses import create_warehouse

pytestmark = pytest.mark.slow_file

UNRESTRICTED = PermittedOutput("north/export", "", "execute", [], all_columns=True)
NO_EMAIL = PermittedOutput("north/export", "", "restrict", ["id"], all_columns=False)
PEOPLE = "select * from (values (1, 'ada@mail.example'), (2, 'bo@mail.example')) as given (id, email)"
KEY = b"the key for pseudonyms, 32 bytes"
LIST_KEY = b"the key of the list"
ENTRY = hash_subject(LIST_KEY, "2")[:LIST_HASH_BYTES]
OBLIGED = replace(
    UNRESTRICTED,
    mode="restrict",
    obligations=[
        CodedReason("pseudonym", {"column": "email"}),
        CodedReason("without_listed", {"column": "id", "list": "them"}),
    ],
    values=PermitValues({"own": KEY}, {"them": FilterListValues(LIST_KEY, ENTRY)}),
)


@pytest.fixture(params=FAST_ENGINES)
def warehouse(request):
    return create_warehouse(request.param)


def capture_refusal_code(*arguments) -> str:
    with pytest.raises(UnwritableError) as raised:
        publish_test_query(*arguments)
    return raised.value.cause.code


@pytest.mark.quick
def test_contract_covers_every_adapter_that_can_restrict():
    assert {
        engine_class.dialect for engine_class in list_engine_classes() if engine_class.can_restrict
    } == set(ENGINES)


def test_replaced_table_keeps_views_and_matches_digest(warehouse):
    first = publish_test_query(warehouse, "export", PEOPLE, UNRESTRICTED).contents[""]
    warehouse.run("create view {s}.seen as select * from {s}.export")
    # The query reads its own table, and the permit has become stricter.
    second = publish_test_query(
        warehouse, "export", "select id + 5 as id, email from {s}.export", NO_EMAIL
    ).contents[""]
    assert warehouse.rows("seen") == [(6, None), (7, None)]
    assert (second.rows, list(second.columns)) == (2, ["id"])
    with open_table(warehouse.table("export"), "asset") as target:
        assert measure_for_verification(target, {}, second.media_type).digest == second.digest != first.digest
        with pytest.raises(UnwritableError, match="view"):
            require_publishable(
                replace(target, name=(target.name[0], target.engine.resolve_unquoted_name("seen"))),
                UNRESTRICTED,
                {"": {}},
            )


def test_partition_write_replaces_only_its_own_rows(warehouse):
    def write(day: int, number: int, partition_day: int = 0):
        window = (
            datetime(2025, 1, partition_day or day, tzinfo=UTC),
            datetime(2025, 1, (partition_day or day) + 1, tzinfo=UTC),
        )
        sql = f"select date '2025-01-0{day}' as seen, 'a' as ward, {number} as n"
        return publish_test_query(
            warehouse, "days", sql, UNRESTRICTED, {"key": {"seen": window, "ward": "a"}}
        )

    assert [write(*arguments).contents["key"].rows for arguments in ((1, 10), (2, 20), (1, 11))] == [1, 1, 1]
    with pytest.raises(UnwritableError, match="outside this run's partitions"):
        write(2, 21, partition_day=1)
    assert [row[2] for row in warehouse.rows("days")] == [11, 20]


def test_identifiers_with_special_characters_are_quoted(warehouse):
    name = ENGINES[warehouse.dialect].hard_name
    column = 'It\'s "a.B"; --'
    with connect_engine(warehouse.connection, "the test") as engine:
        table = comity.Table((engine.resolve_unquoted_name(warehouse.schema), name), warehouse.connection)
        sql = f"select 1 as {engine.quote_identifier(column)}, 2 as other"
        quoted = engine.quote_identifier(name)
    for _ in range(2):
        result = publish_test_query(warehouse, table, sql, replace(NO_EMAIL, columns=[column]))
    assert (list(result.contents[""].columns), warehouse.rows(quoted)) == ([column], [(1,)])


def test_digest_depends_on_every_cell_but_not_row_order(warehouse):
    tables = [
        "('a', 'b', 1), ('c', 'd', 1)",
        "('c', 'd', 1), ('a', 'b', 1)",
        "('a', 'd', 1), ('c', 'b', 1)",
        "('ab', '', 1), ('c', 'd', 1)",
        "('ab', null, 1), ('c', 'd', 1)",
        "('ab', '-', 1), ('c', 'd', 1)",
        "('A', 'b', 1), ('c', 'd', 1)",
        "('a', 'b', 1), ('c', 'd', 1), ('c', 'd', 1), ('c', 'd', 1)",
        "('a', 'b', 1.0000000000000002), ('c', 'd', 1)",
    ]
    with connect_engine(warehouse.connection, "the test") as engine, engine.open_transaction(writes=False):
        template = (
            f"(select a, b, {engine.cast('c', 'fraction')} as {{}} from (values {{}}) as given (a, b, c))"
        )
        queries = [*(template.format("c", rows) for rows in tables), template.format("d", tables[0])]
        digests = [measure_rows(engine, query, is_applied=True).digest for query in queries]
    assert digests[0] == digests[1]
    assert len(set(digests)) == len(queries) - 1


@pytest.mark.quick
def test_refused_or_failed_write_keeps_old_rows(warehouse):
    publish_test_query(warehouse, "export", PEOPLE, UNRESTRICTED)
    for sql, code in {
        "select 1 as id": "columns_changed",
        "select 'x' as id, 'y' as email": "columns_changed",
        "delete from {s}.export": "query_invalid",
        "select 1; drop table {s}.export": "query_invalid",
    }.items():
        assert capture_refusal_code(warehouse, "export", sql, UNRESTRICTED) == code
    with pytest.raises(EngineFailedError) as raised:
        publish_test_query(
            warehouse, "export", "select cast(email as integer) as id, email from {s}.export", NO_EMAIL
        )
    assert "mail.example" not in str(raised.value)
    assert not isinstance(raised.value, EngineUnavailableError)
    assert warehouse.rows("export") == [(1, "ada@mail.example"), (2, "bo@mail.example")]


@parametrize_all_engines
def test_publish_leaks_no_keys_in_sql_and_leaves_no_temp_objects(warehouse, monkeypatch):
    warehouse.run(f"create table {{s}}.people as {PEOPLE}")
    query = warehouse.query("select * from {s}.people")
    sent = []
    with open_table(warehouse.table("export"), "asset") as target:
        engine = target.engine
        for method_name in ("iter_row_batches", "run"):
            send = getattr(engine, method_name)
            monkeypatch.setattr(engine, method_name, lambda sql, send=send: sent.append(sql) or send(sql))
        publish_query(target, query, OBLIGED, {"": {}})
        with pytest.raises(UnwritableError, match="did not provide a pseudonymization key"):
            publish_query(target, query, replace(OBLIGED, values=replace(OBLIGED.values, keys={})), {"": {}})
        with engine.open_transaction(writes=False):
            assert not engine.run(ENGINES[warehouse.dialect].temporaries)
            assert sorted(map(str.lower, engine.list_sibling_tables(engine.find_table(target.name)))) == [
                "export",
                "people",
            ]
    pseudonym = "p_" + hash_subject(KEY, "ada@mail.example")[:16].hex()
    assert warehouse.rows("export") == [(1, pseudonym)]
    keys = [KEY, LIST_KEY, ENTRY, bytes(byte ^ 0x36 for byte in KEY)]
    encoded_keys = [
        encoded_key
        for key in keys
        for encoded_key in (key.hex(), key.decode("latin-1"), base64.b64encode(key).decode())
    ]
    assert sent
    assert not [
        secret
        for secret in (*encoded_keys, pseudonym, "mail.example")
        if secret.lower() in " ".join(sent).lower()
    ]


def test_obligations_skip_rows_filtered_out_by_query(warehouse):
    digits = "(values " + ", ".join(f"({number})" for number in range(20)) + ")"
    ages_sql = (
        "select case when a.n + b.n + c.n = 7 then 'unknown' else '47' end as age, a.n + b.n + c.n as n"
    )
    warehouse.run(
        f"create table {{s}}.ages as {ages_sql} from {digits} as a (n), {digits} as b (n), {digits} as c (n)"
    )
    if warehouse.dialect == "duckdb":
        # A function may now get the dictionary of the stored column.
        with warehouse.connection() as connection:
            connection.execute("checkpoint")
    permit = replace(OBLIGED, obligations=[CodedReason("coarser", {"column": "age", "step": 10})])
    publish_test_query(warehouse, "export", "select age from {s}.ages where n <> 7", permit)
    assert warehouse.run("select distinct age from {s}.export") == [("40",)]


@pytest.mark.quick
def test_nondeterministic_query_is_evaluated_once(warehouse):
    digits = "(values " + ", ".join(f"({number})" for number in range(12)) + ")"
    random_sql = ENGINES[warehouse.dialect].random_expression
    sql = f"select cast({random_sql} * 90 as integer) as id from {digits} as a (n), {digits} as b (n)"
    terms = [
        CodedReason("pseudonym", {"column": "id"}),
        CodedReason("min_group_rows", {"column": "id", "rows": 2}),
    ]
    result = publish_test_query(warehouse, "export", sql, replace(OBLIGED, obligations=terms))
    rows = warehouse.rows("export")
    assert min(map(rows.count, rows)) >= 2
    assert len(rows) + result.restricted.rows_withheld == 12 * 12


@parametrize_all_engines
def test_nested_fields_are_refused_in_queries_and_written_tables(warehouse):
    for number, value in enumerate(ENGINES[warehouse.dialect].nested):
        sql = f"select {value} as id"
        assert capture_refusal_code(warehouse, "export", sql, NO_EMAIL) == "column_not_restrictable", value
        warehouse.run(f"create table {{s}}.t{number} as {sql}")
        with open_table(warehouse.table(f"t{number}"), "asset") as target:
            with pytest.raises(UnwritableError, match=r"(?i)column 'id' contains nested fields") as raised:
                inspect_table_after_step(target, NO_EMAIL, {"": {}}, "", TableStateBeforeStep())
            assert raised.value.cause.code == "column_not_restrictable"


@pytest.mark.quick
@parametrize_all_engines
def test_invalid_query_is_reported_as_non_retryable(warehouse):
    with pytest.raises(EngineFailedError, match=r"(?i)misspelled") as raised:
        publish_test_query(warehouse, "export", "select misspelled as id", NO_EMAIL)
    assert not isinstance(raised.value, EngineUnavailableError)


def test_refuses_to_rehash_pseudonyms_from_target_table(warehouse):
    permit = replace(OBLIGED, obligations=OBLIGED.obligations[:1])
    publish_test_query(warehouse, "export", PEOPLE, permit)
    before = warehouse.rows("export")
    warehouse.run("create view {s}.seen as select * from {s}.export")
    for sql in (
        f"select * from {{s}}.seen union all {PEOPLE}",
        "with a as (select * from {s}.export) select * from a",
        "select id, upper(email) as email from {s}.export",
    ):
        with pytest.raises(UnwritableError, match="pseudonyms from its own table"):
            publish_test_query(warehouse, "export", sql, permit)
    publish_test_query(warehouse, "export", f"{PEOPLE} where id in (select id from {{s}}.export)", permit)
    assert warehouse.rows("export") == before


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["date", "timestamp"])
def test_day_month_and_year_partition_keys_select_matching_rows(warehouse, kind):
    times = (
        "('2023-02-28 10:00:00'), ('2023-02-01 10:00:00'), ('2023-03-01 10:00:00'), ('2024-01-01 10:00:00')"
    )
    warehouse.run(
        f"create table {{s}}.t as select cast(n as {kind}) as seen from (values {times}) as given (n)"
    )
    with open_table(warehouse.table("t"), "asset") as target, target.engine.open_transaction(writes=False):
        counts = [
            target.engine.count_rows(target.build_partition_subquery({"seen": key}))
            for key in ("2023-02-28", "2023-02", "2023")
        ]
    assert counts == [1, 2, 3]
