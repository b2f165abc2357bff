"""Tests valid and invalid SEV-SNP, TDX, and Nitro evidence that is signed under test roots.

The tests check each verdict's tier, the check that decided it, and the extracted measurements.
"""

import json
from dataclasses import replace
from hashlib import sha256, sha384

import msgspec
import pytest

import synthetic_evidence as synthetic
from comity.attestation.evidence import snp as snp_verifier
from comity.attestation.evidence.nitro import read_document_timestamp
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError
from comity.attestation.evidence.verifying import verify_evidence
from synthetic_evidence import (
    DAY,
    EcdsaSigner,
    build_nitro_evidence,
    build_snp_evidence,
    build_tcb_level,
    build_tdx_collateral,
    build_tdx_evidence,
    compute_fake_measurement,
)

T = 1_800_000_000
NONCE = bytes(range(1, 33))
SNP = build_snp_evidence(NONCE, T)
TDX = build_tdx_evidence(NONCE, T)
NITRO = build_nitro_evidence(NONCE, T)
LOG = TDX.quoted.event_log


def verify(evidence, **changes):
    return verify_evidence(
        evidence.kind, evidence.quoted, replace(evidence.build_verifier_context(T, NONCE), **changes)
    )


def describe_outcome(evidence, **changes):
    """`3`, or the tier with the check and the text of the deciding line."""
    line = verify(evidence, **changes).limiting_line
    return "3" if line.tier == 3 else f"{line.tier} {line.check}: {line.text}"


def alter_evidence(evidence, **fields):
    return replace(evidence, quoted=msgspec.structs.replace(evidence.quoted, **fields))


def matches_outcome(actual, expected):
    start, _, message = expected.partition(": ")
    return actual.partition(":")[0] == start and message in actual


@pytest.mark.slow
@pytest.mark.parametrize("evidence", [SNP, TDX, NITRO], ids=lambda evidence: evidence.kind)
def test_every_evidence_kind_checks_chain_nonce_and_format(evidence):
    report = evidence.quoted.report
    assert describe_outcome(evidence) == describe_outcome(evidence, nonce=None) == "3"
    assert any("a manually added root certificate, not" in line.text for line in verify(evidence).lines)
    assert matches_outcome(describe_outcome(evidence, roots=frozenset()), f"0 chain: {evidence.root.hex()}")
    for nonce in (NONCE[::-1], NONCE[:31], NONCE + b"\1", NONCE + bytes(33), b""):
        assert matches_outcome(describe_outcome(evidence, nonce=nonce), "0 nonce")
    assert matches_outcome(
        describe_outcome(alter_evidence(evidence, report=report[:-1])), "0 form: truncated"
    )
    assert matches_outcome(
        describe_outcome(alter_evidence(evidence, report=report + b"\1")), "0 form: trailing byte"
    )
    assert matches_outcome(
        describe_outcome(alter_evidence(evidence, report=report + b"\0")),
        "3" if evidence is TDX else "0 form",
    )
    for other in {SNP, TDX, NITRO} - {evidence}:
        assert matches_outcome(describe_outcome(replace(evidence, kind=other.kind)), "0 form")
    foreign_files = (
        b"",
        b"{",
        b'{"tcbInfo":1}',
        b'{"a":' + b"[" * 9_999,
        *SNP.endorsements,
        *TDX.endorsements,
    )
    mixed_files = (
        *evidence.endorsements,
        *foreign_files,
        *build_snp_evidence(NONCE, T, machine="b").quoted.certificates,
    )
    assert (
        verify(evidence, endorsements=mixed_files)
        == verify(evidence, endorsements=mixed_files[::-1])
        == verify(evidence)
    )


def test_synthetic_evidence_is_deterministic():
    all_evidence = (SNP, TDX, NITRO, build_snp_evidence(NONCE, T, rsa=True))
    encoded = msgspec.msgpack.encode(
        [
            (evidence.quoted.report, evidence.quoted.certificates, evidence.endorsements)
            for evidence in all_evidence
        ]
    )
    assert sha256(encoded).hexdigest()[:16] == "311f7b889bdf2a5d"


