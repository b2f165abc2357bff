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


def build_text_reader(selector: str) -> Any:
    return lambda page: page.locator(selector).inner_text()


async def wait_for_decision(node: InProcessNode, intent: str) -> Any:
    return await node.call_api(lambda client: client.get_step(intent, 10.0))


# Approving


async def test_officer_approves_intent_in_browser(temp_dir, browser_session):
    async with run_four_members(temp_dir) as nodes:
        step = await submit_deferred_step(nodes[NORTH])
        address = await log_in(browser_session, nodes[SOUTH])
        await set_up_officer(browser_session, nodes[SOUTH], temp_dir)
        # The one request that waits for this person is what the page begins with, and technical words are folded.
        await browser_session.run_in_first_tab(lambda page: page.goto(address))
        await browser_session.run_in_first_tab(
            lambda page: page.locator(".lead", has_text="needs your response").wait_for()
        )
        seen = await browser_session.run_in_first_tab(build_text_reader("main"))
        assert not [word for word in ("intent", "vote", "generation", "digest", "spiffe") if word in seen]
        record_response = await nodes[SOUTH].call_api(lambda client: client.get_record(step.intent), "reader")
        digest = await browser_session.run_in_first_tab(lambda page: page.locator("#digest").text_content())
        assert digest == record_response["header"]["body"]["digest"]
        await browser_session.run_in_first_tab(approve_open_intent)
        text = await browser_session.run_in_first_tab(build_text_reader("#outcome"))
        assert text == f"Your approval was submitted and sent to {NORTH}."
        await browser_session.run_in_first_tab(
            lambda page: page.locator("li .badge", has_text="valid").wait_for()
        )
        assert (await wait_for_decision(nodes[NORTH], step.intent)).outcome == "execute"
        row = (await nodes[NORTH].call_api(lambda client: client.get_intent(step.intent), "reader"))[
            "approvals"
        ][0]
        assert (row["state"], row["by"]) == ("counts", f"spiffe://{SOUTH}/operator/7f3a")
        signed = await nodes[NORTH].call_api(lambda client: client.get_record(row["approval"]), "reader")
        assert signed["body"]["shown"] == digest
        assert browser_session.errors == []


async def test_approval_flow_works_with_keyboard_only(browser_session, web_ui_nodes, deferred_step):
    def approve_with_keyboard(page: Page) -> list[str]:
        page.evaluate("location.hash = '#/waiting'")
        page.locator("text=Review and respond").wait_for()
        passed: list[str] = []

        def tab_to(label: str) -> None:
            for _ in range(40):
                page.keyboard.press("Tab")
                focused = page.evaluate(
                    "(e => [e.innerText || e.id || e.tagName, getComputedStyle(e).outlineStyle])"
                    "(document.activeElement)"
                )
                assert focused[1] == "solid", f"no focus is seen at {focused[0]}"
                passed.append(focused[0])
                if label in focused[0]:
                    return
            raise AssertionError((label, passed))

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

    await browser_session.run_in_first_tab(approve_with_keyboard)
    assert (await wait_for_decision(web_ui_nodes[NORTH], deferred_step.intent)).outcome == "execute"


