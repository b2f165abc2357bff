"""The table of all kinds of signed record.

Each row specifies everything that the code needs to know about one kind: the schema and size limit of the body, the log
that stores the record, the signing key, the records that it depends on, its traits (flags that other code tests), and
its polarity. Each kind also has a number, which is never reused.

*Polarity* is whether a record is a reason to allow a step or a reason not to:

- A *favorable* record is a reason to allow a step. It takes effect only if the request to vote on the step references
  it.
- An *adverse* record is a reason not to allow a step. It takes effect as soon as a voting node has it.
- With polarity `by_outcome`, the `outcome` field of the record's header decides. The table lists which outcomes are
  adverse.

Every member needs all adverse records. They are therefore always stored in the governance log, which is the log from
which nodes derive the coalition's current state.

Spec: docs/spec/kinds.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, Literal, TypeAlias

from comity.protocol.bodies import accountability, execution, governance
from comity.protocol.decision_inputs import vouchers
from comity.protocol.limits import (
    BODY_BYTES_MAX,
    MATERIALIZATION_BYTES_MAX,
    VOTE_BYTES_MAX,
    VOTE_REQUEST_BODY_BYTES_MAX,
)
from comity.protocol.pooling.records import Offer, PooledQuery
from comity.protocol.serialization.encoding import CanonicalStruct

Log: TypeAlias = Literal["governance", "execution"]
Polarity: TypeAlias = Literal["favourable", "adverse", "neutral", "by_outcome"]
Signer: TypeAlias = Literal["members", "organization", "ballot", "node", "subject", "any"]
"""The key that must sign a record: the organization keys of all members, one organization key, an organization's ballot
key, a node key, a person's or agent's own key, or any of the organization's keys except the governance key.
"""
Trait: TypeAlias = Literal[
    "submitted",
    "signed_again",
    "shown",
    "followed",
    "has_rules",
    "read_later",
    "never_pruned",
    "revokes",
    "revocable",
    "lapses",
    "logged",
]
"""A property that determines how nodes handle records of a kind.

- `submitted`: People sign these records and submit them to their node. A ballot's `commit` records are submitted with
  the epoch that they chose. Nodes create all other records, or receive them from peers.
- `signed_again`: The records are valid only while the newest epoch lists the organization key that signed them. The
  organization can re-sign them with its new key.
- `shown`: The web UI and the webhook watch for new records of this kind.
- `followed`: When such a record arrives, the node updates its peers and its list of governed assets.
- `has_rules`: The records contain rules that must be compiled, so they take the longest to admit, up to 0.2 seconds.
- `read_later`: The records accumulate, and are looked up by subject, name, or ID. A node doesn't load them at startup.
- `never_pruned`: The records are retained when old records are pruned from a store.
- `revokes`: The records revoke other records, temporarily or permanently, and every member acknowledges them. Other
  adverse records either affect only one intent or don't require trust in their author.
- `revocable`: The records can be revoked. Votes, permits, start records, and materialization records can't be, because
  otherwise a voter could revoke its old votes and make everything that depends on them unusable.
- `lapses`: The records become invalid when the authority behind their signing key is revoked. Certificates and lineage
  don't lapse. Decisions and work signed with a key that was in force at the time remain valid, and are marked as
  tainted the next time they are used (docs/spec/decision.md section 3).
