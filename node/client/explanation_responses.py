"""Defines the JSON responses for `comity why` and for evaluation traces, which show how each vote was reached.

As in `node/client/responses.py`, these types describe JSON, and each field's docstring is published in the OpenAPI
document.
"""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from comity.node.client.code_schemas import CodeStatement
from comity.node.client.responses import (
    DecisionDetails,
    IntentDetails,
    ReasonEntry,
    RequestFact,
    WaitingSummary,
)
from comity.node.client.share_schemas import CheckLevel
from comity.node.client.stored_data_responses import (
    AssetInspection,
    GapEntry,
    InspectionEntry,
    StoredDataWarning,
)
from comity.node.client.version_responses import (
    InvalidatedVersionDetails,
    LaterProblem,
    VersionWorkload,
    VouchedData,
)
from comity.protocol.bodies.engine_media_types import EnforcementDetails

# Responses for `comity why`


class WorkRecord(TypedDict):
    """A start record or a materialization record created under a permit."""

    record: str
    """The ID of the record."""
    kind: str
    """`start` or `actuation`."""
    state: str | None
    """The state of a materialization record, such as `promoted` or `staged`. Null for a start."""
    wrong: InvalidatedVersionDetails | None
    """Why the version is invalidated or tainted, or null if it is not."""
    marks: list[LaterProblem]
    """Problems that were discovered later."""
    discarded: list[ReasonEntry]
    """Why a staged result was not committed."""
    at: int
    """When the record was signed."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    last: str
    """The last partition, if a start record covers several. Otherwise empty."""
    attempt: int
    """The number of the attempt."""
    run: str
    """The run that did the work. Empty if this node does not have the start record."""


class ExplainedDecision(DecisionDetails):
    """The decision on an intent."""

    quorum: int
    """The number of votes that the decision needed. 0 if this node does not have the epoch."""


class WrittenVersion(EnforcementDetails):
    """A version that was committed under a permit."""

    actuation: str
    """The ID of the materialization record."""
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    partitions: int
    """The number of partitions of this asset that were committed under the permit."""
    columns: list[str]
    """The table's columns. Empty if Comity did not inspect them."""
    columns_withheld: list[str]
    """The columns that Comity removed from the step's table. If `columns_unnamed` is absent, these are the columns that
    the permit drops. Empty for a table that Comity only checked.
    """
    wrong: InvalidatedVersionDetails | None
    """Why the version is invalidated or tainted. Null if it is not."""
    workload: NotRequired[VersionWorkload]
    """The workload that committed the version. Omitted if this node has no record of one."""


class InheritanceStep(TypedDict):
    """A column through which a class was inherited."""

    asset: str
    """The asset. Empty for an input that has no record, such as a dbt source."""
    column: str
    """The column's name."""
    is_absent: bool
    """Whether the asset's record lacks the column, so that the asset only passed on the class of that name."""


class ColumnOrigin(TypedDict):
    """A column's class, and the column to which a policy or definition originally assigned it."""

    data_class: str
    """The class."""
    asset: str
    """The asset in which the class was assigned. Empty if the records do not identify it."""
    column: str
    """The column of that asset. Empty if this node cannot trace it."""
    is_from_policy: NotRequired[bool]
    """Whether a policy assigns the class, rather than the step's request. Omitted if the class was inherited."""
    path: NotRequired[list[InheritanceStep]]
    """The columns through which the class was inherited, from the nearest input to the origin. Omitted if the class
    wasn't inherited, or if this node cannot trace it.
    """


class CopiedColumn(TypedDict):
    """An output column that contains values from an input column."""

    asset: str
    """The output's fully qualified asset ID."""
    column: str
    """The output column."""
    source: str
    """The input column."""
    message: str
    """A human-readable description."""


class ConfirmedDelivery(TypedDict):
    """An export job's report that it uploaded a version's file. The node didn't observe the upload."""

    record: str
    """The ID of the observation in which the node signed the report."""
    at: int
    """When the node received the report."""
    sha256: str
    """The digest of the uploaded bytes."""
    size: int
    """The number of uploaded bytes."""
    key_fingerprint: str
    """The OpenPGP key to which the job says it encrypted the file, or an empty string."""
    name_in_zip: str
    """The file's name within the uploaded ZIP file, or an empty string."""


