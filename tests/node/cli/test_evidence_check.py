"""Tests `comity evidence check` on real samples and a simulated TPM, in the file formats that users save."""

from __future__ import annotations

import base64
import struct
import subprocess
import sys

import pytest

import synthetic_evidence
from comity.attestation.evidence.verdict import VerifierContext, compute_platform_digest
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.serialization.encoding import encode
from command_line import run_comity
from fake_tpm import ROOT, FakeTpm, add_length_prefix
from surface import list_documented_fields

NONCE = bytes(range(32))
T = 1_767_225_600
AT = "2026-01-01"
QUOTED = FakeTpm().generate_quote(NONCE)


@pytest.fixture
def save_files(tmp_path):
    def save(*contents):
        paths = [tmp_path / f"file{len(list(tmp_path.iterdir()))}-{n}" for n in range(len(contents))]
        for path, content in zip(paths, contents, strict=True):
            path.write_bytes(content)
        return paths

    return save


def run_check(*arguments, status=0):
    return run_comity("evidence", "check", *arguments, status=status)


@pytest.mark.parametrize(
    ("files", "at", "kind", "tier"),
    [
        ("snp/milan_report.hex snp/milan_vcek.der snp/milan_cert_chain.pem", AT, "snp", 3),
        ("snp/milan2_report.bin snp/milan_vcek.der snp/milan_cert_chain.pem", AT, "snp", 0),
        ("azure_snp_vtpm/evidence_v1.json roots/amd_ask_ark_milan.pem", AT, "snp_vtpm", 3),
        ("tdx/dcap_quote.dat tdx/dcap_quote_collateral.json", "2025-06-20", "tdx", 3),
        ("tdx/quote_v5.dat", "2026-12-01", "tdx", 2),
        ("nitro/attestation.b64", "2024-09-07T15:00", "nitro", 3),
    ],
)
def test_detects_evidence_kind_and_tier_of_sample(vectors, files, at, kind, tier):
    result = run_check(
        *(vectors / name for name in files.split()), "--at", at, "--json", status=int(not tier)
    ).json
    assert (result["kind"], result["tier"], result["hint"]) == (kind, tier, "")
    assert [line["tier"] for line in result["lines"] if line["deciding"]] == [tier] * (tier < 3)
    assert bool(result["platform"]) == bool(result["boot"]) == bool(tier)
    assert set(result) == list_documented_fields("evidence check")


def test_expired_evidence_suggests_at_option(vectors):
    old = vectors / "nitro/attestation_2.bin"
    timestamp = run_check(old, status=1).output.partition("--at ")[2].strip().rstrip(".")
    assert run_check(old, "--at", timestamp, "--json").json["tier"] == 3
    assert (
        "--at TIME"
        in run_check(vectors / "tdx/dcap_quote.dat", vectors / "tdx/dcap_quote_collateral.json").output
    )
    snp_files = (
        vectors / "snp" / name for name in ("milan2_report.bin", "milan2_vcek.der", "milan_cert_chain.pem")
    )
    assert "--at TIME" in run_check(*snp_files, "--at", "2040-01-01", status=1).output


@pytest.mark.slow
@pytest.mark.parametrize(
    "encode_file",
    [
        bytes,
        lambda data: b"0x" + data.hex().encode() + b"\r\n",
        lambda data: data.hex(":").upper().encode("utf-8-sig"),
        lambda data: data.hex(" ").encode("utf-16"),
        lambda data: base64.encodebytes(data).replace(b"\n", b"\r\n"),
        lambda data: b'"' + base64.urlsafe_b64encode(data).rstrip(b"=") + b'"',
    ],
)
def test_reads_evidence_files_in_common_encodings(save_files, encode_file):
    evidence = synthetic_evidence.build_snp_evidence(NONCE, T)
    chain = evidence.endorsements[0].decode().replace("\n", "\r\n").encode("utf-16")
    *files, root = save_files(
        encode_file(evidence.quoted.report),
        encode_file(evidence.quoted.certificates[0]),
        chain,
        evidence.root_pem,
    )
    result = run_check(*files, "--root", root, "--nonce", NONCE.hex(), "--json").json
    assert (
        result["platform"]
        == compute_platform_digest(
            "snp", verify_evidence("snp", evidence.quoted, evidence.build_verifier_context(T, NONCE))
        ).hex()
    )


