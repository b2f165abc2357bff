"""Tests verification of Azure attestation evidence.

The tests use two real samples, evidence that mixes parts of both, and synthetic evidence under a test root for the
remaining cases.
"""

from __future__ import annotations

import base64
import hashlib
import json
import random
from functools import cache

import pytest
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

import synthetic_evidence
from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.decision_inputs.evidence import PCRS, HardwareEvidence
from fake_tpm import FakeTpm

T = 1_790_000_000
NONCE = bytes(range(32))
NONCES = {
    1: b"challenge",
    2: bytes.fromhex(
        "982f5c6e45df0ed3f10b6f60b02f0c8390e281300f3805e2279c16168cd6ae9aa398f647caa2338748cd0fd9f5f819ef"
    ),
}


def verify(evidence, context):
    report = evidence if isinstance(evidence, bytes) else json.dumps(evidence).encode()
    verdict = verify_evidence("snp_vtpm", HardwareEvidence(report=report), context)
    assert "The verifier failed" not in verdict.limiting_line.text
    return verdict


def assert_invalid(verdict, check, message=""):
    assert (verdict.tier, verdict.limiting_line.check) == (0, check), verdict.limiting_line
    assert message in verdict.limiting_line.text


@pytest.fixture
def samples(vectors):
    return {n: json.loads((vectors / f"azure_snp_vtpm/evidence_v{n}.json").read_bytes()) for n in NONCES}


@pytest.fixture
def amd_context(vectors):
    return VerifierContext(T, None, ((vectors / "roots/amd_ask_ark_milan.pem").read_bytes(),))


def decode_hcl_report(sample):
    return base64.urlsafe_b64decode(sample["hcl_report"])


def with_hcl(sample, hcl):
    return sample | {"hcl_report": base64.b64encode(hcl).decode()}


def flip_bit(data, offset):
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


@pytest.mark.parametrize("version", NONCES)
def test_real_sample_with_amd_endorsed_tpm_gets_tier_3(samples, amd_context, version):
    sample = samples[version]
    verdict = verify(sample, VerifierContext(T, NONCES[version], amd_context.endorsements))
    assert verdict.tier == 3
    assert "which is AMD's root certificate" in " ".join(line.text for line in verdict.lines)
    pcrs = {f"pcr{n}": bytes.fromhex(sample["tpm_quote"]["pcrs"][n]) for n in PCRS}
    assert verdict.registers == {"pcr15": pcrs.pop("pcr15")}
    assert verdict.boot == {"measurement": decode_hcl_report(sample)[0xB0:0xE0], **pcrs}
    assert verdict.firmware == "milan:4.0.24.219"
    assert_invalid(verify(sample, VerifierContext(T, NONCES[3 - version], amd_context.endorsements)), "nonce")
    assert_invalid(verify(sample, VerifierContext(T)), "chain", "missing")


def test_evidence_mixed_from_two_machines_gets_tier_0(samples, amd_context):
    first, second = samples.values()
    for name in ("tpm_quote", "hcl_report", "vcek"):
        assert_invalid(verify(first | {name: second[name]}, amd_context), "machine")
    other_runtime = with_hcl(second, decode_hcl_report(first)[:1216] + decode_hcl_report(second)[1216:]) | {
        "vcek": first["vcek"]
    }
    assert_invalid(verify(other_runtime, amd_context), "machine", "attests different data")


def test_changed_registers_get_tier_0(samples, amd_context):
    quote = samples[1]["tpm_quote"]
    for pcrs, check in (
        (samples[2]["tpm_quote"]["pcrs"], "signature"),
        (quote["pcrs"][1:], "form"),
        ([*quote["pcrs"], "00"], "form"),
    ):
        assert_invalid(verify(samples[1] | {"tpm_quote": quote | {"pcrs": pcrs}}, amd_context), check)


@pytest.mark.slow
def test_only_changes_to_signed_bytes_affect_verdict(samples, amd_context):
    sample = samples[1]
    hcl = decode_hcl_report(samples[1])
    end = 1236 + 1110
    valid_verdict = verify(samples[1], amd_context)
    random_bytes = random.Random(37).randbytes
    assert (
        verify(
            with_hcl(
                sample, random_bytes(32) + hcl[32:1216] + random_bytes(16) + hcl[1232:end] + random_bytes(9)
            ),
            amd_context,
        )
        == valid_verdict
    )
    for offset in (*range(32, 1216, 37), *range(1232, 1236), *range(1236, end, 111), end - 1):
        assert verify(with_hcl(sample, flip_bit(hcl, offset)), amd_context).tier == 0
    assert_invalid(verify(with_hcl(sample, hcl[: end - 1]), amd_context), "form", "is truncated")


