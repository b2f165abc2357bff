"""Schemas for execution records: intents, the evidence and votes about them, and their results.

Spec: docs/spec/execution.md.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain, pairwise
from typing import Annotated, Literal, TypeAlias

import msgspec

from comity.protocol.bodies.governance import ColumnName
from comity.protocol.bodies.outcome import Cause, Extent, Obligation, Outcome, OutcomeKind, Parameter
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import (
    ADVERSE_PER_VOTE_MAX,
    CLAIMS_MAX,
    COLUMNS_MAX,
    CROSSINGS_MAX,
    DEPENDENCY_RECORDS_MAX,
    INPUTS_MAX,
    INTENT_PARTITIONS_MAX,
    KEYS_MAX,
    MEMBERS_MAX,
    OWNERS_MAX,
    PARTITION_GROUPS_MAX,
    SCOPES_MAX,
    SEAL_BYTES,
    SIGNED_NOTE_BYTES_MAX,
    STATE_ENTRIES_MAX,
)
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import (
    AssetId,
    AssetPattern,
    ClassName,
    Code,
    Digest,
    MemberId,
    Natural,
    PartsPerMillion,
    Salt,
    ShortText,
    SpiffeId,
    Timestamp,
)

Partition: TypeAlias = ShortText
"""A partition key. It is empty for an unpartitioned asset, and is a keyed hash if the policy marks the key as personal.
"""

Digests: TypeAlias = Annotated[tuple[Digest, ...], msgspec.Meta(max_length=DEPENDENCY_RECORDS_MAX)]
Columns: TypeAlias = Annotated[tuple[ColumnName, ...], msgspec.Meta(max_length=COLUMNS_MAX)]


def _require_ascending(name: str, ids: tuple[bytes, ...]) -> None:
    """Raise `ValueError` unless the IDs are sorted and unique, so that a set of IDs has only one encoding."""
    if any(left >= right for left, right in pairwise(ids)):
        raise ValueError(f"{name} must be sorted in ascending order without duplicate IDs")


class OutputPartition(CanonicalStruct, frozen=True):
    """One partition that a step intends to write, with its next version number and the version it replaces.

    `inputs` lists the input versions that are specific to this partition. Inputs that all partitions share are listed
    in the enclosing `PartitionGroup`.
    """

    generation: Natural
    partition: Partition = ""
    previous: Digest | None = None
    inputs: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=INPUTS_MAX)] = ()


class ColumnAnnotation(CanonicalStruct, frozen=True):
    """Extra information that an intent declares about one output column: its classes and its source columns.

    An annotation can add classes to the output column but can't remove any.

    `copy_of` lists the input columns whose values the step detected in the output column. If a policy masks one of
    those input columns, the output column is masked too.
    """

    name: ColumnName
    classes: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    sources: Columns = ()
    copy_of: Columns = ()


class VouchedState(CanonicalStruct, frozen=True):
    """The owners, classes, and restrictions of input versions from another coalition, as a voucher states them.

    Owners and classes are given under their names in that source coalition.
    """

    coalition: Digest
    state: GovernanceState


class Crossing(CanonicalStruct, frozen=True):
    """An input of an intent that comes from another coalition, to which the step's writer also belongs.

    The coalition that votes on the intent has no records of this input.

    Attributes:
        origin: an opaque ID for the input versions. Only the writer can resolve it.
        state: the owners, classes, and restrictions of those versions, as claimed by the writer.
        asset: the input asset's name. It is present only if the writer produces that asset and a policy of the voting
            coalition covers the name.
        marked: whether the versions are tainted, because something that they were derived from was invalidated.
        vouched: the owners, classes, and restrictions that the source coalition is expected to confirm in a voucher.
    """

    origin: Digest
    state: GovernanceState
    asset: AssetId | None = None
    marked: bool = False
    vouched: VouchedState | None = None


class PartitionGroup(CanonicalStruct, frozen=True):
    """One output of an intent: a set of one asset's partitions that are alike, so voters evaluate them together.

    Attributes:
        columns: the declared output columns. Empty if the output is not a table.
        inputs: the materialization records that every partition in the group reads.
        reversible: whether the write can be undone.
        external_effect: whether the step also has an irreversible external effect, such as sending a message or a
            payment.
        parents: the other outputs of the same step that this output is derived from. They are given as the indices of
            earlier outputs in the intent.
        source: the digest of the code that produces the asset. Code reviews refer to this digest.
        listed: whether `columns` is an export's allowlist. If so, the output may have only those columns (compared
            case-insensitively), so an empty list allows no columns.
    """

    asset: AssetId
    items: Annotated[
        tuple[OutputPartition, ...], msgspec.Meta(min_length=1, max_length=INTENT_PARTITIONS_MAX)
    ]
    columns: Columns = ()
    inputs: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=INPUTS_MAX)] = ()
    media_type: ShortText = ""
    reversible: bool = False
    external_effect: bool = False
    parents: Annotated[tuple[Natural, ...], msgspec.Meta(max_length=PARTITION_GROUPS_MAX)] = ()
    column_notes: Annotated[tuple[ColumnAnnotation, ...], msgspec.Meta(max_length=COLUMNS_MAX)] = ()
    crossings: Annotated[tuple[Crossing, ...], msgspec.Meta(max_length=CROSSINGS_MAX)] = ()
    source: Digest | None = None
    listed: bool = False

    def may_have_undeclared_columns(self) -> bool:
        """Check whether the output may have columns that this partition group doesn't declare."""
        return not self.columns and not self.listed

    def collect_input_ids(self) -> frozenset[bytes]:
        """Return the IDs of the materialization records that any partition in this group reads."""
        return frozenset(chain(self.inputs, *(item.inputs for item in self.items if item.inputs)))

    def find_partition_index(self, partition: str) -> int | None:
        """Return the index in `items` of the given partition key, or `None` if the group doesn't include it.

        Nodes sort `items` by partition key, so a binary search is tried first, which is fast even with thousands of
        partitions.
        """
        candidate = bisect_left(self.items, partition, key=lambda item: item.partition)
        if candidate < len(self.items) and self.items[candidate].partition == partition:
            return candidate
        return next((i for i, item in enumerate(self.items) if item.partition == partition), None)


