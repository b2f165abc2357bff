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
        response = await trio.to_thread.run_sync(
            lambda: self.driver.post(f"{self.session}/{path}", json=body)
        )
        assert response.is_success, response.text
        return response.json()["value"]

    async def run(self, script, *arguments):
        return await self.call("execute/sync", script=script, args=arguments)

    async def wait_for_element(self, selector, text=""):
        """Wait for an element that has a text."""
        script = "return [...document.querySelectorAll(arguments[0])].find(e => e.textContent.includes(arguments[1]))"
        wait = PollTimer(30)
        while not (reference := await self.run(script, selector, text)):
            await wait.pause_async((selector, text, await self.run("return document.body?.innerText")))
        return f"element/{next(iter(reference.values()))}"

    async def click(self, selector, text=""):
        await self.call(f"{await self.wait_for_element(selector, text)}/click")

    async def enter(self, node):
        """Come in by a link, and open *Your key*. Returns the page's address."""
        link = (await node.call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
        await self.call("url", url=link)
        await self.wait_for_element("#title")
        await self.click("nav a", "Your key")
        return link.partition("#")[0]


@contextmanager
def run_firefox(folder):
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
        run_proxy({}) as blocking_proxy,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=120) as driver,
        subprocess.Popen(command, env=settings) as process,
    ):
        options["prefs"]["network.proxy.type"] = 1
        for scheme in ("network.proxy.http", "network.proxy.ssl"):
            options["prefs"] |= {scheme: "127.0.0.1", f"{scheme}_port": urlsplit(blocking_proxy.url).port}
        try:
            wait_until_truthy(is_ready)
            response = driver.post(
                "/session", json={"capabilities": {"alwaysMatch": {"moz:firefoxOptions": options}}}
            )
            assert response.is_success, response.text
            session = f"/session/{response.json()['value']['sessionId']}"
            try:
                yield Firefox(driver, session)
            finally:
                driver.delete(session)
        finally:
            process.terminate()


@pytest.fixture
def directory():
    install_conda_environment("firefox", *PACKAGES)
    with create_short_temp_dir() as folder:
        yield folder


async def test_browser_key_survives_restart_and_approves_step(directory, tmp_path):
    async with run_members_with_web_ui(directory) as nodes:
        response = await submit_deferred_step(nodes[NORTH])
        with run_firefox(tmp_path) as browser:
            await browser.enter(nodes[SOUTH])
            await browser.click("button", "Create key")
            await browser.click("a, button", "Download")
            public = wait_until_truthy(
                lambda: "".join(file.read_text() for file in tmp_path.glob("*.pub.json"))
            )
        await issue_browser_credential(nodes[SOUTH], directory, json.loads(public))
        with run_firefox(tmp_path) as browser:
            await browser.enter(nodes[SOUTH])
            await browser.click("nav a", "Waiting")
            await browser.click("a", "Review and respond")
            await browser.click("#approve")
            await browser.click("#sign")
            await browser.wait_for_element("#outcome", "Your approval was submitted")
            assert (
                await nodes[NORTH].call_api(lambda client: client.get_step(response.intent, 30.0))
            ).outcome == "execute"


async def test_approver_previews_and_releases_result_with_imported_key(directory, tmp_path):
    release = Release("health", (SOUTH,), (OFFICER,), each_version=True)
    policy = build_policy_body(PERMITS, assets=(AssetRule("*/visits", "health"),), releases=(release,))
    node_dirs = create_coalition(directory, (NORTH, SOUTH), policy=policy)
    enable_web_ui(node_dirs[NORTH], results_data=(str(directory / "own"),))
    store = comity.Files(directory / "own", exchange={SOUTH: str(directory / "shared")}, publish=["visits"])
    rows = pd.DataFrame({"patient": [2**62 + 1], "note": ["<b>naïve</b>"]})
    with run_firefox(tmp_path) as browser:
        async with run_connected_nodes(node_dirs) as nodes:
            await publish_automation_credential(north := nodes[NORTH])
            await create_approver(north, directory / "dpo.pem", OFFICER)
            step = await trio.to_thread.run_sync(
                lambda: run_source_step("visits", rows, purpose="care", store=store, home=north.home.path)
            )
            copy = ReleaseRequest(version := step.versions[0].record, SOUTH)
            address = await browser.enter(north)
            await browser.call(
                f"{await browser.wait_for_element('#pem')}/value", text=str(directory / "dpo.pem")
            )
            await browser.click("#import")
            await browser.wait_for_element("#companion")
            await browser.call("url", url=f"{address}#/result/{version}")
            await browser.click("#look")
            await browser.wait_for_element("#table-rows tr", f"{2**62 + 1}<b>naïve</b>")
            assert not (await north.call_api(lambda client: client.check_release(copy))).allowed
            await browser.click("button", "Approve")
            await browser.click("#sign")
            await browser.wait_for_element(".labelled", "which has been approved")
            assert (await north.call_api(lambda client: client.check_release(copy))).allowed
