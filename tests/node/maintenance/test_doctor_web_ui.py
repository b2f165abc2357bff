"""Tests that `comity node doctor` explains each reason why browsers can't reach the web UI behind a proxy."""

from __future__ import annotations

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from comity.node.clock import SystemClock
from comity.node.maintenance.doctor_findings import DoctorContext
from comity.node.maintenance.doctor_web_ui import check_web_ui
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from memory_coalition import NORTH
from proxies import enable_tls, run_proxy, serve_in_thread, use_proxy_environment

HOST = "comity.clinic-north.example"
SESSION_ENDED_ERROR = {"code": "session_ended", "message": "there is no session", "hint": ""}
WRONG_HOST_ERROR = {
    "code": "host_wrong",
    "message": "The proxy is not forwarding the Host header.",
    "hint": "In nginx, add a directive.",
}


def run_web_ui_check(directory: Path, **settings: str) -> tuple[str, str]:
    config = Config(member=NORTH, node=f"spiffe://{NORTH}/node/n1", **settings)
    context = DoctorContext(
        NodeDirectory(directory), SystemClock(), {}, config=config, responses={"status": {}}
    )
    (finding,) = check_web_ui(context)
    return finding.verdict, finding.sentence


def test_disabled_or_local_web_ui_needs_no_proxy(temp_dir: Path) -> None:
    assert run_web_ui_check(temp_dir) == (
        "ok",
        "The web UI is disabled, because `listen` is not set under [page].",
    )
    assert run_web_ui_check(temp_dir, page_listen="127.0.0.1:8410")[0] == "ok"


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("status", "body", "expected_text"),
    [
        (401, SESSION_ENDED_ERROR, ""),
        (403, WRONG_HOST_ERROR, "The proxy is not forwarding the Host header. In nginx, add a directive."),
        (502, "<html>", "the reverse proxy returned HTTP 502 because it can't reach 127.0.0.1:8410"),
        (200, ["hello"], "the response (HTTP 200) did not come from this node's web UI"),
    ],
)
def test_reports_response_from_web_ui_address(
    temp_dir: Path, status: int, body: object, expected_text: str
) -> None:
    class ResponseHandler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            # As browsers ask: a proxy that does not pass the host name on is noticed by the origin.
            assert self.headers["Origin"] == f"https://{HOST}"
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *arguments: object) -> None:
            del arguments

    server = ThreadingHTTPServer(("127.0.0.1", 0), ResponseHandler)
    ca_file = enable_tls(server, temp_dir, HOST)
    settings = {"page_listen": "127.0.0.1:8410", "page_address": f"https://{HOST}"}
    with serve_in_thread(server), run_proxy({f"{HOST}:443": server.server_port}) as proxy:
        with use_proxy_environment(proxy.url, SSL_CERT_FILE=str(ca_file)):
            expected = (
                ("warning", f"https://{HOST}: {expected_text}")
                if expected_text
                else ("ok", f"The web UI is reachable at https://{HOST}")
            )
            assert run_web_ui_check(temp_dir, **settings) == expected
        with use_proxy_environment(proxy.url):
            assert "doesn't trust the TLS certificate" in run_web_ui_check(temp_dir, **settings)[1]


def test_reports_unreachable_web_ui_address(temp_dir: Path) -> None:
    with run_proxy({}) as proxy, use_proxy_environment(proxy.url):
        result = run_web_ui_check(temp_dir, page_listen="127.0.0.1:8410", page_address=f"https://{HOST}")
        assert result[1].startswith(f"https://{HOST}: no response: the proxy returned 502")
