"""Reads an asset version for an agent's query, through a Dagster project's IO manager or a declared location."""

from __future__ import annotations

import contextlib
import importlib
import multiprocessing.context
import os
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.gate import find_gate_options
from comity.dagster_bridge.gate.output_stores import (
    VerifyingIOManager,
    find_declared_location,
    measure_with_manager,
)
from comity.dagster_bridge.gate.stored_lists import ProjectLists
from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.declared_table import DeclaredTable
from comity.dagster_bridge.introspection.instance import open_project_instance
from comity.dagster_bridge.introspection.internals import read_dotenv_variables
from comity.dagster_bridge.introspection.lake_managers import open_lake_snapshot
from comity.dagster_bridge.introspection.project_io_managers import AssetLoader, clone_context_for_partition
from comity.dagster_bridge.io_managers.governed_io_manager import CONTENT_CHECK, KEY_PROVIDER
from comity.dagster_bridge.partners.assets import ASSET_LISTERS
from comity.dagster_bridge.projects.loading import import_definitions
from comity.node.client import PartnerAsset
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name
from comity.steps.engines.reading import is_table_media_type, load_and_measure_partition
from comity.steps.engines.table import Table
from comity.steps.lifecycle.stored_lists import ListCopy
from comity.steps.project_stores.stored_content import UNREAD, DataLocation, measure_loaded_value
from comity.steps.query_runner.sources import PartitionLookup, load_table_from_file
from comity.steps.storage.disk.asset_folder import read_own_version
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.data_frames import AS_STORED


