"""Tests the manual's generated pages, navigation, and site build, and its search in a real browser."""

from __future__ import annotations

import re
import shutil
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from browser import launch_browser
from manual import DOCS, ROOT, reference
from manual.site import ZENSICAL, build_site
from manual.words import count_words
from system_tools import skip_or_fail_in_ci

DIARY = re.compile(r"another run|[Aa] test runs|was tried|were tried|\b(?=[a-f]*\d)[0-9a-f]{7,8}\b(?!\.\.\.)")
NAVIGATION = (ROOT / "mkdocs.yml").read_text(encoding="utf-8")


def has_anchor(page: str, anchor: str) -> bool:
    """Return whether a page of the manual has a heading or an `<a id>` with this anchor."""
    text = (DOCS / page).read_text(encoding="utf-8")
    return f'<a id="{anchor}"></a>' in text or f"#-{anchor}\n" in text.lower().replace(" ", "-").replace(
        "?", ""
    )


@pytest.mark.slow
def test_generated_reference_is_up_to_date() -> None:
    pages = reference.generate_all_pages()
    outdated = [path.name for path, text in pages.items() if path.read_text(encoding="utf-8") != text]
    assert outdated == [], "run scripts/docs --write"
    # Otherwise a written page could hide from the count of words.
    assert set((DOCS / "reference").iterdir()) <= pages.keys()


def test_navigation_lists_every_page() -> None:
    listed = re.findall(r" (\S+\.md)$", NAVIGATION, re.MULTILINE)
    pages = [page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")]
    assert sorted(listed) == sorted(pages)


@pytest.mark.slow
def test_code_links_only_to_existing_pages_and_headings() -> None:
    folders = (
        "protocol",
        "attestation",
        "gossip",
        "libraries",
        "node",
        "steps",
        "dagster_bridge",
        "deploy",
        "scripts",
    )
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]
    addresses = {
        address
        for path in files
        if "__pycache__" not in path.parts
        for address in re.findall(r"\bdocs/([a-z/-]+\.md)(?:#([a-z-]+))?", path.read_text(errors="replace"))
    }
    assert ("troubleshooting.md", "no-quorum") in addresses
    for name, heading in addresses:
        assert (DOCS / name).is_file(), name
        assert not heading or has_anchor(name, heading), f"{name}#{heading}"


def test_manual_contains_no_development_notes_or_commit_hashes() -> None:
    for name in count_words(ROOT):
        prose = re.sub(r"```.*?```", "", (ROOT / name).read_text(encoding="utf-8"), flags=re.DOTALL)
        assert DIARY.findall(prose) == [], name


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    if not ZENSICAL.exists():
        skip_or_fail_in_ci("the generator of the site is missing: scripts/docs installs it")
    shutil.copy(ROOT / "mkdocs.yml", tmp_path)
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize("link", ["absent.md", "index.md#absent"])
def test_broken_link_fails_site_build(copy: Path, link: str) -> None:
    settings = copy / "mkdocs.yml"
    settings.write_text(settings.read_text().partition("\nnav:")[0])
    (copy / "docs").mkdir()
    (copy / "docs/index.md").write_text(f"# Start\n\nSee [this]({link}).\n")
    assert "absent" in build_site(copy)


@pytest.mark.parametrize(
    ("idle_builds", "failure"), [(1, None), (9, "These pages are missing from the built site: index.md")]
)
def test_site_build_is_retried_when_pages_are_missing(tmp_path, monkeypatch, idle_builds, failure) -> None:
    generator = tmp_path / "generator"
    generator.write_text(
        f"#!/bin/sh\necho >>builds\n[ $(wc -l <builds) -le {idle_builds} ] || (mkdir site && touch site/index.html)\n"
    )
    generator.chmod(0o755)
    monkeypatch.setattr("manual.site.ZENSICAL", generator)
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text("# Start\n")
    assert build_site(tmp_path) == failure


@pytest.mark.slow
async def test_site_search_finds_pages_by_industry_terms(copy: Path) -> None:
    shutil.copytree(DOCS, copy / "docs")
    assert build_site(copy) is None
    expected_pages = {
        "masking": "masking.html",
        "k-anonymity": "policy-reference.html",
        "row filter": "withdrawals.html",
        "audit log": "audit.html",
        "node is down": "troubleshooting.html",
    }
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=copy / "site")
    ) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}/"
        requested = []

        def search(page):
            page.on("request", lambda request: requested.append(request.url))
            page.goto(address)
            # The search takes keys only after its index has loaded.
            page.wait_for_load_state("networkidle")
            page.locator(".md-search__button").click()
            for query, path in expected_pages.items():
                page.get_by_role("combobox").fill(query)
                page.locator(
                    f"ol > li:nth-child(-n+3) a[href*='{path}'][href*='h={query.split()[0]}']"
                ).first.wait_for()

        try:
            with launch_browser() as browser, browser.open_session() as screen:
                await screen.run_in_first_tab(search)
        finally:
            server.shutdown()
    assert [url for url in requested if not url.startswith(address)] == []
