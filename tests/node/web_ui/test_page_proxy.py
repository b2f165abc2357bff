"""Tests the web UI behind a reverse proxy configured as in `docs/operate.md`, using real nginx and a real browser."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Page

from api_calls import publish_automation_credential
from browser import SharedBrowser
from command_line import run_comity
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH
from nginx import run_nginx
from ports import find_free_ports
from proxies import run_proxy, use_proxy_environment, write_self_signed_certificate
from system_tools import ROOT
from web_ui_actions import (
    approve_open_intent,
    enable_web_ui,
    navigate_to,
    open_intent,
    set_up_officer,
    submit_deferred_step,
)

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/operate.md").read_text().partition("## Serve the web UI")[2].partition("\n## ")[0]


def block(language: str) -> str:
    """The only block of a language in the section."""
    (found,) = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    return str(found)


@pytest.mark.xdist_group("browser")
async def test_an_officer_approves_through_nginx(place: Path, at: SharedBrowser) -> None:
    """Settings, nginx's file and commands are those of the page. Only ports and folders are the test's own."""
    said = tomllib.loads(block("toml"))["page"]
    host = said["address"].removeprefix("https://")
    page_port, port = find_free_ports(2)
    certificate = write_self_signed_certificate(place, host)
    server = block("nginx").replace(said["listen"], f"127.0.0.1:{page_port}")
    server = server.replace("listen 443 ssl", f"listen 127.0.0.1:{port} ssl")
    server = re.sub(r"(ssl_certificate(?:_key)?) .*;", rf"\1 {certificate};", server)
    homes = create_coalition(place, (NORTH,))
    enable_web_ui(homes[NORTH], f"127.0.0.1:{page_port}", page_address=said["address"])
    commands = [shlex.split(line.removeprefix("$ ")) for line in block("console").splitlines()]

    def typed(words: list[str], *more: str) -> Any:
        assert words[0] == "comity"
        return run_comity(*words[1:], "--home", str(homes[NORTH].path), *more)

    check, doctor, page = commands
    with run_nginx(server, place), run_proxy({f"{host}:443": port}) as way:
        async with run_connected_nodes(homes) as houses:
            north = houses[NORTH]
            await publish_automation_credential(north)
            assert "node.toml" in (await trio.to_thread.run_sync(typed, check)).output
            with use_proxy_environment(way.url, SSL_CERT_FILE=str(certificate)):
                findings = (await trio.to_thread.run_sync(typed, doctor, "--json")).json
            assert [each["verdict"] for each in findings["checks"] if each["check"] == "page"] == ["ok"]
            link = (await trio.to_thread.run_sync(typed, page)).output.split()[0]
            assert link.startswith(f"{said['address']}/#code=")
            server_only = {"server": way.url.replace("user:p%40ss@", "")}
            with at.open_session(ignore_https_errors=True, proxy=server_only) as screen:

                def entered(page: Page) -> bool:
                    page.goto(link)
                    navigate_to(page, "Waiting")
                    page.locator("text=Nothing is waiting.").wait_for()
                    return bool(page.evaluate("isSecureContext"))

                assert await screen.run_in_first_tab(entered)
                (cookie,) = await screen.run_in_first_tab(lambda page: page.context.cookies())
                assert cookie["name"] == f"__Host-comity_page_{page_port}"
                assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
                # It appears by itself: nginx passes on each event at once.
                asked = await submit_deferred_step(north)
                await screen.run_in_first_tab(lambda page: page.locator("h2", has_text="pooled").wait_for())
                await set_up_officer(screen, north, place)
                await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
                await screen.run_in_first_tab(approve_open_intent)
                assert (
                    await north.call_api(lambda client: client.get_step(asked.intent, 10.0))
                ).outcome == "execute"
                assert screen.errors == []
