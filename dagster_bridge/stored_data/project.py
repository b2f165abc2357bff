"""Lists the selected partitions of a Dagster project, each with its latest record and its stored data."""

from __future__ import annotations

import contextlib
import logging
import os
import uuid
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, Final, cast

import dagster as dg
import msgspec

from comity.dagster_bridge.gate.gate import find_gate_options
from comity.dagster_bridge.gate.output_stores import find_declared_location
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, get_asset_id
from comity.dagster_bridge.introspection.column_facts import DBT_ID, build_column_annotations
from comity.dagster_bridge.introspection.export_detection import collect_export_hints
from comity.dagster_bridge.introspection.instance import open_project_instance
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader
from comity.dagster_bridge.io_managers.governed_io_manager import PREVIEW
from comity.dagster_bridge.projects.declared_table import DeclaredTable
from comity.dagster_bridge.projects.loading import import_definitions
from comity.dagster_bridge.projects.selection import iter_asset_selections
from comity.dagster_bridge.stored_data.dbt_partitions import StoredDbtModels
from comity.dagster_bridge.stored_data.engine_partitions import EnginePartition
from comity.dagster_bridge.stored_data.loaded_partitions import (
    LakePartition,
    open_declared_partition,
    open_managed_partition,
)
from comity.dagster_bridge.stored_data.partitions import EmptyPartitionError, StoredPartition
from comity.node.client import (
    ColumnAnnotationSpec,
    NodeClient,
    NodeError,
    OutputSpec,
    PermittedOutput,
    StepRequest,
)
from comity.node.client.connections import resolve_outage_wait
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import InspectionResult, LatestRecord, PartitionName
from comity.node.client.version_responses import SkippedAsset
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.steps.enforcement.export_checks import format_column_names, looks_like_email
from comity.steps.engines.table import Table
from comity.steps.evidence.measurement import CodeMeasurement, measure_code
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.preview_selection import detect_preview
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.project_stores.stored_content import DataLocation
from comity.steps.storage.interfaces import FileMissingError
from comity.steps.tables.formats import UnwritableError

PARTITIONS_PER_BATCH: Final = 200
"""The number of partitions that are read between two progress messages, and evaluated in one request."""
REASON_CHARS_MAX: Final = 700
"""The maximum length of a reason that comes from an error."""
PARTNER_REASON: Final = "it belongs to a partner, who provides its lineage"
_MISSING_TABLE_ERRORS: Final = frozenset({"CatalogException", "NoSuchTableError", "TableNotFoundError"})
"""The errors with which DuckDB, Iceberg, and Delta Lake report a table that doesn't exist."""


class SelectionOptions(msgspec.Struct, frozen=True):
    """The options of `comity adopt` and `comity inspect`.

    `select` is a Dagster asset selection or comma-separated asset names. `file` or `module` contains the definitions.
    On a worker, `home` is empty, and the environment specifies the node.
    """

    home: str
    select: str
    file: str = ""
    module: str = ""
    search: tuple[str, ...] = ()
    purpose: str = ""
    credential: str = ""
    wait_s: float = 60.0


@dataclass(eq=False)
class SelectedAsset:
    """A selected asset. `name` is its name in requests to the node, and `node` its entry in Dagster's asset graph."""

    key: dg.AssetKey
    name: str
    node: Any
    notes: Sequence[ColumnAnnotationSpec]
    location: DataLocation | None = None
    table: DeclaredTable | None = None

    @property
    def display_name(self) -> str:
        return self.key.to_user_string()

    @property
    def has_output_value(self) -> bool:
        """Whether an IO manager may store the asset, which it doesn't if the asset's function returns nothing."""
        assets = self.node.assets_def
        if not assets.is_materializable:
            return True
        output = assets.node_def.output_def_named(assets.get_output_name_for_asset_key(self.key))
        return not output.dagster_type.is_nothing


