"""Tests that the web UI prompts members to review a proposed epoch, and shows what a new epoch would block."""

from __future__ import annotations

import time
from typing import Any

import pytest
import trio
from playwright.sync_api import Page

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.node.cli.membership.coalition_proposals import submit_draft
from comity.node.client import InputSpec
from comity.node.client.governance_schemas import ProposalWithdrawalRequest
from comity.node.coalition import epoch_proposals
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    create_member,
    create_signing_context,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import NORTH, SOUTH
from next_epochs import EAST
from web_ui_actions import (
    build_pooled_step_request,
    log_in,
    navigate_to,
    open_intent,
    run_members_with_web_ui,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = "<img src=x>"


def draft_epoch(node: InProcessNode, **changes: Any) -> CoalitionFile:
    """The next epoch with these changes, signed by the member of a house alone."""
    coalition_file = read_coalition_file(node.home.coalition)
    author = create_signing_context(node.home).load_organization_identity(None, coalition_file.coalition)
    return draft_next_epoch(coalition_file, author, int(time.time()), **changes)


def propose(node: InProcessNode, file: CoalitionFile) -> str:
    """Propose a draft as the command does. Answers with its id."""
    return submit_draft(create_signing_context(node.home), file, reason="study_grows")["draft"]


async def test_proposal_shows_its_changes_and_signers(temp_dir, monkeypatch, browser_session):
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        invitee = create_member(temp_dir, EAST)
        file = sign_coalition_file(
            draft_epoch(north, publishers=(NORTH,), cards=[read_node_card(invitee)]), invitee
        )
        proposal_id = await trio.to_thread.run_sync(propose, north, file)
        await log_in(browser_session, south)

        def read_proposal(page: Page) -> str:
            navigate_to(page, "Waiting")
            page.get_by_text("Proposed coalition changes").wait_for(timeout=1000 * DEADLINE_S)
            return page.locator("main").inner_text()

        text = await browser_session.run_in_first_tab(read_proposal)
        assert f"{NORTH} proposes: {EAST} joins" in text
        assert "; the set of members that can publish reference values changes." in text
        assert f"Signatures from these invitees do not count toward that number: {EAST}" in text
        assert "study_grows" in text
        assert "comity coalition proposals" in text

        # A member may run a node that signs free text.
        monkeypatch.setattr(epoch_proposals, "_require_reason_code", lambda _: None)
        withdrawal_request = ProposalWithdrawalRequest(proposal_id, HOSTILE)
        await south.call_api(lambda client: client.withdraw_proposal(withdrawal_request), "operator")

        def reread_proposal(page: Page) -> str:
            page.get_by_text("Declined by").wait_for(timeout=1000 * DEADLINE_S)
            assert page.locator("main img").count() == 0
            return page.locator("main").inner_text()

        text = await browser_session.run_in_first_tab(reread_proposal)
        assert f"{SOUTH} ({HOSTILE})" in text
        assert "Only one of these proposals" not in text
        await trio.to_thread.run_sync(propose, south, draft_epoch(south, publishers=(NORTH,)))
        await browser_session.run_in_first_tab(
            lambda page: page.get_by_text("Only one of these proposals").wait_for(timeout=1000 * DEADLINE_S)
        )

        # The owner of an input leaves while a request waits.
        await publish_automation_credential(south)
        await materialize_output(
            north, await submit_step(north, build_step_request("patients", purpose="care")), b"p"
        )
        step = await submit_step(
            south, build_pooled_step_request(inputs=[InputSpec(f"{NORTH}/patients")], purpose="care")
        )
        left = sign_coalition_file(draft_epoch(north, without=NORTH), south.home)
        await submit_record(south, left.epochs[-1])

        def read_warnings(page: Page) -> str:
            open_intent(page, step.intent)
            page.locator("#warnings", has_text="has left the coalition").wait_for()
            return page.locator("#warnings").inner_text()

        text = await browser_session.run_in_first_tab(read_warnings)
        assert f"{NORTH} owns an input and must consent to its use, but has left the coalition." in text
        assert browser_session.errors == []