class ExportRun(TypedDict):
    """The source, destination, and delivery of one of your organization's runs of `comity export`."""

    source: str
    """The file or table that was read, according to the export job."""
    source_assets: list[str]
    """The asset that the source is recorded as. Empty if no record was found at its location, or if it was ignored."""
    is_record_ignored: bool
    """Whether the user passed `--unrecorded` although a similar location or a view's source has a record."""
    destination: str
    """The path or URL to upload to, according to the export job."""
    version: str
    """The ID of the version that was committed for upload. Empty if there is none."""
    delivery: ConfirmedDelivery | None
    """The delivery of that version. Null if it is not confirmed."""
    source_rows: int | None
    """The number of rows in the source's record, or that the export job counted for an approval. Null if unknown."""
    has_failed: bool
    """Whether the attempt to send that version has failed, so that the destination is known not to have it."""
    is_send_refused: bool
    """Whether the version failed the node's last check before sending."""
    overtaken_by: str
    """The ID of an older version whose upload may have replaced this one at the destination. Usually empty."""


class ExplainedIntent(TypedDict):
    """An intent, with the decision and the work that followed."""

    intent: IntentDetails
    """The intent."""
    adoption: bool
    """Whether the intent comes from `comity adopt`, which records existing data instead of writing it."""
    decision: ExplainedDecision | None
    """The decision that was requested or that the version was created under, or otherwise the latest decision. Null if
    there is none.
    """
    classes_withheld: list[str]
    """If you specified a column of an asset with no declared columns, the classes for which the permit withholds that
    column.
    """
    column_classes: list[ColumnOrigin]
    """If you specified a column, its classes under the permit."""
    column_copies: list[CopiedColumn]
    """The columns in which the step detected values from classified input columns."""
    rule_obligations: list[ReasonEntry]
    """The obligations of the rules cited in the permit's votes, as written in those rules."""
    written: list[WrittenVersion]
    """For each asset, the version that you asked about, or otherwise the latest version under the permit."""
    work: list[WorkRecord]
    """The work done under the permit, oldest first."""
    code_before: str
    """The code digest from the step's previous request, if the code was different."""
    codes: int
    """The number of different code versions with which the step was submitted."""
    statements: dict[str, list[CodeStatement]]
    """The code statements that the decision took into account, each with its current state, keyed by asset."""
    vouched: list[VouchedData]
    """The vouchers that the permit depends on."""
    export: NotRequired[ExportRun]
    """The source, destination, and delivery, if this is one of your organization's runs of `comity export`."""
    export_facts: NotRequired[list[RequestFact]]
    """The same information as `export`, as text."""


class BridgeRefusal(TypedDict):
    """A step that the pipeline integration refused without a vote."""

    at: int
    """When the refusal was reported."""
    run: str
    """The run."""
    step: str
    """The step."""
    message: str
    """The message that Dagster shows."""
    codes: list[str]
    """The cause codes."""
    has_copy: NotRequired[bool]
    """Whether these partners previously received a copy. Present only in entries about the current status of copies, in
    which `at` is the version's creation time.
    """


