"""The store of tables in a DuckDB database file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

from comity.protocol.errors import ConfigError
from comity.steps.storage.duckdb_connection import BUSY_MAX_S, BUSY_MOST_S
from comity.steps.storage.duckdb_input import FoundTable, TableInput
from comity.steps.storage.duckdb_storage import DuckDBStorage, PreparedTable, WrittenTable
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.local_paths import local_path
from comity.steps.storage.port import Slot
from comity.steps.storage.store import VERSIONS_KEPT, Store, require_versions
from comity.steps.storage.unpromoted import IN_PLACE


@dataclass(frozen=True, slots=True)
class DuckDB(Store):
    """Tables in one DuckDB database file. `GovernedDuckDBIOManager` with the same database has the same tables.

    Each asset is a view under its own name that shows the current version.

    Attributes:
        database: the database file, in a folder of the organization's own.
        versions: how many versions before the newest are kept of each governed asset, to be put back.
        group_readable: whether the group of the folder can read the tables. Others never can.
        busy_max_s: how long to wait for the database while another process has it open.

    Raises:
        ConfigError: an option is wrong.
    """

    database: Path | str
    _: KW_ONLY
    versions: int = VERSIONS_KEPT
    group_readable: bool = False
    busy_max_s: float = BUSY_MAX_S

    written_kind: ClassVar[type] = WrittenTable

    def __post_init__(self) -> None:
        require_versions(self.versions)
        if not 0 < self.busy_max_s <= BUSY_MOST_S:
            raise ConfigError(f"busy_max_s is {self.busy_max_s:g}, not above 0 and at most {BUSY_MOST_S:g}")
        # A step may change its working directory.
        object.__setattr__(self, "database", Path(local_path("database", self.database)).absolute())

    def storage(self, folder: str) -> DuckDBStorage:
        own = DuckDBStorage(Path(self.database), self.versions, self.busy_max_s, self.group_readable)
        return own if folder == IN_PLACE else own.apart(folder)

    def input(self, name: str, path: Sequence[str], *, partners: bool = False) -> TableInput:
        if partners:
            raise ConfigError(
                f"{name} is a partner's, and partners exchange files: have it read by GovernedFilesIOManager"
                " (partner_assets(io_manager_key=...)), or from comity.Files with an exchange"
            )
        return TableInput(name, self.storage(IN_PLACE), tuple(path))

    def expecting(self, asset: InputAsset[Any], partitions: Sequence[str]) -> InputAsset[Any]:
        if not isinstance(asset, TableInput):
            return asset
        slots = [Slot(tuple(asset.path), partition) for partition in partitions]
        return replace(asset, storage=asset.storage.expecting(slots))

    def parsed(self, asset: InputAsset[Any], found: FoundTable) -> object:
        from comity.steps.tables.kept_types import typed

        del asset
        kept = found.content
        return kept.table if kept.version.is_large else typed(kept.table, kept.types)

    def media_type(self, found: FoundTable) -> str:
        return found.content.digest.media_type

    def table_written(self, written: WrittenTable) -> object:
        from comity.steps.tables.batches import whole

        return whole(self.storage(IN_PLACE).adopt(written).table)

    def put(self, storage: DuckDBStorage, slot: Slot, prepared: PreparedTable) -> None:
        # Without a policy, no record covers the staged versions, so old ones can be deleted.
        storage.sweep(slot)
        storage.promote(slot, storage.stage(slot, prepared), b"")
