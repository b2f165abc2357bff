"""Parses `COMITY_ATTESTER` and obtains hardware attestation evidence for this machine.

The evidence comes from a TPM, from the Linux kernel (SNP or TDX), or from a program that the operator provides. Every
failure raises `ConfigError`. This module doesn't verify evidence.
"""

from __future__ import annotations

import errno
import os
import signal
import struct
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Final, Protocol

from msgspec.structs import replace

from comity.protocol.decision_inputs.evidence import HARDWARE_EVIDENCE_BYTES_MAX, Hardware, HardwareEvidence
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import encode
from comity.steps.evidence.tpm import Tpm, read_with_deadline

PROGRAM_TIMEOUT_S: Final = 60.0
TSM_REPORT_DIR: Final = "/sys/kernel/config/tsm/report"
EVENT_LOG: Final = Path("/sys/firmware/acpi/tables/data/CCEL")
PROVIDERS: Final = {"snp": "sev_guest", "tdx": "tdx_guest"}
DIGEST_BYTES: Final = {0x4: 20, 0xB: 32, 0xC: 48, 0xD: 64, 0x12: 32}
"""The size of a digest in an event log, keyed by TCG algorithm ID."""


class AttestationDevice(Protocol):
    kind: Hardware

    def get_identity(self) -> tuple[bytes, bytes]:
        """Return what identifies a TPM: its manufacturer's (endorsement) certificate and its attestation key.

        The key is the public part, encoded as a `TPMT_PUBLIC` structure. Either value may be empty.
        """
        ...

    def generate_quote(self, nonce: bytes, wrapped: Sequence[bytes] = ()) -> HardwareEvidence:
        """Return attestation evidence that contains the verifier's challenge, `nonce`.

        `wrapped` lists secrets that were encrypted for a TPM. If this device is a TPM, the evidence also includes the
        plaintext of each secret that the TPM can decrypt.
        """
        ...


def parse_attester(text: str, certificate: str = "") -> AttestationDevice:
    """Return the attestation device that a `COMITY_ATTESTER` value specifies, without opening the device.

    `certificate` is the file path from `COMITY_TPM_CERTIFICATE`.
    """
    kind, colon, location = text.strip().partition(":")
    if kind == "tpm2" and (location or not colon):
        return Tpm(
            Path(location or "/dev/tpmrm0"), certificate_file=Path(certificate) if certificate else None
        )
    if kind in ("snp", "tdx") and location and Path(location).is_file():
        return ProgramDevice("snp" if kind == "snp" else "tdx", location)
    if kind in ("snp", "tdx") and (location or not colon):
        return ConfigfsTsmDevice("snp" if kind == "snp" else "tdx", Path(location or TSM_REPORT_DIR))
    if kind in ("nitro", "snp_vtpm") and location:
        return ProgramDevice("nitro" if kind == "nitro" else "snp_vtpm", location)
    raise ConfigError(
        f"Invalid COMITY_ATTESTER value {text!r}. Set it to tpm2, snp, or tdx (each with an optional :PATH),"
        " or to nitro:PROGRAM, snp_vtpm:PROGRAM, snp:PROGRAM, or tdx:PROGRAM."
    )


@dataclass
class ConfigfsTsmDevice:
    """An attestation device that gets a confidential VM's reports through the Linux configfs-tsm interface."""

    kind: Hardware
    folder: Path

    def get_identity(self) -> tuple[bytes, bytes]:
        return b"", b""

    def generate_quote(self, nonce: bytes, wrapped: Sequence[bytes] = ()) -> HardwareEvidence:  # noqa: ARG002
        try:
            entry = Path(tempfile.mkdtemp(prefix="comity-", dir=self.folder))
            try:
                evidence = self._request_report(entry, nonce)
            finally:
                with suppress(OSError):
                    entry.rmdir()
        except OSError as error:
            raise ConfigError(
                f"Cannot get an attestation report from {self.folder}: {error.strerror}."
                f" COMITY_ATTESTER={self.kind} requires a confidential VM with Linux 6.7 or later, the"
                f" {PROVIDERS[self.kind]} module, a mounted configfs, and root privileges. To run as another"
                f" user, specify a privileged helper program with COMITY_ATTESTER={self.kind}:PROGRAM."
            ) from error
        evidence_with_log = replace(evidence, event_log=_read_event_log()) if self.kind == "tdx" else evidence
        return _validate_evidence_size(
            evidence_with_log if len(encode(evidence_with_log)) <= HARDWARE_EVIDENCE_BYTES_MAX else evidence,
            self.folder,
        )

    def _request_report(self, entry: Path, nonce: bytes) -> HardwareEvidence:
        provider = _read_limited(entry / "provider").decode(errors="replace").strip()
        if provider != PROVIDERS[self.kind]:
            raise OSError(
                errno.ENODEV,
                f"the kernel reports an unexpected provider {provider[:40]!r} for attestation reports",
            )
        # Under an SVSM, a guest may request a report only for its own privilege level or a higher-numbered one.
        floor = (
            _read_limited(entry / "privlevel_floor").strip() if (entry / "privlevel_floor").exists() else b"0"
        )
        if floor != b"0":
            (entry / "privlevel").write_bytes(floor)
        (entry / "inblob").write_bytes(nonce.ljust(64, b"\0"))
        report = _read_limited(entry / "outblob")
        table = (
            _read_limited(entry / "auxblob") if self.kind == "snp" and (entry / "auxblob").exists() else b""
        )
        if _read_limited(entry / "generation").strip() != (b"1" if floor == b"0" else b"2"):
            raise ConfigError(
                f"Another process wrote to {entry} while the attestation report was being generated. Stop"
                " that process."
            )
        return HardwareEvidence(report=report, certificates=_parse_certificate_table(table))


