"""Tests dbt models that are refused, or whose existing data is withheld, although their new query is permitted."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import duckdb
import pytest
from dbt_common.exceptions import DbtRuntimeError

from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from permits import build_permitted_output


class Settings(dict[str, Any]):
    def __init__(self, materialized: str, **settings: str) -> None:
        super().__init__(settings, materialized=materialized)
        self.materialized = materialized


class Relation:
    """The table or view `main.b`."""

    database = "memory"
    schema = "main"

    def __init__(self, kind: str, identifier: str = "b") -> None:
        self.type = kind
        self.identifier = identifier

    def __str__(self) -> str:
        return f"{self.schema}.{self.identifier}"


class Warehouse:
    """A database in memory that has an older `main.b`, as an adapter of dbt shows it."""

    def __init__(self, database: duckdb.DuckDBPyConnection, folder: Path) -> None:
        self.database = database
        self.folder = folder
        database.execute("create table b as select 1 as id, 'p' as name")

    def query(self, sql: str) -> tuple[None, Any]:
        try:
            return None, self.database.execute(sql)
        except duckdb.Error as exc:
            raise DbtRuntimeError(str(exc)) from exc

    def execute(self, sql: str, *, fetch: bool) -> tuple[None, Any]:
        _, cursor = self.query(sql)
        return None, SimpleNamespace(
            column_names=[column[0] for column in cursor.description], rows=cursor.fetchall()
        )

    def build(
        self,
        sql: str,
        config: Settings,
        *,
        permitted: str = "id",
        kind: str = "duckdb",
        is_full_refresh: bool = False,
        withheld_above: str = "",
        mode: str = "restrict",
    ) -> None:
        """Let a new query be held to a permit for one column, or for all, as before dbt builds the model."""
        relation = Relation(
            "table" if config.materialized in ("incremental", "snapshot") else config.materialized
        )
        connections = SimpleNamespace(
            add_select_query=self.query,
            get_thread_connection=lambda: SimpleNamespace(transaction_open=True, handle=self.database),
            begin=lambda: None,
            commit=lambda: None,
            rollback_if_open=lambda: None,
        )
        adapter = SimpleNamespace(
            type=lambda: kind,
            config=SimpleNamespace(credentials=SimpleNamespace(type=None, unique_field=""), target_name=""),
            connections=connections,
            execute=self.execute,
            quote=str,
            get_relation=lambda *name_parts: relation if name_parts[-1] == "b" else None,
            Relation=SimpleNamespace(create_from=lambda *_: relation),
        )
        node = SimpleNamespace(
            unique_id="model.a.b",
            resource_type="model",
            language="sql",
            compiled_code=sql,
            raw_code=sql,
            config=config,
            contract=SimpleNamespace(enforced=False),
            database="memory",
            schema="main",
            alias="b",
            depends_on=SimpleNamespace(nodes=["model.a.a"], macros=[]),
        )
        context = {
            "pre_hooks": [],
            "should_full_refresh": lambda: is_full_refresh,
            "model": {},
            "graph": {"nodes": {}},
        }
        plan = DbtPlan(
            {
                "model.a.b": replace(
                    build_permitted_output("north/b", permitted.split(), []),
                    mode=mode,
                    all_columns=mode == "execute" or not permitted,
                )
            },
            [],
            str(self.folder / "results"),
        )
        plan.models["model.a.a"] = build_permitted_output("north/a", [], [])
        enforcer = PermitEnforcer(plan)
        described = {
            "unique_id": node.unique_id,
            "resource_type": "model",
            "name": "b",
            "alias": "b",
            "raw_code": sql,
            "config": {"materialized": config.materialized},
            "depends_on": {"nodes": [], "macros": []},
        }
        graph = {
            "nodes": {node.unique_id: described},
            "sources": {},
        }
        metadata = SimpleNamespace(adapter_type="duckdb", project_name="a")
        manifest = SimpleNamespace(nodes={}, sources={}, macros={}, metadata=metadata, flat_graph=graph)
        enforcer.check_selection(manifest, {})
        enforcer._states["model.a.a"].withheld.columns.update(withheld_above.split())
        self.enforcer, self.model = enforcer, DbtModel(adapter, node, context)
        enforcer.on_before_build(self.model)
        self.narrowed = node.compiled_code

    def built(self) -> ModelResult:
        self.enforcer.on_after_build(self.model)
        return ModelResultsFile(self.folder / "results").read_latest()["model.a.b"]


@pytest.fixture
def warehouse(tmp_path: Path) -> Iterator[Warehouse]:
    with duckdb.connect() as database:
        yield Warehouse(database, tmp_path)


def test_materialized_view_is_refused_without_full_refresh(warehouse: Warehouse) -> None:
    view = Settings("materialized_view")
    warehouse.build("select 1 as id", view, is_full_refresh=True)
    with pytest.raises(DbtRuntimeError, match=r"column 'name'.* Run dbt with --full-refresh"):
        warehouse.build("select 1 as id", view)


def test_withheld_unique_key_is_matched_case_insensitively(warehouse: Warehouse) -> None:
    with pytest.raises(DbtRuntimeError, match="withholds column 'ID', which dbt uses to match existing rows"):
        warehouse.build(
            'select 1 as "ID", 2 as name', Settings("incremental", unique_key="Id"), permitted="name"
        )


def test_query_reading_withheld_column_from_own_table_is_refused(
    warehouse: Warehouse,
) -> None:
    sql = "select 2 as id, 'q' as name where 3 > (select count({}) from main.b)"
    warehouse.build(sql.format("id"), Settings("incremental"))
    with pytest.raises(
        DbtRuntimeError, match="withholds column 'name', which the model's query reads from its own"
    ):
        warehouse.build(sql.format("name"), Settings("incremental"))


def test_withheld_values_in_existing_table_are_nulled_in_place(warehouse: Warehouse) -> None:
    warehouse.database.execute("create index by_id on b (id)")
    warehouse.build("select 2 as id", Settings("incremental"))
    rows = warehouse.database.execute(
        "select b.*, c.* from b, comity_main_withheld.b__comity_withheld as c"
    ).fetchall()
    assert rows == [(1, None, 1, "p")]
    assert warehouse.database.execute("select table_name from duckdb_indexes()").fetchall() == [("b",)]


@pytest.mark.parametrize(
    ("sql", "mode", "message"),
    [
        ("select 1 as id", "restrict", "withholds some of the model's data"),
        ("select 1 as id, 2 as more", "execute", "does not allow column 'more'"),
    ],
)
def test_unsupported_adapter_refuses_restricted_model_before_build(
    warehouse: Warehouse, sql: str, mode: str, message: str
) -> None:
    with pytest.raises(
        DbtRuntimeError, match=f"{message}, but Comity cannot enforce that with the dbt sqlserver adapter"
    ):
        warehouse.build(sql, Settings("table"), kind="sqlserver", mode=mode)


@pytest.mark.parametrize(("materialized", "keeps_rows"), [("table", False), ("dynamic_table", True)])
def test_unsupported_adapter_records_unrestricted_model_without_digest(
    warehouse: Warehouse, materialized: str, *, keeps_rows: bool
) -> None:
    sql = "select 1 as id, 'p' as name"
    warehouse.build(sql, Settings(materialized), kind="sqlserver", mode="execute", permitted="id name")
    built = warehouse.built()
    assert warehouse.narrowed == sql
    assert (built.bound_by, built.columns, built.rows, built.keeps_rows) == (
        "nothing",
        ["id", "name"],
        0,
        keeps_rows,
    )


def test_column_of_unlisted_type_is_refused_unless_it_is_dropped(warehouse: Warehouse) -> None:
    sql = "select '1'::bit as dropped, '1'::bit as id"
    with pytest.raises(DbtRuntimeError, match="Column 'id' has the type BIT, which Comity does not support"):
        warehouse.build(sql, Settings("table"), kind="clickhouse")


def test_withheld_column_that_must_exist_but_cannot_be_null_is_refused(warehouse: Warehouse) -> None:
    sql = "select 1 as id, map {'a': 1} as dropped, map {'a': 1} as name"
    with pytest.raises(DbtRuntimeError, match="'name' would have to contain only nulls, which its type MAP"):
        warehouse.build(sql, Settings("table", indexes="name"), kind="clickhouse")


def test_existing_table_may_retain_nulled_enum_column(warehouse: Warehouse) -> None:
    warehouse.database.execute("alter table b alter name type enum('p')")
    warehouse.build("select 2 as id", Settings("incremental"))
    assert warehouse.built().columns == ["id"]


@pytest.mark.slow
def test_full_refresh_still_nulls_withheld_values_in_existing_snapshot(warehouse: Warehouse) -> None:
    warehouse.build("select 2 as id", Settings("snapshot"), is_full_refresh=True)
    assert warehouse.database.execute("from b").fetchall() == [(1, None)]


def test_nulled_enum_column_is_cast_to_varchar(warehouse: Warehouse) -> None:
    warehouse.build("select 1 as id, 'Ada'::enum('Ada') as name", Settings("table", indexes="name"))
    assert warehouse.database.sql(warehouse.narrowed).types == ["INTEGER", "VARCHAR"]


def test_existing_values_in_column_now_withheld_upstream_are_refused(
    warehouse: Warehouse,
) -> None:
    warehouse.build("select 2 as id", Settings("incremental"), permitted="")
    with pytest.raises(DbtRuntimeError, match="existing rows contain values in column 'name'"):
        warehouse.build("select 2 as id", Settings("incremental"), permitted="", withheld_above="name")


@pytest.mark.slow
@pytest.mark.parametrize("sql", ["select {'name': 'p'} as id", "select json('{}') as id, 'p' as name"])
def test_nested_fields_are_refused_before_build(warehouse: Warehouse, sql: str) -> None:
    with pytest.raises(DbtRuntimeError, match="Comity: north/b: Column 'id' contains nested fields"):
        warehouse.build(sql, Settings("view"))


def test_nested_fields_added_by_hook_are_refused_and_nulled(warehouse: Warehouse) -> None:
    warehouse.build("select 1 as id", Settings("table"))
    warehouse.database.execute("create or replace table b as select {'name': 'p'} as id")
    with pytest.raises(DbtRuntimeError, match="Column 'id' contains nested fields"):
        warehouse.built()
    assert warehouse.database.execute("from b").fetchall() == [(None,)]