@dataclass(eq=False)
class SelectedPartition:
    """A partition with its latest record and its stored data.

    Attributes:
        problem: Why the data couldn't be read, or an empty string.
        is_missing: Whether that is because nothing is stored.
    """

    asset: SelectedAsset
    partition: str
    record: LatestRecord
    stored: StoredPartition = field(default_factory=StoredPartition)
    problem: str = ""
    is_missing: bool = False

    @property
    def name(self) -> PartitionName:
        return PartitionName(self.asset.name, self.partition)

    def is_upload(self, permitted: PermittedOutput) -> bool:
        """Check whether the asset is a step that only sends closed exports somewhere, and stores no table."""
        if not permitted.has_allowlist or permitted.columns or DBT_ID in self.asset.node.metadata:
            return False
        has_location = self.asset.location is not None or self.asset.table is not None
        return (
            not has_location
            and not self.asset.node.is_external
            and not self.stored.columns
            and not self.stored.content.seal
        )

    def describe_violation(self, error: UnwritableError, permitted: PermittedOutput) -> InspectionResult:
        """Return the inspection result for rows that failed their check with `error`."""
        columns = [
            name for name in self.stored.list_withheld_columns(permitted) if not looks_like_email(name)
        ]
        reason = error.problem
        if len(columns) > 1:
            reason += f" Withheld columns with values: {format_column_names(columns)}."
        return InspectionResult(
            self.asset.name, "violates", self.partition, self.record.actuation, reason=reason, columns=columns
        )

    @contextlib.contextmanager
    def catch_read_errors(self) -> Generator[None]:
        """Turn any error in the block into this partition's `problem`, except a failed request to the node."""
        try:
            yield
        except NodeError:
            raise
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise any exception
            is_table_missing = type(exc).__name__ in _MISSING_TABLE_ERRORS
            self.is_missing = is_table_missing or isinstance(exc, (FileNotFoundError, FileMissingError))
            if is_table_missing:
                text = f"The table, or something that it refers to, doesn't exist ({type(exc).__name__})."
            elif isinstance(exc, ComityError):
                text = str(exc)
            elif isinstance(exc, FileNotFoundError) or (isinstance(exc, OSError) and exc.errno):
                text = f"{type(exc).__name__}: {exc}"
            else:
                # Another library's message may quote the data that it couldn't parse.
                text = f"Reading it raised {type(exc).__name__}. To see the error, load the asset in Dagster."
            self.problem = text[:REASON_CHARS_MAX]


