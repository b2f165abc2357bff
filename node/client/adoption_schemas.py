"""Defines the API types of `comity adopt` and `comity inspect`, which most steps don't have to import."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from comity.node.client.reason_schemas import CodedReason
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.node.client.stored_data_schemas import InspectionStatus, PartitionName, Relation, WriteEvidence


@dataclass(frozen=True, slots=True)
class LatestRecordsRequest:
    """A request for the latest records of up to 1,000 partitions."""

    partitions: list[PartitionName]
    credential: str = ""
    """The credential or preview, as in `StepRequest`. It determines the environment."""
    with_refusals: bool = False
    """Whether to fill in `is_refused`, which evaluates each version's intent again."""
    with_relations: bool = False
    """Whether to fill in `known`."""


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
    is_stored_list: bool = False
    """Whether a rule filters with the asset, unless `comity export --list`, which stores nothing, last recorded it."""
    has_unfinished_build: bool = False
    """Whether dbt built and hashed the version, and a later build has started without recording a result."""


@dataclass(frozen=True, slots=True)
class HookWrite:
    """The content digests of a dbt model's table before and after hooks wrote it. Neither is signed."""

    relation: Relation
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class RememberedExport:
    """A relation into which an export was built, with the record of that build."""

    asset: str
    model: str
    """dbt's unique ID for the model, which the project may no longer have."""
    relation: Relation
    record: LatestRecord
    partition: str = ""
    is_latest: bool = False
    """Whether the record is also the latest one of its partition."""
    masked_columns: list[str] = field(default_factory=list[str])
    """The case-folded columns whose values that build replaced."""
    column_notes: list[ColumnAnnotationSpec] = field(default_factory=list[ColumnAnnotationSpec])
    """The classes and source columns that the build declared, including those of withheld columns."""


@dataclass(frozen=True, slots=True)
class KnownRelations:
    """What the node remembers about the dbt relations of one environment, for `comity inspect`."""

    relations: list[Relation] = field(default_factory=list[Relation])
    """Every relation that has had a record."""
    exports: list[RememberedExport] = field(default_factory=list[RememberedExport])
    hook_writes: list[HookWrite] = field(default_factory=list[HookWrite])
    """For each table that only hooks have changed, the digest in its record and the one after the latest hooks."""


@dataclass(frozen=True, slots=True)
class LatestRecordsResponse:
    """The latest record of each requested partition, in the same order."""

    records: list[LatestRecord]
    realm: str
    """The environment that the records were looked up in."""
    restore_periods: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """The periods whose records may be lost, as in `StepResponse`."""
    known: KnownRelations | None = None
    """The environment's dbt relations. Set only on request."""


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
    relation: Relation | None = None
    """For a dbt model, its table or view."""


@dataclass(frozen=True, slots=True)
class ProjectGraph:
    """What a project declares about the origin of its assets. The node uses this only to refuse an adoption."""

    parents: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The assets that each asset reads directly."""
    untraced: list[str] = field(default_factory=list[str])
    """The assets that may contain renamed copies of classified columns, which no SQL or column lineage reveals."""
    changed: list[str] = field(default_factory=list[str])
    """The assets whose data was found to differ from their records."""
    uncompiled: list[str] = field(default_factory=list[str])
    """The dbt models downstream of classified columns whose lineage needs compiled SQL that Comity hasn't seen."""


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
    is_overwritten: bool = False
    """Whether the recorded table itself has changed, or can't be shown to be unchanged and violates the policy."""


@dataclass(frozen=True, slots=True)
class InspectionsRequest:
    """The results of inspecting up to 1,000 partitions. A worker's results are only displayed."""

    results: list[InspectionResult]
    realm: str = ""
    """The environment, from `LatestRecordsResponse`. Defaults to that of runs that specify no credential."""
    finished_runs: list[str] = field(default_factory=list[str])
    """The runs from an earlier response's `writing_runs` that have ended, and so are no longer writing."""
    hook_writes: list[HookWrite] = field(default_factory=list[HookWrite])
    """Up to 1,000 writes by the hooks of a governed dbt command, for later inspections to accept."""


@dataclass(frozen=True, slots=True)
class InspectionsResponse:
    """The results that the node ignored, because a step wrote or was writing the partition during the inspection."""

    ignored: list[PartitionName] = field(default_factory=list[PartitionName])
    writing_runs: list[str] = field(default_factory=list[str])
    """The runs that started to write those partitions, and have reported neither a result nor a failure."""
