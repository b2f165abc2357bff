"""Drives the machine's Chromium in headless mode with Playwright, for tests of the web UI.

Playwright objects belong to a single thread, and the nodes run in a different thread. A test therefore passes each
browser action as a function that takes a page, and waits while the function runs in the browser's thread.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
import trio
from playwright.sync_api import Browser, BrowserContext, Page, Playwright, sync_playwright

from waiting import PollTimer

DEADLINE_MS = 15_000
CHROMIUM_EXECUTABLES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
CHROMIUM_FLAGS = (
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
)


def find_chromium() -> str:
    """Return the path of Chromium. If it isn't installed, skip the test, or fail the test in CI."""
    configured = os.environ.get("COMITY_CHROMIUM", "")
    executable = configured or next(
        (path for name in CHROMIUM_EXECUTABLES if (path := shutil.which(name))), ""
    )
    if executable:
        return executable
    reason = "no browser: neither chromium nor google-chrome is here (COMITY_CHROMIUM names another)"
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}; CI has one")
    pytest.skip(reason)


@dataclass
class BrowserSession:
    """One user's browser session, with its own profile and any number of tabs."""

    _thread: ThreadPoolExecutor
    context: BrowserContext
    page: Page
    errors: list[str]

    async def run_in_first_tab[T](self, work: Callable[[Page], T]) -> T:
        """Call `work` with the session's first tab in the browser's thread, and return the result."""
        return await _run_in_thread(self._thread, lambda: work(self.page))

    async def open_tab(self) -> Page:
        """Open another tab in the same session."""
        return await _run_in_thread(self._thread, lambda: _open_page(self.context, self.errors))

    async def run_in_tab[T](self, page: Page, work: Callable[[Page], T]) -> T:
        """Call `work` with the tab `page` in the browser's thread, and return the result."""
        return await _run_in_thread(self._thread, lambda: work(page))

    async def wait_until(self, condition: Callable[[Page], bool]) -> None:
        """Poll the session's first tab until `condition` is true."""
        wait = PollTimer(DEADLINE_MS / 1_000)
        while not await self.run_in_first_tab(condition):
            await wait.pause_async()


async def _run_in_thread[T](thread: ThreadPoolExecutor, work: Callable[[], T]) -> T:
    future = thread.submit(work)
    return await trio.to_thread.run_sync(future.result)


def _open_page(context: BrowserContext, errors: list[str]) -> Page:
    """Open a tab whose errors are appended to `errors`. Call this in the browser's thread."""
    page = context.new_page()
    page.set_default_timeout(DEADLINE_MS)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    return page


@dataclass
class SharedBrowser:
    """The browser that all tests in one process share, and the thread that drives it."""

    thread: ThreadPoolExecutor
    browser: Browser

    @contextmanager
    def open_session(self, **options: Any) -> Generator[BrowserSession]:
        """Open a session with a fresh profile and one tab, and close it on exit."""
        errors: list[str] = []

        def open_context() -> tuple[BrowserContext, Page]:
            context = self.browser.new_context(**options)
            return context, _open_page(context, errors)

        context, page = self.thread.submit(open_context).result()

        def close_context() -> None:
            for page in context.pages:
                # Ignore errors from route handlers that are still running, because their results are no longer needed.
                page.unroute_all(behavior="ignoreErrors")
            context.close()

        try:
            yield BrowserSession(self.thread, context, page, errors)
        finally:
            self.thread.submit(close_context).result()


@contextmanager
def launch_browser() -> Generator[SharedBrowser]:
    """Start Chromium in a dedicated thread, and stop it on exit."""
    program = find_chromium()
    thread = ThreadPoolExecutor(1, "browser")

    def start() -> tuple[Playwright, Browser]:
        driver = sync_playwright().start()
        return driver, driver.chromium.launch(executable_path=program, args=list(CHROMIUM_FLAGS))

    driver, browser = thread.submit(start).result()

    def stop() -> None:
        browser.close()
        driver.stop()

    try:
        yield SharedBrowser(thread, browser)
    finally:
        thread.submit(stop).result()
        thread.shutdown()
