"""Tests OpenID Connect login to the web UI: who gets access, how long sessions last, and the required settings."""

from __future__ import annotations

import base64
import json
import re
import sys
import time
import urllib.request
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
import trio
from joserfc import jwt
from joserfc.jwk import OctKey
from playwright.sync_api import Page
from structlog.testing import capture_logs
from trio.testing import MockClock, wait_all_tasks_blocked

from accessibility import find_accessibility_violations
from api_calls import publish_automation_credential
from browser import SharedBrowser
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.config import GOOGLE_ISSUER, Config, read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.oidc_client import RESPONSE_BYTES_MAX, OidcProvider, ProviderError
from comity.node.node_dir.private_files import write_file
from comity.node.web_ui.login_flow import THREADS_MAX, TICKET_S, OidcLoginFlow
from comity.node.web_ui.sessions import (
    HOUR_S,
    PROVIDER_SESSIONS_MAX,
    SESSIONS_PER_USER_MAX,
    Session,
    SessionStore,
)
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import create_coalition, run_connected_nodes
from login_providers import SECRET, FakeOidcProvider, generate_key, run_fake_provider, run_real_provider
from memory_coalition import NORTH
from nginx import run_nginx
from ports import find_free_ports
from proxies import run_proxy, use_proxy_environment, write_self_signed_certificate
from system_tools import ROOT
from web_ui_actions import (
    approve_open_intent,
    enable_web_ui,
    open_intent,
    set_up_officer,
    submit_deferred_step,
)

HOST = "comity.clinic.example"
ORIGIN = f"https://{HOST}"
RECHECK_S = 300
LOGIN: dict[str, Any] = {"login_client_id": "comity", "login_groups": ("officers",)}


def build_config(issuer: str, **changes: Any) -> Config:
    options = {"page_listen": "127.0.0.1:8410", "login_issuer": issuer, **LOGIN, **changes}
    return Config(NORTH, f"spiffe://{NORTH}/node/n1", **options)


def with_login(home: NodeDirectory, issuer: str, listen: str = "127.0.0.1:8410", **changes: Any) -> None:
    write_file(home.path / "client", SECRET.encode())
    enable_web_ui(home, listen, login_issuer=issuer, login_secret_file="client", **LOGIN, **changes)


@pytest.fixture
def fake_provider() -> Iterator[FakeOidcProvider]:
    with run_fake_provider() as provider:
        yield provider


@dataclass
class LoginHarness:
    """The logins of a page, with a clock that moves only when the test says so."""

    logins: OidcLoginFlow
    sessions: SessionStore
    clock: MockClock

    async def begin(self) -> tuple[str, dict[str, str]]:
        response = await self.logins.begin(ORIGIN, silent=False)
        return response["ticket"], dict(parse_qsl(urlsplit(response["url"]).query))

    async def log_in(self) -> Session:
        ticket, query = await self.begin()
        return await self.logins.finish(ORIGIN, ticket, query["state"], query["nonce"])

    async def after(self, seconds: float, condition: Callable[[], Any] = lambda: True) -> None:
        await wait_all_tasks_blocked()
        self.clock.jump(seconds)
        await wait_for_condition(condition)


async def wait_for_condition(condition: Callable[[], Any]) -> None:
    limit = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < limit
        await trio.to_thread.run_sync(time.monotonic)


@asynccontextmanager
async def run_login_harness(
    fake_provider: FakeOidcProvider, clock: MockClock, **changes: Any
) -> AsyncGenerator[LoginHarness]:
    sessions = SessionStore(trio.current_time, hours=1)
    async with trio.open_nursery() as nursery:
        yield LoginHarness(
            OidcLoginFlow(
                OidcProvider(Path(), build_config(fake_provider.issuer, **changes)), sessions, nursery
            ),
            sessions,
            clock,
        )
        nursery.cancel_scope.cancel()


# Tokens


def build_unsigned_token(claims: dict[str, Any]) -> str:
    parts = (base64.urlsafe_b64encode(json.dumps(part).encode()) for part in ({"alg": "none"}, claims))
    return ".".join(part.rstrip(b"=").decode() for part in parts) + "."


