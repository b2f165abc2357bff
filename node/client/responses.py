"""Defines the JSON responses for intents, approvals, votes, decisions, and `comity node status`.

The node's views build this JSON, and the client, the CLI, and the web UI read it without converting it. Each field's
docstring is published in the OpenAPI document and in docs/reference/json.md. Sibling modules define the responses about
versions, reasons, and governance, and `node/client/step_schemas.py` defines the requests and responses that steps use.

Digests and IDs are lowercase hex, times are integer Unix seconds, and records are base64-encoded.
"""

# Annotations are not postponed here: on Python 3.14, msgspec cannot resolve those that a TypedDict in another module
# inherits.

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypeAlias, TypedDict

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.step_schemas import OutcomeName, ParameterValue, PredictedOutcome, StepOutcome
from comity.protocol.decision_inputs.execution_modes import ExecutionMode

if TYPE_CHECKING:
    ApprovalState: TypeAlias = Literal[
        "counts", "withdrawn", "expired", "of something else", "does not count"
    ]
else:
    # The API schema allows any string, so that a later version can add a state.
    ApprovalState = str

IntentStatus: TypeAlias = Literal[
    "asking",
    "deferred",
    "held",
    "permitted",
    "refused",
    "expired",
    "withdrawn",
    "seen",
    "unasked",
]


class Restriction(TypedDict):
    """An obligation that applied when a version was created."""

    code: str
    """The stable code. Run `comity cause CODE` for an explanation."""
    parameters: dict[str, ParameterValue]
    """The code's parameters."""
    message: str
    """A human-readable description."""


class ReasonEntry(Restriction):
    """A cause, requirement, or obligation."""

    rule: str
    """The ID of the policy rule, if the item comes from a rule."""


class WaitingNeed(ReasonEntry):
    """A requirement that an intent is waiting for."""

    deed: str
    """The command that would satisfy the requirement, or a description of what to do."""


class VoteCause(ReasonEntry):
    """A cause listed in a vote."""

    mode: str
    """The outcome that the policy rule requires. Empty if the cause does not come from an active rule."""


class RequestedAsset(TypedDict):
    """An asset that an intent would materialize."""

    asset: str
    """The fully qualified asset ID."""
    items: int
    """The number of partitions to materialize, or 1 for an unpartitioned asset."""
    partitions: list[str]
    """The first eight partitions."""
    generations: list[int]
    """The generations of these partitions. Empty if they are not known yet."""


class IntentSummary(TypedDict):
    """A summary of an intent."""

    intent: str
    """The ID of the intent."""
    member: str
    """The organization that submitted the request."""
    at: int
    """When the intent was signed."""
    realm: str
    """The environment that the result belongs to, such as `production`."""
    standing: IntentStatus
    """The status of the intent."""
    has_started: bool
    """Whether this node has a record that the step started. A partner's step may have started without it."""
    own_vote: str
    """Your organization's vote on a partner's intent. Empty for your own intents."""
    requester: str
    """The person, agent, or automation that submitted the request."""
    purpose: str
    """The purpose of the work."""
    run: str
    """The orchestrator's run ID."""
    step: str
    """The step's name in the orchestrator."""
    job: str
    """The job's name in the orchestrator."""
    assets: list[RequestedAsset]
    """The assets that would be materialized."""


class VersionReference(TypedDict):
    """A version of an asset."""

    actuation: str
    """The ID of the version's materialization record."""
    asset: str
    """The fully qualified asset ID. Empty if this node does not have the materialization record."""
    partition: str
    """The partition key."""
    generation: int
    """The generation (version number)."""


class WaitingSummary(IntentSummary):
    """A waiting intent, without the comparison to other waiting intents."""

    causes: list[VoteCause]
    """Why the intent is not permitted yet. Causes with the mode `restrict` would restrict the output once it is
    permitted.
    """
    needs: list[WaitingNeed]
    """The unmet requirements, such as an approval."""
    votes: dict[str, str]
    """Each member's vote, `silent` if it did not respond, or a code that explains why it did not vote."""
    asks: int
    """The number of times the intent was put to a vote."""
    goes_on_by_itself: bool
    """Whether the node will proceed automatically, without anyone taking action."""
    version: NotRequired[str]
    """The ID of a version that is awaiting approval before it is copied. Such an entry has no `intent`."""


