"""Tests the SEV-SNP, TDX, and Nitro verifiers with seeded random corruption of every input.

`COMITY_THOROUGH=1` runs 50 times as many iterations.
"""

import random
from dataclasses import replace

import msgspec
import pytest

from comity.attestation.evidence.certificates import parse_x509_file
from comity.attestation.evidence.verifying import verify_evidence
from synthetic_evidence import (
    build_nitro_evidence,
    build_snp_evidence,
    build_tdx_collateral,
    build_tdx_evidence,
)

T = 1_800_000_000
NONCE = bytes(range(1, 33))
OUTDATED = build_tdx_evidence(NONCE, T, status="OutOfDate", body_type=3)
EVIDENCE = {
    "snp": build_snp_evidence(NONCE, T, rsa=True),
    "turin": build_snp_evidence(NONCE, T, product="Turin", patch={0x30: b"\1"}),
    "tdx": OUTDATED,
    "bundle": replace(OUTDATED, endorsements=build_tdx_collateral(T, "OutOfDate", bundle=True)),
    "nitro": build_nitro_evidence(NONCE, T, open_map=True),
}


def flip_bit(data, offset, rng):
    return data[:offset] + bytes([data[offset] ^ 1 << rng.randrange(8)]) + data[offset + 1 :]


def corrupt(data, rng):
    offset = rng.randrange(len(data))
    count = rng.choice((1, 2, 4, 40))
    special_byte = bytes([rng.choice(b"\0\x1f\x30\x7f\x80\x84\x9f\xbf\xff")])
    inserted_bytes = rng.choice(
        (b"", special_byte * count, rng.randbytes(count), data[rng.randrange(len(data)) :][:count])
    )
    return rng.choice(
        (
            flip_bit(data, offset, rng),
            data[:offset],
            *(data[:offset] + inserted_bytes + data[offset + n :] for n in (0, count, count)),
        )
    )


def get_tier(evidence, quoted=None, endorsements=None):
    context = replace(evidence, endorsements=endorsements or evidence.endorsements).build_verifier_context(
        T, NONCE
    )
    verdict = verify_evidence(evidence.kind, quoted or evidence.quoted, context)
    for line in verdict.lines:
        assert not line.text.startswith("The verifier failed")
        assert line.text.isascii()
        assert line.text.isprintable()
    return verdict.tier


@pytest.mark.slow
@pytest.mark.parametrize("name", EVIDENCE)
def test_corrupted_input_never_crashes_verifier_or_increases_tier(name, thorough):
    evidence = EVIDENCE[name]
    rng = random.Random(name)
    quoted = evidence.quoted
    original = get_tier(evidence)
    # PEM hides the DER from most damage, so the certificates are also given in DER.
    files = [
        b"".join(parsed_file.der for parsed_file in parse_x509_file(file)) or file
        for file in evidence.endorsements
    ]
    for _ in range(2_500 if thorough else 50):
        changes = [{"report": corrupt(quoted.report, rng)}]
        changes += [{"certificates": (corrupt(certificate, rng),)} for certificate in quoted.certificates]
        changes += [{"event_log": corrupt(event_log, rng)} for event_log in [quoted.event_log] if event_log]
        for change in changes:
            assert get_tier(evidence, msgspec.structs.replace(quoted, **change)) <= original
        if files:
            changed = list(rng.choice((files, evidence.endorsements)))
            changed.append(corrupt(changed.pop(rng.randrange(len(changed))), rng))
            assert get_tier(evidence, endorsements=tuple(changed)) <= original


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("name", ["snp", "tdx", "nitro"])
def test_report_with_flipped_bit_gets_tier_0(name, thorough):
    evidence = EVIDENCE[name]
    rng = random.Random(name)
    report = evidence.quoted.report
    # A quote ends with certificates in PEM, whose layout and root certificate nobody has signed.
    offsets = range(report.index(b"-----BEGIN") if name == "tdx" else len(report))
    for offset in offsets if thorough else rng.sample(offsets, 100):
        assert (
            get_tier(evidence, msgspec.structs.replace(evidence.quoted, report=flip_bit(report, offset, rng)))
            == 0
        ), offset


@pytest.mark.slow
def test_certificate_or_crl_with_flipped_bit_never_verifies():
    rng = random.Random(1)
    chain, listed = build_snp_evidence(NONCE, T, rsa=True, revoked=True).endorsements
    issuer, root = parse_x509_file(chain)
    pck, authority, _ = parse_x509_file(OUTDATED.quoted.report)
    for data, key in ((issuer.der, root.key), (listed, root.key), (pck.der, authority.key)):
        assert parse_x509_file(data)[0].is_signed_by(key)
        for offset in range(len(data)):
            assert not any(
                parsed_file.is_signed_by(key) for parsed_file in parse_x509_file(flip_bit(data, offset, rng))
            ), offset
