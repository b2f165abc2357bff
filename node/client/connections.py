"""Connects to a node, either through its local Unix socket or over TLS.

Workers use TLS because they run on other hosts or as other users. `WorkerAccess` holds a worker's three settings: the
node's address, a token, and the node's CA certificate.
"""

from __future__ import annotations

import base64
import http.client
import os
import re
import socket
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

from comity.libraries.os_utils.process_lock import is_node_process_running
from comity.node.client.node_errors import (
    ConnectTimeoutError,
    NodeCertificateError,
    NodeError,
    NodeNotRunningError,
    NodeStartingError,
    NodeTimeoutError,
    NodeUnreachableError,
)
from comity.protocol.errors import ConfigError

NODE_VARIABLE: Final = "COMITY_NODE"
"""Environment variable: the address of the node that a worker connects to, as printed by `comity worker issue`."""
TOKEN_VARIABLE: Final = "COMITY_TOKEN"  # noqa: S105  # a variable name, not a secret
"""Environment variable: the token that a worker authenticates with, as printed by `comity worker issue`. For a
trusted workload, it is `file:PATH`, `github:AUDIENCE`, or the platform's token itself."""
CA_VARIABLE: Final = "COMITY_CA"
"""Environment variable: the certificate that a worker uses to verify its node. Set it to either the certificate's text
or the path to a PEM file."""
READ_ONLY_MARKER: Final = ".read+"
"""Follows the name in a read-only token, so that a command can choose its node without a request. It grants nothing."""
WORKER_VARIABLES: Final = (NODE_VARIABLE, TOKEN_VARIABLE, CA_VARIABLE)
HOME_VARIABLE: Final = "COMITY_HOME"
"""Environment variable: the node directory. Commands default to `~/.comity`."""
WORKER_TIMEOUT_S: Final = 90.0
"""The timeout for a worker's request, excluding any wait that the caller specifies. Sending the largest request in this
time requires 0.5 Mbit/s.
"""
OUTAGE_WAIT_VARIABLE: Final = "COMITY_OUTAGE_WAIT_S"
"""Environment variable: how many seconds a step waits for an unavailable node, from 0 to 43200. This time doesn't count
toward `wait_max_s`, the wait for a decision."""
OUTAGE_WAIT_S_MAX: Final = 43_200.0
"""Half of the time for which the node recognizes a repeated request."""
DEFAULT_OUTAGE_WAIT_S: Final = 60.0
CA_BYTES_MAX: Final = 1_048_576
"""The maximum size of a CA file, which is four times the size of a system's trusted certificate bundle."""
CONNECT_TIMEOUT_S: Final = 10.0
"""The connection timeout. Without it, a host that drops packets would block for the full request timeout."""
_KEEPALIVE_S: Final = 15
"""The idle time after which the operating system sends a TCP keepalive probe."""
_SILENCE_S_MAX: Final = 30
"""How long the node's host may leave packets unacknowledged before the connection fails. Only Linux supports this."""
_NOT_TLS_REASONS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
_QUEUE_PAUSE_S: Final = 0.01
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
_BASE64: Final = re.compile(r"MI[A-Za-z0-9+/=\s]{62,}")
"""Matches a bare base64-encoded DER certificate, which always starts with `MI`."""


class NodeAddress(Protocol):
    """An address at which a node listens for API requests."""

    def create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        """Create an HTTP connection for a single request, without opening it yet."""
        ...

    def translate_error(self, exc: OSError, timeout_s: float) -> NodeError:
        """Convert a socket error to the matching `NodeError`."""
        ...


# Local connections


@dataclass(frozen=True, slots=True)
class UnixAddress:
    """The address of the Unix socket in a node directory."""

    path: Path

    def __str__(self) -> str:
        return str(self.path)

    def create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        return _UnixConnection(self.path, timeout_s)

    def translate_error(self, exc: OSError, timeout_s: float) -> NodeError:
        if isinstance(exc, FileNotFoundError | ConnectionRefusedError):
            if is_node_process_running(self.path.parent):
                return NodeStartingError(
                    f"The Comity node in {self.path.parent} is still starting.",
                    hint="Try again in a few seconds.",
                )
            return NodeNotRunningError(
                f"No Comity node is listening on {self.path}.",
                hint="Start the node with this command, adding --detach to run it in the background:"
                f" `comity node start --home {self.path.parent}`.",
            )
        if isinstance(exc, TimeoutError):
            return NodeTimeoutError(
                f"The node at {self.path} did not respond within {timeout_s:g} s.",
                hint="Run `comity node status` to see whether it is busy or still starting.",
            )
        if isinstance(exc, PermissionError):
            return NodeUnreachableError(
                f"You do not have permission to open {self.path}.", hint=OTHER_USER_HINT
            )
        return NodeUnreachableError(f"{self.path}: {exc}")