class CodeReference(CanonicalStruct, frozen=True):
    """A reference to the code that a step will run.

    `authors` and `reviewers` are legacy fields that nodes leave empty. The evaluation rules stopped using them in their
    fourth version (edition).
    """

    digest: Digest
    location: ShortText = ""
    revision: ShortText = ""
    authors: Annotated[tuple[SpiffeId, ...], msgspec.Meta(max_length=16)] = ()
    reviewers: Annotated[tuple[SpiffeId, ...], msgspec.Meta(max_length=16)] = ()


ADOPTION = ("comity", "adopt")
"""The orchestrator and step names of an intent that adopts existing data, giving it a lineage."""


class RunReference(CanonicalStruct, frozen=True):
    """The orchestrator that an intent came from, with the orchestrator's names for the run, step, and job."""

    orchestrator: ShortText
    run: ShortText
    step: ShortText = ""
    job: ShortText = ""

    @property
    def is_adoption(self) -> bool:
        """Whether the run is `comity adopt`, which records existing data instead of writing it."""
        return (self.orchestrator, self.step) == ADOPTION


class Intent(CanonicalStruct, frozen=True):
    """A step's signed request to run, listing the assets to write, their inputs, the code, and the credential.

    Only the organization that writes an asset submits intents for it. After `expires`, no vote request may refer to the
    intent.
    """

    salt: Salt
    requester: SpiffeId
    credential: Digest
    purpose: Code
    code: CodeReference
    run: RunReference
    classes: Annotated[
        tuple[PartitionGroup, ...], msgspec.Meta(min_length=1, max_length=PARTITION_GROUPS_MAX)
    ]
    expires: Timestamp
    attempts_max: Annotated[int, msgspec.Meta(ge=1, le=100)]
    critical: tuple[ShortText, ...] = ()

    def has_parents(self) -> bool:
        """Check whether any of the step's outputs is derived from another output of the same step."""
        return any(group.parents for group in self.classes)

    def collect_input_ids(self) -> frozenset[bytes]:
        """Return the IDs of all materialization records that the step reads."""
        return frozenset(chain.from_iterable(group.collect_input_ids() for group in self.classes))


class LaunchTicket(CanonicalStruct, frozen=True):
    """A request for a run, signed by a person or an agent. It is valid for one run, until it expires.

    The header's `authority` is the credential under which the signer acts.
    """

    salt: Salt
    run: ShortText
    job: ShortText
    assets: Annotated[tuple[AssetPattern, ...], msgspec.Meta(min_length=1, max_length=256)]
    not_before: Timestamp
    not_after: Timestamp
    partitions: Annotated[tuple[Partition, ...], msgspec.Meta(max_length=INTENT_PARTITIONS_MAX)] = ()
    purpose: ShortText = ""
    critical: tuple[ShortText, ...] = ()


