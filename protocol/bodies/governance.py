"""Schemas for governance records: members, policies, keys, credentials, and ballots on the next epoch.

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
"""The maximum size of the certificate in a ballot statement, which allows for a key and a signature in the largest
anticipated suite.
"""
Certificate: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=BALLOT_CERTIFICATE_BYTES_MAX)]
"""The complete encoded record that certifies a node's key. It is empty if the previous epoch lists the key."""
OWNER_POLICY_NAME: Final = "owner"
"""The only name that an owner policy may have. Because the name is fixed, the policy with the highest number is always
the newest.
"""


class PublicKey(CanonicalStruct, frozen=True, order=True):
    """A public key and its signature suite. `compute_key_id` computes the key's ID."""

    suite: Suite
    value: Annotated[bytes, msgspec.Meta(min_length=1, max_length=4_096)]


class Member(CanonicalStruct, frozen=True):
    """An organization's entry in an epoch, with its keys and the asset namespaces that only it may write to."""

    id: MemberId
    keys: Annotated[tuple[PublicKey, ...], msgspec.Meta(min_length=1, max_length=8)]
    namespaces: Annotated[
        tuple[MemberId, ...], msgspec.Meta(min_length=1, max_length=NAMESPACES_PER_MEMBER_MAX)
    ]


class Epoch(CanonicalStruct, frozen=True):
    """A version of a coalition's membership and policies, and the only state that requires consensus.

    Attributes:
        certificate: how the members agreed on this epoch. `unanimous` means that every member of this epoch and of the
            previous epoch signed it. `ballot` means that a quorum of the previous epoch's members signed it, and that
            their nodes then chose it in a two-phase vote (a ballot).
        taxonomy: the digest of the taxonomy record's body. The taxonomy record references the coalition's first epoch,
            so referring to it by its record ID would create a cycle.
        policies: the digests of the policy records' bodies. Record IDs would create a cycle here too.
        quorum: if set, the number of required votes. It can only raise the default, which is floor(2n/3)+1 for n
            members.
        ballot_keys: the keys with which the members vote on the next epoch, in the order of `members`. If there are
            none, the next epoch must be unanimous.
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
        """Return the record kind and body digest of this epoch's taxonomy, followed by those of each policy."""
        return [("taxonomy", self.taxonomy), *(("policy", digest) for digest in self.policies)]


class NodeCertificate(CanonicalStruct, frozen=True):
    """An organization's time-limited certificate for the key of one of its nodes.

    `transport_key` is the Ed25519 key for the node's network connections. It authorizes connections but never signs
    records.
    """

    salt: Salt
    node: SpiffeId
    key: PublicKey
    transport_key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    not_before: Timestamp
    not_after: Timestamp
    critical: tuple[ShortText, ...] = ()


class AuthorityClass(CanonicalStruct, frozen=True):
    """An authority class (a role that credentials can grant), as published in the taxonomy.

    Attributes:
        weight: how much this class contributes to an intent's weight, which is a score for how well the intent is
            supported.
        issuers: the members that may grant this class directly, as opposed to by delegation. If it is empty, every
            member may.
    """

    name: ClassName
    weight: PartsPerMillion
    issuers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    within: ClassName | None = None


class Taxonomy(CanonicalStruct, frozen=True):
    """The published list of a coalition's authority classes."""

    salt: Salt
    classes: Annotated[tuple[AuthorityClass, ...], msgspec.Meta(min_length=1, max_length=256)]
    critical: tuple[ShortText, ...] = ()


class ColumnClass(CanonicalStruct, frozen=True):
    """The class that a policy assigns to a column, such as `quasi_identifier`."""

    name: ColumnName
    column_class: Code


_Columns: TypeAlias = Annotated[tuple[ColumnName, ...], msgspec.Meta(max_length=COLUMNS_MAX)]
_ColumnClasses: TypeAlias = Annotated[tuple[ColumnClass, ...], msgspec.Meta(max_length=COLUMNS_MAX)]