def load_confined_project(
    file: Path, root: Path, list_partner_assets: Callable[[], list[PartnerAsset]]
) -> ProjectSource:
    """Load a project in a process that can't reach the node or write to the project's data."""
    ASSET_LISTERS.append(list_partner_assets)
    # dbt creates a process lock on import. Such a lock is a file in /dev/shm, which also holds sealed extracts.
    context: Any = multiprocessing.context.BaseContext
    context.Lock, context.RLock = staticmethod(threading.Lock), staticmethod(threading.RLock)
    multiprocessing.Lock, multiprocessing.RLock = context.Lock, context.RLock
    duckdb: Any = importlib.import_module("duckdb")
    connect = duckdb.connect

    def connect_read_only(
        database: Any = ":memory:", read_only: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        # Dagster's DuckDB IO managers and resource open a database for writing even to read from it.
        is_file = Path(database).expanduser().is_file() if ":" not in str(database) else False
        is_temporary = is_file and Path(database).is_relative_to(tempfile.gettempdir())
        return connect(database, read_only or (is_file and not is_temporary), *args, **kwargs)

    duckdb.connect = connect_read_only
    return ProjectSource(file, root)


class ProjectSource:
    """A Dagster project from which assets are read for an agent's query.

    The project is loaded in its own directory and with its `.env` file, as in `dagster dev`.
    """

    def __init__(self, file: Path, root: Path) -> None:
        os.chdir(root)
        os.environ |= {
            name: value
            for name, value in read_dotenv_variables(root).items()
            if not name.startswith("COMITY_")
        }
        definitions, _ = import_definitions(str(file), "", [str(root)])
        self._root = root
        self._definitions = definitions
        self._graph = definitions.resolve_asset_graph()
        keys = self._graph.get_all_asset_keys()
        self._keys = {
            escape_asset_name(get_asset_id(key, self._graph.get(key).metadata)): key for key in keys
        }
        options = find_gate_options(definitions)
        self._locations = options.data if options is not None else dict[str, DataLocation]()
        self._exit_stack = contextlib.ExitStack()
        self._loader: Any = None
        self._first_loads: dict[dg.AssetKey, tuple[dg.IOManager, dg.InputContext]] = {}

    def release(self) -> None:
        """Close the Dagster instance and the project's resources."""
        self._loader = None
        self._first_loads = {}
        self._exit_stack.close()

    def hash_list(self, asset: str, media_type: str) -> ListCopy | None:
        """Hash a filter list where this project stores it, or return `None` if the project doesn't define it."""
        if (key := self._keys.get(AssetName.from_id(asset).path)) is None:
            return None
        os.chdir(self._root)
        with open_project_instance() as instance:
            project = ProjectLists(self._graph, self._definitions, self._locations, instance)
            return project.hash_list(key, asset, media_type)

    def read(self, request: PartitionLookup) -> object | None:
        key = self._keys.get(request.table.path if request.table.is_own else request.table.asset)
        if key is None:
            return None
        os.chdir(self._root)
        location = find_declared_location("/".join(key.path), self._graph.get(key).metadata, self._locations)
        if isinstance(location, Table):
            if not (media_type := request.fetch_recorded_media_type()):
                return None
            table = DeclaredTable(self._definitions, self._graph.get(key), location)
            if is_engine_table(media_type) or (
                is_table_media_type(media_type) and table.contains_asset_data()
            ):
                with table.open_partition(request.partition) as (target, partition_filter):
                    content, rows = load_and_measure_partition(target, partition_filter, media_type)
                return rows if request.matches_record(content) else None
        elif location is not None:
            return _read_declared_location(location, request)
        if self._loader is None:
            instance = self._exit_stack.enter_context(open_project_instance())
            self._loader = self._exit_stack.enter_context(
                AssetLoader(self._graph, instance, _load_if_verified)
            )
        metadata = {
            _PARTITION_REQUEST_KEY: request,
            _FIRST_LOADS_KEY: self._first_loads,
            AS_STORED: True,
            KEY_PROVIDER: request.key_of,
            CONTENT_CHECK: request.check,
        }
        if request.partition and key in self._first_loads:
            manager, context = self._first_loads[key]
            return _load_if_verified(
                manager, clone_context_for_partition(context, request.partition, metadata)
            )
        load = self._loader.load_asset_value
        value: object = load(key, partition_key=request.partition or None, metadata=metadata)
        return value


_PARTITION_REQUEST_KEY: Final = "comity/wanted"
_FIRST_LOADS_KEY: Final = "comity/first"
"""The metadata key for a dict that collects the IO manager and context of each asset's first partition, which are
reused to load the other partitions.
"""


def _load_if_verified(manager: dg.IOManager, context: dg.InputContext) -> object:
    """Load an input if the node accepts its content as a recorded version, and otherwise return `None`."""

    def measure_stored() -> tuple[MeasuredVersion, object]:
        if isinstance(manager, VerifyingIOManager):
            return manager.kept(context), UNREAD
        return measure_with_manager(manager, context)

    metadata = context.definition_metadata or {}
    metadata[_FIRST_LOADS_KEY].setdefault(context.asset_key, (manager, context))
    requested: PartitionLookup = metadata[_PARTITION_REQUEST_KEY]
    lake = open_lake_snapshot(manager, context, requested.partition)
    if lake is not None and requested.matches_record(lake.measure_content()):
        table = lake.read_table()
        return (
            table
            if lake.has_same_content(open_lake_snapshot(manager, context, requested.partition))
            else None
        )
    content, value = measure_stored()
    if not requested.matches_record(content):
        return None
    if value is not UNREAD:
        return value
    # A file is verified before it is parsed, so check that it is still unchanged afterward.
    value = manager.load_input(context)
    return value if measure_stored()[0] == content else None


def _read_declared_location(location: DataLocation, requested: PartitionLookup) -> object | None:
    """Read the table at an asset's declared location, or return `None` if the node doesn't accept its content.

    The location is either a file, or a function that returns a table or a file path.
    """
    data = (
        (location(requested.partition) if requested.partition else location())
        if callable(location)
        else location
    )
    if not isinstance(data, str | Path):
        content, value = measure_loaded_value(data)
        return value if requested.matches_record(content) else None
    file = read_own_version(Path(str(data).replace("{partition}", requested.partition)))
    return (
        load_table_from_file(requested.decrypt_if_sealed(file))
        if file is not None and requested.matches_record(file)
        else None
    )
