"""Bodies of the execution records: intents, the evidence and decisions about them, and their results.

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
"""A partition key, empty for an asset without partitions; a keyed hash if the policy calls the key personal."""

Digests: TypeAlias = Annotated[tuple[Digest, ...], msgspec.Meta(max_length=DEPENDENCY_RECORDS_MAX)]
Columns: TypeAlias = Annotated[tuple[ColumnName, ...], msgspec.Meta(max_length=COLUMNS_MAX)]


def _require_ascending(name: str, ids: tuple[bytes, ...]) -> None:
    """Require that ids ascend, each once, so that a set of ids has only one encoding."""
    if any(left >= right for left, right in pairwise(ids)):
        raise ValueError(f"{name} must be sorted in ascending order without duplicate IDs")


class OutputPartition(CanonicalStruct, frozen=True):
    """One slot to fill: the asset's partition, its next generation, and the version that it replaces.

    `inputs` are the actuations that this item reads in addition to those of its class.
    """

    generation: Natural
    partition: Partition = ""
    previous: Digest | None = None
    inputs: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=INPUTS_MAX)] = ()


class ColumnAnnotation(CanonicalStruct, frozen=True):
    """The requester's word on one column of an output: further classes, and the columns of inputs that it is made from.

    A note can only add classes to the column. `copy_of` names columns of inputs whose values the step has seen in it:
    an obligation that replaces one of them also replaces this column.
    """

    name: ColumnName
    classes: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    sources: Columns = ()
    copy_of: Columns = ()


class VouchedState(CanonicalStruct, frozen=True):
    """The state of some versions in a recognised coalition, with its names for owners and classes."""

    coalition: Digest
    state: GovernanceState


class Crossing(CanonicalStruct, frozen=True):
    """Data that an output is made from, and that only another coalition of the writer has records of.

    `origin` names the versions to the writer alone. `state` is their governance state by the writer's own word. `asset`
    is present if the writer makes the data, and a policy of this coalition covers their name. `marked` says that
    something which they were made from was found wrong. `vouched` is what a recognised coalition is to say of them.
    """

    origin: Digest
    state: GovernanceState
    asset: AssetId | None = None
    marked: bool = False
    vouched: VouchedState | None = None


class PartitionGroup(CanonicalStruct, frozen=True):
    """Items of one asset with equal governance facts, judged once.

    `columns` is the declared output type, empty if the output is not a table. `inputs` are the actuations that every
    item of the class reads. `parents` are earlier classes of the same intent, by index. The items are also made from
    the versions that the same work makes of these classes. `reversible` says that the write can be undone.
    `external_effect` says that the work also has an effect outside that cannot be undone, such as a sent message or a
    payment. `source` is the digest of the code that makes the asset, as reviews name it. With `listed`, `columns`
    are an export's list: the output has only these, in any letter case, and none if the list is empty.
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
        """Whether the output may have columns that the class does not name."""
        return not self.columns and not self.listed

    def collect_input_ids(self) -> frozenset[bytes]:
        """The ids of the actuations that any of its items reads."""
        return frozenset(chain(self.inputs, *(item.inputs for item in self.items if item.inputs)))

    def find_partition_index(self, partition: str) -> int | None:
        """The index of the item for a partition; None if there is none.

        Nodes list items in the order of their partitions, so a binary search finds one among thousands.
        """
        candidate = bisect_left(self.items, partition, key=lambda item: item.partition)
        if candidate < len(self.items) and self.items[candidate].partition == partition:
            return candidate
        return next((i for i, item in enumerate(self.items) if item.partition == partition), None)


class CodeReference(CanonicalStruct, frozen=True):
    """The code that is to run. `authors` and `reviewers` count only before the fourth edition, and nodes state none."""

    digest: Digest
    location: ShortText = ""
    revision: ShortText = ""
    authors: Annotated[tuple[SpiffeId, ...], msgspec.Meta(max_length=16)] = ()
    reviewers: Annotated[tuple[SpiffeId, ...], msgspec.Meta(max_length=16)] = ()


