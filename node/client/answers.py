"""Defines the JSON fields of intents, approvals, votes, decisions and `comity node status`.

These types describe JSON. The node's views build it, and the client, the commands and the web page read it as it
comes. The words below each field are also in the OpenAPI document and in docs/reference/json.md. The modules beside
this one have the answers about versions, reasons and governance, `forms` the requests and answers of a code location.

Digests and ids are lower-case hex, times whole seconds since 1970, and records are in base64.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypeAlias, TypedDict

from comity.node.client.ending_forms import HealthProblem
from comity.node.client.forms import ModeForm, ParameterForm, StepOutcome, WayOutcome
from comity.protocol.deciding.execution_modes import Way

if TYPE_CHECKING:
    ApprovalState: TypeAlias = Literal[
        "counts", "withdrawn", "expired", "of something else", "does not count"
    ]
else:
    # The API promises any text, so that a later version can add a state.
    ApprovalState = str

IntentStanding: TypeAlias = Literal[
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
    """An obligation under which a version was made."""

    code: str
    """The stable code. `comity cause CODE` explains it."""
    parameters: dict[str, ParameterForm]
    """The values that belong to the code."""
    message: str
    """One sentence for people."""


class Term(Restriction):
    """A cause, a need or an obligation."""

    rule: str
    """The id of the policy's rule, if a rule asks for it."""


class WaitingNeed(Term):
    """Something that an intent waits for."""

    deed: str
    """The command that would help, or a sentence that says what to do."""


class VoteCause(Term):
    """A cause that a vote names."""

    mode: str
    """The outcome that the policy's rule asks for; empty if the cause comes from no rule in force."""


class RequestedAsset(TypedDict):
    """One asset that an intent would make."""

    asset: str
    """The whole asset id."""
    items: int
    """The number of partitions to make; 1 for an asset without partitions."""
    partitions: list[str]
    """The first eight partitions."""
    generations: list[int]
    """The generations of these partitions; empty if they are not known yet."""


class IntentSummary(TypedDict):
    """An intent in a list."""

    intent: str
    """The id of the intent."""
    member: str
    """The organization that asks."""
    at: int
    """When the intent was signed."""
    realm: str
    """The environment in which the result counts, such as `production`."""
    standing: IntentStanding
    """The state of the intent."""
    own_vote: str
    """The vote of this organization on a partner's intent; empty for an own intent."""
    requester: str
    """The person, agent or automation that asks."""
    purpose: str
    """The purpose of the work."""
    run: str
    """The orchestrator's id of the run."""
    step: str
    """The orchestrator's name of the step."""
    job: str
    """The orchestrator's name of the job."""
    assets: list[RequestedAsset]
    """The assets that would be made."""


class NamedVersion(TypedDict):
    """A version of an asset."""

    actuation: str
    """The id of the version's materialization record."""
    asset: str
    """The whole asset id; empty if this node does not hold the materialization record."""
    partition: str
    """The partition."""
    generation: int
    """The generation."""


class WaitingSummary(IntentSummary):
    """An intent that waits, before it is compared with others."""

    causes: list[VoteCause]
    """Why the intent is not permitted yet. Causes with the mode `restrict` would restrict it once it is permitted."""
    needs: list[WaitingNeed]
    """Things that would help, such as an approval."""
    votes: dict[str, str]
    """By member: the mode of its vote, `silent`, or the code that says why it gave no vote."""
    asks: int
    """How often the members were asked."""
    goes_on_by_itself: bool
    """Whether the node goes on without anybody's help."""
    version: NotRequired[str]
    """The id of a version whose copy waits for its own approval. The entry then has no `intent`."""


class WaitingIntent(WaitingSummary):
    """An intent that waits, a step of a held run, or a step whose results wait to be copied for partners."""

    inputs_differ: list[NamedVersion]
    """Up to eight input versions that only some of the waiting intents for the same assets read."""
    inputs_differ_more: int
    """The number of further such versions."""


class PermittedPart(TypedDict):
    """The part of one output that a permit allows."""

    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    mode: ModeForm
    """`execute` for the whole output, `restrict` for a part."""
    columns: list[str]
    """The columns that may be written, in declared order."""
    all_columns: bool
    """Whether every column may be written."""
    obligations: list[Term]
    """The conditions under which the output may be made."""
    is_listed: NotRequired[bool]
    """True if `columns` are an export's list. An empty list then allows no column."""


class ConsideredWay(TypedDict):
    """One execution mode, and what the node foresaw of it."""

    way: Way
    """`dry_run`, `sampled`, `isolated` or `staged`."""
    outcome: WayOutcome
    """The outcome that the node foresaw."""
    chosen: bool
    """Whether the work is done in this execution mode."""
    causes: list[Term]
    """Why the outcome is less than `execute`."""
    needs: list[Term]
    """Things that would help."""


