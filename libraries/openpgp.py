"""Inspects a recipient's OpenPGP public key, and encrypts files to it, by running `gpg`.

Every call uses a new, private home directory, and starts no agent or network service. The user's keyring and
configuration therefore have no effect, and aren't changed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from comity.protocol.errors import ConfigError

KEY_FILE_BYTES_MAX: Final = 262_144
"""The maximum size of a public key's file. A key with a few subkeys and signatures has a tenth of that."""
_KEY_COMMAND_MAX_S: Final = 60.0
"""The time limit for reading a key, which normally takes milliseconds. Encryption has no limit."""
ENCRYPTED_SUFFIXES: Final = (".pgp", ".gpg", ".asc")
_ISOLATION: Final = (
    "--no-options",
    "--batch",
    "--no-tty",
    "--quiet",
    "--no-autostart",
    "--disable-dirmngr",
    "--no-auto-key-locate",
    "--no-random-seed-file",
    "--trust-model=always",
)
_GET_NEW_KEY: Final = "Ask the recipient for its current public key, and replace the file."


@dataclass(frozen=True, slots=True)
class KeyDetails:
    """What `gpg` reports about an OpenPGP public key."""

    fingerprint: str
    """The primary key's fingerprint, in uppercase hex."""
    expires_at: int
    """The time from which nothing can be encrypted to the key or any of its subkeys, or 0 if there is no such time."""
    encryption_keys: list[str]
    """The sorted IDs of the unrevoked keys and subkeys that can encrypt. A recipient can replace them at any time."""

    def describe_expiry(self, now: float) -> str:
        """Return the reason for refusing the key if it has expired, or else an empty string."""
        if not self.expires_at or now < self.expires_at:
            return ""
        # Every step loads this module, and none needs the record types that this import brings.
        from comity.protocol.serialization.toml_values import format_utc_timestamp

        return f"The OpenPGP key {self.fingerprint} expired at {format_utc_timestamp(self.expires_at)}."


@dataclass(frozen=True, slots=True)
class PublicKey:
    """One public key that isn't revoked, and can encrypt until it expires. `text` is the key in ASCII armor."""

    text: str
    details: KeyDetails


def has_encrypted_suffix(name: str) -> bool:
    return name.lower().endswith(ENCRYPTED_SUFFIXES)


def strip_encrypted_suffix(name: str) -> str:
    """Return the name that a file has after decryption."""
    return name.rpartition(".")[0] if has_encrypted_suffix(name) else name


def read_public_key(path: Path) -> PublicKey:
    """Read a key's file, which can be binary or in ASCII armor. See `parse_public_key`."""
    try:
        with path.open("rb") as file:
            data = file.read(KEY_FILE_BYTES_MAX + 1)
    except OSError as exc:
        raise ConfigError(f"Cannot read the OpenPGP key {path}: {exc.strerror}.") from None
    if len(data) > KEY_FILE_BYTES_MAX:
        raise ConfigError(f"{path} is too large for an OpenPGP key. {_GET_NEW_KEY}")
    return parse_public_key(data)


def parse_public_key(data: bytes) -> PublicKey:
    """Check a key. The caller must check its expiry, because an ended recipient's key may remain in a project.

    Raises:
        `ConfigError`: if `gpg` is missing, or the data isn't exactly one public key that is unrevoked and can encrypt.
    """
    with _open_home() as home:
        shown = _run_key_command(home, ["--with-colons", "--show-keys"], data)
        if any(line.startswith(("sec:", "ssb:")) for line in shown.splitlines()):
            raise ConfigError(
                "The OpenPGP key's file contains a private key. Replace it with the public key, from"
                " `gpg --export --armor FINGERPRINT`."
            )
        # An import verifies the signatures, and applies a revocation certificate that follows the key.
        _run_key_command(home, ["--import"], data)
        listing = _run_key_command(home, ["--with-colons", "--list-keys"])
        text = _run_key_command(home, ["--armor", "--export"])
    return PublicKey(text, _read_listing([line.split(":") for line in listing.splitlines()]))