- `logged`: The records change who is in control, so every node appends them to its log, regardless of who signed them.
"""


@dataclass(frozen=True, slots=True)
class RecordKind:
    """The properties of one kind of record, such as its body schema, its signer, and the log that stores it.

    Attributes:
        form: the schema of the body. It changes only with the record format's version.
        depends_on: the body fields that reference the records needed to verify a record of this kind.
    """

    number: int
    name: str
    form: type[CanonicalStruct]
    polarity: Polarity
    signer: Signer
    log: Log
    erasable: bool
    outcomes: frozenset[str]
    adverse_outcomes: frozenset[str]
    depends_on: tuple[str, ...]
    bytes_max: int
    traits: frozenset[str]

    def is_adverse(self, outcome: str | None) -> bool:
        return self.polarity == "adverse" or (outcome is not None and outcome in self.adverse_outcomes)

    def select_log(self, outcome: str | None) -> Log:
        return "governance" if self.is_adverse(outcome) else self.log


_EXECUTION_KIND_NUMBERS: Final = range(32, 64)
"""The range of kind numbers that is reserved for execution records."""


def _define_kind(
    number: int,
    name: str,
    body_type: type[CanonicalStruct],
    polarity: Polarity,
    signer: Signer,
    traits: str = "",
    *,
    outcomes: str = "",
    depends_on: str = "",
    bytes_max: int = BODY_BYTES_MAX,
    log: Log | None = None,
) -> RecordKind:
    """Build the `RecordKind` that describes one kind of signed record.

    The `traits`, `outcomes`, and `depends_on` arguments are space-separated strings. `outcomes` lists the results that
    such a record can report. A result that comes after a `|` makes the record a reason not to allow a step.
    """
    log = log or ("execution" if number in _EXECUTION_KIND_NUMBERS else "governance")
    favorable, _, adverse = outcomes.partition("|")
    return RecordKind(
        number=number,
        name=name,
        form=body_type,
        polarity=polarity,
        signer=signer,
        log=log,
        # A coalition's state is derived from governance records. They are never erased, so erasure can't change the
        # state.
        erasable=log == "execution",
        outcomes=frozenset((favorable + adverse).split()),
        adverse_outcomes=frozenset(adverse.split()),
        depends_on=tuple(depends_on.split()),
        bytes_max=bytes_max,
        traits=frozenset(traits.split()),
    )


_TABLE: Final = (
    # Governance
    _define_kind(1, "epoch", governance.Epoch, "favourable", "members", "submitted logged"),
    _define_kind(2, "proposal", governance.Proposal, "neutral", "organization"),
    _define_kind(3, "prepare", governance.Prepare, "neutral", "ballot"),
    _define_kind(4, "commit", governance.Commit, "neutral", "ballot", "submitted"),
    _define_kind(5, "node_certificate", governance.NodeCertificate, "favourable", "organization",
          "submitted followed revocable"),
    _define_kind(6, "address", governance.Address, "neutral", "node", "followed"),
    _define_kind(7, "taxonomy", governance.Taxonomy, "favourable", "organization", "submitted followed"),
    _define_kind(8, "policy", governance.Policy, "favourable", "organization", "submitted followed has_rules"),
    _define_kind(9, "owner_policy", governance.OwnerPolicy, "favourable", "organization",
          "submitted signed_again has_rules revocable logged"),
    _define_kind(10, "credential", governance.Credential, "favourable", "any",
          "submitted signed_again shown read_later revocable lapses"),
    _define_kind(11, "revocation", governance.Revocation, "adverse", "any",
          "submitted shown followed read_later revokes logged"),
    _define_kind(12, "suspension", governance.Suspension, "adverse", "any",
          "submitted shown followed read_later revokes logged"),
    _define_kind(13, "acknowledgement", governance.Acknowledgement, "neutral", "node", "read_later"),
    _define_kind(14, "comment", governance.Comment, "neutral", "any", "shown"),
    _define_kind(15, "reference_values", governance.ReferenceValues, "favourable", "organization",
          "submitted signed_again revocable"),
    _define_kind(16, "endorsement", governance.Endorsement, "favourable", "any", "submitted revocable"),
    _define_kind(17, "recognised_epoch", vouchers.RecognizedEpoch, "adverse", "node"),
    _define_kind(18, "offer", Offer, "neutral", "node", "shown revocable"),
    _define_kind(19, "question", PooledQuery, "neutral", "node", "shown read_later", depends_on="credential"),
    # Execution
    _define_kind(32, "intent", execution.Intent, "favourable", "node", "shown revocable"),
    _define_kind(33, "observation", execution.Observation, "by_outcome", "any",
          "submitted shown read_later revocable lapses",
          outcomes="passed approved observed | failed disputed withdrawn"),
    _define_kind(34, "launch_ticket", execution.LaunchTicket, "favourable", "subject",
          "submitted never_pruned revocable lapses"),
    _define_kind(35, "attestation", execution.Attestation, "favourable", "node",
          "revocable lapses", depends_on="endorsements"),
    _define_kind(36, "appraisal", execution.Appraisal, "by_outcome", "node",
          outcomes="affirming none | warning contraindicated", depends_on="attestation endorsements"),
    _define_kind(37, "challenge", execution.Challenge, "favourable", "node"),
    _define_kind(38, "ask", execution.VoteRequest, "neutral", "node",
          depends_on="intent relied", bytes_max=VOTE_REQUEST_BODY_BYTES_MAX),
    _define_kind(39, "vote", execution.Vote, "neutral", "node",
          "shown", depends_on="intent ask adverse", bytes_max=VOTE_BYTES_MAX),
    _define_kind(40, "permit", execution.Permit, "favourable", "node", "shown", depends_on="intent ask votes"),
    _define_kind(41, "refusal", execution.Refusal, "neutral", "node", "shown", depends_on="intent ask votes"),
    _define_kind(42, "start", execution.Start, "neutral", "node", depends_on="intent permit"),
    _define_kind(43, "actuation", execution.MaterializationRecord, "by_outcome", "node",
          "shown never_pruned", outcomes="staged promoted | rolled_back quarantined",
          depends_on="intent permit start inputs transitions attestation", bytes_max=MATERIALIZATION_BYTES_MAX),
    _define_kind(44, "verification", execution.Verification, "by_outcome", "any",
          "submitted read_later revocable lapses", outcomes="passed | failed"),
    # A transition changes the data's owners for every member that uses the data, so every member stores it.
    _define_kind(45, "transition", execution.Transition, "favourable", "organization",
          "submitted signed_again revocable", log="governance"),
    _define_kind(46, "share_release", execution.ShareRelease, "neutral", "node", "never_pruned"),
    _define_kind(47, "voucher", vouchers.Voucher, "favourable", "node", "revocable", depends_on="epochs"),
    # Accountability
    _define_kind(64, "checkpoint", accountability.Checkpoint, "neutral", "node"),
    _define_kind(65, "cosignature", accountability.Cosignature, "neutral", "node", depends_on="checkpoint"),
    _define_kind(66, "misbehaviour", accountability.MisbehaviorProof, "adverse", "node", "shown logged"),
    _define_kind(67, "erased", accountability.ErasureRecord, "neutral", "organization"),
)  # fmt: skip

KINDS: Final = MappingProxyType({kind.name: kind for kind in _TABLE})
"""All record kinds, keyed by name."""
KIND_BY_BODY_TYPE: Final = MappingProxyType({kind.form: kind.name for kind in _TABLE})
"""The name of each record kind, keyed by the class of its body."""


def list_kinds_with_trait(trait: Trait) -> tuple[str, ...]:
    """Return the names of the record kinds that have `trait`."""
    return tuple(kind.name for kind in KINDS.values() if trait in kind.traits)