class Export(CanonicalStruct, frozen=True):
    """The columns that an exported asset may contain. All names are compared case-insensitively.

    Rules normally restrict the columns that have a class. Four fields list exceptions, that is, classified columns that
    may be exported anyway: `plain`, `personal`, `replaced`, and `replaced_classes`.

    Attributes:
        any_column: whether the asset may contain any column, instead of only those in `columns`.
        plain: columns that lose their classes when they are exported.
        personal: columns that are exported and still have the class `personal`.
        replaced: columns that are exported after a rule has replaced their values, for example by masking.
        replaced_classes: like `replaced`, but for all columns of the given classes.
        lifts: the IDs of the restricting rules that are waived for the columns in those four fields.
        withheld: columns that someone deliberately left off the allowlist. Voters never read this field.
        subject: the column with the IDs of the people in an export or a shared asset. Voters never read this field.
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
    """A policy entry, which assigns classes to the assets that match a pattern.

    Only the first entry that matches an asset applies to it.

    Some fields need a recent edition (version) of Comity's evaluation rules. `column_classes` requires the fourth or
    later, and `export` requires the sixth or later.

    Attributes:
        columns: the asset's known columns. If a step declares no columns, the node declares these in the intent.
        rows_by: the column that partitions the asset's rows.
        unbound: if true, everyone may read a version whose content wasn't hashed.
        bound: if true, nobody may read such a version, not even its writer. This overrides `unbound`. If both flags are
            false (the default), only the writer may read the version.
        column_classes: classes for columns that the asset may or may not have. Unlike `columns`, this isn't a full list
            of the asset's columns. A leading `*` is a wildcard for whole words: `*email` matches any column name whose
            last word is `email`.
        export: the columns that may be exported.
        declared_recipient: who the policy's authors say receives the export. Voters never read this field.
    """

    pattern: AssetPattern
    data_class: ClassName
    columns: _ColumnClasses = ()
    rows_by: ShortText = ""
    unbound: bool = False
    bound: bool = False
    column_classes: _ColumnClasses = ()
    export: Export | None = None
    declared_recipient: ShortText = ""
    subject: ShortText = ""

    def list_column_classes(self) -> tuple[ColumnClass, ...]:
        """Return all of this entry's column class assignments, from both `columns` and `column_classes`."""
        return (*self.columns, *self.column_classes)

    def get_unhashed_read_access(self) -> bool | None:
        """Return who may read versions that have no content digest.

        The result is `True` for everyone, `False` for nobody, and `None` for only the writer.
        """
        return False if self.bound else self.unbound or None


class Purpose(CanonicalStruct, frozen=True):
    """A purpose, with the columns that it needs and the execution modes (`ways`) that it allows.

    If `ways` is empty, only the normal execution mode, `staged`, is allowed.
    """

    name: Code
    columns: _Columns = ()
    ways: Annotated[tuple[Code, ...], msgspec.Meta(max_length=EXECUTION_MODES_MAX)] = ()


class Release(CanonicalStruct, frozen=True):
    """A policy setting that specifies which members may receive copies of data of one class.

    Attributes:
        data_class: the data class, which also covers those of its subclasses that have no release of their own.
        recipients: the members that may receive copies, or `*` for every member.
        approvals: the authority classes whose approval is required. A different person must approve for each.
        each_version: whether each version must be approved separately.
        critical: the names of fields that a node must not ignore. A node that doesn't support one of them rejects the
            policy. `each_version` is listed here whenever it is true.
        approvers: the members whose people may approve, in addition to the version's writer and owners.
    """

    data_class: ClassName
    recipients: Annotated[tuple[Recipient, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    approvals: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=STATE_ENTRIES_MAX)] = ()
    each_version: bool = False
    critical: tuple[ShortText, ...] = ()
    approvers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()

    def __post_init__(self) -> None:
        if self.each_version and not self.approvals:
            raise ValueError(
                "each_version requires `approvals`, which lists the authority classes that must approve"
            )


class Recognition(CanonicalStruct, frozen=True):
    """A policy's declaration that this coalition accepts the vouchers of another coalition.

    Attributes:
        coalition, epoch_number, epoch, name, made: the other coalition's identity, copied from its roots file.
        classes: a mapping from the other coalition's data classes and column classes to this coalition's classes.
        tier: the highest trust tier that this coalition's rules assign to the other coalition's data.
        not_after: when the recognition expires, or 0 if it never does.
    """

    coalition: Digest
    epoch_number: Natural
    epoch: Digest
    name: ShortText
    made: Timestamp
    tier: Annotated[int, msgspec.Meta(ge=0, le=3)] = 0
    classes: Annotated[dict[ClassName, ClassName], msgspec.Meta(max_length=1_024)] = {}  # noqa: RUF012  # msgspec copies the default
    not_after: Timestamp = 0


