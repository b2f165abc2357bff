"""Serves an OpenID Connect issuer on loopback, which also issues tokens the way that GitHub Actions does."""

import json
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from joserfc import jwk, jwt

JOB_SUBJECT = "repo:clinic/pipelines:ref:refs/heads/main"
JOB_SECRET = "the-runner-secret"


class WorkloadIssuer(ThreadingHTTPServer):
    """An issuer that signs with the last of its `keys`, and lists the paths that were requested in `requests`."""

    def __init__(self, tls_directory=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        if tls_directory:
            # `proxies` needs pytest, which the benchmarks that use this issuer don't install.
            from proxies import enable_tls

            self.url = f"https://localhost:{self.server_port}"
            self.ca_file = enable_tls(self, tls_directory, "localhost")
        self.keys = []
        self.requests = []
        self.is_down = False
        self.lifetime_s = 600
        self.add_key()

    def add_key(self):
        self.keys.append(jwk.RSAKey.generate_key(2048, auto_kid=True))

    def issue(self, subject, audience, **claims):
        """Sign a token. A claim that is set to `None` is omitted."""
        defaults = {"iss": self.url, "sub": subject, "aud": audience, "exp": time.time() + self.lifetime_s}
        claims = {name: value for name, value in (defaults | claims).items() if value is not None}
        return jwt.encode({"alg": "RS256", "kid": self.keys[-1].kid}, claims, self.keys[-1])

    @property
    def job_environment(self):
        return {
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.url}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": JOB_SECRET,
        }


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server
        url = urlsplit(self.path)
        issuer.requests.append(url.path)
        status = 200
        body = {}
        if issuer.is_down:
            status = 503
        elif url.path == "/.well-known/openid-configuration":
            body = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
        elif url.path == "/keys":
            body = {"keys": [key.as_dict(private=False) for key in issuer.keys]}
        elif url.path == "/token" and self.headers["Authorization"] == f"Bearer {JOB_SECRET}":
            body = {"value": issuer.issue(JOB_SUBJECT, parse_qs(url.query)["audience"][0])}
        else:
            status = 403
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


@contextmanager
def run_workload_issuer(tls_directory=None):
    """Run an issuer. With a `tls_directory`, it serves HTTPS, and writes its `ca_file` there."""
    with WorkloadIssuer(tls_directory) as issuer:
        threading.Thread(target=issuer.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield issuer
        finally:
            issuer.shutdown()
