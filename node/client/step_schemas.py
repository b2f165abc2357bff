"""Defines the local API's requests and responses for steps: submit, start, read, record, and check.

These types are plain dataclasses. The client encodes and decodes them, and the server generates its OpenAPI document
from them. The responses for inspection commands are in `node/client/responses.py` and its sibling modules.

Digests and record IDs are 64 lowercase hex characters, times are integer Unix seconds, and records are encoded in
standard base64.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final, Literal, TypeAlias

from comity.node.client.column_schemas import ColumnCopy
from comity.node.client.delivery_schemas import ExportRoute
from comity.node.client.evidence_schemas import StepMeasurement as StepMeasurement  # noqa: PLC0414
from comity.node.client.export_schemas import ExportTerms, UpstreamAllowance
from comity.node.client.key_transport import Recipient
from comity.node.client.permit_values import PermitValues
from comity.node.client.person_index_schemas import PersonTerms
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.reason_schemas import CodedReason as CodedReason  # noqa: PLC0414
from comity.node.client.reason_schemas import GovernanceSummary as GovernanceSummary  # noqa: PLC0414
from comity.node.client.reason_schemas import ParameterValue as ParameterValue  # noqa: PLC0414
from comity.node.client.stored_data_schemas import InputEvidence, ListReport, RelationBuild
from comity.node.client.suspected_tests import TestSign
from comity.protocol.decision_inputs.column_classes import drop_withheld_columns, filter_listed_columns
from comity.protocol.decision_inputs.execution_modes import ExecutionMode
from comity.protocol.exchange.partitioning import Partitioning

OutcomeName: TypeAlias = Literal["execute", "restrict", "defer", "refuse"]
StepOutcome: TypeAlias = Literal["execute", "restrict", "defer", "refuse", "held", "ungoverned"]
"""A step's outcome. `ungoverned` means that no policy covers the step. `held` means that too few members are connected,
and the node will retry automatically.
"""

ADDITIONAL_PARTITIONS_MAX: Final = 256
"""The maximum number of additional partitions in one start request. The node handles this many in a few tenths of a
second.
"""
FOLLOWING_STARTS_MAX: Final = 32
"""The maximum number of additional assets in a start request. Each needs its own write to disk, so this keeps the
request far below the client's timeout.
"""
UNKNOWN_RECORDS_MAX: Final = 1_000
"""The maximum number of IDs in one `UnknownRecordsRequest`."""
SOURCE_FILES_MAX: Final = 20_000
"""The maximum number of source files for one step. The paths and digests of this many files fill half of a request."""
SHOWN_BY: Final = "view:"
"""The prefix of an existing export view's ID in the conditional refusals of a `StartResponse`."""


@dataclass(frozen=True, slots=True)
class ColumnAnnotationSpec:
    """The classes that a definition assigns to a column, and the input columns that it is derived from.

    The source `*` stands for all input columns.
    """

    name: str
    classes: list[str] = field(default_factory=list[str])
    sources: list[str] = field(default_factory=list[str])
    inputs: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The input assets from which a source is read. A source that isn't listed may be read from any input.

    An incremental model can also read a source from its own asset.
    """

    @classmethod
    def from_sources(cls, name: str, pairs: Iterable[tuple[str, str]]) -> ColumnAnnotationSpec:
        """Build an annotation from each source's input asset, which is empty if it is unknown, and its column."""
        assets = defaultdict[str, set[str]](set)
        for asset, column in pairs:
            if column.lower() != name.lower():
                assets[column].add(asset)
        inputs = {column: sorted(assets[column]) for column in sorted(assets) if "" not in assets[column]}
        return cls(name, sources=sorted(assets), inputs=inputs)


def replace_column_sources(
    notes: Iterable[ColumnAnnotationSpec],
    traced: Iterable[ColumnAnnotationSpec],
    *,
    keeps_sources: bool = False,
) -> list[ColumnAnnotationSpec]:
    """Combine the classes in `notes` with the sources in `traced`. With `keeps_sources`, both sets of sources count."""
    by_name = {note.name: note for note in traced}
    for note in notes:
        other = by_name.get(note.name, ColumnAnnotationSpec(note.name))
        if keeps_sources and note.sources:
            # The empty name stands for any input.
            inputs = {source: [*assets, ""] for source, assets in other.inputs.items()}
            by_name[note.name] = replace(note, sources=sorted({*note.sources, *other.sources}), inputs=inputs)
        elif note.classes:
            by_name[note.name] = replace(other, classes=note.classes)
    return [by_name[name] for name in sorted(by_name)]


