"""Defines the API types with which a step asks the node where dbt models were built, and how they were protected."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.node.client.step_schemas import CodedReason, PermittedOutput
from comity.node.client.stored_data_schemas import GapKind, PartitionName, Relation, RelationBuild

RELATIONS_FILE: Final = "protected-relations.jsonl"
"""The file in the node directory that has one `RelationWrite` per line. The last line about a relation applies."""
RELATIONS_HEADER: Final = b'{"format":1}\n'
"""The first line of that file. Without it, earlier lines may have been lost."""

ExportRole: TypeAlias = Literal["export", "internal", "retired", "undecided"]
"""What the policies say about an asset. It is `undecided` if no entry, or only a default one, matches it."""


@dataclass(frozen=True, slots=True)
class RelationsRequest:
    """A request for what the node remembers about the relations that a step may write or read."""

    outputs: list[str] | None = None
    """The assets that dbt may build, named as in a step's request. None if the step doesn't run dbt."""
    inputs: list[PartitionName] = field(default_factory=list[PartitionName])
    intent: str = ""
    """The step's intent. A worker can look up its inputs, and the sources of the views among them, even if the worker's
    token doesn't cover those assets.
    """
    realm: str = ""
    """The step's preview. Defaults to the environment of runs that specify no credential."""
    with_permits: bool = False
    """Whether to fill in the `permits` and `previous_digest` of each input."""
    with_gaps: bool = False
    """Whether to fill in the `gaps` of each input."""
    defined: list[str] = field(default_factory=list[str])
    """The project's models, for `roles` in the response."""
    retaining: list[str] = field(default_factory=list[str])
    """The outputs of `intent` that may retain rows, for `unrecorded` in the response."""
    with_filtered_outputs: bool = False
    """Whether to fill in `filtered_outputs` for `intent`."""


@dataclass(frozen=True, slots=True)
class RelationWrite:
    """The latest recorded build into a relation, with the name of the asset that it was recorded as."""

    asset: str
    build: RelationBuild

    @property
    def line_key(self) -> tuple[str, str]:
        """What a later line of the relations file must share with this write in order to replace it.

        Earlier releases saved a BigQuery table once for each default project, and each of those lines still applies.
        """
        return self.build.relation.warehouse.casefold(), self.build.relation.key


@dataclass(frozen=True, slots=True)
class EarlierBuild:
    """An earlier version of an input that is still in another relation, as in a blue/green or per-tenant project."""

    relation: Relation
    digest: str
    """The content digest in that version's record. Empty if the record has none."""
    is_equivalent: bool
    """Whether that version is valid, has all protections of the latest version, and has no additional classes."""
    generation: int = 0
    """That version's number. 0 if it belongs to another partition."""


@dataclass(frozen=True, slots=True)
class InputRelation:
    """Where the latest version of an input's partition was built."""

    asset: str
    partition: str
    actuation: str
    digest: str
    """The content digest. Empty if the record has none."""
    relation: Relation | None
    """None if dbt didn't build the version, or built it before Comity 0.7.0."""
    is_protected: bool
    """Whether the version is an export, or had anything withheld from it."""
    restrictions: list[CodedReason]
    """The masks, row filters, and group sizes that were applied to the version or to its inputs."""
    earlier: list[EarlierBuild] = field(default_factory=list[EarlierBuild])
    permits: list[PermittedOutput] = field(default_factory=list[PermittedOutput])
    """The version's permit in each coalition."""
    previous_digest: str = ""
    """The content digest of the version before it, which a blue/green swap moves into the relation."""
    generation: int = 0
    gaps: list[GapKind] = field(default_factory=list[GapKind])
    """The reasons to think that the data was written after this version's record."""
    is_valid: bool = False
    """Whether the version is still in `relation`, isn't blocked, and meets the current policy. Needs `with_permits`."""
    column_classes: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The classes of each column in the version's record. Needs `with_permits`."""
    rows: int = 0
    """If the version is a view, the row count in its record. The next four fields are also set only for a view."""
    columns: list[str] = field(default_factory=list[str])
    view_definition: str = ""
    """As in `RelationBuild`."""
    view_sources: list[str] = field(default_factory=list[str])
    """The IDs of the assets that the view reads directly."""
    has_unrecorded_source: bool = False
    """Whether a `view_source` gap is due to a partitioned source, or a write without a record. Needs `with_gaps`."""
    is_being_written: bool = False
    """Whether a step, which may be the caller, holds a lease to write the asset. Set only if `gaps` has any."""
    is_superseded: bool = False
    """Whether dbt has since written the table under a record that this one can't stand in for.

    That is a partition of an unpartitioned version, the reverse, or another partition with additional column classes.
    """
    hashed_tables: list[RelationWrite] = field(default_factory=list[RelationWrite])
    """The builds with a `table_digest`, of the asset or of the tables behind it, unless a step is writing them."""

    def find_generation(self, relation: Relation) -> int:
        """Return the version that a reader of `relation` can cite, or 0 if there is none."""
        if not self.is_elsewhere(relation):
            return self.generation
        earlier = self.find_earlier_build(relation)
        return earlier.generation if earlier and earlier.is_equivalent else 0

    def can_cite(self, generation: int) -> bool:
        return generation in (
            self.generation,
            *(build.generation for build in self.earlier if build.is_equivalent),
        )

    def find_earlier_build(self, relation: Relation) -> EarlierBuild | None:
        return next((build for build in self.earlier if build.relation.is_same(relation)), None)

    def is_elsewhere(self, relation: Relation) -> bool:
        """Check whether the version is known to have been built into a different relation."""
        return self.relation is not None and not self.relation.is_same(relation)

    def can_describe(self, relation: Relation) -> bool:
        """Check whether a reader of `relation` can rely on the protections and classes in this version's record."""
        if not self.is_elsewhere(relation):
            return True
        if earlier := self.find_earlier_build(relation):
            return earlier.is_equivalent
        return not (self.is_protected or self.restrictions)