class Policy(CanonicalStruct, frozen=True):
    """A policy record, containing Cedar rules and the asset classification that they refer to.

    `critical` lists the fields that a node must not ignore: a node that doesn't support one of them rejects the policy.
    The fields `sealed`, `recognises`, `tables`, `closed`, and `column_classes` are listed whenever they are not empty.
    `closed` is also listed if any policy entry has an export allowlist.

    Attributes:
        observers: members that may report a failed check on another member's asset, and have the report count against
            that asset.
        weight_min: the minimum weight that an intent needs. The weight is a score for how much evidence supports the
            intent.
        observation_weight: how much an intent's weight increases for each other member that reports favorably on the
            intent or its inputs.
        sentences: explanations of the rules for the people whom they affect, keyed by the rule's `@id`.
        releases: who may receive copies of which data. If it is empty, the policy says nothing about copies.
        sealed: the data classes whose versions are encrypted.
        recognises: the coalitions whose vouchers are accepted.
        tables: the definitions of the tables that sites may offer for pooled queries.
        closed: the data classes that are deny-by-default. Every entry with such a class has an export allowlist.
        column_classes: column classes that apply to every entry.
    """

    salt: Salt
    language: Literal["cedar-4"]
    rules: RuleText
    assets: Annotated[tuple[AssetRule, ...], msgspec.Meta(max_length=1_024)] = ()
    purposes: Annotated[tuple[Purpose, ...], msgspec.Meta(max_length=256)] = ()
    observers: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    weight_min: PartsPerMillion = 0
    observation_weight: PartsPerMillion = 0
    sentences: Annotated[dict[ShortText, ShortText], msgspec.Meta(max_length=256)] = {}  # noqa: RUF012  # msgspec copies the default
    releases: Annotated[tuple[Release, ...], msgspec.Meta(max_length=256)] = ()
    sealed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    recognises: Annotated[tuple[Recognition, ...], msgspec.Meta(max_length=RECOGNITIONS_MAX)] = ()
    tables: Annotated[tuple[TableTerms, ...], msgspec.Meta(max_length=TABLES_MAX)] = ()
    closed: Annotated[tuple[ClassName, ...], msgspec.Meta(max_length=256)] = ()
    column_classes: _ColumnClasses = ()
    critical: tuple[ShortText, ...] = ()

    def find_entry(self, asset: str) -> AssetRule | None:
        """Return the first policy entry whose pattern matches `asset`, or `None` if no entry matches."""
        entries = (
            self._add_policy_column_classes(entry)
            for entry in self.assets
            if matches_pattern(entry.pattern, asset)
        )
        return next(entries, None)

    def list_entries(self) -> tuple[AssetRule, ...]:
        """Return all policy entries, with the policy-wide `column_classes` added to each."""
        return tuple(map(self._add_policy_column_classes, self.assets))

    def _add_policy_column_classes(self, entry: AssetRule) -> AssetRule:
        if not self.column_classes:
            return entry
        return msgspec.structs.replace(entry, column_classes=(*self.column_classes, *entry.column_classes))

    def is_same_as(self, other: Policy) -> bool:
        """Check whether two policies are identical apart from their salts."""
        return msgspec.structs.replace(self, salt=other.salt) == other


class Consent(CanonicalStruct, frozen=True):
    """An owner's consent setting for one data class.

    If `data_class` is `*`, the setting applies to every class that has no setting of its own.
    """

    data_class: ShortText
    mode: Literal["live", "standing"]
    until: Timestamp = 0


class OwnerPolicy(CanonicalStruct, frozen=True):
    """An owner's consent setting for each data class, plus rules that apply to everyone who uses its data.

    The name in the record's header is always `owner`.
    """

    salt: Salt
    consents: Annotated[tuple[Consent, ...], msgspec.Meta(max_length=64)]
    rules: OwnerRuleText = ""
    critical: tuple[ShortText, ...] = ()

    def __post_init__(self) -> None:
        if len(self.rules.encode(errors="surrogatepass")) > OWNER_RULES_BYTES_MAX:
            raise ValueError(f"an owner's rules must be at most {OWNER_RULES_BYTES_MAX} bytes")


