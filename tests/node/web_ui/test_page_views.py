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


def build_text_reader(selector: str) -> Any:
    return lambda page: page.locator(selector).inner_text()


HOSTILE = '<img src=x onerror="document.title=1"><script>alert(1)</script>'


def build_dishonest_vote(case: EvaluationContext, evaluation: Evaluation) -> Vote:
    """A vote with a cause whose code every object of JavaScript knows."""
    vote = build_vote_body(case, evaluation)
    (class_evaluation,) = vote.judgements
    outcome = replace(
        class_evaluation.outcome,
        causes=merge_reasons(class_evaluation.outcome.causes, (Cause(code="constructor"),)),
    )
    return replace(vote, judgements=(replace(class_evaluation, outcome=outcome),))


async def test_malicious_names_are_rendered_as_plain_text(temp_dir, monkeypatch, browser_session):
    """Of a run, a step, a job, a partition and a column nothing becomes an element, and nothing is unseen.

    Nor does the code of a cause that a member made up hide anything.
    """
    monkeypatch.setattr("comity.attestation.state_machines.voter.build_vote_body", build_dishonest_vote)
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        invisible_text = "a\u200db\u3164"
        output = OutputSpec("pooled", HOSTILE + invisible_text, media_type="text/csv", columns=[HOSTILE])
        request = build_step_request(
            "s",
            run=f"r{HOSTILE}",
            job=HOSTILE,
            purpose="care",
            context=CONTEXT,
            wait_s=UNTIL_SETTLED_S,
            outputs=[output],
        )
        step = await submit_step(north, request)
        assert step.outcome == "defer", step
        await log_in(browser_session, north)
        await set_up_officer(browser_session, north, temp_dir)

        def read_view(page: Page, view: str, title: str) -> str:
            page.evaluate("hash => { location.hash = hash }", view)
            # All views say the name: the title is of the view that is shown.
            page.wait_for_function("title => document.title === title", arg=title)
            page.locator("code", has_text=HOSTILE).first.wait_for()
            expand_all_sections(page)
            assert page.locator("main img, main script").count() == 0
            return page.locator("main").inner_text()

        views = ("#/waiting", f"#/intent/{step.intent}", f"#/why/{step.intent}")
        for view, title in zip(views, ("Waiting", "Request", "Why"), strict=True):
            text = await browser_session.run_in_first_tab(
                partial(read_view, view=view, title=f"{title} - Comity")
            )
            assert HOSTILE in text
            assert invisible_text not in text
            assert "constructor" in text
            assert r"a\u{200d}b\u{3164}" in text
        assert browser_session.errors == []


async def test_approver_sees_step_effects_and_requester(temp_dir, browser_session, web_ui_nodes):
    sentences = {
        (True, False): "The requester states that the result can be rolled back.",
        (False, False): "The requester does not state that the result can be rolled back.",
        (True, True): "This step also has an external side effect that cannot be undone.",
    }
    north = web_ui_nodes[NORTH]
    await log_in(browser_session, north)
    for number, ((reversible, external), sentence) in enumerate(sentences.items()):
        output = OutputSpec("pooled", f"part-{number}", reversible=reversible, external_effect=external)
        step = await submit_step(
            north, build_pooled_step_request(run=f"run-{number}", inputs=[], purpose="care", outputs=[output])
        )

        def read_view(page: Page, intent: str, partition: str) -> str:
            open_intent(page, intent)
            # Views of two intents have one title.
            page.locator("h1", has_text=partition).wait_for()
            return page.locator("main").text_content()

        text = await browser_session.run_in_first_tab(
            partial(read_view, intent=step.intent, partition=f"part-{number}")
        )
        assert [sentence for sentence in sentences.values() if sentence in text] == [sentence]
    # An agent asks, under a credential for a preview alone.
    create_key(temp_dir / "agent.pem")
    public = json.loads((temp_dir / "agent.pub.json").read_text())
    credential = await issue_browser_credential(
        north,
        temp_dir,
        public,
        subject="agent/tidy",
        kind="agent",
        actions=("materialize",),
        realms=("preview/trial",),
    )
    holder = create_signing_context(north.home).load_holder_identity(temp_dir / "agent.pem", credential)
    ticket = sign_launch_ticket(holder, TicketOptions("run-4", "study", ("pooled",))).to_bytes()
    request = build_pooled_step_request(
        run="run-4", inputs=[], purpose="care", ticket=b64encode(ticket).decode()
    )
    step = await submit_step(north, request)
    text = await browser_session.run_in_first_tab(
        partial(read_view, intent=step.intent, partition="as a preview")
    )
    assert "This request is for the preview trial, whose outputs are never used in production." in text
    assert f"The agent agent/tidy at {NORTH}." in text
    assert browser_session.errors == []


