"""Tests attestation devices: kernel reports, simulated from recorded responses, and operator-supplied programs."""

from __future__ import annotations

import os
import select
import shutil
import struct
from pathlib import Path

import pytest

import synthetic_evidence
from comity.attestation.evidence.verdict import VerifierContext
from comity.attestation.evidence.verifying import verify_evidence
from comity.protocol.decision_inputs.evidence import HARDWARE_EVIDENCE_BYTES_MAX
from comity.protocol.errors import ConfigError
from comity.steps.evidence import devices
from comity.steps.evidence.devices import ConfigfsTsmDevice, ProgramDevice, parse_attester
from comity.steps.evidence.tpm import Tpm

NONCE = bytes(range(32))
T = 1_750_377_600


class FakeKernel:
    """Fills each new entry of its folder, as configfs does, and keeps what was written to `inblob`."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder / "report"
        self.log = folder / "CCEL"
        self.files = {}
        self.requests = []
        self.folder.mkdir()
        original_mkdir = os.mkdir

        def mkdir(path, mode):
            original_mkdir(path, mode)
            for name, content in self.files.items():
                Path(path, name).write_bytes(content)

        def rmdir(entry):
            self.requests += [
                file.read_bytes() for name in ("privlevel", "inblob") for file in entry.glob(name)
            ]
            shutil.rmtree(entry)

        monkeypatch.setattr(os, "mkdir", mkdir)
        monkeypatch.setattr(Path, "rmdir", rmdir)
        monkeypatch.setattr(devices, "EVENT_LOG", self.log)

    def quote(self, kind, report, **files):
        provider = {"snp": b"sev_guest\n", "tdx": b"tdx_guest\n"}[kind]
        self.files = {"provider": provider, "generation": b"1\n", "outblob": report, **files}
        try:
            return parse_attester(f"{kind}:{self.folder}").generate_quote(NONCE)
        finally:
            assert list(self.folder.iterdir()) == []


@pytest.fixture
def kernel(tmp_path, monkeypatch):
    return FakeKernel(tmp_path, monkeypatch)


def test_attester_setting_selects_device():
    assert parse_attester("tpm2") == Tpm(Path("/dev/tpmrm0"))
    assert parse_attester("tpm2:a:b\n") == Tpm(Path("a:b"))
    assert parse_attester("snp") == ConfigfsTsmDevice("snp", Path("/sys/kernel/config/tsm/report"))
    assert parse_attester(f"tdx:{__file__}") == ProgramDevice("tdx", __file__)
    assert parse_attester("tdx:here") == ConfigfsTsmDevice("tdx", Path("here"))
    for kind in ("nitro", "snp_vtpm"):
        assert parse_attester(f"{kind}:my program") == ProgramDevice(kind, "my program")
    assert (
        parse_attester("nitro:absent").get_identity()
        == parse_attester("snp:absent").get_identity()
        == (b"", b"")
    )
    for text in ("", "tpm", "tpm2:", "snp:", "nitro", "snp_vtpm:"):
        with pytest.raises(ConfigError, match="Invalid COMITY_ATTESTER value"):
            parse_attester(text)


def test_guest_under_svsm_requests_its_own_privilege_level(kernel):
    assert kernel.quote("snp", b"report", privlevel_floor=b"2\n", generation=b"2\n").report == b"report"
    assert kernel.requests[0] == b"2"


def test_recorded_snp_report_includes_certificates_and_verifies(kernel, vectors):
    report, *files = (
        (vectors / "snp" / name).read_bytes()
        for name in ("milan2_report.bin", "milan2_vcek.der", "milan_cert_chain.pem")
    )
    rows = [(120, len(files[0])), (120 + len(files[0]), len(files[1])), (120, 10**6)]
    table = b"".join(struct.pack("<16sII", b"guid", *row) for row in rows) + bytes(24)
    table += struct.pack("<16sII", b"after the end", 120, 1) + b"".join(files)
    quoted = kernel.quote("snp", report, auxblob=table)
    assert kernel.requests == [NONCE + bytes(32)]
    assert quoted.certificates == tuple(files)
    assert verify_evidence("snp", quoted, VerifierContext(T)).tier == 3
    assert kernel.quote("snp", report).certificates == ()


def test_recorded_tdx_quote_verifies_without_event_log(kernel, vectors):
    quoted = kernel.quote("tdx", (vectors / "tdx/dcap_quote.dat").read_bytes())
    collateral = (vectors / "tdx/dcap_quote_collateral.json").read_bytes()
    assert (
        quoted.event_log,
        verify_evidence("tdx", quoted, VerifierContext(T, None, (collateral,))).tier,
    ) == (b"", 3)


@pytest.mark.parametrize("padding", [b"\xff", b"\0"])
def test_event_log_padding_is_stripped_and_invalid_log_is_dropped(kernel, padding):
    def build_log(size):
        event = struct.pack("<IIIH48sI", 1, 4, 1, 0xC, bytes(48), size) + padding * size
        return synthetic_evidence.build_event_log(synthetic_evidence.BOOT_EVENTS) + event

    for written, read in (
        (build_log(4).ljust(262_144, padding), build_log(4)),
        (build_log(4), build_log(4)),
        (build_log(4)[:-1], b""),
        (build_log(HARDWARE_EVIDENCE_BYTES_MAX - 2000), b""),
        (b"junk", b""),
    ):
        kernel.log.write_bytes(written)
        assert kernel.quote("tdx", bytes(5000)).event_log == read


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"provider": b"tdx_guest\n"}, "unexpected provider 'tdx_guest'"),
        ({"generation": b"2\n"}, "Another process wrote"),
        ({"outblob": b""}, "is empty"),
        ({"outblob": bytes(HARDWARE_EVIDENCE_BYTES_MAX)}, "exceeds 65536 bytes"),
    ],
)
def test_invalid_kernel_response_raises_descriptive_error(kernel, files, message):
    with pytest.raises(ConfigError, match=message):
        kernel.quote("snp", b"report", **files)


@pytest.mark.parametrize("advice", ["No such file.*the tdx_guest module", "root.*tdx:PROGRAM"])
def test_missing_report_directory_error_suggests_fixes(tmp_path, advice):
    with pytest.raises(ConfigError, match=advice):
        parse_attester(f"tdx:{tmp_path}/absent").generate_quote(NONCE)


def create_program_attester(folder, script):
    path = folder / "my program; true"
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o700)
    return parse_attester(f"nitro:{path}")


def test_program_receives_nonce_and_prints_evidence(tmp_path):
    assert (
        create_program_attester(tmp_path, 'printf "$# $1"').generate_quote(NONCE).report
        == f"1 {NONCE.hex()}".encode()
    )


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo half; exit 3", "it exited with status 3"),
        ("true", "is empty"),
        ("yes", "exceeds 65536 bytes"),
        ("exec >&-; sleep 60", "timed out"),
    ],
)
def test_failing_program_raises_descriptive_error(tmp_path, monkeypatch, script, message):
    monkeypatch.setattr(devices, "PROGRAM_TIMEOUT_S", 0.2 if "time" in message else 30)
    with pytest.raises(ConfigError, match=message):
        create_program_attester(tmp_path, script).generate_quote(NONCE)


def test_missing_program_error_includes_path(tmp_path):
    with pytest.raises(ConfigError, match=r"absent returned no evidence: No such file"):
        parse_attester(f"snp_vtpm:{tmp_path}/absent").generate_quote(NONCE)


@pytest.mark.slow
def test_timeout_kills_program_and_its_children(tmp_path, monkeypatch):
    monkeypatch.setattr(devices, "PROGRAM_TIMEOUT_S", 0.3)
    os.mkfifo(tmp_path / "pipe")
    descriptor = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    with pytest.raises(ConfigError, match="timed out"):
        create_program_attester(tmp_path, f"sleep 60 3>{tmp_path}/pipe & wait").generate_quote(NONCE)
    select.select([descriptor], [], [], 5)
    assert os.read(descriptor, 1) == b""  # While a writer lives, this raises.
    os.close(descriptor)
