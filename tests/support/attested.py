"""Evidence of devices under test roots, for intents of a `MemoryCoalition`."""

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
from made_evidence import Made, measured, nitro, snp, tdx
from made_tpm import MadeTpm
from world import BOARD, CONTEXT, INSTITUTE, NORTH, SOUTH, START, YEAR, Organization, World, key

CONTEXT_KEY = key("context")


def recognising(publisher: Organization, **fields: Any) -> SignedRecord:
    """Reference values for the software of `CONTEXT`, or for what the fields say."""
    software = (
        {} if "type" in fields else {"distributions": (CONTEXT.distributions,), "code": (CONTEXT.code,)}
    )
    return publisher.owner.create_record(
        "reference_values", ReferenceValues(NO_SALT, **software | fields), START - 60
    )


def challenges(
    world: World, members: Iterable[str], at: int = START, tpm: MadeTpm | None = None
) -> list[SignedRecord]:
    """Challenges of members. The secret of one for a TPM is the digest of the member's name."""
    named = compute_tpm_digest(*tpm.get_identity()) if tpm is not None else None
    return [
        world[name].node.create_record(
            "challenge", Challenge(NO_SALT, sha256(sha256(name.encode())), named), at
        )
        for name in members
    ]


def of_tpm(tpm: MadeTpm, opened: Iterable[str]) -> Callable[[bytes], Made]:
    """A TPM that has unwrapped the challenges of some members."""
    secrets = tuple(sha256(name.encode()) for name in opened)

    def quote(nonce: bytes) -> Made:
        quoted = msgspec.structs.replace(tpm.generate_quote(nonce), secrets=secrets)
        return Made("tpm2", quoted, (tpm.root.certificate,), tpm.root.digest, b"")

    return quote


@dataclass(frozen=True)
class Attested:
    """An attestation, and the records that give it its highest tier."""

    attestation: SignedRecord
    challenges: Sequence[SignedRecord]
    endorsements: Sequence[SignedRecord]
    machines: dict[str, Any]
    """The fields of reference values that recognise the machine."""

    def records(self) -> tuple[SignedRecord, ...]:
        return (self.attestation, *self.challenges, *self.endorsements)


def attested(
    by: Organization,
    intent: bytes,
    device: Callable[[bytes], Made] | None,
    answered: Sequence[SignedRecord] = (),
    context: ContextMeasurement = CONTEXT,
    context_key: bytes = CONTEXT_KEY.public_key.value,
) -> Attested:
    """Evidence of a device, which gets the binding. Without a device it is a software measurement."""
    ids = tuple(each.id for each in answered)
    binding = compute_evidence_binding(intent, by.node.signer.key_id, context_key, context, ids)
    made = device(binding) if device is not None else Made("software", HardwareEvidence(b""), (), b"", b"")
    blob = encode(made.quoted) if device is not None else b""
    body = Attestation(NO_SALT, made.kind, intent, context, binding, context_key, ids, blob)
    files = [
        Endorsement(NO_SALT, made.kind, "", each, START - YEAR, START + YEAR) for each in made.endorsements
    ]
    machines = {}
    if device is not None:
        verdict = verify_evidence(
            made.kind, made.quoted, VerifierContext(START, None, made.endorsements, frozenset({made.root}))
        )
        machines = {
            "type": made.kind,
            "platforms": (compute_platform_digest(made.kind, verdict),),
            "roots": (made.root,),
        }
    endorsed = [by.owner.create_record("endorsement", each, START - 60) for each in files]
    return Attested(by.node.create_record("attestation", body, START), answered, endorsed, machines)


def signed(asset: str, content: Content, by: Any = CONTEXT_KEY) -> dict[str, Any]:
    """The fields of an actuation whose content a context has signed."""
    said = encode_output_statement(asset, "", content.digest, content.size, content.bound_by)
    return {"content": content, "signature": by.sign(said)}


def tell_devices(telling: Any) -> None:
    """The part of the conformance vectors with devices, challenges, and the signatures of contexts."""
    world, tpm, both = telling.world, MadeTpm(), (NORTH, SOUTH)
    institute, content = world[INSTITUTE], Content(digest=sha256(b"rows"), size=4, media_type="text/csv")

    def ask(asset: str, device: Any, answered: Any = (), **machines: Any) -> Any:
        intent = institute.intent(asset, run=f"device-{len(telling.votes)}")
        evidence = attested(institute, intent.id, device, answered)
        values = [recognising(world[BOARD], **evidence.machines | machines)] if device else []
        world.tell(*answered, *evidence.endorsements, *values)
        return telling.ask(intent, evidence.attestation)

    for age in (60, 61):
        ask("plain/fresh", None, challenges(world, both, START - age))
    for opened in (both, (NORTH,)):
        ask("plain/tpm", of_tpm(tpm, opened), challenges(world, both, tpm=tpm))
    ask(
        "plain/outdated",
        lambda nonce: snp(nonce, START, patch={0x1F0: bytes(8)}),
        firmware=("milan:9.0.0.0",),
    )
    ask("plain/tdx", lambda nonce: tdx(nonce, START))
    ask("plain/debug", lambda nonce: nitro(nonce, START, debug=True))
    for name, fields in (("signed", signed(f"{INSTITUTE}/plain/signed", content)), ("unsigned", {})):
        made = institute.actuate(
            ask(f"plain/{name}", lambda nonce: nitro(nonce, START)).permit.record, **fields
        )
        telling.ask(institute.intent(f"plain/after-{name}", inputs=(made.id,)))
    if telling.edition >= Edition.FOURTH:
        ask("plain/hosted", lambda nonce: snp(nonce, START, patch={0xC0: b"workload"}))
        for name, patch in (("unchecked", {}), ("launched", {0x40: b"\x20", 0x1F0: bytes(8)})):
            device = partial(snp, t=START, measurement=measured(name), patch=patch)
            ask(f"plain/{name}", device, firmware=("alias-check", "milan:4.0.24.219"))
        ask("plain/configured", lambda nonce: tdx(nonce, START, patch={184: b"workload"}))
        ask("plain/no-level", lambda nonce: tdx(nonce, START, patch={0: bytes(16)}))