def test_login_requires_valid_id_token(fake_provider: FakeOidcProvider) -> None:
    provider = OidcProvider(Path(), build_config(fake_provider.issuer))
    kid = fake_provider.key.kid
    shared = OctKey.import_key(fake_provider.key.as_dict(private=False)["x"])
    invalid_cases: list[tuple[str, Any, str]] = [
        ("claims", {"iss": "https://other.example"}, "iss"),
        ("claims", {"aud": "other"}, "aud"),
        ("claims", {"aud": ["comity", "other"]}, "azp"),
        ("claims", {"azp": "other"}, "azp"),
        ("claims", {"exp": int(time.time()) - 120}, "expired"),
        ("claims", {"nonce": "other"}, "nonce"),
        *(("claims", {name: None}, name) for name in ("iss", "aud", "sub", "exp", "nonce")),
        ("claims", {"sub": ""}, "sub"),
        ("sign", build_unsigned_token, "ID token is invalid"),
        ("sign", lambda claims: jwt.encode({"alg": "HS256", "kid": kid}, claims, shared), "Algorithm"),
        (
            "sign",
            lambda claims: jwt.encode({"alg": "ES256", "kid": kid}, claims, generate_key()),
            "BadSignature",
        ),
        ("tokens", {"id_token": "no.token.here"}, "ID token is invalid"),
        ("tokens", {"id_token": None}, "did not return an ID token"),
        ("tokens", {"more": "x" * RESPONSE_BYTES_MAX}, "not a valid OpenID Connect response"),
    ]
    for name, value, why in invalid_cases:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fake_provider, name, value)
            with pytest.raises(ProviderError, match=why):
                provider.log_in("nonce", "verifier", ORIGIN, "nonce")
    person = provider.log_in("nonce", "verifier", ORIGIN, "nonce")
    assert person.subject == "anna"
    fake_provider.key = generate_key()
    fake_provider.claims = {"aud": ["comity", "other"], "azp": "comity"}
    provider.recheck_access(person)
    fake_provider.claims = {"sub": "ben"}
    with pytest.raises(ProviderError, match="sub"):
        provider.recheck_access(person)


async def test_only_configured_groups_and_subjects_can_log_in(
    fake_provider: FakeOidcProvider, mock_clock: MockClock
) -> None:
    listed = {"login_groups": (), "login_subjects": ("ben", "anna@clinic.example")}
    cases: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any], bool]] = [
        ({}, {"groups": ["nurses", "officers"]}, {}, True),
        ({}, {"groups": "no officers"}, {}, False),
        ({}, {"groups": []}, {"groups": ["officers"]}, False),
        ({}, {"groups": None}, {}, False),
        ({}, {"groups": None}, {"groups": ["officers"]}, True),
        ({}, {"groups": None}, {"groups": ["officers"], "sub": "ben"}, False),
        ({"login_groups_claim": "hd"}, {"hd": "officers", "groups": None}, {}, True),
        (listed, {"email": "anna@clinic.example"}, {}, False),
        (listed, {"sub": "ben"}, {}, True),
        ({"login_groups": (), "login_everybody": True}, {"groups": None}, {}, True),
    ]
    for changes, fake_provider.claims, user, is_admitted in cases:
        fake_provider.user = {"sub": "anna"} | user
        async with run_login_harness(fake_provider, mock_clock, **changes) as harness:
            try:
                session = await harness.log_in()
            except RequestRefusedError:
                session = None
            assert (session is not None) == is_admitted, (changes, fake_provider.claims, user)


async def test_error_explains_groups_claim_omitted_by_provider(
    fake_provider: FakeOidcProvider, mock_clock: MockClock
) -> None:
    fake_provider.claims = {"groups": None, "_claim_names": {"groups": "src1"}}
    async with run_login_harness(fake_provider, mock_clock) as harness:
        with pytest.raises(RequestRefusedError, match="omitted the groups"):
            await harness.log_in()
        fake_provider.user |= {"groups": ["officers"]}
        assert await harness.log_in()