async def test_decision_view_lists_individual_votes(temp_dir, browser_session):
    async with run_four_members(temp_dir) as nodes:
        north = nodes[NORTH]
        await submit_step(north, build_step_request("forbidden/list", run="run-2"))
        await submit_step(north, build_step_request("guarded", run="run-3", wait_s=UNTIL_SETTLED_S))
        await log_in(browser_session, north)

        def read_refusal(page: Page) -> str:
            navigate_to(page, "Decisions")
            page.locator("main h2 a", has_text="forbidden/list").click()
            page.locator("text=View request").wait_for()
            # The reason is seen at once, the votes when they are opened.
            assert "forbidden_class" in page.locator("main").inner_text()
            expand_all_sections(page)
            return page.locator("main").inner_text().partition("Individual votes")

        decision, _, votes = await browser_session.run_in_first_tab(read_refusal)
        assert votes.count("forbidden_class") == 3
        assert "by 3 votes. The quorum is 3." in decision

        def read_deferral(page: Page) -> str:
            page.locator("#why-name").fill("guarded")
            page.locator("#why-go").click()
            page.locator("text=Votes so far").wait_for(state="attached")
            assert "Required: a runtime with trust tier 1" in page.locator("main").inner_text()
            expand_all_sections(page)
            return page.locator("main").inner_text()

        deferral_text = await browser_session.run_in_first_tab(read_deferral)
        assert "a runtime with trust tier 1 or higher" in deferral_text
        # What the need's code means, who can mend it, and how: as `comity cause tier` says.
        assert "Who can fix it:" in deferral_text
        assert "govern(defs)" in deferral_text

        def search_unknown_name(page: Page) -> str:
            page.locator("#why-name").fill("gaurded")
            page.locator("#why-go").click()
            page.locator("h1", has_text="Could not load this page").wait_for()
            return page.locator("main").inner_text()

        assert "guarded" in await browser_session.run_in_first_tab(search_unknown_name)


async def test_shows_custom_rule_messages_from_policy(temp_dir, browser_session):
    sentences = {
        "dpo": "An officer reads what leaves the clinic.",
        "never": f"Nobody makes lists. {HOSTILE}",
        "small-groups": "Small groups are left out.",
    }
    async with run_members_with_web_ui(temp_dir, policy=build_policy_body(sentences=sentences)) as nodes:
        step = await submit_deferred_step(nodes[NORTH])
        refused = await submit_step(nodes[NORTH], build_step_request("forbidden/list", run="run-2"))
        await log_in(browser_session, nodes[SOUTH])
        await browser_session.run_in_first_tab(
            lambda page: page.locator(".rule", has_text=sentences["dpo"]).wait_for()
        )
        await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
        assert (
            await browser_session.run_in_first_tab(build_text_reader(".rule"))
            == f"Policy rule: {sentences['dpo']}"
        )
        await browser_session.run_in_first_tab(
            lambda page: page.evaluate("hash => { location.hash = hash }", f"#/why/{step.intent}")
        )
        await browser_session.run_in_first_tab(
            lambda page: page.locator("article .rule", has_text=sentences["dpo"]).wait_for()
        )
        await log_in(browser_session, nodes[NORTH])

        def read_view(page: Page) -> str:
            page.evaluate("view => { location.hash = view }", f"#/why/{refused.intent}")
            page.locator("text=View request").wait_for()
            expand_all_sections(page)
            return page.locator("main").inner_text()

        # At once, and by the vote of each organization.
        assert (await browser_session.run_in_first_tab(read_view)).count(sentences["never"]) == 3
        await materialize_released_asset(nodes[NORTH])

        def read_partial_permit(page: Page) -> str:
            page.evaluate("location.hash = '#/why/released'")
            return page.locator("article", has_text="to create released").inner_text()

        text = await browser_session.run_in_first_tab(read_partial_permit)
        assert "partly allowed The members allowed this request with restrictions." in text
        assert sentences["small-groups"] in text
        assert browser_session.errors == []


