"""Defines the JSON responses for lineage, asset uses, withheld rows, and invalidated versions.

This module also defines the types of:

- The reports that confirm or dispute an asset version.
- The JSON output of `comity adopt`, which `steps/stored_data/adoption.py` writes.
- The JSON output of `comity exec`, which `steps/exec/governed_process.py` writes. Like `comity adopt`, this command
  creates versions.

As in `node/client/responses.py`, each field's docstring is published in the OpenAPI document.
"""

from __future__ import annotations

from typing import Literal, NotRequired, TypeAlias, TypedDict, final

from comity.node.client.responses import ReasonEntry, Restriction
from comity.node.client.step_schemas import ParameterValue, StepOutcome
from comity.node.client.stored_data_responses import GapEntry, StoredDataWarning
from comity.node.client.stored_data_schemas import InspectionStatus
from comity.protocol.bodies.engine_media_types import EnforcementDetails
from comity.protocol.decision_inputs.execution_modes import ExecutionMode

InvalidationState: TypeAlias = Literal["barred", "marked", "quarantined", "rolled_back"]
"""The state of an invalidated or tainted version. `barred` means that the writer has not withdrawn the version, but
that no one can use it until the report against it is withdrawn.
"""


class VersionGovernance(TypedDict):
    """The rules that apply to a version."""

    tier: int
    """The trust tier of the process that wrote the version."""
    realm: str
    """The environment of the version."""
    owners: list[str]
    """The members that own the version and must consent to its use."""
    purpose: str
    """The purpose for which the version was created."""
    weight: int
    """The weight of the intent in parts per million."""
    data_classes: list[str]
    """The data classes of the version."""
    restrictions: list[Restriction]
    """The obligations of the version's permit, and those that it inherits. Upstream masks aren't inherited."""


class LaterProblem(TypedDict):
    """A problem discovered after a version was created. The version remains valid."""

    record: str
    """The ID of the record that reports the problem."""
    kind: str
    """`revocation`, `suspension`, `observation` (an input was invalidated), or `epoch` (the policy now withholds
    columns).
    """
    of: str
    """The ID of the affected credential, certificate, or input, or of the version itself."""
    of_kind: str
    """The kind of that record."""
    at: int
    """When the record was signed."""
    compromised_since: int
    """The time from which the key is considered compromised, or 0 if it is not."""
    message: str
    """A human-readable description."""


class WithheldRows(TypedDict):
    """The rows that one obligation removed from a version."""

    intent: str
    """The ID of the intent."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    at: int
    """When the work was permitted."""
    obligation: str
    """The obligation's code, such as `min_count`. For a dbt model, rows are counted for all obligations together, so
    this field and `column` are comma-separated lists.
    """
    column: str
    """The column that the obligation applies to."""
    rows: int
    """The number of rows."""
    values: list[str]
    """The distinct values of that column in the removed rows. Empty after the retention period."""


class WithheldPage(TypedDict):
    """A page of the rows that obligations removed, newest first."""

    days: int
    """The number of days for which the values are retained."""
    withheld: list[WithheldRows]
    """The removed rows."""
    next: int
    """The number of entries to skip to get the next page, or 0 on the last page."""


class VersionPermitFields(EnforcementDetails, total=False):
    """The terms under which the permit allowed a version. Omitted unless this node has the permit and the intent."""

    mode: str
    """`execute` or `restrict`. Omitted if this node does not have the permit."""
    columns_withheld: list[str]
    """The columns that Comity removed from the step's table. If `columns_unnamed` is absent, these are the declared
    columns that the permit does not allow, or the input columns that it withholds by class. Empty for a table that
    Comity only checked. Omitted if this node does not have the permit.
    """
    obligations: list[ReasonEntry]
    """The permit's obligations. Omitted if this node does not have the permit."""


class PredecessorVersion(TypedDict):
    """The version with the same content in a predecessor coalition."""

    coalition: str
    """The ID of the predecessor coalition."""
    actuation: str
    """The ID of the version's materialization record in that coalition."""


class CrossCoalitionInput(TypedDict):
    """Input data whose records exist only in another of the writer's coalitions."""

    origin: str
    """The identifier that the writer assigned to this data in this coalition."""
    owners: list[str]
    """The organizations that own the data, as claimed by the writer."""
    data_classes: list[str]
    """The data classes, as claimed by the writer."""
    actuations: list[str]
    """The IDs of the versions in the other coalition. Only the writer's node knows them."""