async def test_requester_cannot_approve_own_intent(temp_dir, browser_session, web_ui_nodes):
    """Whoever asked cannot approve: no button, and what is signed all the same does not count."""
    create_key(temp_dir / "own.pem")
    public = json.loads((temp_dir / "own.pub.json").read_text())
    north = web_ui_nodes[NORTH]
    actions = ("approve", "materialize")
    credential = await issue_browser_credential(
        north, temp_dir, public, actions=actions, assets=("**", "*/pooled"), classes=(OFFICER,)
    )
    holder = create_signing_context(north.home).load_holder_identity(temp_dir / "own.pem", credential)
    ticket = sign_launch_ticket(holder, TicketOptions("run-1", "study", ("pooled",)))
    request = build_pooled_step_request(inputs=[], ticket=b64encode(ticket.to_bytes()).decode())
    step = await submit_step(north, request)
    await north.wait_for_status(lambda status: [row["standing"] for row in status["waiting"]] == ["deferred"])
    step = await north.call_api(lambda client: client.get_step(step.intent))
    assert [need.code for need in step.needs] == ["approval"], step
    await log_in(browser_session, north)

    def import_key_and_open_intent(page: Page) -> None:
        navigate_to(page, "Your key")
        import_key(page, temp_dir / "own.pem")
        page.locator(".badge", has_text="active").wait_for()
        open_intent(page, step.intent)

    await browser_session.run_in_first_tab(import_key_and_open_intent)
    assert "someone else must approve this intent" in await browser_session.run_in_first_tab(
        build_text_reader("#why-not")
    )
    assert await browser_session.run_in_first_tab(lambda page: page.locator("#approve").count()) == 0
    await browser_session.run_in_first_tab(
        lambda page: page.evaluate(FORCE, [step.intent, credential.id.hex()])
    )
    # Each member judges it so.
    step_status = await north.call_api(lambda client: client.get_step(step.intent, 1.0))
    assert step_status.outcome == "defer"
    rows = (await north.call_api(lambda client: client.get_intent(step.intent), "reader"))["approvals"]
    assert [(row["state"], row["reason"]) for row in rows] == [("does not count", "own_intent")]

    def read_explanation(page: Page) -> str:
        page.evaluate("intent => { location.hash = `#/why/${intent}` }", step.intent)
        page.locator("h3", has_text="Approvals").wait_for()
        return page.locator("main").inner_text()

    explanation = await browser_session.run_in_first_tab(read_explanation)
    assert "it was signed by the requester or by someone in the requester's delegation chain" in explanation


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


async def test_ineligible_approver_sees_reason(temp_dir, browser_session, web_ui_nodes):
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    south = web_ui_nodes[SOUTH]
    await log_in(browser_session, south)

    async def assert_approval_state(expected: str) -> None:
        def check_page(page: Page) -> None:
            page.reload()
            page.locator(".yours", has_text=expected).wait_for()
            assert page.locator("#approve").count() == 0

        await browser_session.run_in_first_tab(check_page)

    await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
    await assert_approval_state("none is stored in this browser")
    public = await generate_browser_key(browser_session)
    await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
    await assert_approval_state("Your node has no credential for this browser's key")
    await issue_browser_credential(south, temp_dir, public, assets=("*/released",), subject="operator/1")
    await assert_approval_state(f"does not include {NORTH}/pooled in its assets")
    await issue_browser_credential(south, temp_dir, public, classes=("data-steward",), subject="operator/2")
    await assert_approval_state(
        "no intent on this node is waiting for approval from the authority class data-steward"
    )
    await issue_browser_credential(south, temp_dir, public, actions=("materialize",), subject="operator/3")
    await assert_approval_state("does not include approve in its actions")
    revoked_credential = await issue_browser_credential(south, temp_dir, public, subject="operator/4")
    organization = create_signing_context(south.home).load_organization_identity(
        None, bytes.fromhex(south.ready.coalition)
    )
    body = Revocation(salt=NO_SALT, reason="withdrawn")
    await submit_record(
        south,
        organization.create_record("revocation", body, int(time.time()), subject=(revoked_credential.id,)),
    )
    await assert_approval_state("your credential, or one that it was delegated from, was revoked")


async def test_withdrawn_approval_does_not_count_toward_two_person_rule(temp_dir, browser_session):
    """Two people are needed. The first takes the approval back: the second's does not suffice.

    What is signed bears the time of that, also where the view has stood for an hour.
    """
    start_time = int(time.time())
    async with run_members_with_web_ui(temp_dir, policy=build_policy_body(TWO_NEEDS)) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        step = await submit_deferred_step(north)
        await log_in(browser_session, south)
        await set_up_officer(browser_session, south, temp_dir)

        def backdate_response(route: Route) -> None:
            response = route.fetch(max_retries=3)
            body = response.json()
            route.fulfill(response=response, json={**body, "now": body["now"] - 3_600})

        await browser_session.run_in_first_tab(
            lambda page: page.route("**/api/intents/**", backdate_response)
        )
        await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
        await browser_session.run_in_first_tab(approve_open_intent)
        await browser_session.run_in_first_tab(
            lambda page: page.locator("button", has_text="Withdraw").click()
        )
        await browser_session.run_in_first_tab(
            lambda page: page.locator("#outcome", has_text="was withdrawn").wait_for()
        )
        assert await browser_session.run_in_first_tab(build_text_reader("#given + ul .badge")) == "withdrawn"
        (approved,) = (await south.call_api(lambda client: client.get_intent(step.intent), "reader"))[
            "approvals"
        ]
        (revocation,) = await south.call_api(lambda client: client.list_revocations(), "reader")
        assert start_time <= approved["at"] <= revocation["at"]
        # Somebody is wanted again, and may be the same.
        await browser_session.run_in_first_tab(lambda page: page.locator("#approve").wait_for())
        create_key(temp_dir / "steward.pem")
        public = json.loads((temp_dir / "steward.pub.json").read_text())
        credential = await issue_browser_credential(
            south, temp_dir, public, classes=("data-steward",), subject="operator/2"
        )
        await _approve(south, temp_dir / "steward.pem", credential, step.intent)
        step_status = await north.call_api(lambda client: client.get_step(step.intent, 2.0))
        wait = PollTimer(DEADLINE_S)
        while [need.parameters.get("class") for need in step_status.needs] != [OFFICER]:
            await wait.pause_async(step_status)
            step_status = await north.call_api(lambda client: client.get_step(step.intent))
        assert step_status.outcome == "defer"