def test_login_url_follows_provider_metadata(fake_provider: FakeOidcProvider) -> None:
    provider = OidcProvider(Path(), build_config(fake_provider.issuer))
    assert "scope=openid+profile+offline_access" in provider.build_login_url({})
    fake_provider.metadata = {
        "scopes_supported": ["openid"],
        "authorization_endpoint": f"{fake_provider.issuer}/in?p=1",
    }
    assert re.search(r"/in\?p=1&.*scope=openid\+profile$", provider.build_login_url({}))
    for fake_provider.metadata, why in (
        ({"issuer": "https://other.example"}, "issuer as 'https://other.example'"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "lists an invalid endpoint"),
    ):
        with pytest.raises(ProviderError, match=why):
            provider.build_login_url({})


@pytest.mark.slow
def test_provider_is_reachable_through_proxy_with_private_ca(temp_dir: Path) -> None:
    with (
        run_fake_provider("login.example", temp_dir) as fake_provider,
        run_proxy({"login.example:443": fake_provider.port}) as proxy,
    ):
        provider = OidcProvider(Path(), build_config(fake_provider.issuer))
        with (
            use_proxy_environment(proxy.url),
            pytest.raises(ProviderError, match="doesn't trust the TLS certificate"),
        ):
            provider.discover_endpoints()
        with use_proxy_environment(proxy.url, SSL_CERT_FILE=str(fake_provider.certificate)):
            assert provider.log_in("nonce", "verifier", ORIGIN, "nonce").subject == "anna"


# Sessions


async def test_login_completes_only_in_browser_that_started_it(
    fake_provider: FakeOidcProvider, mock_clock: MockClock
) -> None:
    async with run_login_harness(fake_provider, mock_clock) as harness:
        ticket, query = await harness.begin()
        other, _ = await harness.begin()
        assert (query["redirect_uri"], query["code_challenge_method"]) == (f"{ORIGIN}/login", "S256")
        for origin, candidate_ticket in (
            (ORIGIN, other),
            (ORIGIN, ""),
            (ORIGIN, f"9{ticket}"),
            ("http://localhost", ticket),
        ):
            with pytest.raises(RequestRefusedError, match="was not started from this web UI"):
                await harness.logins.finish(origin, candidate_ticket, query["state"], query["nonce"])
        await harness.after(TICKET_S + 1)
        with pytest.raises(RequestRefusedError, match="has expired"):
            await harness.logins.finish(ORIGIN, ticket, query["state"], query["nonce"])
        assert fake_provider.request_bodies == []


@pytest.mark.parametrize(
    "change",
    [
        {"refusal": (400, "invalid_grant")},
        {"claims": {"groups": ["nurses"]}},
        {"tokens": {"id_token": None}},
    ],
    ids=["disabled", "left the group", "left the group, without an ID token"],
)
async def test_session_ends_when_provider_rejects_user(
    fake_provider: FakeOidcProvider, mock_clock: MockClock, change: dict[str, Any]
) -> None:
    async with run_login_harness(fake_provider, mock_clock) as harness:
        session = await harness.log_in()
        for _ in range(2):
            await harness.after(
                RECHECK_S / 2, lambda: harness.sessions.get_seconds_left(session) == RECHECK_S
            )
        assert [token_request.get("refresh_token") for token_request in fake_provider.request_bodies] == [
            None,
            "refresh 1",
            "refresh 2",
        ]
        vars(fake_provider).update(change)
        await harness.after(RECHECK_S / 2, lambda: harness.sessions.find(session.cookie, session.key) is None)


async def test_session_survives_short_provider_outage_but_not_long_one(
    fake_provider: FakeOidcProvider, mock_clock: MockClock
) -> None:
    async with run_login_harness(fake_provider, mock_clock) as harness:
        session = await harness.log_in()
        with capture_logs() as lines:
            fake_provider.refusal = (503, "temporarily_unavailable")
            await harness.after(RECHECK_S / 2, lambda: len(lines) == 1)
            fake_provider.refusal = None
            await harness.after(
                RECHECK_S / 4, lambda: harness.sessions.get_seconds_left(session) == RECHECK_S
            )
            fake_provider.refusal = (503, "temporarily_unavailable")
            await harness.after(RECHECK_S - 1, lambda: len(lines) == 2)
        assert harness.sessions.get_seconds_left(session) == 1
        await harness.after(1)
        assert harness.sessions.find(session.cookie, session.key) is None
        assert SECRET not in str(lines)