class Statement(TypedDict):
    """The author of a statement about an intent."""

    member: str
    """The author's organization."""
    by: str
    """The author; empty if this node does not hold the credential."""
    classes: list[str]
    """The authority classes of the author's credential."""
    key: str
    """The id of the key that signed."""
    credential: str
    """The id of the author's credential."""
    at: int
    """When the statement was signed."""


class ApprovalSummary(Statement):
    """An approval of an intent."""

    approval: str
    """The id of the approval."""
    intent: str
    """The id of the intent."""
    not_after: int
    """When the approval ends."""
    realm: str
    """The environment of the approval."""
    state: ApprovalState
    """`counts`, `withdrawn`, `expired`, `of something else` or `does not count`."""
    reason: str
    """The code that says why the approval does not count."""
    why: str
    """The same as a sentence. If the approval counts and does not help, this says whose approval is wanted."""


class DeclinedApproval(Statement):
    """A statement by which somebody declined to approve an intent."""

    record: str
    """The id of the newest such statement of this person."""
    records: list[str]
    """The ids of all such statements of this person."""
    reason: str
    """The person's reason."""


class IntentInput(TypedDict):
    """An input of an intent. All fields but `held` are missing if this node does not hold its record."""

    held: bool
    """Whether this node holds the input's materialization record."""
    asset: NotRequired[str]
    """The whole asset id."""
    partition: NotRequired[str]
    """The partition."""
    generation: NotRequired[int]
    """The generation."""
    member: NotRequired[str]
    """The organization that made the input."""
    made_at: NotRequired[int]
    """When the input was made."""
    owners: NotRequired[list[str]]
    """The members that have a consent right over the input."""
    data_classes: NotRequired[list[str]]
    """The data classes of the input."""
    tier: NotRequired[int]
    """The trust tier of the process that made the input."""


class IntentVotes(TypedDict):
    """The votes on an intent and their result, as far as this node knows them."""

    causes: list[VoteCause]
    """Why the outcome is less than `execute`. For a partner's intent: why this organization voted as it did."""
    needs: list[Term]
    """Things that would help, such as an approval."""
    votes: dict[str, str]
    """By member: the mode of its vote, `silent`, or the code that says why it gave no vote."""
    permit: str
    """The id of the permit; empty if there is none."""
    refusal: str
    """The id of the refusal; empty if there is none."""


class KnownOfIntent(IntentVotes):
    """The votes on an intent, and who declined to approve it."""

    declined: list[DeclinedApproval]
    """The approvers who declined the intent."""


class PursuedIntent(TypedDict, total=False):
    """Facts that only the node of the requester has. A partner's intent has none of them but `outcome`."""

    outcome: StepOutcome
    """The outcome of the newest decision or vote. For a partner's intent only that of a decision."""
    outputs: list[PermittedPart]
    """The outputs that may be made. Only for an own intent."""
    expires: int
    """Until when the work may begin. Only for an own intent."""
    way: Way
    """The execution mode: `dry_run`, `sampled`, `isolated` or `staged`. Only for an own intent."""
    ways: list[ConsideredWay]
    """The execution modes that the node considered. Only for an own intent."""
    way_reason: str
    """Why the node chose this execution mode, as a sentence. Only for an own intent."""
    asks: int
    """How often the members were asked. Only for an own intent."""
    ask: str
    """The id of the newest ask. Only for an own intent."""


class AgentStatement(TypedDict):
    """The SQL behind an intent. docs/spec/lineage.md section 7 has its digest."""

    salt: str
    """In hex."""
    text: str
    """As the agent wrote it."""


class RequestFact(TypedDict):
    """One fact about an intent, in words for the person who approves it."""

    label: str
    """The subject of the fact, such as `Purpose`. Labels and words may change between releases."""
    lines: list[list[Any]]
    """Each line in parts: texts of Comity, and objects whose `name` is a text that somebody else chose."""


