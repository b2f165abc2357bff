"""A TPM 2.0 client for a Linux device or an swtpm socket, which leaves no objects loaded in the TPM.

See docs/spec/tpm.md.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import os
import re
import select
import socket
import struct
import time
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from itertools import takewhile
from pathlib import Path
from typing import Final

from comity.protocol.decision_inputs.evidence import PCRS, Hardware, HardwareEvidence
from comity.protocol.errors import ConfigError
from comity.protocol.limits import MEMBERS_MAX

COMMAND_TIMEOUT_S: Final = 120.0
"""The timeout for one TPM command. A chip can take a minute to derive an RSA key."""
RETRY_INTERVAL_S: Final = 0.02
MESSAGE_BYTES_MAX: Final = 4096
WRAPPED_BYTES_MAX: Final = 512
QUOTES_MAX: Final = 5

# Handles and response codes, from part 2 of the TPM 2.0 Library.
NULL = 0x40000007
PASSWORD = 0x40000009
ENDORSEMENT = 0x4000000B
BUSY_CODES: Final = (0x908, 0x90A, 0x922)
NO_SUCH_HANDLE: Final = 0x18B
OUT_OF_MEMORY_CODES: Final = {0x902: 0x80000000, 0x903: 0x02000000}
"""The error codes for running out of key slots or session slots, each mapped to the first handle of that kind."""
ERROR_ADVICE: Final = {
    0x100: "Start the TPM first. For swtpm, use `--flags not-need-init,startup-clear`.",
    0x185: "Enable the endorsement hierarchy in the machine's firmware.",
    0x9A2: "Clear the endorsement hierarchy's password with `tpm2_changeauth -c e`.",
}

ATTESTATION_KEY: Final = bytes.fromhex("0023 000b 00050472 0000 0010 0018 000b 0003 0010 0000 0000")
"""The template of a restricted signing key that can't leave the TPM: ECDSA on P-256 with SHA-256, with no lockout."""
_LOW_RANGE_TEMPLATE: Final = (
    "000b 000300b2 0020 837197674484b3f81a90cc8d46a5d724fd52d76e06520b64f2a1da1b331469aa 0006 0080 0043 0010"
)
_HIGH_RANGE_TEMPLATE: Final = (
    "000b 000300f2 0020 ca3d0a99a2b93906f7a3342414efcfb3a385d44cd1fd459089d19b5071c0b7a0 0006 0080 0043 0010"
)
LOW_RSA = 0x1C00002
LOW_ECC = 0x1C0000A
HIGH_RANGE_START = 0x1C00012
CHAIN_INDEXES: Final = range(0x1C00100, 0x1C00108)
"""The NV indexes in which Intel TPMs store concatenated CA certificates that aren't available anywhere else."""
ENDORSEMENT_KEYS: Final = {
    LOW_RSA: (0x81010001, bytes.fromhex(f"0001 {_LOW_RANGE_TEMPLATE} 0800 00000000"), (256,)),
    LOW_ECC: (0x81010002, bytes.fromhex(f"0023 {_LOW_RANGE_TEMPLATE} 0003 0010"), (32, 32)),
    HIGH_RANGE_START: (0x81010001, bytes.fromhex(f"0001 {_HIGH_RANGE_TEMPLATE} 0800 00000000"), (0,)),
    0x1C00014: (0x81010002, bytes.fromhex(f"0023 {_HIGH_RANGE_TEMPLATE} 0003 0010"), (0, 0)),
}
"""The usual key handle, the TCG template, and the sizes of the template's key fields, keyed by certificate NV index."""


class TpmCommandCode(IntEnum):
    CreatePrimary = 0x131
    ActivateCredential = 0x147
    NV_Read = 0x14E
    PolicySecret = 0x151
    Quote = 0x158
    FlushContext = 0x165
    NV_ReadPublic = 0x169
    ReadPublic = 0x173
    StartAuthSession = 0x176
    GetCapability = 0x17A
    PCR_Read = 0x17E


class TpmCommandError(ConfigError):
    """Raised when the TPM responds to a command with an error code."""

    def __init__(self, path: Path, command: int, code: int) -> None:
        advice = ERROR_ADVICE.get(code, f"To decode it, run `tpm2_rc_decode {code:#x}`.")
        name = next((known.name for known in TpmCommandCode if known == command), hex(command))
        super().__init__(f"The TPM at {path} rejected {name} with error code {code:#x}. {advice}")
        self.code = code


def encode_sized_buffer(data: bytes) -> bytes:
    return struct.pack(">H", len(data)) + data


