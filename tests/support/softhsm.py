"""Creates a real PKCS#11 token with SoftHSM and generates a key inside it, for tests of HSM-backed keys."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from system_tools import TOOL_TIMEOUT_S, require_tool, skip_or_fail_in_ci

MODULE = Path("/usr/lib/softhsm/libsofthsm2.so")
PIN = "pin-of-the-test"
_CURVES = {"p256": "EC:prime256v1", "ed25519": "EC:edwards25519"}


def make_token(directory: Path, suite: str = "p256", label: str = "comity") -> tuple[str, dict[str, str]]:
    """Create a SoftHSM token with one key, and return the key's URI and the environment variables to use it."""
    if not MODULE.exists():
        skip_or_fail_in_ci("SoftHSM is not on this machine: apt-get install softhsm2")
    (directory / "tokens").mkdir(parents=True, exist_ok=True)
    settings = directory / "softhsm2.conf"
    settings.write_text(f"directories.tokendir = {directory / 'tokens'}\nlog.level = ERROR\n")
    # `XDG_STATE_HOME` keeps the user's confirmations of key URIs inside the test directory too.
    variables = {
        "SOFTHSM2_CONF": str(settings),
        "COMITY_PIN": PIN,
        "XDG_STATE_HOME": str(directory / "state"),
    }
    init_args = f"--init-token --free --label {label} --pin {PIN} --so-pin officer"
    keygen_args = (
        f"--module {MODULE} --token-label {label} --pin {PIN} --keypairgen --key-type {_CURVES[suite]}"
    )
    for command in (
        [require_tool("softhsm2-util", "softhsm2"), *init_args.split()],
        [
            require_tool("pkcs11-tool", "opensc"),
            *keygen_args.split(),
            "--label",
            "organization",
            "--id",
            "01",
        ],
    ):
        subprocess.run(
            command, env=os.environ | variables, capture_output=True, timeout=TOOL_TIMEOUT_S, check=True
        )
    return f"pkcs11:token={label};object=organization?module-path={MODULE}", variables