# SEV-SNP


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize(
    ("deviation", "expected"),
    [
        *(({"patch": {0: bytes([n])}}, "3" if 2 <= n <= 5 else "0 form") for n in range(1, 7)),
        ({"rsa": True}, "3"),
        ({"patch": {0x1A0: bytes(64)}}, "3"),
        ({"patch": {0x34: b"\2"}}, "0 form"),
        ({"patch": {0x48: b"\x1c"}}, "0 form"),
        ({"patch": {0x48: b"\4"}}, "0 chain: VLEK certificate is missing"),
        ({"patch": {0x1DF: b"x"}}, "0 machine: match this chip"),
        *(
            ({"patch": {offset: b"c"}}, "0 machine: different firmware")
            for offset in (0x180, 0x181, 0x186, 0x187)
        ),
        ({"product": "Turin", "patch": {0x180: b"c"}}, "0 machine: different firmware"),
        ({"product": "Naples"}, "0 chain: not match a supported processor"),
        ({"signer": "b"}, "0 signature"),
        ({"signer": "b", "vlek": True}, "0 signature"),
        ({"valid": (0, T - 1)}, "0 chain: valid only"),
        ({"revoked": True}, "0 revocation"),
        ({"debug": True}, "0 debug"),
        ({"patch": {0x0A: b"\7"}}, "2 configuration: migration agent"),
        ({"patch": {0x30: b"\1"}}, "2 configuration: VMPL 1"),
    ],
    ids=str,
)
def test_snp_report_variants_get_expected_verdict(deviation, expected):
    assert matches_outcome(describe_outcome(build_snp_evidence(NONCE, T, **deviation)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("vlek", [False, True])
@pytest.mark.parametrize("firmware", ["milan:1.2.3.200", "genoa:1.2.3.200", "turin:1.2.3.200.5"])
def test_extracts_firmware_and_measurement_from_snp_report(firmware, vlek):
    verdict = verify(
        build_snp_evidence(NONCE, T, product=firmware[:5].title(), vlek=vlek, firmware=(1, 2, 3, 200, 5))
    )
    assert (verdict.tier, verdict.firmware, verdict.boot) == (
        3,
        firmware,
        {"measurement": compute_fake_measurement("measurement")},
    )


def test_selects_matching_vcek_among_other_machines_and_firmware():
    others = ({"machine": "b"}, {"firmware": (1, 0, 0, 0)}, {"valid": (0, 1)}, {})
    files = (
        *SNP.endorsements,
        *(build_snp_evidence(NONCE, T, **deviation).quoted.certificates[0] for deviation in others),
    )
    for evidence in (SNP, build_snp_evidence(NONCE, T, patch={0x1A0: bytes(64)})):
        assert describe_outcome(alter_evidence(evidence, certificates=()), endorsements=files) == "3"


def test_missing_amd_crl_is_reported_but_allows_tier_3():
    for files, missing in ((SNP.endorsements, False), (SNP.endorsements[:1], True)):
        (line,) = (line for line in verify(SNP, endorsements=files).lines if line.check == "revocation")
        assert (line.tier, line.text.startswith("No current")) == (3, missing)


def test_snp_report_data_must_match_expected_value():
    def check(data):
        snp_verifier.verify_report(
            SNP.quoted.report,
            SNP.quoted.certificates,
            data,
            SNP.build_verifier_context(T, b"x"),
            EvidenceVerdict(),
        )

    check(NONCE)
    with pytest.raises(InvalidEvidenceError, match="two different machines"):
        check(NONCE[:31])


# TDX


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("deviation", "expected"),
    [
        *(({"body_type": n}, "3" if 2 <= n <= 4 else "0 form") for n in range(1, 6)),
        ({"signer": "b"}, "0 machine: different machines"),
        ({"enclave_patch": {383: b"x"}}, "0 machine: different machines"),
        ({"enclave_patch": {128: b"x"}}, "0 machine: not from Intel"),
        ({"enclave_patch": {256: b"\1"}}, "0 machine: not from Intel"),
        ({"enclave_patch": {48: b"\x17"}}, "0 machine: debug"),
        ({"enclave_patch": {48: b"\5"}}, "0 firmware: quoting enclave does not match"),
        ({"enclave_patch": {16: b"\1"}}, "0 firmware: quoting enclave does not match"),
        ({"enclave_patch": {258: b"\3"}}, "0 firmware: enclave does not meet any"),
        ({"revoked": True}, "0 revocation"),
        ({"debug": True}, "0 debug"),
        ({"patch": {120: b"\x10"}}, "0 debug"),
        ({"patch": {123: b"\0"}}, "2 configuration: SEPT_VE_DISABLE"),
        ({"patch": {123: b"\x30"}}, "2 configuration: migrated"),
        ({"patch": {647: b"\1"}, "body_type": 3}, "2 configuration: service TD"),
        ({"patch": {0: b"\4"}}, "0 firmware: module does not meet any"),
        ({"patch": {1: b"\2"}}, "0 firmware: module does not meet any"),
        ({"patch": {2: b"\1"}}, "0 firmware: platform does not meet any"),
        ({"patch": {0: b"\5\0"}}, "3"),
        ({"patch": {0: b"\4\0"}}, "0 firmware: platform does not meet any"),
        ({"patch": {64: b"\1"}}, "0 firmware: TDX module does not match"),
        ({"patch": {112: b"\1"}}, "0 firmware: TDX module does not match"),
        *(({"patch": {328 + 48 * n: b"x"}}, f"0 event_log: rtmr{n}") for n in range(3)),
        ({"patch": {472: b"x"}}, "3"),
        ({"patch": {472: b"x"}, "events": [(3, compute_fake_measurement("image"))]}, "0 event_log: rtmr3"),
    ],
    ids=lambda value: str(value)[:60],
)
def test_tdx_quote_variants_get_expected_verdict(deviation, expected):
    assert matches_outcome(describe_outcome(build_tdx_evidence(NONCE, T, **deviation)), expected)


def test_malformed_tdx_quote_gets_tier_0():
    report = build_tdx_evidence(NONCE, T, body_type=2).quoted.report
    for offset in (0, 2, 4, 54 + 584 + 4 + 128, report.index(b"-----BEGIN") - 6):
        assert matches_outcome(
            describe_outcome(alter_evidence(TDX, report=report[:offset] + b"\7" + report[offset + 1 :])),
            "0 form",
        )
    assert matches_outcome(
        describe_outcome(alter_evidence(TDX, report=report.replace(b"BEGIN", b"begin"))),
        "0 form: cannot be parsed",
    )


def build_tcb_levels(*listed):
    return {"info": {"tcbLevels": listed}}


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("deviation", "expected"),
    [
        ({"bundle": True}, "3"),
        *(
            ({part: status}, expected)
            for part in ("status", "module_status", "enclave_status")
            for status, expected in (
                ("OutOfDate", "2 firmware: OutOfDate"),
                ("Revoked", "0 firmware: revoked"),
            )
        ),
        ({"status": "SWHardeningNeeded"}, "2 firmware"),
        ({"status": "ConfigurationNeeded", "bundle": True}, "2 firmware"),
        (
            build_tcb_levels(build_tcb_level("UpToDate", sgx=4), build_tcb_level("OutOfDate")),
            "2 firmware: OutOfDate",
        ),
        (
            build_tcb_levels(build_tcb_level("UpToDate", pcesvn=12), build_tcb_level("Revoked", sgx=2)),
            "0 firmware",
        ),
        (build_tcb_levels(build_tcb_level("Revoked", sgx=2), build_tcb_level("UpToDate")), "3"),
        (build_tcb_levels(build_tcb_level("UpToDate", tdx=(9, 9, 2))), "3"),
        (build_tcb_levels({"tcb": {}, "tcbStatus": "UpToDate"}), "0 firmware: does not meet any"),
        *(({"info": {name: "0001"}}, "2 firmware: No TCB info") for name in ("id", "fmspc", "pceId")),
        ({"info": {"version": 4}}, "2 firmware: No TCB info"),
        ({"info": {"unknown": json.loads("[" * 20 + "]" * 20)}}, "2 firmware: No TCB info"),
        ({"info": {"unknown": '\\"' + "[" * 20}}, "3"),
        ({"identity": {"id": "QE"}}, "2 firmware: No quoting enclave identity"),
        ({"identity": {"isvprodid": 1}}, "0 firmware"),
        ({"identity": {"mrsigner": "00" * 32}}, "0 firmware"),
        ({"signer": synthetic.create_pck_signer()}, "2 firmware: No TCB info"),
        ({"revoked": [synthetic.TCB_SIGNER]}, "2 firmware: No TCB info"),
        ({"revoked": [synthetic.PCK_AUTHORITY], "bundle": True}, "0 revocation"),
        ({"t": T - 30 * DAY}, "2 firmware: valid only"),
        ({"t": T + 2 * DAY}, "2 firmware: valid only"),
        ({"t": T - 30 * DAY, "status": "Revoked"}, "0 firmware"),
    ],
    ids=lambda value: str(value)[:60],
)
def test_tdx_collateral_variants_get_expected_verdict(deviation, expected):
    assert matches_outcome(
        describe_outcome(TDX, endorsements=build_tdx_collateral(**{"t": T, **deviation})), expected
    )


