"""Tests evidence that engine editions 3 and 4 treat differently, and selection among many endorsement files."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import pairwise

import pytest

import synthetic_evidence
from comity.attestation.evidence.certificates import CertificatePool, parse_certificates
from comity.attestation.evidence.chains import ChainSearch
from comity.attestation.evidence.needed_endorsements import select_needed_endorsements
from comity.attestation.evidence.verdict import (
    InvalidEvidenceError,
    VerifierContext,
    check_firmware_requirements,
    compute_platform_digest,
)
from comity.attestation.evidence.verifying import list_platform_caveats, verify_evidence
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import HardwareEvidence
from comity.protocol.serialization.encoding import encode
from fake_tpm import FakeTpm
from synthetic_evidence import CA_EXTENSIONS, LEAF_EXTENSIONS, EcdsaSigner

T = 1_800_000_000
NONCE = bytes(range(32))
EDITIONS = (Edition.THIRD, Edition.FOURTH)


def verify_in_each_edition(evidence):
    return [
        verify_evidence(
            evidence.kind,
            evidence.quoted,
            replace(evidence.build_verifier_context(T, NONCE), edition=edition),
        )
        for edition in EDITIONS
    ]


def find_chains(files, root, leaf):
    """By edition, the length of the chain or why there is none."""
    for edition in EDITIONS:
        try:
            yield len(
                ChainSearch(CertificatePool(files), {root}, T, edition)
                .find_chain(parse_certificates(leaf)[0])
                .certificates
            )
        except InvalidEvidenceError as error:
            yield error.line.text


@pytest.mark.parametrize(("kind", "at"), [("snp", 0xC0), ("tdx", 184)])
def test_fourth_edition_distinguishes_platforms_by_host_data(kind, at):
    plain, first, other = (
        [
            compute_platform_digest(kind, verdict)
            for verdict in verify_in_each_edition(
                getattr(synthetic_evidence, f"build_{kind}_evidence")(NONCE, T, patch={at: data})
            )
        ]
        for data in (b"\0", b"one", b"other")
    )
    assert plain[0] == plain[1] == first[0] == other[0], "reference values without such data keep counting"
    assert len({plain[1], first[1], other[1]}) == 3
    assert "coalition upgrade" in list_platform_caveats(kind, Edition.THIRD)[-1]


def test_fourth_edition_accepts_chain_with_five_intermediates():
    parties = [EcdsaSigner(f"authority {number}", 256) for number in range(6)]
    files = [upper.certify(lower, CA_EXTENSIONS) for upper, lower in pairwise([parties[0], *parties])]
    third, fourth = find_chains(
        files, parties[0].digest, parties[-1].certify(EcdsaSigner("end", 256), LEAF_EXTENSIONS)
    )
    assert "coalition upgrade" in third
    assert fourth == 7


def test_fourth_edition_matches_issuer_across_string_encodings(vectors):
    root, middle, leaf = (
        (vectors / "st_ecc" / f"{name}.pem").read_bytes() for name in ("root", "st_root", "intermediate_02")
    )
    third, fourth = find_chains((root, middle), parse_certificates(root)[0].key_digest, leaf)
    assert "encoded in two different ways" in third
    assert fourth == 3


def test_fourth_edition_rejects_firmware_below_all_intel_tcb_levels(vectors):
    report, collateral = (
        (vectors / "tdx_no_level" / f"tdx_quote_outdated{end}").read_bytes()
        for end in ("", "_collateral.json")
    )
    verdicts = [
        verify_evidence(
            "tdx",
            HardwareEvidence(report),
            VerifierContext(1_771_545_600, None, (collateral,), edition=edition),
        )
        for edition in EDITIONS
    ]
    assert [verdict.tier for verdict in verdicts] == [2, 0]
    assert "does not meet any of Intel's TCB levels" in verdicts[1].limiting_line.text


@pytest.mark.parametrize(
    ("patch", "tiers"),
    [({0x40: b"\x20"}, [3, 3]), ({}, [3, 2]), ({0x40: b"\x20", 0x1F0: b"\3"}, [3, 2])],
    ids=["good", "no alias check", "launched under older firmware"],
)
def test_publisher_can_require_alias_check_and_launch_firmware(patch, tiers):
    verdicts = verify_in_each_edition(synthetic_evidence.build_snp_evidence(NONCE, T, patch=patch))
    least = ("milan:4.0.24.219", "alias-check")
    assert [
        min(line.tier for line in check_firmware_requirements(verdict, least)) for verdict in verdicts
    ] == tiers


def test_turin_chip_is_identified_by_eight_byte_id(vectors):
    report, other = (
        (vectors / name).read_bytes()
        for name in ("turin/turin_attestation_report.bin", "snp/milan2_vcek.der")
    )
    assert verify_evidence(
        "snp", HardwareEvidence(report), VerifierContext(T, None, (other,))
    ).limiting_line.text.endswith(" 59790fb1c39f35c1.")


def test_azure_tdx_evidence_is_reported_as_unsupported():
    evidence = json.dumps({"version": 1, "hcl_report": "", "td_quote": "", "tpm_quote": {}}).encode()
    assert (
        "not supported"
        in verify_evidence("snp_vtpm", HardwareEvidence(evidence), VerifierContext(T)).limiting_line.text
    )


def test_selects_needed_endorsements_among_other_machines_files():
    own_evidence, *fleet = (
        synthetic_evidence.build_snp_evidence(NONCE, T, machine=str(number)) for number in range(20)
    )
    files = [
        *(evidence.quoted.certificates[0] for evidence in (*fleet, own_evidence)),
        *own_evidence.endorsements,
    ]
    assert select_needed_endorsements("snp", encode(HardwareEvidence(own_evidence.quoted.report)), files) == [
        19,
        20,
        21,
    ]
    tpm = FakeTpm()
    assert select_needed_endorsements(
        "tpm2", encode(tpm.generate_quote(NONCE)), [*files, tpm.root.certificate]
    ) == [22]
    quote = synthetic_evidence.build_tdx_evidence(NONCE, T)
    count = len(quote.endorsements)
    assert select_needed_endorsements("tdx", encode(quote.quoted), quote.endorsements * 20) == list(
        range(count)
    )
