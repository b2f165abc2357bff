"""Bodies of the governance records: members, rules, keys and credentials, and the ballots on the next epoch.

Spec: docs/spec/governance.md.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.evidence import Hardware
from comity.protocol.decision_inputs.execution_modes import EXECUTION_MODES_MAX
from comity.protocol.limits import (
    ADDRESSES_MAX,
    CHAIN_MAX,
    COLUMN_CHARS_MAX,
    COLUMNS_MAX,
    ENDORSEMENT_BYTES_MAX,
    ENGINES_MAX,
    MEMBERS_MAX,
    NAMESPACES_PER_MEMBER_MAX,
    OWNER_RULES_BYTES_MAX,
    PATTERNS_MAX,
    POLICIES_MAX,
    RECOGNITIONS_MAX,
    SCOPES_MAX,
    STATE_ENTRIES_MAX,
    STRING_BYTES_MAX,
)
from comity.protocol.pooling.terms import TABLES_MAX, TableTerms
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import (
    PRINTABLE_PATTERN,
    AssetPattern,
    ClassName,
    Code,
    Digest,
    MemberId,
    Natural,
    PartsPerMillion,
    Realm,
    Recipient,
    Salt,
    ShortText,
    SpiffeId,
    Timestamp,
    matches_pattern,
)

Suite: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9][a-z0-9+-]{0,31}\Z")]
ColumnName: TypeAlias = Annotated[
    str, msgspec.Meta(pattern=PRINTABLE_PATTERN, min_length=1, max_length=COLUMN_CHARS_MAX)
]
Patterns: TypeAlias = Annotated[tuple[AssetPattern, ...], msgspec.Meta(max_length=PATTERNS_MAX)]
_DigestList: TypeAlias = Annotated[tuple[Digest, ...], msgspec.Meta(max_length=256)]
RuleText: TypeAlias = Annotated[str, msgspec.Meta(max_length=STRING_BYTES_MAX)]
OwnerRuleText: TypeAlias = Annotated[str, msgspec.Meta(max_length=OWNER_RULES_BYTES_MAX)]
BALLOT_CERTIFICATE_BYTES_MAX: Final = 16_384
"""The certificate that a statement in a ballot brings, with a key and a signature of the largest suite foreseen."""
Certificate: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=BALLOT_CERTIFICATE_BYTES_MAX)]
"""The certificate of a node's key, as a whole record. It is empty if the epoch before lists the key."""
OWNER_POLICY_NAME: Final = "owner"
"""The only name that an owner policy may have. With one name, the highest number is always the newest policy."""


class PublicKey(CanonicalStruct, frozen=True, order=True):
    """A public key and the suite in which it signs. Its id is given by `key_id`."""

    suite: Suite
    value: Annotated[bytes, msgspec.Meta(min_length=1, max_length=4_096)]


class Member(CanonicalStruct, frozen=True):
    """An organization in an epoch: its own keys, and the namespaces in which it alone writes assets."""

    id: MemberId
    keys: Annotated[tuple[PublicKey, ...], msgspec.Meta(min_length=1, max_length=8)]
    namespaces: Annotated[
        tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=NAMESPACES_PER_MEMBER_MAX)
    ]


class Epoch(CanonicalStruct, frozen=True):
    """The members of a coalition and its rules: the one thing that a quorum decides.

    `taxonomy` and `policies` are digests of record bodies, not record ids: these records name the genesis, so
    the genesis cannot name them. `quorum`, if it is given, raises the number of votes above floor(2n/3)+1.
    `certificate` says how the members agreed on this epoch. `unanimous`: every member of the previous epoch and of
    this one signed it. `ballot`: a quorum of the previous epoch's members signed it, and their nodes chose it in a
    ballot. `ballot_keys` are the keys for the ballots on the next epoch, one for each member, in the order of the
    members. If there are none, the next epoch is unanimous.
    """

    salt: Salt
    coalition_name: ShortText
    started: Timestamp
    certificate: Literal["unanimous", "ballot"]
    members: Annotated[tuple[Member, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    suites: Annotated[tuple[Suite, ...], msgspec.Meta(min_length=1, max_length=8)]
    engines: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=ENGINES_MAX)]
    vectors: Digest
    taxonomy: Digest
    policies: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=POLICIES_MAX)]
    previous: Digest | None = None
    quorum: Natural = 0
    council: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    parents: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=SCOPES_MAX)] = ()
    publishers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    witnesses: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=64)] = ()
    state_root: Digest | None = None
    founded_from: Digest | None = None
    ballot_keys: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()

    def list_taxonomy_and_policies(self) -> list[tuple[str, bytes]]:
        """The kind and the digest of the body of its taxonomy, and then of each of its policies."""
        return [("taxonomy", self.taxonomy), *(("policy", digest) for digest in self.policies)]


