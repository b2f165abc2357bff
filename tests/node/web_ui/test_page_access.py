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
class Times:
    now: float = 1_000.0
    drawn: int = 0

    def clock(self) -> float:
        return self.now

    def draw(self) -> str:
        self.drawn += 1
        return f"secret {self.drawn}"


def sessions(hours: int = DEFAULT_SESSION_HOURS) -> tuple[SessionStore, Times]:
    times = Times()
    return SessionStore(times.clock, times.draw, hours), times


def test_login_code_is_single_use_and_expires() -> None:
    held, times = sessions()
    code = held.create_login_code("operator")
    assert held.redeem_login_code("secret 7") is None
    session = held.redeem_login_code(code)
    assert session is not None
    assert session.role == "operator"
    assert held.redeem_login_code(code) is None
    late = held.create_login_code("reader")
    times.now += SIGN_IN_LINK_LIFETIME_S
    assert held.redeem_login_code(late) is None


@pytest.mark.parametrize("hours", [DEFAULT_SESSION_HOURS, 7 * 24])
def test_session_requires_cookie_and_key_and_expires(hours: int) -> None:
    held, times = sessions(hours)
    session = held.redeem_login_code(held.create_login_code("reader"))
    assert session is not None
    assert held.find(session.cookie, session.key) is session
    assert held.find(session.cookie, "") is None
    assert held.find(session.cookie, session.cookie) is None
    assert held.find(session.key, session.key) is None
    times.now += hours * HOUR_S - 1
    assert held.get_seconds_left(session) == 1.0
    times.now += 1
    assert held.find(session.cookie, session.key) is None
    assert held.get_seconds_left(session) == 0.0


def test_codes_and_sessions_are_bounded() -> None:
    held, _ = sessions()
    codes = [held.create_login_code("reader") for _ in range(CODES_MAX + 1)]
    assert held.redeem_login_code(codes[0]) is None
    assert held.redeem_login_code(codes[1]) is not None
    opened: list[Any] = [
        held.redeem_login_code(held.create_login_code("reader")) for _ in range(SESSIONS_MAX + 1)
    ]
    assert held.get_seconds_left(opened[0]) == 0.0
    assert held.get_seconds_left(opened[1]) > 0
    held.close_session(opened[1])
    assert held.find(opened[1].cookie, opened[1].key) is None


def test_reader_sessions_do_not_evict_operator_sessions() -> None:
    held, _ = sessions()
    session = held.redeem_login_code(held.create_login_code("operator"))
    code = held.create_login_code("operator")
    assert session is not None
    for _ in range(SESSIONS_MAX + 1):
        held.redeem_login_code(held.create_login_code("reader"))
    for _ in range(CODES_MAX + 1):
        held.create_login_code("reader")
    assert held.get_seconds_left(session) > 0
    assert held.redeem_login_code(code) is not None


def test_number_of_event_streams_is_bounded() -> None:
    watch = ChangeWatcher(None)  # nothing is looked at here
    held = [watch.subscribe() for _ in range(STREAMS_MAX)]
    for stream in held:
        watch.require_stream_capacity()
        stream.__enter__()
    with pytest.raises(RequestRefusedError, match="already open in"):
        watch.require_stream_capacity()
    held[0].__exit__(None, None, None)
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
    heard = list[tuple[float, bytes]]()

    async def send(message: dict[str, Any]) -> None:
        body = message.get("body", b"")
        if body.startswith(b"event: begun"):
            watch.tell()
        if body:
            heard.append((trio.current_time() - began, body.partition(b"\n")[0]))

    began = trio.current_time()
    await EventStream(lambda: [FedWatch(), watch], lambda: began + 10 - trio.current_time())(
        {}, trio.sleep_forever, send
    )
    assert heard == [
        (0.0, b"event: begun"),
        (0.0, b"event: changed"),
        (10.0, b": still here"),
        (10.0, b"event: ended"),
    ]


# What is asked of the port


