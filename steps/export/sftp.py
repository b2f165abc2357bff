"""Connects to an SFTP server with a verified host key and timeouts, and reads, writes, and renames files.

This module uses paramiko directly, because fsspec's SFTP file system never loads `known_hosts`.
"""

from __future__ import annotations

import contextlib
import logging
import re
import shlex
import threading
from collections.abc import Generator, Iterable, Mapping
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from comity.protocol.errors import ConfigError

TIMEOUT_S: Final = 60.0
"""How long a server may take to respond, or to accept one chunk. `FSSPEC_SFTP_TIMEOUT` overrides it."""
_DEFAULT_PORT: Final = 22
_RSA_ALGORITHM: Final = re.compile(r"^rsa-sha2-\d+$")
"""Matches the signature algorithms that use a key of the type `ssh-rsa`."""
_KNOWN_HOSTS: Final = "~/.ssh/known_hosts"
_SYSTEM_KNOWN_HOSTS: Final = "/etc/ssh/ssh_known_hosts"
_TIMEOUT_OPTIONS: Final = ("timeout", "banner_timeout", "auth_timeout", "channel_timeout")
_IGNORED_OPTIONS: Final = ("known_hosts", "host_key_policy", "temppath")
"""The options that paramiko doesn't accept. In particular, `host_key_policy` can't turn off verification."""

# Without a handler, paramiko's thread would print a traceback for each error that is also raised.
logging.getLogger("paramiko").addHandler(logging.NullHandler())


@contextlib.contextmanager
def connect_sftp(options: Mapping[str, Any]) -> Generator[Any]:
    """Yield an SFTP client. `options` has the arguments of `SSHClient.connect`, and optionally `known_hosts`.

    Raises:
        `ConfigError`: if the host key is unknown or has changed. No credential has been sent in that case.
    """
    paramiko: Any = import_module("paramiko")
    host = options["hostname"]
    port = int(options["port"])
    timeout = float(options.get("timeout", TIMEOUT_S))
    known_hosts = Path(options.get("known_hosts", _KNOWN_HOSTS)).expanduser()
    entry_name = host if port == _DEFAULT_PORT else f"[{host}]:{port}"
    known_keys = _load_host_keys(entry_name, [Path(_SYSTEM_KNOWN_HOSTS), known_hosts])

    def create_transport(*arguments: Any, **keywords: Any) -> Any:
        transport = paramiko.Transport(*arguments, **keywords)
        # A server has keys of several types, so ask for one that can be verified.
        known_types = {key.get_name() for key in known_keys}
        security = transport.get_security_options()
        security.key_types = sorted(
            security.key_types, key=lambda name: _RSA_ALGORITHM.sub("ssh-rsa", name) not in known_types
        )
        return transport

    def check_host_key(_client: object, name: str, key: Any) -> None:
        if any(key == known for known in known_keys):
            return
        if known_keys:
            raise ConfigError(
                f"The host key of {host} has changed, so another server may be impersonating it. If its operator"
                f" confirms the fingerprint {key.fingerprint}, remove the old key from {known_hosts}."
            )
        line = shlex.quote(f"{name} {key.get_name()} {key.get_base64()}")
        raise ConfigError(
            f"The host key of {name} is not in {known_hosts}, or is revoked. Ask the server's operator whether its"
            f" fingerprint is {key.fingerprint}. If it is, run:",
            command=f"mkdir -p {shlex.quote(str(known_hosts.parent))} &&"
            f" printf '\\n%s\\n' {line} >> {shlex.quote(str(known_hosts))}",
        )

    arguments = {name: value for name, value in options.items() if name not in _IGNORED_OPTIONS}
    with paramiko.SSHClient() as client:
        # paramiko would keep only one key of each type, so it gets none, and asks the policy about every key.
        client.set_missing_host_key_policy(SimpleNamespace(missing_host_key=check_host_key))
        arguments |= {"port": port, "transport_factory": create_transport}
        client.connect(**arguments | dict.fromkeys(_TIMEOUT_OPTIONS, timeout))
        with _disconnect_after(client, timeout):
            sftp = client.open_sftp()
        sftp.get_channel().settimeout(timeout)
        yield sftp


def open_sftp_file(sftp: Any, path: str) -> Any:
    """Open a file for reading. Each block is fetched with parallel requests, instead of one round trip per 32 KiB."""
    file = sftp.open(path, "rb")
    size = file.stat().st_size

    def fetch_range(_path: str, start: int, end: int) -> bytes:
        return b"".join(file.readv([(start, min(end, size) - start)]))

    ranges = SimpleNamespace(cat_file=fetch_range)
    return import_module("fsspec.spec").AbstractBufferedFile(ranges, path, size=size)


def write_and_close(file: Any, chunks: Iterable[bytes]) -> None:
    """Write nonempty chunks to an SFTP file and close it, raising the errors that paramiko would discard."""
    paramiko: Any = import_module("paramiko")
    channel = file.sftp.get_channel()
    for chunk in chunks:
        with _disconnect_after(channel.get_transport(), channel.gettimeout()):
            file.set_pipelined(True)
            file.write(chunk[:-1])
            # The results of pipelined writes are checked only if a write that isn't pipelined follows them.
            file.set_pipelined(False)
            file.write(chunk[-1:])
    # Some servers store the file only when it is closed, and `SFTPFile.close` ignores their response.
    paramiko.BufferedFile.close(file)
    file.sftp._request(paramiko.sftp.CMD_CLOSE, file.handle)  # noqa: SLF001


def rename_sftp_file(sftp: Any, source: str, target: str) -> None:
    """Rename a file over `target`, which is never deleted first, because a crash would then leave no file at all."""
    try:
        sftp.posix_rename(source, target)
    except TimeoutError:
        raise
    except OSError:
        sftp.rename(source, target)


def _load_host_keys(host: str, files: list[Path]) -> list[Any]:
    """Return a host's keys in `known_hosts` files. paramiko's loader fails on `@revoked` and `@cert-authority`."""
    hostkeys: Any = import_module("paramiko.hostkeys")
    keys: list[Any] = []
    lines: list[str] = []
    for file in files:
        with contextlib.suppress(FileNotFoundError):
            lines += map(str.strip, file.read_text(errors="replace").splitlines())
    revoked = " ".join(line for line in lines if line.startswith("@revoked")).split()
    for line in lines:
        # Like OpenSSH, skip invalid lines.
        with contextlib.suppress(Exception):
            entry = hostkeys.HostKeyEntry.from_line(" ".join(line.split()))
            if not line.startswith(("#", "@")) and entry.key.get_base64() not in revoked:
                for name in entry.hostnames:
                    is_hashed = name.startswith("|1|")
                    if name == (hostkeys.HostKeys.hash_host(host, name) if is_hashed else host):
                        keys.append(entry.key)
    return keys


@contextlib.contextmanager
def _disconnect_after(connection: Any, timeout_s: float) -> Generator[None]:
    """Close the connection if the block takes too long, for the operations to which paramiko applies no timeout."""
    timer = threading.Timer(timeout_s, connection.close)
    timer.daemon = True
    timer.start()
    try:
        yield
    except EOFError:
        raise ConnectionError("The server closed the connection or stopped responding") from None
    finally:
        timer.cancel()