class Observation(CanonicalStruct, frozen=True):
    """A signed statement of fact, such as a check result, an approval, a dispute, or other supporting evidence.

    In the record's header, `subject` lists the records that the statement is about, and `outcome` is the result.

    Attributes:
        shown: the digest of the text that an approver saw.
        weight: the author's suggested contribution to an intent's weight. The weight is a score for how much evidence
            supports the intent, and the policy decides the actual contribution.
    """

    salt: Salt
    claim: Code
    shown: Digest | None = None
    not_after: Timestamp = 0
    weight: PartsPerMillion = 0
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=16)] = {}  # noqa: RUF012  # msgspec copies the default
    critical: tuple[ShortText, ...] = ()


class ContextMeasurement(CanonicalStruct, frozen=True):
    """The measurements that a Python process took of its own code and environment (tier 1 evidence).

    Spec: docs/spec/evidence.md.

    Attributes:
        distributions: the digest of the sorted list of installed distributions and the digests of their RECORD files.
        code: the digest of the sorted list of the code location's files.
        image: the digest of the container image, as claimed by the operator.
        lock: the digest of the project's lock file.
        sources: the sorted digests of the source code of the step's outputs.
    """

    python: ShortText
    platform: ShortText
    distributions: Digest
    distributions_count: Natural
    code: Digest
    code_files: Natural
    image: Digest | None = None
    lock: Digest | None = None
    sources: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=PARTITION_GROUPS_MAX)] = ()


class Attestation(CanonicalStruct, frozen=True):
    """Evidence about the environment in which a step runs, bound to one intent (RFC 9334, section 8.1).

    Attributes:
        binding: a digest that prevents the evidence from being reused. It covers the intent, the node's key, the
            environment's key, the measurements of the code, and the members' challenges (nonces).
        blob: the encoded `HardwareEvidence`.
        type: the kind of evidence, such as `tpm2`.
    """

    salt: Salt
    type: Literal["software", "tpm2", "snp", "snp_vtpm", "tdx", "nitro"]
    intent: Digest
    context: ContextMeasurement
    binding: Digest
    context_key: Annotated[bytes, msgspec.Meta(max_length=4_096)] = b""
    challenges: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    blob: Annotated[bytes, msgspec.Meta(max_length=65_536)] = b""
    endorsements: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=16)] = ()
    critical: tuple[ShortText, ...] = ()


class Appraisal(CanonicalStruct, frozen=True):
    """A member's verdict on attestation evidence (RFC 9334, section 8.4).

    The format is modeled on the IETF's EAT Attestation Result (EAR). `claims` rates aspects of the machine, such as
    `executables` and `hardware`, from -128 to 127, as in the IETF's AR4SI trustworthiness vector. In the record's
    header, `outcome` summarizes the ratings, and `subject` identifies the evidence.
    """

    salt: Salt
    attestation: Digest
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)]
    claims: Annotated[
        dict[Code, Annotated[int, msgspec.Meta(ge=-128, le=127)]], msgspec.Meta(max_length=CLAIMS_MAX)
    ] = {}  # noqa: RUF012  # msgspec copies the default
    fresh: bool = False
    endorsements: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=16)] = ()
    critical: tuple[ShortText, ...] = ()


class Challenge(CanonicalStruct, frozen=True):
    """A member's random nonce, which attestation evidence includes to prove that it wasn't prepared in advance.

    A challenge makes evidence count as fresh for one minute.

    A challenge can be addressed to one specific TPM. The `tpm` field then identifies two of that TPM's keys: its
    endorsement key (by its certificate) and its attestation key. `wrapped` contains a secret that only a TPM with both
    keys can decrypt, and `nonce` is the secret's digest.
    """

    salt: Salt
    nonce: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    tpm: Digest | None = None
    wrapped: Annotated[bytes, msgspec.Meta(max_length=1_024)] = b""
    critical: tuple[ShortText, ...] = ()


class ScopeEpoch(CanonicalStruct, frozen=True):
    """A group of voters (a scope), paired with the epoch under which that group votes.

    Currently, the only scope is the whole coalition.
    """

    scope: Digest
    epoch: Digest


class VoteRequest(CanonicalStruct, frozen=True):
    """A request that members vote on an intent. It specifies the time, epochs, and evidence that they must use.

    Attributes:
        relied: the sorted IDs of the supporting records, such as approvals, that voters should consider.
        lineage: whether voters must also consider the lineage records of the intent's inputs, which `relied` doesn't
            list.
    """

    salt: Salt
    intent: Digest
    t: Timestamp
    epochs: Annotated[tuple[ScopeEpoch, ...], msgspec.Meta(min_length=1, max_length=SCOPES_MAX)]
    relied: Digests
    lineage: bool = False
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        _require_ascending("relied", self.relied)


