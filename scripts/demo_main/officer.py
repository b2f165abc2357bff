"""A headless browser in which the demo's officer creates a key and signs approvals in the web UI.

Playwright controls the browser that is installed on the machine. If there is no browser, the officer uses
`comity approve` instead. Playwright's objects are bound to one thread, so all browser actions run in that thread.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from demo_main.processes import DemoError

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page, Playwright

BROWSER_NAMES: Final = ("chromium", "chromium-browser", "google-chrome")
BROWSER_FLAGS: Final = (
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
)
ACTION_TIMEOUT_MS: Final = 30_000
"""The timeout for one action in the web UI, which allows for the demo's other programs running at the same time."""


def find_browser() -> str:
    """Return the path of an installed Chromium browser, or an empty string if it or Playwright is missing."""
    if importlib.util.find_spec("playwright") is None:
        return ""
    return os.environ.get("COMITY_CHROMIUM", "") or next(
        (p for name in BROWSER_NAMES if (p := shutil.which(name))), ""
    )


class OfficersBrowser:
    """A headless browser with one profile and one tab, in which an officer uses the web UI. Call `close` to stop it."""

    def __init__(self, program: str) -> None:
        self.program = program
        self._thread = ThreadPoolExecutor(1, "browser")
        self._driver: Playwright | None = None
        self._browser: Browser | None = None
        self._page: Page | None = None
        # Launch the browser while the organizations create their node directories. A launch error is raised when the
        # page is first used.
        self._opened = self._thread.submit(self._launch_browser, program)

    def create_key(self, link: str) -> str:
        """Open the web UI with a link from `comity page`, create a key, and return the text of its public key file."""

        def create_key_in_page(page: Page) -> str:
            page.goto(link)
            page.locator("h1", has_text="Overview").wait_for()
            page.locator("nav a", has_text="Your key").click()
            page.locator("#make").click()
            return page.locator("#companion").inner_text()

        return self._run_on_page(create_key_in_page)

    def approve_intent(self, intent: str, picture: Path) -> str:
        """Open an intent in the web UI, sign an approval for it, and return the outcome text that the page shows.

        Args:
            picture: The file in which to save a screenshot, taken before the approval.
        """

        def approve_in_page(page: Page) -> str:
            page.evaluate("hash => { location.hash = hash }", f"#/intent/{intent}")
            page.locator("#digest").wait_for(state="attached")
            page.locator("#approve").wait_for()
            page.screenshot(path=picture, full_page=True)
            page.locator("#approve").click()
            page.locator("#sign").click()
            page.locator("#outcome").wait_for()
            return page.locator("#outcome").inner_text()

        return self._run_on_page(approve_in_page)

    def approve_result(self, version: str, picture: Path) -> str:
        """Open a result from the web UI's Waiting list, preview its rows, and approve it for all members.

        Return the cells of the previewed rows, separated by spaces.

        Args:
            picture: The file in which to save a screenshot of the previewed rows.
        """

        def approve_in_page(page: Page) -> str:
            page.locator("nav a", has_text="Waiting").click()
            page.locator(f'main a[href="#/result/{version}"]').first.click()
            page.locator("#look").click()
            page.locator("#table-rows").wait_for()
            cells = page.locator("#table-rows tbody .cell").all_inner_texts()
            page.screenshot(path=picture, full_page=True)
            page.get_by_label("Copy for every other member").get_by_role("button", name="Approve").click()
            page.locator("#sign").click()
            page.locator("#outcome", has_text="Your approval was submitted").wait_for()
            return " ".join(cells)

        return self._run_on_page(approve_in_page)

    def close(self) -> None:
        """Close the browser, and stop Playwright and its thread."""

        def close_browser() -> None:
            if self._browser is not None:
                self._browser.close()
            if self._driver is not None:
                self._driver.stop()

        self._run_in_browser_thread(close_browser)
        self._thread.shutdown()

    def _launch_browser(self, program: str) -> None:
        from playwright.sync_api import sync_playwright

        self._driver = sync_playwright().start()
        self._browser = self._driver.chromium.launch(executable_path=program, args=list(BROWSER_FLAGS))
        self._page = self._browser.new_page(viewport={"width": 1_000, "height": 900})
        self._page.set_default_timeout(ACTION_TIMEOUT_MS)

    def _run_on_page(self, work: Any) -> str:

        def run_when_open() -> str:
            self._opened.result()
            assert self._page is not None
            return str(work(self._page))

        text: str = self._run_in_browser_thread(run_when_open)
        return text

    def _run_in_browser_thread(self, work: Any) -> Any:
        """Run `work` in the browser's thread, and return its result.

        Raises:
            `DemoError`: if the browser fails to start, or the page does not behave as a user would need it to.
        """
        from playwright.sync_api import Error

        try:
            return self._thread.submit(work).result()
        except Error as exc:
            raise DemoError(f"The officer's browser session failed: {exc}") from exc
