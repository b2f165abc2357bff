"""Defines the API types for exports: the terms that a step applies, and the columns that it reports.

These types contain only names and counts, never values from a table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.node.client.column_schemas import ColumnShape
from comity.protocol.decision_inputs.column_classes import filter_listed_columns

UNCLASSIFIED_MARKER: Final = " is unclassified:"
"""The text after the asset's name in the node's warning. Steps use it to combine these warnings, so don't reword it."""

ExportKind: TypeAlias = Literal["unplaced", "unlisted", "listed", "any", "open"]
"""How a policy treats an export, ordered from strictest to most permissive.

- `unplaced`: the asset looks like an export, but has no policy entry of its own.
- `unlisted`: its data class is closed, and its entry has no `keep` allowlist.
- `listed`: its entry has a `keep` allowlist.
- `any`: its entry has `keep = ["*"]`.
- `open`: its data class is `outgoing`, and its policy is not closed.
"""
EXPORT_KINDS: Final[tuple[ExportKind, ...]] = ("unplaced", "unlisted", "listed", "any", "open")
ReaderStatus: TypeAlias = Literal["unknown", "none", "declared", "observed"]
"""What is known about an asset's downstream readers. `declared` and `none` are reported by the asset's own code
location. `observed` means that a step elsewhere has read the asset.
"""
OUTGOING: Final = "outgoing"
"""The data class of exports."""
REVIEW_COMMAND: Final = "comity policy review"
ALL_WITHHELD_FIX: Final = (
    "In its entry, move at least one column from `withhold` to `keep`, `mask`, or `keep_personal`, and publish the"
    ' policy. If the asset is not an export, remove `keep` and `withhold`, and set data_class = "internal"'
)


@dataclass(frozen=True, slots=True)
class ExportTerms:
    """The terms for a permitted output that is exported from the organization."""

    kind: ExportKind
    personal: dict[str, str] = field(default_factory=dict[str, str])
    """The allowlisted columns that block the step because they are personal, each with the asset that its class came
    from.
    """
    unsearched: list[str] = field(default_factory=list[str])
    """The columns whose values are not scanned, which are those in `keep_personal` and `plain`."""
    is_whole: bool = False
    """True if no rule withholds an allowlisted column or a class in the inputs."""
    is_unseen: bool = False
    """Always false in responses. The step sets it for a result that it sends without Comity inspecting it."""
    withhold: list[str] = field(default_factory=list[str], compare=False)
    """The columns that were explicitly marked as withheld."""
    noted: list[str] = field(default_factory=list[str], compare=False)
    """The columns that the node has already profiled from enough rows."""
    review: str = field(default=REVIEW_COMMAND, compare=False)
    """The command for reviewing the columns in the coalition that set these terms."""
    decided: dict[str, list[str]] = field(default_factory=dict[str, list[str]], compare=False)
    """The columns listed in each coalition's policy, keyed by that coalition's review command."""
    shared_in: list[str] = field(default_factory=list[str], compare=False)
    """The multi-member coalitions whose policies have a `keep` list for the asset, formatted as command arguments."""
    handled: dict[str, list[str]] = field(default_factory=dict[str, list[str]], compare=False)
    """The columns that each policy with a `keep` list replaces or exempts from the PII scan. The keys are as in
    `shared_in`, or empty for your organization's own policy.
    """
    harmless: list[str] = field(default_factory=list[str], compare=False, repr=False)
    """Always empty in responses. The step reads these values from its project's policy."""

    @property
    def has_allowlist(self) -> bool:
        """Whether only the columns listed in the permit may be written. Column names are matched case-insensitively."""
        return self.kind in ("unplaced", "unlisted", "listed")

    def format_review_commands(self, columns: list[str]) -> str:
        """Format the `comity policy review` commands that the user must run to decide on an export's `columns`.

        There is one command, enclosed in backticks, for each coalition whose policy is missing any of the columns.
        """
        commands = [
            review
            for review, listed_columns in self.decided.items()
            if filter_listed_columns(columns, listed_columns) != columns
        ]
        return " and ".join(f"`{review}`" for review in commands or [self.review])

    def list_policies_to_change(self, columns: list[str]) -> list[str]:
        """Return the keys in `handled` of the policies that have no setting for one of these personal columns."""
        lacking = [
            key for key, names in self.handled.items() if filter_listed_columns(columns, names) != columns
        ]
        # `handled` is empty if no policy has a `keep` list.
        return sorted(lacking or self.handled or ["", *self.shared_in])

    @property
    def is_scanned_for_pii(self) -> bool:
        return self.kind in ("listed", "any", "open") and not self.is_unseen


