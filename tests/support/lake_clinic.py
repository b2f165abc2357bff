"""A clinic with a real node and tables in Delta Lake and Iceberg, plus direct access to those tables."""

from __future__ import annotations

import itertools
import json
import string
import struct
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg import manifest
from pyiceberg.catalog import load_catalog

import comity
from study_coalitions import StudyMember, build_asset_rule, build_policy_toml
from warehouse_clinic import CODE, RULES, open_step, run_warehouse_clinic

_CLASSES = ", ".join(f'{name} = "plain"' for name in ("id", "ward", "days", "born", "out"))
POLICY = build_policy_toml(
    {
        "*/withheld/**": f'released\ncolumns = {{ email = "identifier", {_CLASSES} }}',
        "*/own/**": "internal",
        "*/classed/**": "released",
    },
    more='[column_classes.released]\nidentifier = ["*email"]\n',
    purposes=("study", "care"),
)
OBLIGATIONS_BY_FOLDER = {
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
"""The obligations that apply to the assets in each folder under `own`."""
LAKE_RULES = RULES + "".join(
    build_asset_rule(f"own/{folder}/*", f'@mode("restrict") @reason("personal") @obliges("{terms}")')
    for folder, terms in OBLIGATIONS_BY_FOLDER.items()
)
_NUMBERS = itertools.count()


@contextmanager
def run_lake_clinic(folder: Path) -> Generator[StudyMember]:
    with run_warehouse_clinic(POLICY, LAKE_RULES) as node:
        write_withdrawal_list(node, folder, 2)
        yield node


def write_withdrawal_list(node: StudyMember, folder: Path, *ids: int) -> None:
    """Write the filter list of people whose rows are removed from the assets in `own/hidden`."""
    with open_step(node, outputs=[comity.Asset("own/withdrawals", store=folder, subject="email")]) as block:
        block.write("own/withdrawals", build_visits_table(*ids))


def make_unique_asset_name(folder: str) -> str:
    """Return an asset name in `folder` that no other test uses."""
    return f"{folder}/t{next(_NUMBERS)}"


def build_visits_table(*ids: int, ward: str = "A", flagged: int = 0) -> pa.Table:
    return pa.table(
        {
            "id": pa.array(ids, pa.int64()),
            "email": pa.array([f"patient{patient_id}@mail.example" for patient_id in ids], pa.string()),
            "ward": pa.array([ward] * len(ids), pa.string()),
            "days": pa.array([patient_id + 10 for patient_id in ids], pa.int64()),
            "born": pa.array([date(1980 + patient_id, 3, 12) for patient_id in ids], pa.date32()),
            "out": pa.array([patient_id == flagged for patient_id in ids], pa.bool_()),
        }
    )


@dataclass
class LakeTable:
    """Direct access to an asset's Delta or Iceberg table, bypassing Comity."""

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

    def open_catalog(self) -> Any:
        catalog = load_catalog("clinic", **self.properties)
        catalog.create_namespace_if_not_exists("lake")
        return catalog

    def load(self) -> Any:
        if self.format == "iceberg":
            return self.open_catalog().load_table(f"lake.{self.name}")
        return deltalake.DeltaTable(self.path)

    def write(self, table: Any, mode: str = "append", **options: Any) -> None:
        table = pa.table(table)
        if self.format == "iceberg":
            getattr(self.open_catalog().create_table_if_not_exists(f"lake.{self.name}", table.schema), mode)(
                table
            )
        else:
            deltalake.write_deltalake(self.path, table, mode=mode, **options)

    def read_table(self) -> pa.Table:
        return self.load().scan().to_arrow() if self.format == "iceberg" else self.load().to_pyarrow_table()

    def read_sorted_column(self, name: str) -> list[Any]:
        return sorted(self.read_table()[name].to_pylist(), key=str)

    def list_data_files(self) -> list[Path]:
        """List all the table's data files, oldest first."""
        return sorted(self.path.rglob("*.parquet"), key=lambda file: file.stat().st_mtime_ns)

    def compact(self) -> None:
        if self.format == "iceberg":
            self.write(self.read_table(), "overwrite")
        else:
            self.load().optimize.compact()

    def create(self, table: pa.Table, feature: str) -> None:
        """Create the table with its first rows. For Delta, enable `feature`, which Iceberg always has."""
        values = {"columnMapping.mode": "name"}
        self.write(table, configuration={f"delta.{feature}": values.get(feature, "true")})

    def read_last_delta_action(self, kind: str) -> Any:
        """Return the most recent action of the given kind in the Delta log."""
        lines = (
            line
            for log in sorted(self.path.glob("_delta_log/*.json"))
            for line in log.read_text().splitlines()
        )
        return [action[kind] for action in map(json.loads, lines) if kind in action][-1]

    def commit_delta_actions(self, *actions: Any) -> None:
        """Write `actions` directly to the Delta log, to imitate a commit that only Spark would make."""
        log = self.path / f"_delta_log/{self.load().version() + 1:020}.json"
        log.write_text("\n".join(map(json.dumps, actions)))

    def alter_column(self, column: str, to: str = "", *, add_back: bool = False) -> None:
        """Rename a column to `to` or drop it, without changing data files. `add_back` re-adds it as a new column."""
        if self.format == "iceberg":
            with self.load().update_schema() as change:
                change.rename_column(column, to) if to else change.delete_column(column)
            if add_back:
                self.load().update_schema().union_by_name(build_visits_table().schema).commit()
            return
        metadata = self.read_last_delta_action("metaData")
        schema = json.loads(metadata["schemaString"])
        (field,) = (field for field in schema["fields"] if field["name"] == column)
        if add_back:
            field["metadata"] = {
                "delta.columnMapping.id": 99,
                "delta.columnMapping.physicalName": "col-" + "0" * 36,
            }
            metadata["configuration"]["delta.columnMapping.maxColumnId"] = "99"
        elif to:
            field["name"] = to
        else:
            schema["fields"].remove(field)
        self.commit_delta_actions({"metaData": metadata | {"schemaString": json.dumps(schema)}})

    def soft_delete_first_row(self, email: str = "") -> None:
        """Delete the first row of the newest data file without rewriting the file.

        For Iceberg, the delete file also contains `email` as the deleted row's value.
        """
        if self.format == "delta":
            added = self.read_last_delta_action("add")
            self.commit_delta_actions(
                {"remove": {"path": added["path"], "dataChange": True}},
                {"add": added | {"deletionVector": build_deletion_vector(0)}},
            )
            return

        def build_field(name: str, kind: Any, number: int) -> Any:
            return pa.field(name, kind, metadata={"PARQUET:field_id": str(number)})

        row = build_field("row", pa.struct([build_field("email", pa.string(), 2)]), 2147483544)
        schema = pa.schema(
            [
                build_field("file_path", pa.string(), 2147483546),
                build_field("pos", pa.int64(), 2147483545),
                row,
            ]
        )
        path = self.path / "data/deletes.parquet"
        pq.write_table(
            pa.table([[f"file://{self.list_data_files()[-1]}"], [0], [{"email": email}]], schema=schema), path
        )
        deletes = manifest.DataFile.from_args(
            content=manifest.DataFileContent.POSITION_DELETES,
            file_path=f"file://{path}",
            file_format=manifest.FileFormat.PARQUET,
            partition=manifest.Record(),
            record_count=1,
            file_size_in_bytes=path.stat().st_size,
        )
        deletes.spec_id = 0
        with pytest.MonkeyPatch.context() as patch, self.load().transaction() as change:
            patch.setattr(manifest.ManifestWriterV2, "content", lambda _: manifest.ManifestContent.DELETES)
            change.update_snapshot().fast_append().append_data_file(deletes).commit()

    def run_suggested_statement(self, statement: str) -> None:
        """Execute a Python statement that Comity suggested in a message, with `table` bound to this table."""
        exec(statement, {"table": self.load(), "pyarrow": pa, "write_deltalake": deltalake.write_deltalake})  # noqa: S102


def build_deletion_vector(row):
    """Build an inline Delta deletion vector for one row, as a Z85-encoded roaring bitmap.

    The `deltalake` package doesn't write deletion vectors.
    """
    data = struct.pack("<IQIIIHHIH", 1681511377, 1, 0, 12346, 1, 0, 0, 16, row)
    digits = string.digits + string.ascii_letters + ".-:+=^!/*?&<>()[]{}@%$#"
    words = struct.unpack(">9I", data.ljust(36, b"\0"))
    text = "".join(digits[word // 85**exponent % 85] for word in words for exponent in range(4, -1, -1))
    return {"storageType": "i", "pathOrInlineDv": text, "sizeInBytes": len(data), "cardinality": 1}


def write_governed_table(node, stored, table, *, purpose="study", save=None, **options):
    output = comity.Asset(stored.asset, load=stored.load, save=save or stored.write, **options)
    with comity.step(outputs=[output], home=node.home, code_root=CODE, purpose=purpose) as step:
        assert table is not None, "the block has run"
        step.write(stored.asset, table)
    return step.versions[0]


def read_governed_ids(node, stored, **options):
    inputs = [comity.Asset(stored.asset, load=stored.load, **options)]
    with comity.step(inputs=inputs, home=node.home, code_root=CODE, purpose="study") as step:
        return sorted(step.read(stored.asset)["id"])