@dataclass(frozen=True, slots=True)
class DatasetLocation:
    """A version's location in OpenLineage naming, such as `postgres://db:5432` and `shop.public.orders`."""

    namespace: str
    name: str


@dataclass(frozen=True, slots=True)
class TableReadRequest:
    """A table that a query reads, and the assets that its step declares."""

    dataset: DatasetLocation
    inputs: list[str]
    outputs: list[str]


@dataclass(frozen=True, slots=True)
class TableReadResponse:
    """The governed assets stored in the table, if the step declares none of them."""

    undeclared: list[str]


@dataclass(frozen=True, slots=True)
class FailureRequest:
    """A report that a run failed under an intent. `codes` lists the causes if Comity stopped the step."""

    intent: str
    run: str
    codes: list[str] = field(default_factory=list[str])
    codes_by_asset: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The causes for individual outputs, such as dbt models, which replace `codes` for those outputs."""
    overwritten: list[str] = field(default_factory=list[str])
    """The outputs that the step has replaced in place and can't record. Their latest records get a blocking gap."""


@dataclass(frozen=True, slots=True)
class FailureResponse:
    """The number of started outputs that the node will report as failed, or 0 if it does not send events."""

    starts: int


@dataclass(frozen=True, slots=True)
class ClassifiedColumnKeys:
    """The hex keys of the input and output columns that have a given class."""

    column_class: str
    read: str
    made: str
    absent: dict[str, str] = field(default_factory=dict[str, str])
    """For some inputs, by asset ID, the keys in `read` that have no class in that input."""


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """An output that a step wants to write. `asset` is the ID without the member's domain, such as `released`.

    `columns` lists the declared columns. If the definition declares none, it is None and the policy's columns are used.
    """

    asset: str
    partition: str = ""
    columns: list[str] | None = None
    media_type: str = ""
    reversible: bool = False
    isolates: bool = False
    """Whether the store can isolate the result so that the asset's readers do not see it."""
    samples: bool = True
    """Whether the output has rows and can therefore be sampled. Relevant only together with `isolates`."""
    external_effect: bool = False
    """Whether the step has an irreversible external effect, even if its result is isolated."""
    reads: list[str] | None = None
    """The assets that this output is derived from, which can be inputs or earlier outputs of the step. None means all
    inputs.
    """
    column_notes: list[ColumnAnnotationSpec] = field(default_factory=list[ColumnAnnotationSpec])
    keeps_rows: bool = False
    """Whether rows from earlier versions may remain in the table. If so, its columns keep their classes."""
    is_unseen: bool = False
    """True if the output will not be checked against `columns`. It is then assumed to contain its inputs' classified
    columns too.
    """
    sign: str = ""
    """Why the asset looks like an export, apart from its name. A closed policy then requires an entry for it."""
    has_reader: bool | None = None
    """Whether another asset in the step's code location reads the output. None if the step has no asset graph."""
    model_code: str = ""
    """The digest of a dbt model's code, if the sources in `column_notes` are only a forecast. The node replaces them
    with those that it remembers from a build of the same code.
    """
    is_dbt_model: bool = False
    """Whether dbt builds the output, and can therefore read partitions of the inputs that the request doesn't list."""


@dataclass(frozen=True, slots=True)
class InputSpec:
    """An input that a step will read. Use the full ID for a partner's asset: `clinic-north.example/released`.

    `sidecar` is the base64-encoded sidecar file stored next to the input. It lets the node verify the lineage even if
    the writer is offline.
    """

    asset: str
    partition: str = ""
    sidecar: str = ""
    generation: int = 0
    """The version that a dbt step found in the table of its target. 0 means the latest version."""


