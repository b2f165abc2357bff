"""An IO manager for tables in a DuckDB database that keeps to the permit on write and verifies lineage on read."""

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

    def _store(self) -> DuckDB:
        return DuckDB(
            place_of(self.database),
            versions=self.versions,
            group_readable=self.group_readable,
            busy_max_s=self.busy_max_s,
        )

    def _folder(self) -> Path:
        return place_of(self.database).parent
