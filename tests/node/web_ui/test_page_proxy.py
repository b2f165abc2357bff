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


def read_code_block(language: str) -> str:
    """The only block of a language in the section."""
    (block,) = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    return str(block)


@pytest.mark.xdist_group("browser")
async def test_an_officer_approves_through_nginx(temp_dir: Path, shared_browser: SharedBrowser) -> None:
    """Settings, nginx's file and commands are those of the page. Only ports and folders are the test's own."""
    page_settings = tomllib.loads(read_code_block("toml"))["page"]
    host = page_settings["address"].removeprefix("https://")
    page_port, port = find_free_ports(2)
    certificate = write_self_signed_certificate(temp_dir, host)
    server = read_code_block("nginx").replace(page_settings["listen"], f"127.0.0.1:{page_port}")
    server = server.replace("listen 443 ssl", f"listen 127.0.0.1:{port} ssl")
    server = re.sub(r"(ssl_certificate(?:_key)?) .*;", rf"\1 {certificate};", server)
    node_dirs = create_coalition(temp_dir, (NORTH,))
    enable_web_ui(node_dirs[NORTH], f"127.0.0.1:{page_port}", page_address=page_settings["address"])
    commands = [shlex.split(line.removeprefix("$ ")) for line in read_code_block("console").splitlines()]

    def run_documented_command(arguments: list[str], *more: str) -> Any:
        assert arguments[0] == "comity"
        return run_comity(*arguments[1:], "--home", str(node_dirs[NORTH].path), *more)

    check, doctor, page = commands
    with run_nginx(server, temp_dir), run_proxy({f"{host}:443": port}) as proxy:
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            await publish_automation_credential(north)
            assert "node.toml" in (await trio.to_thread.run_sync(run_documented_command, check)).output
            with use_proxy_environment(proxy.url, SSL_CERT_FILE=str(certificate)):
                findings = (await trio.to_thread.run_sync(run_documented_command, doctor, "--json")).json
            assert [finding["verdict"] for finding in findings["checks"] if finding["check"] == "page"] == [
                "ok"
            ]
            link = (await trio.to_thread.run_sync(run_documented_command, page)).output.split()[0]
            assert link.startswith(f"{page_settings['address']}/#code=")
            server_only = {"server": proxy.url.replace("user:p%40ss@", "")}
            with shared_browser.open_session(ignore_https_errors=True, proxy=server_only) as browser_session:

                def enter_web_ui(page: Page) -> bool:
                    page.goto(link)
                    navigate_to(page, "Waiting")
                    page.locator("text=Nothing is waiting.").wait_for()
                    return bool(page.evaluate("isSecureContext"))

                assert await browser_session.run_in_first_tab(enter_web_ui)
                (cookie,) = await browser_session.run_in_first_tab(lambda page: page.context.cookies())
                assert cookie["name"] == f"__Host-comity_page_{page_port}"
                assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
                # It appears by itself: nginx passes on each event at once.
                step = await submit_deferred_step(north)
                await browser_session.run_in_first_tab(
                    lambda page: page.locator("h2", has_text="pooled").wait_for()
                )
                await set_up_officer(browser_session, north, temp_dir)
                await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
                await browser_session.run_in_first_tab(approve_open_intent)
                assert (
                    await north.call_api(lambda client: client.get_step(step.intent, 10.0))
                ).outcome == "execute"
                assert browser_session.errors == []