@dataclass(frozen=True, slots=True)
class SourceManifest:
    """The code that produces each output, as identified in code reviews (docs/spec/reviews.md)."""

    lists: list[dict[str, str]] = field(default_factory=list[dict[str, str]])
    """File lists, each mapping a path to the digest of the file's content."""
    assets: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """The indexes in `lists` for each asset, keyed by the asset name used in its output."""

    def compute_digests(self, assets: Iterable[str]) -> dict[str, bytes]:
        """Compute the digest of the source code behind each of `assets`.

        An asset is skipped if this manifest lists no source files for it.

        Raises:
            `RequestRefusedError`: with the code `form_invalid` if the manifest has an invalid index, an invalid digest,
                or too many files.
        """
        from comity.protocol.decision_inputs.code_reviews import compute_source_digest, hash_file_list

        indexes_by_asset = {name: self.assets[name] for name in assets if self.assets.get(name)}
        used = {index for positions in indexes_by_asset.values() for index in positions}
        if not all(0 <= index < len(self.lists) for index in used):
            raise RequestRefusedError(
                "form_invalid",
                "An asset in the request field `sources` refers to a file list that does not exist in the"
                " request.",
                422,
            )
        if sum(len(self.lists[index]) for index in used) > SOURCE_FILES_MAX:
            raise RequestRefusedError(
                "form_invalid", f"`sources` can contain at most {SOURCE_FILES_MAX} files.", 422
            )
        list_digests = {
            index: hash_file_list(
                {path: parse_hex_id(digest, "sources") for path, digest in self.lists[index].items()}
            )
            for index in used
        }
        return {
            name: compute_source_digest(list_digests[index] for index in positions)
            for name, positions in indexes_by_asset.items()
        }

    def select_assets(self, assets: Iterable[str]) -> SourceManifest:
        """Return a copy of this manifest of source files, reduced to the given assets and their lists of files."""
        indexes_by_asset = {name: self.assets[name] for name in assets if name in self.assets}
        new_indexes = {
            index: new
            for new, index in enumerate(sorted({index for old in indexes_by_asset.values() for index in old}))
        }
        positions = {name: [new_indexes[index] for index in old] for name, old in indexes_by_asset.items()}
        return SourceManifest([self.lists[index] for index in new_indexes], positions)


@dataclass(frozen=True, slots=True)
class ProjectPolicyFiles:
    """A policy from a step's project. The node compares it with the active policies and does not record it."""

    path: str
    """The path of the policy file, relative to the project."""
    files: dict[str, str]
    """The contents of that file and the files it references, keyed by path. Unreadable files are omitted."""
    coalition: str = ""
    """`NAME` for `comity/NAME/policy.toml`. Otherwise empty."""
    changed_at: int = 0
    """When any of the files was last modified."""


@dataclass(frozen=True, slots=True)
class StepRequest:
    """A step's intent, as submitted by the pipeline integration.

    The node adds the output generations, the input records, the credentials, and its signature.
    """

    orchestrator: str
    run: str
    step: str
    job: str
    code: str
    """The digest of the code that will run."""
    outputs: list[OutputSpec]
    inputs: list[InputSpec] = field(default_factory=list[InputSpec])
    checks: list[str] = field(default_factory=list[str])
    """The step's asset checks, each as `asset:check`. A step that only runs checks has no outputs."""
    location: str = ""
    revision: str = ""
    purpose: str = ""
    """The purpose. If empty, the node uses the purpose from its settings."""
    credential: str = ""
    """The ID of the credential to use, or a preview such as `preview/pr-12` to use that preview's credential. If empty,
    the node uses its `automation` credential.
    """
    ticket: str = ""
    """A base64-encoded launch ticket, signed with the credential's key. Not required for automation."""
    context: StepMeasurement | None = None
    wait_s: float = 0.0
    """The maximum number of seconds to wait for a decision, up to 600."""
    continues: str = ""
    """The run that this run replaces. The intents still belong to that earlier run."""
    resumes: list[str] = field(default_factory=list[str])
    """Finished runs that this run re-executes. It continues under any of their permits that they had started to use."""
    configuration: str = ""
    """The digest of the run's parameters. Empty if it has none."""
    goes_on: list[str] = field(default_factory=list[str])
    """Runs in which earlier steps started the same work, as in a multi-step graph, and whose results this step uses. If
    their intent has no result yet, it is returned regardless of the inputs' current versions.
    """
    going: list[str] = field(default_factory=list[str])
    """Other runs that were launched and are still in progress. They keep their permits."""
    together: bool = False
    """Whether the step writes either all outputs or none. If so, all outputs wait when one has an unmet requirement."""
    sources: SourceManifest | None = None
    """The code for the outputs. If omitted, no code review applies to them."""
    follows: str = ""
    """The intent under which the step ran and detected `column_copies`. The new intent uses the same inputs."""
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The output columns in which the step detected values from classified input columns."""
    policies: list[ProjectPolicyFiles] = field(default_factory=list[ProjectPolicyFiles])
    """The policies in the step's project."""
    route: ExportRoute | None = None
    """The source and destination, if the step is a run of `comity export`."""
    unloaded: list[str] = field(default_factory=list[str])
    """The inputs that the step depends on without receiving their data, as with Dagster's `deps`. This affects only how
    column lineage is displayed.
    """
    test_sign: TestSign = ""
    """Why the step seems to be a test. It then can't write a production filter list. This isn't part of the intent."""
    imported_lists: list[str] | None = None
    """The filter lists that this run of `comity export` read with `--list`. Null for other steps, and before 0.9.0."""
    defined_assets: dict[str, bool] | None = None
    """As in `StartRequest`. A step in audit mode has no start, so it repeats its request with this field."""
    materialized: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """For the partitioned sources of dbt models, the CRC-32 of each partition key that Dagster has materialized."""