@pytest.mark.slow
async def test_pending_logins_do_not_block_session_rechecks(
    fake_provider: FakeOidcProvider, mock_clock: MockClock
) -> None:
    async with run_login_harness(fake_provider, mock_clock) as harness:
        session = await harness.log_in()
        ticket, query = await harness.begin()
        fake_provider.takes_codes.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(THREADS_MAX):
                nursery.start_soon(harness.logins.finish, ORIGIN, ticket, query["state"], query["nonce"])
            await wait_for_condition(lambda: len(fake_provider.request_bodies) > THREADS_MAX)
            with pytest.raises(RequestRefusedError, match="Too many"):
                await harness.begin()
            await harness.after(
                RECHECK_S / 2, lambda: harness.sessions.get_seconds_left(session) == RECHECK_S
            )
            fake_provider.takes_codes.set()


@pytest.mark.slow
def test_login_sessions_are_bounded_and_do_not_evict_link_sessions() -> None:
    session_store = SessionStore(lambda: 0.0, hours=1)
    link = session_store.redeem_login_code(session_store.create_login_code("operator"))
    other = session_store.open_provider_session("ben", 2 * HOUR_S)
    user_sessions = [
        session_store.open_provider_session("anna", 1.0) for _ in range(SESSIONS_PER_USER_MAX + 1)
    ]
    assert [session_store.get_seconds_left(session) for session in (other, *user_sessions[:2])] == [
        HOUR_S,
        0.0,
        1.0,
    ]
    session_store.set_expiry(user_sessions[0], 1.0)
    assert not session_store.get_seconds_left(user_sessions[0])
    for number in range(PROVIDER_SESSIONS_MAX):
        session_store.open_provider_session(str(number), 1.0)
    assert link is not None
    assert (session_store.get_seconds_left(other), session_store.get_seconds_left(link)) == (0.0, HOUR_S)


