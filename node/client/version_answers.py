"""Defines the JSON fields of lineage, uses, withheld rows, invalidated versions, `comity adopt` and `comity exec`.

Reports for and against a version are here too. `dagster_bridge/adoption.py` and `steps/exec/governed_process.py` write
the reports of the two commands, which make versions.

As in `answers`, these types describe JSON, and the words below each field are also in the OpenAPI document.
"""

from __future__ import annotations

from typing import Literal, TypeAlias, TypedDict, final

from comity.node.client.answers import Restriction, Term
from comity.node.client.forms import ParameterForm, StepOutcome
from comity.protocol.bodies.engine_media_types import Enforced
from comity.protocol.deciding.execution_modes import Way

WrongState: TypeAlias = Literal["barred", "marked", "quarantined", "rolled_back"]
"""`barred`: nobody uses the version until the report against it is withdrawn. Its writer has not taken it back."""


class VersionGovernance(TypedDict):
    """The rules that apply to a version."""

    tier: int
    """The trust tier of the process that made the version."""
    realm: str
    """The environment of the version."""
    owners: list[str]
    """The members that have a consent right over the version."""
    purpose: str
    """The purpose for which the version was made."""
    weight: int
    """The weight of the intent in parts per million."""
    data_classes: list[str]
    """The data classes of the version."""
    restrictions: list[Restriction]
    """The obligations under which the version and its inputs were made."""


class AuthorityMark(TypedDict):
    """A problem that came to light after a version was made. The version stands."""

    record: str
    """The id of the record that says so."""
    kind: str
    """`revocation`, `suspension`, `observation` (an input was invalidated) or `epoch` (policy withholds columns)."""
    of: str
    """The id of the credential or certificate, the input, or the version itself."""
    of_kind: str
    """The kind of that record."""
    at: int
    """When the record was signed."""
    compromised_since: int
    """Since when the key counts as stolen; 0 if it does not."""
    message: str
    """One sentence for people."""


class WithheldRows(TypedDict):
    """The rows that one obligation left out of a version."""

    intent: str
    """The id of the intent."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    at: int
    """When the work was permitted."""
    obligation: str
    """The code of the obligation, such as `min_count`. The rows of a dbt model are counted for all its obligations
    together: their codes are separated by commas, and so are their columns."""
    column: str
    """The column that the obligation is about."""
    rows: int
    """The number of rows."""
    values: list[str]
    """The values of these rows in the column, each once. Empty after the days for which they are kept."""


class WithheldPage(TypedDict):
    """A part of the rows that obligations left out, the newest first."""

    days: int
    """How many days the values are kept."""
    withheld: list[WithheldRows]
    """The rows that were left out."""
    next: int
    """How many entries to skip for the next page; 0 at the end."""


class PermittedAs(Enforced, total=False):
    """How the permit allowed a version. Missing if this node does not hold permit and intent."""

    mode: str
    """`execute` or `restrict`. Missing if this node does not hold the permit."""
    columns_withheld: list[str]
    """The columns that Comity took out of the step's table. Without `columns_unnamed`: the declared columns that the
    permit does not allow, or those of the inputs that it withholds by their class. Empty for a checked table. Missing
    if this node does not hold the permit."""
    obligations: list[Term]
    """The conditions of the permit. Missing if this node does not hold the permit."""


class ForeignVersion(TypedDict):
    """The version of an old coalition that has the same content."""

    coalition: str
    """The id of the old coalition."""
    actuation: str
    """The id of the version's materialization record there."""


class CrossedData(TypedDict):
    """Data that a version was made from, and that only another coalition of its writer has records of."""

    origin: str
    """The name that the writer has given these data in this coalition."""
    owners: list[str]
    """The organizations that have a consent right over the data, by the writer's word."""
    data_classes: list[str]
    """The data classes, by the writer's word."""
    actuations: list[str]
    """The ids of the versions in the other coalition. Only the writer's node knows them."""


class VouchedData(TypedDict):
    """Data for which the quorum of a recognised coalition had vouched when a step was permitted."""

    asset: str
    """The asset that the data have crossed into: the step's output, or one of its inputs."""
    origins: list[str]
    """The names of the data in this coalition."""
    carrier: str
    """The member that has collected the voucher."""
    coalition: str
    """The id of the recognised coalition."""
    name: str
    """Its name in the policy that recognises it."""
    epoch: int
    """The number of its epoch."""
    members: int
    """The number of its members."""
    signers: list[str]
    """The members that have signed."""
    until: int
    """The end of the voucher, in seconds since 1970. The carrier may have renewed or withdrawn it since."""
    voucher: str
    """The id of the voucher."""


