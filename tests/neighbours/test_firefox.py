"""Tests the web UI in Firefox: an approver creates a key, approves a step, and previews a result.

The tests use the WebDriver protocol directly.
"""

import json
import os
import subprocess
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from urllib.parse import urlsplit

import httpx
import pandas as pd
import pytest
import trio

import comity
from api_calls import create_approver, publish_automation_credential
from comity.node.client import ReleaseRequest
from comity.protocol.bodies.governance import AssetRule, Release
from in_process_nodes import create_coalition, create_short_temp_dir, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body
from ports import find_free_ports
from proxies import run_proxy
from script_clinic import run_source_step
from study_coalitions import wait_until_truthy
from third_party_environments import install_conda_environment
from waiting import PollTimer
from web_ui_actions import (
    OFFICER,
    enable_web_ui,
    issue_browser_credential,
    run_members_with_web_ui,
    submit_deferred_step,
)

pytestmark = pytest.mark.xdist_group("firefox")
PACKAGES = ("firefox=157", "geckodriver=0.37")
QUIET = {
    "app.normandy.enabled": False,
    "browser.region.network.url": "",
    "datareporting.healthreport.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.forceResolve": "127.0.0.1",
    "network.dns.native_https_query": False,
    "network.proxy.allow_bypass": False,
    "network.proxy.failover_direct": False,
    "network.trr.mode": 5,
}
"""geckodriver turns off updates and telemetry. Any other request ends at a proxy on the loopback."""
PERMITS = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""


@dataclass
class Firefox:
    driver: httpx.Client
    session: str

    async def call(self, path, **body):
        answer = await trio.to_thread.run_sync(lambda: self.driver.post(f"{self.session}/{path}", json=body))
        assert answer.is_success, answer.text
        return answer.json()["value"]

    async def run(self, script, *arguments):
        return await self.call("execute/sync", script=script, args=arguments)

    async def element(self, selector, text=""):
        """Wait for an element that has a text."""
        script = "return [...document.querySelectorAll(arguments[0])].find(e => e.textContent.includes(arguments[1]))"
        wait = PollTimer(30)
        while not (reference := await self.run(script, selector, text)):
            await wait.pause_async((selector, text, await self.run("return document.body?.innerText")))
        return f"element/{next(iter(reference.values()))}"

    async def press(self, selector, text=""):
        await self.call(f"{await self.element(selector, text)}/click")

    async def enter(self, house):
        """Come in by a link, and open *Your key*. Returns the page's address."""
        link = (await house.call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
        await self.call("url", url=link)
        await self.element("#title")
        await self.press("nav a", "Your key")
        return link.partition("#")[0]


@contextmanager
def firefox(folder):
    """A browser whose profile and downloads are in a folder."""
    programs = install_conda_environment("firefox", *PACKAGES)
    port, other = find_free_ports(2)
    (folder / "profile").mkdir(exist_ok=True)
    command = [programs / "geckodriver", "--host=127.0.0.1", f"--port={port}", f"--websocket-port={other}"]
    settings = {"HOME": str(folder), "PATH": os.environ["PATH"], "MOZ_CRASHREPORTER_DISABLE": "1"}
    options = {
        "binary": str(programs / "FirefoxApp/firefox"),
        "args": ["-headless", "-profile", str(folder / "profile")],
        "prefs": QUIET | {"browser.download.folderList": 2, "browser.download.dir": str(folder)},
    }

    def is_ready():
        with suppress(httpx.TransportError):
            return driver.get("/status").is_success

    with (
        run_proxy({}) as nowhere,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=120) as driver,
        subprocess.Popen(command, env=settings) as process,
    ):
        options["prefs"]["network.proxy.type"] = 1
        for scheme in ("network.proxy.http", "network.proxy.ssl"):
            options["prefs"] |= {scheme: "127.0.0.1", f"{scheme}_port": urlsplit(nowhere.url).port}
        try:
            wait_until_truthy(is_ready)
            answer = driver.post(
                "/session", json={"capabilities": {"alwaysMatch": {"moz:firefoxOptions": options}}}
            )
            assert answer.is_success, answer.text
            session = f"/session/{answer.json()['value']['sessionId']}"
            try:
                yield Firefox(driver, session)
            finally:
                driver.delete(session)
        finally:
            process.terminate()


@pytest.fixture
def place():
    install_conda_environment("firefox", *PACKAGES)
    with create_short_temp_dir() as folder:
        yield folder


async def test_browser_key_survives_restart_and_approves_step(place, tmp_path):
    async with run_members_with_web_ui(place) as houses:
        asked = await submit_deferred_step(houses[NORTH])
        with firefox(tmp_path) as browser:
            await browser.enter(houses[SOUTH])
            await browser.press("button", "Create key")
            await browser.press("a, button", "Download")
            public = wait_until_truthy(
                lambda: "".join(file.read_text() for file in tmp_path.glob("*.pub.json"))
            )
        await issue_browser_credential(houses[SOUTH], place, json.loads(public))
        with firefox(tmp_path) as browser:
            await browser.enter(houses[SOUTH])
            await browser.press("nav a", "Waiting")
            await browser.press("a", "Review and respond")
            await browser.press("#approve")
            await browser.press("#sign")
            await browser.element("#outcome", "Your approval was submitted")
            assert (
                await houses[NORTH].call_api(lambda client: client.get_step(asked.intent, 30.0))
            ).outcome == "execute"


async def test_approver_previews_and_releases_result_with_imported_key(place, tmp_path):
    release = Release("health", (SOUTH,), (OFFICER,), each_version=True)
    policy = build_policy_body(PERMITS, assets=(AssetRule("*/visits", "health"),), releases=(release,))
    homes = create_coalition(place, (NORTH, SOUTH), policy=policy)
    enable_web_ui(homes[NORTH], results_data=(str(place / "own"),))
    store = comity.Files(place / "own", exchange={SOUTH: str(place / "shared")}, publish=["visits"])
    rows = pd.DataFrame({"patient": [2**62 + 1], "note": ["<b>naïve</b>"]})
    with firefox(tmp_path) as browser:
        async with run_connected_nodes(homes) as houses:
            await publish_automation_credential(north := houses[NORTH])
            await create_approver(north, place / "dpo.pem", OFFICER)
            step = await trio.to_thread.run_sync(
                lambda: run_source_step("visits", rows, purpose="care", store=store, home=north.home.path)
            )
            copy = ReleaseRequest(version := step.versions[0].record, SOUTH)
            address = await browser.enter(north)
            await browser.call(f"{await browser.element('#pem')}/value", text=str(place / "dpo.pem"))
            await browser.press("#import")
            await browser.element("#companion")
            await browser.call("url", url=f"{address}#/result/{version}")
            await browser.press("#look")
            await browser.element("#table-rows tr", f"{2**62 + 1}<b>naïve</b>")
            assert not (await north.call_api(lambda client: client.check_release(copy))).allowed
            await browser.press("button", "Approve")
            await browser.press("#sign")
            await browser.element(".labelled", "which has been approved")
            assert (await north.call_api(lambda client: client.check_release(copy))).allowed