class GroupEvaluation(CanonicalStruct, frozen=True):
    """A voter's evaluation of one output of an intent (a group of one asset's partitions).

    `state` and `weight` depend only on the vote request, so honest voters compute byte-identical values. `live` can
    also depend on other records that the voter has.

    Attributes:
        state: the owners, classes, and restrictions that the output will have.
        weight: a score for how well the intent is supported. Policies can require a minimum.
        live: the owners who must vote in favor before a permit can be issued.
    """

    outcome: Outcome
    weight: PartsPerMillion
    state: GovernanceState
    live: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=OWNERS_MAX)] = ()


class Vote(CanonicalStruct, frozen=True):
    """One organization's evaluation of one vote request.

    Attributes:
        judgements: one evaluation for each output (`PartitionGroup`) of the intent, in the intent's order.
        adverse: the IDs of the records that counted against the intent, such as revocations.
        working: the digest of the full evaluation trace.
    """

    salt: Salt
    intent: Digest
    ask: Digest
    t: Timestamp
    scope: Digest
    epoch: Digest
    engine: Digest
    expires: Timestamp
    judgements: Annotated[
        tuple[GroupEvaluation, ...], msgspec.Meta(min_length=1, max_length=PARTITION_GROUPS_MAX)
    ]
    working: Digest
    adverse: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=ADVERSE_PER_VOTE_MAX)] = ()
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        _require_ascending("adverse", self.adverse)


class Claim(CanonicalStruct, frozen=True):
    """The part of a permit that authorizes one output of the intent (a group of one asset's partitions).

    Attributes:
        index: the output's position in the intent.
        mode: the outcome, which is *execute* or *restrict*.
        extent: the partitions and columns that may be written.
        obligations: the transformations that are required.
        state: the owners, classes, and restrictions that the output will have.
    """

    index: Annotated[int, msgspec.Meta(ge=0, lt=PARTITION_GROUPS_MAX)]
    mode: OutcomeKind
    extent: Extent
    state: GovernanceState
    obligations: tuple[Obligation, ...] = ()
    live: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=OWNERS_MAX)] = ()

    def to_outcome(self) -> Outcome:
        return Outcome(mode=self.mode, extent=self.extent, obligations=self.obligations)


class Permit(CanonicalStruct, frozen=True):
    """A coalition's authorization for an intent, backed by the IDs of at least a quorum of votes.

    `claims` has one entry for each output that is authorized, and an output without an entry is not permitted. Every
    listed vote must allow everything in `claims`. `expires` is the earliest expiry among the votes.
    """

    salt: Salt
    intent: Digest
    ask: Digest
    t: Timestamp
    scope: Digest
    epoch: Digest
    claims: Annotated[tuple[Claim, ...], msgspec.Meta(min_length=1, max_length=PARTITION_GROUPS_MAX)]
    votes: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    expires: Timestamp
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        _require_ascending("votes", self.votes)


class Refusal(CanonicalStruct, frozen=True):
    """A coalition's refusal of a vote request, backed by a quorum of votes that each refuse every output."""

    salt: Salt
    intent: Digest
    ask: Digest
    t: Timestamp
    scope: Digest
    epoch: Digest
    votes: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        _require_ascending("votes", self.votes)


class Start(CanonicalStruct, frozen=True):
    """A record that a permitted step has begun to write one output, or a range of the output's partitions.

    The record is fsynced before the work begins. It normally covers the single partition `partition`. If `last` is set,
    it covers all of the intent's partitions from `partition` through `last`, with keys compared by code point.
    """

    salt: Salt
    intent: Digest
    permit: Digest
    asset: AssetId
    attempt: Annotated[int, msgspec.Meta(ge=1, le=100)]
    run: RunReference
    partition: Partition = ""
    last: Partition = ""
    critical: tuple[ShortText, ...] = ()

    def covers(self, partition: str) -> bool:
        return partition == self.partition or self.partition < partition <= self.last


class Content(CanonicalStruct, frozen=True):
    """Metadata about the content of an asset version, including its digest and size.

    `bound_by` specifies what was hashed to get `digest`:

    - `None`: the raw bytes.
    - `table`: a table's contents, regardless of storage format.
    - `value`: a value that is not a table.
    - `nothing`: the content was not hashed, and `digest` is the digest of empty input.

    If `salted` is true, computing `digest` requires a salt as well as the bytes (see `protocol/exchange/sealing.py`).
    """

    digest: Digest
    size: Natural
    media_type: ShortText
    rows: Natural = 0
    columns: Columns = ()
    bound_by: Literal["nothing", "table", "value"] | None = None
    salted: bool = False