async def _approve(node: InProcessNode, key: Path, credential: Any, intent: str, **changes: Any) -> Any:
    """Approve with a key in a file, as `comity approve` does."""
    signing_context = create_signing_context(node.home)
    record_response = await node.call_api(lambda client: client.get_record(intent), "reader")
    digest = bytes.fromhex(record_response["header"]["body"]["digest"])
    body = Observation(salt=NO_SALT, claim="approval", shown=digest, **changes)
    record = signing_context.load_holder_identity(key, credential).create_record(
        "observation",
        body,
        int(time.time()) - 100,
        subject=(bytes.fromhex(intent),),
        outcome="approved",
    )
    await submit_record(node, record)
    return record


async def _submit_and_start(node: InProcessNode) -> str:
    """Ask for the step and begin it, as often as a program would: a new approval and a new permit take a moment."""
    with trio.fail_after(30):
        while True:
            response = await submit_step(node, build_pooled_step_request(wait_s=10.0))
            try:
                start_request = StartRequest(response.intent, response.outputs[0].asset)
                await node.call_api(lambda client: client.start_output(start_request))  # noqa: B023  # it is over before the next one
            except NotPermittedError as exc:
                if exc.code != "adverse_held":
                    raise
            else:
                return response.intent
            with trio.move_on_after(0.2):
                await trio.sleep_forever()


async def test_permit_cannot_start_after_approval_is_withdrawn(browser_session, web_ui_nodes, deferred_step):
    north = web_ui_nodes[NORTH]
    south = web_ui_nodes[SOUTH]
    await browser_session.run_in_first_tab(lambda page: open_intent(page, deferred_step.intent))
    await browser_session.run_in_first_tab(approve_open_intent)
    response = await wait_for_decision(north, deferred_step.intent)
    assert response.outcome == "execute"
    await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
    await browser_session.run_in_first_tab(lambda page: page.locator("button", has_text="Withdraw").click())
    await browser_session.run_in_first_tab(
        lambda page: page.locator("#outcome", has_text="was withdrawn").wait_for()
    )
    rows = await south.call_api(lambda client: client.list_revocations(), "reader")
    await north.call_api(lambda client: client.get_record(rows[0]["record"]), "reader")
    with pytest.raises(NotPermittedError) as refused:
        await north.call_api(
            lambda client: client.start_output(StartRequest(response.intent, response.outputs[0].asset))
        )
    assert refused.value.code == "adverse_held"
    for node in (north, south):
        (entry,) = (
            await node.call_api(lambda client: client.get_explanation(deferred_step.intent), "reader")
        )["intents"]
        assert (entry["intent"]["standing"], entry["intent"]["stopped"]) == ("permitted", True)
    text = (await run_cli(north, "why", deferred_step.intent)).output
    assert "the permit can no longer be used" in text
    assert "and must start before" not in text
    assert "the permit is valid until" not in text
    # Whoever took it back by mistake gives it again, and the step goes on when it is asked for again.
    await browser_session.run_in_first_tab(lambda page: open_intent(page, deferred_step.intent))
    await browser_session.run_in_first_tab(
        lambda page: page.locator(".who", has_text="the step cannot start").wait_for()
    )
    assert "relied on is no longer valid" in await browser_session.run_in_first_tab(build_text_reader(".who"))
    await browser_session.run_in_first_tab(approve_open_intent)
    assert await _submit_and_start(north) == deferred_step.intent
    assert not (await north.call_api(lambda client: client.get_intent(deferred_step.intent), "reader"))[
        "stopped"
    ]