class WhyResponse(TypedDict):
    """The explanation for a run, an asset, an intent, or an intent's result."""

    what: str
    """`run`, `asset`, or the kind of record that you specified."""
    name: str
    """The run, the fully qualified asset ID, or the ID of the record."""
    partition: str | None
    """The asset's partition, or null if none was specified."""
    column: str
    """The asset's column. Empty if none was specified."""
    full_names: NotRequired[list[str]]
    """If the node knows nothing about the asset, the known assets whose names end with its name."""
    column_stored: bool | None
    """Whether the latest version's record lists this column, or null if the record lists no columns."""
    actuation: str
    """The ID of the asset's latest materialization record. Empty if there is none."""
    generation: int
    """The generation of this materialization record."""
    wrong: InvalidatedVersionDetails | None
    """Why the most recently written version is invalidated or tainted, or null if it is not."""
    marks: list[LaterProblem]
    """Problems with the latest version that were discovered after it was created."""
    barred: list[ReasonEntry]
    """Why the latest version cannot currently be read, considering all of its coalitions."""
    unvouched: list[ReasonEntry]
    """Why the latest version has no active voucher. Only the member that collects its vouchers has this information."""
    governed: bool | None
    """Whether a policy covers the asset, or null if the name does not refer to an asset."""
    observed: bool
    """Whether the asset is in audit mode, in which policies are not enforced."""
    may_be_overwritten: bool
    """Whether the asset has been in audit mode since its latest record, so that its data may differ from the record."""
    audit_mode_sources: list[str]
    """The upstream assets that have been in audit mode since they were recorded. If the asset is a database view of
    them, its rows may differ from its record.
    """
    gaps: list[GapEntry]
    """The reasons to think that the asset was written after its latest record, with the blocking gaps first."""
    warnings: NotRequired[list[StoredDataWarning]]
    """Why the stored data may contain what the records say was withheld. For a run or a record, these are the warnings
    about the first 50 export partitions among its outputs.
    """
    inspection: NotRequired[InspectionEntry | None]
    """The latest inspection result for the asset's partition, or null if its latest version has none."""
    relation: NotRequired[str]
    """The table or view that dbt built the latest version into, with the dbt target. Omitted if it is unknown."""
    share_check: NotRequired[CheckLevel]
    """How the node checked the latest version's shared file, as in a share's `check`. Omitted if it has no file."""
    asset_inspection: NotRequired[AssetInspection | None]
    """The inspection results for all of the asset's partitions, or null if there are none."""
    intents: list[ExplainedIntent]
    """Up to 50 of the most recent intents, in step order for a run and newest first otherwise."""
    intents_more: int
    """The number of older intents."""
    unasked: list[WaitingSummary]
    """The steps in a held run that cannot be submitted yet."""
    refused: list[BridgeRefusal]
    """Up to three refusals by the pipeline integration since the latest version, newest first."""
    member: str
    """This node's organization."""
    realm: str
    """The environment that this node's runs use unless they specify a credential."""
    now: int
    """The node's time."""
    answer: NotRequired[str]
    """The first line of the command's text output. Present only in CLI output."""
    codes: NotRequired[dict[str, Any]]
    """The explanation of each code in the result, as shown by `comity cause`. Present only in CLI output."""
    undecidable: NotRequired[str]
    """The reason and the fix, if the coalition cannot make decisions even while all nodes are running."""


# Evaluation traces of votes


class EvaluationFinding(ReasonEntry):
    """A finding from the evaluation."""

    mode: str
    """The outcome that the finding leads to."""
    needs: list[ReasonEntry]
    """The unmet requirements."""


class VoteComparison(TypedDict):
    """A signed vote, compared with the vote that this node computes."""

    vote: str
    """The ID of the vote."""
    member: str
    """The member that voted."""
    engine: str
    """The ID of the policy engine that evaluated the intent."""
    working: str
    """The digest of the evaluation trace, as the member signed it."""
    equal: bool | None
    """Whether this node computes the same vote, or null if it cannot re-evaluate the vote."""
    differs: list[str]
    """The parts that differ."""


class MissingRecord(TypedDict):
    """A missing record that the evaluation trace requires."""

    record: str
    """The ID of the record."""
    why: Literal["erased", "not_held"]
    """`erased` if this node erased the record, otherwise `not_held`."""


class TraceProblem(TypedDict):
    """Why this node cannot re-evaluate the vote."""

    code: str
    """The stable code."""
    message: str
    """A human-readable description."""


class CredentialLink(TypedDict):
    """A credential in the requester's delegation chain."""

    credential: str
    """The ID of the credential."""
    member: str
    """The organization that issued the credential."""
    subject: str
    """The holder."""
    kind: str
    """`person`, `agent`, or `automation`."""
    classes: list[str]
    """The authority classes that the credential grants."""
    assets: list[str]
    """Patterns for the assets that the credential covers."""
    not_before: int
    """When the credential becomes valid."""
    not_after: int
    """When the credential expires."""
    struck: str
    """Why the credential is invalid. Empty if it is valid."""