class Credential(CanonicalStruct, frozen=True):
    """A grant of authority classes and actions to the key of a person, an agent, or an automated job.

    Credentials can be delegated, which forms a chain. An organization key signs the first credential, which grants
    classes from the taxonomy. Each later credential is signed with the key of its parent, and can't allow more than the
    parent does. The `authority` field of the record's header identifies the parent.

    Only the holder's own node enforces `requests_max` and `rows_max`, and it uses the lowest limit in the chain.

    Attributes:
        delegations: how many more credentials may follow this one in the chain.
        previous: the earlier credential that this credential succeeds.
        requests_max: the maximum number of queries per day, or 0 for no limit.
        rows_max: the maximum number of rows per query result, or 0 for no limit.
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
    """A revocation of a record, such as a credential. The header's `subject` field identifies that record.

    The revocation takes effect for each voter as soon as that voter receives it, and doesn't cancel work that has
    already started.

    If a key was compromised, `compromised_since` is the time from which its signatures are in doubt. The time is shown
    in audit reports, and in the warning on each version that relies on the key.
    """

    salt: Salt
    reason: Code
    compromised_since: Timestamp = 0
    critical: tuple[ShortText, ...] = ()


class Suspension(CanonicalStruct, frozen=True):
    """A temporary revocation, lasting until `until`, of the record that the header's subject identifies."""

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
    """An organization's confirmation that it has saved certain adverse records, such as revocations, to disk.

    The header's subject identifies those records.
    """

    salt: Salt
    critical: tuple[ShortText, ...] = ()


class Comment(CanonicalStruct, frozen=True):
    """A comment on the records that the header's subject identifies, expressed as a code with parameters.

    Free text is not allowed, because it could contain personal data and governance records are never erased.
    """

    salt: Salt
    code: Code
    parameters: Annotated[dict[ShortText, Parameter], msgspec.Meta(max_length=16)] = {}  # noqa: RUF012  # msgspec copies the default
    critical: tuple[ShortText, ...] = ()


class Endorsement(CanonicalStruct, frozen=True):
    """Data for verifying attestation evidence from one `type` of hardware (RFC 9334, section 8.2).

    The data consists of certificates, revocation lists, and firmware status. It comes from the hardware vendor or from
    a party that verifies evidence.
    """

    salt: Salt
    type: Hardware
    media_type: ShortText
    blob: Annotated[bytes, msgspec.Meta(min_length=1, max_length=ENDORSEMENT_BYTES_MAX)]
    not_before: Timestamp
    not_after: Timestamp
    critical: tuple[ShortText, ...] = ()


class ReferenceValues(CanonicalStruct, frozen=True):
    """The measurements of software and machines that a publisher approves for running steps.

    `distributions`, `code`, and `locks` describe software. The other fields describe machines that produce evidence of
    the given `type`. If `locks`, `images`, or `firmware` is empty, that property is not checked.

    Attributes:
        platforms: the digests of the software that the machines may boot.
        images: the container images that the machines may run.
        roots: the root keys that are trusted in addition to those of AMD, Intel, and AWS.
        firmware: the minimum firmware versions.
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
    """An unused record type for proposing the epoch that will follow the epoch `previous`.

    The current version of Comity never writes it. When members vote on the next epoch, the member that leads the vote
    makes its proposal by casting the first `prepare` (first-phase) vote. Every member stores all `prepare` votes.
    """

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    prepared: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()


class Prepare(CanonicalStruct, frozen=True):
    """A member's first-phase vote in a ballot, which is a two-phase vote on the coalition's next epoch.

    `epoch` is the record ID of the epoch that the member supports. A member may support only one epoch per ballot.
    """

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    certificate: Certificate = b""
    critical: tuple[ShortText, ...] = ()


class Commit(CanonicalStruct, frozen=True):
    """A member's second-phase vote in a ballot, which is a two-phase vote on the coalition's next epoch.

    A member commits to an epoch after it has seen a quorum of first-phase (`prepare`) votes for that epoch. From then
    on, the member no longer votes on steps under the outgoing epoch, `previous`.
    """

    salt: Salt
    previous: Digest
    ballot: Natural
    epoch: Digest
    certificate: Certificate = b""
    critical: tuple[ShortText, ...] = ()
