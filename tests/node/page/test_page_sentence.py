"""The sentence with which the page begins a request, for every kind of request, in a real browser."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page

from browser import Browsers
from comity.protocol.spelling import asset_spelled
from houses import found, inhabited
from page_visits import enter, with_page
from world import INSTITUTE, NORTH, SOUTH

pytestmark = pytest.mark.xdist_group("browser")

SAY = """async (cases) => {
  const { sentence } = await import("/files/sentence.js");
  const { el } = await import("/files/dom.js");
  return cases.map(([asked, wanted, you]) => el("p", {}, sentence(asked, wanted, you)).textContent);
}"""

ROLES = """async ([needs, approvals]) => (await import("/files/sentence.js")).roles(needs, approvals)"""


def made(path: str, *partitions: str) -> Any:
    return {"asset": path, "items": len(partitions) or 1, "partitions": list(partitions or [""])}


def read(asset: str, *owners: str) -> Any:
    return {"held": True, "asset": asset, "member": asset.partition("/")[0], "owners": list(owners)}


def asked(**changes: Any) -> Any:
    return {
        "requester": f"spiffe://{NORTH}/node/n1",
        "requester_kind": "automation",
        "member": NORTH,
        "assets": [made(f"{NORTH}/pooled")],
        "inputs": {"a": read(f"{NORTH}/patients", NORTH)},
        "inputs_more": False,
        "purpose": "care",
        "realm": "production",
        "open": True,
    } | changes


PIPELINE = f"An automated pipeline of {NORTH}"
OWN = " from data of the same organization (patients)"
CARE = " for the purpose care"
UNKNOWN = "; it is not recorded who will be able to read the result"
NO_SPELLING = "_u-cmVsZWFzZWQvYWxs_"
"""It holds `released/all`, which are two parts."""
CASES: list[tuple[Any, str]] = [
    ([asked(), [], False], f"{PIPELINE} wants to make pooled{OWN}{CARE}{UNKNOWN}."),
    (
        [asked(), ["officer"], True],
        (
            f"{PIPELINE} wants to make pooled{OWN}{CARE}{UNKNOWN}, and you are asked because the rules require an "
            "approval in the role officer."
        ),
    ),
    (
        [asked(), ["officer", "steward"], False],
        (
            f"{PIPELINE} wants to make pooled{OWN}{CARE}{UNKNOWN}, and the request waits for approvals in the roles "
            "officer and steward."
        ),
    ),
    (
        [asked(), [], True],
        (
            f"{PIPELINE} wants to make pooled{OWN}{CARE}{UNKNOWN}, and you are asked because an earlier approval no "
            "longer counts."
        ),
    ),
    # The requester: a person, an agent, somebody whose credential is not known, and somebody of another organization.
    (
        [
            asked(requester=f"spiffe://{NORTH}/operator/7f", requester_kind="person", open=False),
            ["officer"],
            False,
        ],
        f"The person operator/7f of {NORTH} wanted to make pooled{OWN}{CARE}.",
    ),
    (
        [asked(requester=f"spiffe://{SOUTH}/agent/x", requester_kind="agent"), [], False],
        (
            f"The agent agent/x of {SOUTH}, for {NORTH}, wants to make pooled from data of {NORTH} (patients)"
            f"{CARE}{UNKNOWN}."
        ),
    ),
    (
        [asked(requester_kind=""), [], False],
        f"node/n1 of {NORTH} wants to make pooled{OWN}{CARE}{UNKNOWN}.",
    ),
    # The outputs: partitions, and more data sets than anybody reads in a sentence.
    (
        [asked(assets=[made(f"{NORTH}/a", "2026"), made(f"{NORTH}/b/c", "x", "y")]), [], False],
        f"{PIPELINE} wants to make a (part 2026) and b/c (2 parts){OWN}{CARE}{UNKNOWN}.",
    ),
    (
        [asked(assets=[made(f"{NORTH}/{name}") for name in "abcde"]), [], False],
        f"{PIPELINE} wants to make a, b, c and 2 more{OWN}{CARE}{UNKNOWN}.",
    ),
    # Names are shown as people gave them. Only a part that a node has spelled is read as one.
    (
        [
            asked(
                assets=[made(asset_spelled(f"{NORTH}/größe der <i>praxis")), made(f"{NORTH}/{NO_SPELLING}")]
            ),
            [],
            False,
        ],
        f"{PIPELINE} wants to make größe der <i>praxis and {NO_SPELLING}{OWN}{CARE}{UNKNOWN}.",
    ),
    # The partitions of one data set are in several groups if they read other data.
    (
        [asked(assets=[made(f"{NORTH}/a", "x"), made(f"{NORTH}/a", "y", "z")]), [], False],
        f"{PIPELINE} wants to make a (3 parts){OWN}{CARE}{UNKNOWN}.",
    ),
    # From whose data: of several owners, of somebody unknown, of more than was looked up, of nobody.
    (
        [
            asked(
                inputs={
                    "a": read(f"{NORTH}/released", NORTH),
                    "b": read(f"{INSTITUTE}/model", INSTITUTE, SOUTH),
                    "c": {"held": False},
                },
                inputs_more=True,
            ),
            [],
            False,
        ],
        (
            f"{PIPELINE} wants to make pooled from data of {NORTH}, {SOUTH} and {INSTITUTE} (model and released), data "
            f"that your node does not know and other data{CARE}{UNKNOWN}."
        ),
    ),
    (
        [asked(inputs={"c": {"held": False}}), [], False],
        f"{PIPELINE} wants to make pooled from data that your node does not know{CARE}{UNKNOWN}.",
    ),
    (
        [asked(inputs={}), [], False],
        f"{PIPELINE} wants to make pooled{CARE}, and names no data that it reads{UNKNOWN}.",
    ),
    # A preview, a dry run, and a step of a held run for which nobody could be asked yet.
    (
        [asked(realm="preview/trial"), [], False],
        f"{PIPELINE} wants to make pooled as a preview (trial){OWN}{CARE}{UNKNOWN}.",
    ),
    (
        [asked(realm="preview/dry_run"), [], False],
        f"{PIPELINE} wants to make pooled as a preview (dry_run){OWN}{CARE}; the result is checked and then deleted.",
    ),
    (
        [asked(requester="", inputs=None, purpose="", realm=""), [], False],
        f"{NORTH} wants to make pooled for a purpose that is not stated yet{UNKNOWN}.",
    ),
]


@pytest.mark.slow
async def test_the_sentence_is_true_of_every_request(place: Path, at: Browsers) -> None:
    homes = found(place, (NORTH,))
    with_page(homes[NORTH])

    def say(page: Page) -> Any:
        return page.evaluate(SAY, [case for case, _ in CASES])

    with at.screen() as screen:
        async with inhabited(homes) as houses:
            await enter(screen, houses[NORTH])
            assert await screen.do(say) == [expected for _, expected in CASES]
            needs = [{"code": "approval", "parameters": {"class": each}} for each in ("officer", "steward")]
            given = [
                {"state": "counts", "classes": ["officer"]},
                {"state": "expired", "classes": ["steward"]},
            ]
            assert await screen.do(lambda page: page.evaluate(ROLES, [needs, given])) == ["steward"]