class KnownOfVersion(TypedDict, total=False):
    """Facts from other records than that of the version. They are missing if this node does not hold the record."""

    foreign: ForeignVersion
    """The same content in the coalition that this one succeeds, if the organization has named it."""
    crossings: list[CrossedData]
    """The data of other coalitions that the version was made from. Missing if there are none."""
    vouched: list[VouchedData]
    """The vouchers that its permit rests on. Missing if there are none."""
    coalition: str
    """The name of the coalition that has this record. Missing if it is that of the lineage's target."""
    governance: VersionGovernance
    """The rules that apply to the version."""
    voters: list[str]
    """The members whose votes carry the permit. Missing if this node does not hold the permit."""
    requester: str
    """The person, agent or automation that asked. Missing if this node does not hold the intent."""
    run: str
    """The orchestrator's id of the run. Missing if this node does not hold the intent."""
    step: str
    """The orchestrator's name of the step. Missing if this node does not hold the intent."""
    adopted: bool
    """Whether `comity adopt` recorded data that existed already. Missing if this node does not hold the intent."""
    marks: list[AuthorityMark]
    """Problems that came to light later. Missing if this node does not hold the intent."""


class MadeVersion(KnownOfVersion, PermittedAs):
    """A version in a lineage."""

    actuation: str
    """The id of the version's materialization record."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    generation: int
    """The generation."""
    member: str
    """The organization that made the version."""
    state: str
    """`promoted`, `quarantined` or `rolled_back`."""
    against: list[str]
    """The codes that say why nobody may use the version; empty if it may be used."""
    made_at: int
    """When the version was made."""
    bound: bool
    """Whether the record names the content. If not, `digest` and `size` are those of zero bytes."""
    digest: str
    """The digest of the data."""
    size: int
    """The size of the data in bytes."""
    rows: int
    """The number of rows; 0 if the data is not a table."""
    columns: list[str]
    """The columns of the table."""
    media_type: str
    """The media type of the data."""
    salted: bool
    """Whether the digest is salted. Then it is not the SHA-256 of the bytes."""
    intent: str
    """The id of the intent."""
    permit: str
    """The id of the permit."""
    inputs: list[str]
    """The ids of the materialization records of its inputs."""


@final
class Lineage(TypedDict):
    """A version and the versions that it was made from."""

    target: str
    """The id of the version's materialization record."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    actuations: list[MadeVersion]
    """The version and the nearest versions that it was made from, at most 2,000; or those that the reader chose."""
    next: str
    """The value of `--before` for the next page of the chosen versions; empty if there is none."""
    left_out: int
    """How many more versions there are, or how many more of those that the reader chose."""
    missing: list[str]
    """The ids of materialization records that this node does not hold."""
    complete: bool
    """Whether `actuations` has every version that the target was made from."""


class PartitionVersion(TypedDict):
    """The newest version of a partition."""

    partition: str
    """The partition."""
    actuation: str
    """The id of the version's materialization record."""
    generation: int
    """The generation."""
    made_at: int
    """When the version was made; 0 if this node does not hold the materialization record."""


@final
class PartitionList(TypedDict):
    """The partitions of an asset. A lineage needs one of them."""

    asset: str
    """The whole asset id."""
    partitions: list[PartitionVersion]
    """The newest version of each partition."""


# Reports about versions


class ReportedCheck(TypedDict):
    """A check that a verification names."""

    code: str
    """The stable code."""
    parameters: dict[str, ParameterForm]
    """The values that belong to the code."""
    rule: str
    """The id of the policy's rule; usually empty."""


class VersionReport(TypedDict):
    """A report about a version."""

    record: str
    """The id of the report."""
    kind: str
    """`verification` or `observation`; `actuation` if the writer took the version back."""
    member: str
    """The organization that reported."""
    outcome: str | None
    """The finding, such as `passed` or `failed`."""
    at: int
    """When the report was signed."""
    claim: str
    """The claim of an observation; empty for another report."""
    check: str
    """The name of the asset check; empty if the report is not about one."""
    checks: list[ReportedCheck]
    """The checks that a verification names."""
    cause: str
    """`out_of_date` if the report says that a withdrawal has reached the version; otherwise empty."""
    counts: bool
    """Whether voters listen to this report."""
    withdrawn: bool
    """Whether the report was withdrawn."""