class IntentDetails(IntentSummary, KnownOfIntent, PursuedIntent):
    """One intent with everything that this node knows of it."""

    open: bool
    """Whether the intent may still be decided."""
    stopped: bool
    """Whether the intent is permitted, but no work may begin any more."""
    lapsed: NotRequired[bool]
    """Whether its unused permit has ended early, as by a change of rules. Its step has the members asked again."""
    replaced_by: str
    """The id of the intent with which the same run has asked anew for this work; empty if none is known here."""
    outdated: bool
    """Whether an input has a newer version, while no work is known to have begun. A new run asks anew."""
    body: Any
    """The intent as it was signed, decoded."""
    statement: NotRequired[AgentStatement]
    """The SQL of an agent, if the intent has its digest and the requester's node gives it."""
    facts: NotRequired[list[RequestFact]]
    """The facts that the web page shows above its buttons. `comity why` leaves them out."""
    inputs: dict[str, IntentInput]
    """By the id of its materialization record: each input."""
    data_classes: dict[str, list[str]]
    """By asset: the data classes of each output, under the policies in force."""
    digest: str
    """The digest of the intent's body. An approval names it as `shown`."""
    evidence: list[dict[str, Any]]
    """The measurement of the process that does the work, with `tier`, `freshness` and `lines` as in the evaluation
    trace."""
    approvals: list[ApprovalSummary]
    """The approvals of the intent."""
    record: NotRequired[str]
    """The signed record. `comity why` leaves it out."""


class DecisionSummary(TypedDict):
    """A decision in a list."""

    decision: str
    """The id of the permit or refusal."""
    kind: str
    """`permit` or `refusal`."""
    outcome: ModeForm
    """`execute`, `restrict` or `refuse`."""
    member: str
    """The organization that asked."""
    intent: str
    """The id of the intent."""
    t: int
    """The time for which the members judged."""
    expires: int
    """Until when the work may begin; 0 for a refusal."""
    assets: list[str]
    """The assets that were asked for."""
    slots: list[RequestedAsset]
    """The same assets with their partitions."""
    requester: str
    """The person, agent or automation that asked."""
    run: str
    """The orchestrator's id of the run."""
    step: str
    """The orchestrator's name of the step."""


class VoteOnClass(TypedDict):
    """A member's vote on one asset of an intent."""

    mode: str
    """`execute`, `restrict`, `defer` or `refuse`."""
    weight: int
    """The weight of the intent in parts per million."""
    live: list[str]
    """The members whose vote a permit needs, because they own an input."""
    causes: list[VoteCause]
    """Why the mode is less than `execute`."""
    needs: list[Term]
    """Things that would help."""
    obligations: list[Term]
    """The conditions under which the asset may be made."""


class CastVote(TypedDict):
    """A member's vote on an intent."""

    vote: str
    """The id of the vote."""
    member: str
    """The member that voted."""
    expires: int
    """When the vote ends."""
    engine: str
    """The id of the policy engine that judged."""
    adverse: list[str]
    """The ids of records that count against the intent."""
    classes: list[VoteOnClass]
    """The vote on each asset, in the order of the intent."""


class PermitGovernance(TypedDict, total=False):
    """The terms of a permit for the data that it allows."""

    governance: list[dict[str, Any]]
    """The governance state that each output will have. Only for a permit."""


class DecisionDetails(DecisionSummary, PermitGovernance):
    """One decision with every vote that carries it."""

    ask: str
    """The id of the ask."""
    epoch: str
    """The id of the configuration version in force."""
    votes: list[CastVote]
    """The votes, by member."""
    votes_missing: list[str]
    """The ids of votes that this node does not hold."""
    outputs: list[PermittedPart]
    """The outputs that may be made; empty for a refusal."""
    record: NotRequired[str]
    """The signed record. `comity why` leaves it out."""


class MisbehaviourProof(TypedDict):
    """A record that proves that a member contradicted itself."""

    id: str
    """The id of the proof."""
    rule: str
    """The rule that the member broke."""
    by: str
    """The member that wrote the proof."""
    at: int
    """When the proof was signed."""


class Misbehaviour(TypedDict):
    """The proofs against one member."""

    count: int
    """The number of proofs."""
    proofs: list[MisbehaviourProof]
    """At most three of the proofs."""
    two_histories: NotRequired[str]
    """If a node of the member has provably signed two histories of its log, a sentence that says so."""


class PeerNode(TypedDict):
    """A node of another member."""

    node: str
    """The name of the node."""
    connected: bool
    """Whether the node is connected."""
    since: int
    """When the node connected, or when the connection was lost."""


class MemberStatus(TypedDict):
    """A member, as this node sees it."""

    member: str
    """The member."""
    connected: bool
    """Whether a node of the member is connected."""
    self: bool
    """Whether this is the node's own organization."""
    since: int
    """Since when the member is connected or not; 0 if it was never connected since this node started."""
    counted: bool
    """Whether the member's votes count."""
    misbehaviour: Misbehaviour
    """The proofs that the member contradicted itself."""
    nodes: list[PeerNode]
    """The member's nodes that this node has seen."""
    versions: list[str]
    """The versions of Comity that the member's nodes run. Empty if the nodes do not say it, as in early releases."""
    problem: str
    """Why the member is not connected, or what is wrong with the identity of its node, in a sentence; else empty."""
    cure: str
    """The command against the problem; empty if there is none."""
    relay: NotRequired[str]
    """The member through which this node reaches it; else empty. Nodes of earlier releases leave it out."""
    dials_out: NotRequired[bool]
    """Whether this node knows no address at which it could dial the member. Earlier releases leave it out."""