class SharedFile(CanonicalStruct, frozen=True):
    """The digest and size of the Parquet file sent to partners for a version that is stored in another format."""

    digest: Digest
    size: Natural


class Metering(CanonicalStruct, frozen=True):
    """Usage metrics for one governed materialization."""

    authority: Digest
    rows: Natural = 0
    bytes: Natural = 0
    duration_ms: Natural = 0


class MaterializationRecord(CanonicalStruct, frozen=True):
    """The signed result of writing one output. Downstream steps reference this record as their input.

    The `outcome` field of the record's header is the status of the output: `staged`, `promoted` (committed),
    `rolled_back`, or `quarantined`. The data's owners, classes, and restrictions are also in the header, so they
    survive if the record's body is erased.

    Attributes:
        content: metadata about the plaintext content, even if the version is sealed.
        subjects: for data that contains decisions about people, the digest of an index of those people. Only the writer
            has the index, and voters never read it.
        signature: at tier 2 and above, a signature over the content by the attested environment in which the step ran.
        seal: if the version is sealed, the identifier of the key that it was encrypted with.
        returned: how many columns the step's table had before Comity removed any, if known.
        withheld: the names of the removed columns. The list may be incomplete.
        shared: the Parquet file that is sent to partners. Voters never read this field.
    """

    salt: Salt
    intent: Digest
    permit: Digest
    start: Digest
    asset: AssetId
    generation: Natural
    attempt: Annotated[int, msgspec.Meta(ge=1, le=100)]
    content: Content
    metering: Metering
    inputs: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=INPUTS_MAX)] = ()
    partition: Partition = ""
    previous: Digest | None = None
    attestation: Digest | None = None
    transitions: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=64)] = ()
    subjects: Digest | None = None
    pseudonym_keys: Annotated[tuple[ShortText, ...], msgspec.Meta(max_length=2)] = ()
    signature: Annotated[bytes, msgspec.Meta(max_length=SIGNED_NOTE_BYTES_MAX)] = b""
    seal: Annotated[bytes, msgspec.Meta(min_length=SEAL_BYTES, max_length=SEAL_BYTES)] | None = None
    returned: Natural = 0
    withheld: Columns = ()
    shared: SharedFile | None = None
    critical: tuple[ShortText, ...] = ()


class Verification(CanonicalStruct, frozen=True):
    """The result of checking a step's output. The header's subject identifies the materialization record."""

    salt: Salt
    checks: Annotated[tuple[Cause, ...], msgspec.Meta(max_length=64)] = ()
    critical: tuple[ShortText, ...] = ()


class Transition(CanonicalStruct, frozen=True):
    """A statement in which an owner relaxes its control over outputs that are derived from its data.

    It applies to the outputs that match the pattern `asset` and are produced for `purpose`. An empty `purpose` matches
    every purpose. `type` specifies the effect:

    - `release`: the signer is no longer an owner of those outputs. From the seventh edition on, the outputs still
      inherit the column classes of the signer's data, unless `waives_classes` is set.
    - `trust`: the signer's data may flow into those outputs if the step runs at the trust tier `tier_to` or above.
    - `cross`: the data may be transferred to the coalition `to`.
    """

    salt: Salt
    type: Literal["release", "trust", "cross"]
    asset: AssetPattern
    not_before: Timestamp
    not_after: Timestamp
    purpose: ShortText = ""
    tier_to: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    to: Digest | None = None
    waives_classes: bool = False
    critical: tuple[ShortText, ...] = ()


class ShareRelease(CanonicalStruct, frozen=True):
    """An audit record of who received the decryption keys for some versions of one sealed asset.

    The writer's node fsyncs the record before it sends the keys. The recipient, `to`, depends on why the keys were
    requested:

    - To run a permitted step: the recipient is the intent's requester.
    - To view the data (`role` is `look`): the recipient is the person who views it.
    - To check the data (`role` is `check`): the recipient is the node. If a worker made the request, `worker`
      identifies its token.

    The same record type also logs downloads of shared assets, with `files` set to true. In that case, the node sent the
    asset's files, not keys, to the member that holds the permit.
    """

    salt: Salt
    to: SpiffeId | None = None
    versions: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=KEYS_MAX)] = ()
    role: Literal["check", "look"] | None = None
    intent: Digest | None = None
    permit: Digest | None = None
    worker: ShortText = ""
    files: bool = False
    critical: tuple[ShortText, ...] = ()
