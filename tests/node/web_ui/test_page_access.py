"""Tests who can access the web UI, and which requests are rejected before they are processed."""

from __future__ import annotations

import base64
import http.client
import json
import socket
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Page

from api_calls import submit_step
from browser import SharedBrowser
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.notify.change_polling import STREAMS_MAX, ChangeWatcher
from comity.node.web_ui.access import BODY_BYTES_MAX, BODY_TIMEOUT_S, LOGIN_PATH
from comity.node.web_ui.app import CONNECTIONS_MAX
from comity.node.web_ui.events import EventStream
from comity.node.web_ui.sessions import (
    CODES_MAX,
    DEFAULT_SESSION_HOURS,
    HOUR_S,
    SESSIONS_MAX,
    SIGN_IN_LINK_LIFETIME_S,
    SessionStore,
    WebUiRole,
)
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import InProcessNode, create_coalition, open_node_group, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from ports import find_free_ports
from web_ui_actions import build_pooled_step_request, enable_web_ui, log_in, run_members_with_web_ui

# Sessions


@dataclass
class FakeClockAndSecrets:
    now: float = 1_000.0
    secret_count: int = 0

    def clock(self) -> float:
        return self.now

    def generate_secret(self) -> str:
        self.secret_count += 1
        return f"secret {self.secret_count}"


def create_session_store(hours: int = DEFAULT_SESSION_HOURS) -> tuple[SessionStore, FakeClockAndSecrets]:
    fakes = FakeClockAndSecrets()
    return SessionStore(fakes.clock, fakes.generate_secret, hours), fakes


def test_login_code_is_single_use_and_expires() -> None:
    store, fakes = create_session_store()
    code = store.create_login_code("operator")
    assert store.redeem_login_code("secret 7") is None
    session = store.redeem_login_code(code)
    assert session is not None
    assert session.role == "operator"
    assert store.redeem_login_code(code) is None
    late_code = store.create_login_code("reader")
    fakes.now += SIGN_IN_LINK_LIFETIME_S
    assert store.redeem_login_code(late_code) is None


@pytest.mark.parametrize("hours", [DEFAULT_SESSION_HOURS, 7 * 24])
def test_session_requires_cookie_and_key_and_expires(hours: int) -> None:
    store, fakes = create_session_store(hours)
    session = store.redeem_login_code(store.create_login_code("reader"))
    assert session is not None
    assert store.find(session.cookie, session.key) is session
    assert store.find(session.cookie, "") is None
    assert store.find(session.cookie, session.cookie) is None
    assert store.find(session.key, session.key) is None
    fakes.now += hours * HOUR_S - 1
    assert store.get_seconds_left(session) == 1.0
    fakes.now += 1
    assert store.find(session.cookie, session.key) is None
    assert store.get_seconds_left(session) == 0.0


def test_codes_and_sessions_are_bounded() -> None:
    store, _ = create_session_store()
    codes = [store.create_login_code("reader") for _ in range(CODES_MAX + 1)]
    assert store.redeem_login_code(codes[0]) is None
    assert store.redeem_login_code(codes[1]) is not None
    opened: list[Any] = [
        store.redeem_login_code(store.create_login_code("reader")) for _ in range(SESSIONS_MAX + 1)
    ]
    assert store.get_seconds_left(opened[0]) == 0.0
    assert store.get_seconds_left(opened[1]) > 0
    store.close_session(opened[1])
    assert store.find(opened[1].cookie, opened[1].key) is None


def test_reader_sessions_do_not_evict_operator_sessions() -> None:
    store, _ = create_session_store()
    session = store.redeem_login_code(store.create_login_code("operator"))
    code = store.create_login_code("operator")
    assert session is not None
    for _ in range(SESSIONS_MAX + 1):
        store.redeem_login_code(store.create_login_code("reader"))
    for _ in range(CODES_MAX + 1):
        store.create_login_code("reader")
    assert store.get_seconds_left(session) > 0
    assert store.redeem_login_code(code) is not None


def test_number_of_event_streams_is_bounded() -> None:
    watch = ChangeWatcher(None)  # nothing is looked at here
    subscriptions = [watch.subscribe() for _ in range(STREAMS_MAX)]
    for stream in subscriptions:
        watch.require_stream_capacity()
        stream.__enter__()
    with pytest.raises(RequestRefusedError, match="already open in"):
        watch.require_stream_capacity()
    subscriptions[0].__exit__(None, None, None)
    watch.require_stream_capacity()


