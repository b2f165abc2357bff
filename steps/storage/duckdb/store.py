"""Defines `comity.DuckDB`, which configures the store that saves tables in a DuckDB database file."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, ClassVar

from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.local_paths import parse_local_path
from comity.steps.storage.duckdb.connection import BUSY_LIMIT_S, BUSY_MAX_S
from comity.steps.storage.duckdb.storage import DuckDBStorage, LoadedTable, WrittenTable
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import StoredVersion
from comity.steps.storage.store import DEFAULT_RETAINED_VERSIONS, Store, validate_retained_versions


@dataclass(frozen=True, slots=True)
class DuckDB(Store):
    """A store that saves tables in a single DuckDB database file.

    ```python
    store = comity.DuckDB("clinic.duckdb", versions=5)

    with comity.step(inputs=["patients"], outputs=["partner_export"], store=store) as step:
        step.write("partner_export", step.read("patients"))
    ```

    Each asset is exposed as a view that has the asset's name and shows its current version. A `GovernedDuckDBIOManager`
    that uses the same database sees the same tables.

    Attributes:
        database: The path to the database file, in a directory that belongs to your organization.
        versions: The number of previous versions of each governed asset to retain for rollbacks.
        group_readable: Whether the directory's Unix group can read the tables. Other users can never read them.
        busy_max_s: The maximum number of seconds to wait while another process has the database open.

    Raises:
        ConfigError: An argument is invalid.
    """

    database: Path | str
    _: KW_ONLY
    versions: int = DEFAULT_RETAINED_VERSIONS
    group_readable: bool = False
    busy_max_s: float = BUSY_MAX_S

    written_kind: ClassVar[type] = WrittenTable

    def __post_init__(self) -> None:
        validate_retained_versions(self.versions)
        if not 0 < self.busy_max_s <= BUSY_LIMIT_S:
            raise ConfigError(
                f"busy_max_s must be greater than 0 and at most {BUSY_LIMIT_S:g}, got {self.busy_max_s:g}."
            )
        # Store an absolute path, because a step may change its working directory.
        object.__setattr__(self, "database", Path(parse_local_path("database", self.database)).absolute())

    @property
    def primary_storage(self) -> DuckDBStorage:
        return DuckDBStorage(Path(self.database), self.versions, self.busy_max_s, self.group_readable)

    def get_partner_asset(self, name: str) -> InputAsset[Any]:
        raise ConfigError(
            f"{name} is a partner's asset, which is exchanged as files and cannot be read from a DuckDB"
            " store. Read it with GovernedFilesIOManager by setting partner_assets(io_manager_key=...), or"
            " use comity.Files with an `exchange`."
        )

    def parse_version(self, found: StoredVersion[LoadedTable], *, partners: bool) -> object:
        del partners
        return found.content.to_typed_table()

    def read_written_table(self, written: WrittenTable) -> object:
        from comity.steps.tables.batches import collect_table

        return collect_table(self.primary_storage.import_written_table(written).table)