# Settings


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"login_groups": ()}, "specify who may log in"),
        ({"login_everybody": True}, "specify who may log in"),
        ({"login_client_id": ""}, "client_id"),
        ({"page_listen": ""}, "login requires the web UI"),
        ({"login_issuer": "http://login.example"}, "use https"),
        ({"login_groups_claim": "email"}, "email addresses"),
        (
            {"login_issuer": GOOGLE_ISSUER, "login_groups": (), "login_everybody": True},
            "anyone with a Google account",
        ),
    ],
)
def test_rejects_login_settings_that_admit_too_many_or_nobody(changes: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        build_config("https://login.example", **changes)


def test_config_check_and_doctor_probe_provider(fake_provider: FakeOidcProvider, temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    with_login(home, fake_provider.issuer)

    def get_login_finding() -> tuple[str, str]:
        report = run_comity("node", "doctor", "--home", home.path, "--json", status=None).json
        return next(
            (check["verdict"], check["sentence"]) for check in report["checks"] if check["check"] == "login"
        )

    fake_provider.refusal = (400, "invalid_grant")
    assert get_login_finding() == (
        "ok",
        (
            f"The login provider {fake_provider.issuer} is responding. "
            "Users who are disabled at the provider lose access"
            " to the web UI within 300 seconds, if the provider rejects their refresh tokens."
        ),
    )
    fake_provider.refusal = (401, "invalid_client")
    (warning,) = run_comity("config", "check", "--home", home.path, "--json").json["warnings"]
    assert "Check `client_id` and `secret_file`" in warning
    assert SECRET not in warning
    assert get_login_finding()[0] == "warning"
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "joserfc", None)
        assert get_login_finding() == (
            "wrong",
            "The [login] settings require the joserfc package. Install Comity with the `node` extra.",
        )


@pytest.mark.slow
def test_backup_omits_client_secret_and_restore_resets_its_path(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    with_login(home, "https://login.example")
    run_comity("node", "backup", temp_dir / "backup", "--home", home.path)
    assert SECRET.encode() not in (temp_dir / "backup").read_bytes()
    run_comity(
        "node",
        "restore",
        temp_dir / "backup",
        temp_dir / "new",
        "--organization-key",
        home.get_key_path("organization"),
    )
    assert read_config(NodeDirectory(temp_dir / "new").config).login_secret_file == "login.secret"


# The real provider, and a real browser


async def fetch(url: str) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    await trio.to_thread.run_sync(lambda: opener.open(url, timeout=60).close())


def log_in_as_anna(page: Page) -> None:
    page.goto(ORIGIN)
    page.locator("#login").wait_for()
    assert find_accessibility_violations(page) == []
    page.locator("#login").click()
    page.locator("#anna").click()
    page.locator("h1", has_text="Overview").wait_for()


@pytest.mark.slow
@pytest.mark.xdist_group("browser")
async def test_officer_logs_in_approves_and_loses_access_when_disabled(
    temp_dir: Path, shared_browser: SharedBrowser, mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind the manual's nginx. The provider is another site, and states groups only in its user information."""
    mock_clock.rate = 1.0
    monkeypatch.setattr("comity.node.web_ui.events.HEARTBEAT_S", 0.2)
    page_port, port = find_free_ports(2)
    server = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/operate.md").read_text(), re.DOTALL)[0]
    server = server.replace("8410", str(page_port)).replace("listen 443", f"listen 127.0.0.1:{port}")
    server = re.sub(
        r"(ssl_certificate(?:_key)?) .*;", rf"\1 {write_self_signed_certificate(temp_dir, HOST)};", server
    )
    node_dirs = create_coalition(temp_dir, (NORTH,))
    with (
        run_real_provider(f"{ORIGIN}/login") as issuer,
        run_nginx(server, temp_dir),
        run_proxy({f"{HOST}:443": port}) as out,
    ):
        with_login(node_dirs[NORTH], issuer, f"127.0.0.1:{page_port}", page_address=ORIGIN)
        OidcProvider(node_dirs[NORTH].path, read_config(node_dirs[NORTH].config)).check_client_config()
        route = {"server": out.url.replace("user:p%40ss@", ""), "bypass": "127.0.0.1"}
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            await publish_automation_credential(north)
            step = await submit_deferred_step(north)
            with (
                shared_browser.open_session(ignore_https_errors=True, proxy=route) as browser_session,
                capture_logs() as lines,
            ):

                def start_decline(page: Page) -> None:
                    open_intent(page, step.intent)
                    page.locator("#decline").click()
                    page.locator("#reason").fill("half a reas")
                    page.evaluate("window.loaded = 'once'")

                await browser_session.run_in_first_tab(log_in_as_anna)
                await set_up_officer(browser_session, north, temp_dir)
                await browser_session.run_in_first_tab(start_decline)
                assert browser_session.errors == []
                # Without a refresh token, the browser goes to the provider and comes back to its draft.
                mock_clock.jump(RECHECK_S)
                await browser_session.run_in_first_tab(
                    lambda page: page.wait_for_function("() => !window.loaded")
                )
                assert (
                    await browser_session.run_in_first_tab(lambda page: page.locator("#reason").input_value())
                    == "half a reas"
                )
                mock_clock.jump(RECHECK_S / 2)
                await fetch(f"{issuer}/refreshed")
                await browser_session.run_in_first_tab(lambda page: page.locator("#back").click())
                await browser_session.run_in_first_tab(approve_open_intent)
                assert (
                    await north.call_api(lambda client: client.get_step(step.intent, 10.0))
                ).outcome == "execute"

                await fetch(f"{issuer}/disable?sub=anna")
                mock_clock.jump(RECHECK_S / 2)
                # The open page goes to the provider by itself, which answers with an error page.
                await browser_session.run_in_first_tab(
                    lambda page: page.wait_for_url(re.compile(f"^{issuer}/auth"))
                )
                await browser_session.run_in_first_tab(lambda page: page.goto(ORIGIN))
                assert (
                    await browser_session.run_in_first_tab(lambda page: page.locator("h1").inner_text())
                    == "Signed out"
                )

                link = (await north.call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
                await browser_session.run_in_first_tab(lambda page: page.goto(link))
                await browser_session.run_in_first_tab(
                    lambda page: page.locator("h1", has_text="Overview").wait_for()
                )
    logins = [(line["issuer"], line["subject"]) for line in lines if line["event"] == "page_login"]
    assert logins == [(issuer, "anna")] * 2
    assert SECRET not in str(lines)