class NodeCertificate(CanonicalStruct, frozen=True):
    """An organization's certificate for the key of one of its nodes, for a limited time.

    `transport_key` is the Ed25519 key of the node's connections. It authorises connections and signs no records.
    """

    salt: Salt
    node: SpiffeId
    key: PublicKey
    transport_key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    not_before: Timestamp
    not_after: Timestamp
    critical: tuple[ShortText, ...] = ()


class AuthorityClass(CanonicalStruct, frozen=True):
    """A published class of authority.

    `weight` is the weight that the class alone gives to an intent. `issuers` are the members that may issue
    credentials for the class at the root of a chain; if it is empty, every member may.
    """

    name: ClassName
    weight: PartsPerMillion
    issuers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    within: ClassName | None = None


class Taxonomy(CanonicalStruct, frozen=True):
    """The published classes of authority of a coalition."""

    salt: Salt
    classes: Annotated[tuple[AuthorityClass, ...], msgspec.Meta(min_length=1, max_length=256)]
    critical: tuple[ShortText, ...] = ()


class ColumnClass(CanonicalStruct, frozen=True):
    """The class that a policy gives to a column, e.g. `quasi_identifier`."""

    name: ColumnName
    column_class: Code


_Columns: TypeAlias = Annotated[tuple[ColumnName, ...], msgspec.Meta(max_length=COLUMNS_MAX)]
_ColumnClasses: TypeAlias = Annotated[tuple[ColumnClass, ...], msgspec.Meta(max_length=COLUMNS_MAX)]


