"""Defines the JSON fields of coalitions, proposals, credentials, consents, releases, records and audit mode.

As in `answers`, these types describe JSON, and the words below each field are also in the OpenAPI document.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NotRequired, TypeAlias, TypedDict

if TYPE_CHECKING:
    Validity: TypeAlias = Literal[
        "in force", "not yet", "expired", "revoked", "suspended", "replaced", "void"
    ]
else:
    # The API promises any text, so that a later version can add a state.
    Validity = str


class SigningKey(TypedDict):
    """A public key."""

    suite: str
    """The signature suite, such as `ed25519`."""
    value: str
    """The key, in hex."""


class CertifiedNode(TypedDict):
    """A node and its newest certificate."""

    node: str
    """The name of the node."""
    certificate: str
    """The id of the node's certificate."""
    not_after: int
    """When the certificate ends."""
    in_force: bool
    """Whether the certificate has begun and not ended."""
    revoked: bool
    """Whether the certificate was revoked."""
    addresses: list[str]
    """The addresses at which this node reaches it."""


class CoalitionMember(TypedDict):
    """A member of the coalition."""

    member: str
    """The member."""
    namespaces: list[str]
    """The domains in which only this member writes assets."""
    keys: list[SigningKey]
    """The keys of the organization."""
    nodes: list[CertifiedNode]
    """The nodes of the member."""


class AuthorityClassEntry(TypedDict):
    """A class of authority that credentials can give."""

    name: str
    """The name of the class."""
    weight: int
    """The weight that the class gives an intent, in parts per million."""
    issuers: list[str]
    """The members that may issue it; empty if every member may."""
    within: NotRequired[str]
    """The wider class that this class is part of."""


class Departure(TypedDict):
    """The effects on this organization if a member leaves. Its node lists those that it knows."""

    member: str
    """The member."""
    assets: int
    """The number of assets that it makes."""
    shared: int
    """The number of this organization's assets whose newest version holds data that the member has a say over. If the
    member is this organization, assets of the other members are counted."""
    shared_first: list[str]
    """The first eight of these assets."""
    credentials: int
    """The number of its credentials in force."""
    intents: int
    """The number of open intents of this node that read data that the member has a say over."""


class ProposedChange(TypedDict):
    """One thing that the next epoch would change."""

    what: str
    """`joins`, `leaves`, `keys`, `policies`, `taxonomy`, `engines`, `ballots`, `quorum` or `publishers`."""
    member: str
    """The member that is concerned; empty if it is all of them."""
    message: str
    """The change in words."""


class EpochProposal(TypedDict):
    """A proposal of the next epoch."""

    epoch: int
    """The number of the epoch that it would be."""
    draft: str
    """The id of its record."""
    member: str
    """The member that drafted it."""
    drafted: int
    """When it was drafted."""
    until: int
    """When the proposal ends."""
    reason: str
    """Why its author proposes or withdraws it, as a code; empty if it says nothing."""
    state: Literal["signing", "ballot", "withdrawn", "ended"]
    """`signing` until enough members have signed, then `ballot`: the nodes choose it."""
    signed: list[str]
    """The members that have signed it."""
    missing: list[str]
    """The members of which some, or all, still have to sign."""
    needed: int
    """How many members of the epoch in force have to sign."""
    awaited: list[str]
    """In the state `ballot`: the members whose nodes have not taken part yet, if the others are too few."""
    declined: dict[str, str]
    """By member that declined: its reason, as a code."""
    changes: list[ProposedChange]
    """The changes that it makes."""
    yours: bool
    """Whether this organization may still sign or decline it."""


class GovernedAssets(TypedDict):
    """A pattern of a policy, and how it classes the assets that match."""

    pattern: str
    """The pattern of asset ids."""
    data_class: str
    """The data class of these assets."""
    rows_by: str
    """The column that partitions the rows; empty if there is none."""
    columns: dict[str, str]
    """By column: its class, such as `quasi_identifier`."""


class PolicyPurpose(TypedDict):
    """A purpose that a policy names."""

    name: str
    """The name of the purpose."""
    columns: list[str]
    """The columns that the purpose needs."""
    ways: list[str]
    """The ways of working that serve the purpose."""


class PolicyText(TypedDict, total=False):
    """The content of a policy. Missing if this node does not hold the policy."""

    name: str
    """The name of the policy."""
    record: str
    """The id of the policy's record."""
    published_by: str
    """The member that published the policy."""
    assets: list[GovernedAssets]
    """The assets that the policy governs."""
    purposes: list[PolicyPurpose]
    """The purposes that the policy names."""
    weight_min: int
    """The weight that an intent needs, in parts per million."""
    observation_weight: int
    """The weight that a good report of another member adds, in parts per million."""
    rules: str
    """The rules, in Cedar."""


class PolicyEntry(PolicyText):
    """A policy that is in force."""

    digest: str
    """The digest by which the epoch names the policy."""
    held: bool
    """Whether this node holds the policy."""


