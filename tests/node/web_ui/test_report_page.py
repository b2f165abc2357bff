"""Tests the HTML report of `comity audit` in a browser.

`scripts/pictures` runs this test to save the screenshots for `docs/audit.md`.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from PIL import Image

from accessibility import find_accessibility_violations
from audit_scenario import run_audit_scenario

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


async def test_html_report_is_self_contained_fits_page_and_has_no_scripts(
    place: Path, tmp_path: Path, at
) -> None:
    async with run_audit_scenario(place) as m:
        folder, _ = await m.generate_report("--names", "--template", "gdpr-30")
        plain, _ = await m.generate_report()
    pictures = Path(os.environ.get("COMITY_PICTURES") or tmp_path)
    asked = []

    def look(page) -> None:
        page.on("request", lambda request: asked.append(request.url))
        page.goto((folder / "report.html").as_uri())
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert page.locator("script").count() == 0
        assert page.locator("table").last.locator("tbody tr").count() == 14
        assert "<script>no</script>" in page.inner_text("body")
        assert page.pdf().startswith(b"%PDF")
        assert find_accessibility_violations(page) == []
        page.goto((plain / "report.html").as_uri())
        assert page.evaluate("document.querySelector('header').getBoundingClientRect().bottom < innerHeight")
        for name, top in (("totals", 0), ("decisions", page.locator("h2").last.bounding_box()["y"] - 10)):
            file = pictures / f"audit-{name}.png"
            page.screenshot(path=file, full_page=True, clip={"x": 0, "y": top, "width": 900, "height": 1_000})
            Image.open(file).convert("RGB").quantize(256, Image.Quantize.FASTOCTREE).save(file, optimize=True)

    with at.open_session(viewport={"width": 900, "height": 600}) as screen:
        await screen.run_in_first_tab(look)
    assert (len(asked), screen.errors) == (2, [])
