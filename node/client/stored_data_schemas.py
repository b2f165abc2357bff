"""Defines the API types that relate records to stored data: gaps, relations, and input evidence.

These types contain only names, digests, and counts, never values from a table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

PARTITIONS_PER_REQUEST_MAX: Final = 1_000
"""The maximum number of asset partitions in one request about stored data."""

INSPECTION: Final = ("comity", "inspect")
"""The orchestrator and step with which `comity inspect` has the node predict the permits for stored data."""

GapKind: TypeAlias = Literal[
    "audit_mode", "lost_write", "hash_mismatch", "view_source", "unfinished_start", "restore"
]
BLOCKING_GAPS: Final[frozenset[GapKind]] = frozenset(
    {"audit_mode", "lost_write", "hash_mismatch", "view_source"}
)
"""The gaps that block an unhashed read. The others only warn, because compliant pipelines cause them too."""


@dataclass(frozen=True, slots=True)
class RecordGap:
    """A reason to think that an asset's data was written after its record. A new governed write closes the gap."""

    kind: GapKind
    asset: str
    """The fully qualified ID of the asset that may have been written. For `view_source`, this is the view's source."""
    message: str
    """What may have happened, as a sentence."""
    advice: str
    """How to close the gap, as a sentence."""

    @property
    def is_blocking(self) -> bool:
        return self.kind in BLOCKING_GAPS


@dataclass(frozen=True, slots=True)
class PartitionName:
    """One partition of an asset, named as in a step's request. `partition` is empty for an unpartitioned asset."""

    asset: str
    partition: str = ""


@dataclass(frozen=True, slots=True)
class Relation:
    """A table or view that dbt builds."""

    warehouse: str
    """The adapter and the host, account, or file in dbt's profile, such as `postgres://db:5432`."""
    database: str
    schema: str
    identifier: str
    target: str = ""
    """The dbt target that resolves to this relation, if it is known. It isn't part of the relation's identity."""
    file: str = ""
    """The absolute URI of a DuckDB file. It isn't part of the identity either, because projects get moved."""
    region: str = ""
    """The AWS region of an Athena table. Empty if an earlier release reported the relation."""

    @property
    def adapter(self) -> str:
        return self.warehouse.partition("://")[0]

    @property
    def location(self) -> str:
        """The scope in which the relation's name is unique.

        This differs from `warehouse` for BigQuery and Athena, where that field identifies a target's default project or
        staging directory. It is derived, so that it also applies to what earlier releases have stored or still send.
        """
        if self.adapter == "bigquery" or self.region:
            return f"{self.adapter}://{self.region}"
        return self.warehouse

    @property
    def name(self) -> str:
        return ".".join(filter(None, (self.database, self.schema, self.identifier)))

    @property
    def key(self) -> str:
        """The relation's identity. Case is ignored, as it is in the unquoted names of most warehouses."""
        return f"{self.location} {self.name}".casefold()

    def is_in_warehouse_of(self, other: Relation) -> bool:
        """Compare the locations. If an Athena relation has no region, only the staging directories can be compared."""
        if bool(self.region) != bool(other.region):
            return self.warehouse == other.warehouse
        return self.location.casefold() == other.location.casefold()

    def is_same(self, other: Relation) -> bool:
        return self.name.casefold() == other.name.casefold() and self.is_in_warehouse_of(other)

    def is_possibly_same(self, other: Relation) -> bool:
        """Check whether a write to this relation may replace `other`. An unknown Athena region may be any region."""
        if self.adapter == other.adapter == "athena" and not (self.region and other.region):
            return self.name.casefold() == other.name.casefold()
        return self.is_same(other)

    def describe(self, other: Relation | None = None) -> str:
        """Format the relation for a message, including its warehouse if `other` has the same name."""
        warehouse = f" in {self.location}" if other is not None and other.name == self.name else ""
        return self.name + warehouse + (f" (dbt target {self.target})" if self.target else "")


@dataclass(frozen=True, slots=True)
class Protection:
    """A column that a permit withheld from a relation or replaced in it, or another rule that it applied."""

    kind: Literal["withheld", "replaced", "rule"]
    description: str
    column: str = ""


EXPORT_PROTECTION: Final = Protection("rule", "its status as an export")