def test_tier_3_requires_every_collateral_file():
    for file in TDX.endorsements:
        assert (
            verify(
                TDX,
                endorsements=tuple(endorsement for endorsement in TDX.endorsements if endorsement != file),
            ).tier
            == 2
        )
    info, *rest = TDX.endorsements
    assert describe_outcome(TDX, endorsements=(b"\xef\xbb\xbf " + info + b"\r\n", *rest)) == "3"
    assert matches_outcome(
        describe_outcome(TDX, endorsements=(info.replace(b",", b", "), *rest)), "2 firmware: unmodified"
    )


def test_collateral_must_be_signed_by_tcb_signer_under_same_root():
    signer = EcdsaSigner(synthetic.TCB_SIGNER.name, 256, "other")
    other = EcdsaSigner("other root", 256)
    for issuer, party in (
        (synthetic.PCK_AUTHORITY, signer),
        (other, signer),
        (synthetic.INTEL_ROOT, EcdsaSigner("other", 256)),
    ):
        files = (
            *build_tdx_collateral(T, signer=party),
            issuer.certify(party, synthetic.LEAF_EXTENSIONS),
            other.certify(other, synthetic.CA_EXTENSIONS),
        )
        assert matches_outcome(
            describe_outcome(TDX, endorsements=files, roots={TDX.root, other.digest}),
            "2 firmware: No TCB info",
        )


