"""Builds hardware attestations that chain to test root certificates, for the intents of a `MemoryCoalition`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evidence.verdict import VerifierContext, compute_platform_digest
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.bodies.execution import Attestation, Challenge, Content, ContextMeasurement
from comity.protocol.bodies.governance import Endorsement, ReferenceValues
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import (
    HardwareEvidence,
    compute_evidence_binding,
    compute_tpm_digest,
    encode_output_statement,
)
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from fake_tpm import FakeTpm
from memory_coalition import (
    BOARD,
    CONTEXT,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
    derive_test_key,
)
from synthetic_evidence import (
    SyntheticEvidence,
    build_nitro_evidence,
    build_snp_evidence,
    build_tdx_evidence,
    compute_fake_measurement,
)

CONTEXT_KEY = derive_test_key("context")


def sign_reference_values(publisher: MemoryOrganization, **fields: Any) -> SignedRecord:
    """Sign reference values that approve the software in `CONTEXT`, or whatever `fields` specifies."""
    software = (
        {} if "type" in fields else {"distributions": (CONTEXT.distributions,), "code": (CONTEXT.code,)}
    )
    return publisher.owner.create_record(
        "reference_values", ReferenceValues(NO_SALT, **software | fields), START - 60
    )


def sign_challenges(
    coalition: MemoryCoalition, members: Iterable[str], timestamp: int = START, tpm: FakeTpm | None = None
) -> list[SignedRecord]:
    """Sign an attestation challenge on behalf of each member.

    The secret of a challenge for a TPM is the digest of the member's name.
    """
    tpm_id = compute_tpm_digest(*tpm.get_identity()) if tpm is not None else None
    return [
        coalition[name].node.create_record(
            "challenge", Challenge(NO_SALT, sha256(sha256(name.encode())), tpm_id), timestamp
        )
        for name in members
    ]


def make_tpm_quoter(tpm: FakeTpm, opened: Iterable[str]) -> Callable[[bytes], SyntheticEvidence]:
    """Return a function that quotes a nonce with `tpm`, including the challenge secrets of the members in `opened`."""
    secrets = tuple(sha256(name.encode()) for name in opened)

    def create_quote(nonce: bytes) -> SyntheticEvidence:
        quoted = msgspec.structs.replace(tpm.generate_quote(nonce), secrets=secrets)
        return SyntheticEvidence("tpm2", quoted, (tpm.root.certificate,), tpm.root.digest, b"")

    return create_quote


@dataclass(frozen=True)
class AttestationRecords:
    """An attestation, with the challenges and endorsements that it needs to reach its highest trust tier."""

    attestation: SignedRecord
    challenges: Sequence[SignedRecord]
    endorsements: Sequence[SignedRecord]
    machines: dict[str, Any]
    """The reference value fields that approve the attested machine."""

    def list_records(self) -> tuple[SignedRecord, ...]:
        return (self.attestation, *self.challenges, *self.endorsements)


def build_attestation(
    organization: MemoryOrganization,
    intent: bytes,
    device: Callable[[bytes], SyntheticEvidence] | None,
    challenges: Sequence[SignedRecord] = (),
    context: ContextMeasurement = CONTEXT,
    context_key: bytes = CONTEXT_KEY.public_key.value,
) -> AttestationRecords:
    """Build an attestation of an intent from the evidence that `device` returns.

    `device` is called with the digest that binds the evidence to the intent. If `device` is `None`, the attestation is
    a software measurement.
    """
    ids = tuple(challenge.id for challenge in challenges)
    binding = compute_evidence_binding(intent, organization.node.signer.key_id, context_key, context, ids)
    evidence = (
        device(binding)
        if device is not None
        else SyntheticEvidence("software", HardwareEvidence(b""), (), b"", b"")
    )
    blob = encode(evidence.quoted) if device is not None else b""
    body = Attestation(NO_SALT, evidence.kind, intent, context, binding, context_key, ids, blob)
    files = [
        Endorsement(NO_SALT, evidence.kind, "", endorsement, START - YEAR, START + YEAR)
        for endorsement in evidence.endorsements
    ]
    machines = {}
    if device is not None:
        verdict = verify_evidence(
            evidence.kind,
            evidence.quoted,
            VerifierContext(START, None, evidence.endorsements, frozenset({evidence.root})),
        )
        machines = {
            "type": evidence.kind,
            "platforms": (compute_platform_digest(evidence.kind, verdict),),
            "roots": (evidence.root,),
        }
    endorsement_records = [
        organization.owner.create_record("endorsement", file, START - 60) for file in files
    ]
    return AttestationRecords(
        organization.node.create_record("attestation", body, START), challenges, endorsement_records, machines
    )


def build_signed_content_fields(
    asset: str, content: Content, signing_key: Any = CONTEXT_KEY
) -> dict[str, Any]:
    """Return the `content` and `signature` fields of a materialization record, signed by the step's context key."""
    statement = encode_output_statement(asset, "", content.digest, content.size, content.bound_by)
    return {"content": content, "signature": signing_key.sign(statement)}