@dataclass(frozen=True, slots=True)
class UntracedBuild:
    """A build of a dbt model whose classes are known only once it has stored its rows, or of a view in an export.

    Attributes:
        name: A random name for this attempt.
        query: The digest of the compiled SQL, or an empty string if it was traced before the build.
        settings: The digest of the variables with which that SQL was compiled.
        inputs: dbt's unique IDs of the nodes whose values untraced code may copy.
        is_rejected: Whether the database has rejected the build, which then stored nothing.
        left_digest: For a build that began with the recorded rows and failed, the table's content digest afterward.
        view: For a view that is an export, or that an export shows, its relation.
    """

    name: str
    query: str = ""
    settings: str = ""
    inputs: list[str] = field(default_factory=list[str])
    is_rejected: bool = False
    left_digest: str = ""
    view: Relation | None = None


@dataclass(frozen=True, slots=True)
class UnrecordedBuilds:
    """The builds of a table that started after its latest record, and may have stored rows without one."""

    keys_by_class: dict[str, list[str]]
    """The hex keys of the columns that had each class in those builds' permits. An empty key matches every column."""
    has_other_code: bool
    """Whether any of those builds may have run other code than the requesting step."""
    untraced: list[UntracedBuild] = field(default_factory=list[UntracedBuild])
    """Those of the builds whose permits may lack a class."""
    recorded: InputRelation | None = None
    """The latest version. For a partitioned table, it has the whole table's digest, or is None without one."""
    is_known: bool = True
    """Whether the node knows of any such build. If not, only a hash can reveal one, such as a run of plain dbt."""
    relations: list[Relation] = field(default_factory=list[Relation])
    """The relations whose latest recorded build was of this asset, in any partition."""


@dataclass(frozen=True, slots=True)
class RelationsResponse:
    """The node's local state about dbt relations. None of it is signed or sent to other members."""

    production_targets: list[str] = field(default_factory=list[str])
    """The only dbt targets that the step may build with. Empty if it may use any."""
    writes: list[RelationWrite] = field(default_factory=list[RelationWrite])
    """The relations that are protected, or that keep their definition between builds."""
    production_relations: list[Relation] = field(default_factory=list[Relation])
    """For a preview, the relations that it must not overwrite."""
    with_exact_entry: list[str] = field(default_factory=list[str])
    """The outputs that have a policy entry without a wildcard."""
    with_record: list[str] = field(default_factory=list[str])
    """The outputs that have been recorded before. It may also list such `defined` assets."""
    inputs: list[InputRelation] = field(default_factory=list[InputRelation])
    """The requested inputs that have a record."""
    unrecorded_views: dict[str, list[Relation]] = field(default_factory=dict[str, list[Relation]])
    """For each `defined` asset, the views whose queries an earlier step may have replaced without a record."""
    filtered_outputs: list[str] = field(default_factory=list[str])
    """The IDs of the outputs whose rows are masked or filtered, there or upstream."""
    is_active_preview: bool = False
    """Whether the request is for a preview that has been started, and hasn't ended or expired."""
    roles: dict[str, ExportRole] = field(default_factory=dict[str, ExportRole])
    """Whether each of the request's `defined` assets is an export."""
    column_classes: list[str] = field(default_factory=list[str])
    """If the request has `defined` assets, the column classes that the active policies assign or refer to."""
    export_relations: dict[str, list[Relation]] = field(default_factory=dict[str, list[Relation]])
    """If the request has `defined` assets, where the current exports were built, keyed by dbt's unique ID."""
    export_writes: list[RelationWrite] = field(default_factory=list[RelationWrite])
    """The builds into those relations."""
    personal_keys: str = ""
    """The hex keys of the column names and patterns that the policies make personal in any `defined` asset."""
    own_personal_keys: dict[str, str] = field(default_factory=dict[str, str])
    """Those of the `personal_keys` that apply only to some of these assets, by asset name."""
    untraced_keys: dict[str, str] = field(default_factory=dict[str, str])
    """If the request has `defined` assets, the `untraced_keys` of the builds that have any, by dbt's unique ID."""
    hook_targets: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """If the request has `defined` assets, the dbt nodes that other nodes' hooks have written, with their inputs."""
    hook_written: list[str] = field(default_factory=list[str])
    """If the request has `defined` assets, dbt's unique IDs for those that hooks have changed since their records."""
    overwritten: list[str] = field(default_factory=list[str])
    """The `defined` assets whose latest build was stored but not recorded."""
    unrecorded: dict[str, UnrecordedBuilds] = field(default_factory=dict[str, UnrecordedBuilds])
    """What the node knows about the existing rows of each of the request's `retaining` assets."""