def test_uses_newest_valid_collateral():
    def get_tier_with_collateral(*arguments, **deviation):
        return verify(TDX, endorsements=TDX.endorsements + build_tdx_collateral(*arguments, **deviation)).tier

    assert get_tier_with_collateral(T - DAY, "OutOfDate") == 3
    assert get_tier_with_collateral(T + DAY, "OutOfDate") == 2
    assert get_tier_with_collateral(T + 2 * DAY, "OutOfDate") == 3
    assert get_tier_with_collateral(T - DAY, "OutOfDate", info={"tcbEvaluationDataNumber": 18}) == 2
    assert get_tier_with_collateral(T + DAY, "Revoked", signer=synthetic.create_pck_signer()) == 3


def test_rejects_tdx_signature_from_another_machine():
    other = build_tdx_evidence(NONCE, T, machine="b").quoted.report
    start = 48 + 584 + 4
    signed = slice(start + 134, start + 134 + 448)
    for part, expected in (
        (signed, "0 signature: PCK"),
        (slice(start, start + 64), "0 signature: attestation key"),
    ):
        mixed_report = bytearray(TDX.quoted.report)
        mixed_report[part] = other[part]
        assert matches_outcome(describe_outcome(alter_evidence(TDX, report=bytes(mixed_report))), expected)


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        (b"", "3"),
        (LOG + b"\xff" * 99, "3"),
        (LOG + bytes(99), "3"),
        (LOG + b"\1\0\0\0\3\0\0\0" + LOG[-62:], "3"),
        (LOG[:-1], "0 form: event log is truncated"),
        (LOG[:-70], "0 event_log: rtmr2"),
        (LOG + LOG[-70:], "0 event_log: rtmr2"),
        (LOG + b"\5" + LOG[-69:], "0 event_log: unknown register"),
        (LOG + b"\1\0\0\0\1" + bytes(11), "0 event_log: SHA-384"),
        (LOG + b"\xff" * 99 + b"\1", "0 event_log"),
        (LOG.replace(b"Event03", b"Event02"), "0 event_log: header"),
    ],
    ids=range(11),
)
def test_tdx_event_log_variants_get_expected_verdict(log, expected):
    assert matches_outcome(describe_outcome(alter_evidence(TDX, event_log=log)), expected)


