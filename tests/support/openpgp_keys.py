"""Creates OpenPGP keys, and decrypts files, with real `gpg` in a temporary home, as a recipient would."""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from system_tools import TOOL_TIMEOUT_S, require_tool

DAY_S = 86_400


@dataclass
class Keyring:
    """A recipient's keyring."""

    home: Path

    def run(self, *arguments: str, data: bytes = b"") -> bytes:
        command = ["gpg", f"--homedir={self.home}", "--batch", "--passphrase=", *arguments]
        result = subprocess.run(command, input=data, capture_output=True, timeout=TOOL_TIMEOUT_S, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def create_key(self, days: int | None = None, subkeys: tuple[int | None, ...] = (None,)) -> str:
        """Create a signing key with encryption subkeys, and return its fingerprint.

        `days` and each of `subkeys` is the number of days from now until that key expires, and can be negative.
        """
        options = ("--yes", "--status-fd=1", self._backdate(), "--quick-generate-key")
        status = self.run(*options, "Vendor <desk@vendor.example>", "ed25519", "sign", _format_expiry(days))
        fingerprint = status.decode().split("KEY_CREATED P ")[1].split()[0]
        for subkey_days in subkeys:
            self.add_subkey(fingerprint, subkey_days)
        return fingerprint

    def add_subkey(self, fingerprint: str, days: int | None = None) -> None:
        self.run(self._backdate(), "--quick-add-key", fingerprint, "cv25519", "encr", _format_expiry(days))

    def export(self, *fingerprints: str) -> bytes:
        return self.run("--armor", "--export", *fingerprints)

    def read_revocation(self, fingerprint: str) -> bytes:
        text = (self.home / "openpgp-revocs.d" / f"{fingerprint}.rev").read_bytes()
        return text[text.index(b":-----BEGIN") + 1 :]

    def decrypt(self, path: Path | str) -> bytes:
        return self.run("--decrypt", str(path))

    def _backdate(self) -> str:
        return f"--faked-system-time={int(time.time()) - 100 * DAY_S}!"


def _format_expiry(days: int | None) -> str:
    return "never" if days is None else f"{100 + days}d"


@contextmanager
def open_keyring() -> Generator[Keyring]:
    require_tool("gpg", "gpg")
    require_tool("gpg-agent", "gpg-agent")
    # The agent's socket is in this directory, so its path must be short.
    with tempfile.TemporaryDirectory(prefix="gpg-", dir="/tmp") as home:
        try:
            yield Keyring(Path(home))
        finally:
            subprocess.run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"], check=False)