WORKER_ENVIRONMENT_HINT: Final = (
    "This environment is configured as a worker, but this command needs the node directory. Run it on the"
    " node's machine, as the user that runs the node. For the commands that work remotely with a read-only"
    " token, see docs/operate.md#query-a-node-from-your-own-machine."
)
"""The hint shown when a command that needs the node directory is run in a worker's environment."""
OTHER_USER_HINT: Final = (
    "Only the user that runs the node can read the node directory. To give this program its own token, run"
    " `comity worker issue` and set the environment variables that it prints."
)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path
        self._timeout_s = timeout_s

    def connect(self) -> None:
        deadline = time.monotonic() + self._timeout_s
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(self._timeout_s)
        try:
            while True:
                try:
                    connection.connect(str(self._path))
                    break
                except BlockingIOError as exc:
                    # The socket's listen queue is full, in which case `connect` fails immediately instead of blocking.
                    if time.monotonic() > deadline:
                        raise TimeoutError from exc
                    time.sleep(_QUEUE_PAUSE_S)
        except BaseException:
            connection.close()
            raise
        self.sock = connection


# Remote connections


@dataclass(frozen=True, slots=True)
class TlsAddress:
    """The address of a node's TLS port for workers. `context` trusts only the node's CA."""

    host: str
    port: int
    context: ssl.SSLContext = field(repr=False, compare=False)

    def __str__(self) -> str:
        return f"https://{f'[{self.host}]' if ':' in self.host else self.host}:{self.port}"

    def create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        return _TlsConnection(self, timeout_s)

    def translate_error(self, exc: OSError, timeout_s: float) -> NodeError:
        if isinstance(exc, ssl.SSLCertVerificationError):
            return NodeCertificateError(
                f"Cannot verify the node's certificate at {self}: {exc.verify_message}",
                hint=(
                    f"Make sure that {CA_VARIABLE} contains the certificate printed by `comity worker"
                    " issue`, and that the host is listed in `names` under [workers] in the node's"
                    " node.toml."
                ),
            )
        if isinstance(exc, ConnectionRefusedError):
            return NodeNotRunningError(
                f"No Comity node is listening on {self}.",
                hint=(
                    f"The node may be down or restarting. If it is running, compare {NODE_VARIABLE} with its"
                    " `listen` setting under [workers], and restart any port forwarding."
                ),
            )
        # A timeout with an error number comes from the operating system, which doesn't wait for `timeout_s`.
        if isinstance(exc, TimeoutError) and exc.errno is None:
            return NodeTimeoutError(f"The node at {self} did not respond within {timeout_s:g} s.")
        return NodeUnreachableError(f"Cannot reach the node at {self}: {exc}")


class _TlsConnection(http.client.HTTPSConnection):
    """An HTTPS connection that uses no proxy, and that detects a dead host with TCP keepalive."""

    def __init__(self, address: TlsAddress, timeout_s: float) -> None:
        super().__init__(
            address.host, address.port, timeout=min(CONNECT_TIMEOUT_S, timeout_s), context=address.context
        )
        self._address = address
        self._timeout_s = timeout_s

    def connect(self) -> None:
        try:
            super().connect()
        except TimeoutError as exc:
            raise ConnectTimeoutError(
                f"The connection to the node at {self._address} timed out.",
                hint=f"If the node is running, check {NODE_VARIABLE} and any firewall or network policy.",
            ) from exc
        except ssl.SSLError as exc:
            if getattr(exc, "reason", "") not in _NOT_TLS_REASONS:
                raise
            raise NodeCertificateError(
                f"The server at {self._address} does not use TLS.",
                hint=f"Set {NODE_VARIABLE} to the node's port for workers.",
            ) from exc
        if (option := getattr(socket, "TCP_USER_TIMEOUT", None)) is not None:
            self.sock.setsockopt(socket.IPPROTO_TCP, option, _SILENCE_S_MAX * 1_000)
        self.sock.settimeout(self._timeout_s)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):
            # On macOS, `TCP_KEEPIDLE` is called `TCP_KEEPALIVE`.
            if hasattr(socket, name):
                self.sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), _KEEPALIVE_S)


