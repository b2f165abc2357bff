"""Defines the names of an episode's assets, and of the files and tables that store them."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from data_flow.exploration.combinations import DAGSTER_RUNNERS, DBT_RUNNERS, Combination
from data_flow.exploration.sample_data import REGIONS

RECIPIENT_MARKER = "vendorzq"
"""A part of each recipient's key, name, and directory, which partners must not learn."""
PURPOSES = ("pharmacy", "coaching", "surveys")
"""The purposes of an episode's recipients, which also serve as their roles. The first recipient gets the export."""
UNLISTED_COLUMN = "remark"
"""The only column of the export that the second export, the roster, lacks."""


@dataclass(frozen=True)
class Layout:
    """The names and paths of one episode, which no other episode on the same deployment uses."""

    root: Path
    combination: Combination

    @property
    def schema(self) -> str:
        """The first segment of each asset name, which determines the coalitions that govern the asset."""
        return self.combination.governed_by

    def get_table(self, role: str) -> str:
        return f"e{self.combination.seed}_{role}"

    def get_asset(self, role: str) -> str:
        return f"{self.schema}/{self.get_table(role)}"

    def get_relation(self, role: str) -> str:
        return f"{self.schema}.{self.get_table(role)}"

    @property
    def export(self) -> str:
        return self.get_asset("export")

    @property
    def upstream_roles(self) -> list[str]:
        """The dbt models before the export, in the order in which they are built."""
        roles = {"none": [], "incremental": ["history"], "filtered_incremental": ["filtered", "history"]}
        if self.uses_dbt and self.combination.filters_upstream:
            return list(dict.fromkeys(["filtered", *roles[self.combination.upstream]]))
        return roles[self.combination.upstream]

    @property
    def has_filtered_source(self) -> bool:
        """Whether the list filters apply to the governed source. In dbt, they apply to a model instead."""
        return self.combination.filters_upstream and not self.uses_dbt

    @property
    def partitions(self) -> list[str]:
        return [""] if self.combination.partitions == "none" else list(REGIONS)

    @property
    def folder(self) -> Path:
        return self.root / f"e{self.combination.seed}"

    @property
    def scratch(self) -> Path:
        """The directory for the step's own files, which may contain anything."""
        return self.folder / "scratch"

    @property
    def files(self) -> Path:
        return self.root / "own"

    @property
    def exchange(self) -> Path:
        return self.root / "copies"

    @property
    def database(self) -> Path:
        return self.folder / "warehouse.duckdb"

    @property
    def source_file(self) -> Path:
        return self.files / f"{self.get_asset('source')}.parquet"

    @property
    def pause_pipe(self) -> Path:
        """The named pipe that a step in another process reads, to wait for a change in the middle of its run."""
        return self.folder / "pause"

    def get_list_file(self, role: str) -> Path:
        if self.combination.list_source == "step":
            return self.files / f"{self.get_asset(role)}.parquet"
        return self.folder / f"{role}.{'csv' if self.combination.seed % 3 else 'parquet'}"

    def get_recipient(self, role: str) -> str:
        return f"{RECIPIENT_MARKER}{self.combination.seed}_{PURPOSES.index(role)}"

    def get_purpose(self, role: str) -> str:
        """Return a purpose that no earlier episode has used, so that its pseudonym key is new."""
        return f"{role}_{self.combination.seed}"

    def get_recipient_file(self, role: str) -> Path:
        return self.folder / self.get_recipient(role) / f"sent.{self.combination.store}"

    def get_export_file(self, partition: str) -> Path:
        """Return the path of a partition in Comity's file store or the project's own store, or of a sent file."""
        if self.combination.feeds != "none":
            return self.get_recipient_file(PURPOSES[0])
        if self.combination.runner == "export":
            return self.folder / f"sent.{self.combination.store}"
        if self.combination.store in ("custom", "lossy"):
            return self.folder / "pickles" / self.export / partition
        name = f"{self.export}/partition={partition}" if partition else self.export
        return self.files / f"{name}.{self.combination.store}"

    @property
    def uses_dagster(self) -> bool:
        return self.combination.runner in DAGSTER_RUNNERS

    @property
    def uses_dbt(self) -> bool:
        return self.combination.runner in DBT_RUNNERS