class VersionReports(TypedDict):
    """A version, and the reports for and against it."""

    actuation: str
    """The id of the version's materialization record."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    generation: int
    """The generation."""
    state: str
    """`promoted`, `staged`, `quarantined` or `rolled_back`."""
    said: list[VersionReport]
    """The reports, the oldest first."""


class StandingVersion(TypedDict):
    """The version that is used instead."""

    actuation: str
    """The id of the version's materialization record."""
    generation: int
    """The generation."""


class WrongVersionDetails(TypedDict):
    """A version that was invalidated."""

    actuation: str
    """The id of the version's materialization record."""
    asset: str
    """The whole asset id."""
    partition: str
    """The partition."""
    generation: int
    """The generation."""
    member: str
    """The organization that made the version."""
    state: WrongState
    """`barred`, `marked`, `quarantined` or `rolled_back`."""
    at: int
    """When the newest report was signed."""
    causes: list[Term]
    """The reports, each with the `member` that reported among its parameters."""
    stands: StandingVersion | None
    """The version that is used instead; null if there is none."""
    message: str
    """A sentence that says what happened to the version."""
    deed: str
    """A sentence that says what to do."""
    commands: list[str]
    """Commands that show more."""


# Reports of `comity adopt` and `comity exec`


class AdoptedAsset(TypedDict):
    """An asset whose data exist already."""

    asset: str
    """The name of the asset in its project."""
    partitions: int
    """The number of partitions that were adopted; 1 for an asset without partitions."""
    content: Literal["bound", "not bound"]
    """Whether the records name the content, so that a later change is noticed."""


class NotAdopted(TypedDict):
    """A selected asset, or some of its partitions, that did not enter lineage."""

    asset: str
    """The name of the asset in its project."""
    partitions: int
    """The number of partitions."""
    why: str
    """The reason, in a sentence."""


class AdoptionReport(TypedDict):
    """The report of `comity adopt`."""

    outcome: StepOutcome
    """The decision; `ungoverned` if there was nothing to decide."""
    intent: str
    """The id of the statement that lists everything that was adopted. Assets for different purposes have a statement
    each, and this is the last one."""
    adopted: list[AdoptedAsset]
    """The assets that entered lineage."""
    known: int
    """The number of versions that were in lineage before."""
    left_out: list[NotAdopted]
    """The assets that did not enter lineage."""
    causes: list[Term]
    """Why the outcome is less than `execute`."""
    needs: list[Term]
    """The needs: any of them would help, if the outcome is `defer`."""


class AssetUse(TypedDict):
    """Steps of one person, agent or automation that read an asset for one purpose, and were to make one asset."""

    who: str
    """The person, agent or automation that asked for the steps."""
    kind: str
    """`person`, `agent` or `automation`; empty if this node does not hold the credential."""
    member: str
    """The organization of the steps."""
    purpose: str
    """The purpose of the steps."""
    asset: str
    """The whole id of the asset that the steps were to make."""
    steps: int
    """The number of steps."""
    without_result: int
    """The number of these steps without a result here. An own step made nothing. A partner's result has not reached
    this node."""
    first: int
    """When the first of these steps was done."""
    last: int
    """When the last of these steps was done."""
    intent: str
    """The id of the last step's intent."""


class PartnerCopy(TypedDict):
    """A copy of a version that a partner got."""

    to: str
    """The member that got the copy, or `*` for every member."""
    at: int
    """When the copy was released. For a fetched version: the time of the last fetch that this node knows."""
    partition: str
    """The partition."""
    generation: int
    """The generation of the version."""
    actuation: str
    """The id of the version's materialization record."""
    approved_by: list[str]
    """The SPIFFE ids of the people who approved this version. Approvals of all versions are not listed."""
    fetched: bool
    """Whether the writer's node gave the member the table. Otherwise the writer has made the copy."""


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


class ResultLook(TypedDict):
    """A look at the rows of a result that waited for an approval."""

    who: str
    """The SPIFFE id of the person."""
    at: int
    """When the person asked for the rows."""
    partition: str
    """The partition."""
    generation: int
    """The generation of the version."""


KeyRole: TypeAlias = Literal["permit", "write", "check", "look"]


class KeyHolder(TypedDict):
    """Somebody who got keys of a sealed asset, for one kind of work."""

    who: str
    """The SPIFFE id of the requester or the person. For a check, it is that of the node."""
    role: KeyRole
    """`permit` for a step that reads, `write` for the step that made the version, `check`, or a person's `look`."""
    worker: str
    """For a check: the worker whose token has asked; otherwise empty."""
    versions: int
    """The number of versions."""
    first: int
    """When the first key was given."""
    last: int
    """When the last key was given."""