class VouchedData(TypedDict):
    """Data that a quorum of a recognized coalition had vouched for when a step was permitted."""

    asset: str
    """The asset that the data was imported into, which is the step's output or one of its inputs."""
    origins: list[str]
    """The identifiers of the data in this coalition."""
    carrier: str
    """The member that collected the voucher."""
    coalition: str
    """The ID of the recognized coalition."""
    name: str
    """That coalition's name in the policy that recognizes it."""
    epoch: int
    """That coalition's epoch number."""
    members: int
    """The number of members in that coalition."""
    signers: list[str]
    """The members that signed the voucher."""
    until: int
    """When the voucher expires, in Unix seconds. The carrier may have since renewed or withdrawn it."""
    voucher: str
    """The ID of the voucher."""


class VersionWorkload(TypedDict):
    """The workload that committed a version, according to the writer's node. No other member has confirmed it."""

    name: str
    """The name that the writer gave the workload in `comity worker trust`."""
    issuer: str
    """The issuer of the workload's token."""
    subject: str
    """The subject of the workload's token."""
    pod: str
    """The Kubernetes pod. Empty unless the node checked it."""
    image: str
    """The digest of the pod's image. Empty unless the node checked it."""
    reported_by: str
    """The member whose node is the source of this claim, which is always the version's writer."""
    message: str
    """A human-readable description."""


class VersionContextFields(TypedDict, total=False):
    """Facts about a version that come from other records. Each is omitted if this node does not have that record."""

    workload: VersionWorkload
    """The workload that committed the version. Omitted if this node has no record of one."""
    foreign: PredecessorVersion
    """The same content in the predecessor coalition, if the organization has linked it."""
    crossings: list[CrossCoalitionInput]
    """The data from other coalitions that the version was derived from. Omitted if there is none."""
    vouched: list[VouchedData]
    """The vouchers that its permit depends on. Omitted if there are none."""
    coalition: str
    """The name of the coalition that has this record. Omitted if it is the same as for the lineage's target."""
    governance: VersionGovernance
    """The rules that apply to the version."""
    voters: list[str]
    """The members whose votes support the permit. Omitted if this node does not have the permit."""
    requester: str
    """The person, agent, or automation that submitted the request. Omitted if this node does not have the intent."""
    run: str
    """The orchestrator's run ID. Omitted if this node does not have the intent."""
    step: str
    """The step's name in the orchestrator. Omitted if this node does not have the intent."""
    adopted: bool
    """Whether the version is existing data recorded by `comity adopt`. Omitted if this node does not have the intent.
    """
    marks: list[LaterProblem]
    """Problems that were discovered later. Omitted if this node does not have the intent."""


class LineageVersion(VersionContextFields, VersionPermitFields):
    """A version in a lineage."""

    actuation: str
    """The ID of the version's materialization record."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    generation: int
    """The generation (version number)."""
    member: str
    """The organization that wrote the version."""
    state: str
    """`promoted`, `quarantined`, or `rolled_back`."""
    against: list[str]
    """The codes that explain why the version cannot be used. Empty if it can be used."""
    made_at: int
    """When the version was created."""
    bound: bool
    """Whether the record has a content hash. If not, `digest` and `size` describe an empty byte string."""
    digest: str
    """The digest of the data."""
    size: int
    """The size of the data in bytes."""
    rows: int
    """The number of rows. 0 if the data is not a table."""
    columns: list[str]
    """The columns of the table."""
    media_type: str
    """The media type of the data."""
    salted: bool
    """Whether the digest is salted, in which case it is not the SHA-256 hash of the data."""
    intent: str
    """The ID of the intent."""
    permit: str
    """The ID of the permit."""
    inputs: list[str]
    """The IDs of the materialization records of its inputs."""


@final
class Lineage(TypedDict):
    """A version and the versions that it was derived from."""

    target: str
    """The ID of the version's materialization record."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    actuations: list[LineageVersion]
    """The version and its nearest ancestors, up to 2,000, or the versions that match the filters."""
    next: str
    """The value to pass to `--before` for the next page of matching versions. Empty on the last page."""
    left_out: int
    """The number of additional versions, or of additional matching versions if filters are set."""
    missing: list[str]
    """The IDs of materialization records that this node does not have."""
    complete: bool
    """Whether `actuations` includes every version that the target was derived from."""
    may_be_overwritten: bool
    """Whether the asset has been in audit mode since this record, so that its data may differ from the record."""
    audit_mode_sources: list[str]
    """The upstream assets that have been in audit mode since they were recorded. If the asset is a database view of
    them, its rows may differ from its record.
    """
    gaps: list[GapEntry]
    """The reasons to think that the asset was written after this record. Empty unless this is the latest version."""
    warnings: list[StoredDataWarning]
    """Why the stored data may contain what this record says was withheld. Empty unless this is the latest version."""


