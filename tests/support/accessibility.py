"""Accessibility checks for web UI tests: axe-core rules, horizontal scrolling, and control sizes on phones."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from playwright.sync_api import Page

from system_tools import ROOT, skip_or_fail_in_ci

AXE = ROOT / ".venv-axe-core/node_modules/axe-core/axe.min.js"
PHONE_SCREENS = ((360, "light"), (320, "dark"))
"""The viewport widths and color schemes that an ordinary test run checks."""
ALL_SCREENS = tuple((width, scheme) for width in (320, 360, 960) for scheme in ("light", "dark"))

_VIOLATIONS_SCRIPT = """async () => {
  const options = { preload: false, resultTypes: ["violations"], rules: { "target-size": { enabled: true } } };
  const { violations } = await axe.run(options);
  const grave = violations.filter((each) => ["serious", "critical"].includes(each.impact));
  const found = grave.flatMap((rule) => rule.nodes.map((node) => `${rule.id}: ${node.html}`));
  if (document.documentElement.scrollWidth > innerWidth) found.push("the page scrolls sideways");
  for (const each of document.querySelectorAll("nav a, button, .button, input, select, summary")) {
    const isLow = innerWidth < 500 && each.checkVisibility() && each.getBoundingClientRect().height < 44;
    if (isLow) found.push(`lower than 44 pixels: ${each.outerHTML}`);
  }
  return found;
}"""


def find_accessibility_violations(
    page: Page, screens: Sequence[tuple[int, Any]] = PHONE_SCREENS
) -> list[str]:
    """Return the serious and critical accessibility violations of the current view, with all sections expanded."""
    if not AXE.exists():
        skip_or_fail_in_ci("axe-core is not here: scripts/test --all fetches it with npm")
    if not page.evaluate("'axe' in window"):
        page.evaluate(f"() => {{ {AXE.read_text()} }}")
    page.locator("details").evaluate_all("all => all.forEach((each) => { each.open = true })")
    original_viewport = page.viewport_size
    violations = list[str]()
    for width, scheme in screens:
        page.set_viewport_size({"width": width, "height": 740})
        page.emulate_media(color_scheme=scheme)
        violations += [
            f"{page.title()}, {width}, {scheme}: {violation[:300]}"
            for violation in page.evaluate(_VIOLATIONS_SCRIPT)
        ]
    page.emulate_media(color_scheme="light")
    if original_viewport is not None:
        page.set_viewport_size(original_viewport)
    return violations
