"""A fake key service that signs with the real `openssl`, for tests of keys that are used through a command.

The signing command can be set to fail after a given number of calls.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from system_tools import require_tool, run_tool

_KEYGEN_ARGS = {"p256": ("EC", "-pkeyopt", "ec_paramgen_curve:P-256"), "ed25519": ("ed25519",)}
_SIGN_COMMANDS = {
    "p256": "openssl dgst -sha256 -sign {}",
    "ed25519": "openssl pkeyutl -sign -rawin -in /dev/stdin -inkey {}",
}


@dataclass(frozen=True)
class KeyService:
    """A directory that contains a private key and a signing script that counts its calls."""

    directory: Path

    @property
    def address(self) -> str:
        return f"command:sh {self.directory / 'sign'}?public-key={self.directory / 'public.pem'}"

    @property
    def calls(self) -> int:
        return len((self.directory / "calls").read_text())

    def fail_after(self, signatures: int) -> None:
        """Allow `signatures` more signatures, after which the signing command fails."""
        (self.directory / "most").write_text(str(self.calls + signatures))


def make_key_service(directory: Path, suite: str = "p256", command_suffix: str = "") -> KeyService:
    """Generate a key and a signing script in the directory `directory`.

    `command_suffix` is appended to the shell command that signs, for example `| base64`.
    """
    directory.mkdir(parents=True)
    openssl = require_tool("openssl", "openssl")
    key = directory / "key.pem"
    run_tool(openssl, "genpkey", "-out", key, "-algorithm", *_KEYGEN_ARGS[suite])
    run_tool(openssl, "pkey", "-in", key, "-pubout", "-out", directory / "public.pem")
    (directory / "calls").write_text("")
    (directory / "most").write_text("1000000")
    (directory / "sign").write_text(
        f'cd {directory}; printf x >> calls\n[ "$(wc -c < calls)" -le "$(cat most)" ] || {{ echo busy >&2; exit 7; }}\n'
        f"{_SIGN_COMMANDS[suite].format(key)} {command_suffix}\n"
    )
    return KeyService(directory)
