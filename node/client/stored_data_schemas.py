"""Defines the API types that relate records to stored data: gaps, input evidence, adoption plans, and inspections.

These types contain only names, digests, and counts, never values from a table.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.node.client.reason_schemas import CodedReason

PARTITIONS_PER_REQUEST_MAX: Final = 1_000
"""The maximum number of asset partitions in one request about stored data."""

INSPECTION: Final = ("comity", "inspect")
"""The orchestrator and step with which `comity inspect` has the node predict the permits for stored data."""

GapKind: TypeAlias = Literal["audit_mode", "lost_write", "view_source", "unfinished_start", "restore"]
BLOCKING_GAPS: Final[frozenset[GapKind]] = frozenset({"audit_mode", "lost_write", "view_source"})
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

    @property
    def name(self) -> str:
        return ".".join(filter(None, (self.database, self.schema, self.identifier)))

    @property
    def key(self) -> str:
        """The relation's identity. Case is ignored, as it is in the unquoted names of most warehouses."""
        return f"{self.warehouse} {self.name}".casefold()

    def describe(self, other: Relation | None = None) -> str:
        """Format the relation for a message, including its warehouse if `other` has the same name."""
        warehouse = f" in {self.warehouse}" if other is not None and other.name == self.name else ""
        return self.name + warehouse + (f" (dbt target {self.target})" if self.target else "")


@dataclass(frozen=True, slots=True)
class Protection:
    """A column that a permit withheld from a relation or replaced in it, or another rule that it applied."""

    kind: Literal["withheld", "replaced", "rule"]
    description: str
    column: str = ""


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


@dataclass(frozen=True, slots=True)
class WriteEvidence:
    """What a pipeline knows, and the node may not, about the writes that affect an asset."""

    view_sources: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """If the asset is a view, the assets that it reads directly, and the same for each view among those."""
    lost_writes: list[PartitionName] = field(default_factory=list[PartitionName])
    """The partitions of the asset, or of the view's sources, whose latest write has a record that a restore lost."""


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
class LatestRecordsRequest:
    """A request for the latest records of up to 1,000 partitions."""

    partitions: list[PartitionName]
    credential: str = ""
    """The credential or preview, as in `StepRequest`. It determines the environment."""
    with_refusals: bool = False
    """Whether to fill in `is_refused`, which evaluates each version's intent again."""


@dataclass(frozen=True, slots=True)
class LatestRecord:
    """What the latest record of a partition says about its data."""

    excluded: Literal["", "ungoverned", "partner", "outside_of_token"] = ""
    """Why the caller can neither adopt nor inspect the partition. If this is set, the other fields are empty."""
    actuation: str = ""
    """The ID of the materialization record. Empty if there is none."""
    digest: str = ""
    """The content digest. Empty if the record has none."""
    size: int = 0
    media_type: str = ""
    columns: list[str] = field(default_factory=list[str])
    restrictions: list[CodedReason] = field(default_factory=list[CodedReason])
    """The masks, row filters, and group sizes that were applied to the data or to its inputs."""
    is_sealed: bool = False
    is_checked: bool = False
    """Whether a governed step wrote the version under the rules that still apply, so that matching data complies."""
    is_refused: bool = False
    """Whether the current rules would refuse the step that wrote the version. Set only on request."""
    is_adopted: bool = False
    has_older_rules: bool = False
    """Whether the rules may have changed since the version was recorded."""
    purpose: str = ""
    rolled_back_digest: str = ""
    """The content digest of a newer version that was rolled back, which the store may still contain."""
    limits_columns: bool = False
    """Whether its permit excluded any columns, which may then remain in a database table as empty placeholders."""


