"""Tests the tier and the deciding check for every real SEV-SNP, TDX, and Nitro sample in the test vectors."""

import base64
import re
from pathlib import Path

import pytest

from comity.attestation.evidence import nitro, snp, tdx
from comity.attestation.evidence.certificates import parse_certificates
from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.decision_inputs.evidence import HardwareEvidence

JUNE_2025 = 1_750_400_000
YEAR = 365 * 86_400
MILAN = ("snp/milan_vcek.der", "snp/milan2_vcek.der", "snp/milan_cert_chain.pem")
COLLATERAL = ("tdx/dcap_quote_collateral.json",)
APPENDED = b"\nextra bytes(only for testing purpose)\n"
"""The publisher of quote_v4_spr.dat has appended this to the quote."""

SAMPLES = [
    # report, endorsements, time (None: the document's own), tier, check, words of the deciding line
    ("snp/milan_report.hex", MILAN, JUNE_2025, 3, "form", "version 2"),
    ("snp/milan2_report.bin", MILAN, JUNE_2025, 3, "form", "version 2"),
    ("snp/milan_report.hex", MILAN[:2], JUNE_2025, 0, "chain", "'SEV-Milan' is missing"),
    ("snp/milan_report.hex", MILAN[1:], JUNE_2025, 0, "machine", "match this chip"),
    ("snp/milan_report.hex", (MILAN[0], "roots/amd_ask_ark_genoa.pem"), JUNE_2025, 0, "chain", "missing"),
    ("snp/milan_report.hex", MILAN, JUNE_2025 + 6 * YEAR, 0, "chain", "to 2030-04-03"),
    ("tdx/dcap_quote.dat", COLLATERAL, JUNE_2025, 3, "form", "version 4"),
    ("tdx/dcap_quote.dat", COLLATERAL, JUNE_2025 + YEAR, 2, "firmware", "to 2025-07-19"),
    ("tdx/dcap_quote.dat", (), JUNE_2025, 2, "firmware", "No TCB info for FMSPC b0c06f000000"),
    ("tdx/quote_v5.dat", COLLATERAL, JUNE_2025 + YEAR, 2, "firmware", "FMSPC 90c06f000000"),
    ("tdx/quote_v4_spr.dat", COLLATERAL, JUNE_2025, 0, "form", "39 unexpected trailing bytes"),
    ("tdx/quote_v4_spr.dat as quoted", COLLATERAL, JUNE_2025, 2, "configuration", "SEPT_VE_DISABLE"),
    ("nitro/attestation.b64", (), None, 3, "form", "Nitro"),
    ("nitro/attestation_2.bin", (), None, 3, "form", "Nitro"),
    ("nitro/attestation.b64", (), JUNE_2025, 0, "chain", "expire after 3 hours"),
]


def read_report(vectors: Path, name: str) -> bytes:
    data = (vectors / name.split(maxsplit=1)[0]).read_bytes()
    if name.endswith(".hex"):
        return bytes.fromhex(data.decode())
    if name.endswith(".b64"):
        return base64.b64decode(data)
    return data.removesuffix(APPENDED) if name.endswith("as quoted") else data


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: f"{sample[0]}-{sample[3]}-{sample[4]}")
def test_real_sample_gets_expected_tier(vectors, sample):
    name, files, t, tier, check, message = sample
    report = read_report(vectors, name)
    context = VerifierContext(
        t or nitro.read_document_timestamp(report),
        None,
        tuple((vectors / file).read_bytes() for file in files),
    )
    kind = name.partition("/")[0]
    verdict = verify_evidence(kind, HardwareEvidence(report=report), context)
    assert (verdict.tier, verdict.limiting_line.check) == (tier, check)
    assert message in verdict.limiting_line.text
    if tier:
        assert any(re.search(r"which is \w+'s root certificate", line.text) for line in verdict.lines)
        other = VerifierContext(context.t, b"another nonce", context.endorsements)
        assert verify_evidence(kind, HardwareEvidence(report=report), other).limiting_line.check == "nonce"


def test_sample_table_covers_every_vector_file(vectors):
    listed_files = {name for sample in SAMPLES for name in (sample[0].split()[0], *sample[1])}
    existing_files = {
        f"{kind}/{path.name}" for kind in ("snp", "tdx", "nitro") for path in (vectors / kind).iterdir()
    }
    assert existing_files <= listed_files


def test_extracts_firmware_from_real_snp_report(vectors):
    context = VerifierContext(JUNE_2025, None, tuple((vectors / file).read_bytes() for file in MILAN))
    verdict = verify_evidence(
        "snp", HardwareEvidence(report=read_report(vectors, "snp/milan_report.hex")), context
    )
    assert verdict.firmware == "milan:3.0.8.115"


def test_pinned_keys_match_published_root_certificates(vectors):
    def read_root_digest(name):
        return parse_certificates((vectors / "roots" / f"{name}.pem").read_bytes())[-1].key_digest

    products = {
        read_root_digest(f"amd_ask_ark_{name}"): name[:5] for name in ("milan", "genoa", "turin_vcek")
    }
    assert products == snp.ROOTS
    assert (*tdx.ROOTS, *nitro.ROOTS) == (
        read_root_digest("intel_sgx_root"),
        read_root_digest("aws_nitro_root_g1"),
    )
