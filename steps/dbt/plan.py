"""The plan that a process of dbt is started with, and the lines that it writes about what it built."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from comity.node.client import CodedReason, PermittedOutput, SourceManifest
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.permit_values import PermitValues
from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError


@dataclass(frozen=True, slots=True)
class DbtPlan:
    """The permits of one run of dbt. Models in neither collection are refused.

    Attributes:
        models: the models, seeds and snapshots that may be built, by dbt's unique ids.
        left_out: the unique ids of models that are not built. Everything that reads them is not built either.
        results: the path of the file to which the process appends a line for each governed model.
        values: the keys and lists that obligations need. A plan with them is removed when it is read.
        without_digest: the unique ids of models whose `comity.Table` has `digest=False`.
        sources: the code that the intent names, by dbt's unique ids.
        in_audit_mode: whether dbt builds as it would alone. Only the columns of `models` are noted then.
        stopped: by unique id, the exports whose listed columns are all personal. They have no permit, and fail the run.
    """

    models: dict[str, PermittedOutput]
    left_out: list[str]
    results: str
    values: PermitValues | None = None
    without_digest: list[str] = field(default_factory=list[str])
    sources: SourceManifest = field(default_factory=SourceManifest)
    in_audit_mode: bool = False
    stopped: dict[str, CodedReason] = field(default_factory=dict[str, CodedReason])


@dataclass(frozen=True, slots=True)
class ModelResult:
    """A governed model that was built, or refused because of its permit.

    The fields from `digest` to `bound_by` are those of `storage.port.MeasuredVersion`.

    Attributes:
        model: dbt's unique id.
        columns: the permitted columns of the relation.
        columns_withheld: the columns that the model would have without its permit.
        rows_withheld: the rows that the obligations of the permit removed.
        set_aside: the new name of an older table that had more than the permit allows. Its permitted part was kept.
        dataset: the place of the relation.
        keeps_rows: whether dbt has added to a table that existed.
        warnings: sentences for the log of the run.
        returned: for an export, the columns of its query before the permit was applied.
    """

    model: str
    digest: str
    size: int
    media_type: str
    rows: int
    columns: list[str]
    bound_by: str
    columns_withheld: list[str]
    rows_withheld: int
    problem: CodedReason | None = None
    set_aside: str = ""
    dataset: DatasetLocation | None = None
    keeps_rows: bool = False
    warnings: list[str] = field(default_factory=list[str])
    returned: ReturnedColumns | None = None


def open_private(path: str, flags: int) -> int:
    """Open a file that only its owner can read."""
    return os.open(path, flags, 0o600)


def write_plan(path: Path, plan: DbtPlan) -> None:
    with open(path, "wb", opener=open_private) as file:
        file.write(msgspec.json.encode(plan))


def read_plan(path: Path) -> DbtPlan:
    """Read a plan, or raise `ConfigError`. A file with keys or lists is removed."""
    try:
        plan = msgspec.json.decode(path.read_bytes(), type=DbtPlan)
        if plan.values is not None:
            path.unlink()
    except (OSError, msgspec.DecodeError) as exc:
        raise ConfigError(f"Cannot read the dbt plan file {path}: {exc}") from exc
    return plan


class ModelResultsFile:
    """The lines that processes of dbt have written about what they built. Each line is read once."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offset = 0
        self._built: dict[str, ModelResult] = {}

    def append(self, built: ModelResult) -> None:
        """Append a whole line at once."""
        with open(self.path, "ab", buffering=0, opener=open_private) as file:
            file.write(msgspec.json.encode(built) + b"\n")

    def read_latest(self) -> dict[str, ModelResult]:
        """The results by dbt's unique ids. A model's last line counts. An unreadable file raises `ConfigError`."""
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                for line in file:
                    if not line.endswith(b"\n"):
                        break
                    built = msgspec.json.decode(line, type=ModelResult)
                    self._built[built.model] = built
                    self._offset += len(line)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            raise ConfigError(f"Cannot read the dbt results file {self.path}: {exc}") from exc
        return self._built
