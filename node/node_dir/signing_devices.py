"""Signs with keys that are addressed as `pkcs11:` or `command:`, handling address parsing, PINs, and timeouts.

These keys are not stored in a file. They are either in a PKCS#11 token (RFC 7512) or behind a command that signs its
standard input. Each signature is produced by a subprocess with a timeout, and is verified before it is used. Messages
never include a full address, because the user may have put a secret in it.
"""

from __future__ import annotations

import base64
import getpass
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final, TypeAlias
from urllib.parse import unquote_to_bytes

from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from comity.attestation.authority.signing import P256, compute_key_id, normalize_to_low_s, verify_signature
from comity.node.messages.escaping import escape_invisible
from comity.node.node_dir.keystore import load_public_key
from comity.node.node_dir.private_files import read_private_file
from comity.node.node_dir.stdin_key import STDIN_KEY
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ComityError, ConfigError, DeviceError

PIN_VARIABLE: Final = "COMITY_PIN"
"""The PIN of the PKCS#11 token that holds the organization's key."""
TIMEOUT_VARIABLE: Final = "COMITY_KEY_TIMEOUT_S"
"""Seconds that a token or a key service may take for one signature. Default: 60."""
TIMEOUT_S: Final = 60
"""Default timeout for one signature, in seconds. A person may have to touch the token or approve the request."""
WAIT_NOTICE_AFTER_S: Final = 2
"""Seconds after which the command prints that it is still waiting. A token or key service is usually faster."""
OUTPUT_BYTES_MAX: Final = 65_536
"""Maximum output size of a signing program. A signature takes about 100 bytes, and the rest allows for warnings."""
PIN_BYTES_MAX: Final = 1_024
"""Maximum PIN length. Some tokens accept a username and password as the PIN."""
_PKCS11_PATH_ATTRIBUTES: Final = (
    "token",
    "manufacturer",
    "model",
    "serial",
    "slot-id",
    "object",
    "id",
    "type",
)
_PKCS11_QUERY_ATTRIBUTES: Final = ("module-path", "pin-source")
_ADDRESS_LIKE_PATTERN: Final = re.compile(r"$|\s*[A-Za-z][\w+-]*:|(?!\./).*([?;]| --?\w)")
"""Matches an empty string, a URI scheme, or text that looks like a key address or command without its scheme."""
_ADDRESS_FORMATS: Final = (
    "pkcs11:token=NAME;object=NAME?module-path=FILE or command:PROGRAM ARGUMENTS?public-key=FILE"
)