@dataclass(frozen=True, slots=True)
class RelationBuild:
    """Where and how dbt built a version."""

    relation: Relation
    model: str
    """dbt's unique ID for the model."""
    protections: list[Protection] = field(default_factory=list[Protection])
    columns: list[str] = field(default_factory=list[str])
    """If there are protections, the case-folded columns of the model's query, including the withheld ones."""
    definition: str = ""
    """For a relation that stores its query, such as a materialized view, a digest of that query if it is known."""
    other_relations: list[Relation] = field(default_factory=list[Relation])
    """The relations that the step built earlier under the same permit, as in a loop over the targets of tenants."""
    hook_digests: list[str] = field(default_factory=list[str])
    """Set by the node: the table's content digests after the hooks of recent dbt commands, oldest first."""
    is_hook_written: bool = False
    """Set by the node: whether hooks have changed the table since this build, even if it has protections."""
    parents: list[str] = field(default_factory=list[str])
    """For an export, dbt's unique IDs for the nodes that its model reads."""
    untraced_keys: str | None = None
    """If the rows passed through code that Comity can't trace, the hex keys of the personal columns upstream."""
    ends_hook_writes: bool = False
    """Whether other nodes' hooks once wrote the table, but no longer do, and this build has accounted for its rows."""
    view_definition: str = ""
    """For a view, a digest of the query that the database stores, if that is known."""
    table_digest: str = ""
    """If a partition was built and its rows are masked or filtered, the content digest of the whole table."""


@dataclass(frozen=True, slots=True)
class WriteEvidence:
    """What a pipeline knows, and the node may not, about the writes that affect an asset."""

    view_sources: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """If the asset is a view, the assets that it reads directly, and the same for each view among those."""
    lost_writes: list[PartitionName] = field(default_factory=list[PartitionName])
    """The partitions of the asset, or of the view's sources, whose latest write has a record that a restore lost."""
    hash_mismatches: list[PartitionName] = field(default_factory=list[PartitionName])
    """The partitions of the asset, or of the view's sources, that the step has hashed and found to differ from their
    latest records. The node applies these to this step only.
    """
    recomputed: list[str] = field(default_factory=list[str])
    """If the asset depends on its own earlier partitions, those that the step writes too, and so doesn't rely on."""


EvidenceKind: TypeAlias = Literal["hashed", "hash_on_read", "unhashed"]


@dataclass(frozen=True, slots=True)
class InputEvidence:
    """Why a step may rely on an input's record.

    `hashed` means that the node has accepted the input's digest, and `hash_on_read` that the step will submit the
    digest before it uses the data. Both count as `unhashed` if the record has no digest.
    """

    asset: str
    kind: EvidenceKind
    is_waived: bool = False
    """Whether the user accepts the input unhashed even if its record has a gap, unless it is an export's input."""
    writes: WriteEvidence = field(default_factory=WriteEvidence)


@dataclass(frozen=True, slots=True)
class ListReport:
    """What a step has seen that casts doubt on a filter list's record, or confirms it.

    `pending` means that the step's own run writes the list too, but hadn't recorded it in time. `differs` means that
    the stored list doesn't match the record. `unreadable` means that the location that the step's project declares for
    the list is missing or can't be read. `matches` means that the step found the recorded list, and no differing copy.
    """

    asset: str
    state: Literal["pending", "differs", "unreadable", "matches"]


InspectionStatus: TypeAlias = Literal["matches", "columns_match", "changed", "violates", "unreadable"]
INSPECTION_LABELS: Final[dict[InspectionStatus, str]] = {
    "matches": "matches its record",
    "columns_match": "columns match (content not compared)",
    "unreadable": "could not be read",
    "changed": "changed without a record",
    "violates": "violates the current policy",
}
"""How each status is displayed, from best to worst. An asset has the worst status of its partitions."""
FAILED_INSPECTIONS: Final[frozenset[InspectionStatus]] = frozenset({"unreadable", "changed", "violates"})
UNFINISHED_BUILD_REASON: Final = (
    "A governed dbt build started after that record, and may have stored these rows without recording them."
)


def get_inspection_label(status: InspectionStatus, reason: str) -> str:
    """Return how a result is displayed, without blaming another program for what a governed build may have done."""
    if status == "changed" and UNFINISHED_BUILD_REASON in reason:
        return "changed after an unfinished build"
    return INSPECTION_LABELS[status]


def explain_pending_list(name: str) -> tuple[str, str]:
    """Return the message and the hint for a list in the state `pending`."""
    message = f"This run also writes the list {name}, but hadn't recorded it when this step began."
    hint = (
        f"If the step for {name} failed, fix it. Otherwise, add {name} to the filtered asset's `deps`, or in dbt"
        " to the model's sources. Then start a new run, and include the export and the assets in between."
    )
    return message, hint