class StoredProject:
    """A loaded Dagster project and its node. Open one with `open_stored_project`."""

    def __init__(
        self, options: SelectionOptions, definitions: dg.Definitions, root: Path, stack: contextlib.ExitStack
    ) -> None:
        self.options, self.definitions, self._root = options, definitions, root
        self.graph, self.gate = definitions.resolve_asset_graph(), find_gate_options(definitions)
        self.credential = (
            detect_preview(os.environ) or options.credential or (self.gate.credential if self.gate else "")
        )
        node = (
            NodeClient.from_directory(options.home)
            if options.home
            else create_node_client(find_configured_node())
        )
        self.client = RetryingClient(node, resolve_outage_wait(options.wait_s))
        self.records = StoredDataClient(self.client if node.is_worker else node, self.credential)
        self._run_id = uuid.uuid4()
        self.instance = stack.enter_context(open_project_instance())
        self._loader = stack.enter_context(AssetLoader(self.graph, self.instance, open_managed_partition))
        self._dbt = StoredDbtModels(definitions, stack)

    @cached_property
    def code(self) -> CodeMeasurement:
        return self.gate.code if self.gate is not None else measure_code(self._root)

    @cached_property
    def _hints(self) -> Any:
        return collect_export_hints(self.definitions)

    def select_assets(self, skipped: list[SkippedAsset]) -> list[SelectedAsset]:
        """Return the selected assets and the external assets that they read, and add partners' assets to `skipped`."""
        graph, data = self.graph, self.gate.data if self.gate is not None else dict[str, DataLocation]()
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
            location = find_declared_location("/".join(key.path), node.metadata, data)
            name, notes = get_asset_id(key, node.metadata), build_column_annotations(node.metadata)
            assets.append(SelectedAsset(key, name, node, notes, location))
        return assets

    def iter_batches(
        self, assets: Sequence[SelectedAsset], say: Callable[[str], None], *, is_inspection: bool = False
    ) -> Iterator[list[SelectedPartition]]:
        """Yield the assets' partitions in batches, with their stored data hashed, and report the progress."""
        partitions = self._list_partitions(assets)
        remaining, done = iter(partitions), 0
        while batch := list(islice(remaining, PARTITIONS_PER_BATCH)):
            say(f"reading {batch[0].asset.display_name} ({done + 1:,} of {len(partitions):,})")
            self._dbt.load_relations(
                self.records, [each.name for each in batch if each.asset.key in self._dbt.assets]
            )
            for selected in batch:
                if selected.record.excluded in ("", "ungoverned"):
                    with selected.catch_read_errors():
                        selected.stored = self._open_partition(selected, is_inspection=is_inspection)
            done += len(batch)
            yield batch

    def _list_partitions(self, assets: Iterable[SelectedAsset]) -> list[SelectedPartition]:
        """List the partitions that have a record or that Dagster has materialized.

        If Dagster has materialized none of an asset's partitions, all of them are listed.
        """
        slots: list[tuple[SelectedAsset, str, bool]] = []
        for asset in assets:
            if (definition := asset.node.partitions_def) is None:
                slots.append((asset, "", True))
                continue
            defined = definition.get_partition_keys(dynamic_partitions_store=self.instance)
            known = self.instance.get_materialized_partitions(asset.key).intersection(defined)
            slots += [(asset, key, key in known or not known) for key in defined]
        try:
            records = self.records.list_latest_records(
                [PartitionName(asset.name, key) for asset, key, _ in slots]
            )
        except NodeError as exc:
            if exc.code != "not_found":
                raise
            raise ConfigError(
                "The node runs an older version of Comity. Upgrade and restart it first."
            ) from exc
        return [
            SelectedPartition(asset, key, record)
            for (asset, key, is_known), record in zip(slots, records, strict=True)
            if is_known or record.actuation
        ]

    def _open_partition(self, selected: SelectedPartition, *, is_inspection: bool) -> StoredPartition:
        asset, partition = selected.asset, selected.partition
        if isinstance(asset.location, Table):
            table = DeclaredTable(self.definitions, asset.node, asset.location, self.instance)
            asset.table, asset.location = table if table.contains_asset_data() else None, None
        if asset.table is not None:
            return EnginePartition.open(asset.table, partition, selected.record, avoids_charges=is_inspection)
        if asset.location is not None:
            return open_declared_partition(asset.location, partition)
        if asset.key in self._dbt.assets:
            return self._dbt.open_partition(
                asset.key, partition, selected.record, is_inspection=is_inspection
            )
        if not asset.has_output_value:
            return StoredPartition()
        metadata = {PREVIEW: "" if self.records.realm == PRODUCTION else self.records.realm}
        try:
            stored = self._loader.load_asset_value(
                asset.key, partition_key=partition or None, input_definition_metadata=metadata
            )
            return cast("StoredPartition", stored)
        except EmptyPartitionError:
            raise
        except Exception:
            # Most external assets aren't stored by the default IO manager, and are recorded without a hash.
            if asset.node.is_external and not selected.record.digest:
                return StoredPartition()
            raise

    def get_purpose(self, asset: SelectedAsset) -> str:
        return self.options.purpose or (
            self.gate.purpose.resolve([asset.name]) if self.gate is not None else ""
        )

    def build_request(self, step: str, partitions: Sequence[SelectedPartition]) -> StepRequest:
        """Build the request that describes existing partitions, which must all have the same purpose.

        For a Delta, Iceberg, or database table, it states that the table retains rows from earlier versions. Those rows
        then keep their classes, even if they were compacted or modified.
        """
        outputs = [
            OutputSpec(
                selected.asset.name,
                selected.partition,
                reads=[],
                column_notes=list(selected.asset.notes),
                keeps_rows=isinstance(selected.stored, (LakePartition, EnginePartition)),
                has_reader=self._hints.has_reader(selected.asset.name),
            )
            for selected in partitions
        ]
        purpose = self.get_purpose(partitions[0].asset)
        request = StepRequest("comity", f"{step}-{self._run_id}", step, step, self.code.digest, outputs)
        return replace(request, purpose=purpose, credential=self.credential)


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
        yield StoredProject(options, definitions, root, stack)