@dataclass(frozen=True, slots=True)
class UpstreamAllowance:
    """Columns that a coalition's policy allows in an export, but withholds from an output that reads the export."""

    coalition: str
    withheld: list[str]
    allowed: list[str]
    """The export's other allowlisted columns."""
    lacks_entry: bool = False
    """Whether the output has no entry of its own in the coalition. If so, losing a column fails the step."""
    data_class: str = OUTGOING
    """The data class with which an entry for the output would keep the output's current protections."""
    unseals: bool = False
    """Whether an entry with that class would nevertheless stop the output from being sealed."""


@dataclass(frozen=True, slots=True)
class ReturnedColumns:
    """The columns that a step returned for an output, before Comity removed any."""

    asset: str
    columns: list[str]
    shapes: list[ColumnShape] = field(default_factory=list[ColumnShape])
    """The column profiles that the step measured. The node retains earlier profiles for the other columns."""
    inputs: list[str] = field(default_factory=list[str])
    """The assets that the output is derived from."""
    sources: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The input columns referenced by each column's definition or SQL, keyed by column."""
    personal: list[str] = field(default_factory=list[str])
    """The allowlisted columns that blocked the step because they are personal."""
    sign: str = ""
    """Why the asset looks like an export."""
    own_writes: list[str] = field(default_factory=list[str])
    """Calls in the step's code that appear to write or upload data directly, such as `to_csv in definitions.py:14`."""
    is_unseen: bool = False
    """Whether the step returned no table."""
    reader: ReaderStatus = "unknown"
    """What the node knows about the asset's downstream readers. Ignored in requests."""
    warnings: list[str] = field(default_factory=list[str])
    """Warnings for the step's log. Ignored in requests."""
    exact_entry_in: list[str] = field(default_factory=list[str])
    """The coalitions, by name, in which the asset had an exact entry when the step ran. Ignored in requests."""
    source: str = ""
    """The file or table that `comity export` read."""
    destination: str = ""
    """The file that `comity export` was asked to deliver."""

    @property
    def has_reader(self) -> bool:
        return self.reader in ("declared", "observed")

    @property
    def has_result(self) -> bool:
        """Whether a step has reported what it returned for this asset.

        If not, this object contains only what the node knows about the asset's downstream readers.
        """
        return bool(self.columns or self.sign or self.is_unseen) or self.reader == "unknown"


@dataclass(frozen=True, slots=True)
class DirectWriteRequest:
    """Asks whether an asset that appears to write or upload data directly needs a policy entry of its own."""

    asset: str
    inputs: list[str]
    columns: list[str]
    """The asset's columns, as far as they are known, and the columns that they are derived from."""
    only_columns: bool = False
    """Whether only `columns` are written, as by an IO manager. Otherwise, the step may write any of its inputs."""
    environment: str = ""
    """The environment in which the step runs. Empty for production."""
    dataset: tuple[str, str] | None = None
    """The namespace and name of the asset's file or table. The node looks for exports written there."""
    sent_with: list[str] = field(default_factory=list[str])
    """If the asset is an input of a step without outputs, all of that step's inputs."""
    is_uploaded: bool = False
    """Whether that step uploads data, and doesn't only write a local file."""
    is_own_file: bool = False
    """Whether the asset goes to a file or `save` function of its own."""


@dataclass(frozen=True, slots=True)
class DirectWriteResponse:
    """The personal data that a direct write could send. Every field is empty if the asset needs no entry."""

    columns: list[str] = field(default_factory=list[str])
    """The asset's own personal columns."""
    inputs: list[str] = field(default_factory=list[str])
    """The inputs that have personal columns."""
    renamed: dict[str, str] = field(default_factory=dict[str, str])
    """The names of closed exports, each mapped to the asset or input that has the same inputs and similar columns,
    or the same location.
    """
    asset: str = ""
    """The asset's fully qualified ID."""
    export: str = ""
    """An export in `sent_with`. The step is then an upload, so the asset's own `internal` entry doesn't exempt it."""
    has_entry: bool = False
    """Whether the asset has an entry of its own, and counts only because a step without outputs sends it."""
    is_enforced: bool = False
    """Whether an export in `renamed` is outside audit mode, so that its successor is stopped even in audit mode."""