def _read_listing(lines: list[list[str]]) -> KeyDetails:
    """Describe the only key in a listing, whose format is in GnuPG's `doc/DETAILS`."""
    primaries = [line for line in lines if line[0] == "pub"]
    if not primaries:
        raise ConfigError(f"The file contains no OpenPGP public key that `gpg` accepts. {_GET_NEW_KEY}")
    if len(primaries) > 1:
        raise ConfigError(
            f"The file contains {len(primaries)} OpenPGP keys, so it is unclear who should be able to decrypt. Replace"
            " it with the recipient's key alone, from `gpg --export --armor FINGERPRINT`."
        )
    primary = primaries[0]
    fingerprint = next(line[9] for line in lines if line[0] == "fpr")
    if primary[1] == "r":
        raise ConfigError(f"The OpenPGP key {fingerprint} was revoked. {_GET_NEW_KEY}")

    # A key's line has its validity at index 1 (`r` for revoked, `i` for invalid), its ID at 4, its expiry at 6, and
    # its capabilities at 11 (`e` for encryption).
    usable = [
        line for line in lines if line[0] in ("pub", "sub") and line[1] not in ("r", "i") and "e" in line[11]
    ]
    if not usable:
        raise ConfigError(
            f"The OpenPGP key {fingerprint} can't encrypt, because it has no encryption subkey, or that subkey was"
            f" revoked. {_GET_NEW_KEY}"
        )

    # The key works until the primary key or the last of those subkeys expires.
    limits = [int(primary[6])] if primary[6] else []
    if all(line[6] for line in usable):
        limits.append(max(int(line[6]) for line in usable))
    return KeyDetails(fingerprint, min(limits, default=0), sorted(line[4] for line in usable))


def encrypt(key: PublicKey, chunks: Iterable[bytes], target: BinaryIO, name: str) -> None:
    """Encrypt a stream into `target`, which must be a real file, because `gpg` writes to its descriptor.

    Args:
        name: The encrypted file's name. If it ends in `.asc`, the result is in ASCII armor.

    Raises:
        `ConfigError`: if `gpg` is missing or fails. `target` is then incomplete.
    """
    arguments = [
        f"--recipient={key.details.fingerprint}",
        # Some recipients' software names the decrypted file after this field.
        f"--set-filename={strip_encrypted_suffix(name)}",
        # Compression takes far longer than encryption. A name that ends in `.gz.pgp` asks for it.
        "--compress-algo=none",
        "--armor" if name.lower().endswith(".asc") else "--no-armor",
        "--encrypt",
    ]
    with _open_home() as home:
        _run_key_command(home, ["--import"], key.text.encode())
        log = Path(home, "errors")
        with log.open("wb") as errors:
            process = subprocess.Popen(  # noqa: S603  # no shell, and every value is part of an option
                _build_command(home, arguments),
                stdin=subprocess.PIPE,
                stdout=target,
                stderr=errors,
                env=_build_environment(),
            )
        assert process.stdin is not None  # noqa: S101  # it was requested above
        is_complete = False
        try:
            # If `gpg` has stopped reading, its own error says why.
            with suppress(BrokenPipeError), process.stdin as pipe:
                pipe.writelines(chunks)
                pipe.flush()
                is_complete = True
            process.wait()
        finally:
            process.kill()
            process.wait()
        if process.returncode or not is_complete:
            reason = " ".join(log.read_text(encoding="utf-8", errors="replace").split())
            raise ConfigError(f"`gpg` exited with status {process.returncode}: {reason}")


@contextmanager
def _open_home() -> Generator[str]:
    with tempfile.TemporaryDirectory(prefix="comity-gpg-") as home:
        yield home


def _run_key_command(home: str, arguments: list[str], data: bytes = b"") -> str:
    """Return a command's output. The exit status is ignored, because the listing shows what `gpg` has accepted."""
    try:
        result = subprocess.run(  # noqa: S603  # no shell, and constant arguments
            _build_command(home, arguments),
            input=data,
            capture_output=True,
            env=_build_environment(),
            timeout=_KEY_COMMAND_MAX_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ConfigError(f"`gpg` took too long to read the OpenPGP key. {_GET_NEW_KEY}") from None
    return result.stdout.decode(errors="replace")


def _build_command(home: str, arguments: list[str]) -> list[str]:
    program = shutil.which("gpg")
    if program is None:
        raise ConfigError(
            "OpenPGP encryption needs the `gpg` program, which isn't on the PATH. Install GnuPG 2.2.8 or later, for"
            " example with `apt-get install gpg` or `brew install gnupg`."
        )
    return [program, f"--homedir={home}", *_ISOLATION, *arguments]


def _build_environment() -> dict[str, str]:
    """Keep the job's credentials from `gpg`, and have it write its messages in English."""
    inherited = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}
    return {**inherited, "LC_ALL": "C"}