class Coalition(TypedDict):
    """The members of the coalition and its rules."""

    name: str
    """The name of the coalition."""
    coalition: str
    """The id of the coalition."""
    epoch: int
    """The number of the epoch in force."""
    epoch_id: str
    """The id of the epoch in force."""
    certificate: str
    """How the members agreed on the epoch: `unanimous` or `ballot`."""
    started: int
    """When the epoch started."""
    quorum: int
    """The number of votes that a decision needs."""
    faults_tolerated: int
    """The number of members that may lie or be offline."""
    tolerance: str
    """The same as a sentence."""
    members: list[CoalitionMember]
    """The members."""
    publishers: list[str]
    """The members that may publish policies and reference values."""
    engines: list[str]
    """The ids of the policy engines that the epoch accepts."""
    authority_classes: list[AuthorityClassEntry]
    """The classes of authority; empty if this node does not hold every policy yet."""
    policies: list[PolicyEntry]
    """The policies in force."""


class CredentialTerms(TypedDict):
    """The content of a credential."""

    subject: str
    """The person, agent or automation that holds the credential."""
    subject_kind: str
    """`person`, `agent` or `automation`."""
    key: SigningKey
    """The key of the holder."""
    classes: list[str]
    """The authority classes that the credential gives."""
    actions: list[str]
    """The allowed actions: `approve`, `materialize`, `observe`."""
    assets: list[str]
    """The patterns of assets for which the credential counts."""
    realms: list[str]
    """The realms in which the credential counts."""
    not_before: int
    """When the credential begins."""
    not_after: int
    """When the credential ends."""
    purposes: list[str]
    """The purposes for which the credential counts; empty for all."""
    delegations: int
    """How many further credentials may follow in the chain."""
    requests_max: int
    """The most queries of a day through `comity mcp`; 0 without a limit."""
    rows_max: int
    """The most rows of one answer there; 0 without a limit."""
    previous: NotRequired[str]
    """The id of the credential that this one continues."""


class CredentialState(TypedDict):
    """Whether a credential counts now."""

    state: Validity
    """`in force`, `not yet`, `expired`, `revoked`, `suspended`, `replaced` by another credential of the same subject,
    or `void` if the newest epoch lacks the key that signed it."""
    replaced_at: int
    """When another credential replaced this one; 0 if none has."""


class CredentialEntry(CredentialTerms, CredentialState):
    """A credential in a list."""

    credential: str
    """The id of the credential."""
    member: str
    """The organization that issued the credential."""
    under: str
    """The id of the credential above; empty for the first in a chain."""
    classes_unknown: list[str]
    """Classes that the coalition does not have."""


class RevokedRecord(TypedDict):
    """A record that a revocation names."""

    record: str
    """The id of the record."""
    kind: str
    """The kind of the record; empty if this node does not hold it."""
    subject: str
    """The holder of the credential, or the node of the certificate."""
    counts: bool
    """Whether the author may revoke this record."""


class RevocationEntry(TypedDict):
    """A revocation or a suspension."""

    record: str
    """The id of the revocation."""
    kind: str
    """`revocation` or `suspension`."""
    member: str
    """The organization that revoked."""
    at: int
    """When the revocation was signed."""
    reason: str
    """The reason, as a code."""
    until: int | None
    """When a suspension ends; null for a revocation."""
    takes_back: list[RevokedRecord]
    """The records that are revoked."""
    acknowledged: list[str]
    """The members that have acknowledged the revocation."""
    missing: list[str]
    """The members that have not acknowledged it yet."""
    quorum: int
    """The number of members that have to acknowledge it."""
    effective: bool
    """Whether enough members have acknowledged it, or the voucher that it revokes has ended."""


class TransitionTerms(TypedDict):
    """The content of a transition."""

    type: Literal["release", "trust", "cross"]
    """The owner gives up its say over an output, allows a lower trust tier, or lets its data into another coalition."""
    asset: str
    """The pattern of the assets."""
    not_before: int
    """When the transition begins."""
    not_after: int
    """When the transition ends."""
    purpose: str
    """The purpose for which the transition counts; empty for all."""
    tier_to: int
    """The lowest trust tier that is allowed."""
    to: str | None
    """The id of the coalition that the data may cross into; null for other types."""


class TransitionEntry(TransitionTerms):
    """A statement by which an owner gives up its say, or allows a lower trust tier."""

    transition: str
    """The id of the transition."""
    member: str
    """The owner."""
    state: Validity
    """`in force`, `not yet`, `expired`, `revoked` or `suspended`."""


class ReleaseEntry(TypedDict):
    """An agreement to copies of an asset for a partner, or a partner that waits for one."""

    asset: str
    """The asset. It is empty if the agreement is about an asset of a partner that this node does not hold."""
    to: str
    """The member that gets copies; `*` for every member."""
    state: Literal["approved", "waiting", "declined", "outdated"]
    """`waiting` if policy gives the asset to this member, but somebody has to agree first. Only the entry of one
    version can be `declined` or `outdated`. It leaves the list when the copy is made."""
    who: list[str]
    """The person or organization that agreed; or the classes and organizations that still have to."""
    until: int
    """When the agreement ends; 0 if it is waiting."""
    at: int
    """When the agreement was signed; or, if it is waiting, when the newest version was made."""
    data_classes: list[str]
    """The data classes of the newest version; empty if this node does not hold the asset."""
    record: str
    """The id of the agreement, for `comity release withdraw`; empty if it is waiting."""
    version: NotRequired[str]
    """The id of the version, if a release asks for the approval of each version. The next six keys come with it."""
    partition: NotRequired[str]
    generation: NotRequired[int]
    digest: NotRequired[str]
    """The digest of the version's content."""
    rows: NotRequired[int]
    reason: NotRequired[str]
    """Why the version is declined or outdated; otherwise empty."""
    shared: NotRequired[bool]
    """Whether the member fetches the version from this node, because of `comity share`."""


