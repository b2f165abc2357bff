"""A deterministic in-memory coalition with keys, policies, credentials, and intents, for tests without nodes.

All keys and salts are derived from names, so the records have the same bytes in every run. This module evaluates
nothing itself. It signs records with Comity's own `SigningIdentity` and passes them to Comity's state machines.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import SigningKey, add_signature
from comity.attestation.evaluation.passed_checks import ASSET_CHECK
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.requester import (
    Effect,
    IntentFiled,
    Requester,
    SendVoteRequest,
    StoreOwnRecords,
    TimePassed,
    VoteArrived,
    VoterAbstained,
    WakeAt,
)
from comity.attestation.state_machines.vote_request_records import VOTES_WAIT_S
from comity.attestation.state_machines.voter import SendDecline, SendVote, Voter, VoteRequestArrived
from comity.protocol.bodies.execution import (
    Attestation,
    CodeReference,
    Content,
    ContextMeasurement,
    Intent,
    LaunchTicket,
    MaterializationRecord,
    Metering,
    Observation,
    OutputPartition,
    PartitionGroup,
    Permit,
    RunReference,
    Start,
    Transition,
    Verification,
)
from comity.protocol.bodies.governance import (
    AssetRule,
    AuthorityClass,
    ColumnClass,
    Consent,
    Credential,
    Epoch,
    Member,
    NodeCertificate,
    OwnerPolicy,
    Policy,
    Purpose,
    Revocation,
    Suspension,
    Taxonomy,
)
from comity.protocol.bodies.outcome import Cause
from comity.protocol.decision_inputs.code_reviews import OUTCOMES, build_review_parameters
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import compute_evidence_binding
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256

START = 1_800_000_000
"""The current time in the test coalition, as a Unix timestamp in whole seconds."""
YEAR = 365 * 24 * 3600
ENGINE = sha256(b"engine of the tests")
ENGINES = {ENGINE: Edition.SECOND}

NORTH = "clinic-north.example"
SOUTH = "clinic-south.example"
INSTITUTE = "institute.example"
BOARD = "ethics-board.example"
FOUR_MEMBERS = (NORTH, SOUTH, BOARD, INSTITUTE)

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);

@id("quasi-identifiers") @mode("restrict") @reason("quasi_identifier")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "quasi_identifier" && context.purpose == "survival_study" };

@id("unneeded") @mode("restrict") @reason("column_not_needed")
forbid(principal, action == Action::"include", resource is Column)
when { context.purpose == "survival_study" && resource.column_class != "quasi_identifier" }
unless { resource.named };

@id("small-groups") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows=5)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released");

@id("dpo") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled")
unless { context.approvals.contains("data-protection-officer") };

@id("tier") @mode("defer") @reason("tier_low") @needs("tier(at_least=1)")
forbid(principal, action == Action::"materialize", resource in DataClass::"guarded")
when { context.tier < 1 };

@id("never") @mode("refuse") @reason("forbidden_class")
forbid(principal, action == Action::"materialize", resource in DataClass::"forbidden");
"""

COLUMNS = ("inst", "time", "status", "age", "sex", "ph_ecog", "meal_cal", "age_decade")
NEEDED = ("time", "status", "sex", "ph_ecog", "age_decade")


def derive_test_key(name: str) -> SigningKey:
    return SigningKey.from_seed(sha256(f"test key {name}".encode()))


def build_policy_body(rules: str = RULES, **changes: Any) -> Policy:
    column_classes = tuple(
        ColumnClass(name=c, column_class="quasi_identifier")
        if c in ("inst", "age")
        else ColumnClass(c, "plain")
        for c in COLUMNS
    )
    body = Policy(
        salt=sha256(b"salt of the policy"),
        language="cedar-4",
        rules=rules,
        assets=(
            AssetRule("*/patients", "health"),
            AssetRule("*/released", "released", columns=column_classes, rows_by="inst"),
            AssetRule("*/pooled", "pooled"),
            AssetRule("*/survival", "aggregate"),
            AssetRule("*/guarded", "guarded"),
            AssetRule("*/forbidden/**", "forbidden"),
            AssetRule("*/plain/**", "plain"),
        ),
        purposes=(Purpose("survival_study", NEEDED), Purpose("care")),
    )
    return msgspec.structs.replace(body, **changes)


