"""Defines the JSON fields of `comity why`, and of the evaluation trace that shows how votes came about.

As in `answers`, these types describe JSON, and the words below each field are also in the OpenAPI document.
"""

from __future__ import annotations

from typing import Any, Literal, NotRequired, TypedDict

from comity.node.client.answers import DecisionDetails, IntentDetails, Term, WaitingSummary
from comity.node.client.code_forms import CodeStatement
from comity.node.client.version_answers import AuthorityMark, VouchedData, WrongVersionDetails
from comity.protocol.bodies.engine_media_types import Enforced

# Why


class WorkRecord(TypedDict):
    """Work under a permit: its start, or its result."""

    record: str
    """The id of the record."""
    kind: str
    """`start` or `actuation`."""
    state: str | None
    """The state of a materialization record, such as `promoted` or `staged`; null for a start."""
    wrong: WrongVersionDetails | None
    """Why the version is wrong; null if it is not."""
    marks: list[AuthorityMark]
    """Problems that came to light later."""
    discarded: list[Term]
    """Why a staged result was not committed."""
    at: int
    """When the record was signed."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    last: str
    """The last partition, if a start covers many; otherwise empty."""
    attempt: int
    """The number of the attempt."""
    run: str
    """The run that did the work; empty if this node does not hold the start."""


class ReasonDecision(DecisionDetails):
    """The decision on an intent."""

    quorum: int
    """The number of votes that the decision needed; 0 if this node does not hold the epoch."""


class WrittenVersion(Enforced):
    """A version that was committed under a permit."""

    actuation: str
    """The id of the materialization record."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    partitions: int
    """The number of partitions of this asset that were committed under the permit."""
    columns: list[str]
    """The columns of the table; empty if Comity has not seen them."""
    columns_withheld: list[str]
    """The columns that Comity took out of the step's table. Without `columns_unnamed`: those that the permit drops.
    Empty for a checked table."""
    wrong: WrongVersionDetails | None
    """Why the version is invalidated or tainted; null if it is not."""


class ColumnOrigin(TypedDict):
    """A class of a column, and the column in which a policy or a definition gave it."""

    data_class: str
    """The class."""
    asset: str
    """The asset in which the class was given; empty if the records do not name it."""
    column: str
    """The column of that asset; empty if this node cannot trace it."""


class CopiedColumn(TypedDict):
    """A column of an output that has values of an input's column."""

    asset: str
    """The whole id of the output."""
    column: str
    """The column of the output."""
    source: str
    """The column of the input."""
    message: str
    """One sentence for people."""


class ReasonIntent(TypedDict):
    """An intent, with the decision and the work that followed."""

    intent: IntentDetails
    """The intent."""
    decision: ReasonDecision | None
    """The decision that was named, or that the version was made under; else the newest. Null if there is none."""
    classes_withheld: list[str]
    """If a column of an asset without declared columns was named: the classes for which the permit withholds it."""
    column_classes: list[ColumnOrigin]
    """If a column was named: its classes under the permit."""
    column_copies: list[CopiedColumn]
    """The columns in which the step has seen values of classed input columns."""
    rule_obligations: list[Term]
    """The obligations of the rules that the votes of the permit name, as these rules write them."""
    written: list[WrittenVersion]
    """For each asset: the version that the question is about, or else the newest under the permit."""
    work: list[WorkRecord]
    """The work under the permit, the oldest first."""
    code_before: str
    """The digest of the code with which the step was asked for just before, if it was different code."""
    codes: int
    """With how many different versions of its code the step was asked for."""
    statements: dict[str, list[CodeStatement]]
    """By asset: the statements about its code that the decision counted, each with its present state."""
    vouched: list[VouchedData]
    """The vouchers that the permit rests on."""


class BridgeRefusal(TypedDict):
    """A step that the bridge has refused by itself."""

    at: int
    """When the bridge said so."""
    run: str
    """The run."""
    step: str
    """The step."""
    message: str
    """The sentence that Dagster shows."""
    codes: list[str]
    """The codes of the causes."""
    has_copy: NotRequired[bool]
    """Only in the node's present answer about copies: whether these partners got one before. `at` is then the
    time of the version."""