class PartitionVersion(TypedDict):
    """The latest version of a partition."""

    partition: str
    """The partition key."""
    actuation: str
    """The ID of the version's materialization record."""
    generation: int
    """The generation (version number)."""
    made_at: int
    """When the version was created. 0 if this node does not have the materialization record."""


@final
class PartitionList(TypedDict):
    """An asset's partitions. Specify one of them to get its lineage."""

    asset: str
    """The fully qualified asset ID."""
    partitions: list[PartitionVersion]
    """The latest version of each partition."""


# Reports about versions


class ReportedCheck(TypedDict):
    """A check listed in a verification."""

    code: str
    """The stable code."""
    parameters: dict[str, ParameterValue]
    """The code's parameters."""
    rule: str
    """The ID of the policy's rule; usually empty."""


class VersionReport(TypedDict):
    """A report about a version."""

    record: str
    """The ID of the report."""
    kind: str
    """`verification`, `observation`, or `actuation` if the writer withdrew the version."""
    member: str
    """The organization that published the report."""
    outcome: str | None
    """The finding, such as `passed` or `failed`."""
    at: int
    """When the report was signed."""
    claim: str
    """The claim, for an observation. Empty for other reports."""
    check: str
    """The name of the asset check. Empty if the report is not about one."""
    checks: list[ReportedCheck]
    """The checks listed in a verification."""
    cause: str
    """`out_of_date` if the report states that a withdrawal made the version out of date. Otherwise empty."""
    counts: bool
    """Whether voters accept this report."""
    withdrawn: bool
    """Whether the report was withdrawn."""


class VersionReports(TypedDict):
    """A version and the positive and negative reports on it."""

    actuation: str
    """The ID of the version's materialization record."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    generation: int
    """The generation (version number)."""
    state: str
    """`promoted`, `staged`, `quarantined`, or `rolled_back`."""
    said: list[VersionReport]
    """The reports, oldest first."""


class FallbackVersion(TypedDict):
    """The version that is used instead."""

    actuation: str
    """The ID of the version's materialization record."""
    generation: int
    """The generation (version number)."""


class InvalidatedVersionDetails(TypedDict):
    """A version that was invalidated."""

    actuation: str
    """The ID of the version's materialization record."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    generation: int
    """The generation (version number)."""
    member: str
    """The organization that wrote the version."""
    state: InvalidationState
    """`barred` (cannot be used), `marked` (tainted), `quarantined`, or `rolled_back`."""
    at: int
    """When the latest report was signed."""
    causes: list[ReasonEntry]
    """The reports. Each has a `member` parameter that identifies who published it."""
    stands: FallbackVersion | None
    """The version that is used instead. Null if there is none."""
    message: str
    """A description of what happened to the version."""
    deed: str
    """A description of what to do."""
    commands: list[str]
    """Commands that show more details."""


# Reports of `comity adopt`, `comity inspect`, and `comity exec`


class AdoptedAsset(TypedDict):
    """An asset whose data already exists."""

    asset: str
    """The name of the asset in its project."""
    partitions: int
    """The number of partitions adopted, or 1 for an unpartitioned asset."""
    content: Literal["bound", "not bound"]
    """Whether the records include a content hash, so that later changes are detected."""


class SkippedAsset(TypedDict):
    """A selected asset, or some of its partitions, that was not adopted or inspected."""

    asset: str
    """The name of the asset in its project."""
    partitions: int
    """The number of partitions."""
    why: str
    """The reason."""


class AdoptionReport(TypedDict):
    """The result of `comity adopt`."""

    outcome: StepOutcome
    """The decision; `ungoverned` if there was nothing to decide."""
    intent: str
    """The ID of the intent that lists everything that was adopted. Assets with different purposes, or with thousands of
    classified columns, get separate intents, and this is the last one.
    """
    adopted: list[AdoptedAsset]
    """The assets that were adopted."""
    known: int
    """The number of versions that already had lineage."""
    left_out: list[SkippedAsset]
    """The assets that were not adopted."""
    causes: list[ReasonEntry]
    """Why the outcome is not `execute`."""
    needs: list[ReasonEntry]
    """If the outcome is `defer`, the requirements that would help unblock it."""
    downstream_of_classified: NotRequired[list[str]]
    """The adopted assets that are downstream of classified columns, and may contain renamed copies without a class."""
    not_adoptable: NotRequired[list[str]]
    """The governed assets in `left_out` whose data violates the policy, can't prove compliance, or is unreadable."""