@dataclass(frozen=True, slots=True)
class PermittedOutput:
    """The part of one output that a permit allows."""

    asset: str
    """The fully qualified asset ID."""
    partition: str
    mode: OutcomeName
    columns: list[str]
    """The columns that may be written, in declared order. Empty if the output is not a table."""
    all_columns: bool
    obligations: list[CodedReason] = field(default_factory=list[CodedReason])
    withheld_keys: str = ""
    """If the output declares no columns, the hex keys of the classified columns that it must not contain."""
    values: PermitValues | None = field(default=None, compare=False, repr=False)
    """Always null in responses. The step requests these values before it runs if an obligation needs a key or a list.
    """
    classed: list[ClassifiedColumnKeys] = field(default_factory=list[ClassifiedColumnKeys], compare=False)
    """The classes that an output column could lose by being renamed."""
    ended: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """The classified columns from the inputs and the policy that are not in `columns`, each with a class. A name may be
    empty.
    """
    unbound: bool = field(default=False, compare=False)
    """Whether the asset's policy entry has `unbound = true`, which allows a large table to be recorded without a
    digest.
    """
    copied: list[str] = field(default_factory=list[str], compare=False)
    """The input columns that appear in the output under a different name."""
    exempt: list[str] = field(default_factory=list[str], compare=False)
    """The columns that the output may contain even though they match `withheld_keys`."""
    export: ExportTerms | None = None
    """Additional terms for an output that is exported from the organization."""
    allowed_upstream: list[UpstreamAllowance] = field(default_factory=list[UpstreamAllowance], compare=False)
    """The columns that are withheld although an input's allowlist has them."""
    classified_keys: str | None = field(default=None, compare=False, repr=False)
    """If `columns` is not empty, the hex keys of the column names and patterns that have a class in the inputs or the
    policy. Null if they are unknown.
    """
    is_filter_list: bool = field(default=False, compare=False)
    """Whether a policy filters rows with this asset, so that the tables it comes from must be read in full."""

    @property
    def has_allowlist(self) -> bool:
        """Whether this output is an export whose `columns` field is an allowlist.

        An allowlist is matched case-insensitively, and an empty allowlist allows no columns.
        """
        return self.export is not None and self.export.has_allowlist

    def filter_allowed_columns(self, names: Iterable[str]) -> list[str]:
        """Return the column names in `names` that the permit allows the step to write."""
        if self.has_allowlist:
            return filter_listed_columns(names, self.columns)
        if self.withheld_keys:
            return drop_withheld_columns(names, bytes.fromhex(self.withheld_keys), self.exempt)
        permitted = set(self.columns)
        allows_any = self.all_columns or (self.export is not None and self.export.kind == "any")
        return [name for name in names if name in permitted or (allows_any and not permitted)]

    def find_columns_to_profile(self, names: list[str]) -> list[str]:
        """Return those of an export's columns (`names`) that the step should profile.

        A profile is a column's type and statistics from a sample of its rows. A column needs a profile if the policy
        neither keeps nor withholds the column, and the node doesn't have a profile of it yet.
        """
        if self.export is None or self.export.kind == "any":
            return []
        allowlist = self.columns if self.has_allowlist else []
        known = set(filter_listed_columns(names, (*allowlist, *self.export.withhold, *self.export.noted)))
        return [name for name in names if name not in known]


@dataclass(frozen=True, slots=True)
class PartitionReference:
    """One partition of an asset, identified by its full ID. `partition` is empty for an unpartitioned asset."""

    asset: str
    partition: str = ""


PredictedOutcome: TypeAlias = Literal["execute", "restrict", "confirm", "defer", "refuse"]
"""The outcome that the node predicts. `restrict` means that part of the output is permitted. `confirm` means that only
a person's approval is missing.
"""


@dataclass(frozen=True, slots=True)
class ExecutionModePrediction:
    """An execution mode and the outcome that this node predicted for it."""

    way: ExecutionMode
    outcome: PredictedOutcome
    chosen: bool = False
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    needs: list[CodedReason] = field(default_factory=list[CodedReason])


