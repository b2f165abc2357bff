"""An IO manager for tables in a DuckDB database that keeps to the permit on write and verifies lineage on read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import dagster as dg
from pydantic import Field, field_validator

from comity.dagster_bridge.dagster_facts.asset_facts import asset_name, is_partners
from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager
from comity.dagster_bridge.ungoverned_tests import place_of
from comity.protocol.errors import ConfigError
from comity.steps.storage.duckdb_connection import BUSY_MAX_S, BUSY_MOST_S
from comity.steps.storage.duckdb_input import FoundTable, TableInput
from comity.steps.storage.duckdb_storage import DuckDBStorage, PreparedTable, WrittenTable
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.local_paths import local_setting
from comity.steps.storage.port import Slot


class GovernedDuckDBIOManager(GovernedIOManager):
    """Keeps tables in one DuckDB database file. Each asset is a view under its own name that shows the current version.

    Partners exchange files. So `GovernedFilesIOManager` reads partners' assets and publishes own ones. An asset that no
    policy covers is kept in the same way, but has no records.
    """

    database: str = Field(description="The database file, in a folder of the organization's own.")
    busy_max_s: float = Field(
        default=BUSY_MAX_S,
        description="Seconds for which the database is waited for while another process has it open.",
        gt=0,
        le=BUSY_MOST_S,
    )

    _local = field_validator("database", "home", mode="before")(local_setting)
    _written_kind: ClassVar[type] = WrittenTable

    def _storage(self, way: str) -> DuckDBStorage:
        own = DuckDBStorage(place_of(self.database), self.versions, self.busy_max_s, self.group_readable)
        return own if way == "staged" else own.apart(way)

    def _folder(self) -> Path:
        return place_of(self.database).parent

    def _put(self, storage: DuckDBStorage, slot: Slot, prepared: PreparedTable) -> None:
        # Without a policy, no record covers the staged versions, so old ones can be deleted.
        storage.sweep(slot)
        storage.promote(slot, storage.stage(slot, prepared), b"")

    def _table_written(self, written: WrittenTable) -> object:
        from comity.steps.tables.batches import whole

        return whole(self._storage("staged").adopt(written).table)

    def _input(self, key: dg.AssetKey, metadata: Mapping[str, Any]) -> TableInput:
        name = asset_name(key, metadata)
        if is_partners(metadata):
            raise ConfigError(
                f"{name} is a partner's, and partners exchange files: have it read by GovernedFilesIOManager"
                " (partner_assets(io_manager_key=...))"
            )
        return TableInput(name, self._storage("staged"), tuple(key.path))

    def _expecting(self, asset: InputAsset[Any], partitions: Sequence[str]) -> InputAsset[Any]:
        if not isinstance(asset, TableInput):
            return asset
        slots = [Slot(tuple(asset.path), partition) for partition in partitions]
        return replace(asset, storage=asset.storage.expecting(slots))

    def _parsed(self, asset: InputAsset[Any], found: FoundTable) -> object:
        from comity.steps.tables.kept_types import typed

        del asset
        kept = found.content
        return kept.table if kept.version.is_large else typed(kept.table, kept.types)

    def _media_type(self, found: FoundTable) -> str:
        return found.content.digest.media_type
