"""Defines the JSON responses for coalitions, proposals, credentials, consents, releases, records, and audit mode.

As in `node/client/responses.py`, these types describe JSON, and each field's docstring is published in the OpenAPI
document.
"""

# Annotations are not postponed here: on Python 3.14, msgspec cannot resolve those that a TypedDict in another module
# inherits.

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypeAlias, TypedDict

if TYPE_CHECKING:
    Validity: TypeAlias = Literal[
        "in force", "not yet", "expired", "revoked", "suspended", "replaced", "void"
    ]
else:
    # The API schema allows any string, so that a later version can add a state.
    Validity = str


class SigningKey(TypedDict):
    """A public key."""

    suite: str
    """The signature suite, such as `ed25519`."""
    value: str
    """The key, in hex."""


class CertifiedNode(TypedDict):
    """A node and its latest certificate."""

    node: str
    """The name of the node."""
    certificate: str
    """The ID of the node's certificate."""
    not_after: int
    """When the certificate expires."""
    in_force: bool
    """Whether the certificate is within its validity period."""
    revoked: bool
    """Whether the certificate was revoked."""
    addresses: list[str]
    """The addresses that this node uses to connect to it."""


class CoalitionMember(TypedDict):
    """A member of the coalition."""

    member: str
    """The member."""
    namespaces: list[str]
    """The domains in which only this member can write assets."""
    keys: list[SigningKey]
    """The keys of the organization."""
    nodes: list[CertifiedNode]
    """The nodes of the member."""


class AuthorityClassEntry(TypedDict):
    """An authority class that credentials can grant."""

    name: str
    """The name of the class."""
    weight: int
    """The weight that the class adds to an intent, in parts per million."""
    issuers: list[str]
    """The members that can issue the class. Empty if every member can."""
    within: NotRequired[str]
    """The parent class."""


class DepartureImpact(TypedDict):
    """The effects on your organization if a member leaves, as far as this node knows them."""

    member: str
    """The member."""
    assets: int
    """The number of assets that the member writes."""
    shared: int
    """The number of your organization's assets whose latest version contains data that the member owns. If the member
    is your organization, the other members' assets are counted instead.
    """
    shared_first: list[str]
    """The first eight of these assets."""
    credentials: int
    """The number of the member's active credentials."""
    intents: int
    """The number of this node's pending intents that read data that the member owns."""
    missing_evidence: int | None
    """The number of records, by any member, whose evidence this node lacks and just failed to fetch. It is null if the
    check ran out of time.
    """


class ProposedChange(TypedDict):
    """A change that the next epoch would make."""

    what: str
    """`joins`, `leaves`, `keys`, `policies`, `taxonomy`, `engines`, `ballots`, `quorum`, or `publishers`."""
    member: str
    """The affected member. Empty if the change affects all members."""
    message: str
    """A human-readable description of the change."""


class EpochProposal(TypedDict):
    """A proposal for the next epoch."""

    epoch: int
    """The number of the proposed epoch."""
    draft: str
    """The ID of its record."""
    member: str
    """The member that drafted it."""
    drafted: int
    """When it was drafted."""
    until: int
    """When the proposal expires."""
    reason: str
    """A code for the reason it was proposed or withdrawn. Empty if no reason was given."""
    state: Literal["signing", "ballot", "withdrawn", "ended"]
    """`signing` until enough members have signed, then `ballot` while the nodes agree on it."""
    signed: list[str]
    """The members that have signed it."""
    missing: list[str]
    """The members that have not signed yet. Some or all of them must still sign."""
    needed: int
    """The number of current members that must sign."""
    awaited: list[str]
    """In the `ballot` state, the members whose nodes have not participated yet, if the others are not enough."""
    declined: dict[str, str]
    """The reason code from each member that declined, keyed by member."""
    changes: list[ProposedChange]
    """The changes that it makes."""
    yours: bool
    """Whether your organization can still sign or decline it."""


class GovernedAssets(TypedDict):
    """An asset pattern in a policy, and the classes that it assigns to matching assets."""

    pattern: str
    """The asset ID pattern."""
    data_class: str
    """The data class of these assets."""
    rows_by: str
    """The column that partitions the rows. Empty if there is none."""
    columns: dict[str, str]
    """The class of each column, such as `quasi_identifier`."""