@dataclass(frozen=True, slots=True)
class OmittedOutput:
    """An output that was not permitted, with the members' reasons."""

    asset: str
    """The fully qualified asset ID."""
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    needs: list[CodedReason] = field(default_factory=list[CodedReason])


@dataclass(frozen=True, slots=True)
class StepResponse:
    """The status of a step's intent."""

    intent: str
    outcome: StepOutcome
    outputs: list[PermittedOutput] = field(default_factory=list[PermittedOutput])
    permit: str = ""
    expires: int = 0
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    needs: list[CodedReason] = field(default_factory=list[CodedReason])
    votes: dict[str, str] = field(default_factory=dict[str, str])
    """Each member's vote on the latest vote request, or `silent` if it did not respond."""
    governed_inputs: list[str] | None = None
    """The fully qualified IDs of the inputs whose content is verified before use. None means all inputs."""
    way: ExecutionMode = "staged"
    """The execution mode."""
    ways: list[ExecutionModePrediction] = field(default_factory=list[ExecutionModePrediction])
    """The execution modes that the node considered, lowest impact first. Empty if there was no choice."""
    way_reason: str = ""
    """Why the node chose this execution mode. Empty if there was no choice."""
    left_waiting: list[PartitionReference] = field(default_factory=list[PartitionReference])
    """Outputs that were not refused but are omitted from the permit because of an unmet requirement. A step that
    requests only such an output waits until the requirement is met.
    """
    left_out: list[OmittedOutput] = field(default_factory=list[OmittedOutput])
    """All outputs that were omitted from the permit or refused. If the step is still waiting after `wait_s`, this lists
    all of its outputs.
    """
    apart: str = ""
    """The environment in which results are isolated from the asset's readers. If empty, the result replaces the
    previous version.
    """
    records_unbound: bool = False
    """Whether the node can record versions without a content hash (see `MaterializationRequest`)."""
    attest: bool = False
    """Whether the step should submit new evidence, because it is waiting and a rule checks freshness."""
    holds_sources: bool = False
    """Whether the permit depends on code authorship or reviews. If so, the source files must not change."""
    sealed: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of the permitted outputs that must be sealed."""
    sealed_by: list[str] = field(default_factory=list[str])
    """The names of the coalitions that require any of those outputs to be sealed."""
    sealed_inputs: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of a permitted step's inputs that are known to be sealed."""
    salted: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of the permitted outputs that get a salted digest, if their store supports it."""
    shared: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of the permitted outputs whose files the node needs for `comity share`."""
    column_copies: list[ColumnCopy] = field(default_factory=list[ColumnCopy])
    """The copies of classified columns that the intent declares."""
    closed_inputs: list[str] = field(default_factory=list[str])
    """If a permitted step writes a closed export, the fully qualified IDs of the inputs that are also closed exports.
    """
    in_audit_mode: bool = False
    """Whether the step is `ungoverned` because of audit mode."""
    exports: list[str] = field(default_factory=list[str])
    """In audit mode, the fully qualified IDs of the outputs that are or look like exports. The step reports their
    columns.
    """
    warnings: list[str] = field(default_factory=list[str])
    """Warnings for the step's log. Included only in the response to a submission and in a response that permits the
    step.
    """
    inputs_needing_hash: list[str] = field(default_factory=list[str])
    """The inputs that audit mode may have overwritten. The step must not use them without comparing a content hash."""
    restore_periods: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """For each restore of the node, the Unix times of the backup and the restore. Records from these periods may be
    lost.
    """
    checks_evidence: bool = False
    """Whether the node checks the `inputs` of a `StartRequest`. It always does, but steps on 0.8.0 read this field."""
    export_inputs: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of a permitted step's inputs that are this organization's exports, open or closed."""
    lists_served_assets: bool = False
    """Whether the node has shares that no step of this run has compared with the orchestrator's assets yet. Included
    only in the response to a submission.
    """
    stopped_inputs: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The partitions that partners have stopped sharing, keyed by the input's fully qualified ID."""
    restored_lists: list[str] = field(default_factory=list[str])
    """Always empty, because a step is refused if it relies on a filter list whose record predates a restore."""
    filter_lists: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of the filter lists that a permitted step may rely on. See `StartRequest.lists`."""
    filtered_assets: list[str] = field(default_factory=list[str])
    """For a step that reads or writes an export, the IDs of its project's lists, filtered assets, and their inputs."""
    is_closed: bool = False
    """For a step that is permitted or in audit mode, whether one of the node's coalitions has a closed policy."""
    approved: list[str] = field(default_factory=list[str])
    """The fully qualified IDs of a permitted step's outputs that needed an approval."""

    @property
    def writes_filter_list(self) -> bool:
        return any(output.is_filter_list for output in self.outputs)

    @property
    def waiting_reasons(self) -> list[CodedReason]:
        """The reasons to show for why an undecided step is waiting.

        There are three kinds: declined approvals, unmet requirements, and causes that explain why a voucher is missing.
        """
        return [
            *self.declined_approvals,
            *self.needs,
            *(cause for cause in self.causes if cause.code in _MISSING_VOUCHER_CODES),
        ]

    @property
    def declined_approvals(self) -> list[CodedReason]:
        """The causes that report who declined to approve the step."""
        return [cause for cause in self.causes if cause.code == "approval_declined"]