@dataclass(frozen=True, slots=True)
class WorkerAccess:
    """A worker's connection settings: the values of `COMITY_NODE`, `COMITY_TOKEN`, and `COMITY_CA`."""

    node: str
    token: str = field(repr=False)
    ca: str = field(repr=False)

    def parse_address(self) -> TlsAddress:
        """Parse the node's URL and CA certificate into a TLS address.

        Raises:
            `ConfigError`: if the URL or the certificate is invalid.
        """
        error_message = (
            f"{NODE_VARIABLE} must have the format https://HOST:PORT, got {self.node!r:.80}. Use the value"
            " printed by `comity worker issue`."
        )
        try:
            parts = urlsplit(self.node)
            host = parts.hostname
            port = parts.port
        except ValueError as exc:
            raise ConfigError(error_message) from exc
        rest = (parts.username, parts.password, parts.path.strip("/"), parts.query, parts.fragment)
        if parts.scheme != "https" or not host or not port or any(rest):
            raise ConfigError(error_message)
        return TlsAddress(host, port, _create_tls_context(self.ca))


def read_worker_access(environment: Mapping[str, str] = os.environ) -> WorkerAccess | None:
    """Read a worker's connection settings from environment variables, or return `None` if none of them is set.

    Raises:
        `ConfigError`: if only some of the variables are set, or if `COMITY_HOME` is also set.
    """
    variables = {name: environment.get(name, "").strip() for name in WORKER_VARIABLES}
    if not any(variables.values()):
        return None
    if environment.get(HOME_VARIABLE):
        conflicting = next(name for name, value in variables.items() if value)
        raise ConfigError(
            f"{HOME_VARIABLE} and {conflicting} cannot both be set. On the node's machine, set only"
            f" {HOME_VARIABLE}. On a worker, set only {', '.join(WORKER_VARIABLES)}."
        )
    missing = [name for name, value in variables.items() if not value]
    if missing:
        raise ConfigError(
            f"{' and '.join(missing)} {'is' if len(missing) == 1 else 'are'} not set. A worker needs all of"
            f" the variables printed by `comity worker issue`: {', '.join(WORKER_VARIABLES)}."
        )
    return WorkerAccess(*variables.values())


def resolve_outage_wait(default_s: float = DEFAULT_OUTAGE_WAIT_S) -> float:
    """Return `COMITY_OUTAGE_WAIT_S`, or `default_s` if it isn't set. Raise `ConfigError` if it is invalid."""
    text = os.environ.get(OUTAGE_WAIT_VARIABLE, "").strip()
    if not text:
        return default_s
    with suppress(ValueError):
        if 0 <= (wait_s := float(text)) <= OUTAGE_WAIT_S_MAX:
            return wait_s
    raise ConfigError(
        f"{OUTAGE_WAIT_VARIABLE} must be a number of seconds between 0 and {OUTAGE_WAIT_S_MAX:g}, got {text!r:.40}."
    )


def _create_tls_context(ca: str) -> ssl.SSLContext:
    """Create a TLS client context that trusts only the certificates specified by `ca`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Let an organization specify the intermediate CA that issues its certificates, without the root CA.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(cadata=_load_ca_certificates(ca))
    except (ssl.SSLError, ValueError) as exc:
        raise ConfigError(
            f"{CA_VARIABLE} is not a valid certificate. Set it to the value printed by `comity worker"
            " issue`, a PEM certificate, or the path to a PEM file."
        ) from exc
    return context


def _load_ca_certificates(ca: str) -> bytes:
    """Return the certificates specified by `ca` as concatenated DER.

    `ca` is PEM text, the path to a PEM file, or a single base64-encoded certificate. Line endings are ignored, because
    env files and Kubernetes secrets alter them in different ways.
    """
    if _BASE64.fullmatch(ca):
        return base64.b64decode(ca)
    text = ca if _PEM.search(ca) else _read_ca_file(Path(ca))
    return b"".join(base64.b64decode(re.sub(r"\\n|\s", "", block)) for block in _PEM.findall(text))


def _read_ca_file(path: Path) -> str:
    try:
        with path.expanduser().open("rb") as file:
            data = file.read(CA_BYTES_MAX + 1)
    except (OSError, ValueError, RuntimeError) as exc:
        reason = exc.strerror if isinstance(exc, OSError) else "invalid path"
        raise ConfigError(f"{CA_VARIABLE}: cannot read {str(path)!r:.80}: {reason}.") from exc
    if len(data) > CA_BYTES_MAX:
        raise ConfigError(f"{CA_VARIABLE}: {path} is larger than {CA_BYTES_MAX} bytes.")
    return data.decode("ascii", errors="replace")
