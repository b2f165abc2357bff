"""Selects a Dagster project's assets, and opens each partition in the store that contains it."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Generator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

import dagster as dg
import msgspec

from comity.dagster_bridge.gate.gate import find_gate_options
from comity.dagster_bridge.gate.lost_writes import LostWrites, collect_write_evidence
from comity.dagster_bridge.gate.output_stores import find_declared_location
from comity.dagster_bridge.introspection.asset_facts import (
    ASSET_KEY,
    STUB_KEY,
    find_parent_keys,
    get_asset_id,
    get_asset_id_from_graph,
    get_subject_column,
    is_external_with_io_manager,
    list_view_parents,
)
from comity.dagster_bridge.introspection.column_facts import (
    DBT_ID,
    build_column_annotations,
    hash_dbt_model_code,
    is_traced_from_sql,
    may_retain_older_rows,
)
from comity.dagster_bridge.introspection.dbt_tables import DbtTables
from comity.dagster_bridge.introspection.declared_table import DeclaredTable
from comity.dagster_bridge.introspection.descriptions import read_asset_description
from comity.dagster_bridge.introspection.export_detection import collect_export_hints, get_dbt_manifest
from comity.dagster_bridge.introspection.instance import find_finished_runs, open_project_instance
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.dagster_bridge.io_managers.governed_io_manager import PREVIEW
from comity.dagster_bridge.projects.loading import import_definitions
from comity.dagster_bridge.projects.selection import iter_asset_selections
from comity.dagster_bridge.stored_data.engine_partitions import EnginePartition
from comity.dagster_bridge.stored_data.loaded_partitions import (
    open_declared_partition,
    open_managed_partition,
)
from comity.node.client import (
    ColumnAnnotationSpec,
)
from comity.node.client.descriptions import AssetDescription
from comity.node.client.stored_data_schemas import (
    WriteEvidence,
)
from comity.node.client.version_responses import SkippedAsset
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.steps.engines.table import Table
from comity.steps.evidence.measurement import CodeMeasurement, measure_code
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.project_stores.stored_content import DataLocation
from comity.steps.stored_data.partitions import EmptyPartitionError, StoredPartition
from comity.steps.stored_data.project import (
    PARTNER_REASON,
    SelectedAsset,
    SelectedPartition,
    SelectionOptions,
    StoredProject,
)


class DagsterProject(StoredProject):
    """A loaded Dagster project and its node. Open one with `open_stored_project`."""

    def __init__(
        self, options: SelectionOptions, definitions: dg.Definitions, root: Path, stack: contextlib.ExitStack
    ) -> None:
        self.definitions = definitions
        self._root = root
        self.graph = definitions.resolve_asset_graph()
        self.gate = find_gate_options(definitions)
        get_name = partial(get_asset_id_from_graph, self.graph)
        self._nodes = {get_name(key): self.graph.get(key) for key in self.graph.get_all_asset_keys()}
        parents = {
            name: sorted(map(get_name, filter(self.graph.has, find_parent_keys(self.graph, node.key))))
            for name, node in self._nodes.items()
        }
        super().__init__(
            options, parents, DbtTables(definitions, stack), self.gate.credential if self.gate else ""
        )
        self.instance = stack.enter_context(open_project_instance())
        self._loader = stack.enter_context(AssetLoader(self.graph, self.instance, open_managed_partition))
        self._locations: dict[str, DataLocation | DeclaredTable | None] = {}

    def measure_code(self) -> CodeMeasurement:
        return self.gate.code if self.gate is not None else measure_code(self._root)

    @cached_property
    def _hints(self) -> Any:
        return collect_export_hints(self.definitions)

    def select_assets(self, skipped: list[SkippedAsset]) -> list[SelectedAsset]:
        graph = self.graph
        data = self.gate.data if self.gate is not None else dict[str, DataLocation]()
        selected = {key for _, keys in iter_asset_selections(graph, self.options.select) for key in keys}
        # Dagster's selections omit external assets.
        external = {
            parent for key in selected for parent in graph.get(key).parent_keys
        } & graph.external_asset_keys
        assets: list[SelectedAsset] = []
        for key in sorted(selected | external):
            node = graph.get(key)
            if ASSET_KEY in node.metadata:
                skipped.append(SkippedAsset(asset=key.to_user_string(), partitions=0, why=PARTNER_REASON))
                continue
            name = get_asset_id(key, node.metadata)
            self._locations[name] = find_declared_location("/".join(key.path), node.metadata, data)
            assets.append(
                SelectedAsset(
                    name,
                    key.to_user_string(),
                    build_column_annotations(node.metadata),
                    self.parents[name],
                    get_subject_column(node.metadata),
                    is_external=node.is_external,
                    has_location=DBT_ID in node.metadata or self._locations[name] is not None,
                    is_view=list_view_parents(graph, key) is not None,
                    is_incremental=may_retain_older_rows(node.metadata),
                    declares_storage=self._locations[name] is not None or is_external_with_io_manager(node),
                )
            )
        return assets

    def list_partition_keys(self, asset: SelectedAsset) -> dict[str, bool]:
        """Look for the partitions that Dagster has materialized or, if there are none, for all partitions."""
        node = self._nodes[asset.name]
        if node.partitions_def is None:
            return super().list_partition_keys(asset)
        defined = node.partitions_def.get_partition_keys(dynamic_partitions_store=self.instance)
        known = self.instance.get_materialized_partitions(node.key).intersection(defined)
        return {key: key in known or not known for key in defined}

    def open_partition(self, selected: SelectedPartition, *, is_inspection: bool) -> StoredPartition:
        asset = selected.asset
        partition = selected.partition
        node = self._nodes[asset.name]
        location = self._locations[asset.name]
        if isinstance(location, Table):
            table = DeclaredTable(self.definitions, node, location, self.instance)
            location = self._locations[asset.name] = table if table.contains_asset_data() else None
            asset.has_location = DBT_ID in node.metadata or location is not None
            # A step that isn't annotated with its return type shows only in its record that it writes the table.
            if location is None and not is_engine_table(selected.record.media_type):
                asset.declares_storage = False
        if isinstance(location, DeclaredTable):
            return EnginePartition.open(location, partition, selected.record, avoids_charges=is_inspection)
        if location is not None:
            return open_declared_partition(location, partition)
        if asset.name in self.dbt.assets:
            return self.dbt.open_partition(
                asset.name, partition, selected.record, is_inspection=is_inspection
            )
        if not _has_output_value(node.assets_def, node.key):
            return StoredPartition()
        metadata = {PREVIEW: "" if self.records.realm == PRODUCTION else self.records.realm}
        try:
            stored = self._loader.load_asset_value(
                node.key, partition_key=partition or None, input_definition_metadata=metadata
            )
            return cast("StoredPartition", stored)
        except EmptyPartitionError:
            raise
        except Exception:
            # Most external assets aren't stored by the default IO manager, and are recorded without a hash.
            if asset.is_external and not (selected.record.digest or selected.is_declared_list):
                return StoredPartition()
            raise

    def get_purpose(self, asset: SelectedAsset) -> str:
        return self.options.purpose or (
            self.gate.purpose.resolve([asset.name]) if self.gate is not None else ""
        )

    def has_reader(self, name: str) -> bool:
        return bool(self._hints.has_reader(name))

    def is_own_asset(self, name: str) -> bool:
        return name in self._nodes and ASSET_KEY not in self._nodes[name].metadata

    def read_column_lineage(self, name: str) -> tuple[Sequence[ColumnAnnotationSpec], bool]:
        metadata = self._nodes[name].metadata
        return build_column_annotations(metadata), is_traced_from_sql(metadata)

    def read_description(self, name: str) -> AssetDescription | None:
        node = self._nodes[name]
        return None if STUB_KEY in node.metadata else read_asset_description(node)

    def get_dbt_manifest(self, name: str) -> Mapping[str, Any]:
        manifest: Mapping[str, Any] = get_dbt_manifest(self._nodes[name].metadata)
        return manifest

    def hash_model_code(self, name: str) -> str:
        return hash_dbt_model_code(self._nodes[name].metadata)

    def select_finished_runs(self, runs: set[str]) -> list[str]:
        return [run.run_id for run in find_finished_runs(self.instance, runs)]

    def collect_write_evidence(self, selected: SelectedPartition) -> WriteEvidence:
        key = self._nodes[selected.asset.name].key
        return collect_write_evidence(self.graph, key, {selected.partition}, self._lost_writes)

    @cached_property
    def _lost_writes(self) -> LostWrites | None:
        if not (periods := self.records.restore_periods):
            return None
        realm = "" if self.records.realm == PRODUCTION else self.records.realm
        governed = read_governed_assets(Path(self.options.home))
        may_govern = governed.is_any_enforced if governed is not None else bool
        return LostWrites(self.client, self.instance, self.graph, periods, realm, may_govern)


def _has_output_value(assets: dg.AssetsDefinition, key: dg.AssetKey) -> bool:
    """Check whether an IO manager may store an asset, which it doesn't if the asset's function returns nothing."""
    if not assets.is_materializable:
        return True
    output = assets.node_def.output_def_named(assets.get_output_name_for_asset_key(key))
    return not output.dagster_type.is_nothing


@contextlib.contextmanager
def open_stored_project(values: Mapping[str, Any]) -> Generator[StoredProject]:
    """Load the project that `values`, the fields of `SelectionOptions`, specify, and keep its resources open.

    Raises:
        `ComityError`: if the project doesn't exist, or no node is configured.
    """
    options = msgspec.convert(values, SelectionOptions)
    definitions, root = import_definitions(options.file, options.module, options.search)
    with contextlib.ExitStack() as stack:
        # IO managers log every load, and outside of a run Dagster prints all levels.
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.INFO)
        yield DagsterProject(options, definitions, root, stack)
