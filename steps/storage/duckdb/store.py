"""`comity.DuckDB`: the options of the store that keeps tables in a DuckDB database file."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, ClassVar

from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.local_paths import local_path
from comity.steps.storage.duckdb.connection import BUSY_MAX_S, BUSY_MOST_S
from comity.steps.storage.duckdb.storage import DuckDBStorage, KeptTable, WrittenTable
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.port import StoredVersion
from comity.steps.storage.store import VERSIONS_KEPT, Store, require_versions


@dataclass(frozen=True, slots=True)
class DuckDB(Store):
    """Tables in one DuckDB database file. `GovernedDuckDBIOManager` with the same database has the same tables.

    Each asset is a view under its own name that shows the current version.

    Attributes:
        database: the database file, in a folder of the organization's own.
        versions: the number of earlier versions that are kept of each governed asset, for rollbacks.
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
            raise ConfigError(
                f"busy_max_s must be greater than 0 and at most {BUSY_MOST_S:g}, got {self.busy_max_s:g}."
            )
        # A step may change its working directory.
        object.__setattr__(self, "database", Path(local_path("database", self.database)).absolute())

    @property
    def in_place(self) -> DuckDBStorage:
        return DuckDBStorage(Path(self.database), self.versions, self.busy_max_s, self.group_readable)

    def of_partner(self, name: str) -> InputAsset[Any]:
        raise ConfigError(
            f"{name} is a partner's asset, which is exchanged as files and cannot be read from a DuckDB"
            " store. Read it with GovernedFilesIOManager by setting partner_assets(io_manager_key=...), or"
            " use comity.Files with an `exchange`."
        )

    def parsed(self, found: StoredVersion[KeptTable], *, partners: bool) -> object:
        del partners
        return found.content.parsed()

    def table_written(self, written: WrittenTable) -> object:
        from comity.steps.tables.batches import whole

        return whole(self.in_place.adopt(written).table)
