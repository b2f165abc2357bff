"""Reads the description of a Dagster asset and of its columns, without the SQL of a dbt model."""

from __future__ import annotations

from typing import Any, Final

from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.column_facts import DBT_ID, DBT_MANIFEST, get_schema_columns
from comity.node.client.descriptions import AssetDescription

_RAW_SQL_HEADING: Final = "#### Raw SQL:"
"""What `dagster-dbt` puts between a model's description and its code."""


def read_asset_description(node: Any) -> AssetDescription:
    """Describe a node of the asset graph."""
    text: str = (node.description or "").partition(_RAW_SQL_HEADING)[0].strip()
    columns = {column.name: column.description or "" for column in get_schema_columns(node.metadata)}
    if (manifest := getattr(node.metadata.get(DBT_MANIFEST), "manifest", None)) is not None:
        from comity.libraries.sql_tracing.dbt_manifest import unquote_column

        columns = {unquote_column(name): description for name, description in columns.items()}
        if model := manifest["nodes"].get(str(node.metadata.get(DBT_ID))):
            # A custom translator may include the code in another format.
            code = "".join((model.get("raw_code") or "").split())
            is_placeholder = text == f"dbt {model['resource_type']} {model['name']}"
            if is_placeholder or (code and code in "".join(text.split())):
                text = model.get("description") or ""
    return AssetDescription(get_asset_id(node.key, node.metadata), text, columns)