def test_malformed_json_gets_tier_0(samples, amd_context):
    sample = samples[1]
    text = json.dumps(samples[1]).encode()
    deeply_nested = text[:-1] + b', "more": ' + b"[" * 100 + b"]" * 100 + b"}"
    changes = (
        {"version": 3},
        {"vcek": "é"},
        {"hcl_report": "!!!!" + sample["hcl_report"]},
        {"tpm_quote": {}},
    )
    for malformed_evidence in (
        b"",
        text[:-1],
        text + b"x",
        deeply_nested,
        *(sample | change for change in changes),
    ):
        assert_invalid(verify(malformed_evidence, amd_context), "form", "not valid Azure JSON")


def test_mutated_evidence_gets_tier_0_or_unchanged_verdict(samples, amd_context):
    rng = random.Random(37)
    text = json.dumps(samples[2]).encode()
    valid_verdict = verify(samples[2], amd_context)
    for _ in range(150):
        offset = rng.randrange(len(text))
        new = rng.choice([b"", b"0", b"A", b'"', b"\xff", b"00"])
        verdict = verify(text[:offset] + new + text[offset + rng.randrange(3) :], amd_context)
        assert verdict.tier == 0 or verdict == valid_verdict


@cache
def get_vtpm_key():
    return rsa.generate_private_key(65537, 2048)


def verify_synthetic_evidence(*, nonce=NONCE, sha="sha256", runtime=None, copies=1, tpm=None, **deviations):
    modulus = base64.urlsafe_b64encode(get_vtpm_key().public_key().public_numbers().n.to_bytes(256))
    keys = [{"kid": "HCLAkPub", "e": "AQAB", "n": modulus.decode().rstrip("=")}] * copies
    runtime = runtime or json.dumps({"keys": keys}).encode()
    snp = synthetic_evidence.build_snp_evidence(hashlib.new(sha, runtime).digest(), T, **deviations)
    quoted = (tpm or FakeTpm()).generate_quote(nonce)
    signature = get_vtpm_key().sign(quoted.report, padding.PKCS1v15(), SHA256())
    evidence = {
        "version": 2,
        "vcek": base64.b64encode(snp.quoted.certificates[0]).decode(),
        "tpm_quote": {"message": quoted.report.hex(), "signature": signature.hex(), "pcrs": [quoted.registers.hex()]},
    }  # fmt: skip
    hcl = bytes(32) + snp.quoted.report + bytes(16) + len(runtime).to_bytes(4, "little") + runtime
    return verify(with_hcl(evidence, hcl), snp.build_verifier_context(T, NONCE))


@pytest.mark.slow
def test_accepts_sha384_sha512_and_zero_padded_nonce():
    assert [
        verify_synthetic_evidence(sha="sha384").tier,
        verify_synthetic_evidence(sha="sha512").tier,
        verify_synthetic_evidence(nonce=NONCE + bytes(32)).tier,
    ] == [3] * 3
    assert_invalid(verify_synthetic_evidence(nonce=NONCE * 2), "nonce")


def test_report_must_come_from_valid_paravisor():
    assert_invalid(verify_synthetic_evidence(patch={0x30: b"\2"}), "machine", "VMPL 0")
    assert_invalid(verify_synthetic_evidence(debug=True), "debug")
    assert_invalid(verify_synthetic_evidence(revoked=True), "revocation")
    assert verify_synthetic_evidence(tpm=FakeTpm(pcrs={0: bytes(32)})).tier == 1


def test_runtime_data_must_contain_exactly_one_attestation_key():
    for runtime in (b"[]", b"{", b'{"keys": [1]}', b'{"keys": [{"kid": "HCLAkPub", "n": 1}]}', b"[" * 9999):
        assert_invalid(verify_synthetic_evidence(runtime=runtime), "form", "HCLAkPub")
    for copies in (0, 2):
        assert_invalid(verify_synthetic_evidence(copies=copies), "form", "HCLAkPub")
