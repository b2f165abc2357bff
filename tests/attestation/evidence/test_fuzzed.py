"""Tests the SEV-SNP, TDX, and Nitro verifiers with seeded random corruption of every input.

`COMITY_THOROUGH=1` runs 50 times as many iterations.
"""

import random
from dataclasses import replace

import msgspec
import pytest

from comity.attestation.evidence.certificates import parse_x509_file
from comity.attestation.evidence.verifying import verify_evidence
from synthetic_evidence import build_tdx_collateral, nitro, snp, tdx

T = 1_800_000_000
NONCE = bytes(range(1, 33))
OUTDATED = tdx(NONCE, T, status="OutOfDate", body_type=3)
EVIDENCE = {
    "snp": snp(NONCE, T, rsa=True),
    "turin": snp(NONCE, T, product="Turin", patch={0x30: b"\1"}),
    "tdx": OUTDATED,
    "bundle": replace(OUTDATED, endorsements=build_tdx_collateral(T, "OutOfDate", bundle=True)),
    "nitro": nitro(NONCE, T, open_map=True),
}


def flipped(data, at, dice):
    return data[:at] + bytes([data[at] ^ 1 << dice.randrange(8)]) + data[at + 1 :]


def damaged(data, dice):
    at = dice.randrange(len(data))
    count = dice.choice((1, 2, 4, 40))
    special = bytes([dice.choice(b"\0\x1f\x30\x7f\x80\x84\x9f\xbf\xff")])
    inserted = dice.choice(
        (b"", special * count, dice.randbytes(count), data[dice.randrange(len(data)) :][:count])
    )
    return dice.choice(
        (
            flipped(data, at, dice),
            data[:at],
            *(data[:at] + inserted + data[at + n :] for n in (0, count, count)),
        )
    )


def tier(evidence, quoted=None, endorsements=None):
    given = replace(evidence, endorsements=endorsements or evidence.endorsements).build_verifier_context(
        T, NONCE
    )
    verdict = verify_evidence(evidence.kind, quoted or evidence.quoted, given)
    for line in verdict.lines:
        assert not line.text.startswith("The verifier failed")
        assert line.text.isascii()
        assert line.text.isprintable()
    return verdict.tier


@pytest.mark.slow
@pytest.mark.parametrize("name", EVIDENCE)
def test_corrupted_input_never_crashes_verifier_or_increases_tier(name, thorough):
    evidence = EVIDENCE[name]
    dice = random.Random(name)
    quoted = evidence.quoted
    original = tier(evidence)
    # PEM hides the DER from most damage, so the certificates are also given in DER.
    files = [b"".join(each.der for each in parse_x509_file(file)) or file for file in evidence.endorsements]
    for _ in range(2_500 if thorough else 50):
        changes = [{"report": damaged(quoted.report, dice)}]
        changes += [{"certificates": (damaged(each, dice),)} for each in quoted.certificates]
        changes += [{"event_log": damaged(each, dice)} for each in [quoted.event_log] if each]
        for change in changes:
            assert tier(evidence, msgspec.structs.replace(quoted, **change)) <= original
        if files:
            changed = list(dice.choice((files, evidence.endorsements)))
            changed.append(damaged(changed.pop(dice.randrange(len(changed))), dice))
            assert tier(evidence, endorsements=tuple(changed)) <= original


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("name", ["snp", "tdx", "nitro"])
def test_report_with_flipped_bit_gets_tier_0(name, thorough):
    evidence = EVIDENCE[name]
    dice = random.Random(name)
    report = evidence.quoted.report
    # A quote ends with certificates in PEM, whose layout and root certificate nobody has signed.
    places = range(report.index(b"-----BEGIN") if name == "tdx" else len(report))
    for at in places if thorough else dice.sample(places, 100):
        assert (
            tier(evidence, msgspec.structs.replace(evidence.quoted, report=flipped(report, at, dice))) == 0
        ), at


@pytest.mark.slow
def test_certificate_or_crl_with_flipped_bit_never_verifies():
    dice = random.Random(1)
    chain, listed = snp(NONCE, T, rsa=True, revoked=True).endorsements
    issuer, root = parse_x509_file(chain)
    pck, authority, _ = parse_x509_file(OUTDATED.quoted.report)
    for data, key in ((issuer.der, root.key), (listed, root.key), (pck.der, authority.key)):
        assert parse_x509_file(data)[0].is_signed_by(key)
        for at in range(len(data)):
            assert not any(each.is_signed_by(key) for each in parse_x509_file(flipped(data, at, dice))), at
