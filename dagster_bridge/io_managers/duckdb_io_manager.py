"""`GovernedDuckDBIOManager` and its options. It keeps to the permit on write, and verifies lineage on read."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

from pydantic import Field, field_validator

from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager
from comity.dagster_bridge.ungoverned_tests import place_of
from comity.steps.storage.disk.local_paths import local_setting
from comity.steps.storage.duckdb.connection import BUSY_MAX_S, BUSY_MOST_S
from comity.steps.storage.duckdb.storage import WrittenTable
from comity.steps.storage.duckdb.store import DuckDB


class GovernedDuckDBIOManager(GovernedIOManager):
    """Keeps tables in one DuckDB database file. Each asset is a view under its own name that shows the current version.

    The asset `reports/daily` is the view `daily` in the schema `reports`. The view joins up to 1,000 partitions of
    equal types, with their keys in `comity_partition`. Nobody verifies what you read from it. Do not change
    `comity.versions` or the tables in `comity_versions`, which hold the records and the rows.

    - DuckDB lets one process write at a time, and no other read meanwhile. Raise `busy_max_s` for large tables.
    - DuckDB 1 cannot open a file that DuckDB 2 has created. An existing file keeps its version.
    - Names of assets or columns that differ only in letter case are errors.
    - The file cannot have the name of a schema: `study.duckdb` cannot keep `study/daily`, and `comity.duckdb` is never
      allowed.
    - The partitions of a run are written in groups of at most 100, or about 64 MB. If one is refused, earlier groups
      stay written.

    Partners exchange files, so use `GovernedFilesIOManager` for their assets and for those that you publish. An asset
    that no policy covers is kept in the same way, but has no records. `partition_expr` works as with files.
    """

    database: str = Field(description="Path to the database file, on a local or mounted file system.")
    busy_max_s: float = Field(
        default=BUSY_MAX_S,
        description="Maximum number of seconds to wait while another process has the database open.",
        gt=0,
        le=BUSY_MOST_S,
    )

    _local = field_validator("database", "home", mode="before")(local_setting)
    _written_kind: ClassVar[type] = WrittenTable

    def _store(self) -> DuckDB:
        return DuckDB(
            place_of(self.database),
            versions=self.versions,
            group_readable=self.group_readable,
            busy_max_s=self.busy_max_s,
        )

    def _folder(self) -> Path:
        return place_of(self.database).parent