class UsedTicket(TypedDict):
    """The launch ticket of a run."""

    ticket: str
    """The ID of the ticket."""
    member: str
    """The author's organization."""
    not_after: int
    """When the ticket expires."""


class TraceAuthority(TypedDict):
    """The requester's authorization."""

    requester: str
    """The person, agent, or automation that submitted the request."""
    credentials: list[CredentialLink]
    """The credential chain, starting with the requester's credential."""
    ticket: UsedTicket | None
    """The launch ticket. Null if there is none."""
    problem: EvaluationFinding | None
    """The problem with the authorization, or null if there is none."""


class TraceEvidence(TypedDict):
    """The measurements of the process that runs the step, and their appraisal."""

    attestations: list[dict[str, Any]]
    """The measurements: `attestation`, `member`, `type`, and what was measured."""
    tier: int
    """The trust tier."""
    executables: int
    """The result of checking the code: 2 if recognized, 0 if not compared, or 33 if not recognized."""
    freshness: str
    """How fresh the measurements are."""
    lines: list[dict[str, Any]]
    """The checks, each with `check`, the highest `tier` that it allows, its `text`, and whether it is `deciding`."""
    problem: EvaluationFinding | None
    """The problem with the measurements. Null if there is none."""


class TraceApproval(TypedDict):
    """An approval cited in the vote request."""

    approval: str
    """The ID of the approval."""
    member: str
    """The approver's organization."""
    credential: str
    """The ID of the approver's credential."""
    counts: bool
    """Whether the approval is valid."""
    because: str
    """Why the approval is invalid. Empty if it is valid."""
    classes: list[str]
    """The authority classes that the approval provides."""


class AdverseRecord(TypedDict):
    """An adverse record, such as a revocation, that affects the intent."""

    record: str
    """The ID of the record."""
    member: str
    """The author's organization."""
    kind: str
    """The kind of the record."""
    outcome: str
    """The outcome that the record states. Empty if it states none."""
    about: list[str]
    """The IDs of the records that it applies to."""


class InvalidatedRecord(TypedDict):
    """A record that was invalidated by an adverse record."""

    record: str
    """The ID of the record."""
    because: str
    """Why the record is invalid."""


class TraceAdverseRecords(TypedDict):
    """The adverse records, such as revocations, that affect the intent."""

    records: list[AdverseRecord]
    """The adverse records."""
    struck: list[InvalidatedRecord]
    """The records that they invalidate."""
    more_than_named: bool
    """Whether there are more adverse records than a vote can list."""


class EvaluatedOutcome(TypedDict):
    """An outcome for one asset of an intent."""

    mode: str
    """`execute`, `restrict`, `defer`, or `refuse`."""
    items: int
    """The number of partitions that may be materialized."""
    columns: list[str]
    """The columns that may be written."""
    causes: list[ReasonEntry]
    """Why the outcome is not `execute`."""
    needs: list[ReasonEntry]
    """The unmet requirements."""
    obligations: list[ReasonEntry]
    """The obligations that the step must meet."""


class AppliedPolicy(EvaluatedOutcome):
    """The outcome of one policy."""

    digest: str
    """The digest of the policy."""
    name: str
    """The name of the policy."""
    of: str
    """`epoch` for a coalition policy. For an owner policy, the name of the owner."""
    rules: list[str]
    """The IDs of the rules that applied."""


class WeightPart(TypedDict):
    """A component of an intent's weight."""

    code: str
    """The reason code for this component."""
    source: str
    """The source of this component."""
    ppm: int
    """This component's weight, in parts per million."""


class EvaluatedWeight(TypedDict):
    """The weight of an intent."""

    ppm: int
    """The weight in parts per million."""
    terms: list[WeightPart]
    """The components of the weight."""