class Export(CanonicalStruct, frozen=True):
    """The columns that may leave in an asset. All names count in any letter case.

    The asset has only `columns`, or with `any_column` whichever it turns out to have. Some of them leave although they
    have a class: `plain` ones lose their classes, `personal` ones get that class, and a rule replaces the values of
    `replaced` ones and of those with one of the `replaced_classes`. The restricting rules whose ids are in `lifts` do
    not apply to these columns. `withheld` are columns that somebody has decided not to list. No judgement reads them.
    """

    any_column: bool
    columns: _Columns = ()
    plain: _Columns = ()
    personal: _Columns = ()
    replaced: _Columns = ()
    replaced_classes: Annotated[tuple[Code, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    lifts: Annotated[tuple[ShortText, ...], msgspec.Meta(max_length=256)] = ()
    withheld: _Columns = ()


class AssetRule(CanonicalStruct, frozen=True):
    """A pattern of governed assets and their classes. The first rule whose pattern matches an asset applies to it.

    `columns` are the known columns of the asset. If a step declares no columns, the node declares these in the intent.
    `rows_by` names the column that partitions its rows. Versions whose content no digest binds are read by everybody
    if `unbound` is true, by nobody if `bound` is true, and otherwise by their writer alone.

    `column_classes` give classes to columns that the asset may have, and say nothing of its other columns. A name that
    begins with `*` stands for all names that end with its words. They count from the fourth edition on. `export`
    counts from the sixth.
    """

    pattern: AssetPattern
    data_class: ClassName
    columns: _ColumnClasses = ()
    rows_by: ShortText = ""
    unbound: bool = False
    bound: bool = False
    column_classes: _ColumnClasses = ()
    export: Export | None = None

    def list_column_classes(self) -> tuple[ColumnClass, ...]:
        """All classes that the rule gives to columns."""
        return (*self.columns, *self.column_classes)

    def get_unhashed_read_access(self) -> bool | None:
        """Whether everybody (true) or nobody (false) may read versions without a digest; None: only their writer."""
        return False if self.bound else self.unbound or None


class Purpose(CanonicalStruct, frozen=True):
    """A purpose, the columns that it needs, and the ways of work that serve it: only `staged` if none is named."""

    name: Code
    columns: _Columns = ()
    ways: Annotated[tuple[Code, ...], msgspec.Meta(max_length=EXECUTION_MODES_MAX)] = ()


class Release(CanonicalStruct, frozen=True):
    """The members that may get copies of data of one class.

    `data_class` covers the classes within it, too. `recipients` are members, or `*` for every member. `approvals` are
    classes of authority: somebody of each class has to approve first. With `each_version` they approve each version by
    itself. `critical` then names that field, so that a node which does not know it rejects the policy.
    """

    data_class: ClassName
    recipients: Annotated[tuple[Recipient, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    approvals: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    each_version: bool = False
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        if self.each_version and not self.approvals:
            raise ValueError(
                "each_version requires `approvals`, which lists the authority classes that must approve"
            )


class Recognition(CanonicalStruct, frozen=True):
    """Another coalition whose vouchers count here. The first five fields are those of its roots.

    `classes` translates its classes of data and of columns. `tier` is the highest tier that rules see for its data.
    The recognition ends at `not_after`, unless that is 0.
    """

    coalition: Digest
    epoch_number: Natural
    epoch: Digest
    name: ShortText
    made: Timestamp
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    classes: Annotated[dict[ClassName, ClassName], msgspec.Meta(max_length=1_024)] = {}  # noqa: RUF012  # msgspec copies it
    not_after: Timestamp = 0


class Policy(CanonicalStruct, frozen=True):
    """A bundle: Cedar rules, and the classification that they refer to.

    `weight_min` is the weight that an intent must reach. `observation_weight` is the weight that each other member adds
    if it found the intent or its inputs good. `observers` are members whose failed checks count against assets that
    are not theirs. `sentences` explains rules, by their `@id`, to the people whom the rules concern. `releases` says
    who may get copies of which data. Without it, nothing is said about copies. `sealed` are the data classes whose
    versions are encrypted. `recognises` are the coalitions whose vouchers count. `tables` are the terms of pooled
    queries. `closed` are the data classes whose entries all have an `export`. `column_classes` count as those of every
    entry. `critical` names each of the last five fields that is not empty, and `closed` also if an entry has an
    `export`. So a node which does not know the field rejects the policy.
    """

    salt: Salt
    language: Literal["cedar-4"]
    rules: RuleText
    assets: Annotated[tuple[AssetRule, ...], msgspec.Meta(max_length=1_024)] = ()
    purposes: Annotated[tuple[Purpose, ...], msgspec.Meta(max_length=256)] = ()
    observers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    weight_min: PartsPerMillion = 0
    observation_weight: PartsPerMillion = 0
    sentences: Annotated[dict[ShortText, ShortText], msgspec.Meta(max_length=256)] = {}  # noqa: RUF012  # msgspec copies it
    releases: Annotated[tuple[Release, ...], msgspec.Meta(max_length=256)] = ()
    sealed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    recognises: Annotated[tuple[Recognition, ...], msgspec.Meta(max_length=RECOGNITIONS_MAX)] = ()
    tables: Annotated[tuple[TableTerms, ...], msgspec.Meta(max_length=TABLES_MAX)] = ()
    closed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    column_classes: _ColumnClasses = ()
    critical: tuple[ShortText, ...] = ()

    def find_entry(self, asset: str) -> AssetRule | None:
        """The first entry whose pattern matches an asset."""
        entries = (
            self._add_policy_column_classes(entry)
            for entry in self.assets
            if matches_pattern(entry.pattern, asset)
        )
        return next(entries, None)

    def list_entries(self) -> tuple[AssetRule, ...]:
        """All entries, each also with the `column_classes` of the policy."""
        return tuple(map(self._add_policy_column_classes, self.assets))

    def _add_policy_column_classes(self, entry: AssetRule) -> AssetRule:
        if not self.column_classes:
            return entry
        return msgspec.structs.replace(entry, column_classes=(*self.column_classes, *entry.column_classes))

    def is_same_as(self, other: Policy) -> bool:
        """Whether two policies differ at most in their salts."""
        return msgspec.structs.replace(self, salt=other.salt) == other


class Consent(CanonicalStruct, frozen=True):
    """How an owner consents to the use of its data of one class (`*` for every other class)."""

    data_class: ShortText
    mode: Literal["live", "standing"]
    until: Timestamp = 0


class OwnerPolicy(CanonicalStruct, frozen=True):
    """An owner's policy: its consent for each data class, and rules that bind every user of its data.

    Its header has the name `owner`.
    """

    salt: Salt
    consents: Annotated[tuple[Consent, ...], msgspec.Meta(max_length=64)]
    rules: OwnerRuleText = ""
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        if len(self.rules.encode(errors="surrogatepass")) > OWNER_RULES_BYTES_MAX:
            raise ValueError(f"an owner's rules must be at most {OWNER_RULES_BYTES_MAX} bytes")


class Credential(CanonicalStruct, frozen=True):
    """Authority within the taxonomy, held by the key of a person, an agent or a code location.

    A chain leads from the taxonomy to the subject; each link narrows in every field. The first link is signed
    by an organization's key, each further one by the key of the link above it, which the header's `authority`
    names. `delegations` is how many further links may follow. `previous` names the credential that this one continues.
    `requests_max` and `rows_max` limit the queries of each day and the rows of each answer; 0 is no limit. Only the
    holder's own node counts them, by the lowest number in the chain.
    """

    salt: Salt
    subject: SpiffeId
    subject_kind: Literal["person", "agent", "automation"]
    key: PublicKey
    classes: Annotated[tuple[ClassName, ...], msgspec.Meta(min_length=1, max_length=32)]
    actions: Annotated[
        tuple[Literal["approve", "materialize", "observe"], ...], msgspec.Meta(min_length=1, max_length=8)
    ]
    assets: Annotated[Patterns, msgspec.Meta(min_length=1)]
    realms: Annotated[tuple[Realm, ...], msgspec.Meta(min_length=1, max_length=16)]
    not_before: Timestamp
    not_after: Timestamp
    purposes: Annotated[tuple[Code, ...], msgspec.Meta(max_length=64)] = ()
    delegations: Annotated[int, msgspec.Meta(ge=0, le=CHAIN_MAX)] = 0
    previous: Digest | None = None
    requests_max: Natural = 0
    rows_max: Natural = 0
    critical: tuple[ShortText, ...] = ()


class Revocation(CanonicalStruct, frozen=True):
    """Revokes the record that the header's subject names. For each voter it takes effect when the voter holds it.

    `compromised_since` marks more records as doubtful. It does not annul work that was started.
    """

    salt: Salt
    reason: Code
    compromised_since: Timestamp = 0
    critical: tuple[ShortText, ...] = ()


class Suspension(CanonicalStruct, frozen=True):
    """Suspends the record that the header's subject names: until a given time it counts as revoked."""

    salt: Salt
    reason: Code
    until: Timestamp
    critical: tuple[ShortText, ...] = ()


class Address(CanonicalStruct, frozen=True):
    """The network addresses of a node. If a node has several such records, the one with the highest number applies."""

    salt: Salt
    addresses: Annotated[tuple[ShortText, ...], msgspec.Meta(min_length=1, max_length=ADDRESSES_MAX)]
    not_after: Timestamp
    critical: tuple[ShortText, ...] = ()


class Acknowledgement(CanonicalStruct, frozen=True):
    """Confirms that the node's organization holds, on disk, the adverse records that the header's subject names."""

    salt: Salt
    critical: tuple[ShortText, ...] = ()


class Comment(CanonicalStruct, frozen=True):
    """A remark on the records that the header's subject names, as a code with parameters.

    It has no free text: what people write may be personal, and a governance record is never erased.
    """

    salt: Salt
    code: Code
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=16)] = {}  # noqa: RUF012  # msgspec copies it
    critical: tuple[ShortText, ...] = ()


class Endorsement(CanonicalStruct, frozen=True):
    """The statement of a hardware maker or an appraiser about a kind of execution context (RFC 9334, section 8.2).

    It holds the certificates, revocation lists and firmware status by which evidence of type `type` is appraised.
    """

    salt: Salt
    type: Hardware
    media_type: ShortText
    blob: Annotated[bytes, msgspec.Meta(min_length=1, max_length=ENDORSEMENT_BYTES_MAX)]
    not_before: Timestamp
    not_after: Timestamp
    critical: tuple[ShortText, ...] = ()


class ReferenceValues(CanonicalStruct, frozen=True):
    """Measurements of execution contexts that the publisher recognises.

    `distributions`, `code` and `locks` are about software. The other fields are about machines whose evidence is of the
    kind `type`. `platforms` are digests of what they may start, `images` the container images that they may run, and
    `firmware` the lowest versions. `roots` name the keys of roots beside those of AMD, Intel and AWS. If `locks`,
    `images` or `firmware` is empty, nothing is asked of these.
    """

    salt: Salt
    distributions: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=256)] = ()
    code: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=1_024)] = ()
    not_after: Timestamp = 0
    locks: _DigestList = ()
    type: Hardware | None = None
    platforms: _DigestList = ()
    images: _DigestList = ()
    roots: _DigestList = ()
    firmware: Annotated[tuple[ShortText, ...], msgspec.Meta(max_length=16)] = ()
    critical: tuple[ShortText, ...] = ()


class Proposal(CanonicalStruct, frozen=True):
    """The member whose turn a ballot is proposes the epoch that is to follow `previous`.

    This version writes no proposals: the member whose turn it is prepares first, and every member holds all `prepare`
    records.
    """

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    prepared: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()


class Prepare(CanonicalStruct, frozen=True):
    """A member prepares one epoch in a ballot, and no other in that ballot. `epoch` is the id of its record."""

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    certificate: Certificate = b""
    critical: tuple[ShortText, ...] = ()


class Commit(CanonicalStruct, frozen=True):
    """A member that saw a quorum prepare an epoch commits it, and votes no more under `previous`."""

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    certificate: Certificate = b""
    critical: tuple[ShortText, ...] = ()
