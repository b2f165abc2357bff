"""Runs OpenSSH's server on loopback, for one user who can log in with a key and use only SFTP."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from comity.node.dev.processes import start_process, stop_processes
from ports import find_free_ports
from system_tools import ROOT, require_tool, skip_or_fail_in_ci
from waiting import PollTimer

USER = "clinic"
"""An account that exists only in the server's own password file."""
UNPRIVILEGED_ID = 65534


@dataclass(frozen=True)
class SftpServer:
    """A running server. `folder` is the directory in which its sessions start."""

    port: int
    user: str
    folder: Path
    host_key: str
    client_key_file: Path
    log: Path


def create_ssh_key(file: Path) -> str:
    """Write a new private key to `file`, and return the public key in OpenSSH's format."""
    key = Ed25519PrivateKey.generate()
    file.touch(0o600)
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    return key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


@contextmanager
def run_sftp_server(denied_requests: str = "") -> Generator[SftpServer]:
    """Run a server that rejects the SFTP requests in a comma-separated list, such as `posix-rename,opendir`."""
    program = require_tool("sshd", "openssh-server")
    wrapper = next(ROOT.glob(".venv-nss-wrapper/usr/lib/*/libnss_wrapper.so"), None)
    if wrapper is None:
        skip_or_fail_in_ci("nss_wrapper was not found. On Debian or Ubuntu, scripts/test downloads it")
    (port,) = find_free_ports(1)
    with tempfile.TemporaryDirectory(prefix="sftp-") as name:
        directory = Path(name).resolve()
        host_key = create_ssh_key(directory / "host_key")
        (directory / "authorized_keys").write_text(create_ssh_key(directory / "client_key"))
        (directory / "inbox").mkdir()
        denied_option = f"-P {denied_requests}" if denied_requests else ""
        (directory / "config").write_text(
            f"ListenAddress 127.0.0.1:{port}\nHostKey {directory}/host_key\nPidFile none\nStrictModes no\n"
            f"AuthorizedKeysFile {directory}/authorized_keys\nAuthenticationMethods publickey\nDisableForwarding yes\n"
            f"Subsystem sftp internal-sftp\nForceCommand internal-sftp -d {directory}/inbox {denied_option}\n"
        )
        # As root, sshd would need a system account and a directory in /run.
        is_root = os.getuid() == 0
        uid, gid = (UNPRIVILEGED_ID, UNPRIVILEGED_ID) if is_root else (os.getuid(), os.getgid())
        (directory / "passwd").write_text(f"{USER}:x:{uid}:{gid}::{directory}:/bin/false\n")
        (directory / "group").write_text(f"{USER}:x:{gid}:\n")
        # Copy the programs, because the server's user may have no access to the repository.
        for file in (program, wrapper, *ROOT.glob(".venv-libwrap/usr/lib/*/libwrap.so.0")):
            shutil.copy(file, directory)
        for path in (directory, *directory.iterdir()):
            os.chown(path, uid, gid)
        log = directory / "log"
        variables = {
            "LD_LIBRARY_PATH": str(directory),
            "LD_PRELOAD": wrapper.name,
            "NSS_WRAPPER_PASSWD": str(directory / "passwd"),
            "NSS_WRAPPER_GROUP": str(directory / "group"),
        }
        run_as = {"user": uid, "group": gid, "extra_groups": []} if is_root else {}
        command = [str(directory / "sshd"), "-D", "-e", "-f", str(directory / "config")]
        child = start_process("sshd", command, log, variables, **run_as)
        try:
            wait = PollTimer(30)
            while "Server listening" not in log.read_text():
                wait.pause(log.read_text())
            yield SftpServer(port, USER, directory / "inbox", host_key, directory / "client_key", log)
        finally:
            stop_processes([child])
