"""Runs the `swtpm` TPM emulator on a Unix socket, with a certificate from a test CA, for attestation tests."""

from __future__ import annotations

import shutil
import socket
import struct
import subprocess
import tempfile
import threading
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, rsa

from comity.steps.evidence.tpm import ENDORSEMENT_KEYS, PASSWORD, connect_to_tpm, encode_sized_buffer
from fake_tpm import ROOT, ManufacturerRoot
from system_tools import skip_or_fail_in_ci

OWNER = 0x40000001
PLATFORM = 0x4000000C
EVICT_CONTROL = 0x120
NV_DEFINE_SPACE = 0x12A
NV_WRITE = 0x137
PCR_EXTEND = 0x182
MISSING_SWTPM_MESSAGE = "no swtpm is on this machine: apt-get install swtpm"


@dataclass(frozen=True)
class SoftwareTpm:
    """A running TPM emulator.

    Attributes:
        root: the test CA. `root.certificate` is its certificate in DER format, and `root.digest` identifies it.
        certificate: the TPM's endorsement key certificate, or empty bytes if it has none.
    """

    path: Path
    root: ManufacturerRoot
    certificate: bytes

    @property
    def attester(self) -> str:
        """The value of `COMITY_ATTESTER` that selects this TPM."""
        return f"tpm2:{self.path}"

    def extend(self, register: int, digest: bytes) -> None:
        with connect_to_tpm(self.path) as tpm:
            tpm.execute_command(PCR_EXTEND, [register], struct.pack(">IH", 1, 0xB) + digest, PASSWORD)


@contextmanager
def run_software_tpm(
    manufacturer: str | None = "IBM",
    *,
    model: str = "swtpm",
    elliptic: bool = False,
    persistent: bool = True,
    high: bool = False,
) -> Generator[SoftwareTpm]:
    """Run a new TPM emulator. If `swtpm` isn't installed, the test is skipped, or fails in CI.

    Args:
        manufacturer: the TCG vendor ID in the certificate, such as IFX for Infineon, or `None` for no certificate.
        model: the TPM model in the certificate.
        elliptic: whether the endorsement key uses P-256 instead of RSA-2048.
        persistent: whether the TPM stores the endorsement key. If not, the client derives it from the template.
        high: whether the certificate is stored at one of TCG's high indexes, whose keys use different templates.
    """
    if not shutil.which("swtpm"):
        skip_or_fail_in_ci(MISSING_SWTPM_MESSAGE)
    with tempfile.TemporaryDirectory(prefix="swtpm-") as folder:
        path = Path(folder) / "socket"
        command = [
            "swtpm",
            "socket",
            "--tpm2",
            "--tpmstate",
            f"dir={folder}",
            "--server",
            f"type=unixio,path={path}",
        ]
        command += ["--flags", "not-need-init,startup-clear", "--log", f"file={folder}/log"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
            try:
                _wait_for_socket(path, process)
                certificate = (
                    _provision_endorsement_certificate(
                        path, manufacturer, model, elliptic=elliptic, persistent=persistent, high=high
                    )
                    if manufacturer
                    else b""
                )
                yield SoftwareTpm(path, ROOT, certificate)
            finally:
                process.kill()


def _wait_for_socket(path: Path, process: subprocess.Popen[bytes]) -> None:
    for _ in range(6000):
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(str(path)) == 0:
                return
        if process.poll() is not None:
            break
        threading.Event().wait(0.005)
    raise OSError(f"swtpm did not start: {process.args}")


def _provision_endorsement_certificate(
    path: Path, manufacturer: str, model: str, *, elliptic: bool, persistent: bool, high: bool
) -> bytes:
    """Derive the endorsement key and store its certificate in the TPM, as a manufacturer would.

    The stored certificate is padded, as it is on some chips.
    """
    index = ((0x1C00002, 0x1C0000A), (0x1C00012, 0x1C00014))[high][elliptic]
    stored, template, sizes = ENDORSEMENT_KEYS[index]
    with connect_to_tpm(path) as tpm:
        handle, public = tpm.create_primary_key(
            template + b"".join(encode_sized_buffer(bytes(size)) for size in sizes)
        )
        if elliptic:
            point = b"\4" + public[-66:-34] + public[-32:]
            key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point)
        else:
            key = rsa.RSAPublicNumbers(65537, int.from_bytes(public[-256:])).public_key()
        if persistent:
            tpm.execute_command(EVICT_CONTROL, [OWNER, handle], stored.to_bytes(4), PASSWORD)
        certificate = ROOT.issue_endorsement_certificate(key, manufacturer, model)
    write_nv_index(path, index, certificate.ljust(1000, b"\xff"))
    return certificate


def write_nv_index(path: Path, index: int, data: bytes) -> None:
    with connect_to_tpm(path) as tpm:
        space = struct.pack(">IHIHH", index, 0xB, 0x42072001, 0, len(data))
        tpm.execute_command(
            NV_DEFINE_SPACE, [PLATFORM], encode_sized_buffer(b"") + encode_sized_buffer(space), PASSWORD
        )
        tpm.execute_command(NV_WRITE, [PLATFORM, index], encode_sized_buffer(data) + bytes(2), PASSWORD)
