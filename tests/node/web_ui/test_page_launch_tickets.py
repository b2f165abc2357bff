"""Tests signing a launch ticket in the web UI for a held, manually launched run, using a real browser and node."""

from __future__ import annotations

import base64
import dataclasses
from typing import Any

import pytest
from playwright.sync_api import Page

from api_calls import publish_automation_credential, submit_record
from comity.node.client import (
    HeldRunStatus,
    LaunchRequest,
    LaunchResponse,
    LaunchStepSpec,
    NodeError,
    OutputSpec,
    RunStatusRequest,
)
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.approvals_and_tickets import TicketOptions, sign_launch_ticket
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import InProcessNode, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH, RULES, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from web_ui_actions import (
    CONTEXT,
    enable_web_ui,
    generate_browser_key,
    issue_browser_credential,
    log_in,
    open_intent,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]

TICKETED = """
@id("asked-for") @mode("defer") @reason("nobody_asked") @needs("launch_ticket(subject=person)")
forbid(principal, action == Action::"materialize", resource in DataClass::"aggregate")
unless { context.ticket };
"""
CLICKED = LaunchRequest(
    "dagster",
    "run-1",
    "study",
    sha256(b"code").hex(),
    [LaunchStepSpec("survival", [OutputSpec("survival")])],
    [LaunchStepSpec("report", [OutputSpec("plain/report")])],
    context=CONTEXT,
    holds=True,
    wait_s=10.0,
)


async def launch(node: InProcessNode, **changes: Any) -> LaunchResponse:
    return await node.call_api(lambda client: client.submit_launch(dataclasses.replace(CLICKED, **changes)))


async def get_run_status(node: InProcessNode) -> HeldRunStatus:
    (status,) = await node.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["run-1"])))
    return status


def review_and_sign(page: Page) -> str:
    """Read what is signed, and sign it."""
    section = page.locator("section", has=page.locator("#naming"))
    text = section.inner_text()
    page.locator("#name-run").click()
    page.locator("#named").wait_for()
    return f"{text}\n{page.locator('#named').inner_text()}"


async def test_person_signs_launch_ticket_for_manually_launched_run(temp_dir, browser_session):
    node_dirs = create_coalition(temp_dir, (NORTH,), policy=build_policy_body(RULES + TICKETED))
    enable_web_ui(node_dirs[NORTH])
    async with run_connected_nodes(node_dirs) as nodes:
        north = nodes[NORTH]
        await publish_automation_credential(north)
        (held_step,) = (await launch(north, wait_s=UNTIL_SETTLED_S)).steps
        assert (held_step.outcome, [need.code for need in held_step.needs]) == ("defer", ["launch_ticket"])
        assert (await get_run_status(north)).standing == "waits"

        # A ticket that does not cover the run would end it, so it is not kept.
        create_key(temp_dir / "other.pem")
        options = CredentialOptions("operator/other", "person", ("data-steward",), assets=("other",))
        options = dataclasses.replace(options, public=get_public_key_path(temp_dir / "other.pem"))
        credential, _ = sign_credential(create_signing_context(north.home), options)
        await submit_record(north, credential)
        other = create_signing_context(north.home).load_holder_identity(temp_dir / "other.pem", credential)
        with pytest.raises(NodeError, match="Run run-1 would be refused with this ticket"):
            await submit_record(north, sign_launch_ticket(other, TicketOptions("run-1", "study", ("**",))))
        assert (await get_run_status(north)).standing == "waits"

        await log_in(browser_session, north)
        public = await generate_browser_key(browser_session)
        # Somebody who may approve, but may not make anything.
        await issue_browser_credential(north, temp_dir, public, subject="operator/looks")
        await browser_session.run_in_first_tab(lambda page: open_intent(page, held_step.intent))
        why_not = await browser_session.run_in_first_tab(
            lambda page: page.locator("#naming-why-not").inner_text()
        )
        assert "operator/looks" in why_not

        rights = {"classes": ("data-steward",), "actions": ("materialize",), "assets": ("survival",)}
        await issue_browser_credential(north, temp_dir, public, subject="operator/clicks", **rights)
        await browser_session.run_in_first_tab(lambda page: page.locator("#name-run").wait_for())
        text = await browser_session.run_in_first_tab(review_and_sign)
        for word in ("operator/clicks", "run-1", "study", f"{NORTH}/survival", f"{NORTH}/plain/report"):
            assert word in text, word
        assert "You signed the run" in text

        # Its queue is told, and asks again with the ticket: the run goes on under the person's credential.
        ready = await get_run_status(north)
        assert ready.standing == "ready"
        ticket = decode_record(base64.b64decode(ready.ticket))
        assert ticket.header.kind == "launch_ticket"
        (launched_step,) = (await launch(north, ticket=ready.ticket)).steps
        assert launched_step.outcome == "execute"
        intent_details = await north.call_api(
            lambda client: client.get_intent(launched_step.intent), "reader"
        )
        assert intent_details["requester"] == f"spiffe://{NORTH}/operator/clicks"
        assert browser_session.errors == []