class SigningDevice:
    """A signer whose key is in a PKCS#11 token or behind an external signing command.

    After one failure, it makes no further attempts, so an incorrect PIN uses up only one of the token's tries.

    Args:
        folder: The base directory for relative paths in the address. Defaults to the current directory.
        public: The public key, if it is already known.

    Raises:
        `ConfigError`: if the address is malformed.
    """

    def __init__(self, address: str, folder: Path | None = None, public: PublicKey | None = None) -> None:
        self.address = address
        self.folder = folder or Path.cwd()
        self._public = public
        self._pin: str | None = None
        self._is_checked = False
        self._failure: ComityError | None = None
        scheme, _, rest = address.partition(":")
        rest, *files = re.split(r"[?&]public-key=", rest, maxsplit=1)
        self._command_args: list[str] = []
        if scheme.lower() == "pkcs11":
            path, _, query = rest.partition("?")
            self._path = _parse_pkcs11_attributes(path, ";", _PKCS11_PATH_ATTRIBUTES)
            self._query = _parse_pkcs11_attributes(query, "&", _PKCS11_QUERY_ATTRIBUTES)
            self.name = f"pkcs11:{path}"
            is_complete = bool(self._query.get("module-path"))
        else:
            with suppress(ValueError):
                self._command_args = shlex.split(rest)
            self.name = f"command:{''.join(self._command_args[:1])}"
            is_complete = scheme == "command" and bool(self._command_args and files)
        if not is_complete:
            raise ConfigError(
                f"Invalid key address. Expected {_ADDRESS_FORMATS}. If you meant a new key file, start the path with"
                " `./`."
            )
        if files and public is None:
            self._public = load_public_key(self.folder / Path(files[0]).expanduser())

    @property
    def public_key(self) -> PublicKey:
        if self._public is None:
            response = self._call_pkcs11_helper(None)
            self._public = PublicKey(suite=response["suite"], value=bytes.fromhex(response["public"]))
        return self._public

    @property
    def key_id(self) -> bytes:
        return compute_key_id(self.public_key)

    def sign(self, message: bytes) -> bytes:
        """Sign a message with the device, and verify the signature before returning it.

        Raises:
            `ConfigError`: if the address or PIN is incorrect, or the signature does not match the public key.
            `DeviceError`: if the device is unavailable, fails, or times out.
        """
        if self._failure is not None:
            raise self._failure
        try:
            key = self.public_key
            for signature in _decode_signature_candidates(self._request_signature(message), key):
                if verify_signature(key, message, signature):
                    return signature
            raise ConfigError(
                f"{self.name}: the output is not a valid signature by key {self.key_id.hex()[:16]}. Check"
                " that you specified the correct public key. A signing command must print only the"
                " signature, as raw bytes or base64."
            )
        except ComityError as exc:
            self._failure = exc
            raise

    def check_can_sign(self) -> None:
        """Sign a test message that is not a record, to confirm that the device works before anything is written."""
        self._is_checked = self._is_checked or bool(self.sign(b"comity key check v1"))

    def _request_signature(self, message: bytes) -> bytes:
        if not self._command_args:
            return bytes.fromhex(self._call_pkcs11_helper(message)["signature"])
        # Use a file instead of a pipe, because some programs need to know the size of their input in advance.
        with tempfile.TemporaryFile() as file:
            file.write(message)
            file.seek(0)
            return self._run_subprocess(self._command_args, file)

    def _call_pkcs11_helper(self, message: bytes | None) -> dict[str, Any]:
        module = self.folder / os.fsdecode(self._query["module-path"])
        if not module.is_file():
            raise ConfigError(
                f"{self.name}: the PKCS#11 module {module} does not exist. Install it, or correct"
                " `module-path`."
            )
        self._pin = self._pin or self._read_configured_pin()
        request = {
            "module": str(module),
            "path": {name: value.hex() for name, value in self._path.items()},
            "pin": self._pin,
            "message": None if message is None else message.hex(),
        }
        args = [sys.executable, "-P", str(Path(__file__).with_name("pkcs11_process.py"))]
        lines = self._run_subprocess(args, json.dumps(request).encode()).splitlines()
        responses = (line for line in reversed(lines) if line.startswith(b'{"'))
        response: dict[str, Any] = json.loads(
            next(responses, b'{"gone": "the PKCS#11 module returned no response"}')
        )
        if "needs_pin" in response:
            if not sys.stdin.isatty() or not (
                entered_pin := getpass.getpass(f"PIN for {escape_invisible(self.name)}: ")
            ):
                raise ConfigError(
                    f"{self.name}: the token requires a PIN. Enter it in a terminal, set {PIN_VARIABLE}, or"
                    " add &pin-source=FILE to the key address."
                )
            self._pin = entered_pin
            return self._call_pkcs11_helper(message)
        for name, error in (("wrong", ConfigError), ("gone", DeviceError)):
            if name in response:
                raise error(f"{self.name}: {response[name]}")
        return response

    def _read_configured_pin(self) -> str | None:
        if "pin-source" not in self._query:
            return os.environ.get(PIN_VARIABLE) or None
        file = self.folder / re.sub(r"^file:(//)?", "", os.fsdecode(self._query["pin-source"]))
        return read_private_file(file, PIN_BYTES_MAX, "PIN").rstrip(b"\r\n").decode(errors="replace") or None

    def _run_subprocess(self, args: list[str], source: IO[bytes] | bytes) -> bytes:
        """Run a program without a shell, and return its standard output.

        `source` is the program's standard input. Bytes are passed through a pipe, so they are never written to a file.
        """
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
            try:
                process = subprocess.Popen(  # noqa: S603  the operator's own command
                    args,
                    bufsize=0,
                    stdin=subprocess.PIPE if isinstance(source, bytes) else source,
                    stdout=out,
                    stderr=errors,
                    cwd=self.folder if self.folder.is_dir() else "/",
                    env={name: value for name, value in os.environ.items() if name != PIN_VARIABLE},
                    start_new_session=True,
                )
            except OSError as exc:
                raise ConfigError(f"{self.name}: the program could not be started: {exc.strerror}") from exc
            with process, _treat_termination_as_interrupt():
                try:
                    if isinstance(source, bytes) and process.stdin is not None:
                        with suppress(BrokenPipeError), process.stdin:
                            process.stdin.write(source)
                    self._wait_for_process(process, (out, errors))
                finally:
                    if process.returncode is None:
                        os.killpg(process.pid, signal.SIGKILL)
            if process.returncode != 0:
                error_output = os.pread(errors.fileno(), OUTPUT_BYTES_MAX, 0).decode(errors="replace")
                last = " ".join(error_output.split())[-400:] or "no error output"
                raise DeviceError(f"{self.name}: the program exited with status {process.returncode}: {last}")
            return os.pread(out.fileno(), OUTPUT_BYTES_MAX, 0)

    def _wait_for_process(self, process: subprocess.Popen[bytes], files: tuple[IO[bytes], ...]) -> None:
        limit = os.environ.get(TIMEOUT_VARIABLE) or str(TIMEOUT_S)
        started_at = time.monotonic()
        is_shown = False
        if not re.fullmatch(r"[1-9][0-9]{0,5}", limit):
            raise ConfigError(f"{TIMEOUT_VARIABLE} must be a whole number of seconds from 1 to 999999.")
        while (waited := time.monotonic() - started_at) < int(limit):
            if waited >= WAIT_NOTICE_AFTER_S and not is_shown:
                sys.stderr.write(f"comity: waiting up to {limit} s for {escape_invisible(self.name)}\n")
                is_shown = True
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.1)
                return
            if any(os.fstat(file.fileno()).st_size > OUTPUT_BYTES_MAX for file in files):
                raise DeviceError(f"{self.name}: the program's output is too large to be a signature")
        raise DeviceError(
            f"{self.name}: timed out after {limit} s. Try again, or increase {TIMEOUT_VARIABLE}."
        )