class RequestFact(TypedDict):
    """A fact about an intent, written for the person who approves it."""

    label: str
    """The topic of the fact, such as `Purpose`. Labels and wording may change between releases."""
    lines: list[list[Any]]
    """The lines, each split into parts. Strings are Comity's own text. Objects have a `name` with text supplied by
    someone else.
    """


class WaitingIntent(WaitingSummary):
    """A waiting intent, a step in a held run, or a step whose results are waiting to be copied to partners."""

    inputs_differ: list[VersionReference]
    """Up to eight input versions that are read by some, but not all, of the waiting intents for the same assets."""
    inputs_differ_more: int
    """The number of additional versions that are not listed in `inputs_differ`."""
    facts: NotRequired[list[RequestFact]]
    """What an approval would cover: for an export, its source and destination, and for an agent's query, the tables
    and the earlier declines on them.
    """


class PermittedPart(TypedDict):
    """The part of one output that a permit allows."""

    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The partition key."""
    mode: OutcomeName
    """`execute` if the entire output is allowed, or `restrict` if only part of it is."""
    columns: list[str]
    """The columns that may be written, in declared order."""
    all_columns: bool
    """Whether every column may be written."""
    obligations: list[ReasonEntry]
    """The obligations that the step must meet."""
    is_listed: NotRequired[bool]
    """True if `columns` is an export's allowlist. In that case, an empty list allows no columns."""


class ExecutionModeEntry(TypedDict):
    """An execution mode and the outcome that the node predicted for it."""

    way: ExecutionMode
    """`dry_run`, `sampled`, `isolated`, or `staged`."""
    outcome: PredictedOutcome
    """The predicted outcome."""
    chosen: bool
    """Whether this execution mode was chosen."""
    causes: list[ReasonEntry]
    """Why the outcome is not `execute`."""
    needs: list[ReasonEntry]
    """The unmet requirements."""


class StatementAuthor(TypedDict):
    """The author of a statement about an intent."""

    member: str
    """The author's organization."""
    by: str
    """The author. Empty if this node does not have the credential."""
    classes: list[str]
    """The authority classes of the author's credential."""
    key: str
    """The ID of the signing key."""
    credential: str
    """The ID of the author's credential."""
    at: int
    """When the statement was signed."""


class ApprovalSummary(StatementAuthor):
    """An approval of an intent."""

    approval: str
    """The ID of the approval."""
    intent: str
    """The ID of the intent."""
    not_after: int
    """When the approval expires."""
    realm: str
    """The environment of the approval."""
    state: ApprovalState
    """`counts` (valid), `withdrawn`, `expired`, `of something else` (it approves different content), or `does not
    count` (invalid).
    """
    reason: str
    """The code that explains why the approval is not valid."""
    why: str
    """The same reason in readable form. If the approval is valid but insufficient, this states whose approval is
    required.
    """


class DeclinedApproval(StatementAuthor):
    """A statement in which someone declined to approve an intent."""

    record: str
    """The ID of this person's most recent statement declining the intent."""
    records: list[str]
    """The IDs of all of this person's statements declining the intent."""
    reason: str
    """The person's reason."""


class IntentInput(TypedDict):
    """An input of an intent.

    `held` indicates whether this node has the input's materialization record. If it is false, the other keys are
    absent.
    """

    held: bool
    """Whether this node has the input's materialization record."""
    asset: NotRequired[str]
    """The fully qualified asset ID."""
    partition: NotRequired[str]
    """The partition key."""
    generation: NotRequired[int]
    """The generation (version number)."""
    member: NotRequired[str]
    """The organization that wrote the input."""
    made_at: NotRequired[int]
    """When the input was created."""
    owners: NotRequired[list[str]]
    """The members that own the input and must consent to its use."""
    data_classes: NotRequired[list[str]]
    """The data classes of the input."""
    tier: NotRequired[int]
    """The trust tier of the process that wrote the input."""