class Reasons(TypedDict):
    """The explanation of a run, an asset, an intent or its result."""

    what: str
    """`run`, `asset`, or the kind of the record that was named."""
    name: str
    """The run, the whole asset id, or the id of the record."""
    partition: str | None
    """The partition of the asset; null if none was named."""
    column: str
    """The column of the asset; empty if none was named."""
    column_stored: bool | None
    """Whether the record of the newest version names this column; null if it names no columns."""
    actuation: str
    """The id of the asset's newest materialization record; empty if there is none."""
    generation: int
    """The generation of this materialization record."""
    wrong: WrongVersionDetails | None
    """Why the version that was written last is invalidated or tainted; null if it is not."""
    marks: list[AuthorityMark]
    """Problems with the newest version that came to light later."""
    barred: list[Term]
    """Why no step may read the newest version now, in any of its coalitions."""
    unvouched: list[Term]
    """Why the newest version has no voucher in force. Only its carrier knows that."""
    governed: bool | None
    """Whether a policy covers the asset; null if the name is not an asset's."""
    observed: bool
    """Whether the asset is in audit mode: no policy is enforced for it."""
    intents: list[ReasonIntent]
    """The newest intents, at most 50: for a run in the order of its steps, otherwise the newest first."""
    intents_more: int
    """The number of older intents."""
    unasked: list[WaitingSummary]
    """The steps of a held run that cannot be asked for yet."""
    refused: list[BridgeRefusal]
    """The refusals of the bridge itself since the newest version, the newest first, at most 3."""
    member: str
    """This node's organization."""
    realm: str
    """The environment in which this node's runs work unless they name a credential."""
    now: int
    """The node's time."""
    answer: NotRequired[str]
    """Only from the command: the first line of its text for people."""
    codes: NotRequired[dict[str, Any]]
    """Only from the command: the texts of each code in the answer, as `comity cause` has them."""
    undecidable: NotRequired[str]
    """Only if the coalition can decide nothing even while all nodes run: the reason, and what helps."""


# Workings of votes


class ReasonedTerm(Term):
    """A finding of the judgement."""

    mode: str
    """The outcome that the finding leads to."""
    needs: list[Term]
    """Things that would help."""


class VoteComparison(TypedDict):
    """A signed vote, compared with what this node computes."""

    vote: str
    """The id of the vote."""
    member: str
    """The member that voted."""
    engine: str
    """The id of the policy engine that judged."""
    working: str
    """The digest of the evaluation trace, as the member signed it."""
    equal: bool | None
    """Whether this node computes the same vote; null if it cannot."""
    differs: list[str]
    """The parts that differ."""


class MissingRecord(TypedDict):
    """A record that the evaluation trace needs."""

    record: str
    """The id of the record."""
    why: Literal["erased", "not_held"]
    """`erased` if this node erased the record, else `not_held`."""


class WorkingProblem(TypedDict):
    """Why this node cannot judge again."""

    code: str
    """The stable code."""
    message: str
    """One sentence for people."""


class CredentialLink(TypedDict):
    """A credential in the chain of the requester."""

    credential: str
    """The id of the credential."""
    member: str
    """The organization that issued the credential."""
    subject: str
    """The holder."""
    kind: str
    """`person`, `agent` or `automation`."""
    classes: list[str]
    """The authority classes that the credential gives."""
    assets: list[str]
    """The patterns of assets for which the credential counts."""
    not_before: int
    """When the credential begins."""
    not_after: int
    """When the credential ends."""
    struck: str
    """Why the credential does not count; empty if it counts."""


class UsedTicket(TypedDict):
    """The launch ticket of a run."""

    ticket: str
    """The id of the ticket."""
    member: str
    """The organization of the author."""
    not_after: int
    """When the ticket ends."""


class WorkingAuthority(TypedDict):
    """The authority of the requester."""

    requester: str
    """The person, agent or automation that asks."""
    credentials: list[CredentialLink]
    """The chain of credentials, the requester's first."""
    ticket: UsedTicket | None
    """The launch ticket; null if there is none."""
    problem: ReasonedTerm | None
    """The problem with the authority; null if there is none."""


class WorkingEvidence(TypedDict):
    """The measurements of the process that does the work, and their appraisal."""

    attestations: list[dict[str, Any]]
    """The measurements: `attestation`, `member`, `type`, and what was measured."""
    tier: int
    """The trust tier."""
    executables: int
    """The result for the code: 2 recognised, 0 not compared, 33 not recognised."""
    freshness: str
    """How fresh the measurements are."""
    lines: list[dict[str, Any]]
    """The checks: `check`, the highest `tier` that it allows, its `text`, and whether it is `deciding`."""
    problem: ReasonedTerm | None
    """The problem with the measurements; null if there is none."""


class WorkingApproval(TypedDict):
    """An approval that the ask names."""

    approval: str
    """The id of the approval."""
    member: str
    """The organization of the approver."""
    credential: str
    """The id of the approver's credential."""
    counts: bool
    """Whether the approval counts."""
    because: str
    """Why the approval does not count; empty if it counts."""
    classes: list[str]
    """The authority classes that the approval brings."""


class AdverseRecord(TypedDict):
    """A record that counts against the intent."""

    record: str
    """The id of the record."""
    member: str
    """The organization of the author."""
    kind: str
    """The kind of the record."""
    outcome: str
    """The outcome that the record states; empty if it states none."""
    about: list[str]
    """The ids of the records that it is about."""


class StruckRecord(TypedDict):
    """A record that does not count because of an adverse record."""

    record: str
    """The id of the record."""
    because: str
    """Why the record does not count."""


class WorkingAdverse(TypedDict):
    """Everything that counts against the intent."""

    records: list[AdverseRecord]
    """The records against the intent."""
    struck: list[StruckRecord]
    """The records that do not count because of them."""
    more_than_named: bool
    """Whether there are more such records than a vote can name."""