_MISSING_VOUCHER_CODES = frozenset(
    {
        "input_not_vouched",
        "voucher_missing",
        "voucher_held",
        "voucher_votes_missing",
        "owner_not_agreed",
        "version_unsound",
    }
)


@dataclass(frozen=True, slots=True)
class StartRequest:
    """A request to start work on an output. The node responds once the start record is on disk.

    `run` is the orchestrator's ID for the run that does the work, and defaults to the intent's run. `resumes` is the
    same as in `StepRequest`.
    """

    intent: str
    asset: str
    partition: str = ""
    run: str = ""
    resumes: list[str] = field(default_factory=list[str])
    goes_on: bool = False
    """Whether an earlier step in the run may have started this output, as in a multi-step graph. If that start has no
    result yet, it is returned.
    """
    also: list[str] = field(default_factory=list[str])
    """Additional partitions of the asset to start together with this one, up to `ADDITIONAL_PARTITIONS_MAX`."""
    copies: bool = False
    """Whether the output is written to a store from which only Comity copies data to partners."""
    recipient: Recipient | None = None
    """If the output's store supports sealing, the public key with which the output's key is encrypted."""
    inputs: list[InputEvidence] = field(default_factory=list[InputEvidence])
    """The evidence for each of the step's inputs, sent with its first start. The node refuses the start if an input
    isn't hashed and its record has a blocking gap. Unless this list is empty, an omitted input counts as unhashed.
    """
    following: list[StartRequest] = field(default_factory=list["StartRequest"])
    """Requests for other assets, up to `FOLLOWING_STARTS_MAX`. The node handles each as if it had been sent separately,
    but ignores its own `following`.
    """
    lists: list[ListReport] = field(default_factory=list[ListReport])
    """The step's doubts about its `filter_lists`, sent with its first start. The node then refuses the start."""
    may_send: bool = False
    """Whether the step may upload the exports that it reads, because it runs a program other than dbt."""
    defined_assets: dict[str, bool] = field(default_factory=dict[str, bool])
    """Whether the project still defines each of the step's `filtered_assets`. Only Dagster and dbt can tell."""
    can_stop_outputs: bool = False
    """Whether the step can skip the `refused_outputs` in the response, and their descendants, as dbt can."""


@dataclass(frozen=True, slots=True)
class StartResponse:
    """The start record and the attempt number.

    If the latest version was rolled back, `put_back` is the digest of the version that is current instead. The store
    restores that version first, so that it remains the previous version.
    """

    start: str
    attempt: int
    put_back: str = ""
    also: list[StartResponse] = field(default_factory=list["StartResponse"])
    """The start records for the additional partitions, in order, up to the first one that cannot start."""
    key: bytes = field(default=b"", repr=False)
    """If the policy seals the output, its file header and key, encrypted for the recipient."""
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about the step's inputs, for the step's log."""
    following: list[StartResponse] = field(default_factory=list["StartResponse"])
    """The responses to the `following` requests, in order, up to the first partition that cannot start. To find out
    why it can't, request it again.
    """
    refused_if_retained: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """The exports that must not be written if one of the step's outputs retains its rows, because a filter list has
    changed. Each export's ID maps to the IDs of those outputs, each with the message for the refusal.
    """
    refused_if_changed: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """The same for an output that retains rows which no longer match its record."""
    refused_if_built: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """The same for the existing export views, and the outputs whose new rows they must not show in any case. In the
    other two fields, the key of an existing view is its ID after `SHOWN_BY`.
    """
    refused_outputs: dict[str, CodedReason] = field(default_factory=dict[str, CodedReason])
    """With `can_stop_outputs`, the outputs that must not be written because of their inputs or lists, keyed by ID. If
    no other output would remain, the node refuses the start instead.
    """
    people: PersonTerms | None = None
    """How to index the output by person, if it is exported or shared."""


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """A request to verify an input before it is deserialized, containing its digest and its sidecar.

    For a read outside a governed step, `intent` is empty. The node then verifies the data without recording a use.
    """

    intent: str
    asset: str
    digest: str
    size: int
    partition: str = ""
    sidecar: str = ""
    """The sidecar in base64. Empty if there is none."""
    to_check: bool = False
    """Whether the input is read only by a check, without an `intent`. A check writes nothing, so it may read a version
    whose check failed.
    """
    realm: str = ""
    """The version's environment, if `intent` is empty. Defaults to the environment of runs that specify no credential.
    """
    knows_salts: bool = False
    """Ignored, because every supported client can verify a salted digest."""
    fetched: bool = False
    """Whether the data is a file fetched from the writer's node."""
    views: list[str] = field(default_factory=list[str])
    """If `asset` is a view, its name and the names of the views it depends on. The response then includes
    `changed_sources`.
    """
    view_sources: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The assets that each of the `views` reads directly. The node needs these for adopted views, whose records omit
    them.
    """
    is_waived: bool = False
    """Whether the user accepts a record without a digest even if it has a gap. This never applies to an export's input.
    """


@dataclass(frozen=True, slots=True)
class UnknownRecordsRequest:
    """A request to find out which of these records the node doesn't store."""

    records: list[str]
    """Up to 1,000 record IDs."""