def parse_sized_buffer(data: bytes) -> bytes:
    """Return the content of the length-prefixed field at the start of `data`."""
    return bytes(struct.unpack_from(f">H{int.from_bytes(data[:2])}s", data)[1])


def read_with_deadline(deadline: float, descriptor: int, size: int) -> bytes:
    """Read up to `size` bytes from a device, socket, or pipe, or raise `TimeoutError` at the deadline."""
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    if not poller.poll(max(0.0, deadline - time.monotonic()) * 1000):
        raise TimeoutError(errno.ETIMEDOUT, "timed out waiting for a response")
    return os.read(descriptor, size)


class TpmConnection:
    """An open connection to a TPM. Its keys and sessions are flushed when `exit_stack` closes."""

    def __init__(self, path: Path, descriptor: int) -> None:
        self.path = path
        self.descriptor = descriptor
        self.exit_stack = ExitStack()
        self.handles: set[int] = set()
        self.is_awaiting_response = False

    def send_request(self, request: bytes, deadline: float) -> bytes:
        if self.is_awaiting_response:
            raise OSError(errno.EIO, "an earlier command is still waiting for a response")
        self.is_awaiting_response = True
        os.write(self.descriptor, request)
        response = b""
        malformed = OSError(errno.EPROTO, "the response is not a valid TPM 2.0 response")
        while len(response) < (size := max(10, int.from_bytes(response[2:6]))):
            if size > MESSAGE_BYTES_MAX:
                raise malformed
            chunk = read_with_deadline(deadline, self.descriptor, MESSAGE_BYTES_MAX)
            if not chunk:
                raise malformed
            response += chunk
        self.is_awaiting_response = False
        return response

    def execute_command(
        self, command: int, handles: Sequence[int], body: bytes = b"", *sessions: int
    ) -> bytes:
        """Send a command to the TPM, and return the response without its header.

        If `sessions` are given, the response parameters are preceded by their size.
        """
        auth_area = b"".join(struct.pack(">IHBH", session, 0, 1, 0) for session in sessions)
        auth_area = struct.pack(">I", len(auth_area)) + auth_area if sessions else b""
        body = struct.pack(f">I{len(handles)}I", command, *handles) + auth_area + body
        request = struct.pack(">HI", 0x8002 if sessions else 0x8001, 6 + len(body)) + body
        deadline = time.monotonic() + COMMAND_TIMEOUT_S
        while code := int.from_bytes((response := self.send_request(request, deadline))[6:10]):
            if time.monotonic() > deadline or not (code in BUSY_CODES or self.flush_orphaned_handles(code)):
                raise TpmCommandError(self.path, command, code)
            time.sleep(RETRY_INTERVAL_S)
        return response[10:]

    def flush_orphaned_handles(self, code: int) -> bool:
        """Recover from a TPM's out-of-memory error by freeing keys or sessions that a killed process left behind.

        `code` is the TPM's error code. Return whether anything was freed. This is done only for the swtpm emulator,
        where it is safe because the emulator is serving no other connection.
        """
        if code not in OUT_OF_MEMORY_CODES or not self.path.is_socket():
            return False
        payload = self.execute_command(
            TpmCommandCode.GetCapability, (), struct.pack(">III", 1, OUT_OF_MEMORY_CODES[code], 64)
        )[9:]
        orphaned_handles = {handle for (handle,) in struct.iter_unpack(">I", payload)} - self.handles
        for handle in orphaned_handles:
            self.flush_handle(handle)
        return bool(orphaned_handles)

    def flush_handle(self, handle: int) -> None:
        self.handles.discard(handle)
        with suppress(OSError, TpmCommandError):
            self.execute_command(TpmCommandCode.FlushContext, [handle])

    def track_handle(self, response: bytes, exit_stack: ExitStack) -> int:
        handle = int.from_bytes(response[:4])
        self.handles.add(handle)
        exit_stack.callback(self.flush_handle, handle)
        return handle

    def create_primary_key(self, template: bytes) -> tuple[int, bytes]:
        """Derive a primary key in the TPM's endorsement hierarchy, and return its handle and its `TPMT_PUBLIC`."""
        body = encode_sized_buffer(bytes(4)) + encode_sized_buffer(template) + bytes(6)
        response = self.execute_command(TpmCommandCode.CreatePrimary, [ENDORSEMENT], body, PASSWORD)
        return self.track_handle(response, self.exit_stack), parse_sized_buffer(response[8:])

    def read_nv_index(self, index: int) -> bytes:
        """Return the content of a TPM nonvolatile (NV) index, or empty bytes if the index doesn't exist."""
        try:
            size = int.from_bytes(
                parse_sized_buffer(self.execute_command(TpmCommandCode.NV_ReadPublic, [index]))[-2:]
            )
        except TpmCommandError as error:
            if error.code != NO_SUCH_HANDLE:
                raise
            return b""
        data = b""
        for offset in range(0, min(size, MESSAGE_BYTES_MAX), 512):
            part = struct.pack(">HH", min(512, size - offset), offset)
            data += parse_sized_buffer(
                self.execute_command(TpmCommandCode.NV_Read, [index, index], part, PASSWORD)[4:]
            )
        return data

    def read_endorsement_certificate(self) -> tuple[int, bytes]:
        """Return the NV index of the TPM's first endorsement certificate, and that certificate without padding."""
        for index in ENDORSEMENT_KEYS:
            if (data := self.read_nv_index(index)).startswith(b"\x30\x82"):
                return index, data[: 4 + int.from_bytes(data[2:4])]
        return 0, b""

    def read_ca_certificates(self) -> bytes:
        """Return the concatenated CA certificates stored in the TPM, which may not be available anywhere else."""
        with suppress(TpmCommandError):
            return b"".join(takewhile(bool, map(self.read_nv_index, CHAIN_INDEXES)))
        return b""

    def load_endorsement_key(self, index: int, certificate: bytes) -> int:
        handle, template, sizes = ENDORSEMENT_KEYS[index]
        with suppress(TpmCommandError):
            public = parse_sized_buffer(self.execute_command(TpmCommandCode.ReadPublic, [handle]))
            if public.startswith(template) and public[-32:] in certificate:
                return handle
        return self.create_primary_key(
            template + b"".join(encode_sized_buffer(bytes(size)) for size in sizes)
        )[0]

    def unwrap_secret(
        self, key: int, endorsement_key: int, wrapped: bytes, *, is_high_range: bool
    ) -> bytes | None:
        """Decrypt a secret with the TPM's `ActivateCredential` command, or return `None` if the TPM rejects it.

        The command uses the TPM's endorsement key, and needs authorization to do so. How it is authorized depends on
        where the TPM stores the key's certificate:

        - In the high range of nonvolatile storage indexes (`is_high_range`): an empty password is enough.
        - Anywhere else: this method starts a TPM policy session.
        """
        with ExitStack() as session_cleanup:
            session = PASSWORD
            if not is_high_range:
                policy = encode_sized_buffer(os.urandom(16)) + bytes.fromhex("0000 01 0010 000b")
                session = self.track_handle(
                    self.execute_command(TpmCommandCode.StartAuthSession, [NULL, NULL], policy),
                    session_cleanup,
                )
                self.execute_command(TpmCommandCode.PolicySecret, [ENDORSEMENT, session], bytes(10), PASSWORD)
            with suppress(TpmCommandError):
                keys = [key, endorsement_key]
                return parse_sized_buffer(
                    self.execute_command(TpmCommandCode.ActivateCredential, keys, wrapped, PASSWORD, session)[
                        4:
                    ]
                )
        return None

    def read_pcrs(self) -> bytes:
        values = b""
        for pcr_batch in (PCRS[:8], PCRS[8:]):  # One response contains at most eight PCRs.
            payload = self.execute_command(TpmCommandCode.PCR_Read, (), _encode_pcr_selection(pcr_batch))[18:]
            values += b"".join(payload[at + 2 : at + 34] for at in range(0, len(payload), 34))
        if len(values) != 32 * len(PCRS):
            raise ConfigError(
                f"The TPM at {self.path} has no SHA-256 PCR bank (the set of registers that store boot"
                " measurements). Enable it in the firmware."
            )
        return values