class InspectedAsset(TypedDict):
    """How an asset's stored data compares with its records and with the current policy."""

    asset: str
    """The name of the asset in its project."""
    status: InspectionStatus
    """The worst result among the asset's partitions."""
    reason: str
    """For `changed`, `violates`, and `unreadable`, what was found. With any status, it may also describe an export's
    backups, say that dbt hooks wrote the table after its record, or specify a table that the project no longer builds.
    """
    partitions: int
    """The number of partitions inspected, or 1 for an unpartitioned asset."""
    failed_partitions: list[str]
    """The partitions that have changed, violate the policy, or could not be read."""
    unchecked: list[str]
    """What could not be checked, such as list filters and sealed data."""
    leftover_tables: list[str]
    """The export's tables that still exist, although this project no longer builds them."""
    current_status: InspectionStatus | None
    """The worst result apart from those of `leftover_tables`, or null if only leftover tables were inspected."""


class UnrecordedTable(TypedDict):
    """A table or view in a dbt export's schema that has no record, but has personal or other classified columns."""

    table: str
    """The database, schema, and name."""
    columns: list[str]
    """The columns whose names have a class in the schema's exports, or upstream of them."""


class InspectionReport(TypedDict):
    """The result of `comity inspect`."""

    assets: list[InspectedAsset]
    """The assets that were inspected."""
    left_out: list[SkippedAsset]
    """The selected assets that were not inspected, for example because they store nothing."""
    unrecorded_tables: list[UnrecordedTable]
    """The tables that the readers of the selected exports may be able to read, although no policy was applied."""


class AssetUse(TypedDict):
    """The steps in which one requester read an asset for one purpose in order to write one other asset."""

    who: str
    """The person, agent, or automation that requested the steps."""
    kind: str
    """`person`, `agent`, or `automation`. Empty if this node does not have the credential."""
    member: str
    """The organization that ran the steps."""
    purpose: str
    """The purpose of the steps."""
    asset: str
    """The fully qualified ID of the asset that the steps were meant to write."""
    steps: int
    """The number of steps."""
    without_result: int
    """The number of these steps with no result on this node. Your own steps wrote nothing. For a partner's steps, this
    node has not received the result.
    """
    unconfirmed: int
    """The number of these steps that a partner requested, and that this node has no record of starting. They may never
    have run.
    """
    basis: str
    """`observed` for your organization's steps, or `stated` if the entry is based on a partner's records."""
    first: int
    """When the first of these steps ran or, if it has no result, was requested."""
    last: int
    """When the last of these steps ran or, if it has no result, was last requested, permitted, or started."""
    intent: str
    """The ID of the last step's intent."""


class DerivedUse(AssetUse):
    """A partner's steps that read a table that was derived from the asset."""

    source: str
    """The fully qualified ID of the derived table."""


class PartnerCopy(TypedDict):
    """A copy of a version that a partner received."""

    to: str
    """The member that received the copy, or `*` for every member."""
    at: int
    """When the copy was released or, for a fetched version, the time of the last fetch known to this node."""
    partition: str
    """The partition key."""
    generation: int
    """The generation of the version."""
    actuation: str
    """The ID of the version's materialization record."""
    approved_by: list[str]
    """The SPIFFE IDs of the people who approved this version. Approvals that cover all versions are not listed."""
    fetched: bool
    """True if the member fetched the table from the writer's node, or false if the writer made the copy."""
    sealed: bool
    """True if the version was written encrypted, so that the member can read it only with a key listed in `keys`."""
    basis: str
    """`observed` if your node recorded the copy, or `stated` if a partner did."""


