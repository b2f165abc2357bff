"""Defines the API types that list exports and their columns, for `comity policy review`, the doctor, and the web UI.

These types contain only names and counts, never values from a table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from comity.node.client.column_schemas import ColumnShape
from comity.node.client.export_schemas import REVIEW_COMMAND, ExportKind
from comity.node.client.stored_data_responses import StoredDataWarning

ColumnState: TypeAlias = Literal["kept", "kept_personal", "replaced", "withheld", "undecided"]


@dataclass(frozen=True, slots=True)
class ExportColumn:
    """A column that an export returned or that its entry lists, under the active policy."""

    name: str
    state: ColumnState
    """`undecided` if the entry does not list the column, or if the column is kept even though it is personal."""
    shape: ColumnShape | None = None
    is_personal: bool = False
    sources: list[str] = field(default_factory=list[str])
    """The input columns that it is derived from, as `asset.column`. The suffix ` (assumed)` means that no record
    lists the input's columns. If that is true of several inputs, `asset` is a description such as `(a or b)`.
    """
    has_stopped: bool = False
    """Whether this column blocked the last run. Its profile may be older than that run."""


@dataclass(frozen=True, slots=True)
class ExportState:
    """One of your organization's assets that is or looks like an export, with its columns."""

    asset: str
    """The fully qualified asset ID."""
    kind: ExportKind
    columns: list[ExportColumn]
    noted_at: int = 0
    """When a step last reported its columns, or 0 if none has."""
    sign: str = ""
    own_writes: list[str] = field(default_factory=list[str])
    is_unseen: bool = False
    warnings: list[StoredDataWarning] = field(default_factory=list[StoredDataWarning])
    """Why the stored data may not match `columns`, which describes what the policy does in the next run."""
    inputs: list[str] = field(default_factory=list[str], compare=False)
    """The IDs of the assets that it was last derived from."""
    source: str = field(default="", compare=False)
    """The file or table that `comity export` last read."""
    destination: str = field(default="", compare=False)
    """The file that `comity export` was last asked to deliver."""

    @property
    def is_fully_withheld(self) -> bool:
        return bool(self.columns) and all(column.state == "withheld" for column in self.columns)

    @property
    def is_undecided(self) -> bool:
        """Whether the export still needs a decision in `comity policy review` under the active policy."""
        if self.is_unseen:
            return self.kind in ("unplaced", "open")
        if self.is_fully_withheld:
            return False
        return self.kind not in ("listed", "any") or any(c.state == "undecided" for c in self.columns)


@dataclass(frozen=True, slots=True)
class ExportsResponse:
    """Your organization's exports in one coalition."""

    exports: list[ExportState]
    unread: dict[str, list[str]]
    """The personal columns of assets that are not exports and that no governed step reads, keyed by asset ID."""
    review: str = REVIEW_COMMAND
    """The command for reviewing the exports."""
    unclassified: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The personal columns of unread assets that match only `internal` wildcards in a closed policy, keyed by asset ID.
    """
    inactive: list[str] = field(default_factory=list[str])
    """The IDs of assets omitted from `exports` because they are retired, or have not run since losing their entry."""
