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


async def launch(house: InProcessNode, **changes: Any) -> LaunchResponse:
    return await house.call_api(lambda client: client.submit_launch(dataclasses.replace(CLICKED, **changes)))


async def standing(house: InProcessNode) -> HeldRunStatus:
    (said,) = await house.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["run-1"])))
    return said


def signed(page: Page) -> str:
    """Read what is signed, and sign it."""
    form = page.locator("section", has=page.locator("#naming"))
    shown = form.inner_text()
    page.locator("#name-run").click()
    page.locator("#named").wait_for()
    return f"{shown}\n{page.locator('#named').inner_text()}"


async def test_person_signs_launch_ticket_for_manually_launched_run(place, screen):
    homes = create_coalition(place, (NORTH,), policy=build_policy_body(RULES + TICKETED))
    enable_web_ui(homes[NORTH])
    async with run_connected_nodes(homes) as houses:
        north = houses[NORTH]
        await publish_automation_credential(north)
        (held,) = (await launch(north, wait_s=UNTIL_SETTLED_S)).steps
        assert (held.outcome, [need.code for need in held.needs]) == ("defer", ["launch_ticket"])
        assert (await standing(north)).standing == "waits"

        # A ticket that does not cover the run would end it, so it is not kept.
        create_key(place / "other.pem")
        wish = CredentialOptions("operator/other", "person", ("data-steward",), assets=("other",))
        wish = dataclasses.replace(wish, public=get_public_key_path(place / "other.pem"))
        credential, _ = sign_credential(create_signing_context(north.home), wish)
        await submit_record(north, credential)
        other = create_signing_context(north.home).load_holder_identity(place / "other.pem", credential)
        with pytest.raises(NodeError, match="Run run-1 would be refused with this ticket"):
            await submit_record(north, sign_launch_ticket(other, TicketOptions("run-1", "study", ("**",))))
        assert (await standing(north)).standing == "waits"

        await log_in(screen, north)
        public = await generate_browser_key(screen)
        # Somebody who may approve, but may not make anything.
        await issue_browser_credential(north, place, public, subject="operator/looks")
        await screen.run_in_first_tab(lambda page: open_intent(page, held.intent))
        why_not = await screen.run_in_first_tab(lambda page: page.locator("#naming-why-not").inner_text())
        assert "operator/looks" in why_not

        rights = {"classes": ("data-steward",), "actions": ("materialize",), "assets": ("survival",)}
        await issue_browser_credential(north, place, public, subject="operator/clicks", **rights)
        await screen.run_in_first_tab(lambda page: page.locator("#name-run").wait_for())
        said = await screen.run_in_first_tab(signed)
        for word in ("operator/clicks", "run-1", "study", f"{NORTH}/survival", f"{NORTH}/plain/report"):
            assert word in said, word
        assert "You signed the run" in said

        # Its queue is told, and asks again with the ticket: the run goes on under the person's credential.
        ready = await standing(north)
        assert ready.standing == "ready"
        ticket = decode_record(base64.b64decode(ready.ticket))
        assert ticket.header.kind == "launch_ticket"
        (made,) = (await launch(north, ticket=ready.ticket)).steps
        assert made.outcome == "execute"
        shown = await north.call_api(lambda client: client.get_intent(made.intent), "reader")
        assert shown["requester"] == f"spiffe://{NORTH}/operator/clicks"
        assert screen.errors == []