async def test_expired_approval_is_requested_again(temp_dir, browser_session, web_ui_nodes):
    create_key(temp_dir / "own.pem")
    public = json.loads((temp_dir / "own.pub.json").read_text())
    north = web_ui_nodes[NORTH]
    south = web_ui_nodes[SOUTH]
    step = await submit_deferred_step(north)
    credential = await issue_browser_credential(south, temp_dir, public)
    await _approve(south, temp_dir / "own.pem", credential, step.intent, not_after=int(time.time()) - 1)
    await log_in(browser_session, south)

    def check_page(page: Page) -> None:
        page.locator(".card", has_text="pooled").first.wait_for()
        navigate_to(page, "Your key")
        import_key(page, temp_dir / "own.pem")
        page.locator("#outcome", has_text="imported").wait_for()
        open_intent(page, step.intent)
        page.locator("#approve").wait_for()

    await browser_session.run_in_first_tab(check_page)
    assert await browser_session.run_in_first_tab(build_text_reader("#given + ul .badge")) == "expired"
    step_status = await north.call_api(lambda client: client.get_step(step.intent, 1.0))
    assert step_status.outcome == "defer"
    await browser_session.run_in_first_tab(approve_open_intent)
    assert (await wait_for_decision(north, step.intent)).outcome == "execute"


async def test_browser_refuses_to_sign_swapped_or_altered_intent(temp_dir, browser_session, web_ui_nodes):
    """The browser computes the id and the digest itself: a node cannot show one intent and have another signed."""
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    other = await submit_step(
        web_ui_nodes[NORTH], build_pooled_step_request(run="run-2", purpose="care", inputs=[])
    )
    await log_in(browser_session, web_ui_nodes[SOUTH])
    await set_up_officer(browser_session, web_ui_nodes[SOUTH], temp_dir)

    def splice_record(route: Route) -> None:
        response = route.fetch(max_retries=3)
        body = response.json()
        url = route.request.url.replace(step.intent, other.intent)
        other_body = route.fetch(url=url, max_retries=3).json()
        route.fulfill(response=response, json={**body, "record": other_body["record"]})

    def alter_record(route: Route) -> None:
        response = route.fetch(max_retries=3)
        body = response.json()
        data = bytearray(b64decode(body["record"]))
        offset = data.index(b"survival_study")
        data[offset : offset + 8] = b"research"
        route.fulfill(response=response, json={**body, "record": b64encode(data).decode()})

    def read_error_page(page: Page, route_handler: Any) -> str:
        page.unroute_all(behavior="ignoreErrors")
        page.evaluate("location.hash = '#/waiting'")
        page.locator("h1", has_text="Waiting").wait_for()
        page.route("**/api/intents/**", route_handler)
        page.evaluate("hash => { location.hash = hash }", f"#/intent/{step.intent}")
        page.locator("h1", has_text="Could not load this page").wait_for()
        assert page.locator("#approve").count() == 0
        return page.locator("#outcome").inner_text()

    first = await browser_session.run_in_first_tab(lambda page: read_error_page(page, splice_record))
    assert first == "The node returned a different record from the one requested."
    second = await browser_session.run_in_first_tab(lambda page: read_error_page(page, alter_record))
    assert second == "The record's body does not match its signed header."


async def test_read_only_session_cannot_submit_approval(temp_dir, browser_session, web_ui_nodes):
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    await log_in(browser_session, web_ui_nodes[SOUTH], "reader")
    await set_up_officer(browser_session, web_ui_nodes[SOUTH], temp_dir)
    await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
    assert "Your session is read-only." in await browser_session.run_in_first_tab(build_text_reader("#reads"))
    assert await browser_session.run_in_first_tab(lambda page: page.locator("main button").count()) == 0
    intent_details = await web_ui_nodes[SOUTH].call_api(
        lambda client: client.get_intent(step.intent), "reader"
    )
    assert intent_details["approvals"] == []