class PolicyPurpose(TypedDict):
    """A purpose defined in a policy."""

    name: str
    """The name of the purpose."""
    columns: list[str]
    """The columns that the purpose needs."""
    ways: list[str]
    """The execution modes that the purpose allows."""


class PolicyContent(TypedDict, total=False):
    """The content of a policy. These fields are omitted if this node does not have the policy."""

    name: str
    """The name of the policy."""
    record: str
    """The ID of the policy's record."""
    published_by: str
    """The member that published the policy."""
    assets: list[GovernedAssets]
    """The assets that the policy governs."""
    purposes: list[PolicyPurpose]
    """The purposes that the policy defines."""
    weight_min: int
    """The minimum weight that an intent needs, in parts per million."""
    observation_weight: int
    """The weight that a positive report from another member adds, in parts per million."""
    rules: str
    """The rules, in Cedar."""


class PolicyEntry(PolicyContent):
    """An active policy."""

    digest: str
    """The digest that identifies the policy in the epoch."""
    held: bool
    """Whether this node has the policy."""


class Coalition(TypedDict):
    """The coalition's members and policies."""

    name: str
    """The name of the coalition."""
    coalition: str
    """The ID of the coalition."""
    epoch: int
    """The number of the active epoch."""
    epoch_id: str
    """The ID of the active epoch."""
    certificate: str
    """How the members agreed on the epoch: `unanimous` or `ballot`."""
    started: int
    """When the epoch started."""
    quorum: int
    """The number of votes that a decision needs."""
    faults_tolerated: int
    """The number of members that can be dishonest or offline without affecting decisions."""
    tolerance: str
    """A human-readable description of the fault tolerance."""
    members: list[CoalitionMember]
    """The members."""
    publishers: list[str]
    """The members that may publish policies and reference values."""
    engines: list[str]
    """The IDs of the policy engines that the epoch accepts."""
    authority_classes: list[AuthorityClassEntry]
    """The authority classes. Empty if this node has not received every policy yet."""
    policies: list[PolicyEntry]
    """The active policies."""


class CredentialTerms(TypedDict):
    """The content of a credential."""

    subject: str
    """The person, agent, or automation that holds the credential."""
    subject_kind: str
    """`person`, `agent`, or `automation`."""
    key: SigningKey
    """The holder's key."""
    classes: list[str]
    """The authority classes that the credential grants."""
    actions: list[str]
    """The allowed actions: `approve`, `materialize`, `observe`."""
    assets: list[str]
    """Patterns for the assets that the credential covers."""
    realms: list[str]
    """The environments in which the credential is valid."""
    not_before: int
    """When the credential becomes valid."""
    not_after: int
    """When the credential expires."""
    purposes: list[str]
    """The purposes that the credential allows. Empty if it allows all purposes."""
    delegations: int
    """The number of additional delegation levels allowed."""
    requests_max: int
    """The maximum number of queries per day through `comity mcp`, or 0 for no limit."""
    rows_max: int
    """The maximum number of rows per query result through `comity mcp`, or 0 for no limit."""
    previous: NotRequired[str]
    """The ID of the credential that this one replaces."""


class CredentialState(TypedDict):
    """The current validity of a credential."""

    state: Validity
    """`in force` (active), `not yet` (not yet valid), `expired`, `revoked`, `suspended`, `replaced` by another
    credential for the same subject, or `void` if the key that signed it is not in the latest epoch.
    """
    replaced_at: int
    """When another credential replaced this one. 0 if none has."""


class CertificationEntry(TypedDict):
    """A member's statement that another member's credential has an authority class."""

    record: str
    """The ID of the certification."""
    member: str
    """The organization that signed it."""
    authority_class: str
    """The certified class."""
    not_after: int
    """When the certification expires."""
    counts: bool
    """Whether voters accept it. They don't if, for example, the class is no longer reserved to the signer."""


class CredentialEntry(CredentialTerms, CredentialState):
    """A summary of a credential."""

    credential: str
    """The ID of the credential."""
    member: str
    """The organization that issued the credential."""
    under: str
    """The ID of the credential that this one was delegated from. Empty for the first in a chain."""
    classes_unknown: list[str]
    """Classes that the coalition does not define."""
    certifications: list[CertificationEntry]
    """Other members' certifications of the credential that this node has, unless they are expired or revoked."""


