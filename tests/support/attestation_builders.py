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
from synthetic_evidence import SyntheticEvidence, compute_fake_measurement, nitro, snp, tdx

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
    world: MemoryCoalition, members: Iterable[str], at: int = START, tpm: FakeTpm | None = None
) -> list[SignedRecord]:
    """Sign an attestation challenge on behalf of each member.

    The secret of a challenge for a TPM is the digest of the member's name.
    """
    tpm_id = compute_tpm_digest(*tpm.get_identity()) if tpm is not None else None
    return [
        world[name].node.create_record(
            "challenge", Challenge(NO_SALT, sha256(sha256(name.encode())), tpm_id), at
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
    by: MemoryOrganization,
    intent: bytes,
    device: Callable[[bytes], SyntheticEvidence] | None,
    answered: Sequence[SignedRecord] = (),
    context: ContextMeasurement = CONTEXT,
    context_key: bytes = CONTEXT_KEY.public_key.value,
) -> AttestationRecords:
    """Build an attestation of an intent from the evidence that `device` returns.

    `device` is called with the digest that binds the evidence to the intent. If `device` is `None`, the attestation is
    a software measurement.
    """
    ids = tuple(each.id for each in answered)
    binding = compute_evidence_binding(intent, by.node.signer.key_id, context_key, context, ids)
    evidence = (
        device(binding)
        if device is not None
        else SyntheticEvidence("software", HardwareEvidence(b""), (), b"", b"")
    )
    blob = encode(evidence.quoted) if device is not None else b""
    body = Attestation(NO_SALT, evidence.kind, intent, context, binding, context_key, ids, blob)
    files = [
        Endorsement(NO_SALT, evidence.kind, "", each, START - YEAR, START + YEAR)
        for each in evidence.endorsements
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
    endorsed = [by.owner.create_record("endorsement", each, START - 60) for each in files]
    return AttestationRecords(by.node.create_record("attestation", body, START), answered, endorsed, machines)


def build_signed_content_fields(asset: str, content: Content, by: Any = CONTEXT_KEY) -> dict[str, Any]:
    """Return the `content` and `signature` fields of a materialization record, signed by the step's context key."""
    statement = encode_output_statement(asset, "", content.digest, content.size, content.bound_by)
    return {"content": content, "signature": by.sign(statement)}


def add_device_vectors(telling: Any) -> None:
    """Add the conformance vectors for attestation devices, challenges, and outputs signed by a context key."""
    world = telling.world
    tpm = FakeTpm()
    both = (NORTH, SOUTH)
    institute = world[INSTITUTE]
    content = Content(digest=sha256(b"rows"), size=4, media_type="text/csv")

    def request_attested_votes(asset: str, device: Any, answered: Any = (), **machines: Any) -> Any:
        intent = institute.intent(asset, run=f"device-{len(telling.votes)}")
        evidence = build_attestation(institute, intent.id, device, answered)
        values = [sign_reference_values(world[BOARD], **evidence.machines | machines)] if device else []
        world.distribute_records(*answered, *evidence.endorsements, *values)
        return telling.request_votes(intent, evidence.attestation)

    for age in (60, 61):
        request_attested_votes("plain/fresh", None, sign_challenges(world, both, START - age))
    for opened in (both, (NORTH,)):
        request_attested_votes(
            "plain/tpm", make_tpm_quoter(tpm, opened), sign_challenges(world, both, tpm=tpm)
        )
    request_attested_votes(
        "plain/outdated",
        lambda nonce: snp(nonce, START, patch={0x1F0: bytes(8)}),
        firmware=("milan:9.0.0.0",),
    )
    request_attested_votes("plain/tdx", lambda nonce: tdx(nonce, START))
    request_attested_votes("plain/debug", lambda nonce: nitro(nonce, START, debug=True))
    for name, fields in (
        ("signed", build_signed_content_fields(f"{INSTITUTE}/plain/signed", content)),
        ("unsigned", {}),
    ):
        materialization = institute.record_materialization(
            request_attested_votes(f"plain/{name}", lambda nonce: nitro(nonce, START)).permit.record, **fields
        )
        telling.request_votes(institute.intent(f"plain/after-{name}", inputs=(materialization.id,)))
    if telling.edition >= Edition.FOURTH:
        request_attested_votes("plain/hosted", lambda nonce: snp(nonce, START, patch={0xC0: b"workload"}))
        for name, patch in (("unchecked", {}), ("launched", {0x40: b"\x20", 0x1F0: bytes(8)})):
            device = partial(snp, t=START, measurement=compute_fake_measurement(name), patch=patch)
            request_attested_votes(f"plain/{name}", device, firmware=("alias-check", "milan:4.0.24.219"))
        request_attested_votes("plain/configured", lambda nonce: tdx(nonce, START, patch={184: b"workload"}))
        request_attested_votes("plain/no-level", lambda nonce: tdx(nonce, START, patch={0: bytes(16)}))
