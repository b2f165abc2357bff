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

import fake_tpm
import synthetic_evidence
from benches.figures import build_metric, describe_machine, format_metrics
from comity.attestation.evidence import byte_readers, certificates, nitro, tdx_collateral
from comity.attestation.evidence.signatures import EcKey, RsaKey
from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.decision_inputs.evidence import Hardware, HardwareEvidence

T = 1_750_400_000
NONCE = bytes(range(32))
HASHES = {256: hashes.SHA256(), 384: hashes.SHA384()}
CURVES = {256: ec.SECP256R1(), 384: ec.SECP384R1()}
CACHES = (
    certificates.parse_x509_file,
    certificates._parse_certificate_or_crl,  # noqa: SLF001
    byte_readers.format_oid,
    tdx_collateral._parse_endorsement,  # noqa: SLF001
)


def build_evidence_samples(vectors: Path) -> dict[Hardware, tuple[HardwareEvidence, VerifierContext]]:
    root = fake_tpm.ROOT
    by_kind = {
        "tpm2": (
            fake_tpm.FakeTpm().generate_quote(NONCE),
            VerifierContext(T, NONCE, (root.certificate,), frozenset({root.digest})),
        )
    }
    if not vectors.is_dir():
        samples = (
            make(NONCE, T)
            for make in (
                synthetic_evidence.build_snp_evidence,
                synthetic_evidence.build_tdx_evidence,
                synthetic_evidence.build_nitro_evidence,
            )
        )
        return by_kind | {
            sample.kind: (sample.quoted, sample.build_verifier_context(T, NONCE)) for sample in samples
        }

    def read_vector(name: str) -> bytes:
        return (vectors / name).read_bytes()

    amd = VerifierContext(T, None, (read_vector("snp/milan_cert_chain.pem"),))
    document = read_vector("nitro/attestation_2.bin")
    return by_kind | {
        "snp": (
            HardwareEvidence(read_vector("snp/milan2_report.bin"), (read_vector("snp/milan2_vcek.der"),)),
            amd,
        ),
        "snp_vtpm": (
            HardwareEvidence(read_vector("azure_snp_vtpm/evidence_v1.json")),
            VerifierContext(1_790_000_000, None, amd.endorsements),
        ),
        "tdx": (
            HardwareEvidence(read_vector("tdx/dcap_quote.dat")),
            VerifierContext(T, None, (read_vector("tdx/dcap_quote_collateral.json"),)),
        ),
        "nitro": (HardwareEvidence(document), VerifierContext(nitro.read_document_timestamp(document))),
    }


def verify_raw_ecdsa(key: EcKey, r: int, s: int, data: bytes, sha: int) -> None:
    loaded = ec.EllipticCurvePublicKey.from_encoded_point(CURVES[key.bits], key.point)
    loaded.verify(utils.encode_dss_signature(r, s), data, ec.ECDSA(HASHES[sha]))


def verify_raw_rsa(key: RsaKey, signature: bytes, data: bytes, sha: int, salt: int | None = None) -> None:
    scheme = padding.PKCS1v15() if salt is None else padding.PSS(padding.MGF1(HASHES[sha]), salt)
    rsa.RSAPublicNumbers(key.exponent, key.modulus).public_key().verify(signature, data, scheme, HASHES[sha])


def capture_signature_checks(work: Callable[[], object]) -> list[Callable[[], None]]:
    """Run `work`, and return a direct `cryptography` call for each distinct signature check that succeeded.

    These calls are the benchmark's baseline. All other checks count as overhead.
    """
    checks: dict[object, Callable[[], None]] = {}

    def wrap_verifier(original: Callable[..., bool], bare: Callable[..., None]) -> Callable[..., bool]:
        def verify_and_record(*arguments: Any, **named: Any) -> bool:
            if is_valid := original(*arguments, **named):
                checks[arguments] = partial(bare, *arguments, **named)
            return is_valid

        return verify_and_record

    originals = EcKey.is_valid_signature, RsaKey.is_valid_signature
    EcKey.is_valid_signature, RsaKey.is_valid_signature = map(
        wrap_verifier, originals, (verify_raw_ecdsa, verify_raw_rsa)
    )
    work()
    EcKey.is_valid_signature, RsaKey.is_valid_signature = originals
    return list(checks.values())


def measure_round(
    work: Callable[[], object], floor: list[Callable[[], None]], calls: int
) -> dict[str, float]:
    """Return the CPU microseconds per call with cold caches, with warm caches, and for the baseline.

    The three measurements are interleaved, so that the machine's load affects them equally.
    """
    spent = {"cold": 0.0, "warm": 0.0, "floor": 0.0}
    for _ in range(calls):
        for cached in CACHES:
            cached.cache_clear()
        for name, functions in (("cold", [work]), ("warm", [work]), ("floor", floor)):
            began = time.process_time()
            for call in functions:
                call()
            spent[name] += 1e6 * (time.process_time() - began) / calls
    return spent


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench attest", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=15, help="how often each is measured, by turns")
    parser.add_argument("--calls", type=int, default=30, help="verifications in a round")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    vectors = Path(os.environ.get("COMITY_VECTORS") or "../shared/vectors")
    samples: dict[str, list[float]] = {}
    counts: dict[str, int] = {}
    for kind, case in build_evidence_samples(vectors).items():
        work = partial(verify_evidence, kind, *case)
        assert work().tier >= 2, work().limiting_line  # noqa: PLR2004
        floor = capture_signature_checks(work)
        counts[kind] = len(floor)
        for _ in range(options.rounds):
            for name, spent in measure_round(work, floor, options.calls).items():
                samples.setdefault(f"{kind} {name}", []).append(spent)
    machine_info = describe_machine(load, options.rounds, samples)
    median = {name: spread[1] for name, spread in machine_info["spread"].items()}
    metrics = [
        build_metric(f"{kind} {name}", median[f"{kind} {name}"], "us", median[f"{kind} floor"])
        for kind in counts
        for name in ("cold", "warm")
    ]
    if not options.json:
        print(format_metrics(metrics))
    facts = {"genuine": vectors.is_dir(), "signatures": counts}
    print(json.dumps({"bench": "attest", "machine": machine_info, **facts, "figures": metrics}))


if __name__ == "__main__":
    main()
