"""The officer's browser: a real browser without a window, in which the key is made and the approval is signed.

It is the machine's own browser, controlled by Playwright. If there is none, the officer uses `comity approve`.
Playwright's objects belong to one thread, so all actions of the browser run in that thread.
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
"""Longest time for one step on the page, while the other programs of the demo are running."""


def find_browser() -> str:
    """The machine's browser; empty if there is no browser, or if Playwright is missing."""
    if importlib.util.find_spec("playwright") is None:
        return ""
    return os.environ.get("COMITY_CHROMIUM", "") or next(
        (p for name in BROWSER_NAMES if (p := shutil.which(name))), ""
    )


class OfficersBrowser:
    """One profile with one tab. `close` ends it."""

    def __init__(self, program: str) -> None:
        self.program = program
        self._thread = ThreadPoolExecutor(1, "browser")
        self._driver: Playwright | None = None
        self._browser: Browser | None = None
        self._page: Page | None = None
        # It starts while organizations make their homes. An error is raised when the page is needed.
        self._opened = self._thread.submit(self._launch_browser, program)

    def create_key(self, link: str) -> str:
        """Open the page with a link from `comity page`, and make a key. Returns the text of its public file."""

        def create_key_in_page(page: Page) -> str:
            page.goto(link)
            page.locator("h1", has_text="Overview").wait_for()
            page.locator("nav a", has_text="Your key").click()
            page.locator("#make").click()
            return page.locator("#companion").inner_text()

        return self._run_on_page(create_key_in_page)

    def approve_intent(self, intent: str, picture: Path) -> str:
        """Open an intent on the page, and sign its approval. Returns the text that the page then shows.

        Args:
            picture: the file for a picture of the page before the approval.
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
        """Open a result from the list of waiting work, look at its rows, and approve it for all members.

        Returns the cells of its first rows, with spaces between them.

        Args:
            picture: the file for a picture of the page with the rows.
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
        """End the browser."""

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
        """Run an action in the browser's thread.

        Raises:
            DemoError: the browser does not start, or the page is not as a person would need it.
        """
        from playwright.sync_api import Error

        try:
            return self._thread.submit(work).result()
        except Error as exc:
            raise DemoError(f"The officer's browser session failed: {exc}") from exc