class RevokedRecord(TypedDict):
    """A record that a revocation applies to."""

    record: str
    """The ID of the record."""
    kind: str
    """The kind of the record. Empty if this node does not have it."""
    subject: str
    """The credential's holder, or the certificate's node."""
    counts: bool
    """Whether the author is authorized to revoke this record."""


class RevocationEntry(TypedDict):
    """A revocation or a suspension."""

    record: str
    """The ID of the revocation."""
    kind: str
    """`revocation` or `suspension`."""
    member: str
    """The organization that issued the revocation."""
    at: int
    """When the revocation was signed."""
    reason: str
    """The reason code."""
    until: int | None
    """When a suspension ends. Null for a revocation."""
    takes_back: list[RevokedRecord]
    """The records that are revoked."""
    acknowledged: list[str]
    """The members that have acknowledged the revocation."""
    missing: list[str]
    """The members that have not acknowledged it yet."""
    quorum: int
    """The number of members that have to acknowledge it."""
    effective: bool
    """Whether enough members have acknowledged it, or the voucher that it revokes has expired."""


class TransitionTerms(TypedDict):
    """The content of a transition."""

    type: Literal["release", "trust", "cross"]
    """Whether the owner waives its right to consent for an output (`release`), allows a lower trust tier (`trust`), or
    allows its data to be transferred to another coalition (`cross`).
    """
    asset: str
    """The asset pattern."""
    not_before: int
    """When the transition becomes valid."""
    not_after: int
    """When the transition expires."""
    purpose: str
    """The purpose that the transition applies to. Empty if it applies to all purposes."""
    tier_to: int
    """The lowest trust tier that is allowed."""
    to: str | None
    """The ID of the coalition that the data may be transferred to. Null for other types."""
    waives_classes: bool
    """Whether a waiver also gives up the column classes of the owner's data. Before edition 7, every waiver does."""


class TransitionEntry(TransitionTerms):
    """A statement in which an owner waives its right to consent or allows a lower trust tier."""

    transition: str
    """The ID of the transition."""
    member: str
    """The owner."""
    state: Validity
    """`in force`, `not yet`, `expired`, `revoked`, or `suspended`."""


class ReleaseEntry(TypedDict):
    """An approval to copy an asset to a partner, or a copy that is awaiting approval."""

    asset: str
    """The asset. Empty if the approval is for a partner's asset that this node does not have."""
    to: str
    """The member that receives copies, or `*` for every member."""
    state: Literal["approved", "ignored", "waiting", "declined", "outdated"]
    """`waiting` if the policy releases the asset to this member but an approval is required first. Only entries for a
    single version can be `declined` or `outdated`. Such entries are removed from the list once the copy is made. An
    approval is `ignored` if its signer can't approve the asset's latest version.
    """
    who: list[str]
    """The person or organization that approved, or the authority classes and organizations that still must approve."""
    until: int
    """When the approval expires, or 0 if the entry is waiting."""
    at: int
    """When the approval was signed or, if the entry is waiting, when the latest version was created."""
    data_classes: list[str]
    """The data classes of the latest version. Empty if this node does not have the asset."""
    record: str
    """The ID of the approval, for use with `comity release withdraw`. Empty if the entry is waiting."""
    version: NotRequired[str]
    """The version's ID, if a release requires approval of each version. Six more fields that describe the version are
    then present.
    """
    partition: NotRequired[str]
    generation: NotRequired[int]
    digest: NotRequired[str]
    """The digest of the version's content."""
    rows: NotRequired[int]
    reason: NotRequired[str]
    """Why the version is declined or outdated, or why the approval is ignored. Otherwise empty."""
    shared: NotRequired[bool]
    """Whether the member fetches the version from this node through `comity share`."""


class OwnerConsent(TypedDict):
    """How an owner consents to the use of one class of its data."""

    data_class: str
    """The data class; `*` for every other class."""
    mode: Literal["live", "standing"]
    """`live` if the owner votes on each use, or `standing` if it has given advance consent until a set time."""
    until: int
    """When the advance consent expires."""