async def test_forked_log_is_shown_under_its_member(temp_dir, browser_session):
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    enable_web_ui(node_dirs[NORTH])
    sign_and_store_proof(node_dirs[NORTH], NORTH, build_split_log_proof(node_dirs[SOUTH], SOUTH))
    async with run_connected_nodes(node_dirs, NORTH) as nodes:
        await log_in(browser_session, nodes[NORTH], "reader")
        await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Members"))
        text = await browser_session.run_in_first_tab(
            build_text_reader(f"article:has(h2:text-is('{SOUTH}'))")
        )
    assert "has signed two conflicting histories of its log" in text
    assert "Its votes are still counted" in text


async def test_second_tab_does_not_create_second_key(browser_session, solo_web_ui_node):
    """Also not in a tab that has not seen yet that there is one."""

    def make_another(page: Page) -> str:
        page.locator("#make").click()
        page.locator("#outcome", has_text="already has a key").wait_for()
        return page.locator("#companion").inner_text()

    address = await log_in(browser_session, solo_web_ui_node)
    second = await browser_session.open_tab()
    await browser_session.run_in_tab(second, lambda page: page.goto(f"{address}#/key"))
    await browser_session.run_in_tab(second, lambda page: page.locator("#make").wait_for())
    browser_key = await generate_browser_key(browser_session)
    assert json.loads(await browser_session.run_in_tab(second, make_another)) == browser_key
    assert browser_session.errors == []


async def test_second_tab_opens_after_another_test_has_used_asyncio(browser_session):
    """`asyncio.run` leaves this thread without an event loop, which Playwright needs if it is called from here."""
    asyncio.set_event_loop(None)
    second = await browser_session.open_tab()
    await browser_session.run_in_tab(
        second, lambda page: page.evaluate("console.error('from the second tab')")
    )
    await browser_session.wait_until(lambda _: browser_session.errors == ["from the second tab"])


@pytest.mark.parametrize("missing_feature", ["crypto.subtle.generateKey", "structuredClone"])
async def test_shows_notice_when_browser_cannot_create_or_store_key(
    missing_feature, browser_session, solo_web_ui_node
):
    """Some know no Ed25519, and some can make such a key and not store it. They still show everything."""
    await browser_session.run_in_first_tab(
        lambda page: page.add_init_script(f"{missing_feature} = () => {{ throw new Error('unknown'); }}")
    )
    await log_in(browser_session, solo_web_ui_node)
    await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
    assert "Firefox 136" in await browser_session.run_in_first_tab(build_text_reader("#unable"))
    assert await browser_session.run_in_first_tab(lambda page: page.locator("#make").count()) == 0
    assert browser_session.errors == []


async def test_insecure_context_links_to_https_address(browser_session, solo_web_ui_node):
    link_response = await solo_web_ui_node.call_api(lambda client: client.create_web_ui_link(), "operator")

    def read_link_target(page: Page) -> str | None:
        page.add_init_script("Object.defineProperty(window, 'isSecureContext', { value: false })")
        page.goto(link_response["link"])
        return page.locator("#safe").get_attribute("href")

    # The link still works there: nothing was sent.
    assert await browser_session.run_in_first_tab(read_link_target) == link_response["link"].replace(
        "http:", "https:"
    )


# Sessions


async def test_expired_session_shows_signed_out_view(temp_dir, monkeypatch, browser_session):
    clock = ManualClock(0)
    original_init = SessionStore.__init__
    monkeypatch.setattr(
        SessionStore, "__init__", lambda self, _, **more: original_init(self, clock.monotonic, **more)
    )
    monkeypatch.setattr("comity.node.web_ui.events.HEARTBEAT_S", 0.2)
    async with run_members_with_web_ui(temp_dir) as nodes:
        await log_in(browser_session, nodes[SOUTH])
        await browser_session.run_in_first_tab(
            lambda page: page.locator("text=Nothing is waiting.").wait_for()
        )
        clock.advance(DEFAULT_SESSION_HOURS * HOUR_S)
        await browser_session.run_in_first_tab(
            lambda page: page.locator("h1", has_text="Signed out").wait_for()
        )
        assert "comity page" in await browser_session.run_in_first_tab(build_text_reader("main"))
        assert await browser_session.run_in_first_tab(lambda page: page.locator("nav").is_hidden())


