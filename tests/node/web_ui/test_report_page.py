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
    temp_dir: Path, tmp_path: Path, shared_browser
) -> None:
    async with run_audit_scenario(temp_dir) as m:
        folder, _ = await m.generate_report("--names", "--template", "gdpr-30")
        plain, _ = await m.generate_report()
    screenshot_dir = Path(os.environ.get("COMITY_PICTURES") or tmp_path)
    requests = []

    def inspect_report(page) -> None:
        page.on("request", lambda request: requests.append(request.url))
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
            file = screenshot_dir / f"audit-{name}.png"
            page.screenshot(path=file, full_page=True, clip={"x": 0, "y": top, "width": 900, "height": 1_000})
            Image.open(file).convert("RGB").quantize(256, Image.Quantize.FASTOCTREE).save(file, optimize=True)

    with shared_browser.open_session(viewport={"width": 900, "height": 600}) as browser_session:
        await browser_session.run_in_first_tab(inspect_report)
    assert (len(requests), browser_session.errors) == (2, [])
