"""Deterministic sample records, one for each record kind that has a schema, for encoding and format tests.

The records are built from fixed seeds, so their bytes are identical in every run. They reference each other as far as
their schemas allow: for example, the permit lists the votes, and the votes reference the vote request. They are never
evaluated. The keys are test keys, whose seeds are published in the golden vectors.
"""

from __future__ import annotations

import base64
import functools
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import msgspec

from comity.attestation.authority.signing import SigningKey, add_signature, sign_record
from comity.protocol.bodies.accountability import Checkpoint, Cosignature, ErasureRecord, MisbehaviorProof
from comity.protocol.bodies.execution import (
    Appraisal,
    Attestation,
    Challenge,
    Claim,
    CodeReference,
    Content,
    ContextMeasurement,
    GroupEvaluation,
    Intent,
    LaunchTicket,
    MaterializationRecord,
    Metering,
    Observation,
    OutputPartition,
    PartitionGroup,
    Permit,
    Refusal,
    RunReference,
    ScopeEpoch,
    ShareRelease,
    Start,
    Transition,
    Verification,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import (
    Acknowledgement,
    Address,
    AssetRule,
    AuthorityClass,
    ColumnClass,
    Comment,
    Commit,
    Consent,
    Credential,
    Endorsement,
    Epoch,
    Member,
    NodeCertificate,
    OwnerPolicy,
    Policy,
    Prepare,
    Proposal,
    Purpose,
    ReferenceValues,
    Revocation,
    Suspension,
    Taxonomy,
)
from comity.protocol.bodies.outcome import Cause, Extent, Obligation, Outcome, OutcomeKind
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.vouchers import (
    Destination,
    RecognizedEpoch,
    Voucher,
    VoucherSignature,
    VoucherStatement,
)
from comity.protocol.pooling.records import Offer, PooledQuery
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.envelope import Header, SignedRecord, build_body_reference
from comity.protocol.serialization.identifiers import sha256

T0 = 1_800_000_000
YEAR = 365 * 24 * 3600
NORTH = "north.example"
SOUTH = "south.example"
RULES = '@id("base")\npermit(principal, action, resource);\n'


def derive_sample_digest(name: str) -> bytes:
    """Return a deterministic digest that stands in for something outside the sample records."""
    return sha256(f"comity specimen: {name}".encode())


def derive_sample_seed(name: str) -> bytes:
    return sha256(f"comity specimen key: {name}".encode())


@functools.cache
def derive_sample_key(name: str) -> SigningKey:
    return SigningKey.from_seed(derive_sample_seed(name))


@dataclass(frozen=True)
class SampleSigner:
    """The signer of a sample record: a member, the name of one of its keys, and the record that authorizes the key."""

    member: str
    name: str
    authority: bytes | None = None
    coalition: bytes | None = None

    def write(self, kind: str, body: CanonicalStruct, at: int = T0, **header: Any) -> SignedRecord:
        """Sign a record, deriving the body's salt from the record kind and the signer's name."""
        salted = msgspec.structs.replace(body, salt=derive_sample_digest(f"salt {kind} {self.name}"))
        data = encode(salted)
        return sign_record(self.build_header(kind, data, at, **header), data, derive_sample_key(self.name))

    def build_header(self, kind: str, body_bytes: bytes, at: int = T0, **changes: Any) -> Header:
        header = Header(
            v=1,
            kind=kind,
            member=self.member,
            key=derive_sample_key(self.name).key_id,
            at=at,
            realm="production",
            body=build_body_reference(body_bytes),
            authority=self.authority,
            coalition=self.coalition,
            scopes=(self.coalition,) if self.coalition is not None else (),
        )
        return msgspec.structs.replace(header, **changes)


SALT = bytes(32)
"""The placeholder salt in a record body, which is replaced when the record is signed."""

STATE = GovernanceState(
    tier=1,
    realm="production",
    owners=(NORTH,),
    purpose="survival_study",
    weight=600_000,
    data_classes=("health/released",),
    authority_classes=("health/data-steward",),
)
FIVE_ROWS = Obligation(code="min_group_rows", parameters={"column": "inst", "rows": 5})
RESTRICTED = Outcome(
    mode=OutcomeKind.RESTRICT,
    extent=Extent(items=((0, 0),), columns=((1, 2), (4, 4))),
    obligations=(FIVE_ROWS,),
    causes=(
        Cause(code="quasi_identifier", rule="quasi-identifiers", parameters={"columns": "inst"}),
        Cause(code="small_group", rule="small-groups"),
    ),
)
REFUSED = Outcome(
    mode=OutcomeKind.REFUSE,
    extent=Extent(items=((0, 0),), columns=((0, 4),)),
    causes=(Cause(code="credential_expired", parameters={"not_after": T0}),),
)


def build_sample_taxonomy() -> Taxonomy:
    return Taxonomy(
        salt=derive_sample_digest("salt taxonomy north"),
        classes=(
            AuthorityClass(name="health", weight=0, issuers=(NORTH,)),
            AuthorityClass(name="health/data-steward", weight=600_000, within="health"),
        ),
    )


def build_sample_policy() -> Policy:
    return Policy(
        salt=derive_sample_digest("salt policy north"),
        language="cedar-4",
        rules=RULES,
        assets=(
            AssetRule(
                pattern="*/released",
                data_class="health/released",
                columns=(ColumnClass(name="inst", column_class="quasi_identifier"),),
                rows_by="inst",
            ),
            AssetRule(pattern="north.example/**", data_class="health"),
        ),
        purposes=(Purpose(name="survival_study", columns=("sex", "status", "time")),),
        observers=(SOUTH,),
        weight_min=100_000,
    )


def build_genesis_body() -> Epoch:
    return Epoch(
        salt=SALT,
        coalition_name="specimens",
        started=T0 - YEAR,
        certificate="unanimous",
        members=tuple(
            Member(id=name, keys=(derive_sample_key(name).public_key,), namespaces=(name,))
            for name in (NORTH, SOUTH)
        ),
        suites=("ed25519",),
        engines=(derive_sample_digest("engine"),),
        vectors=derive_sample_digest("vectors of the engine"),
        taxonomy=sha256(encode(build_sample_taxonomy())),
        policies=(sha256(encode(build_sample_policy())),),
        publishers=(NORTH,),
    )


@functools.cache
def build_sample_records() -> Mapping[str, SignedRecord]:
    """Return one sample record of each kind, keyed by kind."""
    records: dict[str, SignedRecord] = {}
    founder = SampleSigner(NORTH, NORTH)
    genesis = add_signature(founder.write("epoch", build_genesis_body(), T0 - YEAR), derive_sample_key(SOUTH))
    records["epoch"] = genesis
    owner = SampleSigner(NORTH, NORTH, None, genesis.id)
    for kind, body in (("taxonomy", build_sample_taxonomy()), ("policy", build_sample_policy())):
        data = encode(body)
        records[kind] = sign_record(
            owner.build_header(kind, data, T0 - YEAR, name=kind), data, derive_sample_key(NORTH)
        )
    _add_governance_records(records, owner)
    nodes = {
        member: SampleSigner(
            member, f"{member}/node/n1", build_node_certificate(member, genesis.id).id, genesis.id
        )
        for member in (NORTH, SOUTH)
    }
    records["node_certificate"] = build_node_certificate(NORTH, genesis.id)
    _add_request_records(records, nodes[NORTH])
    _add_decision_records(records, nodes)
    _add_execution_records(records, nodes[NORTH], owner)
    return MappingProxyType(records)


def build_node_certificate(member: str, coalition: bytes) -> SignedRecord:
    """Build the certificate of a member's only node."""
    body = NodeCertificate(
        salt=SALT,
        node=f"spiffe://{member}/node/n1",
        key=derive_sample_key(f"{member}/node/n1").public_key,
        transport_key=derive_sample_digest(f"transport key {member}"),
        not_before=T0 - YEAR,
        not_after=T0 + YEAR,
    )
    return SampleSigner(member, member, None, coalition).write("node_certificate", body, T0 - YEAR, name="n1")


def _add_governance_records(records: dict[str, SignedRecord], owner: SampleSigner) -> None:
    consents = (
        Consent(data_class="*", mode="live"),
        Consent(data_class="health/released", mode="standing", until=T0 + YEAR),
    )
    records["owner_policy"] = owner.write(
        "owner_policy", OwnerPolicy(salt=SALT, consents=consents), name="owner", number=1
    )
    credential = Credential(
        salt=SALT,
        subject=f"spiffe://{NORTH}/operator/7f3a",
        subject_kind="person",
        key=derive_sample_key(f"{NORTH}/operator/7f3a").public_key,
        classes=("health/data-steward",),
        actions=("approve", "materialize"),
        assets=("north.example/**",),
        realms=("preview/trial", "production"),
        not_before=T0 - 1000,
        not_after=T0 + YEAR,
        purposes=("survival_study",),
        delegations=1,
    )
    records["credential"] = owner.write("credential", credential, name="operator/7f3a")
    records["revocation"] = owner.write(
        "revocation",
        Revocation(salt=SALT, reason="key_lost", compromised_since=T0 - 100),
        T0 + 900,
        subject=(records["credential"].id,),
    )
    values = ReferenceValues(
        salt=SALT,
        distributions=(derive_sample_digest("distributions"),),
        code=(derive_sample_digest("code"),),
        not_after=T0 + YEAR,
    )
    records["reference_values"] = owner.write("reference_values", values, name="pipeline", number=3)
    records["transition"] = owner.write(
        "transition",
        Transition(
            salt=SALT,
            type="release",
            asset="*/survival",
            not_before=T0 - 1000,
            not_after=T0 + YEAR,
            purpose="survival_study",
        ),
    )


def _add_request_records(records: dict[str, SignedRecord], node: SampleSigner) -> None:
    credential = records["credential"].id
    columns = ("inst", "time", "status", "age", "sex")
    group = PartitionGroup(
        asset=f"{NORTH}/released",
        items=(
            OutputPartition(
                generation=2, partition="2026-01", previous=derive_sample_digest("actuation before")
            ),
        ),
        columns=columns,
        inputs=(derive_sample_digest("actuation of patients"),),
        media_type="text/csv",
        reversible=True,
    )
    intent = Intent(
        salt=SALT,
        requester=f"spiffe://{NORTH}/operator/7f3a",
        credential=credential,
        purpose="survival_study",
        code=CodeReference(digest=derive_sample_digest("code"), location="pipeline", revision="4f2c"),
        run=RunReference(orchestrator="dagster", run="run-1", step="released", job="release"),
        classes=(group,),
        expires=T0 + 7 * 24 * 3600,
        attempts_max=3,
    )
    records["intent"] = node.write("intent", intent)
    person = SampleSigner(NORTH, f"{NORTH}/operator/7f3a", credential, node.coalition)
    ticket = LaunchTicket(
        salt=SALT,
        run="run-1",
        job="release",
        assets=(f"{NORTH}/released",),
        not_before=T0 - 60,
        not_after=T0 + 3600,
        partitions=("2026-01",),
    )
    records["launch_ticket"] = person.write("launch_ticket", ticket)
    approval = Observation(
        salt=SALT,
        claim="approval",
        shown=records["intent"].header.body.digest,
        not_after=T0 + 3600,
        weight=50_000,
        parameters={"form": "v2", "page": 1},
    )
    records["observation"] = person.write(
        "observation", approval, subject=(records["intent"].id,), outcome="approved"
    )
    context = ContextMeasurement(
        python="cpython-3.11.7",
        platform="linux-x86_64",
        distributions=derive_sample_digest("distributions"),
        distributions_count=41,
        code=derive_sample_digest("code"),
        code_files=7,
    )
    evidence = Attestation(
        salt=SALT,
        type="software",
        intent=records["intent"].id,
        context=context,
        binding=derive_sample_digest("binding"),
    )
    records["attestation"] = node.write("attestation", evidence)
    relied_kinds = ("attestation", "credential", "launch_ticket", "observation")
    records["ask"] = node.write(
        "ask",
        build_vote_request_body(
            node.coalition or b"", records["intent"].id, [records[k].id for k in relied_kinds]
        ),
    )


def build_vote_request_body(coalition: bytes, intent: bytes, relied_ids: list[bytes]) -> VoteRequest:
    return VoteRequest(
        salt=SALT,
        intent=intent,
        t=T0 + 10,
        epochs=(ScopeEpoch(scope=coalition, epoch=coalition),),
        relied=tuple(sorted(relied_ids)),
    )


def build_vote_body(records: Mapping[str, SignedRecord], outcome: Outcome) -> Vote:
    return Vote(
        salt=SALT,
        intent=records["intent"].id,
        ask=records["ask"].id,
        t=T0 + 10,
        scope=records["epoch"].id,
        epoch=records["epoch"].id,
        engine=derive_sample_digest("engine"),
        expires=T0 + 610,
        judgements=(GroupEvaluation(outcome=outcome, weight=600_000, state=STATE, live=(SOUTH,)),),
        working=derive_sample_digest("working"),
    )


def _add_decision_records(records: dict[str, SignedRecord], nodes: Mapping[str, SampleSigner]) -> None:
    north = nodes[NORTH]
    south = nodes[SOUTH]
    records["vote"] = north.write("vote", build_vote_body(records, RESTRICTED))
    second = south.write("vote", build_vote_body(records, RESTRICTED))
    common: dict[str, Any] = {
        "salt": SALT,
        "intent": records["intent"].id,
        "ask": records["ask"].id,
        "t": T0 + 10,
        "scope": records["epoch"].id,
        "epoch": records["epoch"].id,
    }
    claim = Claim(
        index=0,
        mode=OutcomeKind.RESTRICT,
        extent=RESTRICTED.extent,
        state=STATE,
        obligations=RESTRICTED.obligations,
        live=(SOUTH,),
    )
    votes = tuple(sorted((records["vote"].id, second.id)))
    records["permit"] = north.write(
        "permit", Permit(**common, claims=(claim,), votes=votes, expires=T0 + 610), T0 + 11
    )
    refusing_vote = north.write("vote", build_vote_body(records, REFUSED))
    records["misbehaviour"] = south.write(
        "misbehaviour",
        MisbehaviorProof(
            salt=SALT,
            rule="two_votes",
            records=tuple(r.to_bytes() for r in sorted((records["vote"], refusing_vote), key=lambda r: r.id)),
        ),
        T0 + 12,
        subject=tuple(sorted((records["vote"].id, refusing_vote.id))),
    )
    refusing_votes = tuple(
        sorted(nodes[m].write("vote", build_vote_body(records, REFUSED)).id for m in (NORTH, SOUTH))
    )
    records["refusal"] = north.write("refusal", Refusal(**common, votes=refusing_votes), T0 + 11)


def _add_execution_records(records: dict[str, SignedRecord], node: SampleSigner, owner: SampleSigner) -> None:
    start = Start(
        salt=SALT,
        intent=records["intent"].id,
        permit=records["permit"].id,
        asset=f"{NORTH}/released",
        attempt=1,
        run=RunReference(orchestrator="dagster", run="run-1", step="released", job="release"),
        partition="2026-01",
    )
    records["start"] = node.write("start", start, T0 + 20)
    actuation = MaterializationRecord(
        salt=SALT,
        intent=records["intent"].id,
        permit=records["permit"].id,
        start=records["start"].id,
        asset=f"{NORTH}/released",
        generation=2,
        attempt=1,
        content=Content(
            digest=derive_sample_digest("content"),
            size=4096,
            media_type="text/csv",
            rows=86,
            columns=("time", "status", "sex"),
        ),
        metering=Metering(authority=records["credential"].id, rows=86, bytes=4096, duration_ms=1200),
        inputs=(derive_sample_digest("actuation of patients"),),
        partition="2026-01",
        previous=derive_sample_digest("actuation before"),
        attestation=records["attestation"].id,
    )
    state = msgspec.structs.replace(STATE, restrictions=(FIVE_ROWS,))
    records["actuation"] = node.write("actuation", actuation, T0 + 30, outcome="promoted", governance=state)
    records["verification"] = node.write(
        "verification",
        Verification(salt=SALT, checks=(Cause(code="row_count", parameters={"rows": 86}),)),
        T0 + 40,
        subject=(records["actuation"].id,),
        outcome="passed",
    )
    _add_uncommon_records(records, node, owner)
    records["erased"] = owner.write(
        "erased",
        ErasureRecord(salt=SALT, ground="retention_ended"),
        T0 + YEAR,
        subject=(records["launch_ticket"].id,),
    )


def _add_uncommon_records(records: dict[str, SignedRecord], node: SampleSigner, owner: SampleSigner) -> None:
    """Add samples of the rarely used record kinds to `records`."""
    ballot: dict[str, Any] = {
        "salt": SALT,
        "previous": records["epoch"].id,
        "epoch": derive_sample_digest("epoch after"),
    }
    records["proposal"] = owner.write(
        "proposal", Proposal(**ballot, ballot=2, prepared=(derive_sample_digest("prepare"),)), T0 + 50
    )
    records["prepare"] = owner.write("prepare", Prepare(**ballot, ballot=2), T0 + 51)
    records["commit"] = owner.write("commit", Commit(**ballot, ballot=2), T0 + 52)
    records["address"] = node.write(
        "address",
        Address(
            salt=SALT,
            addresses=("/ip4/192.0.2.7/tcp/4001", "/dns4/n1.north.example/tcp/4001"),
            not_after=T0 + YEAR,
        ),
        name="address",
        number=4,
    )
    credential = (records["credential"].id,)
    records["suspension"] = owner.write(
        "suspension",
        Suspension(salt=SALT, reason="under_review", until=T0 + 3600),
        T0 + 60,
        subject=credential,
    )
    records["acknowledgement"] = node.write(
        "acknowledgement", Acknowledgement(salt=SALT), T0 + 61, subject=(records["revocation"].id,)
    )
    comment = Comment(salt=SALT, code="reviewed", parameters={"form": "v2", "page": 3})
    records["comment"] = owner.write("comment", comment, T0 + 62, subject=credential)
    records["endorsement"] = owner.write(
        "endorsement",
        Endorsement(
            salt=SALT,
            type="snp",
            media_type="application/pkix-cert",
            blob=b"a certificate",
            not_before=T0 - YEAR,
            not_after=T0 + YEAR,
        ),
    )
    records["challenge"] = node.write(
        "challenge", Challenge(salt=SALT, nonce=derive_sample_digest("nonce")), T0 + 5
    )
    _add_attestation_and_log_records(records, node)


def _add_attestation_and_log_records(records: dict[str, SignedRecord], node: SampleSigner) -> None:
    evidence = records["attestation"].id
    records["appraisal"] = node.write(
        "appraisal",
        Appraisal(
            salt=SALT,
            attestation=evidence,
            tier=1,
            claims={"configuration": 2, "executables": 3, "hardware": -1},
            fresh=True,
            endorsements=(records["endorsement"].id,),
        ),
        T0 + 9,
        subject=(evidence,),
        outcome="affirming",
    )
    records["share_release"] = node.write(
        "share_release",
        ShareRelease(
            salt=SALT,
            intent=records["intent"].id,
            permit=records["permit"].id,
            to=f"spiffe://{NORTH}/operator/7f3a",
            versions=(records["actuation"].id,),
        ),
        T0 + 21,
    )
    recognized_epoch = RecognizedEpoch(SALT, b"an epoch of another coalition", (b"a commit",))
    records["recognised_epoch"] = node.write(
        "recognised_epoch", recognized_epoch, T0 + 21, subject=(derive_sample_digest("before"),)
    )
    onward = (Destination(derive_sample_digest("nation"), "*/pooled", "study"),)
    statement = VoucherStatement(
        derive_sample_digest("region"),
        derive_sample_digest("its epoch"),
        records["epoch"].id,
        NORTH,
        (derive_sample_digest("entry"),),
        T0 + 86_400,
        onward,
    )
    signatures = (VoucherSignature(b"an observation", b"its certificate"),)
    records["voucher"] = node.write(
        "voucher",
        Voucher(SALT, statement, signatures, (records["recognised_epoch"].id,)),
        T0 + 21,
        subject=(derive_sample_digest("region"),),
    )
    records |= _build_pooling_records(node, records["credential"].id)
    text = b"north.example/n1/governance\n7\n" + base64.b64encode(derive_sample_digest("root")) + b"\n"
    signed = derive_sample_key(node.name).sign(text)
    records["checkpoint"] = node.write(
        "checkpoint",
        Checkpoint(
            salt=SALT,
            log="governance",
            origin="north.example/n1/governance",
            size=7,
            root=derive_sample_digest("root"),
            signature=signed,
        ),
        T0 + 70,
    )
    cosignature = derive_sample_key(node.name).sign(b"cosignature/v1\ntime %d\n" % (T0 + 71) + text)
    records["cosignature"] = node.write(
        "cosignature",
        Cosignature(salt=SALT, checkpoint=records["checkpoint"].id, signature=cosignature),
        T0 + 71,
        subject=(records["checkpoint"].id,),
    )


def _build_pooling_records(node, credential):
    limits = (10, 20, derive_sample_digest("memory"), (NORTH,), "officer", ("age",))
    offer = Offer(SALT, "visits", derive_sample_digest("terms"), T0 + 86_400, *limits, forgets=True)
    question_fields = ("SELECT count(*) FROM visits", "study", credential, (NORTH,), T0 + 86_400)
    question = PooledQuery(SALT, "visits", derive_sample_digest("terms"), *question_fields)
    return {
        "offer": node.write("offer", offer, T0 + 21),
        "question": node.write("question", question, T0 + 21),
    }
