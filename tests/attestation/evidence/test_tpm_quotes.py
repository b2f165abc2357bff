"""Tests the TPM quote verifier with quotes from a real swtpm and from a fake TPM that passes as hardware."""

from __future__ import annotations

import random
import struct
from datetime import UTC, datetime

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec.structs import replace

from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.node.core.tpm_wrapping import wrap_secret_for_tpm
from comity.protocol.decision_inputs.evidence import PCRS, HardwareEvidence
from comity.protocol.errors import DecodeError
from comity.steps.evidence.devices import parse_attester
from comity.steps.evidence.tpm import PASSWORD, TpmCommandCode, connect_to_tpm, parse_sized_buffer
from fake_tpm import (
    ROOT,
    FakeTpm,
    ManufacturerRoot,
    add_length_prefix,
    derive_private_key,
    derive_public_point,
    sha256,
)
from software_tpm import run_software_tpm

NONCE = bytes(range(32))
T = 1_800_000_000
GOOD = FakeTpm().generate_quote(NONCE)
OTHER = FakeTpm("other").generate_quote(NONCE)
FIELDS = ("report", "signature", "key", "registers")
ENDORSED = (ROOT.certificate,)


def verify(quoted, *endorsements, nonce=NONCE, roots=frozenset({ROOT.digest})):
    verdict = verify_evidence("tpm2", quoted, VerifierContext(T, nonce, (*ENDORSED, *endorsements), roots))
    assert "The verifier failed" not in verdict.limiting_line.text
    return verdict


def assert_verdict(verdict, tier, check, message):
    assert (verdict.tier, verdict.limiting_line.check) == (tier, check), verdict.limiting_line
    assert message in verdict.limiting_line.text


def resign_report(report):
    return replace(GOOD, report=report, signature=FakeTpm().sign_report(report))


@pytest.fixture(scope="module")
def swtpm():
    with run_software_tpm("IFX", model="SLB9670", elliptic=True) as software_tpm:
        yield software_tpm


def test_a_hardware_tpm_gets_tier_2():
    verdict = verify(GOOD)
    assert_verdict(verdict, 2, "maker", "hardware TPM from IFX")
    assert verdict.boot == {f"pcr{number}": sha256(bytes([number])) for number in PCRS[:-1]}
    assert verdict.registers == {"pcr15": bytes(32)}
    assert verdict.firmware == f"tpm-ifx:{0x0007_0055_0011_CB00}"
    assert FakeTpm().generate_quote(NONCE) == GOOD


def test_swtpm_is_detected_as_software_despite_its_certificate(swtpm):
    swtpm.extend(15, NONCE)
    verdict = verify(parse_attester(swtpm.attester).generate_quote(NONCE))
    assert_verdict(verdict, 1, "maker", "software TPM")
    assert verdict.registers == {"pcr15": sha256(bytes(32) + NONCE)}


def create_quote(swtpm, template, selection, hierarchy=0x4000000B):
    with connect_to_tpm(swtpm.path) as tpm:
        body = add_length_prefix(bytes(4)) + add_length_prefix(bytes.fromhex(template)) + bytes(6)
        primary_key = tpm.execute_command(TpmCommandCode.CreatePrimary, [hierarchy], body, PASSWORD)
        quote_parameters = add_length_prefix(NONCE) + b"\0\x10" + bytes.fromhex(selection)
        response = tpm.execute_command(
            TpmCommandCode.Quote, [tpm.track_handle(primary_key, tpm.exit_stack)], quote_parameters, PASSWORD
        )[4:-5]
        report = parse_sized_buffer(response)
        return HardwareEvidence(
            report,
            (swtpm.certificate,),
            b"",
            response[2 + len(report) :],
            parse_sized_buffer(primary_key[8:]),
            tpm.read_pcrs(),
        )


