"""Defines `GovernedDuckDBIOManager`, which enforces the permit on write and verifies lineage on read."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

from pydantic import Field, field_validator

from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager
from comity.dagster_bridge.ungoverned_tests import resolve_storage_path
from comity.steps.storage.disk.local_paths import validate_local_path_setting
from comity.steps.storage.duckdb.connection import BUSY_LIMIT_S, BUSY_MAX_S
from comity.steps.storage.duckdb.storage import WrittenTable
from comity.steps.storage.duckdb.store import DuckDB


class GovernedDuckDBIOManager(GovernedIOManager):
    """An IO manager that stores tables in a single DuckDB database file.

    ```python
    resources = {"io_manager": GovernedDuckDBIOManager(database="clinic.duckdb")}
    defs = govern(dg.Definitions(assets=[patients, partner_export], resources=resources))
    ```

    Each asset is exposed as a view that shows its current version. For example, the asset `reports/daily` is the view
    `daily` in the schema `reports`. The view combines up to 1,000 partitions that have the same column types, and its
    `comity_partition` column contains the partition key.

    Comity doesn't verify data that you read directly from a view. Don't modify `comity.versions`, which stores the
    records, or the tables in `comity_versions`, which store the rows.

    - While one process is writing to a DuckDB file, no other process can read or write it. If your tables are large,
      increase `busy_max_s`.
    - DuckDB 1 can't open a file that was created by DuckDB 2. An existing file keeps its storage version.
    - Asset or column names that differ only in case cause an error.
    - The file can't have the same name as a schema. For example, `study.duckdb` can't store `study/daily`, and the name
      `comity.duckdb` is never allowed.
    - A run's partitions are written in batches of up to 100 partitions or about 64 MB. If a partition is refused, the
      earlier batches remain written.

    Data is exchanged with partners as files, so use `GovernedFilesIOManager` for partners' assets and for the assets
    that you publish. An asset that no policy covers is stored like any other, but has no records. The `partition_expr`
    metadata key works the same way as with `GovernedFilesIOManager`.
    """

    database: str = Field(description="Path to the database file, on a local or mounted file system.")
    busy_max_s: float = Field(
        default=BUSY_MAX_S,
        description="Maximum number of seconds to wait while another process has the database open.",
        gt=0,
        le=BUSY_LIMIT_S,
    )

    _validate_local_paths = field_validator("database", "home", mode="before")(validate_local_path_setting)
    _written_kind: ClassVar[type] = WrittenTable

    def _build_store(self) -> DuckDB:
        return DuckDB(
            resolve_storage_path(self.database),
            versions=self.versions,
            group_readable=self.group_readable,
            busy_max_s=self.busy_max_s,
        )

    def _get_base_folder(self) -> Path:
        return resolve_storage_path(self.database).parent