class RunReference(CanonicalStruct, frozen=True):
    """The origin of an intent: the orchestrator and its own names for the run, step and job."""

    orchestrator: ShortText
    run: ShortText
    step: ShortText = ""
    job: ShortText = ""


class Intent(CanonicalStruct, frozen=True):
    """A signed observation of intent: the assets that a requester wants to make, the inputs, code and authority.

    Only the organization that writes an asset files intents for it. After `expires` no ask may name it.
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
        """Whether the work also makes some of its outputs from others."""
        return any(group.parents for group in self.classes)

    def collect_input_ids(self) -> frozenset[bytes]:
        """The ids of all actuations that the work reads."""
        return frozenset(chain.from_iterable(group.collect_input_ids() for group in self.classes))


class LaunchTicket(CanonicalStruct, frozen=True):
    """A person's or agent's own signed request for a run. It is good for one run, until it expires.

    The header's `authority` is the credential under which the subject acts.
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
    """A fact that its author answers for: a check's result, an approval, a dispute or other support.

    The header's subject names the records that the observation is about, and the header's outcome is its result.
    `shown` is the digest of the text that an approver saw. `weight` is the author's suggestion; the policy decides
    how much weight the observation adds to an intent.
    """

    salt: Salt
    claim: Code
    shown: Digest | None = None
    not_after: Timestamp = 0
    weight: PartsPerMillion = 0
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=16)] = {}  # noqa: RUF012  # msgspec copies it
    critical: tuple[ShortText, ...] = ()


class ContextMeasurement(CanonicalStruct, frozen=True):
    """The measurements that a Python process took of itself (evidence of tier 1).

    `distributions` is the digest of the sorted list of installed distributions with the digests of their RECORD
    files, `code` that of the sorted list of the code location's files. `lock` is the digest of the project's lock file.
    `image` is the digest of the container image, by the operator's word. `sources` are the digests of the sources
    of the step's outputs, sorted. Spec: docs/spec/evidence.md.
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
    """Evidence of an execution context, bound to one intent (RFC 9334, section 8.1).

    `binding` is the digest that ties it to intent, node key, context key, measurement and challenges.
    `blob` is the encoded evidence of a device (`HardwareEvidence`), of the kind that `type` names.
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
    """A member's verdict on evidence (RFC 9334, section 8.4), modelled on an EAR result.

    `claims` are those of the trustworthiness vector of AR4SI, such as `executables` or `hardware`, from -128 to 127.
    The header's outcome is their summary, its subject the evidence.
    """

    salt: Salt
    attestation: Digest
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)]
    claims: Annotated[
        dict[Code, Annotated[int, msgspec.Meta(ge=-128, le=127)]], msgspec.Meta(max_length=CLAIMS_MAX)
    ] = {}  # noqa: RUF012  # msgspec copies it
    fresh: bool = False
    endorsements: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=16)] = ()
    critical: tuple[ShortText, ...] = ()


class Challenge(CanonicalStruct, frozen=True):
    """Random bytes of a member. Evidence of the next minute names them, which shows that it was not prepared ahead.

    A challenge for a TPM has a secret in `wrapped`, and its digest as `nonce`. `tpm` names an endorsement certificate
    and an attestation key. Only a TPM that has both keys can unwrap the secret.
    """

    salt: Salt
    nonce: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    tpm: Digest | None = None
    wrapped: Annotated[bytes, msgspec.Meta(max_length=1_024)] = b""
    critical: tuple[ShortText, ...] = ()


class ScopeEpoch(CanonicalStruct, frozen=True):
    """A scope, and the epoch in force in it."""

    scope: Digest
    epoch: Digest