def _encode_pcr_selection(registers: Sequence[int]) -> bytes:
    return bytes.fromhex("00000001 000b 03") + sum(1 << number for number in registers).to_bytes(3, "little")


def _open_device(path: Path) -> int:
    """Open the TPM and return its file descriptor, waiting while other processes are using it."""
    deadline = time.monotonic() + COMMAND_TIMEOUT_S
    while True:
        try:
            if path.is_socket():
                with socket.socket(socket.AF_UNIX) as stream:
                    stream.settimeout(COMMAND_TIMEOUT_S)
                    stream.connect(str(path))
                    return stream.detach()
            if path.exists() and not path.is_char_device():
                raise OSError(errno.ENODEV, "it is neither a device nor a socket")
            return os.open(path, os.O_RDWR | os.O_NONBLOCK)
        except OSError as error:
            if error.errno not in (errno.EAGAIN, errno.EBUSY) or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)


@contextmanager
def connect_to_tpm(path: Path) -> Generator[TpmConnection]:
    try:
        connection = TpmConnection(path, _open_device(path))
        connection.exit_stack.callback(os.close, connection.descriptor)
        with connection.exit_stack:
            yield connection
    except (OSError, struct.error) as error:
        reason = error.strerror if isinstance(error, OSError) else "its response was truncated"
        raise ConfigError(
            f"Cannot use the TPM at {path}: {reason}. Set COMITY_ATTESTER=tpm2:PATH to a TPM 2.0 device or"
            " to the socket of a running swtpm. The current user needs read and write access to it, usually"
            " through the `tss` group."
        ) from error