class IntentVotes(TypedDict):
    """The votes on an intent and their result, as far as this node knows them."""

    causes: list[VoteCause]
    """Why the outcome is not `execute`. For a partner's intent, these are the reasons for your organization's vote."""
    needs: list[ReasonEntry]
    """The unmet requirements, such as an approval."""
    votes: dict[str, str]
    """Each member's vote, `silent` if it did not respond, or a code that explains why it did not vote."""
    permit: str
    """The ID of the permit. Empty if there is none."""
    refusal: str
    """The ID of the refusal. Empty if there is none."""


class IntentVotesAndDeclines(IntentVotes):
    """The votes on an intent, and who declined to approve it."""

    declined: list[DeclinedApproval]
    """The approvers who declined the intent."""


class OwnIntentFields(TypedDict, total=False):
    """The fields of an intent that only the requester's node knows. A partner's intent has only `outcome`."""

    outcome: StepOutcome
    """The outcome of the latest decision or vote. For a partner's intent, only decisions are reported."""
    outputs: list[PermittedPart]
    """The permitted outputs. Present only for your organization's intents."""
    expires: int
    """The deadline for starting the work. Present only for your organization's intents."""
    way: ExecutionMode
    """The execution mode: `dry_run`, `sampled`, `isolated`, or `staged`. Present only for your organization's intents.
    """
    ways: list[ExecutionModeEntry]
    """The execution modes that the node considered. Present only for your organization's intents."""
    way_reason: str
    """Why the node chose this execution mode. Present only for your organization's intents."""
    asks: int
    """The number of times the intent was put to a vote. Present only for your organization's intents."""
    ask: str
    """The ID of the latest vote request. Present only for your organization's intents."""


class AgentStatement(TypedDict):
    """The SQL for an intent. Section 7 of docs/spec/lineage.md defines its digest."""

    salt: str
    """The salt, in hex."""
    text: str
    """The SQL exactly as the agent wrote it."""


class IntentDetails(IntentSummary, IntentVotesAndDeclines, OwnIntentFields):
    """An intent and everything that this node knows about it."""

    open: bool
    """Whether the intent can still be decided."""
    stopped: bool
    """Whether the intent was permitted but work can no longer start."""
    lapsed: bool
    """Whether the unused permit lapsed early, for example because the rules changed. The step then requests a new vote.
    """
    replaced_by: str
    """The ID of the intent that the same run submitted to replace this one. Empty if this node knows of none."""
    served_elsewhere: bool
    """Whether an agent's intent was withdrawn because its query was served under another permit."""
    outdated: bool
    """Whether an input has a newer version and no work is known to have started. A new run submits a new intent."""
    body: Any
    """The decoded intent, as it was signed."""
    statement: NotRequired[AgentStatement]
    """The agent's SQL, if the intent contains its digest and the requester's node provides it."""
    facts: NotRequired[list[RequestFact]]
    """The facts that the web UI shows to approvers. Omitted by `comity why`."""
    inputs: dict[str, IntentInput]
    """The inputs, keyed by materialization record ID."""
    data_classes: dict[str, list[str]]
    """The data classes of each output under the active policies, keyed by asset."""
    digest: str
    """The digest of the intent's body. An approval refers to it in `shown`."""
    evidence: list[dict[str, Any]]
    """The measurements of the process that runs the step, with `tier`, `freshness`, and `lines` as in the evaluation
    trace.
    """
    approvals: list[ApprovalSummary]
    """The approvals of the intent."""
    record: NotRequired[str]
    """The signed record. Omitted by `comity why`."""


class DecisionSummary(TypedDict):
    """A summary of a decision."""

    decision: str
    """The ID of the permit or refusal."""
    kind: str
    """`permit` or `refusal`."""
    outcome: OutcomeName
    """`execute`, `restrict`, or `refuse`."""
    member: str
    """The organization that submitted the request."""
    intent: str
    """The ID of the intent."""
    t: int
    """The time at which the members evaluated the intent."""
    expires: int
    """The deadline for starting the work, or 0 for a refusal."""
    assets: list[str]
    """The requested assets."""
    slots: list[RequestedAsset]
    """The same assets with their partitions."""
    requester: str
    """The person, agent, or automation that submitted the request."""
    run: str
    """The orchestrator's run ID."""
    step: str
    """The step's name in the orchestrator."""


