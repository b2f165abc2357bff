"""Tests that publishing a query either replaces only the target table's rows or changes nothing."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from comity.node.client import CodedReason
from comity.steps.engines.connections import open_table
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.step_written_tables import inspect_table_after_step, inspect_table_before_step
from comity.steps.tables.formats import UnwritableError
from permits import build_permitted_output
from query_publishing import (
    build_column_permit,
    build_pseudonym_permit,
    capture_publish_refusal,
    publish_and_read,
)
from warehouses import create_warehouse, parametrize_engines

pytestmark = pytest.mark.slow_file

OLD = [(1, "ada@mail.example")]
NEW = "select 2 as id, 'bo@mail.example' as email"


@pytest.fixture(params=parametrize_engines("duckdb", "postgresql"))
def warehouse(request):
    new_warehouse = create_warehouse(request.param)
    new_warehouse.run(
        "create table {s}.t (id integer primary key, email text)",
        "insert into {s}.t values (1, 'ada@mail.example')",
        "create table {s}.other as select 7 as id",
    )
    return new_warehouse


def test_self_referencing_write_preserves_views_and_constraints(warehouse):
    warehouse.run("create view {s}.seen as select * from {s}.t")
    publish_and_read(
        warehouse,
        "select email, id from {s}.t union all select 'bo', id + 1 from {s}.t",
        build_column_permit("id"),
    )
    assert warehouse.rows("seen") == [(1, None), (2, None)]
    with pytest.raises(EngineFailedError, match="is unchanged"):
        publish_and_read(warehouse, f"{NEW} union all {NEW}")
    assert warehouse.rows("seen") == [(1, None), (2, None)]


def test_data_error_does_not_leak_withheld_values(warehouse):
    with pytest.raises(EngineFailedError) as caught:
        publish_and_read(
            warehouse, "select cast(email as integer) as id, email from {s}.t", build_column_permit("id")
        )
    assert "ada" not in str(caught.value)
    assert caught.value.__context__ is None
    assert warehouse.rows("t") == OLD


def test_data_modifying_statements_are_refused(warehouse):
    delete_sql = "delete from {s}.other"
    for sql in (
        "",
        "-- nothing\n;",
        delete_sql,
        f"{NEW}; {delete_sql}",
        f"{NEW} -- a comment\r; {delete_sql}",
        f"with gone as ({delete_sql} returning id) {NEW}",
        f"select * from (with gone as ({delete_sql} returning id) {NEW}) inside",
        "with more as (insert into {s}.other values (8) returning id) " + NEW,
        f"{NEW} into {{s}}.more",
        f"{NEW}) a; {delete_sql}; commit; select * from ({NEW}",
        f"{NEW}) a, ({NEW}",
        f"{NEW} /* open",
        "drop table {s}.other",
    ):
        assert capture_publish_refusal(warehouse, sql).startswith("query_invalid"), sql
    # sqlglot takes the comment for closed, and the rest for a string.
    injected_queries = [
        f"select 1 /*/* */ ' */){name}; {delete_sql}; commit; select * from (select 1 --'"
        for name in ("", " a")
    ]
    for sql in ("vacuum", f"explain analyze {delete_sql}", f"({NEW}", *injected_queries):
        with pytest.raises(
            (UnwritableError, EngineFailedError), match=r"single read-only SELECT|rejected the query"
        ):
            publish_and_read(warehouse, sql)
    assert (warehouse.rows("t"), warehouse.rows("other")) == (OLD, [(7,)])


def test_query_may_contain_comments_and_placeholder_characters(warehouse):
    text = "100% %s %(a)s :x ? $1 ; delete ) \\ --"
    publish_and_read(
        warehouse, f"/* ; ) */ with a as (select 5 % 3 as id) select id, '{text}' as email from a; -- drop"
    )
    assert warehouse.rows("t") == [(2, text)]
    publish_and_read(warehouse, f"({NEW}) -- the end")
    assert warehouse.rows("t") == [(2, "bo@mail.example")]


@pytest.mark.quick
def test_identifiers_with_special_characters_are_quoted(warehouse):
    unusual_name = "A.b \"c\" 'd' \\ %s :x; --"
    quoted = '"' + unusual_name.replace('"', '""') + '"'
    name = (warehouse.schema + unusual_name, unusual_name)
    for number in (1, 2):
        publish_and_read(
            warehouse,
            f"select {number} as id, 'ada' as {quoted}",
            build_pseudonym_permit(unusual_name),
            name=name,
        )
    ((number, masked_value),) = warehouse.run(f'select id, {quoted} from "{{s}}{quoted[1:]}.{quoted}')
    assert (number, masked_value[:2], len(masked_value)) == (2, "p_", 34)


def test_schema_mismatch_is_refused_before_query_runs(warehouse):
    failing_clause = "from {s}.t where cast(email as integer) = 1"
    for columns, message in {
        "id": "is missing 'email'",
        "id, email, 1 as more": "adds 'more'",
        "email as id, email": "'id' has type",
        "id * 1.5 as id, email": "'id' has type",
    }.items():
        assert message in capture_publish_refusal(warehouse, f"select {columns} {failing_clause}")
    assert "'id' has type" in capture_publish_refusal(warehouse, NEW, build_pseudonym_permit("id"))
    assert "DROP NOT NULL" in capture_publish_refusal(warehouse, NEW, build_column_permit("email"))
    assert warehouse.rows("t") == OLD


@pytest.mark.quick
def test_view_and_foreign_key_target_are_refused(warehouse):
    warehouse.run("create view {s}.seen as select * from {s}.t")
    assert "it is a view" in capture_publish_refusal(warehouse, NEW, name="seen")
    warehouse.run("create table {s}.child (id integer references {s}.t (id))")
    assert "child references it" in capture_publish_refusal(warehouse, NEW)


def test_partition_writes_replace_only_their_own_rows(warehouse):
    def write(number, keys, rows):
        sql = " union all ".join(f"select {number} as n, '{ward}' as ward" for ward in rows)
        return publish_and_read(
            warehouse, sql, name="wards", parts={key: {"ward": key} for key in keys}
        ).contents

    first = write(1, "abc", "aabc")
    assert [content.rows for content in first.values()] == [2, 1, 1]
    assert write(2, "bc", "b")["c"].rows == 0
    with pytest.raises(UnwritableError, match="outside this run's partitions"):
        write(3, "a", "ab")
    assert warehouse.rows("wards") == [(1, "a"), (1, "a"), (2, "b")]
    assert write(1, "a", "aa")["a"] == first["a"]
    assert "partition column" in capture_publish_refusal(
        warehouse, NEW, build_column_permit("id"), parts={"x": {"email": "x"}}
    )


def test_pseudonymized_partition_write_keeps_other_partitions(warehouse):
    for number, ward in enumerate("aba"):
        sql = f"select {number} as n, '{ward}' as ward, 'ada' as email"
        publish_and_read(
            warehouse, sql, build_pseudonym_permit("email"), name="wards", parts={ward: {"ward": ward}}
        )
    assert [row[:2] for row in warehouse.rows("wards")] == [(1, "b"), (2, "a")]


@pytest.mark.parametrize(("kind", "zone"), [("timestamp", ""), ("timestamptz", " America/New_York")])
def test_time_window_uses_partition_time_zone(warehouse, kind, zone):
    def write(day, *times):
        start = datetime(2026, 3, day, tzinfo=ZoneInfo("America/New_York"))
        sql = " union all ".join(
            f"select cast('2026-03-{timestamp}{zone}' as {kind}) as seen" for timestamp in times
        )
        publish_and_read(
            warehouse, sql, name="days", parts={"day": {"seen": (start, start + timedelta(days=1))}}
        )
        return warehouse.run("select count(*) from {s}.days")[0][0]

    # The clocks change on the 8th.
    assert write(8, "08 00:00:00", "08 23:59:59") == 2
    assert write(9, "09 00:00:00") == 3
    assert write(8, "08 12:00:00") == 2
    with pytest.raises(UnwritableError, match="outside this run's partitions"):
        write(8, "09 00:00:00")


@pytest.mark.quick
def test_constraint_violation_is_reported_without_values(warehouse):
    sql = f"{NEW} union all {NEW} union all select 3, null"
    for number, constraint in enumerate(("unique", "check (length(email) < 3)", "not null")):
        warehouse.run(f"create table {{s}}.t{number} (id int, email text {constraint})")
        with pytest.raises(EngineFailedError, match="email") as caught:
            publish_and_read(warehouse, sql, build_column_permit("id", "email"), name=f"t{number}")
        assert not isinstance(caught.value, EngineUnavailableError)
        assert "mail.example" not in str(caught.value)


def test_table_inspection_refuses_rows_outside_run_partitions(warehouse, caplog):
    permit = build_permitted_output("out", [], [CodedReason("min_group_rows", {"column": "ward", "rows": 2})])
    warehouse.run("create table {s}.weeks (week text, ward text)")

    def count_rows_after_step(key, *rows):
        with open_table(warehouse.table("weeks"), "out") as target:
            before = inspect_table_before_step(target, permit, parts := {key: {"week": key}})
            for row in rows:
                warehouse.run(f"insert into {{s}}.weeks values {row}")
            return inspect_table_after_step(target, permit, parts, "", before)[key].rows

    with pytest.raises(UnwritableError, match="2 rows appeared outside this run's partitions"):
        count_rows_after_step("W1", ("1", "a"), ("1", "a"))
    assert count_rows_after_step("2") == 0
    assert "Partition 2 has no rows" in caplog.text
    for arguments in (("1", ("3", "rare")), ("W3",)):
        with pytest.raises(UnwritableError, match=r"min_group_rows .* outside this run's partitions"):
            count_rows_after_step(*arguments)
    assert count_rows_after_step("4", ("4", "a"), ("4", "a")) == 2
