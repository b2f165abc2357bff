"""Tests the content and readability of the web UI's views, using a real browser and running nodes."""

from __future__ import annotations

import json
from base64 import b64encode
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace
from playwright.sync_api import Page

from accessibility import PHONE_SCREENS, find_accessibility_violations
from api_calls import (
    CODE_DIGEST,
    PURPOSES_WITH_EXECUTION_MODES,
    build_step_request,
    materialize_and_invalidate,
    materialize_output,
    materialize_released_asset,
    submit_record,
    submit_step,
)
from browser import SharedBrowser
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext
from comity.attestation.state_machines.voter import build_vote_body
from comity.node.client import (
    CodedReason,
    DiscardRequest,
    InputSpec,
    LaunchRequest,
    LaunchStepSpec,
    OutputSpec,
    StartRequest,
    VerificationRequest,
    WithdrawalRequest,
)
from comity.node.node_dir.keystore import create_key
from comity.node.signing.approvals_and_tickets import TicketOptions, sign_launch_ticket
from comity.node.signing.credentials import sign_revocation
from comity.protocol.bodies.execution import Vote
from comity.protocol.bodies.outcome import Cause, merge_reasons
from in_process_nodes import create_signing_context
from memory_coalition import NORTH, SOUTH, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from web_ui_actions import (
    CONTEXT,
    approve_open_intent,
    build_pooled_step_request,
    expand_all_sections,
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


def text_of(selector: str) -> Any:
    return lambda page: page.locator(selector).inner_text()


HOSTILE = '<img src=x onerror="document.title=1"><script>alert(1)</script>'


def dishonest(case: EvaluationContext, judgement: Evaluation) -> Vote:
    """A vote with a cause whose code every object of JavaScript knows."""
    made = build_vote_body(case, judgement)
    (one,) = made.judgements
    outcome = replace(one.outcome, causes=merge_reasons(one.outcome.causes, (Cause(code="constructor"),)))
    return replace(made, judgements=(replace(one, outcome=outcome),))


async def test_malicious_names_are_rendered_as_plain_text(place, monkeypatch, screen):
    """Of a run, a step, a job, a partition and a column nothing becomes an element, and nothing is unseen.

    Nor does the code of a cause that a member made up hide anything.
    """
    monkeypatch.setattr("comity.attestation.state_machines.voter.build_vote_body", dishonest)
    async with run_members_with_web_ui(place) as houses:
        north = houses[NORTH]
        hidden = "a\u200db\u3164"
        output = OutputSpec("pooled", HOSTILE + hidden, media_type="text/csv", columns=[HOSTILE])
        form = build_step_request(
            "s",
            run=f"r{HOSTILE}",
            job=HOSTILE,
            purpose="care",
            context=CONTEXT,
            wait_s=UNTIL_SETTLED_S,
            outputs=[output],
        )
        asked = await submit_step(north, form)
        assert asked.outcome == "defer", asked
        await log_in(screen, north)
        await set_up_officer(screen, north, place)

        def look(page: Page, view: str, title: str) -> str:
            page.evaluate("hash => { location.hash = hash }", view)
            # All views say the name: the title is of the view that is shown.
            page.wait_for_function("title => document.title === title", arg=title)
            page.locator("code", has_text=HOSTILE).first.wait_for()
            expand_all_sections(page)
            assert page.locator("main img, main script").count() == 0
            return page.locator("main").inner_text()

        views = ("#/waiting", f"#/intent/{asked.intent}", f"#/why/{asked.intent}")
        for view, title in zip(views, ("Waiting", "Request", "Why"), strict=True):
            said = await screen.run_in_first_tab(partial(look, view=view, title=f"{title} - Comity"))
            assert HOSTILE in said
            assert hidden not in said
            assert "constructor" in said
            assert r"a\u{200d}b\u{3164}" in said
        assert screen.errors == []


async def test_approver_sees_step_effects_and_requester(place, screen, houses):
    sentences = {
        (True, False): "The requester states that the result can be rolled back.",
        (False, False): "The requester does not state that the result can be rolled back.",
        (True, True): "This step also has an external side effect that cannot be undone.",
    }
    north = houses[NORTH]
    await log_in(screen, north)
    for number, ((reversible, external), sentence) in enumerate(sentences.items()):
        output = OutputSpec("pooled", f"part-{number}", reversible=reversible, external_effect=external)
        asked = await submit_step(
            north, build_pooled_step_request(run=f"run-{number}", inputs=[], purpose="care", outputs=[output])
        )

        def look(page: Page, intent: str, partition: str) -> str:
            open_intent(page, intent)
            # Views of two intents have one title.
            page.locator("h1", has_text=partition).wait_for()
            return page.locator("main").text_content()

        said = await screen.run_in_first_tab(partial(look, intent=asked.intent, partition=f"part-{number}"))
        assert [each for each in sentences.values() if each in said] == [sentence]
    # An agent asks, under a credential for a preview alone.
    create_key(place / "agent.pem")
    public = json.loads((place / "agent.pub.json").read_text())
    held = await issue_browser_credential(
        north,
        place,
        public,
        subject="agent/tidy",
        kind="agent",
        actions=("materialize",),
        realms=("preview/trial",),
    )
    holder = create_signing_context(north.home).load_holder_identity(place / "agent.pem", held)
    ticket = sign_launch_ticket(holder, TicketOptions("run-4", "study", ("pooled",))).to_bytes()
    form = build_pooled_step_request(
        run="run-4", inputs=[], purpose="care", ticket=b64encode(ticket).decode()
    )
    asked = await submit_step(north, form)
    said = await screen.run_in_first_tab(partial(look, intent=asked.intent, partition="as a preview"))
    assert "This request is for the preview trial, whose outputs are never used in production." in said
    assert f"The agent agent/tidy at {NORTH}." in said
    assert screen.errors == []


async def test_decision_view_lists_individual_votes(place, screen):
    async with run_four_members(place) as houses:
        north = houses[NORTH]
        await submit_step(north, build_step_request("forbidden/list", run="run-2"))
        await submit_step(north, build_step_request("guarded", run="run-3", wait_s=UNTIL_SETTLED_S))
        await log_in(screen, north)

        def refused(page: Page) -> str:
            navigate_to(page, "Decisions")
            page.locator("main h2 a", has_text="forbidden/list").click()
            page.locator("text=View request").wait_for()
            # The reason is seen at once, the votes when they are opened.
            assert "forbidden_class" in page.locator("main").inner_text()
            expand_all_sections(page)
            return page.locator("main").inner_text().partition("Individual votes")

        decision, _, votes = await screen.run_in_first_tab(refused)
        assert votes.count("forbidden_class") == 3
        assert "by 3 votes. The quorum is 3." in decision

        def deferred(page: Page) -> str:
            page.locator("#why-name").fill("guarded")
            page.locator("#why-go").click()
            page.locator("text=Votes so far").wait_for(state="attached")
            assert "Required: a runtime with trust tier 1" in page.locator("main").inner_text()
            expand_all_sections(page)
            return page.locator("main").inner_text()

        told = await screen.run_in_first_tab(deferred)
        assert "a runtime with trust tier 1 or higher" in told
        # What the need's code means, who can mend it, and how: as `comity cause tier` says.
        assert "Who can fix it:" in told
        assert "govern(defs)" in told

        def unknown(page: Page) -> str:
            page.locator("#why-name").fill("gaurded")
            page.locator("#why-go").click()
            page.locator("h1", has_text="Could not load this page").wait_for()
            return page.locator("main").inner_text()

        assert "guarded" in await screen.run_in_first_tab(unknown)


async def test_shows_custom_rule_messages_from_policy(place, screen):
    words = {
        "dpo": "An officer reads what leaves the clinic.",
        "never": f"Nobody makes lists. {HOSTILE}",
        "small-groups": "Small groups are left out.",
    }
    async with run_members_with_web_ui(place, policy=build_policy_body(sentences=words)) as houses:
        asked = await submit_deferred_step(houses[NORTH])
        refused = await submit_step(houses[NORTH], build_step_request("forbidden/list", run="run-2"))
        await log_in(screen, houses[SOUTH])
        await screen.run_in_first_tab(lambda page: page.locator(".rule", has_text=words["dpo"]).wait_for())
        await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
        assert await screen.run_in_first_tab(text_of(".rule")) == f"Policy rule: {words['dpo']}"
        await screen.run_in_first_tab(
            lambda page: page.evaluate("hash => { location.hash = hash }", f"#/why/{asked.intent}")
        )
        await screen.run_in_first_tab(
            lambda page: page.locator("article .rule", has_text=words["dpo"]).wait_for()
        )
        await log_in(screen, houses[NORTH])

        def look(page: Page) -> str:
            page.evaluate("view => { location.hash = view }", f"#/why/{refused.intent}")
            page.locator("text=View request").wait_for()
            expand_all_sections(page)
            return page.locator("main").inner_text()

        # At once, and by the vote of each organization.
        assert (await screen.run_in_first_tab(look)).count(words["never"]) == 3
        await materialize_released_asset(houses[NORTH])

        def look_at_part(page: Page) -> str:
            page.evaluate("location.hash = '#/why/released'")
            return page.locator("article", has_text="to create released").inner_text()

        said = await screen.run_in_first_tab(look_at_part)
        assert "partly allowed The members allowed this request with restrictions." in said
        assert words["small-groups"] in said
        assert screen.errors == []


async def test_invalidated_version_is_shown_with_remedy(place: Path, at: SharedBrowser) -> None:
    with at.open_session(viewport={"width": 360, "height": 740}) as screen:
        async with run_members_with_web_ui(
            place, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
        ) as houses:
            north = houses[NORTH]
            await materialize_and_invalidate(north)
            await log_in(screen, north)

            def waiting(page: Page) -> str:
                page.locator(".badge", has_text="rolled back").wait_for()
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                return page.locator("main").inner_text()

            said = await screen.run_in_first_tab(waiting)
            assert "Nothing is waiting." in said
            assert f"version 2: {NORTH} rolled it back; generation 1 is used instead" in said
            assert "reported that it failed verification (row_count_wrong)" in said
            assert "Fix the error and rerun the step" in said

            def why(page: Page) -> str:
                page.locator("main h3 a", has_text="plain/a").click()
                page.locator("summary", has_text="Execution mode:").wait_for(state="attached")
                expand_all_sections(page)
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                wide = page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
                assert wide[0] <= wide[1], wide
                return page.locator("main").inner_text()

            said = await screen.run_in_first_tab(why)
            assert (
                "Execution mode: staged (it is the lowest-impact execution mode that would be permitted)"
                in said
            )
            assert "dry_run would be refused" in said
            assert "Fix the error" in said
            await materialize_output(
                north, await submit_step(north, build_step_request("plain/b", "plain/a", run="run-3")), b"b"
            )
            failed = VerificationRequest("plain/a", "failed")
            await north.call_api(lambda client: client.publish_verification(failed), "operator")

            def marked(page: Page) -> str:
                page.evaluate("location.hash = '#/why/plain/b'")
                page.locator("li", has_text="an input was later invalidated or tainted").first.wait_for()
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                return page.locator("main").inner_text()

            assert "the version remains valid" in await screen.run_in_first_tab(marked)
            assert screen.errors == []


async def test_discarded_result_is_shown_with_reason(screen, houses):
    north = houses[NORTH]
    asked = await submit_step(north, build_step_request("plain/a"))
    start = await north.call_api(lambda client: client.start_output(StartRequest(asked.intent, "plain/a")))
    why = CodedReason("staged_column_not_permitted", {"column": "inst"})
    gone = DiscardRequest(asked.intent, start.start, "plain/a", CODE_DIGEST, 3, "text/csv", [why])
    await north.call_api(lambda client: client.record_discard(gone))
    await log_in(screen, north)

    def look(page: Page) -> str:
        page.evaluate("location.hash = '#/why/run-1'")
        page.locator("summary", has_text="Discarded:").click()
        return page.locator("main").inner_text()

    said = await screen.run_in_first_tab(look)
    assert "staged_column_not_permitted (column inst)" in said
    assert "Write only the permitted columns" in said
    assert screen.errors == []


async def test_withdrawn_intent_shows_no_approve_command(screen, houses):
    asked = await submit_deferred_step(houses[NORTH])
    await log_in(screen, houses[SOUTH])

    def look(page: Page, view: str, word: str) -> str:
        page.evaluate("view => { location.hash = view }", view)
        page.locator("summary", has_text=word).first.wait_for(state="attached")
        return page.locator("main").text_content() or ""

    views = (f"#/why/{asked.intent}", f"#/intent/{asked.intent}")
    for view in views:
        assert "comity approve" in await screen.run_in_first_tab(
            partial(look, view=view, word="Requires: approval")
        )
    form = WithdrawalRequest(asked.intent)
    await houses[NORTH].call_api(lambda client: client.withdraw_intent(form), "operator")
    for view in views:
        said = await screen.run_in_first_tab(partial(look, view=view, word="Required: approval"))
        assert "comity approve" not in said
    assert screen.errors == []


async def test_member_connection_status_updates_live(place, screen):
    async with run_four_members(place) as houses:
        await log_in(screen, houses[NORTH])
        await screen.run_in_first_tab(lambda page: navigate_to(page, "Members"))
        await screen.run_in_first_tab(lambda page: page.locator("text=4 of 4 organizations").wait_for())
        members = (await houses[NORTH].call_api(lambda client: client.get_coalition(), "reader"))["members"]
        (node,) = next(each["nodes"] for each in members if each["member"] == SOUTH)
        signing = partial(
            sign_revocation, create_signing_context(houses[SOUTH].home), node["certificate"], "mistaken"
        )
        taken_back = await trio.to_thread.run_sync(signing)
        await houses[SOUTH].shut_down()
        await screen.run_in_first_tab(lambda page: page.locator("text=3 of 4 organizations").wait_for())
        away = await screen.run_in_first_tab(text_of(f".card:has(h2:text-is('{SOUTH}')) .badge"))
        assert away == "unreachable"
        await submit_record(houses[NORTH], taken_back)
        problem = await screen.run_in_first_tab(text_of(f".card:has(h2:text-is('{SOUTH}')) .problem"))
        assert problem.startswith(
            "Problem: this node has no valid certificate for any of the member's nodes. The certificate was revoked"
        )
        cure = await screen.run_in_first_tab(text_of(f".card:has(h2:text-is('{SOUTH}')) .commands"))
        assert cure == "Suggested command: comity coalition join FILE"


async def test_waiting_requests_appear_without_reload(screen, houses):
    await log_in(screen, houses[SOUTH])
    await screen.run_in_first_tab(lambda page: page.locator("text=Nothing is waiting.").wait_for())
    await submit_deferred_step(houses[NORTH])
    await screen.run_in_first_tab(lambda page: page.locator("h2", has_text="pooled").wait_for())
    assert await screen.run_in_first_tab(text_of("#count")) == "1"
    # Of two that would make the same each says which version it reads.
    await submit_deferred_step(houses[NORTH], run="run-2")

    def told_apart(page: Page) -> list[str]:
        rows = page.locator("p", has_text="Unlike similar requests, this one reads")
        rows.nth(1).wait_for()
        return rows.all_inner_texts()

    # Requests of the same second are listed by their random ids.
    lines = await screen.run_in_first_tab(told_apart)
    assert sorted(line.rpartition(", ")[2] for line in lines) == ["version 1.", "version 2."]

    # A menu of the browser takes the release of the button that opened it, and does not stop the page.
    def menu(page: Page) -> None:
        page.locator("h1").hover()
        page.mouse.down(button="right")
        page.evaluate("location.hash = '#/decided'")
        page.locator("h1", has_text="Decisions").wait_for()

    await screen.run_in_first_tab(menu)

    def without_program(page: Page) -> str:
        page.route("**/app.js", lambda route: route.abort())
        page.reload()
        late = page.locator("main p")
        assert late.is_hidden(), "whoever waits a moment reads nothing of it"
        page.evaluate("document.getAnimations().forEach((each) => each.finish())")
        assert late.is_visible()
        return late.inner_text()

    # A browser that cannot run the page's program shows what to do, after five seconds.
    assert "still loading. If nothing appears, reload the page" in await screen.run_in_first_tab(
        without_program
    )


async def test_run_with_missing_input_is_listed_with_reason(screen, houses):
    await log_in(screen, houses[NORTH])
    wanted = LaunchStepSpec("s", [OutputSpec("plain/a")], [InputSpec("patients")])
    form = LaunchRequest("dagster", f"r/{HOSTILE}", "study", CODE_DIGEST, [wanted], holds=True)
    await houses[NORTH].call_api(lambda client: client.submit_launch(form))

    def why(page: Page) -> str:
        page.locator("h2", has_text="plain/a").wait_for()
        page.locator("a", has_text="View details").click()
        page.locator("h1", has_text="Why").wait_for()
        return page.locator("main").inner_text()

    said = await screen.run_in_first_tab(why)
    assert "Voting cannot start" in said
    assert f"node has no materialization record for {NORTH}/patients" in said
    assert HOSTILE in said
    assert screen.errors == []


async def test_shows_code_change_between_requests(screen, houses):
    for code in (CODE_DIGEST, "ab" * 32):
        asked = build_step_request("pooled", code=code, wait_s=UNTIL_SETTLED_S)
        await submit_step(houses[NORTH], asked)
    await log_in(screen, houses[NORTH])

    def why(page: Page) -> str:
        page.evaluate("location.hash = '#/why/run-1'")
        page.locator("dt", has_text="Code digest").first.wait_for(state="attached")
        expand_all_sections(page)
        return page.locator("main").inner_text()

    said = await screen.run_in_first_tab(why)
    assert said.count("(changed from ") == 1
    assert screen.errors == []


async def test_two_tabs_stay_in_sync(place, screen, houses):
    asked = await submit_deferred_step(houses[NORTH])
    address = await log_in(screen, houses[SOUTH])
    await set_up_officer(screen, houses[SOUTH], place)
    await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
    second = await screen.open_tab()

    def same(page: Page) -> None:
        page.goto(f"{address}#/intent/{asked.intent}")
        page.locator("#approve").wait_for()

    await screen.run_in_tab(second, same)
    await screen.run_in_first_tab(approve_open_intent)
    await screen.run_in_tab(
        second, lambda page: page.locator("text=you have already approved this intent").wait_for()
    )
    await screen.run_in_tab(second, lambda page: page.locator("#leave").click())
    await screen.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
    # The browser itself notes each answer of 401: the first tab may have asked for something at that moment.
    assert [each for each in screen.errors if "status of 401" not in each] == []
