"""The page behind a proxy: as docs/operate.md sets it up, with a real nginx and a real browser."""

from __future__ import annotations

import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Page

from api_calls import equip
from browser import Browsers
from command_line import comity
from houses import found, inhabited
from machine_tools import ROOT
from nginx import nginx
from page_visits import approve, ask_for_pooled, go, look_at, officer, with_page
from ports import free_ports
from proxies import certificate_for, proxy, through
from world import NORTH

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/operate.md").read_text().partition("## Serve the web UI")[2].partition("\n## ")[0]


def block(language: str) -> str:
    """The only block of a language in the section."""
    (found,) = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    return str(found)


@pytest.mark.xdist_group("browser")
async def test_an_officer_approves_through_nginx(place: Path, at: Browsers) -> None:
    """Settings, nginx's file and commands are those of the page. Only ports and folders are the test's own."""
    said = tomllib.loads(block("toml"))["page"]
    host = said["address"].removeprefix("https://")
    page_port, port = free_ports(2)
    certificate = certificate_for(place, host)
    server = block("nginx").replace(said["listen"], f"127.0.0.1:{page_port}")
    server = server.replace("listen 443 ssl", f"listen 127.0.0.1:{port} ssl")
    server = re.sub(r"(ssl_certificate(?:_key)?) .*;", rf"\1 {certificate};", server)
    homes = found(place, (NORTH,))
    with_page(homes[NORTH], f"127.0.0.1:{page_port}", page_address=said["address"])
    commands = [shlex.split(line.removeprefix("$ ")) for line in block("console").splitlines()]

    def typed(words: list[str], *more: str) -> Any:
        assert words[0] == "comity"
        return comity(*words[1:], "--home", str(homes[NORTH].path), *more)

    check, doctor, page = commands
    with nginx(server, place), proxy({f"{host}:443": port}) as way:
        async with inhabited(homes) as houses:
            north = houses[NORTH]
            await equip(north)
            assert "node.toml" in (await trio.to_thread.run_sync(typed, check)).output
            with through(way.url, SSL_CERT_FILE=str(certificate)):
                findings = (await trio.to_thread.run_sync(typed, doctor, "--json")).json
            assert [each["verdict"] for each in findings["checks"] if each["check"] == "page"] == ["ok"]
            link = (await trio.to_thread.run_sync(typed, page)).output.split()[0]
            assert link.startswith(f"{said['address']}/#code=")
            server_only = {"server": way.url.replace("user:p%40ss@", "")}
            with at.screen(ignore_https_errors=True, proxy=server_only) as screen:

                def entered(page: Page) -> bool:
                    page.goto(link)
                    go(page, "Waiting")
                    page.locator("text=Nothing is waiting.").wait_for()
                    return bool(page.evaluate("isSecureContext"))

                assert await screen.do(entered)
                (cookie,) = await screen.do(lambda page: page.context.cookies())
                assert cookie["name"] == f"__Host-comity_page_{page_port}"
                assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
                # It appears by itself: nginx passes on each event at once.
                asked = await ask_for_pooled(north)
                await screen.do(lambda page: page.locator("h2", has_text="pooled").wait_for())
                await officer(screen, north, place)
                await screen.do(lambda page: look_at(page, asked.intent))
                await screen.do(approve)
                assert (
                    await north.ask(lambda client: client.get_step(asked.intent, 10.0))
                ).outcome == "execute"
                assert screen.errors == []
