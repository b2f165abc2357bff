"""A clinic with its tables in Delta and Iceberg: the rules of a real node, and each library's own way to its tables."""

from __future__ import annotations

import itertools
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import deltalake
import pyarrow as pa
from pyiceberg.catalog import load_catalog

import comity
from studies import Member, on, policy
from warehouse_clinic import RULES, running_clinic, step

_CLASSES = ", ".join(f'{name} = "plain"' for name in ("id", "ward", "days", "born", "out"))
POLICY = policy(
    {"*/withheld/**": f'released\ncolumns = {{ email = "identifier", {_CLASSES} }}', "*/own/**": "internal"},
    purposes=("study", "care"),
)
OBLIGED = {
    "pseudonyms": "pseudonym(columns=id|email)",
    "flagged": "without_flagged(column=out)",
    "years": "coarser(columns=born, to=year)",
    "hidden": "pseudonym(columns=email); without_listed(column=email, list=own/withdrawals)",
    "persons": "pseudonym(columns=email); min_group_rows(column=ward, rows=2, distinct=email)",
    "several": (
        "pseudonym(columns=email); coarser(columns=days, step=10); fixed(columns=born); without_flagged(column=out);"
        " min_group_rows(column=ward, rows=2)"
    ),
}
"""By the folder below `own`: the obligations of its assets."""
LAKE_RULES = RULES + "".join(
    on(f"own/{folder}/*", f'@mode("restrict") @reason("personal") @obliges("{terms}")')
    for folder, terms in OBLIGED.items()
)
_NUMBERS = itertools.count()


@contextmanager
def running_lake_clinic(folder: Path) -> Generator[Member]:
    with running_clinic(POLICY, LAKE_RULES) as node:
        withdraw(node, folder, 2)
        yield node


def withdraw(node: Member, folder: Path, *ids: int) -> None:
    """Make the list of people that the assets in `own/hidden` go without."""
    with step(node, outputs=[comity.Asset("own/withdrawals", store=folder, subject="email")]) as block:
        block.write("own/withdrawals", visits(*ids))


def asset_in(folder: str) -> str:
    """The name of an asset that no other test has."""
    return f"{folder}/t{next(_NUMBERS)}"


def visits(*ids: int, ward: str = "A", flagged: int = 0) -> pa.Table:
    return pa.table(
        {
            "id": pa.array(ids, pa.int64()),
            "email": pa.array([f"patient{each}@mail.example" for each in ids], pa.string()),
            "ward": pa.array([ward] * len(ids), pa.string()),
            "days": pa.array([each + 10 for each in ids], pa.int64()),
            "born": pa.array([date(1980 + each, 3, 12) for each in ids], pa.date32()),
            "out": pa.array([each == flagged for each in ids], pa.bool_()),
        }
    )


@dataclass
class Stored:
    """The table of an asset, without Comity."""

    format: str
    folder: Path
    asset: str

    @property
    def name(self) -> str:
        return self.asset.rpartition("/")[2]

    @property
    def path(self) -> Path:
        return self.folder / (f"{self.asset}.delta" if self.format == "polars" else f"lake/{self.name}")

    @property
    def properties(self) -> dict[str, str]:
        return {"uri": f"sqlite:///{self.folder}/catalog.db", "warehouse": f"file://{self.folder}"}

    def catalog(self) -> Any:
        catalog = load_catalog("clinic", **self.properties)
        catalog.create_namespace_if_not_exists("lake")
        return catalog

    def load(self) -> Any:
        if self.format == "iceberg":
            return self.catalog().load_table(f"lake.{self.name}")
        return deltalake.DeltaTable(self.path)

    def write(self, table: Any, mode: str = "append", **options: Any) -> None:
        table = pa.table(table)
        if self.format == "iceberg":
            getattr(self.catalog().create_table_if_not_exists(f"lake.{self.name}", table.schema), mode)(table)
        else:
            deltalake.write_deltalake(self.path, table, mode=mode, **options)

    def table(self) -> pa.Table:
        return self.load().scan().to_arrow() if self.format == "iceberg" else self.load().to_pyarrow_table()

    def column(self, name: str) -> list[Any]:
        return sorted(self.table()[name].to_pylist(), key=str)

    def files(self) -> list[Path]:
        """All data files, the oldest first."""
        return sorted(self.path.rglob("*.parquet"), key=lambda file: file.stat().st_mtime_ns)

    def compact(self) -> None:
        if self.format == "iceberg":
            self.write(self.table(), "overwrite")
        else:
            self.load().optimize.compact()