@dataclass(frozen=True, slots=True)
class LatestRecordsResponse:
    """The latest record of each requested partition, in the same order."""

    records: list[LatestRecord]
    realm: str
    """The environment that the records were looked up in."""
    restore_periods: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The periods whose records may be lost, as in `StepResponse`."""


@dataclass(frozen=True, slots=True)
class AdoptionCandidate:
    """A partition's stored data, as measured by `comity adopt`."""

    asset: str
    partition: str = ""
    digest: str = ""
    """The content digest. Empty if the data can't be hashed."""
    size: int = 0
    is_readable: bool = True
    """Whether Comity can open the data at all."""
    is_external: bool = False
    """Whether the project only reads the asset, and so can't rebuild it."""
    is_compacted: bool = False
    """Whether a Delta or Iceberg table has new files, but exactly the rows of its latest record."""
    has_other_columns: bool = False
    """Whether a table without a content hash has gained or lost columns since its latest record."""
    has_subject: bool = False
    """Whether the asset declares a data subject column, as a filter list does."""
    writes: WriteEvidence = field(default_factory=WriteEvidence)


@dataclass(frozen=True, slots=True)
class ProjectGraph:
    """What a project declares about the origin of its assets. The node uses this only to refuse an adoption."""

    parents: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The assets that each asset reads directly."""
    untraced: list[str] = field(default_factory=list[str])
    """The assets that may contain renamed copies of classified columns, which no SQL or column lineage reveals."""
    changed: list[str] = field(default_factory=list[str])
    """The assets whose data was found to differ from their records."""


@dataclass(frozen=True, slots=True)
class AdoptionPlanRequest:
    """A request to decide which of up to 1,000 partitions can be adopted."""

    candidates: list[AdoptionCandidate]
    graph: ProjectGraph = field(default_factory=ProjectGraph)
    credential: str = ""
    """The credential or preview, as in `StepRequest`."""


@dataclass(frozen=True, slots=True)
class AdoptionPlan:
    """Whether a partition's record is current, its data can be adopted, or it must be rebuilt."""

    action: Literal["current", "adopt", "rebuild"]
    reason: str = ""
    """For `rebuild`, why the data can't be adopted and what to do."""
    has_filter_lists: bool = False
    """Whether a filter list applies to the asset. The list must then be adopted first."""


InspectionStatus: TypeAlias = Literal["matches", "columns_match", "changed", "violates", "unreadable"]
INSPECTION_LABELS: Final[dict[InspectionStatus, str]] = {
    "matches": "matches its record",
    "columns_match": "columns match (content not compared)",
    "unreadable": "could not be read",
    "changed": "changed outside Comity",
    "violates": "violates the current policy",
}
"""How each status is displayed, from best to worst. An asset has the worst status of its partitions."""
FAILED_INSPECTIONS: Final[frozenset[InspectionStatus]] = frozenset({"unreadable", "changed", "violates"})


@dataclass(frozen=True, slots=True)
class InspectionResult:
    """How one partition's stored data compared with its record and with the current policy."""

    asset: str
    status: InspectionStatus
    partition: str = ""
    actuation: str = ""
    """The ID of the record that the data was compared with. Empty if the partition has no record."""
    reason: str = ""
    """For a failed inspection, what was found."""
    unchecked: list[str] = field(default_factory=list[str])
    """What the inspection couldn't check, such as list filters and sealed data."""
    columns: list[str] = field(default_factory=list[str])
    """The stored columns that contain values but that the policy withholds."""


@dataclass(frozen=True, slots=True)
class InspectionsRequest:
    """The results of inspecting up to 1,000 partitions. The node displays them, and decides nothing from them."""

    results: list[InspectionResult]
    realm: str = ""
    """The environment, from `LatestRecordsResponse`. Defaults to that of runs that specify no credential."""
    finished_runs: list[str] = field(default_factory=list[str])
    """The runs from an earlier response's `writing_runs` that have ended, and so are no longer writing."""


@dataclass(frozen=True, slots=True)
class InspectionsResponse:
    """The results that the node ignored, because a step wrote or was writing the partition during the inspection."""

    ignored: list[PartitionName] = field(default_factory=list[PartitionName])
    writing_runs: list[str] = field(default_factory=list[str])
    """The runs that started to write those partitions, and have reported neither a result nor a failure."""