def test_extracts_registers_and_events_from_tdx_quote():
    events = [(n, compute_fake_measurement(f"{n}")) for n in range(4)]
    verdict = verify(build_tdx_evidence(NONCE, T, events=events))
    values = {f"rtmr{n}": sha384(bytes(48) + digest).digest() for n, digest in events}
    assert verdict.registers == {"rtmr3": values.pop("rtmr3")}
    assert verdict.boot == {"mrtd": compute_fake_measurement("mrtd"), **values}
    assert verdict.events == {digest: f"rtmr{n}" for n, digest in events}


# Nitro


@pytest.mark.parametrize(
    ("deviation", "expected"),
    [
        ({"open_map": True}, "3"),
        ({"t": T - 3 * 3600}, "3"),
        ({"t": T - 3 * 3600 - 1}, "0 chain: expire after"),
        ({"t": T + 300}, "3"),
        ({"t": T + 301}, "0 chain: ahead"),
        ({"fields": {"timestamp": (T - 4) * 1000}}, "0 chain: valid only"),
        ({"nonce": None, "fields": {"user_data": NONCE}}, "0 nonce"),
        ({"nonce": NONCE + b"\0"}, "0 nonce"),
        ({"signer": "b"}, "0 signature"),
        ({"fields": {"cabundle": [NITRO.root_pem]}}, "0 chain: missing"),
        ({"debug": True}, "0 debug"),
        ({"pcrs": {1: bytes(32)}}, "0 form"),
        ({"fields": {"pcrs": {0: compute_fake_measurement("")}}}, "0 form"),
        ({"fields": {"digest": "SHA256"}}, "0 form"),
        ({"fields": {"certificate": b"x"}}, "0 form: cannot be parsed"),
        ({"fields": {"user_data": [[[[0]]]]}}, "0 form: CBOR"),
        ({"fields": {"user_data": bytes(65_536)}}, "0 form: not a Nitro"),
        ({"fields": {b"key": 0}}, "0 form: key"),
    ],
    ids=lambda value: str(value)[:60],
)
def test_nitro_document_variants_get_expected_verdict(deviation, expected):
    assert matches_outcome(
        describe_outcome(build_nitro_evidence(**{"nonce": NONCE, "t": T, **deviation})), expected
    )


def test_validates_nitro_document_envelope():
    report = NITRO.quoted.report
    assert describe_outcome(alter_evidence(NITRO, report=b"\xd2" + report)) == "3"
    assert matches_outcome(
        describe_outcome(alter_evidence(NITRO, report=report[:6] + b"\xa1\0\0" + report[7:])), "0 form"
    )
    assert matches_outcome(
        describe_outcome(alter_evidence(NITRO, report=report.replace(b"\x69user_data", b"\x69module_id"))),
        "0 form: duplicate",
    )
    for header in (b"\xe0", b"\xbc" + bytes(16)):
        assert matches_outcome(
            describe_outcome(alter_evidence(NITRO, report=report[:6] + header + report[7:])), "0 form: CBOR"
        )
    assert (read_document_timestamp(report), read_document_timestamp(report[:-1])) == (T, None)


def test_extracts_pcrs_from_nitro_document():
    verdict = verify(build_nitro_evidence(NONCE, T, pcrs={16: compute_fake_measurement("image")}))
    assert verdict.boot == {f"pcr{n}": compute_fake_measurement(f"pcr{n}") for n in range(3)}
    assert verdict.registers == {
        **{f"pcr{n}": bytes(48) for n in range(3, 16)},
        "pcr16": compute_fake_measurement("image"),
    }