class OwnerPolicyEntry(TypedDict):
    """A member's latest owner policy."""

    owner_policy: str
    """The ID of the owner policy."""
    member: str
    """The owner."""
    is_member: bool
    """Whether the owner still belongs to the coalition."""
    consents: list[OwnerConsent]
    """The owner's consent, by data class."""
    classes_unknown: list[str]
    """Data classes that no active policy defines."""


class SubmitRecordResponse(TypedDict):
    """The result of submitting a signed record."""

    record: str
    """The ID of the record."""
    kind: str
    """The kind of the record."""
    new: bool
    """Whether the record is new to this node."""
    told: list[str]
    """The members that the node is now sending the record to."""


class RecordMatch(TypedDict):
    """A record whose ID starts with the requested prefix."""

    id: str
    """The ID of the record."""
    kind: str
    """The kind of the record."""


class RecordDetails(TypedDict):
    """A decoded record."""

    id: str
    """The ID of the record."""
    kind: str
    """The kind of the record."""
    member: str
    """The author's organization."""
    at: int
    """When the record was signed."""
    header: dict[str, Any]
    """The signed header."""
    body: Any
    """The body. Null if it was erased."""
    record: str
    """The signed record."""


class InvitationResponse(TypedDict):
    """How an invitee connects to this node."""

    via: str
    """The relay node. Empty if the invitee connects directly."""
    via_key: str
    """The transport key of that node."""
    addresses: list[str]
    """The addresses to connect to."""


class WebUiLink(TypedDict):
    """A single-use sign-in link for the web UI."""

    link: str
    """The link. The sign-in code is in the URL fragment, which browsers do not send to the server."""
    role: Literal["operator", "reader"]
    """The role of the browser session, which is the role of the token that requested the link."""
    seconds: int
    """The number of seconds for which the link is valid."""


class AuditModeEntry(TypedDict):
    """One reason for the decision that an asset would have received, and how often it occurred."""

    asset: str
    """The asset."""
    outcome: str
    """The outcome under enforcement: `execute`, `restrict`, `defer`, `refuse`, or `held` if too few members respond."""
    code: str
    """The cause code. Empty if the outcome is `execute`."""
    rule: str
    """The ID of the policy rule that produced the cause. Empty for a built-in cause."""
    message: str
    """A human-readable description of the reason."""
    runs: int
    """The number of runs."""
    partitions: int
    """The number of partitions that these runs materialized. An unpartitioned asset counts as one."""
    first: int
    """The time of the first run."""
    last: int
    """The time of the latest run."""
    in_newest: bool
    """Whether this reason also applied to the asset's latest run."""
    outdated: bool
    """Whether the policy has since changed, so the next run may be evaluated differently."""
    readers: list[str]
    """If columns or rows would be withheld, the downstream assets that would no longer receive them."""
    advice: str
    """The recommended next step. Empty if the reason no longer applies."""
    command: str
    """The command for that step. Empty if there is none."""


class AuditModeGap(TypedDict):
    """A period in which the node recorded nothing, because it was down or no assets were in audit mode."""

    first: int
    """When it began."""
    last: int
    """When it ended."""


class ClassificationGap(TypedDict):
    """An asset that has unclassified columns, or at which column classes stop propagating."""

    asset: str
    """The fully qualified asset ID, or a policy entry's pattern."""
    columns: list[str]
    """The affected columns. Empty if the entire asset is affected."""
    message: str
    """A human-readable description of the gap."""


class AuditModeReport(TypedDict):
    """The causes that the node recorded for assets in audit mode."""

    patterns: list[str]
    """The patterns for the assets in audit mode. The last matching pattern wins, and a leading `!` excludes assets."""
    assets: int
    """The number of assets in audit mode that were materialized in this period."""
    ungoverned: list[str]
    """The materialized assets that no policy covers. Enforcement would not affect them."""
    observations: list[AuditModeEntry]
    """The reasons for each asset, and how often each would have applied."""
    gaps: list[AuditModeGap]
    """The periods in which steps may have run without being observed."""
    left_open: list[ClassificationGap]
    """The unclassified columns that probably need a class, and the assets at which classes stop propagating."""
    enforced: list[str]
    """The assets that were materialized in audit mode during this period and are now enforced."""