@dataclass(frozen=True, slots=True)
class ReadResponse:
    """Whether the data may be used and, if not, why. `actuation` is the materialization record that it matches.

    `rows` is the row count in that record. Compare it before you build the table. `sidecar` is returned for one of your
    own assets that was read without a sidecar. Store it next to the data.

    If the data belongs to a different version of your own asset, such as one that was rolled back, `put_back` is the
    digest of the expected version. If the store still has that version, it restores and reads it.
    """

    admitted: bool
    actuation: str = ""
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    rows: int | None = None
    sidecar: str = ""
    put_back: str = ""
    bound: bool = True
    """False if the record has no content hash, so the data cannot be verified against it."""
    unrecorded_in: list[str] = field(default_factory=list[str])
    """The names of the coalitions whose policy covers the asset but that have no record of this version."""
    media_type: str = ""
    """If the digest does not match the expected version, that version's media type, which determines how to hash the
    data.
    """
    dataset: DatasetLocation | None = None
    """If the digest does not match the expected version, where this organization last wrote the partition, if known."""
    pseudonym_keys: list[str] = field(default_factory=list[str])
    """If the digest does not match the expected version, the IDs of that version's pseudonym keys."""
    changed_sources: list[str] = field(default_factory=list[str])
    """The assets that a view depends on whose latest version differs from the one in the view's lineage, or has
    been in audit mode.
    """
    needs_adoption: bool = False
    """Whether the version was adopted before a period of audit mode, so that `comity adopt` should record it again."""
    needs_rebuild: bool = False
    """Whether the rejected data replaced, possibly in audit mode, a version that a step derived from governed inputs.
    `comity adopt` must then skip the data, because it may contain what those inputs' rules withheld.
    """
    columns: list[str] = field(default_factory=list[str])
    """For a partner's version, the columns in its record. Reject a file that has any others, unless this is empty."""
    index_permit: PermittedOutput | None = None
    """The version's permit, if its record describes a store that may drop an index. The file may then also begin with
    columns that this permit allows.
    """


