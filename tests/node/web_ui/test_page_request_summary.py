"""Tests the one-sentence summary that the web UI shows for each kind of request, in a real browser."""

from __future__ import annotations

from typing import Any

import pytest
from playwright.sync_api import Page

from comity.protocol.serialization.name_escaping import escape_asset_name
from memory_coalition import NORTH, SOUTH
from web_ui_actions import log_in

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]

SAY = """async (cases) => {
  const { sentence } = await import("/files/sentence.js");
  const { el } = await import("/files/dom.js");
  return cases.map((asked) => el("p", {}, sentence(asked)).textContent);
}"""

ROLES = """async ([needs, approvals]) => (await import("/files/sentence.js")).roles(needs, approvals)"""


def made(path: str, *partitions: str) -> Any:
    return {"asset": path, "items": len(partitions) or 1, "partitions": list(partitions or [""])}


def asked(**changes: Any) -> Any:
    return {
        "requester": f"spiffe://{NORTH}/node/n1",
        "requester_kind": "automation",
        "member": NORTH,
        "assets": [made(f"{NORTH}/pooled")],
        "purpose": "care",
        "realm": "production",
        "open": True,
    } | changes


PIPELINE = f"An automated pipeline at {NORTH}"
CARE = " for the purpose care."
NO_SPELLING = "_u-cmVsZWFzZWQvYWxs_"
"""It holds `released/all`, which are two parts."""
CASES: list[tuple[Any, str]] = [
    (asked(), f"{PIPELINE} wants to create pooled{CARE}"),
    (asked(adoption=True, open=False), f"{PIPELINE} asked to adopt the existing data of pooled{CARE}"),
    # The requester: a person, an agent of another organization, and somebody whose credential is not known.
    (
        asked(requester=f"spiffe://{NORTH}/operator/7f", requester_kind="person", open=False),
        f"User operator/7f at {NORTH} asked to create pooled{CARE}",
    ),
    (
        asked(requester=f"spiffe://{SOUTH}/agent/x", requester_kind="agent"),
        f"Agent agent/x at {SOUTH}, on behalf of {NORTH}, wants to create pooled{CARE}",
    ),
    (asked(requester_kind=""), f"node/n1 at {NORTH} wants to create pooled{CARE}"),
    # The outputs: partitions, and more data sets than anybody reads in a sentence.
    (
        asked(assets=[made(f"{NORTH}/a", "2026"), made(f"{NORTH}/b/c", "x", "y")]),
        f"{PIPELINE} wants to create a (partition 2026) and b/c (2 partitions){CARE}",
    ),
    (
        asked(assets=[made(f"{NORTH}/{name}") for name in "abcde"]),
        f"{PIPELINE} wants to create a, b, c, and 2 more{CARE}",
    ),
    # Names are shown as people gave them. Only a part that a node has spelled is read as one.
    (
        asked(
            assets=[made(escape_asset_name(f"{NORTH}/größe der <i>praxis")), made(f"{NORTH}/{NO_SPELLING}")]
        ),
        f"{PIPELINE} wants to create größe der <i>praxis and {NO_SPELLING}{CARE}",
    ),
    # The partitions of one data set are in several groups if they read other data.
    (
        asked(assets=[made(f"{NORTH}/a", "x"), made(f"{NORTH}/a", "y", "z")]),
        f"{PIPELINE} wants to create a (3 partitions){CARE}",
    ),
    # A preview, and a step of a held run for which nobody could be asked yet.
    (asked(realm="preview/trial"), f"{PIPELINE} wants to create pooled as a preview (trial){CARE}"),
    (asked(requester="", purpose="", realm=""), f"{NORTH} wants to create pooled."),
]


async def test_summary_is_accurate_for_every_kind_of_request(screen, alone):

    def say(page: Page) -> Any:
        return page.evaluate(SAY, [case for case, _ in CASES])

    await log_in(screen, alone)
    assert await screen.run_in_first_tab(say) == [expected for _, expected in CASES]
    needs = [{"code": "approval", "parameters": {"class": each}} for each in ("officer", "steward")]
    given = [
        {"state": "counts", "classes": ["officer"]},
        {"state": "expired", "classes": ["steward"]},
    ]
    assert await screen.run_in_first_tab(lambda page: page.evaluate(ROLES, [needs, given])) == ["steward"]