def _read_limited(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(HARDWARE_EVIDENCE_BYTES_MAX + 1)


def _parse_certificate_table(table: bytes) -> tuple[bytes, ...]:
    """Return the certificates in an AMD certificate table.

    Each row contains a GUID, an offset, and a size. An all-zero GUID ends the table.
    """
    certificates: list[bytes] = []
    for row in range(min(16, len(table) // 24)):
        guid, offset, size = struct.unpack_from("<16sII", table, 24 * row)
        if not any(guid):
            break
        if size and offset + size <= len(table):
            certificates.append(table[offset : offset + size])
    return tuple(certificates)


def _read_event_log() -> bytes:
    """Return the boot event log without its padding, or empty bytes if the log can't be read.

    The events are parsed to find the end of the log, because the last bytes of an event may look like padding.
    """
    with suppress(OSError, KeyError, struct.error):
        log = _read_limited(EVENT_LOG)
        end = 32 + struct.unpack_from("<I", log, 28)[0]
        while log[end : end + 8].strip(b"\xff") and any(log[end : end + 8]):
            (digests,) = struct.unpack_from("<I", log, end + 8)
            end += 12
            for _ in range(digests):
                end += 2 + DIGEST_BYTES[struct.unpack_from("<H", log, end)[0]]
            end += 4 + struct.unpack_from("<I", log, end)[0]
        return log[:end] if end <= len(log) else b""
    return b""


@dataclass
class ProgramDevice:
    """An attestation device that runs a program provided by the operator.

    The program receives the hex-encoded nonce as its only argument and prints the evidence.
    """

    kind: Hardware
    program: str

    def get_identity(self) -> tuple[bytes, bytes]:
        return b"", b""

    def generate_quote(self, nonce: bytes, wrapped: Sequence[bytes] = ()) -> HardwareEvidence:  # noqa: ARG002
        try:
            return _validate_evidence_size(HardwareEvidence(report=self._run_program(nonce)), self.program)
        except (OSError, subprocess.TimeoutExpired) as error:
            reason = error.strerror if isinstance(error, OSError) else "it timed out"
            raise ConfigError(
                f"The COMITY_ATTESTER program {self.program} returned no evidence: {reason}. The program"
                " must accept the hex-encoded nonce as its only argument, print the evidence, and exit with"
                f" status 0 within {PROGRAM_TIMEOUT_S:g} s."
            ) from error

    def _run_program(self, nonce: bytes) -> bytes:
        deadline = time.monotonic() + PROGRAM_TIMEOUT_S
        output = b""
        argv = [self.program, nonce.hex()]
        child = subprocess.Popen(argv, stdin=DEVNULL, stdout=PIPE, process_group=0)  # noqa: S603
        with child:
            try:
                while child.stdout and (
                    chunk := read_with_deadline(deadline, child.stdout.fileno(), HARDWARE_EVIDENCE_BYTES_MAX)
                ):
                    if len(output := output + chunk) > HARDWARE_EVIDENCE_BYTES_MAX:
                        return output
                if status := child.wait(deadline - time.monotonic()):
                    raise OSError(errno.EIO, f"it exited with status {status}")
                return output
            finally:
                if child.returncode is None:
                    os.killpg(child.pid, signal.SIGKILL)


def _validate_evidence_size(evidence: HardwareEvidence, source: Path | str) -> HardwareEvidence:
    if not evidence.report or len(encode(evidence)) > HARDWARE_EVIDENCE_BYTES_MAX:
        problem = f"exceeds {HARDWARE_EVIDENCE_BYTES_MAX} bytes" if evidence.report else "is empty"
        raise ConfigError(
            f"The evidence from {source} {problem}. Check that COMITY_ATTESTER points to the right source."
        )
    return evidence
