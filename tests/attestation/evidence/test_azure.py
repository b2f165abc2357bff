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


def judged(evidence, given):
    report = evidence if isinstance(evidence, bytes) else json.dumps(evidence).encode()
    verdict = verify_evidence("snp_vtpm", HardwareEvidence(report=report), given)
    assert "The verifier failed" not in verdict.limiting_line.text
    return verdict


def unsound(verdict, check, words=""):
    assert (verdict.tier, verdict.limiting_line.check) == (0, check), verdict.limiting_line
    assert words in verdict.limiting_line.text


@pytest.fixture
def samples(vectors):
    return {n: json.loads((vectors / f"azure_snp_vtpm/evidence_v{n}.json").read_bytes()) for n in NONCES}


@pytest.fixture
def amd(vectors):
    return VerifierContext(T, None, ((vectors / "roots/amd_ask_ark_milan.pem").read_bytes(),))


def hcl_of(sample):
    return base64.urlsafe_b64decode(sample["hcl_report"])


def with_hcl(sample, hcl):
    return sample | {"hcl_report": base64.b64encode(hcl).decode()}


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.mark.parametrize("version", NONCES)
def test_real_sample_with_amd_endorsed_tpm_gets_tier_3(samples, amd, version):
    sample = samples[version]
    verdict = judged(sample, VerifierContext(T, NONCES[version], amd.endorsements))
    assert verdict.tier == 3
    assert "which is AMD's root certificate" in " ".join(line.text for line in verdict.lines)
    pcrs = {f"pcr{n}": bytes.fromhex(sample["tpm_quote"]["pcrs"][n]) for n in PCRS}
    assert verdict.registers == {"pcr15": pcrs.pop("pcr15")}
    assert verdict.boot == {"measurement": hcl_of(sample)[0xB0:0xE0], **pcrs}
    assert verdict.firmware == "milan:4.0.24.219"
    unsound(judged(sample, VerifierContext(T, NONCES[3 - version], amd.endorsements)), "nonce")
    unsound(judged(sample, VerifierContext(T)), "chain", "missing")


def test_evidence_mixed_from_two_machines_gets_tier_0(samples, amd):
    one, two = samples.values()
    for name in ("tpm_quote", "hcl_report", "vcek"):
        unsound(judged(one | {name: two[name]}, amd), "machine")
    other_runtime = with_hcl(two, hcl_of(one)[:1216] + hcl_of(two)[1216:]) | {"vcek": one["vcek"]}
    unsound(judged(other_runtime, amd), "machine", "attests different data")


def test_changed_registers_get_tier_0(samples, amd):
    quote = samples[1]["tpm_quote"]
    for pcrs, check in (
        (samples[2]["tpm_quote"]["pcrs"], "signature"),
        (quote["pcrs"][1:], "form"),
        ([*quote["pcrs"], "00"], "form"),
    ):
        unsound(judged(samples[1] | {"tpm_quote": quote | {"pcrs": pcrs}}, amd), check)


@pytest.mark.slow
def test_only_changes_to_signed_bytes_affect_verdict(samples, amd):
    sample = samples[1]
    hcl = hcl_of(samples[1])
    end = 1236 + 1110
    good = judged(samples[1], amd)
    noise = random.Random(37).randbytes
    assert (
        judged(with_hcl(sample, noise(32) + hcl[32:1216] + noise(16) + hcl[1232:end] + noise(9)), amd) == good
    )
    for at in (*range(32, 1216, 37), *range(1232, 1236), *range(1236, end, 111), end - 1):
        assert judged(with_hcl(sample, flipped(hcl, at)), amd).tier == 0
    unsound(judged(with_hcl(sample, hcl[: end - 1]), amd), "form", "is truncated")


def test_malformed_json_gets_tier_0(samples, amd):
    sample = samples[1]
    text = json.dumps(samples[1]).encode()
    deep = text[:-1] + b', "more": ' + b"[" * 100 + b"]" * 100 + b"}"
    changes = (
        {"version": 3},
        {"vcek": "é"},
        {"hcl_report": "!!!!" + sample["hcl_report"]},
        {"tpm_quote": {}},
    )
    for bad in (b"", text[:-1], text + b"x", deep, *(sample | change for change in changes)):
        unsound(judged(bad, amd), "form", "not valid Azure JSON")


def test_mutated_evidence_gets_tier_0_or_unchanged_verdict(samples, amd):
    dice = random.Random(37)
    text = json.dumps(samples[2]).encode()
    good = judged(samples[2], amd)
    for _ in range(150):
        at = dice.randrange(len(text))
        new = dice.choice([b"", b"0", b"A", b'"', b"\xff", b"00"])
        verdict = judged(text[:at] + new + text[at + dice.randrange(3) :], amd)
        assert verdict.tier == 0 or verdict == good


@cache
def vtpm_key():
    return rsa.generate_private_key(65537, 2048)


def made(*, nonce=NONCE, sha="sha256", runtime=None, copies=1, tpm=None, **deviations):
    modulus = base64.urlsafe_b64encode(vtpm_key().public_key().public_numbers().n.to_bytes(256))
    keys = [{"kid": "HCLAkPub", "e": "AQAB", "n": modulus.decode().rstrip("=")}] * copies
    runtime = runtime or json.dumps({"keys": keys}).encode()
    snp = synthetic_evidence.snp(hashlib.new(sha, runtime).digest(), T, **deviations)
    quoted = (tpm or FakeTpm()).generate_quote(nonce)
    signature = vtpm_key().sign(quoted.report, padding.PKCS1v15(), SHA256())
    evidence = {
        "version": 2,
        "vcek": base64.b64encode(snp.quoted.certificates[0]).decode(),
        "tpm_quote": {"message": quoted.report.hex(), "signature": signature.hex(), "pcrs": [quoted.registers.hex()]},
    }  # fmt: skip
    hcl = bytes(32) + snp.quoted.report + bytes(16) + len(runtime).to_bytes(4, "little") + runtime
    return judged(with_hcl(evidence, hcl), snp.build_verifier_context(T, NONCE))


@pytest.mark.slow
def test_accepts_sha384_sha512_and_zero_padded_nonce():
    assert [made(sha="sha384").tier, made(sha="sha512").tier, made(nonce=NONCE + bytes(32)).tier] == [3] * 3
    unsound(made(nonce=NONCE * 2), "nonce")


def test_report_must_come_from_valid_paravisor():
    unsound(made(patch={0x30: b"\2"}), "machine", "VMPL 0")
    unsound(made(debug=True), "debug")
    unsound(made(revoked=True), "revocation")
    assert made(tpm=FakeTpm(pcrs={0: bytes(32)})).tier == 1


def test_runtime_data_must_contain_exactly_one_attestation_key():
    for runtime in (b"[]", b"{", b'{"keys": [1]}', b'{"keys": [{"kid": "HCLAkPub", "n": 1}]}', b"[" * 9999):
        unsound(made(runtime=runtime), "form", "HCLAkPub")
    for copies in (0, 2):
        unsound(made(copies=copies), "form", "HCLAkPub")
