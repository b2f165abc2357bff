"""Reads column classes and sources from an asset's Dagster column schema and lineage, or from its dbt project."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

import dagster as dg

from comity.node.client import ColumnAnnotationSpec

COLUMN_SCHEMA: Final = "dagster/column_schema"
COLUMN_LINEAGE: Final = "dagster/column_lineage"
CLASS_TAG: Final = "comity/data_class"
"""A column tag that you set in `dagster/column_schema`. Assigns an additional class to the column."""
DBT_ID: Final = "dagster_dbt/unique_id"
"""The metadata key under which `dagster-dbt` stores the ID of an asset's model, seed, snapshot, or source."""
DBT_MANIFEST: Final = "dagster_dbt/manifest"
DBT_TRANSLATOR: Final = "dagster_dbt/dagster_dbt_translator"
_DBT_CLOUD_PROJECT: Final = "dagster_dbt/cloud_project_id"
"""Marks a model that dbt Cloud builds. Comity never sees its compiled SQL, so only the forecast gives it classes."""
_SOURCE_LINKS: Final[dict[int, tuple[object, dict[str, str]]]] = {}
"""The result of `find_source_links` by the manifest's identity, next to the manifest, which keeps that identity."""


def get_schema_columns(metadata: Mapping[str, Any]) -> Sequence[dg.TableColumn]:
    """Return the columns in an asset's `dagster/column_schema` metadata."""
    declared = metadata.get(COLUMN_SCHEMA)
    schema = declared.schema if isinstance(declared, dg.TableSchemaMetadataValue) else declared
    return schema.columns if isinstance(schema, dg.TableSchema) else ()


def may_retain_older_rows(metadata: Mapping[str, Any]) -> bool:
    """Check whether an asset is a dbt model whose table may retain rows from earlier runs."""
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is None or DBT_ID not in metadata:
        return False
    from comity.libraries.sql_tracing.dbt_manifest import may_retain_older_rows

    return may_retain_older_rows(manifest, str(metadata[DBT_ID]))


def list_hidden_parent_keys(metadata: Mapping[str, Any]) -> list[dg.AssetKey]:
    """Return the tables that a dbt model reads, but that Dagster's asset graph omits.

    These are the sources of its user-defined functions, and the project's own tables that it reads through a source.
    """
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is None or DBT_ID not in metadata or DBT_TRANSLATOR not in metadata:
        return []
    from comity.libraries.sql_tracing.dbt_manifest import list_hidden_inputs
    from comity.libraries.sql_tracing.dbt_own_sources import find_source_links

    if id(manifest) not in _SOURCE_LINKS:
        _SOURCE_LINKS[id(manifest)] = manifest, find_source_links(manifest)
    hidden = list_hidden_inputs(manifest, str(metadata[DBT_ID]), _SOURCE_LINKS[id(manifest)][1])
    return [metadata[DBT_TRANSLATOR].get_asset_spec(manifest, key, None).key for key in hidden]


def is_traced_from_sql(metadata: Mapping[str, Any]) -> bool:
    """Check whether an asset is a dbt model whose SQL shows the sources of all of its columns."""
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is None or DBT_ID not in metadata:
        return False
    from comity.libraries.sql_tracing.dbt_manifest import read_dbt_columns

    return read_dbt_columns(manifest, str(metadata[DBT_ID])).is_traced


def hash_dbt_model_code(metadata: Mapping[str, Any]) -> str:
    """Return an asset's `OutputSpec.model_code`. It is empty if the node must not use remembered lineage."""
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is None or DBT_ID not in metadata or metadata.keys() & {COLUMN_LINEAGE, _DBT_CLOUD_PROJECT}:
        return ""
    from comity.libraries.sql_tracing.dbt_manifest import hash_model_code

    return hash_model_code(manifest, str(metadata[DBT_ID]))


def build_column_annotations(metadata: Mapping[str, Any]) -> list[ColumnAnnotationSpec]:
    """Return the declared data classes and source columns for each column of an asset, based on its metadata.

    Raises:
        `ConfigError`: if a dbt column's `meta.comity` doesn't specify a class.
    """
    classes = defaultdict[str, set[str]](set)
    sources = defaultdict[str, set[str]](set)
    for column in get_schema_columns(metadata):
        if CLASS_TAG in column.tags:
            classes[column.name].add(column.tags[CLASS_TAG])
    lineage = metadata.get(COLUMN_LINEAGE)
    lineage = lineage.value if isinstance(lineage, dg.TableColumnLineageMetadataValue) else lineage
    if isinstance(lineage, dg.TableColumnLineage):
        for name, dependencies in lineage.deps_by_column.items():
            sources[name].update(source.column_name for source in dependencies)
    inputs: Mapping[str, dict[str, list[str]]] = {}
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is not None and DBT_ID in metadata:
        from comity.libraries.sql_tracing.dbt_manifest import read_dbt_columns

        traced = read_dbt_columns(
            manifest, str(metadata[DBT_ID]), is_checked=_DBT_CLOUD_PROJECT not in metadata
        )
        inputs = {} if sources else traced.inputs
        for name, data_class in traced.classes.items():
            classes[name].add(data_class)
        for name, names in traced.sources.items():
            sources[name].update(names)
    return [
        ColumnAnnotationSpec(name, sorted(classes[name]), sorted(sources[name]), inputs.get(name, {}))
        for name in sorted({*classes, *sources})
    ]