def test_swtpm_cannot_hide_its_version_in_the_owner_hierarchy(swtpm):
    template = "0023 000b 00050472 0000 0010 0018 000b 0003 0010 0000 0000"
    assert verify(create_quote(swtpm, template, "00000001 000b 03 fffb00", 0x40000001)).tier == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "template",
    [
        "0001 000b 00050472 0000 0010 0014 000b 0800 00000000 0000",
        "0001 000b 00050472 0000 0010 0016 000b 0800 00000000 0000",
        "0023 000b 00050472 0000 0010 0018 000c 0004 0010 0000 0000",
    ],
    ids=["rsassa", "rsapss", "p384"],
)
def test_verifies_swtpm_quotes_with_other_key_types_and_pcr_banks(swtpm, template):
    quoted = create_quote(swtpm, template, "00000002 0004 03 010000 000b 03 fffb00")
    quoted = replace(quoted, registers=bytes(20) + quoted.registers)
    assert_verdict(verify(quoted), 1, "maker", "software TPM")
    forged_quote = replace(quoted, report=quoted.report.replace(NONCE, bytes(32)))
    assert_verdict(verify(forged_quote, nonce=None), 0, "signature", "not signed")


@pytest.mark.parametrize("salt", [32, 222])
def test_accepts_both_pss_salt_lengths(salt):
    key = rsa.generate_private_key(65537, 2048)
    public = bytes.fromhex("0001 000b 00050472 0000 0010 0016 000b 0800 00000000")
    public += add_length_prefix(key.public_key().public_numbers().n.to_bytes(256))
    signature = key.sign(GOOD.report, padding.PSS(padding.MGF1(SHA256()), salt), SHA256())
    assert (
        verify(replace(GOOD, key=public, signature=b"\0\x16\0\x0b" + add_length_prefix(signature))).tier == 1
    )
    assert_verdict(verify(replace(GOOD, key=public[:16] + b"\4" + public[17:])), 0, "form", "with SHA-2")


@pytest.mark.parametrize(
    ("tpm", "message"),
    [
        *(
            (FakeTpm(manufacturer=manufacturer), "software TPM")
            for manufacturer in ("GOOG", "MSFT", "AMZN", "VMW", "IBM")
        ),
        (FakeTpm(model="swtpm"), "software TPM"),
        (FakeTpm(root=ManufacturerRoot("swtpm-localca")), "software TPM"),
        *((FakeTpm(firmware=date << 32), "software TPM") for date in (0x20170619, 0x20191023, 0x20240125)),
        (FakeTpm(manufacturer="ACME"), "not a known hardware TPM vendor: acme"),
        (FakeTpm(manufacturer="\n\x1b"), "not a known hardware TPM vendor: unknown"),
        (FakeTpm(root=ManufacturerRoot("Another root")), "'Another root' is missing"),
        (FakeTpm(hierarchy=0x40000001), "endorsement hierarchy"),
    ],
)
def test_tpm_without_proof_of_hardware_gets_tier_1(tpm, message):
    assert_verdict(verify(tpm.generate_quote(NONCE)), 1, "maker", message)


def test_missing_untrusted_or_expired_endorsement_certificate_gets_tier_1():
    assert_verdict(verify(GOOD, roots=frozenset()), 1, "maker", "is not trusted")
    for certificates in ((), (b"junk", *GOOD.certificates)):
        assert_verdict(
            verify(replace(GOOD, certificates=certificates)), 1, "maker", "no endorsement certificate"
        )
    old = ROOT.issue_endorsement_certificate(
        derive_private_key("tpm ek").public_key(), until=datetime(2020, 1, 1, tzinfo=UTC)
    )
    assert_verdict(verify(replace(GOOD, certificates=(old,))), 1, "maker", "valid only")


def test_a_revoked_tpm_gets_tier_0():
    assert_verdict(verify(GOOD, ROOT.build_revocation_list(*GOOD.certificates)), 0, "maker", "revoked")
    assert verify(GOOD, ROOT.build_revocation_list(*OTHER.certificates), b"junk").tier == 2


@pytest.mark.parametrize("name", FIELDS)
def test_truncated_or_extended_field_gets_tier_0(name):
    part = getattr(GOOD, name)
    for size in range(0, len(part), 3):
        assert_verdict(verify(replace(GOOD, **{name: part[:size]})), 0, "form", "is truncated")
    assert_verdict(verify(replace(GOOD, **{name: part + b"\0"})), 0, "form", "trailing byte")