@dataclass(frozen=True, slots=True)
class WithheldData:
    """Data withheld by an obligation. `values` is stored only on this node and is not included in any record."""

    obligation: str
    column: str
    rows: int
    values: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class MaterializationRequest:
    """The result of the work on a started output."""

    intent: str
    start: str
    asset: str
    digest: str
    size: int
    media_type: str
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    duration_ms: int = 0
    withheld: list[WithheldData] = field(default_factory=list[WithheldData])
    bound_by: Literal["", "nothing", "table", "value"] = ""
    """What `digest` covers. Empty means the raw bytes. For other values, see `Content.bound_by` in
    docs/spec/execution.md.
    """
    also: list[MaterializationRequest] = field(default_factory=list["MaterializationRequest"])
    """Additional versions of the asset to record with this one, up to `ADDITIONAL_PARTITIONS_MAX`."""
    dataset: DatasetLocation | None = None
    """The version's location, for OpenLineage. It is stored only on this node and is not included in any record."""
    subjects: str = ""
    """The digest of the version's data subject index, which must already be uploaded. Empty if there is no index."""
    pseudonym_keys: list[str] = field(default_factory=list[str])
    """The IDs of the version's pseudonym keys, in hex."""
    signature: bytes = b""
    """The attested process's signature over the content. Required at tier 2 and above."""
    older_columns: list[str] = field(default_factory=list[str])
    """The columns in which the store was observed to retain values from earlier runs. They must not lose a class."""
    seal: bytes = b""
    """If the version was sealed, the seal from the header that was returned when the output was started."""
    salted: bool = False
    """Whether `digest` is salted. The salt is not included in any record."""
    columns_withheld: list[str] | None = None
    """The columns that Comity removed from the step's table, or None if unknown. Empty names are only counted."""
    shared_digest: str = ""
    """The digest of the Parquet file uploaded for partners, if the store uses a different format."""
    shared_size: int = 0
    partitioning: Partitioning | None = None
    """How a shared asset is partitioned. The node sends this to the share's recipients, but does not include it in any
    record.
    """
    view_sources: list[str] | None = None
    """If the version is a database view, the assets that it is declared to read, in addition to its recorded inputs.
    This is stored only on this node and is not included in any record.
    """
    build: RelationBuild | None = None
    """For a dbt model, its relation. This is stored only on this node and is not included in any record."""
    is_staged: bool = False
    """Whether the previous version's data is still in place, and stays there if the node refuses this request."""


@dataclass(frozen=True, slots=True)
class MaterializationResponse:
    """The materialization record, and the base64-encoded sidecar to store next to the data."""

    actuation: str
    sidecar: str
    also: list[MaterializationResponse] = field(default_factory=list["MaterializationResponse"])
    """The results for the additional versions, in order, up to the first one that was not recorded."""
    not_shared: list[CodedReason] = field(default_factory=list[CodedReason])
    """For a shared asset, why some or all recipients cannot fetch these versions."""
    warnings: list[str] = field(default_factory=list[str])
    """Warnings about the recorded asset, for the step's log."""


@dataclass(frozen=True, slots=True)
class DiscardRequest:
    """A staged result that is discarded because it exceeds its permit, with the reasons."""

    intent: str
    start: str
    asset: str
    digest: str
    size: int
    media_type: str
    causes: list[CodedReason]
    partition: str = ""
    rows: int = 0
    columns: list[str] = field(default_factory=list[str])
    passed: bool = False
    """True if the result complies with its permit and is discarded only because it is a dry run."""


@dataclass(frozen=True, slots=True)
class DiscardResponse:
    """The staged result's record, and the record that explains why it was discarded."""

    actuation: str
    verification: str


@dataclass(frozen=True, slots=True)
class InputRead:
    """A version that a step read before it failed."""

    actuation: str
    columns: list[str] = field(default_factory=list[str])
    """The columns that were withheld from it, according to the orchestrator's log."""


@dataclass(frozen=True, slots=True)
class RefusalRequest:
    """A step that the pipeline integration refused without a vote, with the message that Dagster shows.

    If `inputs` is set, the step's own function failed instead. The node stores that report only if data was withheld
    from those inputs.
    """

    run: str
    step: str
    assets: list[str]
    """The assets that the step materializes."""
    message: str
    codes: list[str] = field(default_factory=list[str])
    inputs: list[InputRead] = field(default_factory=list[InputRead])


@dataclass(frozen=True, slots=True)
class RefusalResponse:
    """The node's time in Unix seconds, and a message for each input from which data was withheld."""

    at: int
    withheld: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class CheckRequest:
    """The result of an orchestrator's check on one version of an asset.

    `actuation` is the version's ID. A failed check with the severity `warn` does not block use of the version.
    """

    asset: str
    actuation: str
    check: str
    passed: bool
    partition: str = ""
    severity: Literal["error", "warn"] = "error"
    realm: str = ""
    """The preview that ran the check, if any. Its result for a production version is not recorded, and the response
    has an empty `observation`."""


@dataclass(frozen=True, slots=True)
class CheckResponse:
    """The observation that records the result, and whether voters accept your organization's reports on the version."""

    observation: str
    counts: bool
    remaining_failures: list[str] = field(default_factory=list[str])
    """After a check passes, the IDs of its earlier failures that the node couldn't withdraw, because your organization
    signed them with a different key. They stay in effect until they are withdrawn with the organization key.
    """


@dataclass(frozen=True, slots=True)
class PublicationRequest:
    """A version that is copied to partners."""

    actuation: str
    copy: str
    """The file in the exchange directory, or the directory that contains its partitions."""
    exchange: str
    """The exchange directory, which is shared with partners."""
    wildcard: str = ""
    """The pattern that matched the asset. Empty if the asset was listed by name."""
