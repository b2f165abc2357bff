"""The pictures of README and docs/approvals.md, taken of a running node. `scripts/pictures` keeps them."""

from __future__ import annotations

import os
import re
from base64 import b64decode
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from PIL import Image
from playwright.sync_api import Page

from api_calls import equip, make, released, step, submit
from browser import Browsers, Screen
from comity.node.client import InputSpec, OutputSpec
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.exchange.sidecar import decode_sidecar
from houses import found, inhabited
from page_visits import approve, enter, four, go, look_at, officer, pooled, with_page
from world import INSTITUTE, NORTH, SOUTH, policy_body

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
PAGE = Path(__file__).resolve().parents[3] / "docs/approvals.md"
COLOURS = 96
"""Of a picture of text on a few grounds: with all of them it is three times as large and looks the same."""
BYTES_MAX = 100_000
"""Of one picture: it travels with the repository."""
WIDE: dict[str, Any] = {"viewport": {"width": 960, "height": 400}}
NARROW: dict[str, Any] = {"viewport": {"width": 360, "height": 740}}


@dataclass
class Album:
    """Where the pictures go: into a folder of the test, or into the one that `COMITY_PICTURES` names."""

    folder: Path
    aside: Path
    taken: set[str] = field(default_factory=set[str])

    def place(self, name: str) -> Path:
        """The file of a picture; what the page of officers does not show is looked at and left aside."""
        self.taken.add(name)
        return (self.folder if name in shown_in_page() else self.aside) / f"{name}.png"


def shown_in_page() -> set[str]:
    return set(re.findall(r"\(pictures/([a-z-]+)\.png\)", PAGE.read_text()))


@pytest.fixture
def album(tmp_path: Path) -> Album:
    return Album(Path(os.environ.get("COMITY_PICTURES") or tmp_path), tmp_path)


async def take(screen: Screen, album: Album, name: str, **size: Any) -> None:
    """A picture of what is shown, which fits its window and is small."""
    file = album.place(name)

    def taken(page: Page) -> None:
        if size:
            page.set_viewport_size(size["viewport"])
        page.mouse.move(0, 0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        page.screenshot(path=file, full_page=True)

    await screen.do(taken)
    shrink(file)


def shrink(file: Path) -> None:
    with Image.open(file) as picture:
        few = picture.convert("RGB").quantize(COLOURS)
    few.save(file, optimize=True)
    assert 5_000 < file.stat().st_size < BYTES_MAX, file.name


async def test_the_pictures(place: Path, at: Browsers, album: Album) -> None:
    with at.screen(color_scheme="light", **WIDE) as screen:
        async with four(place) as houses:
            columns, notes = ["name", "time", "status", "sex"], [ColumnAnnotationSpec("name", ["personal"])]
            patients = OutputSpec("patients", columns=columns, column_notes=notes)
            await make(
                houses[NORTH],
                await submit(houses[NORTH], step("patients", outputs=[patients], purpose="care")),
                b"p",
            )
            asked = await submit(houses[NORTH], pooled(outputs=[OutputSpec("pooled", columns=columns)]))
            await submit(houses[NORTH], step("forbidden/list", run="run-2"))
            await enter(screen, houses[SOUTH])
            await screen.do(lambda page: go(page, "Your key"))
            await officer(screen, houses[SOUTH], place)
            await screen.do(lambda page: page.locator(".badge", has_text="active").wait_for())
            await take(screen, album, "page-key")
            await screen.do(lambda page: go(page, "Waiting"))
            await screen.do(lambda page: page.locator("text=Review and respond").wait_for())
            await take(screen, album, "page-waiting")
            await screen.do(lambda page: look_at(page, asked.intent))
            await take(screen, album, "page-intent")
            await screen.do(lambda page: page.locator("#approve").click())
            await screen.do(lambda page: page.locator("#sign").wait_for())
            await take(screen, album, "page-sign", **NARROW)
            await screen.do(lambda page: page.locator("#back").click())
            await screen.do(approve)
            await screen.do(lambda page: page.emulate_media(color_scheme="dark"))
            await take(screen, album, "page-approved", **WIDE)
            await screen.do(lambda page: go(page, "Members"))
            await take(screen, album, "page-connected", **NARROW)
            decided = await houses[NORTH].ask(lambda client: client.get_step(asked.intent, 10.0))
            await houses[SOUTH].ask(lambda client: client.get_record(decided.permit), "reader")
            await screen.do(lambda page: page.emulate_media(color_scheme="light"))
            await screen.do(lambda page: go(page, "Decisions"))
            await screen.do(lambda page: page.locator("main h2 a").first.click())
            await screen.do(lambda page: page.locator("text=View request").wait_for())
            await take(screen, album, "page-why", **WIDE)
            read = InputSpec(f"{NORTH}/released", sidecar=await released(houses[NORTH]))
            await equip(houses[SOUTH])
            await make(houses[SOUTH], await submit(houses[SOUTH], step("survival", inputs=[read])), b"s")
            await enter(screen, houses[NORTH])
            letters = OutputSpec("plain/letters", columns=["name", "email", "text"], external_effect=True)
            await make(
                houses[NORTH], await submit(houses[NORTH], step("plain/letters", outputs=[letters])), b"l"
            )
            copy = ReleaseRequest(
                decode_sidecar(b64decode(read.sidecar)).actuation.hex(), SOUTH, copying=True
            )
            await houses[NORTH].ask(lambda client: client.check_release(copy))
            await screen.do(lambda page: go(page, "Overview"))
            await take(screen, album, "page-overview", **WIDE)
            await screen.do(lambda page: go(page, "Decisions"))
            await take(screen, album, "page-decided", **WIDE)
            await screen.do(lambda page: page.locator("main h2 a", has_text="forbidden").click())
            await screen.do(lambda page: page.locator("text=View request").wait_for())
            await screen.do(lambda page: page.locator("summary").first.click())
            await take(screen, album, "page-refused", **WIDE)
            assert screen.errors == []
            assert shown_in_page() <= album.taken


async def test_the_picture_of_a_lineage(place: Path, at: Browsers, album: Album) -> None:
    columns = {"name": "quasi_identifier", "email": "quasi_identifier", "time": "plain", "status": "plain"}
    export = AssetRule(
        "*/partner_export", "health", columns=tuple(ColumnClass(*column) for column in columns.items())
    )
    homes = found(place, (NORTH, INSTITUTE), policy=policy_body(assets=(*policy_body().assets, export)))
    with_page(homes[INSTITUTE])
    file = album.folder / "page-lineage.png"
    with at.screen(color_scheme="light", device_scale_factor=2, **WIDE) as screen:
        async with inhabited(homes) as houses:
            clinic, institute = houses[NORTH], houses[INSTITUTE]
            await equip(clinic)
            await equip(institute)
            await make(clinic, await submit(clinic, step("patients", purpose="survival_study")), b"p")
            answer = await submit(clinic, step("partner_export", "patients", purpose="survival_study"))
            sidecar = await make(clinic, answer, b"e", withheld=["email", "name"])
            read = InputSpec(f"{NORTH}/partner_export", sidecar=sidecar)
            await make(institute, await submit(institute, step("survival", inputs=[read])), b"s")
            await enter(screen, institute)
            await screen.do(lambda page: page.evaluate("location.hash = '#/lineage/survival'"))
            await screen.do(
                lambda page: page.locator("#drawing svg", has_text="withheld").screenshot(path=file)
            )
            assert screen.errors == []
    shrink(file)
