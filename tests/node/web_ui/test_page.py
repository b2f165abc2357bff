"""Tests approvals, keys, and sessions in the web UI, using a real browser and running nodes."""

from __future__ import annotations

import asyncio
import json
import time
from base64 import b64decode, b64encode
from pathlib import Path
from typing import Any

import pytest
import trio
from playwright.sync_api import Page, Route

from api_calls import submit_record, submit_step
from audit_scenario import run_cli
from browser import SharedBrowser
from comity.attestation.authority.authoring import NO_SALT
from comity.node.client import NotPermittedError, StartRequest
from comity.node.node_dir.keystore import create_key
from comity.node.signing.approvals_and_tickets import TicketOptions, sign_launch_ticket
from comity.node.web_ui.sessions import DEFAULT_SESSION_HOURS, HOUR_S, SessionStore
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import Revocation
from in_process_nodes import (
    DEADLINE_S,
    InProcessNode,
    create_coalition,
    create_signing_context,
    run_connected_nodes,
)
from log_proofs import build_split_log_proof, sign_and_store_proof
from manual_clock import ManualClock
from memory_coalition import NORTH, RULES, SOUTH, build_policy_body
from waiting import PollTimer
from web_ui_actions import (
    OFFICER,
    approve_open_intent,
    build_pooled_step_request,
    enable_web_ui,
    generate_browser_key,
    import_key,
    issue_browser_credential,
    log_in,
    navigate_to,
    open_intent,
    run_four_members,
    run_members_with_web_ui,
    set_up_officer,
    submit_deferred_step,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
TWO_NEEDS = (
    RULES
    + """
@id("steward") @mode("defer") @reason("steward_missing") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled")
unless { context.approvals.contains("data-steward") };
"""
)
"""`pooled` needs two people."""


def text_of(selector: str) -> Any:
    return lambda page: page.locator(selector).inner_text()


async def decided(house: InProcessNode, intent: str) -> Any:
    return await house.call_api(lambda client: client.get_step(intent, 10.0))


# Approving


async def test_officer_approves_intent_in_browser(place, screen):
    async with run_four_members(place) as houses:
        asked = await submit_deferred_step(houses[NORTH])
        address = await log_in(screen, houses[SOUTH])
        await set_up_officer(screen, houses[SOUTH], place)
        # The one request that waits for this person is what the page begins with, and technical words are folded.
        await screen.run_in_first_tab(lambda page: page.goto(address))
        await screen.run_in_first_tab(
            lambda page: page.locator(".lead", has_text="needs your response").wait_for()
        )
        seen = await screen.run_in_first_tab(text_of("main"))
        assert not [word for word in ("intent", "vote", "generation", "digest", "spiffe") if word in seen]
        shown = await houses[SOUTH].call_api(lambda client: client.get_record(asked.intent), "reader")
        digest = await screen.run_in_first_tab(lambda page: page.locator("#digest").text_content())
        assert digest == shown["header"]["body"]["digest"]
        await screen.run_in_first_tab(approve_open_intent)
        said = await screen.run_in_first_tab(text_of("#outcome"))
        assert said == f"Your approval was submitted and sent to {NORTH}."
        await screen.run_in_first_tab(lambda page: page.locator("li .badge", has_text="valid").wait_for())
        assert (await decided(houses[NORTH], asked.intent)).outcome == "execute"
        row = (await houses[NORTH].call_api(lambda client: client.get_intent(asked.intent), "reader"))[
            "approvals"
        ][0]
        assert (row["state"], row["by"]) == ("counts", f"spiffe://{SOUTH}/operator/7f3a")
        signed = await houses[NORTH].call_api(lambda client: client.get_record(row["approval"]), "reader")
        assert signed["body"]["shown"] == digest
        assert screen.errors == []


async def test_approval_flow_works_with_keyboard_only(screen, houses, asked):
    def by_keyboard(page: Page) -> list[str]:
        page.evaluate("location.hash = '#/waiting'")
        page.locator("text=Review and respond").wait_for()
        passed: list[str] = []

        def tab_to(wanted: str) -> None:
            for _ in range(40):
                page.keyboard.press("Tab")
                here = page.evaluate(
                    "(e => [e.innerText || e.id || e.tagName, getComputedStyle(e).outlineStyle])"
                    "(document.activeElement)"
                )
                assert here[1] == "solid", f"no focus is seen at {here[0]}"
                passed.append(here[0])
                if wanted in here[0]:
                    return
            raise AssertionError((wanted, passed))

        tab_to("Review and respond")
        page.keyboard.press("Enter")
        page.locator("#digest").wait_for(state="attached")
        page.locator("#title:focus").wait_for()
        page.locator("#skip").focus()
        page.keyboard.press("Enter")
        page.locator("#title:focus").wait_for()
        assert "#/intent/" in page.url
        for folded in ("Votes and missing requirements", "approval_missing"):
            tab_to(folded)
            page.keyboard.press("Enter")
        page.locator("details[open] details[open]").wait_for()
        page.locator("#title").focus()
        tab_to("Approve")
        page.keyboard.press("Enter")
        page.locator("#sign:focus").wait_for()
        page.keyboard.press("Enter")
        page.locator("#outcome", has_text="submitted").wait_for()
        return passed

    await screen.run_in_first_tab(by_keyboard)
    assert (await decided(houses[NORTH], asked.intent)).outcome == "execute"


async def test_requester_cannot_approve_own_intent(place, screen, houses):
    """Whoever asked cannot approve: no button, and what is signed all the same does not count."""
    create_key(place / "own.pem")
    public = json.loads((place / "own.pub.json").read_text())
    north = houses[NORTH]
    actions = ("approve", "materialize")
    held = await issue_browser_credential(
        north, place, public, actions=actions, assets=("**", "*/pooled"), classes=(OFFICER,)
    )
    holder = create_signing_context(north.home).load_holder_identity(place / "own.pem", held)
    ticket = sign_launch_ticket(holder, TicketOptions("run-1", "study", ("pooled",)))
    form = build_pooled_step_request(inputs=[], ticket=b64encode(ticket.to_bytes()).decode())
    asked = await submit_step(north, form)
    await north.wait_for_status(lambda status: [row["standing"] for row in status["waiting"]] == ["deferred"])
    asked = await north.call_api(lambda client: client.get_step(asked.intent))
    assert [need.code for need in asked.needs] == ["approval"], asked
    await log_in(screen, north)

    def imported(page: Page) -> None:
        navigate_to(page, "Your key")
        import_key(page, place / "own.pem")
        page.locator(".badge", has_text="active").wait_for()
        open_intent(page, asked.intent)

    await screen.run_in_first_tab(imported)
    assert "someone else must approve this intent" in await screen.run_in_first_tab(text_of("#why-not"))
    assert await screen.run_in_first_tab(lambda page: page.locator("#approve").count()) == 0
    await screen.run_in_first_tab(lambda page: page.evaluate(FORCE, [asked.intent, held.id.hex()]))
    # Each member judges it so.
    said = await north.call_api(lambda client: client.get_step(asked.intent, 1.0))
    assert said.outcome == "defer"
    rows = (await north.call_api(lambda client: client.get_intent(asked.intent), "reader"))["approvals"]
    assert [(row["state"], row["reason"]) for row in rows] == [("does not count", "own_intent")]

    def why(page: Page) -> str:
        page.evaluate("intent => { location.hash = `#/why/${intent}` }", asked.intent)
        page.locator("h3", has_text="Approvals").wait_for()
        return page.locator("main").inner_text()

    told = await screen.run_in_first_tab(why)
    assert "it was signed by the requester or by someone in the requester's delegation chain" in told


FORCE = """async ([intent, credential]) => {
  const { approval, fromBase64, hex, openIntent, toBase64 } = await import("/files/records.js");
  const { get, post } = await import("/files/server.js");
  const { heldKey } = await import("/files/keys.js");
  const key = await heldKey();
  const said = await get(`/api/intents/${intent}`, { key: key.public });
  const shown = await openIntent(fromBase64(said.record), intent);
  const person = { ...key, member: said.member, coalition: hex(shown.header.coalition), credential };
  const made = await approval(person, shown, said.now, said.now + 3600);
  return post("/api/records", { record: toBase64(made.bytes) });
}"""


async def test_ineligible_approver_sees_reason(place, screen, houses):
    asked = await submit_deferred_step(houses[NORTH])
    south = houses[SOUTH]
    await log_in(screen, south)

    async def shown(wanted: str) -> None:
        def look(page: Page) -> None:
            page.reload()
            page.locator(".yours", has_text=wanted).wait_for()
            assert page.locator("#approve").count() == 0

        await screen.run_in_first_tab(look)

    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    await shown("none is stored in this browser")
    public = await generate_browser_key(screen)
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    await shown("Your node has no credential for this browser's key")
    await issue_browser_credential(south, place, public, assets=("*/released",), subject="operator/1")
    await shown(f"does not include {NORTH}/pooled in its assets")
    await issue_browser_credential(south, place, public, classes=("data-steward",), subject="operator/2")
    await shown("no intent on this node is waiting for approval from the authority class data-steward")
    await issue_browser_credential(south, place, public, actions=("materialize",), subject="operator/3")
    await shown("does not include approve in its actions")
    taken = await issue_browser_credential(south, place, public, subject="operator/4")
    organization = create_signing_context(south.home).load_organization_identity(
        None, bytes.fromhex(south.ready.coalition)
    )
    body = Revocation(salt=NO_SALT, reason="withdrawn")
    await submit_record(
        south, organization.create_record("revocation", body, int(time.time()), subject=(taken.id,))
    )
    await shown("your credential, or one that it was delegated from, was revoked")


async def test_withdrawn_approval_does_not_count_toward_two_person_rule(place, screen):
    """Two people are needed. The first takes the approval back: the second's does not suffice.

    What is signed bears the time of that, also where the view has stood for an hour.
    """
    began = int(time.time())
    async with run_members_with_web_ui(place, policy=build_policy_body(TWO_NEEDS)) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        asked = await submit_deferred_step(north)
        await log_in(screen, south)
        await set_up_officer(screen, south, place)

        def an_hour_old(route: Route) -> None:
            answer = route.fetch(max_retries=3)
            said = answer.json()
            route.fulfill(response=answer, json={**said, "now": said["now"] - 3_600})

        await screen.run_in_first_tab(lambda page: page.route("**/api/intents/**", an_hour_old))
        await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
        await screen.run_in_first_tab(approve_open_intent)
        await screen.run_in_first_tab(lambda page: page.locator("button", has_text="Withdraw").click())
        await screen.run_in_first_tab(
            lambda page: page.locator("#outcome", has_text="was withdrawn").wait_for()
        )
        assert await screen.run_in_first_tab(text_of("#given + ul .badge")) == "withdrawn"
        (approved,) = (await south.call_api(lambda client: client.get_intent(asked.intent), "reader"))[
            "approvals"
        ]
        (taken,) = await south.call_api(lambda client: client.list_revocations(), "reader")
        assert began <= approved["at"] <= taken["at"]
        # Somebody is wanted again, and may be the same.
        await screen.run_in_first_tab(lambda page: page.locator("#approve").wait_for())
        create_key(place / "steward.pem")
        public = json.loads((place / "steward.pub.json").read_text())
        held = await issue_browser_credential(
            south, place, public, classes=("data-steward",), subject="operator/2"
        )
        await _approve(south, place / "steward.pem", held, asked.intent)
        said = await north.call_api(lambda client: client.get_step(asked.intent, 2.0))
        wait = PollTimer(DEADLINE_S)
        while [need.parameters.get("class") for need in said.needs] != [OFFICER]:
            await wait.pause_async(said)
            said = await north.call_api(lambda client: client.get_step(asked.intent))
        assert said.outcome == "defer"


async def _approve(house: InProcessNode, key: Path, held: Any, intent: str, **changes: Any) -> Any:
    """Approve with a key in a file, as `comity approve` does."""
    hand = create_signing_context(house.home)
    asked = await house.call_api(lambda client: client.get_record(intent), "reader")
    digest = bytes.fromhex(asked["header"]["body"]["digest"])
    body = Observation(salt=NO_SALT, claim="approval", shown=digest, **changes)
    record = hand.load_holder_identity(key, held).create_record(
        "observation",
        body,
        int(time.time()) - 100,
        subject=(bytes.fromhex(intent),),
        outcome="approved",
    )
    await submit_record(house, record)
    return record


async def _begin(house: InProcessNode) -> str:
    """Ask for the step and begin it, as often as a program would: a new approval and a new permit take a moment."""
    with trio.fail_after(30):
        while True:
            again = await submit_step(house, build_pooled_step_request(wait_s=10.0))
            try:
                form = StartRequest(again.intent, again.outputs[0].asset)
                await house.call_api(lambda client: client.start_output(form))  # noqa: B023  # it is over before the next one
            except NotPermittedError as exc:
                if exc.code != "adverse_held":
                    raise
            else:
                return again.intent
            with trio.move_on_after(0.2):
                await trio.sleep_forever()


async def test_permit_cannot_start_after_approval_is_withdrawn(screen, houses, asked):
    north = houses[NORTH]
    south = houses[SOUTH]
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    await screen.run_in_first_tab(approve_open_intent)
    answer = await decided(north, asked.intent)
    assert answer.outcome == "execute"
    await screen.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
    await screen.run_in_first_tab(lambda page: page.locator("button", has_text="Withdraw").click())
    await screen.run_in_first_tab(lambda page: page.locator("#outcome", has_text="was withdrawn").wait_for())
    rows = await south.call_api(lambda client: client.list_revocations(), "reader")
    await north.call_api(lambda client: client.get_record(rows[0]["record"]), "reader")
    with pytest.raises(NotPermittedError) as refused:
        await north.call_api(
            lambda client: client.start_output(StartRequest(answer.intent, answer.outputs[0].asset))
        )
    assert refused.value.code == "adverse_held"
    for house in (north, south):
        (each,) = (await house.call_api(lambda client: client.get_explanation(asked.intent), "reader"))[
            "intents"
        ]
        assert (each["intent"]["standing"], each["intent"]["stopped"]) == ("permitted", True)
    text = (await run_cli(north, "why", asked.intent)).output
    assert "the permit can no longer be used" in text
    assert "and must start before" not in text
    assert "the permit is valid until" not in text
    # Whoever took it back by mistake gives it again, and the step goes on when it is asked for again.
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    await screen.run_in_first_tab(
        lambda page: page.locator(".who", has_text="the step cannot start").wait_for()
    )
    assert "relied on is no longer valid" in await screen.run_in_first_tab(text_of(".who"))
    await screen.run_in_first_tab(approve_open_intent)
    assert await _begin(north) == asked.intent
    assert not (await north.call_api(lambda client: client.get_intent(asked.intent), "reader"))["stopped"]


async def test_expired_approval_is_requested_again(place, screen, houses):
    create_key(place / "own.pem")
    public = json.loads((place / "own.pub.json").read_text())
    north = houses[NORTH]
    south = houses[SOUTH]
    asked = await submit_deferred_step(north)
    held = await issue_browser_credential(south, place, public)
    await _approve(south, place / "own.pem", held, asked.intent, not_after=int(time.time()) - 1)
    await log_in(screen, south)

    def look(page: Page) -> None:
        page.locator(".card", has_text="pooled").first.wait_for()
        navigate_to(page, "Your key")
        import_key(page, place / "own.pem")
        page.locator("#outcome", has_text="imported").wait_for()
        open_intent(page, asked.intent)
        page.locator("#approve").wait_for()

    await screen.run_in_first_tab(look)
    assert await screen.run_in_first_tab(text_of("#given + ul .badge")) == "expired"
    said = await north.call_api(lambda client: client.get_step(asked.intent, 1.0))
    assert said.outcome == "defer"
    await screen.run_in_first_tab(approve_open_intent)
    assert (await decided(north, asked.intent)).outcome == "execute"


async def test_browser_refuses_to_sign_swapped_or_altered_intent(place, screen, houses):
    """The browser computes the id and the digest itself: a node cannot show one intent and have another signed."""
    asked = await submit_deferred_step(houses[NORTH])
    other = await submit_step(
        houses[NORTH], build_pooled_step_request(run="run-2", purpose="care", inputs=[])
    )
    await log_in(screen, houses[SOUTH])
    await set_up_officer(screen, houses[SOUTH], place)

    def spliced(route: Route) -> None:
        answer = route.fetch(max_retries=3)
        said = answer.json()
        url = route.request.url.replace(asked.intent, other.intent)
        exchanged = route.fetch(url=url, max_retries=3).json()
        route.fulfill(response=answer, json={**said, "record": exchanged["record"]})

    def altered(route: Route) -> None:
        answer = route.fetch(max_retries=3)
        said = answer.json()
        data = bytearray(b64decode(said["record"]))
        at = data.index(b"survival_study")
        data[at : at + 8] = b"research"
        route.fulfill(response=answer, json={**said, "record": b64encode(data).decode()})

    def shown(page: Page, lie: Any) -> str:
        page.unroute_all(behavior="ignoreErrors")
        page.evaluate("location.hash = '#/waiting'")
        page.locator("h1", has_text="Waiting").wait_for()
        page.route("**/api/intents/**", lie)
        page.evaluate("hash => { location.hash = hash }", f"#/intent/{asked.intent}")
        page.locator("h1", has_text="Could not load this page").wait_for()
        assert page.locator("#approve").count() == 0
        return page.locator("#outcome").inner_text()

    first = await screen.run_in_first_tab(lambda page: shown(page, spliced))
    assert first == "The node returned a different record from the one requested."
    second = await screen.run_in_first_tab(lambda page: shown(page, altered))
    assert second == "The record's body does not match its signed header."


async def test_read_only_session_cannot_submit_approval(place, screen, houses):
    asked = await submit_deferred_step(houses[NORTH])
    await log_in(screen, houses[SOUTH], "reader")
    await set_up_officer(screen, houses[SOUTH], place)
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    assert "Your session is read-only." in await screen.run_in_first_tab(text_of("#reads"))
    assert await screen.run_in_first_tab(lambda page: page.locator("main button").count()) == 0
    said = await houses[SOUTH].call_api(lambda client: client.get_intent(asked.intent), "reader")
    assert said["approvals"] == []


async def test_forked_log_is_shown_under_its_member(place, screen):
    homes = create_coalition(place, (NORTH, SOUTH))
    enable_web_ui(homes[NORTH])
    sign_and_store_proof(homes[NORTH], NORTH, build_split_log_proof(homes[SOUTH], SOUTH))
    async with run_connected_nodes(homes, NORTH) as houses:
        await log_in(screen, houses[NORTH], "reader")
        await screen.run_in_first_tab(lambda page: navigate_to(page, "Members"))
        said = await screen.run_in_first_tab(text_of(f"article:has(h2:text-is('{SOUTH}'))"))
    assert "has signed two conflicting histories of its log" in said
    assert "Its votes are still counted" in said


async def test_second_tab_does_not_create_second_key(screen, alone):
    """Also not in a tab that has not seen yet that there is one."""

    def make_another(page: Page) -> str:
        page.locator("#make").click()
        page.locator("#outcome", has_text="already has a key").wait_for()
        return page.locator("#companion").inner_text()

    address = await log_in(screen, alone)
    second = await screen.open_tab()
    await screen.run_in_tab(second, lambda page: page.goto(f"{address}#/key"))
    await screen.run_in_tab(second, lambda page: page.locator("#make").wait_for())
    made = await generate_browser_key(screen)
    assert json.loads(await screen.run_in_tab(second, make_another)) == made
    assert screen.errors == []


async def test_second_tab_opens_after_another_test_has_used_asyncio(screen):
    """`asyncio.run` leaves this thread without an event loop, which Playwright needs if it is called from here."""
    asyncio.set_event_loop(None)
    second = await screen.open_tab()
    await screen.run_in_tab(second, lambda page: page.evaluate("console.error('from the second tab')"))
    await screen.wait_until(lambda _: screen.errors == ["from the second tab"])


@pytest.mark.parametrize("lacks", ["crypto.subtle.generateKey", "structuredClone"])
async def test_shows_notice_when_browser_cannot_create_or_store_key(lacks, screen, alone):
    """Some know no Ed25519, and some can make such a key and not store it. They still show everything."""
    await screen.run_in_first_tab(
        lambda page: page.add_init_script(f"{lacks} = () => {{ throw new Error('unknown'); }}")
    )
    await log_in(screen, alone)
    await screen.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
    assert "Firefox 136" in await screen.run_in_first_tab(text_of("#unable"))
    assert await screen.run_in_first_tab(lambda page: page.locator("#make").count()) == 0
    assert screen.errors == []


async def test_insecure_context_links_to_https_address(screen, alone):
    made = await alone.call_api(lambda client: client.create_web_ui_link(), "operator")

    def opened(page: Page) -> str | None:
        page.add_init_script("Object.defineProperty(window, 'isSecureContext', { value: false })")
        page.goto(made["link"])
        return page.locator("#safe").get_attribute("href")

    # The link still works there: nothing was sent.
    assert await screen.run_in_first_tab(opened) == made["link"].replace("http:", "https:")


# Sessions


async def test_expired_session_shows_signed_out_view(place, monkeypatch, screen):
    clock = ManualClock(0)
    init = SessionStore.__init__
    monkeypatch.setattr(SessionStore, "__init__", lambda self, _, **more: init(self, clock.monotonic, **more))
    monkeypatch.setattr("comity.node.web_ui.events.HEARTBEAT_S", 0.2)
    async with run_members_with_web_ui(place) as houses:
        await log_in(screen, houses[SOUTH])
        await screen.run_in_first_tab(lambda page: page.locator("text=Nothing is waiting.").wait_for())
        clock.advance(DEFAULT_SESSION_HOURS * HOUR_S)
        await screen.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
        assert "comity page" in await screen.run_in_first_tab(text_of("main"))
        assert await screen.run_in_first_tab(lambda page: page.locator("nav").is_hidden())


async def test_session_expiry_between_requests_shows_signed_out_view(place, screen, houses):
    """The page says so: after news on another view than *Waiting*, and after somebody signed in vain."""
    ended = {"code": "session_ended", "message": "there is no session, or it has ended"}

    def end_at(page: Page, path: str) -> None:
        page.route(path, lambda route: route.fulfill(status=401, json=ended))

    def sign(page: Page) -> str:
        end_at(page, "**/api/people")
        approve_in_vain(page)
        page.locator("h1", has_text="Signed out").wait_for()
        return page.locator("#status").inner_text()

    def approve_in_vain(page: Page) -> None:
        page.locator("#approve").click()
        page.locator("#sign").click()

    south = houses[SOUTH]
    await log_in(screen, south)
    await screen.run_in_first_tab(lambda page: navigate_to(page, "Decisions"))
    await screen.run_in_first_tab(lambda page: end_at(page, "**/api/waiting*"))
    asked = await submit_deferred_step(houses[NORTH])
    await screen.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
    await screen.run_in_first_tab(lambda page: page.unroute_all())
    await log_in(screen, south)
    await set_up_officer(screen, south, place)
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    assert "was not submitted" in await screen.run_in_first_tab(sign)
    # The browser itself notes each answer of 401.
    assert [each for each in screen.errors if "status of 401" not in each] == []


async def test_login_link_is_single_use_and_reuse_keeps_existing_session(
    place: Path, at: SharedBrowser
) -> None:
    with at.open_session() as first, at.open_session() as second:
        async with run_members_with_web_ui(place) as houses:
            made = await houses[SOUTH].call_api(lambda client: client.create_web_ui_link(), "reader")
            await first.run_in_first_tab(lambda page: page.goto(made["link"]))
            await first.run_in_first_tab(lambda page: page.locator("h1", has_text="Overview").wait_for())
            # The code is no more in the address, nor in the history.
            assert (
                await first.run_in_first_tab(lambda page: page.evaluate("location.href.includes('code')"))
                is False
            )
            tab = await first.open_tab()
            await first.run_in_tab(tab, lambda page: page.goto(made["link"]))
            await first.run_in_tab(tab, lambda page: page.locator("h1", has_text="Overview").wait_for())
            await first.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
            await second.run_in_first_tab(lambda page: page.goto(made["link"]))
            await second.run_in_first_tab(
                lambda page: page.locator("#status", has_text="already used").wait_for()
            )
            assert await second.run_in_first_tab(lambda page: page.locator("nav").is_hidden())
            # A new link is opened in the same tab.
            await log_in(second, houses[SOUTH])


async def test_end_of_old_session_does_not_sign_out_newer_session(place, monkeypatch, screen):
    """Somebody comes in again in a second tab: the first goes on in that session, and in the next one."""
    monkeypatch.setattr("comity.node.web_ui.sessions.SESSIONS_MAX", 1)

    def come_in(page: Page, link: str) -> None:
        with page.expect_response("**/api/login"):
            page.goto(link)
        page.locator("h1", has_text="Overview").wait_for()

    async with run_members_with_web_ui(place) as houses:

        async def link() -> str:
            return str(
                (await houses[SOUTH].call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
            )

        second = await screen.open_tab()
        links = [await link() for _ in range(3)]
        await screen.run_in_first_tab(lambda page: come_in(page, links[0]))
        await screen.run_in_tab(second, lambda page: come_in(page, links[1]))
        # The stream of the session that ended says so with the next news.
        await submit_deferred_step(houses[NORTH])
        await screen.run_in_first_tab(lambda page: page.locator("main", has_text="1 step").wait_for())
        await screen.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
        await screen.run_in_tab(second, lambda page: page.locator("#leave").click())
        await screen.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
        await screen.run_in_tab(second, lambda page: come_in(page, links[2]))
        await screen.run_in_first_tab(lambda page: page.locator("h1", has_text="Your key").wait_for())