KeyReference: TypeAlias = Path | str | SigningDevice
"""A key as a caller specifies it. A string is a file path, a key address, or `-` for standard input."""


def resolve_key_reference(reference: KeyReference) -> Path | SigningDevice:
    """Resolve a key reference to a key file path or a signing device.

    Text that resembles a key address is parsed as one, so a mistyped address never becomes the name of a new key file.
    """
    if not isinstance(reference, str):
        return reference
    if reference == "-":
        return STDIN_KEY
    is_address = _ADDRESS_LIKE_PATTERN.match(reference) and not os.path.exists(reference)  # noqa: PTH110  it never raises
    return SigningDevice(reference) if is_address else Path(reference)


@contextmanager
def _treat_termination_as_interrupt() -> Generator[None]:
    """Handle SIGTERM and SIGHUP like Ctrl-C inside the block, so that a command waiting for a device can clean up."""
    termination_signals = (
        (signal.SIGTERM, signal.SIGHUP) if threading.current_thread() is threading.main_thread() else ()
    )
    numbers = [number for number in termination_signals if signal.getsignal(number) == signal.SIG_DFL]
    try:
        for number in numbers:
            signal.signal(number, signal.default_int_handler)
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _parse_pkcs11_attributes(text: str, separator: str, supported: tuple[str, ...]) -> dict[str, bytes]:
    attributes: dict[str, bytes] = {}
    for name, equals, value in (pair.partition("=") for pair in text.split(separator) if pair):
        if "pin-value" in f"{name}={value}":
            raise ConfigError(
                "A key address can't include `pin-value`, because addresses are stored and displayed. Set"
                f" {PIN_VARIABLE}, use pin-source=FILE, or enter the PIN when prompted."
            )
        if name not in supported or name in attributes or not equals:
            raise ConfigError(
                "Invalid pkcs11: address."
                f" The supported attributes are {', '.join(_PKCS11_PATH_ATTRIBUTES)} before the `?`,"
                f" and {', '.join(_PKCS11_QUERY_ATTRIBUTES)} after it. Each may appear once, as NAME=VALUE."
            )
        attributes[name] = unquote_to_bytes(os.fsencode(value))
    return attributes


def _decode_signature_candidates(output: bytes, key: PublicKey) -> list[bytes]:
    """Return every signature that a signing program's output could represent.

    The output may be raw bytes or base64, optionally with Vault's prefix. For P-256, it may be DER or `r || s`.
    """
    signatures = [output]
    with suppress(ValueError):
        signatures.append(base64.urlsafe_b64decode(re.sub(rb"^vault:v\d+:", b"", output.strip()) + b"=="))
    if key.suite != P256:
        return signatures
    for signature in tuple(signatures):
        with suppress(ValueError, OverflowError):
            signatures.append(b"".join(part.to_bytes(32) for part in decode_dss_signature(signature)))
    return [normalize_to_low_s(signature) for signature in signatures]
