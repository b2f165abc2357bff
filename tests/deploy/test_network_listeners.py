"""Tests the metrics port and the web UI on non-loopback addresses, in an isolated network."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from dataclasses import dataclass

import pytest

from agents import update_node_config
from firewalls import Host, IsolatedNetwork
from node_processes import ProcessMember, run_process_studies
from sealed_study import UNSEALED_POLICY
from study_coalitions import NORTH
from system_tools import TOOL_TIMEOUT_S

pytestmark = pytest.mark.slow

METRICS_PORT = 9464
WEB_UI_PORT = 8410
TOKEN = "0123456789abcdef"
PUBLIC = {"Host": "comity.clinic.example", "Origin": "https://comity.clinic.example"}
LOCAL = {"Host": "localhost", "Origin": "http://localhost", "X-Forwarded-For": "127.0.0.1"}
CLIENT = """
import http.client, json, sys
address, port, path, headers, body = json.loads(sys.argv[1])
connection = http.client.HTTPConnection(address, port)
connection.request("POST" if body else "GET", path, body, headers)
response = connection.getresponse()
print(json.dumps([response.status, response.read().decode(), response.getheader("Set-Cookie")]))
"""


@dataclass
class Client:
    host: Host
    node_address: str

    def request(self, port: int, path: str, headers: dict[str, str], body: str | None = None) -> list:
        """Return the response's status, body, and cookie."""
        request = json.dumps([self.node_address, port, path, headers, body])
        command = self.host.wrap_command(sys.executable, "-IS", "-c", CLIENT, request)
        return json.loads(subprocess.check_output(command, timeout=TOOL_TIMEOUT_S))


def check_web_ui(client: Client, member: ProcessMember) -> None:
    (code,) = re.findall(rf"{PUBLIC['Origin']}/#code=([\w-]+)", member.run_for_output("page"))
    login = json.dumps({"code": code})
    content_type = {"Content-Type": "application/json"}
    rejected_cases = (
        (LOCAL, "host_wrong"),
        ({"X-Forwarded-Host": PUBLIC["Host"]}, "host_wrong"),
        ({"Origin": PUBLIC["Origin"]}, "not forwarding the Host header"),
        (PUBLIC | {"Origin": LOCAL["Origin"]}, "origin_wrong"),
    )
    for headers, reason in rejected_cases:
        status, body, _ = client.request(WEB_UI_PORT, "/api/login", headers | content_type, login)
        assert (status, reason in body) == (403, True), headers

    _, body, set_cookie = client.request(WEB_UI_PORT, "/api/login", PUBLIC | content_type, login)
    assert re.fullmatch(r"__Host-.*; HttpOnly; SameSite=Strict; .*; Secure", set_cookie)
    cookie = {"Cookie": set_cookie.partition(";")[0]}
    key = {"X-Comity-Page-Key": json.loads(body)["key"]}
    for headers, status in (({}, 401), (cookie, 401), (key, 401), (cookie | key, 200)):
        assert client.request(WEB_UI_PORT, "/api/people", PUBLIC | headers)[0] == status


def test_network_listeners_authenticate_remote_and_local_clients_alike() -> None:
    with IsolatedNetwork() as network, run_process_studies() as study:
        host = network.add_host()
        clients = (Client(network.bridge, host.address), Client(host, "127.0.0.1"))
        member = study.member(NORTH, network=host.network)
        update_node_config(
            member,
            metrics_listen=f"0.0.0.0:{METRICS_PORT}",
            page_listen=f"0.0.0.0:{WEB_UI_PORT}",
            page_address=PUBLIC["Origin"],
        )
        study.create_coalition("study", [member], UNSEALED_POLICY)
        for client in clients:
            assert client.request(METRICS_PORT, "/healthz", {}) == [200, "ok\n", None]
            assert client.request(METRICS_PORT, "/metrics", LOCAL)[0] == 403
            check_web_ui(client, member)

        member.stop()
        (member.home / "metrics.token").write_text(TOKEN)
        update_node_config(member, metrics_token_file="metrics.token")
        study.start(member)
        for client in clients:
            assert client.request(METRICS_PORT, "/metrics", LOCAL)[0] == 401
            _, body, _ = client.request(METRICS_PORT, "/metrics", {"Authorization": f"Bearer {TOKEN}"})
            assert "comity_quorum_reachable" in body
