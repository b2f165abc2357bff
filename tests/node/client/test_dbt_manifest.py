"""Tests that the tables of a dbt project get the same names and parents as in dagster-dbt."""

from __future__ import annotations

from typing import Any

import pytest
from dagster_dbt.asset_utils import default_asset_key_fn, get_upstream_unique_ids

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors, list_dbt_tables
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names


def build_node(kind: str, name: str, *parents: str, **more: Any) -> dict[str, Any]:
    return {"resource_type": kind, "name": name, "config": {}, "depends_on": {"nodes": [*parents]}} | more


NODES = {
    "seed.shop.countries": build_node("seed", "countries", config={"schema": None, "materialized": "seed"}),
    "model.shop.between": build_node(
        *("model", "between", "source.shop.web.orders", "seed.shop.countries"),
        config={"materialized": "ephemeral"},
    ),
    "model.shop.further": build_node(
        "model", "further", "model.shop.between", config={"materialized": "ephemeral"}
    ),
    "model.shop.orders": build_node(
        "model", "orders", "model.shop.further", "model.shop.between", config={"schema": "marts"}
    ),
    "model.shop.visits.v2": build_node(
        *("model", "visits", "model.shop.orders"), version=2, alias="visits_v2", config={"schema": "marts"}
    ),
    "model.shop.keyed": build_node(
        "model", "keyed", config={"meta": {"dagster": {"asset_key": ["a", "Übersicht"]}}}
    ),
    "model.shop.older": build_node("model", "older", meta={"dagster": {"asset_key": "b"}}),
    "snapshot.shop.kept": build_node("snapshot", "kept", "model.shop.orders", config={"schema": "snaps"}),
    "test.shop.unique": build_node("test", "unique", "model.shop.orders"),
}
SOURCES = {"source.shop.web.orders": build_node("source", "orders", source_name="web")}


def test_table_names_and_parents_match_dagster_dbt() -> None:
    manifest = {"nodes": NODES, "sources": SOURCES}
    tables = {table.id: table for table in list_dbt_tables(manifest)}
    all_nodes = NODES | SOURCES
    assert all_nodes.keys() - tables.keys() == {
        "model.shop.between",
        "model.shop.further",
        "test.shop.unique",
    }
    for unique_id, table in tables.items():
        props = all_nodes[unique_id]
        assert unescape_asset_names(table.asset).split("/") == default_asset_key_fn(props).path
        assert set(table.parents) == get_upstream_unique_ids(manifest, props)
    assert len(tables["model.shop.orders"].parents) == 2


def test_model_parents_include_tables_read_by_its_functions() -> None:
    functions = {
        "function.shop.inner": build_node("function", "inner", "model.shop.orders"),
        "function.shop.outer": build_node("function", "outer", "function.shop.inner", "model.shop.between"),
    }
    caller = build_node("model", "caller", "function.shop.outer")
    manifest = {"nodes": NODES | {"model.shop.caller": caller}, "sources": SOURCES, "functions": functions}
    tables = {table.id: table for table in list_dbt_tables(manifest)}
    assert not tables.keys() & functions.keys()
    others = {name: {} for name in ("exposures", "metrics", "semantic_models", "saved_queries", "unit_tests")}
    assert set(tables["model.shop.caller"].parents) == get_upstream_unique_ids(manifest | others, caller)
    assert "model.shop.orders" in tables["model.shop.caller"].parents
    assert {"model.shop.orders", *SOURCES} <= find_dbt_ancestors(manifest, ["function.shop.inner"])


def test_metadata_and_contracts_are_read_from_top_level_or_config() -> None:
    columns = {"id": {"meta": {"a": 1}}, "name": {"meta": {}, "config": {"meta": {"a": 2}}}, "plain": {}}
    orders = build_node(
        "model", "orders", columns=columns, config={"contract": {"enforced": True}}, meta={"b": 3}
    )
    (table,) = list_dbt_tables({"nodes": {"model.shop.orders": orders}, "sources": {}})
    assert (table.contract, table.meta) == (True, {"b": 3})
    assert table.columns == {"id": {"a": 1}, "name": {"a": 2}, "plain": {}}


def test_rejects_dbt_artifacts_other_than_manifest() -> None:
    for other in ({"results": []}, {"nodes": {"model.shop.orders": {"stats": {}}}, "sources": {}}, None):
        with pytest.raises(ConfigError, match="Invalid dbt manifest"):
            list_dbt_tables(other)