def _read_certificate(file: Path) -> tuple[int, bytes]:
    """Read a file that contains the certificate that a TPM's manufacturer issued for the TPM's endorsement key.

    Return a storage index and the certificate in DER format. The index is the standard location of such a certificate
    in a TPM's nonvolatile memory, which depends on the key type (RSA or P-256).
    """
    try:
        with file.open("rb") as stream:
            data = stream.read(4 * MESSAGE_BYTES_MAX)
        if block := re.search(rb"-----BEGIN CERTIFICATE-----([^-]+)", data.replace(b"\0", b"")):
            data = base64.b64decode(block[1])
    except (OSError, ValueError) as error:
        raise ConfigError(f"Cannot read COMITY_TPM_CERTIFICATE={file}: {error}") from error
    # Identify the key type by its OID: `rsaEncryption`, or the P-256 curve.
    for index, algorithm in ((LOW_RSA, "06092a864886f70d010101"), (LOW_ECC, "06082a8648ce3d030107")):
        if data.startswith(b"\x30\x82") and bytes.fromhex(algorithm) in data:
            return index, data[: 4 + int.from_bytes(data[2:4])]
    raise ConfigError(
        f"COMITY_TPM_CERTIFICATE={file} must be a DER or PEM certificate for an RSA or P-256 key."
    )


@dataclass
class Tpm:
    """An attestation device backed by the TPM at `path`.

    Each call opens its own connection, so that several processes can share the TPM.
    """

    path: Path
    kind: Hardware = "tpm2"
    certificate_file: Path | None = None

    def _get_endorsement_certificate(self, tpm: TpmConnection) -> tuple[int, bytes]:
        return (
            _read_certificate(self.certificate_file)
            if self.certificate_file
            else tpm.read_endorsement_certificate()
        )

    def get_identity(self) -> tuple[bytes, bytes]:
        with connect_to_tpm(self.path) as tpm:
            return self._get_endorsement_certificate(tpm)[1], tpm.create_primary_key(ATTESTATION_KEY)[1]

    def generate_quote(self, nonce: bytes, wrapped: Sequence[bytes] = ()) -> HardwareEvidence:
        with connect_to_tpm(self.path) as tpm:
            index, certificate = self._get_endorsement_certificate(tpm)
            key, public = tpm.create_primary_key(ATTESTATION_KEY)
            unwrapped_secrets: list[bytes | None] = []
            if certificate and wrapped:
                parent = tpm.load_endorsement_key(index, certificate)
                valid_blobs = (blob for blob in wrapped if len(blob) <= WRAPPED_BYTES_MAX)
                unwrapped_secrets = [
                    tpm.unwrap_secret(key, parent, blob, is_high_range=index >= HIGH_RANGE_START)
                    for blob in valid_blobs
                ]
            certificates = (
                tuple(filter(None, (certificate, tpm.read_ca_certificates()))) if certificate else ()
            )
            for _ in range(QUOTES_MAX):
                registers = tpm.read_pcrs()
                response = tpm.execute_command(
                    TpmCommandCode.Quote,
                    [key],
                    encode_sized_buffer(nonce) + b"\x00\x10" + _encode_pcr_selection(PCRS),
                    PASSWORD,
                )
                report = parse_sized_buffer(response[4:])
                if report.endswith(hashlib.sha256(registers).digest()):
                    return HardwareEvidence(
                        report=report,
                        certificates=certificates,
                        signature=response[6 + len(report) : 4 + int.from_bytes(response[:4])],
                        key=public,
                        registers=registers,
                        secrets=tuple(secret for secret in unwrapped_secrets if secret is not None)[
                            :MEMBERS_MAX
                        ],
                    )
        raise ConfigError(
            f"The measurement registers (PCRs) of the TPM at {self.path} changed during all {QUOTES_MAX}"
            " attempts to get a signed report of their values. Stop the program that is updating them, or"
            " try again later."
        )