@dataclass
class Visitor:
    """A program that speaks HTTP with the page's port, and sets whatever headers it likes."""

    port: int
    cookie: str = ""
    key: str = ""
    headers: dict[str, str] = field(default_factory=dict[str, str])

    def ask(self, method: str, path: str, body: Any = None, **changes: str | None) -> tuple[int, Any, Any]:
        own = {"Host": f"127.0.0.1:{self.port}", "Cookie": self.cookie, "X-Comity-Page-Key": self.key}
        if method != "GET":
            own |= {"Origin": f"http://127.0.0.1:{self.port}", "Content-Type": "application/json"}
        named = {name.replace("_", "-"): value for name, value in changes.items()}
        sent = {name: value for name, value in {**own, **self.headers, **named}.items() if value}
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        try:
            data = (
                body if isinstance(body, bytes) else json.dumps(body).encode() if body is not None else None
            )
            connection.request(method, path, data, sent)
            answer = connection.getresponse()
            said = answer.read()
        finally:
            connection.close()
        known = json.loads(said) if answer.headers["content-type"] == "application/json" else said
        return answer.status, known, answer.headers

    async def refusal(self, method: str, path: str, body: Any = None, **changes: str | None):
        """The status and the error code of an answer."""
        status, error, _ = await off(lambda: self.ask(method, path, body, **changes))
        return status, error["code"]


async def visit(house: InProcessNode, role: WebUiRole = "operator") -> Visitor:
    """Come in."""
    link = str((await house.call_api(lambda client: client.create_web_ui_link(), role))["link"])
    address, _, code = link.partition("#code=")
    visitor = Visitor(int(address.rsplit(":", 1)[1].rstrip("/")))
    status, said, headers = await off(lambda: visitor.ask("POST", "/api/login", {"code": code}))
    assert status == 200, said
    visitor.cookie = headers["set-cookie"].partition(";")[0]
    visitor.key = said["key"]
    return visitor


async def off(work: Any) -> Any:
    return await trio.to_thread.run_sync(work)


async def test_rejects_cross_origin_and_wrong_host_requests(alone):
    """DNS rebinding, another origin, another port of this machine, a page that embeds ours: each by its sign."""
    visitor = await visit(alone)
    port = visitor.port
    cookie = visitor.cookie
    form = {"record": ""}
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
        body = form if method == "POST" else None
        said = await off(lambda m=method, p=path, b=body, c=changes: visitor.ask(m, p, b, **c))
        assert said[0] == status, (method, path, changes, said[1])
        assert not code or said[1]["code"] == code, (path, changes)