async def test_invalidated_version_is_shown_with_remedy(
    temp_dir: Path, shared_browser: SharedBrowser
) -> None:
    with shared_browser.open_session(viewport={"width": 360, "height": 740}) as browser_session:
        async with run_members_with_web_ui(
            temp_dir, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
        ) as nodes:
            north = nodes[NORTH]
            await materialize_and_invalidate(north)
            await log_in(browser_session, north)

            def read_waiting_view(page: Page) -> str:
                page.locator(".badge", has_text="rolled back").wait_for()
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                return page.locator("main").inner_text()

            text = await browser_session.run_in_first_tab(read_waiting_view)
            assert "Nothing is waiting." in text
            assert f"version 2: {NORTH} rolled it back; generation 1 is used instead" in text
            assert "reported that it failed verification (row_count_wrong)" in text
            assert "Fix the error and rerun the step" in text

            def read_explanation(page: Page) -> str:
                page.locator("main h3 a", has_text="plain/a").click()
                page.locator("summary", has_text="Execution mode:").wait_for(state="attached")
                expand_all_sections(page)
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                widths = page.evaluate("[document.documentElement.scrollWidth, innerWidth]")
                assert widths[0] <= widths[1], widths
                return page.locator("main").inner_text()

            text = await browser_session.run_in_first_tab(read_explanation)
            assert (
                "Execution mode: staged (it is the lowest-impact execution mode that would be permitted)"
                in text
            )
            assert "dry_run would be refused" in text
            assert "Fix the error" in text
            await materialize_output(
                north, await submit_step(north, build_step_request("plain/b", "plain/a", run="run-3")), b"b"
            )
            failed = VerificationRequest("plain/a", "failed")
            await north.call_api(lambda client: client.publish_verification(failed), "operator")

            def read_marked_view(page: Page) -> str:
                page.evaluate("location.hash = '#/why/plain/b'")
                page.locator("li", has_text="an input was later invalidated or tainted").first.wait_for()
                assert find_accessibility_violations(page, PHONE_SCREENS[1:]) == []
                return page.locator("main").inner_text()

            assert "the version remains valid" in await browser_session.run_in_first_tab(read_marked_view)
            assert browser_session.errors == []


async def test_discarded_result_is_shown_with_reason(browser_session, web_ui_nodes):
    north = web_ui_nodes[NORTH]
    step = await submit_step(north, build_step_request("plain/a"))
    start = await north.call_api(lambda client: client.start_output(StartRequest(step.intent, "plain/a")))
    cause = CodedReason("staged_column_not_permitted", {"column": "inst"})
    discard_request = DiscardRequest(step.intent, start.start, "plain/a", CODE_DIGEST, 3, "text/csv", [cause])
    await north.call_api(lambda client: client.record_discard(discard_request))
    await log_in(browser_session, north)

    def read_view(page: Page) -> str:
        page.evaluate("location.hash = '#/why/run-1'")
        page.locator("summary", has_text="Discarded:").click()
        return page.locator("main").inner_text()

    text = await browser_session.run_in_first_tab(read_view)
    assert "staged_column_not_permitted (column inst)" in text
    assert "Write only the permitted columns" in text
    assert browser_session.errors == []


async def test_withdrawn_intent_shows_no_approve_command(browser_session, web_ui_nodes):
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    await log_in(browser_session, web_ui_nodes[SOUTH])

    def read_view(page: Page, view: str, word: str) -> str:
        page.evaluate("view => { location.hash = view }", view)
        page.locator("summary", has_text=word).first.wait_for(state="attached")
        return page.locator("main").text_content() or ""

    views = (f"#/why/{step.intent}", f"#/intent/{step.intent}")
    for view in views:
        assert "comity approve" in await browser_session.run_in_first_tab(
            partial(read_view, view=view, word="Requires: approval")
        )
    withdrawal_request = WithdrawalRequest(step.intent)
    await web_ui_nodes[NORTH].call_api(lambda client: client.withdraw_intent(withdrawal_request), "operator")
    for view in views:
        text = await browser_session.run_in_first_tab(
            partial(read_view, view=view, word="Required: approval")
        )
        assert "comity approve" not in text
    assert browser_session.errors == []


async def test_member_connection_status_updates_live(temp_dir, browser_session):
    async with run_four_members(temp_dir) as nodes:
        await log_in(browser_session, nodes[NORTH])
        await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Members"))
        await browser_session.run_in_first_tab(
            lambda page: page.locator("text=4 of 4 organizations").wait_for()
        )
        members = (await nodes[NORTH].call_api(lambda client: client.get_coalition(), "reader"))["members"]
        (node,) = next(member["nodes"] for member in members if member["member"] == SOUTH)
        sign_call = partial(
            sign_revocation, create_signing_context(nodes[SOUTH].home), node["certificate"], "mistaken"
        )
        revocation = await trio.to_thread.run_sync(sign_call)
        await nodes[SOUTH].shut_down()
        await browser_session.run_in_first_tab(
            lambda page: page.locator("text=3 of 4 organizations").wait_for()
        )
        status_text = await browser_session.run_in_first_tab(
            build_text_reader(f".card:has(h2:text-is('{SOUTH}')) .badge")
        )
        assert status_text == "unreachable"
        await submit_record(nodes[NORTH], revocation)
        problem = await browser_session.run_in_first_tab(
            build_text_reader(f".card:has(h2:text-is('{SOUTH}')) .problem")
        )
        assert problem.startswith(
            "Problem: this node has no valid certificate for any of the member's nodes. The certificate was revoked"
        )
        remedy_text = await browser_session.run_in_first_tab(
            build_text_reader(f".card:has(h2:text-is('{SOUTH}')) .commands")
        )
        assert remedy_text == "Suggested command: comity coalition join FILE"