class FedWatch(ChangeWatcher):
    """A watch that hears of news when it is told."""

    def __init__(self) -> None:
        super().__init__(None)

    def tell(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


async def test_slow_browser_receives_change_that_occurred_during_send(
    autojump_clock: trio.testing.MockClock,
) -> None:
    watch = FedWatch()
    events = list[tuple[float, bytes]]()

    async def send(message: dict[str, Any]) -> None:
        body = message.get("body", b"")
        if body.startswith(b"event: begun"):
            watch.tell()
        if body:
            events.append((trio.current_time() - start_time, body.partition(b"\n")[0]))

    start_time = trio.current_time()
    await EventStream(lambda: [FedWatch(), watch], lambda: start_time + 10 - trio.current_time())(
        {}, trio.sleep_forever, send
    )
    assert events == [
        (0.0, b"event: begun"),
        (0.0, b"event: changed"),
        (10.0, b": still here"),
        (10.0, b"event: ended"),
    ]


# What is asked of the port


@dataclass
class WebClient:
    """A program that speaks HTTP with the page's port, and sets whatever headers it likes."""

    port: int
    cookie: str = ""
    key: str = ""
    headers: dict[str, str] = field(default_factory=dict[str, str])

    def send_request(
        self, method: str, path: str, body: Any = None, **changes: str | None
    ) -> tuple[int, Any, Any]:
        default_headers = {
            "Host": f"127.0.0.1:{self.port}",
            "Cookie": self.cookie,
            "X-Comity-Page-Key": self.key,
        }
        if method != "GET":
            default_headers |= {"Origin": f"http://127.0.0.1:{self.port}", "Content-Type": "application/json"}
        header_overrides = {name.replace("_", "-"): value for name, value in changes.items()}
        headers = {
            name: value
            for name, value in {**default_headers, **self.headers, **header_overrides}.items()
            if value
        }
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        try:
            data = (
                body if isinstance(body, bytes) else json.dumps(body).encode() if body is not None else None
            )
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            raw_body = response.read()
        finally:
            connection.close()
        parsed_body = (
            json.loads(raw_body) if response.headers["content-type"] == "application/json" else raw_body
        )
        return response.status, parsed_body, response.headers

    async def get_error(self, method: str, path: str, body: Any = None, **changes: str | None):
        """The status and the error code of an answer."""
        status, error, _ = await run_in_thread(lambda: self.send_request(method, path, body, **changes))
        return status, error["code"]


async def open_session(node: InProcessNode, role: WebUiRole = "operator") -> WebClient:
    """Come in."""
    link = str((await node.call_api(lambda client: client.create_web_ui_link(), role))["link"])
    address, _, code = link.partition("#code=")
    client = WebClient(int(address.rsplit(":", 1)[1].rstrip("/")))
    status, body, headers = await run_in_thread(
        lambda: client.send_request("POST", "/api/login", {"code": code})
    )
    assert status == 200, body
    client.cookie = headers["set-cookie"].partition(";")[0]
    client.key = body["key"]
    return client


async def run_in_thread(work: Any) -> Any:
    return await trio.to_thread.run_sync(work)


async def test_rejects_cross_origin_and_wrong_host_requests(solo_web_ui_node):
    """DNS rebinding, another origin, another port of this machine, a page that embeds ours: each by its sign."""
    client = await open_session(solo_web_ui_node)
    port = client.port
    cookie = client.cookie
    request_body = {"record": ""}
    cases: list[tuple[str, str, dict[str, str | None], int, str]] = [
        ("GET", "/api/people", {}, 200, ""),
        ("GET", "/api/people", {"Host": f"localhost:{port}"}, 200, ""),
        # Cookies are of a host: those of other programs on it come along.
        ("GET", "/api/people", {"Cookie": f'theme={{"dark":true}}; last=Jan 5; {cookie}; flag'}, 200, ""),
        ("GET", "/api/people", {"Cookie": f"comity_page_{port}=another; {cookie}"}, 200, ""),
        ("GET", "/api/people", {"Cookie": f"x{cookie}"}, 401, "session_ended"),
        ("GET", "/api/people", {"Host": f"evil.example:{port}"}, 403, "host_wrong"),
        ("GET", "/", {"Host": "evil.example"}, 403, "host_wrong"),
        ("GET", "/api/people", {"Origin": "http://evil.example"}, 403, "origin_wrong"),
        ("GET", "/api/people", {"Origin": "null"}, 403, "origin_wrong"),
        ("GET", "/api/people", {"Origin": f"http://127.0.0.1:{port + 1}"}, 403, "origin_wrong"),
        ("GET", "/api/people", {"Sec_Fetch_Site": "cross-site"}, 403, "origin_wrong"),
        ("GET", "/api/people", {"Sec_Fetch_Site": "same-site"}, 403, "origin_wrong"),
        (
            "GET",
            "/api/people",
            {"Sec_Fetch_Site": "same-site", "Sec_Fetch_Mode": "navigate"},
            403,
            "origin_wrong",
        ),
        ("GET", "/", {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "navigate"}, 200, ""),
        ("GET", "/files/app.js", {"Sec_Fetch_Site": "cross-site"}, 403, "origin_wrong"),
        ("POST", "/api/records", {"Origin": None}, 403, "origin_wrong"),
        ("POST", "/api/records", {"Origin": "http://evil.example"}, 403, "origin_wrong"),
        ("POST", "/api/records", {}, 422, "record_unreadable"),
        ("POST", "/api/login", {"Origin": "http://evil.example"}, 403, "origin_wrong"),
    ]
    for method, path, changes, status, code in cases:
        body = request_body if method == "POST" else None
        response = await run_in_thread(
            lambda m=method, p=path, b=body, c=changes: client.send_request(m, p, b, **c)
        )
        assert response[0] == status, (method, path, changes, response[1])
        assert not code or response[1]["code"] == code, (path, changes)


async def test_only_configured_public_address_is_accepted_behind_proxy(temp_dir: Path) -> None:
    """Behind a proxy the browser names the stated host, and the cookie of a session is bound to it."""
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    public = "https://comity.clinic-north.example"
    (port,) = find_free_ports(1)
    enable_web_ui(home, f"127.0.0.1:{port}", page_address=public, page_session_hours=168)
    async with run_connected_nodes({NORTH: home}) as nodes:
        link = str(
            (await nodes[NORTH].call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
        )
        address, _, code = link.partition("#code=")
        assert address == f"{public}/"
        local_client = WebClient(port)
        proxied_client = WebClient(port, headers={"Host": "comity.clinic-north.example", "Origin": public})
        # nginx names itself to the node if nobody tells it otherwise.
        body = await run_in_thread(
            lambda: proxied_client.send_request("POST", LOGIN_PATH, {"code": code}, Host=f"127.0.0.1:{port}")
        )
        assert (body[0], body[1]["code"]) == (403, "host_wrong")
        assert "proxy_set_header Host" in body[1]["hint"]
        for changes in ({"Host": "clinic-north.example"}, {"Host": "comity.clinic-north.example:8443"}):
            assert (await run_in_thread(lambda c=changes: proxied_client.send_request("GET", "/", **c)))[1][
                "code"
            ] == "host_wrong"
        # The same name without TLS is another origin.
        insecure_origin = "http://comity.clinic-north.example"
        assert await proxied_client.get_error("POST", LOGIN_PATH, {"code": code}, Origin=insecure_origin) == (
            403,
            "origin_wrong",
        )
        status, body, headers = await run_in_thread(
            lambda: proxied_client.send_request("POST", LOGIN_PATH, {"code": code})
        )
        assert status == 200
        cookie_attributes = headers["set-cookie"].split("; ")
        assert cookie_attributes[0].startswith(f"__Host-comity_page_{port}=")
        assert {"Secure", "HttpOnly", "SameSite=Strict", "Path=/", f"Max-Age={7 * 86_400}"} <= set(
            cookie_attributes
        )
        local_client.cookie, local_client.key = cookie_attributes[0], body["key"]
        proxied_client.cookie, proxied_client.key = cookie_attributes[0], body["key"]
        assert (await run_in_thread(lambda: proxied_client.send_request("GET", "/api/people")))[0] == 200
        assert (await run_in_thread(lambda: local_client.send_request("GET", "/api/people")))[0] == 401


@pytest.mark.slow
async def test_api_requires_session(solo_web_ui_node):
    client = await open_session(solo_web_ui_node)
    for path in (
        "/api/people",
        "/api/waiting",
        "/api/decided",
        "/api/why?name=x",
        "/api/export?name=x",
        f"/api/intents/{'0' * 64}",
        f"/api/key?key={'0' * 64}",
        "/api/events",
        "/api/nothing",
    ):
        for changes in ({"Cookie": None}, {"X_Comity_Page_Key": None}, {"X_Comity_Page_Key": "x"}):
            assert await client.get_error("GET", path, **changes) == (401, "session_ended"), path
    response = await run_in_thread(
        lambda: client.send_request("POST", "/api/records", {"record": ""}, Cookie=None)
    )
    assert response[0] == 401
    assert await client.get_error("POST", "/api/login", {"code": "guessed"}) == (403, "login_wrong")
    # The tokens of the local API open nothing here, and the page's document is nowhere.
    token = solo_web_ui_node.home.get_token_path("operator").read_text().strip()
    token_client = WebClient(client.port, headers={"Authorization": f"Bearer {token}"})
    assert (await run_in_thread(lambda: token_client.send_request("GET", "/api/people")))[0] == 401
    for path in ("/openapi.json", "/docs", "/files/../page.py", "/files/page.py", "/v1/status"):
        assert (await run_in_thread(lambda p=path: client.send_request("GET", p)))[0] == 404, path
    assert (await run_in_thread(lambda: client.send_request("POST", "/api/logout", {})))[0] == 200
    assert (await run_in_thread(lambda: client.send_request("GET", "/api/people")))[0] == 401


@pytest.mark.slow
async def test_every_response_sets_security_headers(solo_web_ui_node):
    link = str(
        (await solo_web_ui_node.call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
    )
    address, _, code = link.partition("#code=")
    client = WebClient(int(address.rsplit(":", 1)[1].rstrip("/")))
    _, _, headers = await run_in_thread(lambda: client.send_request("POST", "/api/login", {"code": code}))
    name, _, rest = headers["set-cookie"].partition("=")
    assert name == f"comity_page_{client.port}"
    assert {"HttpOnly", "SameSite=Strict", "Path=/"} <= set(rest.split("; "))
    for path, status in (("/", 200), ("/files/app.js", 200), ("/api/people", 401), ("/nothing", 404)):
        actual_status, _, headers = await run_in_thread(lambda p=path: client.send_request("GET", p))
        assert actual_status == status
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "require-trusted-types-for 'script'" in policy
        assert "unsafe" not in policy
        assert headers["referrer-policy"] == "no-referrer"
        assert headers["x-content-type-options"] == "nosniff"
        assert headers["cache-control"] == "no-store"


async def test_rejects_oversized_and_malformed_requests(solo_web_ui_node):
    client = await open_session(solo_web_ui_node)
    oversized_body = {"record": "A" * BODY_BYTES_MAX}
    assert await client.get_error("POST", "/api/records", oversized_body) == (413, "body_too_large")
    for path in ("/api/intents/zz", "/api/key?key=zz", f"/api/why?name={'x' * 2_000}", "/api/why"):
        assert (await run_in_thread(lambda p=path: client.send_request("GET", p)))[0] == 422, path
    for body in (b"\xff", b"[]", b'{"record": 3}', b""):
        response = await run_in_thread(lambda b=body: client.send_request("POST", "/api/records", b))
        assert response[0] == 422, body


@pytest.mark.slow
async def test_incomplete_unauthenticated_requests_do_not_block_other_users(solo_web_ui_node):
    """Any program of this machine reaches the port."""
    client = await open_session(solo_web_ui_node)
    where = f"127.0.0.1:{client.port}"
    for begin in (f"POST {LOGIN_PATH}", "GET /"):
        head = f"{begin} HTTP/1.1\r\nHost: {where}\r\nOrigin: http://{where}\r\nContent-Length: 9\r\n\r\n{{"
        idle_streams = [
            await trio.open_tcp_stream("127.0.0.1", client.port) for _ in range(CONNECTIONS_MAX + 16)
        ]
        for stream in idle_streams:
            await stream.send_all(head.encode())
        with trio.fail_after(BODY_TIMEOUT_S / 2):
            assert (await run_in_thread(lambda: client.send_request("GET", "/api/people")))[0] == 200
            assert (await run_in_thread(lambda: client.send_request("GET", "/", Cookie=None)))[0] == 200
            await open_session(solo_web_ui_node)
        for stream in idle_streams:
            await stream.aclose()


@pytest.mark.slow
async def test_accepts_only_record_kinds_that_people_sign(web_ui_nodes):
    client = await open_session(web_ui_nodes[SOUTH])
    genesis = await web_ui_nodes[SOUTH].call_api(
        lambda client: client.get_record(client.get_coalition()["epoch_id"]), "reader"
    )
    body = {"record": genesis["record"]}
    assert await client.get_error("POST", "/api/records", body) == (422, "kind_not_taken")
    reader = await open_session(web_ui_nodes[SOUTH], "reader")
    assert await reader.get_error("POST", "/api/records", body) == (403, "role_forbidden")
    # A record whose signature is not that of its key is refused as everywhere.
    step = await submit_step(web_ui_nodes[NORTH], build_pooled_step_request(inputs=[], purpose="care"))
    intent = await web_ui_nodes[SOUTH].call_api(lambda client: client.get_record(step.intent), "reader")
    truncated_record = base64.b64encode(base64.b64decode(intent["record"])[:-1]).decode()
    assert await client.get_error("POST", "/api/records", {"record": truncated_record}) == (
        422,
        "record_unreadable",
    )


# Settings and the command


@pytest.mark.slow
async def test_page_command_prints_login_link_for_role(solo_web_ui_node):
    home = solo_web_ui_node.home.path
    result = await run_in_thread(lambda: run_comity("page", "--home", home))
    assert "http://127.0.0.1:" in result.output
    assert "#code=" in result.output
    assert "submit records signed in the browser" in result.output
    link_response = (
        await run_in_thread(lambda: run_comity("page", "--read-only", "--json", "--home", home))
    ).json
    assert (link_response["role"], link_response["seconds"]) == ("reader", 120)


async def test_page_command_explains_how_to_enable_web_ui(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH,))) as nodes:
        result = await run_in_thread(
            lambda: run_comity("page", "--home", nodes[NORTH].home.path, status=None)
        )
        assert result.status == 1
        assert "web UI is not enabled" in result.errors
        assert "[page]" in result.errors


def test_non_loopback_web_ui_requires_public_address(temp_dir: Path) -> None:
    home: NodeDirectory = create_coalition(temp_dir, (NORTH,))[NORTH]
    text = home.config.read_text()
    assert '# listen = "127.0.0.1:8410"' in text
    home.config.write_text(text.replace('# listen = "127.0.0.1:8410"', 'listen = "0.0.0.0:8410"'))
    with pytest.raises(ConfigError, match=r"page\.listen: .*https://HOST"):
        read_config(home.config)


async def test_port_in_use_stops_node_with_config_error(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    with socket.socket() as occupied_socket:
        occupied_socket.bind(("127.0.0.1", 0))
        occupied_socket.listen()
        enable_web_ui(home, f"127.0.0.1:{occupied_socket.getsockname()[1]}")
        with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match="page.listen"), flatten_subgroups=True):
            async with open_node_group() as group:
                await group.start(home)