async def test_only_configured_public_address_is_accepted_behind_proxy(place: Path) -> None:
    """Behind a proxy the browser names the stated host, and the cookie of a session is bound to it."""
    home = create_coalition(place, (NORTH,))[NORTH]
    public = "https://comity.clinic-north.example"
    (port,) = find_free_ports(1)
    enable_web_ui(home, f"127.0.0.1:{port}", page_address=public, page_session_hours=168)
    async with run_connected_nodes({NORTH: home}) as houses:
        link = str(
            (await houses[NORTH].call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
        )
        address, _, code = link.partition("#code=")
        assert address == f"{public}/"
        here = Visitor(port)
        there = Visitor(port, headers={"Host": "comity.clinic-north.example", "Origin": public})
        # nginx names itself to the node if nobody tells it otherwise.
        said = await off(lambda: there.ask("POST", LOGIN_PATH, {"code": code}, Host=f"127.0.0.1:{port}"))
        assert (said[0], said[1]["code"]) == (403, "host_wrong")
        assert "proxy_set_header Host" in said[1]["hint"]
        for changes in ({"Host": "clinic-north.example"}, {"Host": "comity.clinic-north.example:8443"}):
            assert (await off(lambda c=changes: there.ask("GET", "/", **c)))[1]["code"] == "host_wrong"
        # The same name without TLS is another origin.
        unsafe = "http://comity.clinic-north.example"
        assert await there.refusal("POST", LOGIN_PATH, {"code": code}, Origin=unsafe) == (403, "origin_wrong")
        status, said, headers = await off(lambda: there.ask("POST", LOGIN_PATH, {"code": code}))
        assert status == 200
        kept = headers["set-cookie"].split("; ")
        assert kept[0].startswith(f"__Host-comity_page_{port}=")
        assert {"Secure", "HttpOnly", "SameSite=Strict", "Path=/", f"Max-Age={7 * 86_400}"} <= set(kept)
        here.cookie, here.key = kept[0], said["key"]
        there.cookie, there.key = kept[0], said["key"]
        assert (await off(lambda: there.ask("GET", "/api/people")))[0] == 200
        assert (await off(lambda: here.ask("GET", "/api/people")))[0] == 401


@pytest.mark.slow
async def test_api_requires_session(alone):
    visitor = await visit(alone)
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
            assert await visitor.refusal("GET", path, **changes) == (401, "session_ended"), path
    said = await off(lambda: visitor.ask("POST", "/api/records", {"record": ""}, Cookie=None))
    assert said[0] == 401
    assert await visitor.refusal("POST", "/api/login", {"code": "guessed"}) == (403, "login_wrong")
    # The tokens of the local API open nothing here, and the page's document is nowhere.
    token = alone.home.get_token_path("operator").read_text().strip()
    stranger = Visitor(visitor.port, headers={"Authorization": f"Bearer {token}"})
    assert (await off(lambda: stranger.ask("GET", "/api/people")))[0] == 401
    for path in ("/openapi.json", "/docs", "/files/../page.py", "/files/page.py", "/v1/status"):
        assert (await off(lambda p=path: visitor.ask("GET", p)))[0] == 404, path
    assert (await off(lambda: visitor.ask("POST", "/api/logout", {})))[0] == 200
    assert (await off(lambda: visitor.ask("GET", "/api/people")))[0] == 401


@pytest.mark.slow
async def test_every_response_sets_security_headers(alone):
    link = str((await alone.call_api(lambda client: client.create_web_ui_link(), "operator"))["link"])
    address, _, code = link.partition("#code=")
    visitor = Visitor(int(address.rsplit(":", 1)[1].rstrip("/")))
    _, _, headers = await off(lambda: visitor.ask("POST", "/api/login", {"code": code}))
    name, _, rest = headers["set-cookie"].partition("=")
    assert name == f"comity_page_{visitor.port}"
    assert {"HttpOnly", "SameSite=Strict", "Path=/"} <= set(rest.split("; "))
    for path, status in (("/", 200), ("/files/app.js", 200), ("/api/people", 401), ("/nothing", 404)):
        answered, _, headers = await off(lambda p=path: visitor.ask("GET", p))
        assert answered == status
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "require-trusted-types-for 'script'" in policy
        assert "unsafe" not in policy
        assert headers["referrer-policy"] == "no-referrer"
        assert headers["x-content-type-options"] == "nosniff"
        assert headers["cache-control"] == "no-store"


async def test_rejects_oversized_and_malformed_requests(alone):
    visitor = await visit(alone)
    long = {"record": "A" * BODY_BYTES_MAX}
    assert await visitor.refusal("POST", "/api/records", long) == (413, "body_too_large")
    for path in ("/api/intents/zz", "/api/key?key=zz", f"/api/why?name={'x' * 2_000}", "/api/why"):
        assert (await off(lambda p=path: visitor.ask("GET", p)))[0] == 422, path
    for body in (b"\xff", b"[]", b'{"record": 3}', b""):
        said = await off(lambda b=body: visitor.ask("POST", "/api/records", b))
        assert said[0] == 422, body


@pytest.mark.slow
async def test_incomplete_unauthenticated_requests_do_not_block_other_users(alone):
    """Any program of this machine reaches the port."""
    visitor = await visit(alone)
    where = f"127.0.0.1:{visitor.port}"
    for begin in (f"POST {LOGIN_PATH}", "GET /"):
        head = f"{begin} HTTP/1.1\r\nHost: {where}\r\nOrigin: http://{where}\r\nContent-Length: 9\r\n\r\n{{"
        half = [await trio.open_tcp_stream("127.0.0.1", visitor.port) for _ in range(CONNECTIONS_MAX + 16)]
        for stream in half:
            await stream.send_all(head.encode())
        with trio.fail_after(BODY_TIMEOUT_S / 2):
            assert (await off(lambda: visitor.ask("GET", "/api/people")))[0] == 200
            assert (await off(lambda: visitor.ask("GET", "/", Cookie=None)))[0] == 200
            await visit(alone)
        for stream in half:
            await stream.aclose()


@pytest.mark.slow
async def test_accepts_only_record_kinds_that_people_sign(houses):
    visitor = await visit(houses[SOUTH])
    genesis = await houses[SOUTH].call_api(
        lambda client: client.get_record(client.get_coalition()["epoch_id"]), "reader"
    )
    form = {"record": genesis["record"]}
    assert await visitor.refusal("POST", "/api/records", form) == (422, "kind_not_taken")
    reader = await visit(houses[SOUTH], "reader")
    assert await reader.refusal("POST", "/api/records", form) == (403, "role_forbidden")
    # A record whose signature is not that of its key is refused as everywhere.
    asked = await submit_step(houses[NORTH], build_pooled_step_request(inputs=[], purpose="care"))
    intent = await houses[SOUTH].call_api(lambda client: client.get_record(asked.intent), "reader")
    broken = base64.b64encode(base64.b64decode(intent["record"])[:-1]).decode()
    assert await visitor.refusal("POST", "/api/records", {"record": broken}) == (422, "record_unreadable")


# Settings and the command


@pytest.mark.slow
async def test_page_command_prints_login_link_for_role(alone):
    home = alone.home.path
    said = await off(lambda: run_comity("page", "--home", home))
    assert "http://127.0.0.1:" in said.output
    assert "#code=" in said.output
    assert "submit records signed in the browser" in said.output
    made = (await off(lambda: run_comity("page", "--read-only", "--json", "--home", home))).json
    assert (made["role"], made["seconds"]) == ("reader", 120)


async def test_page_command_explains_how_to_enable_web_ui(place: Path) -> None:
    async with run_connected_nodes(create_coalition(place, (NORTH,))) as houses:
        said = await off(lambda: run_comity("page", "--home", houses[NORTH].home.path, status=None))
        assert said.status == 1
        assert "web UI is not enabled" in said.errors
        assert "[page]" in said.errors


def test_non_loopback_web_ui_requires_public_address(place: Path) -> None:
    home: NodeDirectory = create_coalition(place, (NORTH,))[NORTH]
    text = home.config.read_text()
    assert '# listen = "127.0.0.1:8410"' in text
    home.config.write_text(text.replace('# listen = "127.0.0.1:8410"', 'listen = "0.0.0.0:8410"'))
    with pytest.raises(ConfigError, match=r"page\.listen: .*https://HOST"):
        read_config(home.config)


async def test_port_in_use_stops_node_with_config_error(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        enable_web_ui(home, f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.RaisesGroup(pytest.RaisesExc(ConfigError, match="page.listen"), flatten_subgroups=True):
            async with open_node_group() as here:
                await here.start(home)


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
async def test_page_from_other_origin_cannot_access_web_ui(place: Path, at: SharedBrowser) -> None:
    """Another program of this machine serves a page to the same browser, which sends our cookie along."""
    import threading
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

    class Elsewhere(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><title>elsewhere</title><body>")

        def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
            del code, size

    server = ThreadingHTTPServer(("127.0.0.1", 0), Elsewhere)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        with at.open_session() as screen:
            async with run_members_with_web_ui(place) as houses:
                address = await log_in(screen, houses[SOUTH])

                def visit_it(page: Page) -> Any:
                    page.goto(f"http://127.0.0.1:{server.server_port}/")
                    outcomes = page.evaluate(EMBEDS, address)
                    return outcomes, page.frames[1].url

                outcomes, framed = await screen.run_in_first_tab(visit_it)
                assert outcomes == dict.fromkeys(("read", "unseen", "write"), "TypeError")
                assert framed.startswith("chrome-error:")
                # They came, with the cookie, and were refused before anything was looked at.
                text = await houses[SOUTH].call_api(
                    lambda client: client._request_bytes("GET", "/metrics", None), "reader"
                )
                assert 'comity_api_requests_total{role="page",status="403"} 3.0' in text.decode()
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
