"""Nodes that serve the web UI, and common user actions in it, for browser tests and the manual's screenshots."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from playwright.sync_api import Page

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from browser import BrowserSession
from comity.node.client import StepMeasurement, StepRequest, StepResponse
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import InProcessNode, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import FOUR_MEMBERS, NORTH, SOUTH
from node_barrier import UNTIL_SETTLED_S

DIGEST = sha256(b"measured").hex()
CONTEXT = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)
OFFICER = "data-protection-officer"


def enable_web_ui(home: NodeDirectory, listen: str = "127.0.0.1:0", **changes: Any) -> None:
    """Configure a node to serve the web UI. Call this before the node starts."""
    config = read_config(home.config)
    write_config(home.config, replace(config, page_listen=listen, **changes), replace=True)


@asynccontextmanager
async def run_four_members(directory: Path) -> AsyncGenerator[dict[str, InProcessNode]]:
    """Run a coalition of four members, set up as in `run_members_with_web_ui`."""
    async with run_members_with_web_ui(directory, FOUR_MEMBERS) as nodes:
        yield nodes


@asynccontextmanager
async def run_members_with_web_ui(
    directory: Path, members: Sequence[str] = (NORTH, SOUTH), **options: Any
) -> AsyncGenerator[dict[str, InProcessNode]]:
    """Run a coalition, of two members by default, in which the north and south clinics serve the web UI.

    The north clinic submits the steps, and the officer works at the south clinic.
    """
    node_dirs = create_coalition(directory, members, **options)
    for member in (NORTH, SOUTH):
        enable_web_ui(node_dirs[member])
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        yield nodes


def build_pooled_step_request(**changes: Any) -> StepRequest:
    """Build a step request that needs a data protection officer's approval."""
    fields = {"context": CONTEXT, "purpose": "survival_study", "wait_s": UNTIL_SETTLED_S} | changes
    return build_step_request("pooled", "patients", **fields)


async def submit_deferred_step(north: InProcessNode, **changes: Any) -> StepResponse:
    """Materialize `patients`, then submit a step that is deferred for approval, and return the response."""
    await materialize_output(
        north,
        await submit_step(north, build_step_request("patients", context=CONTEXT, purpose="survival_study")),
        b"p",
    )
    response = await submit_step(north, build_pooled_step_request(**changes))
    assert response.outcome == "defer", response
    return response


async def log_in(session: BrowserSession, node: InProcessNode, role: Any = "operator") -> str:
    """Log in to the web UI with a login link, open the *Waiting* view, and return the UI's base URL."""
    link_response = await node.call_api(lambda client: client.create_web_ui_link(), role)
    link = str(link_response["link"])
    await session.run_in_first_tab(lambda page: page.goto(link))
    # If the tab already has the web UI open, it reloads, so wait for the code to disappear from the URL.
    await session.run_in_first_tab(lambda page: page.wait_for_url(lambda url: "#code=" not in url))
    await session.run_in_first_tab(lambda page: page.locator("nav a[aria-current]").wait_for())
    await session.run_in_first_tab(lambda page: navigate_to(page, "Waiting"))
    return link.partition("#")[0]


def navigate_to(page: Page, view: str) -> None:
    """Click the navigation link for `view`, and wait until that view is active."""
    page.locator("nav a", has_text=view).click()
    # Wait for the new view, because the previous view may have the same buttons.
    page.locator("nav a[aria-current]", has_text=view).wait_for()


async def generate_browser_key(session: BrowserSession) -> dict[str, str]:
    """Generate the user's key in the browser, and return the public key."""

    def generate_and_read_key(page: Page) -> str:
        navigate_to(page, "Your key")
        page.locator("#make").click()
        return page.locator("#companion").inner_text()

    public_key: dict[str, str] = json.loads(await session.run_in_first_tab(generate_and_read_key))
    return public_key


def import_key(page: Page, file: Path, passphrase: str = "") -> None:
    """Import a key from a PEM file. The *Your key* view must be open."""
    page.locator("#pem").set_input_files(file)
    page.locator("#passphrase").fill(passphrase)
    page.locator("#import").click()


async def issue_browser_credential(
    node: InProcessNode, directory: Path, public: dict[str, str], **changes: Any
) -> SignedRecord:
    """Have the organization issue an approver's credential for a browser's public key."""
    file = directory / f"{public['public'][:12]}.pub.json"
    file.write_text(json.dumps(public))
    credential_options = replace(
        CredentialOptions(
            "operator/7f3a", "person", (OFFICER,), public=file, actions=("approve",), assets=("*/pooled",)
        ),
        **changes,
    )
    record, _ = sign_credential(create_signing_context(node.home), credential_options)
    await submit_record(node, record)
    return record


async def set_up_officer(
    session: BrowserSession, node: InProcessNode, directory: Path, **changes: Any
) -> SignedRecord:
    """Generate a key in the browser, and issue a credential that lets the key's holder approve steps."""
    return await issue_browser_credential(node, directory, await generate_browser_key(session), **changes)


def open_intent(page: Page, intent: str) -> None:
    """Open the detail view of an intent."""
    page.evaluate("hash => { location.hash = hash }", f"#/intent/{intent}")
    page.locator("#digest").wait_for(state="attached")


def expand_all_sections(page: Page) -> None:
    """Expand every collapsed section of the page."""
    page.locator("details").evaluate_all("all => all.forEach((each) => { each.open = true })")


def approve_open_intent(page: Page) -> None:
    """Approve and sign the intent that is open, and wait for the outcome."""
    page.locator("#approve").click()
    page.locator("#sign").click()
    page.locator("#outcome").wait_for()