# Another page, in a real browser


EMBEDS = """async (address) => {
  const outcomes = {};
  for (const [name, options] of Object.entries({
    read: { credentials: "include", mode: "cors" },
    unseen: { credentials: "include", mode: "no-cors" },
    write: { credentials: "include", mode: "no-cors", method: "POST", body: '{"record":""}' },
  })) {
    const path = name === "write" ? "api/records" : "api/people";
    outcomes[name] = await fetch(address + path, options).then((answer) => answer.type, (error) => error.name);
  }
  const frame = document.createElement("iframe");
  frame.src = address;
  const loaded = new Promise((done) => { frame.onload = done; });
  document.body.append(frame);
  await loaded;
  return outcomes;
}"""


@pytest.mark.slow
@pytest.mark.xdist_group("browser")
async def test_page_from_other_origin_cannot_access_web_ui(
    temp_dir: Path, shared_browser: SharedBrowser
) -> None:
    """Another program of this machine serves a page to the same browser, which sends our cookie along."""
    import threading
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

    class OtherSiteHandler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><title>elsewhere</title><body>")

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            del code, size

    server = ThreadingHTTPServer(("127.0.0.1", 0), OtherSiteHandler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        with shared_browser.open_session() as browser_session:
            async with run_members_with_web_ui(temp_dir) as nodes:
                address = await log_in(browser_session, nodes[SOUTH])

                def visit_other_site(page: Page) -> Any:
                    page.goto(f"http://127.0.0.1:{server.server_port}/")
                    outcomes = page.evaluate(EMBEDS, address)
                    return outcomes, page.frames[1].url

                outcomes, frame_url = await browser_session.run_in_first_tab(visit_other_site)
                assert outcomes == dict.fromkeys(("read", "unseen", "write"), "TypeError")
                assert frame_url.startswith("chrome-error:")
                # They came, with the cookie, and were refused before anything was looked at.
                text = await nodes[SOUTH].call_api(
                    lambda client: client._request_bytes("GET", "/metrics", None), "reader"
                )
                assert 'comity_api_requests_total{role="page",status="403"} 3.0' in text.decode()
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