class JudgedOutcome(TypedDict):
    """An outcome for one asset of an intent."""

    mode: str
    """`execute`, `restrict`, `defer` or `refuse`."""
    items: int
    """The number of partitions that may be made."""
    columns: list[str]
    """The columns that may be written."""
    causes: list[Term]
    """Why the mode is less than `execute`."""
    needs: list[Term]
    """Things that would help."""
    obligations: list[Term]
    """The conditions under which the asset may be made."""


class AppliedPolicy(JudgedOutcome):
    """The outcome of one policy."""

    digest: str
    """The digest of the policy."""
    name: str
    """The name of the policy."""
    of: str
    """`epoch` for a policy of the coalition, else the owner whose policy it is."""
    rules: list[str]
    """The ids of the rules that applied."""


class WeightPart(TypedDict):
    """A part of an intent's weight."""

    code: str
    """The reason for this weight, as a code."""
    source: str
    """The source of this weight."""
    ppm: int
    """This weight in parts per million."""


class JudgedWeight(TypedDict):
    """The weight of an intent."""

    ppm: int
    """The weight in parts per million."""
    terms: list[WeightPart]
    """The parts of the weight."""


class JudgedInput(TypedDict):
    """An input, and whether its lineage is sound. The other fields are missing if it is not."""

    actuation: str
    """The id of the input's materialization record."""
    problem: ReasonedTerm | None
    """The problem with the lineage; null if there is none."""
    asset: NotRequired[str]
    """The whole asset id."""
    partition: NotRequired[str]
    """The partition."""
    generation: NotRequired[int]
    """The generation."""
    member: NotRequired[str]
    """The organization that made the input."""
    permit: NotRequired[str]
    """The id of the permit."""
    state: NotRequired[dict[str, Any]]
    """The governance state of the input."""


class AppliedTransition(TypedDict):
    """A transition that changes the outcome."""

    transition: str
    """The id of the transition."""
    member: str
    """The owner."""
    type: str
    """`release` or `trust`."""
    tier_to: int
    """The lowest trust tier that is allowed."""
    not_after: int
    """When the transition ends."""


class JudgementWithoutAdverse(TypedDict, total=False):
    """The comparison with a judgement without adverse records."""

    without_adverse: JudgedOutcome
    """The outcome if nothing counted against the intent. Missing if nothing does."""


class JudgedClass(JudgementWithoutAdverse):
    """How one asset of an intent was judged."""

    asset: str
    """The whole asset id."""
    items: int
    """The number of partitions that were asked for."""
    outcome: JudgedOutcome
    """The outcome."""
    weight: JudgedWeight
    """The weight of the intent, without adverse records."""
    weight_min: int
    """The weight that the policies want, in parts per million."""
    input_checks: list[str]
    """The checks that the inputs passed."""
    statements: list[CodeStatement]
    """The statements about authors and reviews of the code that counted, each with its present state."""
    policies: list[AppliedPolicy]
    """The outcome of each policy."""
    inputs: list[JudgedInput]
    """The inputs."""
    transitions: list[AppliedTransition]
    """The statements by which owners waived their consent right, or allowed a lower trust tier."""
    live: list[str]
    """The members whose vote a permit needs, because they own an input."""
    state: dict[str, Any]
    """The governance state that the result will have."""


class ComputedWorking(TypedDict, total=False):
    """The evaluation trace of votes. Missing if this node cannot judge again."""

    epoch: int
    """The number of the configuration version. Missing if this node cannot judge again."""
    engine: str
    """The id of this node's policy engine. Missing if this node cannot judge again."""
    digest: str
    """The digest of the evaluation trace. Missing if this node cannot judge again."""
    relied: int
    """The number of records that the ask relies on. Missing if this node cannot judge again."""
    authority: WorkingAuthority
    """The authority of the requester. Missing if this node cannot judge again."""
    evidence: WorkingEvidence
    """The measurements. Missing if this node cannot judge again."""
    approvals: list[WorkingApproval]
    """The approvals. Missing if this node cannot judge again."""
    adverse: WorkingAdverse
    """Everything that counts against the intent. Missing if this node cannot judge again."""
    classes: list[JudgedClass]
    """The judgement of each asset. Missing if this node cannot judge again."""


class VoteWorking(ComputedWorking):
    """The evaluation trace of votes that rest on the same records."""

    ask: str
    """The id of the ask."""
    t: int
    """The time for which the members judged."""
    computed: bool
    """Whether this node could judge again."""
    problem: WorkingProblem | None
    """Why this node cannot judge again; null if it can."""
    missing: list[MissingRecord]
    """The records that are missing."""
    votes: list[VoteComparison]
    """The votes."""


class DecisionWorkings(TypedDict):
    """How the votes of a decision came about."""

    intent: str
    """The id of the intent."""
    decision: str
    """The id of the decision; empty if there is none."""
    votes_missing: list[str]
    """The ids of votes that this node does not hold."""
    workings: list[VoteWorking]
    """The workings. Votes that rest on the same records share one."""