class ExportDelivery(TypedDict):
    """Versions of an asset that `comity export` uploaded to one recipient."""

    recipient: str
    """The name in `recipients.toml`, or else the policy's `declared_recipient`, or else the server and directory."""
    to: str
    """The path or URL of the latest file, without credentials. Empty if the node no longer has it."""
    versions: int
    """The number of versions that were delivered."""
    last: int
    """When the most recent of these versions was delivered."""
    basis: str
    """Always `observed`. Comity wrote the file to the destination, but can't see who reads it there."""
    key_fingerprint: str
    """The OpenPGP key to which the job says it encrypted the latest file, or an empty string."""
    name_in_zip: str
    """The latest file's name within the uploaded ZIP file, or an empty string."""


class UnconfirmedDelivery(TypedDict):
    """A file that `comity export` may have sent, because it reported neither a delivery nor a definite failure."""

    recipient: str
    """The recipient, named as for a delivery."""
    to: str
    """The path or URL of the file, without credentials."""
    at: int
    """When the file's version was recorded, which is just before its upload."""


class OnwardDelivery(TypedDict):
    """Versions that a partner derived from an asset and passed on to another member, according to its own records."""

    asset: str
    """The derived asset."""
    member: str
    """The member that wrote the derived asset and passed it on."""
    to: str
    """The member that received it, or `*` for every member."""
    versions: int
    """The number of versions that were passed on."""
    last: int
    """When the most recent of these versions was first delivered."""
    basis: str
    """`stated` if a partner recorded the delivery, or `observed` if your organization passed the versions on."""


class ResultPreviewEntry(TypedDict):
    """A preview of the rows of a result that was awaiting approval."""

    who: str
    """The SPIFFE ID of the person."""
    at: int
    """When the person requested the preview."""
    partition: str
    """The partition key."""
    generation: int
    """The generation of the version."""


KeyRole: TypeAlias = Literal["permit", "write", "check", "look"]


class KeyHolder(TypedDict):
    """A recipient of keys to a sealed asset, for one kind of access."""

    who: str
    """The SPIFFE ID of the requester or person or, for a check, of the node."""
    role: KeyRole
    """`permit` for a step that reads the version, `write` for the step that wrote it, `check` for a check, or `look`
    for a person's preview.
    """
    worker: str
    """For a check, the worker whose token requested the key. Otherwise empty."""
    versions: int
    """The number of versions."""
    first: int
    """When the first key was provided."""
    last: int
    """When the last key was provided."""


class AssetUses(TypedDict):
    """The uses of an asset, with their purposes."""

    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The requested partition. Empty for all partitions."""
    uses: list[AssetUse]
    """The uses, most recent first."""
    uses_more: int
    """The number of additional uses that are not listed."""
    derived_uses: list[DerivedUse]
    """Partners' uses of derived tables, as far as this node has records of those tables, most recent first."""
    derived_uses_more: int
    """The number of additional uses of derived tables that are not listed."""
    copies: list[PartnerCopy]
    """The copies that partners received, most recent first."""
    copies_more: int
    """The number of additional copies that are not listed."""
    onward: list[OnwardDelivery]
    """The onward deliveries that this node has records of, most recent first."""
    deliveries: list[ExportDelivery]
    """The recipients to which `comity export` delivered the asset, most recent first."""
    deliveries_more: int
    """The number of additional recipients that are not listed."""
    unconfirmed_deliveries: list[UnconfirmedDelivery]
    """The uploads that count as possible disclosures, most recent first."""
    unconfirmed_deliveries_more: int
    """The number of additional unconfirmed uploads that are not listed."""
    looks: list[ResultPreviewEntry]
    """The previews of result rows by people in your organization, most recent first."""
    looks_more: int
    """The number of additional previews that are not listed."""
    keys: list[KeyHolder]
    """Everyone who received a key, most recent first. Only the writer's node has the complete list."""
    unknown: list[str]
    """Notes about uses that this node cannot see."""


class DerivedAsset(TypedDict):
    """An asset that was derived from another asset, directly or indirectly."""

    asset: str
    """The fully qualified asset ID."""
    member: str
    """The organization that wrote it."""
    steps: int
    """The number of steps on the shortest path from the source asset to this one."""
    inputs: list[str]
    """Its direct inputs along the paths from the source asset."""
    versions: int
    """The number of its versions that are derived from the source asset."""
    last: int
    """When the latest of these versions was created."""
    actuation: str
    """The ID of that version's materialization record."""
    copied_to: list[str]
    """The members that received copies of these versions. `*` stands for every member."""


