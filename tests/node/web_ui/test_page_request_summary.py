"""Tests the one-sentence summary that the web UI shows for each kind of request, in a real browser."""

from __future__ import annotations

from typing import Any

import pytest
from playwright.sync_api import Page

from comity.protocol.serialization.name_escaping import escape_asset_name
from memory_coalition import NORTH, SOUTH
from web_ui_actions import log_in

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]

RENDER_SENTENCES = """async (cases) => {
  const { sentence } = await import("/files/sentence.js");
  const { el } = await import("/files/dom.js");
  return cases.map((asked) => el("p", {}, sentence(asked)).textContent);
}"""

ROLES = """async ([needs, approvals]) => (await import("/files/sentence.js")).roles(needs, approvals)"""


def build_asset(path: str, *partitions: str) -> Any:
    return {"asset": path, "items": len(partitions) or 1, "partitions": list(partitions or [""])}


def build_request(**changes: Any) -> Any:
    return {
        "requester": f"spiffe://{NORTH}/node/n1",
        "requester_kind": "automation",
        "member": NORTH,
        "assets": [build_asset(f"{NORTH}/pooled")],
        "purpose": "care",
        "realm": "production",
        "open": True,
    } | changes


PIPELINE = f"An automated pipeline at {NORTH}"
CARE = " for the purpose care."
NO_SPELLING = "_u-cmVsZWFzZWQvYWxs_"
"""It holds `released/all`, which are two parts."""
CASES: list[tuple[Any, str]] = [
    (build_request(), f"{PIPELINE} wants to create pooled{CARE}"),
    (
        build_request(adoption=True, open=False),
        f"{PIPELINE} asked to adopt the existing data of pooled{CARE}",
    ),
    # The requester: a person, an agent of another organization, and somebody whose credential is not known.
    (
        build_request(requester=f"spiffe://{NORTH}/operator/7f", requester_kind="person", open=False),
        f"User operator/7f at {NORTH} asked to create pooled{CARE}",
    ),
    (
        build_request(requester=f"spiffe://{SOUTH}/agent/x", requester_kind="agent"),
        f"Agent agent/x at {SOUTH}, on behalf of {NORTH}, wants to create pooled{CARE}",
    ),
    (build_request(requester_kind=""), f"node/n1 at {NORTH} wants to create pooled{CARE}"),
    # The outputs: partitions, and more data sets than anybody reads in a sentence.
    (
        build_request(assets=[build_asset(f"{NORTH}/a", "2026"), build_asset(f"{NORTH}/b/c", "x", "y")]),
        f"{PIPELINE} wants to create a (partition 2026) and b/c (2 partitions){CARE}",
    ),
    (
        build_request(assets=[build_asset(f"{NORTH}/{name}") for name in "abcde"]),
        f"{PIPELINE} wants to create a, b, c, and 2 more{CARE}",
    ),
    # Names are shown as people gave them. Only a part that a node has spelled is read as one.
    (
        build_request(
            assets=[
                build_asset(escape_asset_name(f"{NORTH}/größe der <i>praxis")),
                build_asset(f"{NORTH}/{NO_SPELLING}"),
            ]
        ),
        f"{PIPELINE} wants to create größe der <i>praxis and {NO_SPELLING}{CARE}",
    ),
    # The partitions of one data set are in several groups if they read other data.
    (
        build_request(assets=[build_asset(f"{NORTH}/a", "x"), build_asset(f"{NORTH}/a", "y", "z")]),
        f"{PIPELINE} wants to create a (3 partitions){CARE}",
    ),
    # A preview, and a step of a held run for which nobody could be asked yet.
    (build_request(realm="preview/trial"), f"{PIPELINE} wants to create pooled as a preview (trial){CARE}"),
    (build_request(requester="", purpose="", realm=""), f"{NORTH} wants to create pooled."),
]


async def test_summary_is_accurate_for_every_kind_of_request(browser_session, solo_web_ui_node):

    def render_sentences(page: Page) -> Any:
        return page.evaluate(RENDER_SENTENCES, [case for case, _ in CASES])

    await log_in(browser_session, solo_web_ui_node)
    assert await browser_session.run_in_first_tab(render_sentences) == [expected for _, expected in CASES]
    needs = [{"code": "approval", "parameters": {"class": role}} for role in ("officer", "steward")]
    approvals = [
        {"state": "counts", "classes": ["officer"]},
        {"state": "expired", "classes": ["steward"]},
    ]
    assert await browser_session.run_in_first_tab(lambda page: page.evaluate(ROLES, [needs, approvals])) == [
        "steward"
    ]