@pytest.mark.parametrize(
    ("quoted", "check", "message"),
    [
        (FakeTpm().generate_quote(bytes(32)), "nonce", "a different request"),
        (FakeTpm().generate_quote(NONCE + b"\0"), "nonce", "a different request"),
        (replace(GOOD, key=OTHER.key), "signature", "not signed"),
        (replace(GOOD, signature=OTHER.signature), "signature", "not signed"),
        (replace(GOOD, signature=b"\0\x18\0\x0c" + GOOD.signature[4:]), "signature", "different algorithms"),
        (
            replace(GOOD, registers=bytes(32) + GOOD.registers[32:]),
            "signature",
            "register values do not match",
        ),
        (replace(GOOD, registers=GOOD.registers[32:]), "form", "is truncated"),
        (replace(GOOD, key=GOOD.key[:14] + b"\0\4" + GOOD.key[16:]), "form", "with SHA-2"),
        (replace(GOOD, key=GOOD.key[:10] + b"\0\6" + GOOD.key[12:]), "form", "with SHA-2"),
        (resign_report(b"\0" + GOOD.report[1:]), "form", "not a TPM 2.0 quote"),
        (resign_report(GOOD.report[:5] + b"\x17" + GOOD.report[6:]), "form", "not a TPM 2.0 quote"),
        (
            resign_report(GOOD.report[:-44] + struct.pack(">I", 6) + b"\0\x0b\0" * 6),
            "form",
            "invalid TPM registers",
        ),
        (resign_report(GOOD.report[:-38] + b"\xff" * 256), "form", "invalid TPM registers"),
        *(
            (
                FakeTpm(attributes=0x50472 ^ bit).generate_quote(NONCE),
                "signature",
                "must be a restricted signing key",
            )
            for bit in (0x2, 0x10, 0x20, 0x10000, 0x20000, 0x40000)
        ),
    ],
)
def test_bad_evidence_gets_tier_0(quoted, check, message):
    assert_verdict(verify(quoted), 0, check, message)


def test_quote_with_missing_pcr_gets_tier_1():
    tpm = FakeTpm()
    tpm.pcrs[16] = tpm.pcrs.pop(7)
    verdict = verify(tpm.generate_quote(NONCE))
    assert_verdict(verdict, 1, "configuration", "registers: 7.")
    assert not {"pcr7", "pcr16"} & {*verdict.boot, *verdict.registers}


def mutate(rng, data):
    offset = rng.randrange(len(data))
    return data[:offset] + rng.randbytes(rng.randrange(3)) + data[offset + rng.randrange(3) :]


@pytest.mark.slow
def test_mutated_quote_never_gets_tier_2():
    rng = random.Random(37)
    for _ in range(1200):
        name = rng.choice(FIELDS)
        quoted = replace(GOOD, **{name: mutate(rng, getattr(GOOD, name))})
        assert quoted == GOOD or verify(quoted).tier < 2
    for _ in range(300):
        verify(resign_report(mutate(rng, GOOD.report)))
        quoted = replace(GOOD, certificates=(mutate(rng, GOOD.certificates[0]),))
        assert quoted.certificates[0].startswith(GOOD.certificates[0]) or verify(quoted).tier == 1


def test_fake_tpm_unwraps_only_its_own_secrets():
    certificate, key = FakeTpm().get_identity()
    other_certificate, other_key = FakeTpm("other").get_identity()
    foreign_secrets = [
        wrap_secret_for_tpm(certificate, other_key, b"a"),
        wrap_secret_for_tpm(other_certificate, key, b"b"),
        b"",
        bytes(140),
    ]
    own_secrets = [wrap_secret_for_tpm(certificate, key, secret) for secret in (NONCE, b"c")]
    assert FakeTpm().generate_quote(NONCE, [*foreign_secrets, *own_secrets]).secrets == (NONCE, b"c")


def test_secret_wrapping_rejects_invalid_input():
    certificate, key = FakeTpm().get_identity()
    numbers = [(65537, 2**1023 + 1), (65537, 2**2047 + 2), (2**2000 + 1, 2**2047 + 1)]
    keys = [rsa.RSAPublicNumbers(*pair).public_key() for pair in numbers]
    keys.append(ec.derive_private_key(5, ec.SECP384R1()).public_key())
    off_the_curve = certificate.replace(derive_public_point("tpm ek"), bytes(64))
    cases = [
        (bad_certificate, key, NONCE)
        for bad_certificate in (
            b"",
            certificate[:-1],
            off_the_curve,
            *map(ROOT.issue_endorsement_certificate, keys),
        )
    ]
    cases += [(certificate, b"", NONCE), (certificate, key, b""), (certificate, key, bytes(33))]
    for case in cases:
        with pytest.raises(DecodeError):
            wrap_secret_for_tpm(*case)
