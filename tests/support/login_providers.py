"""OpenID Connect providers on loopback for login tests: the real oidc-provider, and a fake for bad tokens."""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

from joserfc import jwt
from joserfc.jwk import ECKey

from ports import find_free_ports
from proxies import enable_tls, serve_in_thread
from system_tools import ROOT, require_tool, skip_or_fail_in_ci

SECRET = "a client's secret: 100% + more"


@contextmanager
def run_real_provider(redirect_uri: str) -> Generator[str]:
    """Run oidc-provider, and yield its issuer URL."""
    folder = ROOT / ".venv-oidc-provider/node_modules/oidc-provider"
    if not folder.exists():
        skip_or_fail_in_ci("oidc-provider is not here: scripts/test --all fetches it with npm")
    (port,) = find_free_ports(1)
    command = [
        require_tool("node", "nodejs"),
        Path(__file__).with_name("oidc_provider.mjs"),
        folder,
        str(port),
    ]
    with subprocess.Popen([*command, redirect_uri, SECRET], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "listening\n" in (process.stdout or ())
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


def generate_key() -> ECKey:
    return ECKey.generate_key("P-256", auto_kid=True)


@dataclass
class FakeOidcProvider:
    """A minimal OpenID Connect provider that uses the authorization code as the ID token's nonce.

    `claims`, `tokens`, and `metadata` override fields of its responses. In `claims` and `tokens`, a value of `None`
    omits the field.
    """

    issuer: str
    port: int
    certificate: Path | None = None
    key: ECKey = field(default_factory=generate_key)
    sign: Callable[[dict[str, Any]], str] | None = None
    claims: dict[str, Any] = field(default_factory=dict[str, Any])
    tokens: dict[str, Any] = field(default_factory=dict[str, Any])
    metadata: dict[str, Any] = field(default_factory=dict[str, Any])
    user: dict[str, Any] = field(default_factory=lambda: {"sub": "anna"})
    refusal: tuple[int, str] | None = None
    request_bodies: list[dict[str, str]] = field(default_factory=list[dict[str, str]])
    takes_codes: threading.Event = field(default_factory=threading.Event)

    def handle_request(self, path: str, form: dict[str, str]) -> tuple[int, Any]:
        if path == "/keys":
            return 200, {"keys": [self.key.as_dict(private=False)]}
        if path == "/user":
            return 200, self.user
        if path != "/token":
            paths = {"authorization_endpoint": "in", "token_endpoint": "token", "jwks_uri": "keys"}
            endpoints = {
                name: f"{self.issuer}/{to}" for name, to in {**paths, "userinfo_endpoint": "user"}.items()
            }
            return 200, {"issuer": self.issuer, **endpoints, **self.metadata}
        self.request_bodies.append(form)
        if "code" in form:
            self.takes_codes.wait(60)
        if self.refusal is not None:
            return self.refusal[0], {"error": self.refusal[1], "error_description": SECRET}
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": "comity", "sub": "anna", "iat": now, "exp": now + 3_600}
        claims = _drop_none_values(claims | {"nonce": form.get("code"), "groups": ["officers"]} | self.claims)
        token = (
            self.sign(claims)
            if self.sign
            else jwt.encode({"alg": "ES256", "kid": self.key.kid}, claims, self.key)
        )
        tokens = {
            "access_token": "a",
            "refresh_token": f"refresh {len(self.request_bodies)}",
            "id_token": token,
        }
        return 200, _drop_none_values(tokens | self.tokens)


def _drop_none_values(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


@contextmanager
def run_fake_provider(host: str = "", directory: Path = Path()) -> Generator[FakeOidcProvider]:
    """Run a fake OpenID Connect provider on loopback. If `host` is given, serve TLS under that host name."""

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            """Suppress request logging."""

        def do_GET(self) -> None:
            form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
            status, payload = provider.handle_request(self.path, form)
            body = json.dumps(payload).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET  # noqa: N815

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket.listen(64)
    port = server.server_port
    provider = FakeOidcProvider(f"https://{host}" if host else f"http://127.0.0.1:{port}", port)
    provider.certificate = enable_tls(server, directory, host) if host else None
    provider.takes_codes.set()
    with serve_in_thread(server):
        yield provider