class VoteRequest(CanonicalStruct, frozen=True):
    """The requester's one question: this intent, at this time, under these epochs, on this evidence.

    `relied` are the ids of every favourable record that the requester relies on, sorted. With `lineage` the requester
    also relies on the lineage of all inputs of the intent, without naming its records.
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
    """A voter's judgement of one class of an intent.

    `state` is the governance state that the output will have, and `weight` is the weight of the intent. Both follow
    from the ask alone, so honest voters agree on them to the byte. `live` are the owners whose supporting vote a
    permit needs, according to all records that this voter holds.
    """

    outcome: Outcome
    weight: PartsPerMillion
    state: GovernanceState
    live: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=OWNERS_MAX)] = ()


class Vote(CanonicalStruct, frozen=True):
    """One organization's judgement of one ask.

    `judgements` holds one per class of the intent, in its order. `adverse` names the adverse records that were
    held against it, `working` is the digest of the full working.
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
    """The part of a permit for one class of the intent.

    `index` is the position of the class in the intent. `mode`, `extent` and `obligations` say what is allowed, and
    `state` is the governance state of the output.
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
    """Claims, with the ids of at least a quorum of votes that each support all of the claims.

    Classes without a claim are not permitted. `expires` is the earliest expiry among the votes.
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
    """A quorum of votes of one ask that each refuse every class."""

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
    """The work on one output begins under a permit, or on many partitions of it. Fsynced before the work.

    With `last`, the start covers all partitions of the intent from `partition` to `last`, in the order of code points.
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
    """The content of one version of an asset.

    `bound_by` says what `digest` covers: None for the bytes, `table` for a table in whatever form its store keeps it,
    `value` for another value. With `nothing` no digest binds the content, and `digest` is that of zero bytes.
    With `salted`, only a holder of the bytes and their salt can compute `digest` (`sealing.py`).
    """

    digest: Digest
    size: Natural
    media_type: ShortText
    rows: Natural = 0
    columns: Columns = ()
    bound_by: Literal["nothing", "table", "value"] | None = None
    salted: bool = False


class SharedFile(CanonicalStruct, frozen=True):
    """The Parquet file in which a version travels to partners, if its store keeps it in another form."""

    digest: Digest
    size: Natural


class Metering(CanonicalStruct, frozen=True):
    """The figures by which a governed materialization is counted."""

    authority: Digest
    rows: Natural = 0
    bytes: Natural = 0
    duration_ms: Natural = 0


class MaterializationRecord(CanonicalStruct, frozen=True):
    """The result of the work on one output. The next consumer names this record as its input.

    The header's outcome is the state of the output: `staged`, `promoted`, `rolled_back` or `quarantined`. The
    governance state of the data is in the header, so it remains when the body is erased. `subjects` is the digest of an
    index of the people about whom the data hold decisions. Only the writer has the index, and no judgement reads it.
    From tier 2 on, `signature` is that of the context's key over the content. `seal` names the key under which the
    version was written, if it is sealed. `content` is that of the plaintext. `returned` counts the version's columns
    and those that Comity took out of the step's table, if it knows them. `withheld` names some of the latter.
    No judgement reads `shared`.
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
    """A check of the result of an actuation, which the header's subject names."""

    salt: Salt
    checks: Annotated[tuple[Cause, ...], msgspec.Meta(max_length=64)] = ()
    critical: tuple[ShortText, ...] = ()


class Transition(CanonicalStruct, frozen=True):
    """An owner's explicit permission: it gives up its ownership of outputs, or allows a lower tier or a crossing.

    A transition applies to outputs of `asset` made for `purpose`, or for any purpose if `purpose` is empty. Type
    `release` removes the author from their owners. Type `trust` allows the author's data to flow into them if their
    context has tier `tier_to` or above. Type `cross` allows the data to cross into the coalition `to`.
    """

    salt: Salt
    type: Literal["release", "trust", "cross"]
    asset: AssetPattern
    not_before: Timestamp
    not_after: Timestamp
    purpose: ShortText = ""
    tier_to: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    to: Digest | None = None
    critical: tuple[ShortText, ...] = ()


class ShareRelease(CanonicalStruct, frozen=True):
    """The writer's node gives the keys of some versions of one sealed asset. Fsynced before the keys leave.

    Under a permit, `to` is the requester of its intent. For a `look` it is the person. For a `check` it is the node,
    and `worker` names the token that has asked, if a worker has. With `files`, the node gives the files of a shared
    asset to the permit's member, and no key.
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
