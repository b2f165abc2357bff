"""Measure each verifier of hardware evidence. The floor is its signature checks alone, with the loading of keys.

Genuine samples are used if COMITY_VECTORS or ../shared/vectors has them. Otherwise evidence is made under test
roots, and Azure's is left out. The TPM quote is always made.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

import made_evidence
import made_tpm
from benches.figures import figure, lines, machine
from comity.attestation.evidence import byte_readers, certificates, nitro, tdx_collateral
from comity.attestation.evidence.signatures import EcKey, RsaKey
from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.decision_inputs.evidence import Hardware, HardwareEvidence

T, NONCE = 1_750_400_000, bytes(range(32))
HASHES = {256: hashes.SHA256(), 384: hashes.SHA384()}
CURVES = {256: ec.SECP256R1(), 384: ec.SECP384R1()}
CACHES = (
    certificates.parse_x509_file,
    certificates._parse_certificate_or_crl,
    byte_readers.format_oid,
    tdx_collateral._parse_endorsement,
)  # noqa: SLF001


def cases(vectors: Path) -> dict[Hardware, tuple[HardwareEvidence, VerifierContext]]:
    root = made_tpm.ROOT
    by_kind = {
        "tpm2": (
            made_tpm.MadeTpm().generate_quote(NONCE),
            VerifierContext(T, NONCE, (root.certificate,), frozenset({root.digest})),
        )
    }
    if not vectors.is_dir():
        samples = (make(NONCE, T) for make in (made_evidence.snp, made_evidence.tdx, made_evidence.nitro))
        return by_kind | {sample.kind: (sample.quoted, sample.given(T, NONCE)) for sample in samples}

    def read(name: str) -> bytes:
        return (vectors / name).read_bytes()

    amd, document = (
        VerifierContext(T, None, (read("snp/milan_cert_chain.pem"),)),
        read("nitro/attestation_2.bin"),
    )
    return by_kind | {
        "snp": (HardwareEvidence(read("snp/milan2_report.bin"), (read("snp/milan2_vcek.der"),)), amd),
        "snp_vtpm": (
            HardwareEvidence(read("azure_snp_vtpm/evidence_v1.json")),
            VerifierContext(1_790_000_000, None, amd.endorsements),
        ),
        "tdx": (
            HardwareEvidence(read("tdx/dcap_quote.dat")),
            VerifierContext(T, None, (read("tdx/dcap_quote_collateral.json"),)),
        ),
        "nitro": (HardwareEvidence(document), VerifierContext(nitro.read_document_timestamp(document))),
    }


def bare_ec(key: EcKey, r: int, s: int, data: bytes, sha: int) -> None:
    loaded = ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key.bits], key.point)
    loaded.verify(utils.encode_dss_signature(r, s), data, ec.ECDSA(HASHES[sha]))


def bare_rsa(key: RsaKey, signature: bytes, data: bytes, sha: int, salt: int | None = None) -> None:
    scheme = padding.PKCS1v15() if salt is None else padding.PSS(padding.MGF1(HASHES[sha]), salt)
    rsa.RSAPublicNumbers(key.exponent, key.modulus).public_key().verify(signature, data, scheme, HASHES[sha])


def signatures_of(work: Callable[[], object]) -> list[Callable[[], None]]:
    """Return the distinct signature checks that succeed in `work`, as bare calls. Other checks are overhead."""
    checks: dict[object, Callable[[], None]] = {}

    def noting(original: Callable[..., bool], bare: Callable[..., None]) -> Callable[..., bool]:
        def verifies(*arguments: Any, **named: Any) -> bool:
            if good := original(*arguments, **named):
                checks[arguments] = partial(bare, *arguments, **named)
            return good

        return verifies

    originals = EcKey.is_valid_signature, RsaKey.is_valid_signature
    EcKey.is_valid_signature, RsaKey.is_valid_signature = map(noting, originals, (bare_ec, bare_rsa))
    work()
    EcKey.is_valid_signature, RsaKey.is_valid_signature = originals
    return list(checks.values())


def one_round(work: Callable[[], object], floor: list[Callable[[], None]], calls: int) -> dict[str, float]:
    """Return the microseconds of a call. The three take turns, so that the machine's load is the same for all."""
    spent = {"cold": 0.0, "warm": 0.0, "floor": 0.0}
    for _ in range(calls):
        for cached in CACHES:
            cached.cache_clear()
        for name, works in (("cold", [work]), ("warm", [work]), ("floor", floor)):
            began = time.process_time()
            for call in works:
                call()
            spent[name] += 1e6 * (time.process_time() - began) / calls
    return spent


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench attest", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=15, help="how often each is measured, by turns")
    parser.add_argument("--calls", type=int, default=30, help="verifications in a round")
    options = parser.parse_args()
    load, vectors = os.getloadavg()[0], Path(os.environ.get("COMITY_VECTORS") or "../shared/vectors")
    taken: dict[str, list[float]] = {}
    counts: dict[str, int] = {}
    for kind, case in cases(vectors).items():
        work = partial(verify_evidence, kind, *case)
        assert work().tier >= 2, work().limiting_line  # noqa: PLR2004
        floor = signatures_of(work)
        counts[kind] = len(floor)
        for _ in range(options.rounds):
            for name, spent in one_round(work, floor, options.calls).items():
                taken.setdefault(f"{kind} {name}", []).append(spent)
    described = machine(load, options.rounds, taken)
    median = {name: spread[1] for name, spread in described["spread"].items()}
    figures = [
        figure(f"{kind} {name}", median[f"{kind} {name}"], "us", median[f"{kind} floor"])
        for kind in counts
        for name in ("cold", "warm")
    ]
    if not options.json:
        print(lines(figures))
    facts = {"genuine": vectors.is_dir(), "signatures": counts}
    print(json.dumps({"bench": "attest", "machine": described, **facts, "figures": figures}))


if __name__ == "__main__":
    main()