async def test_waiting_requests_appear_without_reload(browser_session, web_ui_nodes):
    await log_in(browser_session, web_ui_nodes[SOUTH])
    await browser_session.run_in_first_tab(lambda page: page.locator("text=Nothing is waiting.").wait_for())
    await submit_deferred_step(web_ui_nodes[NORTH])
    await browser_session.run_in_first_tab(lambda page: page.locator("h2", has_text="pooled").wait_for())
    assert await browser_session.run_in_first_tab(build_text_reader("#count")) == "1"
    # Of two that would make the same each says which version it reads.
    await submit_deferred_step(web_ui_nodes[NORTH], run="run-2")

    def read_rows(page: Page) -> list[str]:
        rows = page.locator("p", has_text="Unlike similar requests, this one reads")
        rows.nth(1).wait_for()
        return rows.all_inner_texts()

    # Requests of the same second are listed by their random ids.
    lines = await browser_session.run_in_first_tab(read_rows)
    assert sorted(line.rpartition(", ")[2] for line in lines) == ["version 1.", "version 2."]

    # A menu of the browser takes the release of the button that opened it, and does not stop the page.
    def hold_context_menu(page: Page) -> None:
        page.locator("h1").hover()
        page.mouse.down(button="right")
        page.evaluate("location.hash = '#/decided'")
        page.locator("h1", has_text="Decisions").wait_for()

    await browser_session.run_in_first_tab(hold_context_menu)

    def read_without_script(page: Page) -> str:
        page.route("**/app.js", lambda route: route.abort())
        page.reload()
        paragraph = page.locator("main p")
        assert paragraph.is_hidden(), "whoever waits a moment reads nothing of it"
        page.evaluate("document.getAnimations().forEach((each) => each.finish())")
        assert paragraph.is_visible()
        return paragraph.inner_text()

    # A browser that cannot run the page's program shows what to do, after five seconds.
    assert "still loading. If nothing appears, reload the page" in await browser_session.run_in_first_tab(
        read_without_script
    )


async def test_run_with_missing_input_is_listed_with_reason(browser_session, web_ui_nodes):
    await log_in(browser_session, web_ui_nodes[NORTH])
    step_spec = LaunchStepSpec("s", [OutputSpec("plain/a")], [InputSpec("patients")])
    request = LaunchRequest("dagster", f"r/{HOSTILE}", "study", CODE_DIGEST, [step_spec], holds=True)
    await web_ui_nodes[NORTH].call_api(lambda client: client.submit_launch(request))

    def read_explanation(page: Page) -> str:
        page.locator("h2", has_text="plain/a").wait_for()
        page.locator("a", has_text="View details").click()
        page.locator("h1", has_text="Why").wait_for()
        return page.locator("main").inner_text()

    text = await browser_session.run_in_first_tab(read_explanation)
    assert "Voting cannot start" in text
    assert f"node has no materialization record for {NORTH}/patients" in text
    assert HOSTILE in text
    assert browser_session.errors == []


async def test_shows_code_change_between_requests(browser_session, web_ui_nodes):
    for code in (CODE_DIGEST, "ab" * 32):
        step_request = build_step_request("pooled", code=code, wait_s=UNTIL_SETTLED_S)
        await submit_step(web_ui_nodes[NORTH], step_request)
    await log_in(browser_session, web_ui_nodes[NORTH])

    def read_explanation(page: Page) -> str:
        page.evaluate("location.hash = '#/why/run-1'")
        page.locator("dt", has_text="Code digest").first.wait_for(state="attached")
        expand_all_sections(page)
        return page.locator("main").inner_text()

    text = await browser_session.run_in_first_tab(read_explanation)
    assert text.count("(changed from ") == 1
    assert browser_session.errors == []


async def test_two_tabs_stay_in_sync(temp_dir, browser_session, web_ui_nodes):
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    address = await log_in(browser_session, web_ui_nodes[SOUTH])
    await set_up_officer(browser_session, web_ui_nodes[SOUTH], temp_dir)
    await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
    second = await browser_session.open_tab()

    def open_same_intent(page: Page) -> None:
        page.goto(f"{address}#/intent/{step.intent}")
        page.locator("#approve").wait_for()

    await browser_session.run_in_tab(second, open_same_intent)
    await browser_session.run_in_first_tab(approve_open_intent)
    await browser_session.run_in_tab(
        second, lambda page: page.locator("text=you have already approved this intent").wait_for()
    )
    await browser_session.run_in_tab(second, lambda page: page.locator("#leave").click())
    await browser_session.run_in_first_tab(lambda page: page.locator("h1", has_text="Signed out").wait_for())
    # The browser itself notes each answer of 401: the first tab may have asked for something at that moment.
    assert [error for error in browser_session.errors if "status of 401" not in error] == []
