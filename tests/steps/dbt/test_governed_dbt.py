"""Tests a dbt project that is built twice under permits, in both DuckDB and PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import duckdb
import pandas as pd
import psycopg2
import pytest

from comity.node.client import CodedReason, PermittedOutput
from comity.steps.storage.content_digest import compute_content_digest
from dbt_projects import GovernedRun, write_project
from permits import build_permitted_output
from postgresql_server import run_postgresql

# One worker imports dbt for all tests of this group.
pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("dbt")]

VISITS = """
select n as id, case when n = 12 then 9 else n % 3 end as region, 'p' || n as name, n * 1.5 as amount
from generate_series(1, 12) as g(n)
"""
MODELS = {
    "visits": "{{ config(materialized='table') }}" + VISITS,
    "unasked": "select 1 as id",
    "named": 'select id, region as "the ""region""", name from {{ ref(\'visits\') }} -- ends with a comment',
    "reads_named": "select id, name from {{ ref('named') }}",
    "grouped": "{{ config(materialized='table') }} select * from {{ ref('visits') }}",
    "counted": "{{ config(alias='tally', schema='apart') }} select * from {{ ref('visits') }}",
    "unknown": "select * from {{ ref('visits') }}",
    "below_unknown": "select * from {{ ref('unknown') }}",
    "secret": "select 1 as id",
    "below_secret": "select * from {{ ref('secret') }}",
    "promised": "{{ config(materialized='table', contract={'enforced': true}) }} select 1 as id, 'p' as name",
    "strict": "{{ config(materialized='table', contract={'enforced': true}) }} select 1 as id, 'p' as name",
    "custom": "{{ config(materialized='table', contract={'enforced': true}) }} select 1 as id, 'p' as name",
    "constrained": """{{ config(materialized='table', contract={'enforced': true}) }}
        select * from (values (1, 'p1', 'a'), (2, 'p2', 'b')) as v(id, name, "E mail")""",
    "passing": "{{ config(materialized='ephemeral') }} select 1 as id",
    "below_passing": "select * from {{ ref('passing') }}",
    "prepared": """{{ config(materialized='table', pre_hook='create temporary table made as select 3 as id, 4 as n') }}
        select * from made""",
    "hooked": """{{ config(materialized='table', post_hook='alter table {{ this }} add extra integer default 7') }}
        select 1 as id""",
    "growing": """{{ config(materialized='incremental', unique_key='id', indexes=[{'columns': ['id']}]) }}
        select {{ 2 if is_incremental() else 1 }} as id, 'p' as name""",
    "reads_growing": "select * from {{ ref('growing') }}",
    "shaped": """{{ config(materialized='incremental') }}
        {% if is_incremental() %} select 2 as id, 'p' as name
        {% else %} select 1 as id, cast(null as varchar) as name {% endif %}""",
    "keyed": """{{ config(materialized='incremental', unique_key=['N', 'ID']) }} select 1 as id, 2 as n""",
    "since": """{{ config(materialized='incremental') }} select 1 as id, 2 as day
        {% if is_incremental() %} where 1 > (select coalesce(max(day), 0) from {{ this }}) {% endif %}""",
    "unseen": """{{ config(materialized='incremental') }} select * from (select 1 as id, 2 as day) as found
        {% if is_incremental() %} where day not in (select day from {{ this }}) {% endif %}""",
    "refreshed": """{{ config(materialized='materialized_view' if target.type == 'postgres' else 'view') }}
        select 1 as id, 'p' as name""",
    "spelled": 'select 1 as "Id", 2 as name',
    "daily": """{{ config(materialized='incremental', incremental_strategy='microbatch', event_time='made',
            batch_size='day', begin='2026-01-01', unique_key='made' if target.type == 'postgres' else none) }}
        select cast('{{ model.batch.event_time_start if model.batch }}' as timestamp) as made, 'p' as name""",
}
FILES = {
    **{f"models/{name}.sql": text for name, text in MODELS.items()},
    "models/schema.yml": """
models:
- {name: named, columns: [{name: id, data_tests: [unique]}, {name: name, data_tests: [unique]}]}
- name: promised
  columns:
  - {name: id, data_type: integer, constraints: [{type: not_null}]}
  - {name: name, data_type: text, constraints: [{type: unique}, {type: check, expression: "name <> ''"}]}
- name: custom
  columns:
  - {name: id, data_type: integer}
  - {name: name, data_type: text, constraints: [{type: custom, expression: not null}]}
- name: constrained
  constraints: [{type: primary_key, columns: [id, NAME]}, {type: check, expression: "name is not null or id = 1"}]
  columns:
  - {name: id, data_type: integer}
  - {name: name, data_type: text, constraints: [{type: not_null}]}
  - {name: E mail, quote: true, data_type: text, constraints: [{type: not_null}, {type: unique}]}
- name: strict
  columns: [{name: id, data_type: integer}, {name: name, data_type: text, constraints: [{type: not_null}]}]
- {name: secret, columns: [{name: id, data_tests: [not_null]}]}
- {name: visits, columns: [{name: id, data_tests: [unique]}]}
""",
    "seeds/codes.csv": "Code,label\n1,one\n2,two\n",
    "seeds/codes_in_part.csv": "code,label\n1,one\n",
    "snapshots/history.yml": """
snapshots:
- {name: history, relation: ref('visits'), config: {unique_key: id, strategy: check, check_cols: all}}
""",
}
PROGRAM = "def model(dbt, session):\n    return session.sql('select 1 as id, 2 as extra')\n"
"""A model in Python, which PostgreSQL does not have."""


def build_permit(*columns: str, **obligation: dict[str, Any]) -> PermittedOutput:
    return build_permitted_output(
        "clinic/it", list(columns), [CodedReason(code, terms) for code, terms in obligation.items()]
    )


FIRST = {
    "model.shop.visits": build_permit(),
    "model.shop.named": build_permit("id", 'the "region"'),
    "model.shop.reads_named": build_permit(),
    "model.shop.grouped": build_permit("id", "amount", min_group_rows={"column": "region", "rows": 4}),
    "model.shop.counted": build_permit(min_count={"column": "amount", "least": 6}),
    "model.shop.unknown": build_permit(only_on_sundays={}),
    "model.shop.below_unknown": build_permit(),
    "model.shop.prepared": build_permit("id"),
    "model.shop.promised": build_permit("id"),
    "model.shop.strict": build_permit("id"),
    "model.shop.custom": build_permit("id"),
    "model.shop.constrained": build_permit(),
    "model.shop.program": build_permit("id"),
    "model.shop.hooked": build_permit("id"),
    "model.shop.growing": build_permit(),
    "model.shop.reads_growing": build_permit(),
    "model.shop.shaped": build_permit(),
    "model.shop.keyed": build_permit(),
    "model.shop.since": build_permit(),
    "model.shop.refreshed": build_permit(),
    "model.shop.unseen": build_permit(),
    "model.shop.spelled": build_permit("id", "name"),
    "model.shop.daily": build_permit("made"),
    "seed.shop.codes": build_permit("code", "label"),
    "seed.shop.codes_in_part": build_permit("code"),
    "snapshot.shop.history": build_permit("id", "region"),
}
SECOND = {
    "model.shop.constrained": build_permit("id", "E mail", fixed={"column": "E mail", "value": "hidden"}),
    "model.shop.growing": build_permit("id"),
    "model.shop.shaped": build_permit("id"),
    "model.shop.keyed": build_permit("n"),
    "model.shop.since": build_permit("id"),
    "model.shop.refreshed": build_permit("id"),
    "model.shop.unseen": build_permit("id"),
    "snapshot.shop.history": build_permit("id", "region"),
}


@dataclass
class Warehouse:
    """Two runs of the project, and the tables that they left."""

    kind: str
    first: GovernedRun
    second: GovernedRun
    connection: Any

    def rows(self, sql: str) -> list[tuple[Any, ...]]:
        cursor = self.connection.cursor()
        cursor.execute(sql)
        return [tuple(row) for row in cursor.fetchall()]

    def error(self, model: str) -> str:
        status, message = self.first.results[f"model.shop.{model}"]
        assert status == "error"
        return message

    def columns(self, table: str) -> list[str]:
        cursor = self.connection.cursor()
        cursor.execute(f"select * from {table} limit 0")
        return [column[0] for column in cursor.description]


@contextmanager
def open_database(kind: str, folder: Any) -> Iterator[tuple[dict[str, Any], Any]]:
    """The target for dbt, and a function that connects to it."""
    if kind == "duckdb":
        path = str(folder / "shop.duckdb")
        yield {"type": "duckdb", "path": path, "threads": 4}, lambda: duckdb.connect(path)
        return
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "user": "comity", "dbname": "postgres"}
        target = {"type": "postgres", "port": 5432, "password": "-", "schema": "main", "threads": 4}
        yield target | login, lambda: psycopg2.connect(**login)


@pytest.fixture(scope="module", params=["duckdb", "postgres"])
def warehouse(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Warehouse]:
    folder = tmp_path_factory.mktemp("shop")
    with open_database(request.param, folder) as (target, connect):
        program = {"models/program.py": PROGRAM} if request.param == "duckdb" else {}
        project = write_project(folder, target, FILES | program)
        days = ("--event-time-start", "2026-01-01", "--event-time-end", "2026-01-04")
        first = GovernedRun(
            project, "build", *days, models=FIRST, left_out=("model.shop.secret", "model.shop.passing")
        )
        connection = connect()
        if request.param == "postgres":
            with connection, connection.cursor() as cursor:
                cursor.execute(
                    "insert into main.growing table main.growing; analyze main.growing;"
                    "delete from main.growing where ctid <> '(0,1)'; create publication growth for table main.growing;"
                    "create role reader; grant select on main.growing, main.reads_growing to reader;"
                    "alter default privileges in schema main grant select on tables to reader, public"
                )
        connection.close()
        selected = [name.rpartition(".")[2] for name in SECOND]
        second = GovernedRun(project, "build", "--select", *selected, models=SECOND)
        connection = connect()
        yield Warehouse(request.param, first, second, connection)
        connection.close()


def test_unrestricted_model_digest_matches_pandas_digest(warehouse: Warehouse) -> None:
    built = warehouse.first.built["model.shop.visits"]
    rows = warehouse.rows("select * from main.visits")
    names = warehouse.columns("main.visits")
    frame = pd.DataFrame.from_records(rows, columns=names, coerce_float=True)
    expected = compute_content_digest(frame)
    assert (built.digest, built.rows, built.bound_by) == (expected.digest, 12, "table")
    assert built.columns == ["id", "region", "name", "amount"]
    assert built.problem is None


def test_model_dataset_follows_openlineage_naming(warehouse: Warehouse) -> None:
    dataset = warehouse.first.built["model.shop.visits"].dataset
    cursor = warehouse.connection.cursor()
    cursor.execute("select current_database()")
    assert dataset.name == f"{cursor.fetchone()[0]}.main.visits"
    if hasattr(cursor, "sql"):
        (path,) = cursor.execute("select path from duckdb_databases() where not internal").fetchone()
        assert dataset.namespace == f"duckdb://{path}"
    else:
        server = warehouse.connection.info
        assert dataset.namespace == f"postgres://{server.host}:{server.port}"


def test_withheld_columns_are_never_built(warehouse: Warehouse) -> None:
    built = warehouse.first.built["model.shop.named"]
    assert warehouse.columns("main.named") == built.columns == ["id", 'the "region"']
    assert built.columns_withheld == ["name"]
    assert warehouse.columns("main.prepared") == ["id"]


def test_error_for_reading_withheld_column_identifies_permit(
    warehouse: Warehouse,
) -> None:
    assert "the permit for clinic/it withholds column 'name'" in warehouse.error("reads_named")


def test_dbt_test_on_withheld_column_only_warns(warehouse: Warehouse) -> None:
    results = {name.rpartition(".")[0]: result for name, result in warehouse.first.results.items()}
    assert results["test.shop.unique_named_id"][0] == "pass"
    assert results["test.shop.unique_named_name"][0] == "warn"


def test_contracted_model_retains_withheld_columns_as_null(warehouse: Warehouse) -> None:
    assert warehouse.rows("select id, name from main.promised") == [(1, None)]
    assert warehouse.first.built["model.shop.promised"].columns == ["id"]
    assert "withholds 'name', which violates the not_null constraint" in warehouse.error("strict")
    assert "existing table" not in warehouse.error("strict")


@pytest.mark.parametrize("kind", ["not_null", "primary_key", "check", "unique"])
def test_explains_a_violated_constraint_before_the_build(warehouse: Warehouse, kind: str) -> None:
    message = warehouse.second.built["model.shop.constrained"].problem.message
    assert message.count(f"which violates the {kind} constraint in the model's contract") == 1
    assert '"constrained" was left in place' in message
    assert warehouse.rows("select min(name) from main.constrained") == [("p1",)]


def test_explains_a_custom_constraint_after_the_build_fails(warehouse: Warehouse) -> None:
    assert "the permit for clinic/it withholds column 'name'" in warehouse.error("custom")
    assert "A failed build leaves any existing table in place" in warehouse.error("custom")


def test_python_model_with_undeclared_columns_is_not_built(warehouse: Warehouse) -> None:
    if warehouse.kind == "duckdb":
        refused = warehouse.first.built["model.shop.program"].problem
        assert refused.code == "restriction_not_enforceable"
        assert "Declare its columns" in refused.message
    assert not warehouse.rows("select 1 from information_schema.tables where table_name = 'program'")


def test_small_groups_and_low_counts_are_filtered_out(warehouse: Warehouse) -> None:
    grouped_model, counted_model = (
        warehouse.first.built[f"model.shop.{name}"] for name in ("grouped", "counted")
    )
    assert warehouse.columns("main.grouped") == ["id", "amount"]
    assert sorted(warehouse.rows("select id from main.grouped")) == [(n,) for n in range(1, 12) if n % 3]
    assert (grouped_model.rows, grouped_model.rows_withheld) == (8, 4)
    assert warehouse.rows("select min(amount), count(*) from main_apart.tally") == [(6, 9)]
    assert (counted_model.rows, counted_model.rows_withheld) == (9, 3)


def test_unknown_obligation_refuses_model_and_skips_downstream(warehouse: Warehouse) -> None:
    assert warehouse.first.built["model.shop.unknown"].problem.code == "restriction_not_enforceable"
    assert "only_on_sundays" in warehouse.error("unknown")
    assert warehouse.first.results["model.shop.below_unknown"][0] == "skipped"
    assert "model.shop.below_unknown" not in warehouse.first.built


def test_excluding_model_also_excludes_downstream_nodes(warehouse: Warehouse) -> None:
    names = " ".join(warehouse.first.results)
    assert "secret" not in names
    assert "passing" not in names
    assert "unique_visits_id" in names


def test_model_missing_from_intent_is_not_built(warehouse: Warehouse) -> None:
    assert "context=context" in warehouse.error("unasked")
    assert not warehouse.rows("select 1 from information_schema.tables where table_name = 'unasked'")


def test_seeds_are_built_only_if_unrestricted(warehouse: Warehouse) -> None:
    assert warehouse.first.built["seed.shop.codes"].rows == 2
    refused = warehouse.first.built["seed.shop.codes_in_part"].problem
    assert refused.code == "restriction_not_enforceable"
    assert not warehouse.rows("select 1 from information_schema.tables where table_name = 'codes_in_part'")


def test_unpermitted_column_added_by_hook_is_moved_to_withheld_table(warehouse: Warehouse) -> None:
    problem = warehouse.first.built["model.shop.hooked"].problem
    assert problem.code == "staged_column_not_permitted"
    assert "hooked__comity_withheld" in problem.message
    assert warehouse.rows("select id, extra from comity_main_withheld.hooked__comity_withheld") == [(1, 7)]
    assert warehouse.rows("select id, extra from main.hooked") == [(1, None)]


def test_incremental_table_retains_withheld_columns_as_null(warehouse: Warehouse) -> None:
    assert sorted(warehouse.rows("select id, name from main.shaped")) == [(1, None), (2, None)]
    built = warehouse.second.built["model.shop.shaped"]
    assert (built.columns, built.columns_withheld, built.rows) == (["id"], ["name"], 2)


def test_withheld_unique_key_is_matched_case_insensitively(warehouse: Warehouse) -> None:
    problem = warehouse.second.built["model.shop.keyed"].problem
    assert "withholds column 'id', which dbt uses to match existing rows" in problem.message
    assert warehouse.rows("select id, n from main.keyed") == [(1, 2)]


def test_model_reading_withheld_column_from_own_table_is_refused(
    warehouse: Warehouse,
) -> None:
    for name in ("since", "unseen"):
        problem = warehouse.second.built[f"model.shop.{name}"].problem
        assert "withholds column 'day', which the model's query reads from its own table" in problem.message
        assert warehouse.rows(f"select id, day from main.{name}") == [(1, 2)]


def test_column_name_matching_follows_database_case_rules(warehouse: Warehouse) -> None:
    built = warehouse.first.built["model.shop.spelled"]
    if warehouse.kind == "duckdb":
        assert warehouse.columns("main.spelled") == ["Id", "name"]
        assert (built.columns, built.columns_withheld) == (["id", "name"], [])
    else:
        assert warehouse.columns("main.spelled") == built.columns == ["name"]
        assert built.columns_withheld == ["Id"]


def test_existing_withheld_values_are_moved_to_restricted_table(warehouse: Warehouse) -> None:
    built = warehouse.second.built["model.shop.growing"]
    assert "growing__comity_withheld" in built.set_aside
    assert warehouse.second.results["model.shop.growing"][0] == "success"
    assert warehouse.rows("select id, name from comity_main_withheld.growing__comity_withheld") == [(1, "p")]
    assert sorted(warehouse.rows("select id, name from main.growing")) == [(1, None), (2, None)]
    # Views keep their readers, and show what is permitted.
    assert sorted(warehouse.rows("select id, name from main.reads_growing")) == [(1, None), (2, None)]
    if warehouse.kind == "postgres":
        readable = "select has_table_privilege('reader', '{}', 'select')"
        assert warehouse.rows(readable.format("comity_main_withheld.growing__comity_withheld")) == [(False,)]
        assert warehouse.rows(readable.format("main.growing")) == [(True,)]
        assert warehouse.rows(readable.format("main.reads_growing")) == [(True,)]


def test_materialized_view_is_refused_without_full_refresh(warehouse: Warehouse) -> None:
    status, message = warehouse.second.results["model.shop.refreshed"]
    if warehouse.kind == "duckdb":
        assert warehouse.columns("main.refreshed") == ["id"]
    else:
        assert status == "error"
        assert "--full-refresh" in message


def test_snapshot_retains_dbt_metadata_columns(warehouse: Warehouse) -> None:
    assert warehouse.columns("main.history")[:2] == ["id", "region"]
    assert "dbt_valid_from" in warehouse.columns("main.history")
    for run in (warehouse.first, warehouse.second):
        built = run.built["snapshot.shop.history"]
        assert (built.columns, built.rows, built.problem) == (["id", "region"], 12, None)


def test_microbatch_model_withholds_columns_in_each_batch(warehouse: Warehouse) -> None:
    if getattr(warehouse.connection, "server_version", 150_000) < 150_000:
        assert "syntax error at or near" in warehouse.first.output
        pytest.skip("dbt's batches need MERGE, which came with PostgreSQL 15")
    built = warehouse.first.built["model.shop.daily"]
    assert (built.columns, built.columns_withheld, built.rows) == (["made"], ["name"], 3)


def test_postgresql_statistics_drop_withheld_values(warehouse: Warehouse) -> None:
    if warehouse.kind == "postgres":
        samples = (
            "select most_common_vals::text from pg_stats where (tablename, attname) = ('growing', 'name')"
        )
        assert warehouse.rows(samples) == [(None,)]
    assert warehouse.second.built["model.shop.growing"].warnings == []
