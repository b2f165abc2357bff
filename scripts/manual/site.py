"""Builds and serves the documentation site with Zensical, from `docs/` and `mkdocs.yml`."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Final

from manual import ROOT

ZENSICAL: Final = ROOT / ".venv-docs/bin/zensical"
# On a busy machine, Zensical can exit before it has found the pages. A real error in the manual fails every attempt.
ATTEMPTS: Final = 4


def build_site(root: Path) -> str | None:
    """Build the site into `root/site`. Return an error report, such as for a broken link, or `None` on success."""
    failure = None
    for _ in range(ATTEMPTS):
        failure = _build_once(root) or _describe_missing_pages(root)
        if failure is None:
            break
    return failure


def _describe_missing_pages(root: Path) -> str | None:
    """Return a message that lists the pages missing from the built site, or `None` if there are none.

    If the build skipped a page, it did not check that page's links.
    """
    missing = []
    for page in sorted((root / "docs").rglob("*.md")):
        name = page.relative_to(root / "docs")
        built = name.with_name("index.html") if name.name == "README.md" else name.with_suffix(".html")
        if not (root / "site" / built).exists():
            missing.append(str(name))
    return f"These pages are missing from the built site: {', '.join(missing)}" if missing else None


def _build_once(root: Path) -> str | None:
    command = [str(ZENSICAL), "build", "--strict", "--clean"]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    report = re.sub(r"\x1b\[[0-9;]*m", "", result.stdout + result.stderr)
    # Remove the traceback that Zensical prints after its findings when a strict build fails.
    return re.sub(r"(?s)Traceback .*--strict flag is set", "", report) if result.returncode else None


def serve_site(root: Path, port: int) -> int:
    """Serve the site on the loopback interface until Ctrl-C, rebuilding on every change. Return the exit status."""
    try:
        return subprocess.run(
            [str(ZENSICAL), "serve", "-a", f"127.0.0.1:{port}"], cwd=root, check=False
        ).returncode
    except KeyboardInterrupt:
        return 0
