"""A `requests` session that connects to a Unix socket regardless of the URL's host, for raw local API calls."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import requests
from requests.adapters import HTTPAdapter
from urllib3.connection import HTTPConnection
from urllib3.connectionpool import HTTPConnectionPool

TIMEOUT_S = 10.0


def create_unix_session(path: Path) -> requests.Session:
    """Create a `requests` session that opens a new connection to the Unix socket at `path` for each request."""

    class Connection(HTTPConnection):
        def connect(self) -> None:
            self.sock = socket.socket(socket.AF_UNIX)
            self.sock.settimeout(TIMEOUT_S)
            self.sock.connect(str(path))

    class Pool(HTTPConnectionPool):
        ConnectionCls = Connection

    class Adapter(HTTPAdapter):
        def get_connection_with_tls_context(self, *_: Any, **__: Any) -> HTTPConnectionPool:
            return Pool("node", maxsize=1)

    session = requests.Session()
    session.trust_env = False
    session.mount("http://", Adapter())
    session.headers["Connection"] = "close"
    return session