def add_device_vectors(builder: Any) -> None:
    """Add the conformance vectors for attestation devices, challenges, and outputs signed by a context key."""
    coalition = builder.memory_coalition
    tpm = FakeTpm()
    members = (NORTH, SOUTH)
    institute = coalition[INSTITUTE]
    content = Content(digest=sha256(b"rows"), size=4, media_type="text/csv")

    def request_attested_votes(asset: str, device: Any, challenges: Any = (), **machines: Any) -> Any:
        intent = institute.intent(asset, run=f"device-{len(builder.votes)}")
        evidence = build_attestation(institute, intent.id, device, challenges)
        values = [sign_reference_values(coalition[BOARD], **evidence.machines | machines)] if device else []
        coalition.distribute_records(*challenges, *evidence.endorsements, *values)
        return builder.request_votes(intent, evidence.attestation)

    for age in (60, 61):
        request_attested_votes("plain/fresh", None, sign_challenges(coalition, members, START - age))
    for opened in (members, (NORTH,)):
        request_attested_votes(
            "plain/tpm", make_tpm_quoter(tpm, opened), sign_challenges(coalition, members, tpm=tpm)
        )
    request_attested_votes(
        "plain/outdated",
        lambda nonce: build_snp_evidence(nonce, START, patch={0x1F0: bytes(8)}),
        firmware=("milan:9.0.0.0",),
    )
    request_attested_votes("plain/tdx", lambda nonce: build_tdx_evidence(nonce, START))
    request_attested_votes("plain/debug", lambda nonce: build_nitro_evidence(nonce, START, debug=True))
    for name, fields in (
        ("signed", build_signed_content_fields(f"{INSTITUTE}/plain/signed", content)),
        ("unsigned", {}),
    ):
        materialization = institute.record_materialization(
            request_attested_votes(
                f"plain/{name}", lambda nonce: build_nitro_evidence(nonce, START)
            ).permit.record,
            **fields,
        )
        builder.request_votes(institute.intent(f"plain/after-{name}", inputs=(materialization.id,)))
    if builder.edition >= Edition.FOURTH:
        request_attested_votes(
            "plain/hosted", lambda nonce: build_snp_evidence(nonce, START, patch={0xC0: b"workload"})
        )
        for name, patch in (("unchecked", {}), ("launched", {0x40: b"\x20", 0x1F0: bytes(8)})):
            device = partial(
                build_snp_evidence, t=START, measurement=compute_fake_measurement(name), patch=patch
            )
            request_attested_votes(f"plain/{name}", device, firmware=("alias-check", "milan:4.0.24.219"))
        request_attested_votes(
            "plain/configured", lambda nonce: build_tdx_evidence(nonce, START, patch={184: b"workload"})
        )
        request_attested_votes(
            "plain/no-level", lambda nonce: build_tdx_evidence(nonce, START, patch={0: bytes(16)})
        )