class WaitingBrief(TypedDict):
    """An intent that waits, in short."""

    intent: str
    """The id of the intent."""
    standing: IntentStanding
    """The state of the intent."""
    at: int
    """When the intent was signed."""
    assets: list[str]
    """The assets that would be made."""
    needs: list[Term]
    """Things that would help."""


class CoalitionOut(TypedDict):
    """A coalition of the home in which the node decides nothing."""

    name: str
    """Its name."""
    coalition: str
    """Its id, as far as it is known."""
    problem: str
    """The reason."""


class LogExtent(TypedDict):
    """A signature over the beginning of a log."""

    size: int
    """The number of records that it covers; 0 if there is no signature."""
    at: int
    """When it was made; 0 if there is no signature."""


class WitnessStatus(LogExtent):
    """A witness of this node's log, with its newest cosignature."""

    witness: str
    """The name of the witness."""
    problem: str
    """Why it does not cosign the remaining records; else empty."""


class CosignedLog(LogExtent):
    """A log of another node, with the newest checkpoint that this node has cosigned."""

    node: str
    """The name of the node."""
    origin: str
    """The name of the log."""


class LogStatus(TypedDict):
    """How far the node's log in one coalition is witnessed."""

    origin: str
    """The name of the log."""
    key: str
    """The verifier key of its checkpoints. An outside witness registers it with the origin."""
    size: int
    """The number of its records."""
    checkpoint: LogExtent | None
    """Its newest checkpoint; null if there is none."""
    witnessed: int
    """The number of records that at least one witness has cosigned."""
    unwitnessed_since: int
    """Since when the other records have been in the log, by their own time; 0 if there are none."""
    summary: str
    """The same in words."""
    set_back: bool
    """Whether the node's disk was set back. The node then signs nothing until it has a new key."""
    witnesses: list[WitnessStatus]
    """The present witnesses."""
    cosigned: list[CosignedLog]
    """The logs of other members that this node witnesses."""


class NodeStatus(TypedDict):
    """The state of a node."""

    member: str
    """The node's organization."""
    node: str
    """The name of the node."""
    coalition: str
    """The id of the coalition."""
    coalition_name: str
    """The name of the coalition."""
    epoch: int
    """The number of the configuration version in force."""
    engine: str
    """The id of the node's policy engine."""
    engine_accepted: bool
    """Whether the epoch accepts this engine."""
    governance_complete: bool
    """Whether the node holds every policy in force."""
    listens: list[str]
    """The addresses on which the node listens for peers."""
    started: int
    """When the node started."""
    now: int
    """The node's time."""
    votes: bool
    """Whether the node votes. After a start it waits some seconds first."""
    members: list[MemberStatus]
    """The members of the coalition."""
    misbehaviour_of_others: dict[str, Misbehaviour]
    """By former member: the proofs that it contradicted itself."""
    quorum: int
    """The number of votes that a decision needs."""
    reachable: int
    """The number of members that are connected, with this one."""
    quorum_reachable: bool
    """Whether a decision is possible now."""
    undecidable: str
    """Why no decision is possible even if enough nodes run, and what helps; empty if one is."""
    cannot_meet: NotRequired[list[list[str]]]
    """The pairs of members that cannot meet now, as far as this node can tell. Earlier releases leave it out."""
    depends_on: NotRequired[str]
    """The only member through which the others meet now; else empty. Earlier releases leave it out."""
    meeting: NotRequired[list[str]]
    """Both in sentences, with the reasons that `undecidable` does not give. Earlier releases leave it out."""
    coalitions_out: list[CoalitionOut]
    """The other coalitions of the home in which this node decides nothing, unless the organization has chosen that."""
    faults_tolerated: int
    """The number of members that may lie or be offline."""
    tolerance: str
    """The same as a sentence."""
    intents: dict[str, int]
    """By standing: the number of the node's own intents."""
    waiting: list[WaitingBrief]
    """The five newest own intents that wait."""
    problems: NotRequired[list[HealthProblem]]
    """The node's health in this coalition; empty if it is healthy. Nodes of earlier releases leave it out."""
    log: NotRequired[LogStatus | None]
    """The node's log; null if its key has none in this coalition. Nodes of earlier releases leave it out."""


class CoalitionStatuses(TypedDict):
    """The status of a node in each of its coalitions."""

    statuses: dict[str, NodeStatus]
    """The status in each available coalition, by name."""
    unavailable: dict[str, str]
    """The reason why each remaining coalition is unavailable, by name."""
