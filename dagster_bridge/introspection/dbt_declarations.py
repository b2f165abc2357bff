"""Reads the class declarations of the dbt project behind a Dagster asset definition, under its Dagster asset keys."""

from __future__ import annotations

from typing import Any

import dagster as dg

from comity.dagster_bridge.introspection.column_facts import DBT_ID, DBT_TRANSLATOR
from comity.dagster_bridge.introspection.export_detection import get_dbt_manifest
from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.libraries.sql_tracing.dbt_declarations import read_dbt_declarations
from comity.libraries.sql_tracing.dbt_manifest import compute_default_asset_name
from comity.protocol.serialization.name_escaping import escape_asset_name


def read_asset_declarations(assets: dg.AssetsDefinition) -> list[DbtDeclaration]:
    """Return the declarations of the whole dbt project, or an empty list if dbt doesn't build `assets`."""
    metadata = next((spec.metadata for spec in assets.specs if get_dbt_manifest(spec.metadata)), None)
    if metadata is None:
        return []
    manifest = get_dbt_manifest(metadata)
    translator = metadata.get(DBT_TRANSLATOR)
    keys = {spec.metadata.get(DBT_ID): spec.key for spec in assets.specs}

    def compute_name(node: Any) -> str:
        key: Any = keys.get(node["unique_id"]) or (translator and translator.get_asset_key(node))
        return escape_asset_name("/".join(key.path)) if key else compute_default_asset_name(node)

    return read_dbt_declarations(manifest, compute_name)