class AssetVote(TypedDict):
    """A member's vote on one asset in an intent."""

    mode: str
    """`execute`, `restrict`, `defer`, or `refuse`."""
    weight: int
    """The weight of the intent in parts per million."""
    live: list[str]
    """The members whose votes are required because they own an input."""
    causes: list[VoteCause]
    """Why the outcome is not `execute`."""
    needs: list[ReasonEntry]
    """The unmet requirements."""
    obligations: list[ReasonEntry]
    """The obligations that the step must meet."""


class CastVote(TypedDict):
    """A member's vote on an intent."""

    vote: str
    """The ID of the vote."""
    member: str
    """The member that voted."""
    expires: int
    """When the vote expires."""
    engine: str
    """The ID of the policy engine that evaluated the intent."""
    adverse: list[str]
    """The IDs of adverse records, such as revocations, that affect the intent."""
    classes: list[AssetVote]
    """The vote on each asset, in the same order as in the intent."""


class PermitGovernance(TypedDict, total=False):
    """The governance state that a permit assigns to its outputs."""

    governance: list[dict[str, Any]]
    """The governance state that each output will have. Present only for permits."""


class DecisionDetails(DecisionSummary, PermitGovernance):
    """A decision and all of the votes that support it."""

    ask: str
    """The ID of the vote request."""
    epoch: str
    """The ID of the configuration version (epoch) that was active."""
    votes: list[CastVote]
    """The votes, by member."""
    votes_missing: list[str]
    """The IDs of votes that this node does not have."""
    outputs: list[PermittedPart]
    """The permitted outputs. Empty for a refusal."""
    record: NotRequired[str]
    """The signed record. Omitted by `comity why`."""


class MisbehaviorEntry(TypedDict):
    """A record proving that a member signed conflicting records."""

    id: str
    """The ID of the proof."""
    rule: str
    """The rule that the member broke."""
    by: str
    """The member that published the proof."""
    at: int
    """When the proof was signed."""


class MemberMisbehavior(TypedDict):
    """The proofs against one member."""

    count: int
    """The number of proofs."""
    proofs: list[MisbehaviorEntry]
    """Up to three of the proofs."""
    two_histories: NotRequired[str]
    """An explanation, if there is proof that one of the member's nodes signed two conflicting histories of its log."""


class PeerNode(TypedDict):
    """Another member's node."""

    node: str
    """The name of the node."""
    connected: bool
    """Whether the node is connected."""
    since: int
    """When the node connected, or when the connection was lost."""


class MemberStatus(TypedDict):
    """A member, as seen by this node."""

    member: str
    """The member."""
    connected: bool
    """Whether any of the member's nodes is connected."""
    self: bool
    """Whether this is the node's own organization."""
    since: int
    """When the member last connected or disconnected. 0 if it has not connected since this node started."""
    counted: bool
    """Whether the member's votes are counted."""
    misbehaviour: MemberMisbehavior
    """The proofs that the member signed conflicting records."""
    nodes: list[PeerNode]
    """The member's nodes that this node has seen."""
    versions: list[str]
    """The Comity versions that the member's nodes run. Empty if the nodes do not report them, as in early releases."""
    problem: str
    """Why the member is not connected, or what is wrong with its node's identity. Empty if there is no problem."""
    cure: str
    """The command that fixes the problem. Empty if there is none."""
    relay: str
    """The member that relays the connection. Empty for a direct connection."""
    dials_out: bool
    """True if this node has no address at which it can connect to the member."""


class WaitingIntentBrief(TypedDict):
    """A short summary of a waiting intent."""

    intent: str
    """The ID of the intent."""
    standing: IntentStatus
    """The status of the intent."""
    at: int
    """When the intent was signed."""
    assets: list[str]
    """The assets that would be materialized."""
    needs: list[ReasonEntry]
    """The unmet requirements."""


class UnavailableCoalition(TypedDict):
    """A coalition in the node directory that is unavailable, so the node cannot make decisions in it."""

    name: str
    """The coalition's name."""
    coalition: str
    """The coalition's ID, if known."""
    problem: str
    """The reason."""