class OutOfDateAsset(TypedDict):
    """The versions of one asset that are out of date because of a withdrawal."""

    asset: str
    """The fully qualified asset ID."""
    member: str
    """The organization that wrote them. Only that organization can confirm their deletion."""
    versions: int
    """The number of versions."""
    had: list[str]
    """The members that wrote them, received copies, or could read them in a step. `*` stands for every member."""
    copied: int
    """The number of these versions that have a recorded copy."""
    copies_deleted: int
    """The number of copied versions for which the writer has signed a record that no copy remains in the exchange."""
    deleted: int
    """The number of versions for which the writer has signed a record that no file remains in its store."""


class DerivedAssetsResponse(TypedDict):
    """The assets derived from an asset."""

    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The requested partition. Empty for all partitions."""
    made: list[DerivedAsset]
    """The derived assets, nearest first."""
    out_of_date: list[OutOfDateAsset]
    """The assets that have out-of-date versions, among the derived assets and the source asset itself."""
    unknown: list[str]
    """Notes about assets that this node cannot see."""


OutputState: TypeAlias = Literal[
    "promoted",
    "kept_apart",
    "taken_away",
    "discarded",
    "not_made",
    "not_recorded",
    "unanswered",
    "not_in_place",
    "ungoverned",
]
"""What happened to an output of `comity exec`.

- `kept_apart`: the result is stored where the asset's readers don't see it.
- `taken_away`: a dry run verified the result and then deleted it.
- `unanswered`: the node did not confirm whether it recorded the result.
- `not_in_place`: the node recorded the result, but a disk error prevented it from being put in place.

The next process that reads or writes the asset completes an `unanswered` or `not_in_place` output.
"""


class ExecOutput(TypedDict):
    """An output of a command."""

    asset: str
    """The asset ID."""
    file: str
    """The output's file or directory."""
    became: OutputState
    """The result: `promoted`, `kept_apart`, `taken_away`, `discarded`, `not_made`, `not_recorded`, `unanswered`,
    `not_in_place`, or `ungoverned`.
    """
    actuation: str
    """The ID of the output's materialization record. Empty if there is none."""
    causes: list[ReasonEntry]
    """Why the output was not committed."""
    columns_withheld: list[str]
    """The columns that the command wrote and Comity removed."""
    rows_withheld: int
    """The number of rows that the command wrote and Comity removed to meet an obligation."""
    changes: list[str]
    """A description of each change that Comity made to the table under its permit, with the reason."""


class ExecReport(TypedDict):
    """The result of `comity exec`."""

    outcome: StepOutcome
    """The decision. `ungoverned` means that no policy covers the step."""
    intent: str
    """The ID of the intent."""
    run: str
    """The run ID. To resume a deferred run, pass it to `--run`."""
    permit: str
    """The ID of the permit. Empty if there is none."""
    way: ExecutionMode
    """The execution mode: `dry_run`, `sampled`, `isolated`, or `staged`."""
    status: int | None
    """The exit status of the command. Null if the command was not started."""
    causes: list[ReasonEntry]
    """Why the outcome is not `execute`."""
    needs: list[ReasonEntry]
    """The unmet requirements, such as an approval."""
    votes: dict[str, str]
    """Each member's vote, `silent` if it did not respond, or a code that explains why it did not vote."""
    inputs: dict[str, str]
    """The ID of each input's materialization record, keyed by input name."""
    outputs: dict[str, ExecOutput]
    """The outputs, keyed by name."""


class DbtModelReport(TypedDict):
    """What happened to one selected model in a `comity dbt` command."""

    unique_id: str
    status: str
    """`refuse`, `defer`, `held`, or `unavailable` if Comity stopped the model, and otherwise dbt's status."""
    record: str
    """The ID of the materialization record. Empty if there is none."""
    causes: list[str]
    needs: list[str]


class DbtReport(TypedDict):
    """The JSON output of `comity dbt`."""

    status: int
    """dbt's exit status."""
    run: str
    """dbt's invocation ID. Empty if dbt didn't get as far as building or testing."""
    outcome: str
    intent: str
    models: dict[str, DbtModelReport]
    """The selected models, seeds, and snapshots, keyed by asset name."""