class OwnerConsent(TypedDict):
    """How an owner consents to the use of one class of its data."""

    data_class: str
    """The data class; `*` for every other class."""
    mode: Literal["live", "standing"]
    """`live` if the owner votes each time, `standing` if it consents until a time."""
    until: int
    """When a standing consent ends."""


class OwnerPolicyEntry(TypedDict):
    """The newest owner policy of a member."""

    owner_policy: str
    """The id of the owner policy."""
    member: str
    """The owner."""
    is_member: bool
    """Whether the owner still belongs to the coalition."""
    consents: list[OwnerConsent]
    """The owner's consent, by data class."""
    classes_unknown: list[str]
    """Data classes that no policy in force has."""


class TakenRecord(TypedDict):
    """The answer to a signed record that somebody handed in."""

    record: str
    """The id of the record."""
    kind: str
    """The kind of the record."""
    new: bool
    """Whether the node did not hold the record before."""
    told: list[str]
    """The members to which the node offers the record now."""


class NamedRecord(TypedDict):
    """A record whose id begins with the digits that were asked for."""

    id: str
    """The id of the record."""
    kind: str
    """The kind of the record."""


class RecordDetails(TypedDict):
    """A record, decoded."""

    id: str
    """The id of the record."""
    kind: str
    """The kind of the record."""
    member: str
    """The organization of the author."""
    at: int
    """When the record was signed."""
    header: dict[str, Any]
    """The signed header."""
    body: Any
    """The body; null if it was erased."""
    record: str
    """The signed record."""


class OpenedInvitation(TypedDict):
    """The way by which a newcomer reaches this node."""

    via: str
    """The node that relays; empty if this node is reached directly."""
    via_key: str
    """The transport key of that node."""
    addresses: list[str]
    """The addresses to dial."""


class PageLink(TypedDict):
    """A link that lets one browser into the web page, once."""

    link: str
    """The link. The login code is in its fragment, which a browser sends to no server."""
    role: Literal["operator", "reader"]
    """The rights of the browser: the role of the token that was used."""
    seconds: int
    """How long the link works."""


class ObservationEntry(TypedDict):
    """One reason why an asset would have been decided as it says, and how often that was so."""

    asset: str
    """The asset."""
    outcome: str
    """The outcome under enforcement: `execute`, `restrict`, `defer`, `refuse`, or `held` if too few members answer."""
    code: str
    """The code of the reason; empty with the outcome `execute`."""
    rule: str
    """The id of the policy's rule that gave the reason; empty if it is Comity's own."""
    message: str
    """The reason, as a sentence for people."""
    runs: int
    """The number of runs."""
    partitions: int
    """The number of partitions that these runs made. An asset without partitions counts as one."""
    first: int
    """The time of the first run."""
    last: int
    """The time of the newest run."""
    in_newest: bool
    """Whether the newest run of the asset has this reason, too."""
    outdated: bool
    """Whether the policy has changed since, so that the next run may be judged otherwise."""
    readers: list[str]
    """If columns or rows would be withheld: the assets whose steps read this one, and would not get them either."""
    advice: str
    """The next thing to do about it; empty if the reason has gone."""
    command: str
    """The command for that; empty if no command does it."""


class ObservationGap(TypedDict):
    """A time in which the node noted nothing, because it was down or observed nothing."""

    first: int
    """When it began."""
    last: int
    """When it ended."""


class LeftOpen(TypedDict):
    """An asset whose columns no class reaches, or at which the classes of columns end."""

    asset: str
    """The whole asset id, or the pattern of an entry."""
    columns: list[str]
    """The columns; empty if it is about the whole asset."""
    message: str
    """A sentence for people that names the gap."""


class ObservationReport(TypedDict):
    """The reasons that the node noted for assets in audit mode."""

    patterns: list[str]
    """The patterns of the assets in audit mode. The last one that matches counts; `!` before it makes an
    exception."""
    assets: int
    """The number of assets in audit mode that were made in this time."""
    ungoverned: list[str]
    """Those of them that no policy covers. Enforcement changes nothing for them."""
    observations: list[ObservationEntry]
    """By asset, the reasons, and how often each would have counted."""
    gaps: list[ObservationGap]
    """The times in which steps may have run unseen."""
    left_open: NotRequired[list[LeftOpen]]
    """The columns that probably need a class and have none, and the assets at which classes end."""
    enforced: NotRequired[list[str]]
    """The assets that were made in audit mode in this time, and are enforced now."""
