"""Describes a parsed dbt project as assets, with the names and facts that they would have under Dagster."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from comity.libraries.export_detection import detect_export, get_dbt_folder
from comity.libraries.sql_tracing.dbt_manifest import (
    DbtColumns,
    find_dbt_ancestors,
    hash_model_code,
    list_dbt_tables,
    may_retain_older_rows,
    read_dbt_columns,
    unquote_column,
)
from comity.libraries.sql_tracing.dbt_own_sources import find_own_sources
from comity.node.client import ColumnAnnotationSpec, OutputSpec, SourceManifest
from comity.node.client.descriptions import AssetDescription
from comity.node.client.model_lineage import ModelLineage
from comity.node.client.step_schemas import replace_column_sources
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.protocol.errors import ConfigError
from comity.steps.evidence.dbt_sources import DbtSources
from comity.steps.evidence.sources import build_source_manifest


class DbtProject:
    """A dbt project's manifest, indexed by asset name.

    Attributes:
        tables: The models, seeds, snapshots, and sources, keyed by dbt's unique ID.
        ids: The unique ID of each asset. If a source has the name of a model, the asset is the model.
        models: The same for only the assets that dbt builds.
        parents: The names of the assets that each asset reads.
        read_assets: The assets that another asset reads.
    """

    def __init__(self, root: Path, manifest: Mapping[str, Any]) -> None:
        self.root = root
        self.manifest = manifest
        self.tables = {table.id: table for table in list_dbt_tables(manifest)}
        self.name = str(manifest.get("metadata", {}).get("project_name") or root.name)
        self.models = {table.asset: key for key, table in self.tables.items() if key in manifest["nodes"]}
        self.ids = {table.asset: key for key, table in self.tables.items()} | self.models
        self.parents = {name: self.list_names(self.tables[key].parents) for name, key in self.ids.items()}
        self.read_assets = {parent for names in self.parents.values() for parent in names}

    def get_name(self, unique_id: str) -> str:
        return self.tables[unique_id].asset if unique_id in self.tables else ""

    def list_names(self, ids: Iterable[str]) -> list[str]:
        """Return the asset names of those dbt nodes that have a table."""
        return sorted({self.tables[key].asset for key in ids if key in self.tables})

    def list_ancestors(self, ids: Iterable[str]) -> list[str]:
        """Return the names of the given dbt nodes and of all assets upstream of them."""
        return self.list_names(find_dbt_ancestors(self.manifest, list(ids)))

    def get_node(self, name: str) -> Any:
        """Return an asset's entry in the manifest, or an empty dict for a source."""
        return self.manifest["nodes"].get(self.ids[name], {})

    def get_group(self, name: str) -> str:
        node = self.get_node(name)
        dagster: Any = self.tables[self.ids[name]].meta.get("dagster") or {}
        return str(dagster.get("group") or node.get("config", {}).get("group") or "")

    def is_view(self, name: str) -> bool:
        return bool(self.get_node(name).get("config", {}).get("materialized") == "view")

    def is_incremental(self, name: str) -> bool:
        return may_retain_older_rows(self.manifest, self.ids[name])

    def require_distinct_names(self, models: Collection[str]) -> None:
        """Raise `ConfigError` if the record of one of these models, or of an input, could describe another table."""
        used = {*models, *(parent for model in models for parent in self.tables[model].parents)}
        for source, builder in find_own_sources(self.manifest).items():
            if self.tables[source].asset == self.tables[builder].asset:
                used.discard(source)
        by_name = defaultdict[str, list[str]](list)
        for key in sorted(used | (self.tables.keys() & self.manifest["nodes"].keys())):
            by_name[self.tables[key].asset].append(key)
        for key in sorted(used & self.manifest["nodes"].keys()):
            if len(ids := by_name[name := self.tables[key].asset]) > 1:
                raise ConfigError(
                    f"{ids[0]} and {ids[1]} have the same asset name, {name}. Give one of them another name, with"
                    " `meta: {dagster: {asset_key: [NAME]}}` in its configuration."
                )

    def read_columns(self, name: str) -> DbtColumns:
        return self.tables[self.ids[name]].load_columns()

    def read_description(self, name: str) -> AssetDescription:
        node = self.get_node(name)
        columns = {
            unquote_column(column): entry.get("description") or ""
            for column, entry in node.get("columns", {}).items()
        }
        return AssetDescription(name, node.get("description") or "", columns)

    def build_output_spec(self, name: str, remembered: ModelLineage | None = None) -> OutputSpec:
        """Describe a model. Forecasting its lineage is slow, so that is skipped if `remembered` is of the same code."""
        code = hash_model_code(self.manifest, self.ids[name])
        if remembered is not None and remembered.code == code:
            classes = build_annotations(read_dbt_columns(self.manifest, self.ids[name], with_sources=False))
            notes = replace_column_sources(classes, remembered.columns)
        else:
            notes = build_annotations(self.read_columns(name))
        return OutputSpec(
            name,
            reads=self.parents[name],
            column_notes=notes,
            model_code=code,
            is_dbt_model=True,
            keeps_rows=self.is_incremental(name),
            sign=detect_export("", group=self.get_group(name), folder=get_dbt_folder(self.get_node(name))),
            has_reader=name in self.read_assets,
        )

    def list_source_files(self, names: Iterable[str]) -> SourceManifest:
        """List the models' source files. A model whose files can't be determined is omitted, so no review applies."""
        files: dict[str, list[dict[str, str]]] = {}
        with suppress(ConfigError):
            sources = DbtSources(self.root)
            for name in names:
                if lists := sources.get_node_file_lists(self.manifest, self.ids[name]):
                    files[name] = lists
        return build_source_manifest(files)

    def collect_write_evidence(self, name: str) -> WriteEvidence:
        """Return the views that an asset consists of. dbt has no event log that could reveal lost writes."""
        views = dict[str, list[str]]()
        pending = [name]
        while pending:
            if (view := pending.pop()) not in views and self.is_view(view):
                views[view] = self.parents[view]
                pending += views[view]
        return WriteEvidence(views)

    def find_tested_model(self, test: str) -> str:
        """Return the unique ID of the model that a data test is about, or `""` if there isn't exactly one."""
        node = self.manifest["nodes"].get(test, {})
        if node.get("resource_type") != "test":
            return ""
        parents = set(node["depends_on"]["nodes"])
        match node["config"].get("meta") or node.get("meta"):
            case {"dagster": {"ref": {"name": str(name)}}}:
                parents = {key for key in parents if self.manifest["nodes"].get(key, {}).get("name") == name}
            case _:
                pass
        model = str(parents.pop() if len(parents) == 1 else node.get("attached_node"))
        return model if model in self.tables and model in self.manifest["nodes"] else ""


def build_annotations(columns: DbtColumns) -> list[ColumnAnnotationSpec]:
    return [
        ColumnAnnotationSpec(
            name,
            [columns.classes[name]] if name in columns.classes else [],
            sorted(columns.sources.get(name, ())),
            columns.inputs.get(name, {}),
        )
        for name in sorted({*columns.classes, *columns.sources})
    ]