class LogExtent(TypedDict):
    """A signature that covers a log up to a given size."""

    size: int
    """The number of records that it covers. 0 if there is no signature."""
    at: int
    """When it was signed, or 0 if there is no signature."""


class WitnessStatus(LogExtent):
    """A witness of this node's log, with its latest cosignature."""

    witness: str
    """The name of the witness."""
    problem: str
    """Why the witness has not cosigned the remaining records. Empty if there is no problem."""


class CosignedLog(LogExtent):
    """Another node's log, with the latest checkpoint that this node has cosigned."""

    node: str
    """The name of the node."""
    origin: str
    """The name of the log."""


class LogStatus(TypedDict):
    """How much of the node's log in one coalition has been witnessed."""

    origin: str
    """The name of the log."""
    key: str
    """The key for verifying the log's checkpoints. An external witness registers it together with the origin."""
    size: int
    """The number of records in the log."""
    checkpoint: LogExtent | None
    """The log's latest checkpoint. Null if there is none."""
    witnessed: int
    """The number of records that at least one witness has cosigned."""
    unwitnessed_since: int
    """The time at which the unwitnessed records begin, according to their timestamps. 0 if all records are witnessed.
    """
    summary: str
    """A human-readable summary."""
    set_back: bool
    """Whether the node's disk was reverted to an earlier state. If so, the node signs nothing until it has a new key.
    """
    witnesses: list[WitnessStatus]
    """The current witnesses."""
    cosigned: list[CosignedLog]
    """The other members' logs that this node witnesses."""


class NodeStatus(TypedDict):
    """The status of a node."""

    member: str
    """The node's organization."""
    node: str
    """The name of the node."""
    coalition: str
    """The ID of the coalition."""
    coalition_name: str
    """The name of the coalition."""
    epoch: int
    """The number of the active configuration version (epoch)."""
    engine: str
    """The ID of the node's policy engine."""
    engine_accepted: bool
    """Whether the epoch accepts this engine."""
    governance_complete: bool
    """Whether the node has every active policy."""
    listens: list[str]
    """The addresses on which the node listens for peers."""
    started: int
    """When the node started."""
    now: int
    """The node's time."""
    votes: bool
    """Whether the node is voting. It waits a few seconds after starting before it votes."""
    members: list[MemberStatus]
    """The members of the coalition."""
    misbehaviour_of_others: dict[str, MemberMisbehavior]
    """Proofs that former members signed conflicting records, keyed by member."""
    quorum: int
    """The number of votes that a decision needs."""
    reachable: int
    """The number of connected members, including this one."""
    quorum_reachable: bool
    """Whether a decision is possible now."""
    undecidable: str
    """Why no decision is possible even if enough nodes are running, and how to fix it. Empty if there is no such
    problem.
    """
    cannot_meet: list[list[str]]
    """The pairs of members that currently cannot reach each other, as far as this node can tell."""
    depends_on: str
    """The member that all connections between the others currently depend on, if any."""
    meeting: list[str]
    """Descriptions of `cannot_meet` and `depends_on`, with any reasons not given in `undecidable`."""
    coalitions_out: list[UnavailableCoalition]
    """The node's other coalitions that are unavailable, excluding those that your organization chose to leave."""
    faults_tolerated: int
    """The number of members that can be dishonest or offline without affecting decisions."""
    tolerance: str
    """A human-readable description of the fault tolerance."""
    intents: dict[str, int]
    """The number of this node's own intents, keyed by status."""
    waiting: list[WaitingIntentBrief]
    """Your organization's five most recent waiting intents."""
    problems: NotRequired[list[HealthProblem]]
    """The node's health problems in this coalition. Empty if it is healthy."""
    log: LogStatus | None
    """The node's log, or null if the node's key has no log in this coalition."""


class CoalitionStatuses(TypedDict):
    """The status of a node in each of its coalitions."""

    statuses: dict[str, NodeStatus]
    """The status in each available coalition, by name."""
    unavailable: dict[str, str]
    """The reason why each remaining coalition is unavailable, by name."""