def build_taxonomy_body() -> Taxonomy:
    return Taxonomy(
        salt=sha256(b"salt of the taxonomy"),
        classes=(
            AuthorityClass("data-steward", 600_000),
            AuthorityClass("data-protection-officer", 800_000),
            AuthorityClass("agent", 200_000),
        ),
    )


CONTEXT = ContextMeasurement(
    python="cpython-3.11.7",
    platform="linux-x86_64",
    distributions=sha256(b"distributions"),
    distributions_count=3,
    code=sha256(b"code"),
    code_files=1,
)


@dataclass
class MemoryOrganization:
    """One member of an in-memory coalition: its keys, records, voter, and requester, and builders for its records."""

    name: str
    coalition: bytes
    epoch: SignedRecord
    edition: Edition = Edition.SECOND
    owner: SigningIdentity = field(init=False)
    node: SigningIdentity = field(init=False)
    certificate: SignedRecord = field(init=False)
    record_set: RecordSet = field(init=False)
    voter: Voter = field(init=False)
    requester: Requester = field(init=False)
    credentials: dict[str, tuple[SigningIdentity, SignedRecord]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.owner = SigningIdentity(
            self.name, derive_test_key(self.name), sha256(f"salt {self.name}".encode()), None, self.coalition
        )
        self.certificate = self.certify("n1")
        self.node = self.build_node_identity("n1", self.certificate)
        self.reset()

    def reset(self, started: int = START - 3600) -> None:
        """Replace this member's record set, voter, and requester with new ones that know only the epoch."""
        self.record_set = RecordSet({ENGINE: self.edition})
        self.record_set.adopt_epoch(self.epoch)
        self.voter = Voter(self.node, self.record_set, started)
        self.requester = Requester(self.node, self.record_set, started)

    def certify(self, node: str, **changes: Any) -> SignedRecord:
        body = NodeCertificate(
            salt=NO_SALT,
            node=f"spiffe://{self.name}/node/{node}",
            key=derive_test_key(f"{self.name}/node/{node}").public_key,
            transport_key=sha256(f"transport {self.name}".encode()),
            not_before=START - YEAR,
            not_after=START + YEAR,
        )
        return self.owner.create_record(
            "node_certificate", msgspec.structs.replace(body, **changes), START - YEAR, name=node
        )

    def build_node_identity(self, node: str, certificate: SignedRecord) -> SigningIdentity:
        return SigningIdentity(
            self.name,
            derive_test_key(f"{self.name}/node/{node}"),
            sha256(f"salt node {self.name}".encode()),
            certificate.id,
            self.coalition,
        )

    def credential(
        self,
        who: str,
        *,
        kind: str = "person",
        delegator: str | None = None,
        holder_key: str | None = None,
        **changes: Any,
    ) -> SignedRecord:
        """Issue a credential to `who`, such as `operator/7f3a`.

        Args:
            delegator: the credential holder that delegates the new credential. By default, the organization issues it.
            holder_key: the name of the key that holds the credential, such as `node/n1` for automation.
        """
        subject = f"spiffe://{self.name}/{who}"
        body = Credential(
            salt=NO_SALT,
            subject=subject,
            subject_kind=kind,
            key=derive_test_key(f"{self.name}/{holder_key or who}").public_key,
            classes=("data-steward",),
            actions=("materialize",),
            assets=(f"{self.name}/**",),
            realms=("production",),
            not_before=START - 1000,
            not_after=START + YEAR // 2,
            delegations=1,
        )
        body = msgspec.structs.replace(body, **changes)
        issuer = self.owner if delegator is None else self.credentials[delegator][0]
        record = issuer.create_record("credential", body, START - 500, name=who)
        holder = SigningIdentity(
            self.name,
            derive_test_key(f"{self.name}/{holder_key or who}"),
            sha256(f"salt {subject}".encode()),
            record.id,
            self.coalition,
        )
        self.credentials[who] = (holder, record)
        return record

    def owner_policy(self, number: int = 1, rules: str = "", **consents: tuple[str, int]) -> SignedRecord:
        """Sign an owner policy with a consent for each data class, such as `released=("standing", until)`.

        The keyword `any_` stands for the data class `*`.
        """
        entries = tuple(
            Consent(data_class="*" if name == "any_" else name, mode=mode, until=until)
            for name, (mode, until) in sorted(consents.items())
        )
        body = OwnerPolicy(salt=NO_SALT, consents=entries, rules=rules)
        return self.owner.create_record("owner_policy", body, START - 400, name="owner", number=number)

    def transition(self, asset: str, kind: str = "release", **changes: Any) -> SignedRecord:
        body = Transition(
            salt=NO_SALT,
            type=kind,
            asset=asset,
            not_before=START - 1000,
            not_after=START + YEAR,
        )
        return self.owner.create_record("transition", msgspec.structs.replace(body, **changes), START - 300)

    def revoke(
        self, subject: bytes, signer: SigningIdentity | None = None, kind: str = "revocation"
    ) -> SignedRecord:
        return (signer or self.owner).create_record(
            kind, Revocation(salt=NO_SALT, reason="key_lost"), START, subject=(subject,)
        )

    def suspend(self, subject: bytes, until: int, signer: SigningIdentity | None = None) -> SignedRecord:
        body = Suspension(salt=NO_SALT, reason="under_review", until=until)
        return (signer or self.owner).create_record("suspension", body, START, subject=(subject,))

    def intent(
        self,
        *assets: str,
        who: str = "automation/main",
        inputs: Sequence[bytes] = (),
        columns: Sequence[str] = (),
        run: str = "run-1",
        purpose: str = "care",
        realm: str = "production",
        author: SigningIdentity | None = None,
        groups: tuple[PartitionGroup, ...] | None = None,
        timestamp: int = START,
        ticket: SignedRecord | None = None,
        **changes: Any,
    ) -> SignedRecord:
        """Sign an intent to materialize `assets`, or the partition groups in `groups` if those are given.

        An asset name without a member prefix refers to this organization's asset. `ticket` is the launch ticket that
        the intent runs under, if any.
        """
        classes = groups or tuple(
            PartitionGroup(
                asset=asset if "/" in asset and "." in asset.split("/")[0] else f"{self.name}/{asset}",
                items=(OutputPartition(generation=1),),
                columns=tuple(columns),
                inputs=tuple(sorted(inputs)),
                reversible=True,
            )
            for asset in assets
        )
        holder, credential = self.credentials[who]
        body = Intent(
            salt=NO_SALT,
            requester=f"spiffe://{holder.member}/{who}",
            credential=credential.id,
            purpose=purpose,
            code=CodeReference(digest=sha256(b"code")),
            run=RunReference("dagster", run, "step", "job"),
            classes=classes,
            expires=START + 7 * 24 * 3600,
            attempts_max=3,
        )
        return (author or self.node).create_record(
            "intent",
            msgspec.structs.replace(body, **changes),
            timestamp,
            realm=realm,
            subject=(ticket.id,) if ticket is not None else (),
        )

    def ticket(self, who: str, assets: Sequence[str], run: str = "run-1", **changes: Any) -> SignedRecord:
        holder, _ = self.credentials[who]
        body = LaunchTicket(
            salt=NO_SALT,
            run=run,
            job="job",
            assets=tuple(f"{self.name}/{asset}" for asset in assets),
            not_before=START - 60,
            not_after=START + 3600,
        )
        return holder.create_record("launch_ticket", msgspec.structs.replace(body, **changes), START)

    def approve(self, who: str, intent: SignedRecord, **changes: Any) -> SignedRecord:
        holder, _ = self.credentials[who]
        body = Observation(salt=NO_SALT, claim="approval", shown=intent.header.body.digest)
        return holder.create_record(
            "observation",
            msgspec.structs.replace(body, **changes),
            START,
            subject=(intent.id,),
            outcome="approved",
        )

    def sign_code_statement(
        self,
        who: str,
        claim: str,
        *sources: bytes,
        assets: str = "*/**",
        authors: Sequence[str] = (),
        not_after: int = START + 3_600,
    ) -> SignedRecord:
        """Sign a statement that the credential holder `who` has written or reviewed the code in `sources`."""
        body = Observation(
            NO_SALT, claim, not_after=not_after, parameters=build_review_parameters(assets, authors)
        )
        subject = tuple(sorted(sources))
        return self.credentials[who][0].create_record(
            "observation", body, START, subject=subject, outcome=OUTCOMES[claim]
        )

    def observe(self, subject: bytes, outcome: str, claim: str = "check", weight: int = 0) -> SignedRecord:
        return self.node.create_record(
            "observation",
            Observation(salt=NO_SALT, claim=claim, weight=weight),
            START,
            subject=(subject,),
            outcome=outcome,
        )

    def sign_check_result(
        self, subject: bytes, check: str, outcome: str = "passed", **changes: Any
    ) -> SignedRecord:
        """Sign the node's report of the result of an orchestrator's asset check on the version `subject`."""
        body = Observation(salt=NO_SALT, claim=ASSET_CHECK, parameters={"check": check, "severity": "error"})
        body = msgspec.structs.replace(body, **changes)
        return self.node.create_record("observation", body, START, subject=(subject,), outcome=outcome)

    def sign_verification(self, subject: bytes, *checks: str, outcome: str = "passed") -> SignedRecord:
        body = Verification(salt=NO_SALT, checks=tuple(Cause(code=check) for check in checks))
        return self.node.create_record("verification", body, START, subject=(subject,), outcome=outcome)

    def evidence(self, intent: SignedRecord, context: ContextMeasurement = CONTEXT) -> SignedRecord:
        binding = compute_evidence_binding(intent.id, self.node.signer.key_id, b"", context, ())
        body = Attestation(salt=NO_SALT, type="software", intent=intent.id, context=context, binding=binding)
        return self.node.create_record("attestation", body, START)

    def record_materialization(
        self, permit: SignedRecord, index: int = 0, *, last: str = "", **changes: Any
    ) -> SignedRecord:
        """Record a start and a committed materialization under a permit that this organization has stored.

        Returns the materialization record. If the start record covers several partitions, `last` is the last of them.
        """
        permit_record = self.record_set.get(permit.id)
        assert permit_record is not None
        body: Permit = permit_record.body
        claim = body.claims[index]
        intent = self.record_set.get(body.intent)
        assert intent is not None
        group: PartitionGroup = intent.body.classes[claim.index]
        item = group.items[claim.extent.items[0][0]]
        start = self.node.create_record(
            "start",
            Start(
                salt=NO_SALT,
                intent=intent.id,
                permit=permit.id,
                asset=group.asset,
                partition=item.partition,
                last=last,
                attempt=1,
                run=intent.body.run,
            ),
            START + 1,
        )
        columns = tuple(
            group.columns[i] for first, last in claim.extent.columns for i in range(first, last + 1)
        )
        from comity.attestation.evaluation.lineage import compute_output_state

        materialization = MaterializationRecord(
            salt=NO_SALT,
            intent=intent.id,
            permit=permit.id,
            start=start.id,
            asset=group.asset,
            partition=item.partition,
            generation=item.generation,
            previous=item.previous,
            attempt=1,
            content=Content(
                digest=sha256(group.asset.encode()), size=100, media_type="text/csv", rows=10, columns=columns
            ),
            metering=Metering(authority=intent.body.credential, rows=10, bytes=100),
            inputs=group.inputs,
        )
        state = changes.pop("governance", compute_output_state(claim))
        record = self.node.create_record(
            "actuation",
            msgspec.structs.replace(materialization, **changes),
            START + 2,
            outcome="promoted",
            realm=state.realm,
            governance=state,
        )
        self.record_set.admit((start, record))
        return record


class MemoryCoalition:
    """An in-memory coalition of organizations, each of which has all of the governance records."""

    def __init__(
        self,
        members: Sequence[str] = FOUR_MEMBERS,
        policy: Policy | None = None,
        taxonomy: Taxonomy | None = None,
        publishers: Sequence[str] = (),
        quorum: int = 0,
        edition: Edition = Edition.SECOND,
        *,
        ballots: bool = False,
    ) -> None:
        self.policy = policy or build_policy_body()
        self.taxonomy = taxonomy or build_taxonomy_body()
        names = tuple(sorted(members))
        body = Epoch(
            salt=NO_SALT,
            coalition_name="test coalition",
            started=START - YEAR,
            certificate="unanimous",
            members=tuple(Member(name, (derive_test_key(name).public_key,), (name,)) for name in names),
            suites=("ed25519",),
            engines=(ENGINE,),
            vectors=sha256(b"vectors"),
            taxonomy=hash_body(self.taxonomy),
            policies=(hash_body(self.policy),),
            publishers=tuple(publishers),
            quorum=quorum,
            ballot_keys=tuple(derive_test_key(f"{name}/node/n1").public_key for name in names)
            if ballots
            else (),
            critical=("ballot_keys",) if ballots else (),
        )
        founder = SigningIdentity(names[0], derive_test_key(names[0]), sha256(b"salt of the genesis"))
        genesis = founder.create_record("epoch", body, START - YEAR)
        for name in names[1:]:
            genesis = add_signature(genesis, derive_test_key(name))
        self.genesis = genesis
        self.members = {name: MemoryOrganization(name, genesis.id, genesis, edition) for name in names}
        first = self.members[names[0]].owner
        self.common = [
            sign_with_own_salt(first, "taxonomy", self.taxonomy),
            sign_with_own_salt(first, "policy", self.policy),
            *(member.certificate for member in self.members.values()),
        ]
        for member in self.members.values():
            self.common.append(
                member.credential("automation/main", kind="automation", holder_key="node/n1", delegations=1)
            )
        self.distribute_records(*self.common)

    def __getitem__(self, name: str) -> MemoryOrganization:
        return self.members[name]

    def distribute_records(self, *records: SignedRecord, recipients: Iterable[str] | None = None) -> None:
        """Deliver records to all members, or to the members in `recipients`, and assert that none is rejected."""
        for name in recipients if recipients is not None else self.members:
            admission = self.members[name].record_set.admit(records)
            assert not admission.rejected, admission.rejected

    def decide(
        self,
        intent: SignedRecord,
        offered: Sequence[SignedRecord] = (),
        *,
        now: float = START,
        down: Iterable[str] = (),
        requester_name: str | None = None,
    ) -> Any:
        """Submit an intent, deliver all resulting messages immediately, and return its `TrackedIntent`."""
        requester = self.members[requester_name or intent.header.member].requester
        effects = requester.handle(now, IntentFiled(intent, tuple(offered)))
        self.dispatch_effects(requester, effects, now, frozenset(down))
        if down:
            # Advance past the vote timeout, so that the requester counts the members that are down as unresponsive.
            later = now + VOTES_WAIT_S
            self.dispatch_effects(requester, requester.handle(later, TimePassed()), later, frozenset(down))
        return requester.get_tracked_intent(intent.id)

    def dispatch_effects(
        self, requester: Requester, effects: tuple[Effect, ...], now: float, down: frozenset[str]
    ) -> list[WakeAt]:
        """Send a requester's vote requests to the members' voters, and pass their responses back to the requester.

        Returns the wake-up timers that the requester has set.
        """
        queue = list(effects)
        wakeups = []
        while queue:
            effect = queue.pop(0)
            if isinstance(effect, WakeAt):
                wakeups.append(effect)
            if isinstance(effect, StoreOwnRecords) or not isinstance(effect, SendVoteRequest):
                continue
            for name in effect.members:
                if name in down:
                    continue
                arrival = VoteRequestArrived(effect.ask, effect.attached)
                for reply in self.members[name].voter.handle(int(now), arrival):
                    if isinstance(reply, SendVote):
                        queue.extend(requester.handle(now, VoteArrived(reply.ask, reply.vote)))
                    elif isinstance(reply, SendDecline):
                        declined = VoterAbstained(name, reply.ask, reply.code, reply.missing)
                        queue.extend(requester.handle(now, declined))
        return wakeups


def hash_body(body: msgspec.Struct) -> bytes:
    from comity.protocol.serialization.encoding import encode

    return sha256(encode(body))


def sign_with_own_salt(author: SigningIdentity, kind: str, body: Any) -> SignedRecord:
    """Sign a record without replacing its body's salt.

    Taxonomies and policies must keep their salt, because the epoch references them by digest.
    """
    return author.create_presalted_record(kind, body, START - YEAR, name=kind)