def test_trusts_only_root_certificate_of_chain(save_files):
    evidence = synthetic_evidence.build_snp_evidence(NONCE, T, revoked=True)
    quoted, chain, revoked = save_files(encode(evidence.quoted), *evidence.endorsements)
    assert (
        "has been revoked" in run_check(quoted, revoked, chain, "--root", chain, "--at", AT, status=1).output
    )


def test_prints_individual_checks_and_next_command(save_files):
    quoted, root = save_files(encode(QUOTED), ROOT.certificate)
    output = " ".join(run_check(quoted, "--root", root).output.split())
    verdict = verify_evidence("tpm2", QUOTED, VerifierContext(T))
    assert output.count("lowest") == output.count("lowest tier 2 maker") == 1
    assert "at most tier 2." in output
    assert "challenges" in output
    assert f"pcr7 {verdict.boot['pcr7'].hex()}" in output
    assert output.endswith(
        f"--platform {compute_platform_digest('tpm2', verdict).hex()} --firmware {verdict.firmware}"
    )
    assert "lowest  tier 1  maker" in run_check(quoted).output
    assert (
        "lowest  tier 1  firmware"
        in run_check(quoted, "--root", root, "--firmware", f"tpm-ifx:{2**60}").output
    )
    refused = run_check(quoted, "--nonce", "0xabcd", status=1).output
    assert "lowest  tier 0  nonce" in refused
    assert "--platform" not in refused


def test_combines_tpm2_quote_output_files(save_files):
    slots = [
        struct.pack("<H64s", 32, QUOTED.registers[offset : offset + 32]) for offset in range(0, 15 * 32, 32)
    ]
    serialized = struct.pack("<IHB3s122xI", 1, 0xB, 3, b"\xff\xfb\0", 2)
    serialized += struct.pack("<I528sI528s", 8, b"".join(slots[:8]), 7, b"".join(slots[8:]))
    for values, key in ((QUOTED.registers, QUOTED.key), (serialized, add_length_prefix(QUOTED.key))):
        *files, root = save_files(
            QUOTED.report,
            ROOT.certificate,
            values,
            *QUOTED.certificates,
            key,
            QUOTED.signature,
            ROOT.certificate,
        )
        assert run_check(*files, "--root", root, "--json").json["tier"] == 2
    assert "missing: signature" in run_check(*files[:-1], status=2).errors


def test_invalid_input_produces_specific_errors(save_files, tmp_path):
    quoted, empty, certificate, large = save_files(
        encode(QUOTED), b"", ROOT.certificate, bytes(4 * 2**20 + 1)
    )
    for arguments, message in (
        ((empty,), "is not recognized as"),
        ((certificate, quoted), "Pass the evidence file first"),
        ((large,), "is larger than"),
        ((tmp_path / "absent",), "No such file"),
        ((quoted, "--root", empty), "does not contain a root certificate"),
        ((quoted, "--nonce", "abc"), "is not valid hex"),
        ((quoted, "--nonce", ""), "is not valid hex"),
        ((quoted, "--firmware", "3.0.8"), "tpm-ifx:NUMBER"),
        ((quoted, "--at", "yesterday"), "Invalid date or time"),
    ):
        assert message in run_check(*arguments, status=2).errors


@pytest.mark.slow
def test_works_without_node_directory_or_node_extra(save_files, tmp_path):
    program = (
        "import sys; from comity.node.cli.terminal.commands import NODE_EXTRA_PACKAGES;"
        " sys.modules.update(dict.fromkeys(NODE_EXTRA_PACKAGES));"
        " from comity.node.cli import main; main()"
    )
    arguments = [sys.executable, "-P", "-c", program, "evidence", "check", *save_files(encode(QUOTED))]
    process = subprocess.run(
        arguments, capture_output=True, text=True, check=True, env={"HOME": str(tmp_path / "no")}
    )
    assert "at most tier 1" in process.stdout


def test_error_identifies_corrupted_endorsement_file(save_files):
    evidence = synthetic_evidence.build_snp_evidence(NONCE, T)
    report, cut = save_files(evidence.quoted.report, evidence.quoted.certificates[0][:-9])
    assert f"{cut} is corrupted" in " ".join(run_check(report, cut, status=2).errors.split())