class EvaluatedInput(TypedDict):
    """An input, and whether its lineage is valid. If it is not, the other fields are omitted."""

    actuation: str
    """The ID of the input's materialization record."""
    problem: EvaluationFinding | None
    """The problem with the lineage. Null if there is none."""
    asset: NotRequired[str]
    """The fully qualified asset ID."""
    partition: NotRequired[str]
    """The partition key."""
    generation: NotRequired[int]
    """The generation (version number)."""
    member: NotRequired[str]
    """The organization that wrote the input."""
    permit: NotRequired[str]
    """The ID of the permit."""
    state: NotRequired[dict[str, Any]]
    """The governance state of the input."""


class AppliedTransition(TypedDict):
    """A transition that changes the outcome."""

    transition: str
    """The ID of the transition."""
    member: str
    """The owner."""
    type: str
    """`release` or `trust`."""
    tier_to: int
    """The lowest trust tier that is allowed."""
    not_after: int
    """When the transition expires."""


class OutcomeWithoutAdverse(TypedDict, total=False):
    """The outcome that an evaluation would have had without adverse records, such as revocations."""

    without_adverse: EvaluatedOutcome
    """The outcome if there were no adverse records. Omitted if there are none."""


class EvaluatedAsset(OutcomeWithoutAdverse):
    """How one asset in an intent was evaluated."""

    asset: str
    """The fully qualified asset ID."""
    items: int
    """The number of partitions requested."""
    outcome: EvaluatedOutcome
    """The outcome."""
    weight: EvaluatedWeight
    """The intent's weight, ignoring adverse records."""
    weight_min: int
    """The minimum weight that the policies require, in parts per million."""
    input_checks: list[str]
    """The checks that the inputs passed."""
    statements: list[CodeStatement]
    """The code authorship and review statements that were taken into account, each with its current state."""
    policies: list[AppliedPolicy]
    """The outcome of each policy."""
    inputs: list[EvaluatedInput]
    """The inputs."""
    transitions: list[AppliedTransition]
    """The statements in which owners waived their right to consent or allowed a lower trust tier."""
    live: list[str]
    """The members whose votes are required because they own an input."""
    state: dict[str, Any]
    """The governance state that the result will have."""


class ComputedTrace(TypedDict, total=False):
    """The computed fields of an evaluation trace. They are omitted if this node cannot re-evaluate the votes."""

    epoch: int
    """The number of the configuration version. Omitted if this node cannot re-evaluate the vote."""
    engine: str
    """The ID of this node's policy engine. Omitted if this node cannot re-evaluate the vote."""
    digest: str
    """The digest of the evaluation trace. Omitted if this node cannot re-evaluate the vote."""
    relied: int
    """The number of records that the vote request relies on. Omitted if this node cannot re-evaluate the vote."""
    authority: TraceAuthority
    """The requester's authorization. Omitted if this node cannot re-evaluate the vote."""
    evidence: TraceEvidence
    """The measurements. Omitted if this node cannot re-evaluate the vote."""
    approvals: list[TraceApproval]
    """The approvals. Omitted if this node cannot re-evaluate the vote."""
    adverse: TraceAdverseRecords
    """The adverse records that affect the intent. Omitted if this node cannot re-evaluate the vote."""
    classes: list[EvaluatedAsset]
    """The evaluation of each asset. Omitted if this node cannot re-evaluate the vote."""


class VoteTrace(ComputedTrace):
    """The evaluation trace for votes that are based on the same records."""

    ask: str
    """The ID of the vote request."""
    t: int
    """The time at which the members evaluated the intent."""
    computed: bool
    """Whether this node was able to re-evaluate the votes."""
    problem: TraceProblem | None
    """Why this node cannot re-evaluate the vote. Null if it can."""
    missing: list[MissingRecord]
    """The records that are missing."""
    votes: list[VoteComparison]
    """The votes."""


class DecisionTraces(TypedDict):
    """How the votes on a decision were reached."""

    intent: str
    """The ID of the intent."""
    decision: str
    """The ID of the decision. Empty if there is none."""
    votes_missing: list[str]
    """The IDs of votes that this node does not have."""
    workings: list[VoteTrace]
    """The evaluation traces. Votes that are based on the same records share one trace."""