class AssetUses(TypedDict):
    """The uses of an asset, with their purposes."""

    asset: str
    """The whole asset id."""
    partition: str
    """The partition that was asked for; empty for all."""
    uses: list[AssetUse]
    """The uses, the last first."""
    uses_more: int
    """The number of further uses that are left out."""
    copies: list[PartnerCopy]
    """The copies that partners got, the last first."""
    copies_more: int
    """The number of further copies that are left out."""
    onward: list[OnwardDelivery]
    """The onward deliveries whose records this node holds, most recent first."""
    looks: list[ResultLook]
    """The looks of this organization's people at the rows of results, the last first."""
    looks_more: int
    """The number of further looks that are left out."""
    keys: list[KeyHolder]
    """Everybody who got a key, the last first. Only the writer's node knows all of them."""
    unknown: list[str]
    """Sentences about uses that this node cannot know."""


class MadeFrom(TypedDict):
    """An asset that was made from another one, directly or through several steps."""

    asset: str
    """The whole asset id."""
    member: str
    """The organization that made it."""
    steps: int
    """The number of steps from the other asset to this one, on the shortest way."""
    inputs: list[str]
    """The assets on the way that it was made from."""
    versions: int
    """The number of its versions that descend from the other asset."""
    last: int
    """When the newest of these versions was made."""
    actuation: str
    """The id of that version's materialization record."""
    copied_to: list[str]
    """The members that got copies of these versions; `*` stands for every member."""


class OutOfDate(TypedDict):
    """The versions of one asset that a withdrawal has put out of date."""

    asset: str
    """The whole asset id."""
    member: str
    """The organization that made them. Only it can confirm their deletion."""
    versions: int
    """Their number."""
    had: list[str]
    """The members that made them, got copies, or could read them in a step; `*` stands for every member."""
    copied: int
    """The number of these versions with a copy on record."""
    copies_deleted: int
    """The number of those of which the writer has signed that the exchange has no copy left."""
    deleted: int
    """The number of versions of which the writer has signed that its store has no file left."""


class AssetsMade(TypedDict):
    """The assets that were made from an asset."""

    asset: str
    """The whole asset id."""
    partition: str
    """The partition that was asked for; empty for all."""
    made: list[MadeFrom]
    """The assets, the nearest first."""
    out_of_date: list[OutOfDate]
    """Those of them, and the asset itself, that have versions which are out of date."""
    unknown: list[str]
    """Sentences about assets that this node cannot know."""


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
"""`kept_apart`: the result is where no reader of the asset looks. `taken_away`: a dry run verified and deleted it.
`unanswered`: the node did not say whether it has recorded it. `not_in_place`: the node has, and the disk refused it.
The next process that reads or makes the asset finishes these two."""


class ExecOutput(TypedDict):
    """An output of a command."""

    asset: str
    """The asset id."""
    file: str
    """The file or folder of the output."""
    became: OutputState
    """The result: `promoted`, `kept_apart`, `taken_away`, `discarded`, `not_made`, `not_recorded`, `unanswered`,
    `not_in_place` or `ungoverned`."""
    actuation: str
    """The id of the output's materialization record; empty if there is none."""
    causes: list[Term]
    """Why the output was not committed."""
    columns_withheld: list[str]
    """The columns that the command wrote and Comity left out."""
    rows_withheld: int
    """The number of rows that the command wrote and Comity left out under an obligation."""
    changes: list[str]
    """A sentence for each change that Comity made to the table under its permit, with the reason."""


class ExecReport(TypedDict):
    """The report of `comity exec`."""

    outcome: StepOutcome
    """The decision. `ungoverned` means that no policy covers the step."""
    intent: str
    """The id of the intent."""
    run: str
    """The id of the run. To go on with a deferred run, use it with `--run`."""
    permit: str
    """The id of the permit; empty if there is none."""
    way: Way
    """How the command worked: `dry_run`, `sampled`, `isolated` or `staged`."""
    status: int | None
    """The exit status of the command; null if the command was not started."""
    causes: list[Term]
    """Why the outcome is less than `execute`."""
    needs: list[Term]
    """Things that would help, such as an approval."""
    votes: dict[str, str]
    """By member: the mode of its vote, `silent`, or the code that says why it gave no vote."""
    inputs: dict[str, str]
    """By name: the id of the materialization record that vouches for each input."""
    outputs: dict[str, ExecOutput]
    """By name: the outputs."""