async def test_session_expiry_between_requests_shows_signed_out_view(temp_dir, browser_session, web_ui_nodes):
    """The page says so: after news on another view than *Waiting*, and after somebody signed in vain."""
    session_error = {"code": "session_ended", "message": "there is no session, or it has ended"}

    def expire_session_at(page: Page, path: str) -> None:
        page.route(path, lambda route: route.fulfill(status=401, json=session_error))

    def sign_after_expiry(page: Page) -> str:
        expire_session_at(page, "**/api/people")
        approve_in_vain(page)
        page.locator("h1", has_text="Signed out").wait_for()
        return page.locator("#status").inner_text()

    def approve_in_vain(page: Page) -> None:
        page.locator("#approve").click()
        page.locator("#sign").click()

    south = web_ui_nodes[SOUTH]
    await log_in(browser_session, south)
    await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Decisions"))
    await browser_session.run_in_first_tab(lambda page: expire_session_at(page, "**/api/waiting*"))
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    await browser_session.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
    await browser_session.run_in_first_tab(lambda page: page.unroute_all())
    await log_in(browser_session, south)
    await set_up_officer(browser_session, south, temp_dir)
    await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
    assert "was not submitted" in await browser_session.run_in_first_tab(sign_after_expiry)
    # The browser itself notes each answer of 401.
    assert [error for error in browser_session.errors if "status of 401" not in error] == []


async def test_login_link_is_single_use_and_reuse_keeps_existing_session(
    temp_dir: Path, shared_browser: SharedBrowser
) -> None:
    with shared_browser.open_session() as first, shared_browser.open_session() as second:
        async with run_members_with_web_ui(temp_dir) as nodes:
            link_response = await nodes[SOUTH].call_api(lambda client: client.create_web_ui_link(), "reader")
            await first.run_in_first_tab(lambda page: page.goto(link_response["link"]))
            await first.run_in_first_tab(lambda page: page.locator("h1", has_text="Overview").wait_for())
            # The code is no more in the address, nor in the history.
            assert (
                await first.run_in_first_tab(lambda page: page.evaluate("location.href.includes('code')"))
                is False
            )
            tab = await first.open_tab()
            await first.run_in_tab(tab, lambda page: page.goto(link_response["link"]))
            await first.run_in_tab(tab, lambda page: page.locator("h1", has_text="Overview").wait_for())
            await first.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
            await second.run_in_first_tab(lambda page: page.goto(link_response["link"]))
            await second.run_in_first_tab(
                lambda page: page.locator("#status", has_text="already used").wait_for()
            )
            assert await second.run_in_first_tab(lambda page: page.locator("nav").is_hidden())
            # A new link is opened in the same tab.
            await log_in(second, nodes[SOUTH])


async def test_end_of_old_session_does_not_sign_out_newer_session(temp_dir, monkeypatch, browser_session):
    """Somebody comes in again in a second tab: the first goes on in that session, and in the next one."""
    monkeypatch.setattr("comity.node.web_ui.sessions.SESSIONS_MAX", 1)

    def open_login_link(page: Page, link: str) -> None:
        with page.expect_response("**/api/login"):
            page.goto(link)
        page.locator("h1", has_text="Overview").wait_for()

    async with run_members_with_web_ui(temp_dir) as nodes:

        async def create_link() -> str:
            return str(
                (await nodes[SOUTH].call_api(lambda client: client.create_web_ui_link(), "operator"))["link"]
            )

        second = await browser_session.open_tab()
        links = [await create_link() for _ in range(3)]
        await browser_session.run_in_first_tab(lambda page: open_login_link(page, links[0]))
        await browser_session.run_in_tab(second, lambda page: open_login_link(page, links[1]))
        # The stream of the session that ended says so with the next news.
        await submit_deferred_step(nodes[NORTH])
        await browser_session.run_in_first_tab(
            lambda page: page.locator("main", has_text="1 step").wait_for()
        )
        await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
        await browser_session.run_in_tab(second, lambda page: page.locator("#leave").click())
        await browser_session.run_in_first_tab(
            lambda page: page.locator("h1", has_text="Signed out").wait_for()
        )
        await browser_session.run_in_tab(second, lambda page: open_login_link(page, links[2]))
        await browser_session.run_in_first_tab(
            lambda page: page.locator("h1", has_text="Your key").wait_for()
        )
