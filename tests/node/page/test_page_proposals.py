"""The page asks a member's people to look at a proposal of another epoch, and says what a new epoch stops."""

from __future__ import annotations

import time
from typing import Any

import pytest
import trio
from playwright.sync_api import Page

from api_calls import equip, make, step, submit, submit_record
from comity.node.cli.membership.coalition_proposals import submit_draft
from comity.node.client import InputSpec
from comity.node.client.governance_schemas import ProposalWithdrawalRequest
from comity.node.coalition import epoch_proposals
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from houses import DEADLINE_S, RunningHouse, card_of, hand_of, make_member, sign
from next_epochs import EAST
from page_visits import enter, go, look_at, pair, pooled
from world import NORTH, SOUTH

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = "<img src=x>"


def drafted(house: RunningHouse, **changes: Any) -> CoalitionFile:
    """The next epoch with these changes, signed by the member of a house alone."""
    held = read_coalition_file(house.home.coalition)
    author = hand_of(house.home).load_organization_identity(None, held.coalition)
    return draft_next_epoch(held, author, int(time.time()), **changes)


def propose(house: RunningHouse, file: CoalitionFile) -> str:
    """Propose a draft as the command does. Answers with its id."""
    return submit_draft(hand_of(house.home), file, reason="study_grows")["draft"]


async def test_a_proposal_is_shown_with_what_it_changes_and_who_has_signed(place, monkeypatch, screen):
    async with pair(place) as houses:
        north, south = houses[NORTH], houses[SOUTH]
        newcomer = make_member(place, EAST)
        file = sign(drafted(north, publishers=(NORTH,), cards=[card_of(newcomer)]), newcomer)
        made = await trio.to_thread.run_sync(propose, north, file)
        await enter(screen, south)

        def look(page: Page) -> str:
            go(page, "Waiting")
            page.get_by_text("Proposed coalition changes").wait_for(timeout=1000 * DEADLINE_S)
            return page.locator("main").inner_text()

        said = await screen.do(look)
        assert f"{NORTH} proposes: {EAST} joins" in said
        assert "; the set of members that can publish reference values changes." in said
        assert f"Signatures from these invitees do not count toward that number: {EAST}" in said
        assert "study_grows" in said
        assert "comity coalition proposals" in said

        # A member may run a node that signs free text.
        monkeypatch.setattr(epoch_proposals, "_require_reason_code", lambda _: None)
        declining = ProposalWithdrawalRequest(made, HOSTILE)
        await south.ask(lambda client: client.withdraw_proposal(declining), "operator")

        def look_again(page: Page) -> str:
            page.get_by_text("Declined by").wait_for(timeout=1000 * DEADLINE_S)
            assert page.locator("main img").count() == 0
            return page.locator("main").inner_text()

        said = await screen.do(look_again)
        assert f"{SOUTH} ({HOSTILE})" in said
        assert "Only one of these proposals" not in said
        await trio.to_thread.run_sync(propose, south, drafted(south, publishers=(NORTH,)))
        await screen.do(
            lambda page: page.get_by_text("Only one of these proposals").wait_for(timeout=1000 * DEADLINE_S)
        )

        # The owner of an input leaves while a request waits.
        await equip(south)
        await make(north, await submit(north, step("patients", purpose="care")), b"p")
        asked = await submit(south, pooled(inputs=[InputSpec(f"{NORTH}/patients")], purpose="care"))
        left = sign(drafted(north, without=NORTH), south.home)
        await submit_record(south, left.epochs[-1])

        def against(page: Page) -> str:
            look_at(page, asked.intent)
            page.locator("#warnings", has_text="has left the coalition").wait_for()
            return page.locator("#warnings").inner_text()

        said = await screen.do(against)
        assert f"{NORTH} owns an input and must consent to its use, but has left the coalition." in said
        assert screen.errors == []
