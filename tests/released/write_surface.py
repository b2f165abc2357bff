"""Prints the surface of a release: what `test_surface.py` compares later code with.

It runs in the checkout of the release, with the environment and the support modules of that checkout:

    PYTHONPATH=tests/support .venv/bin/python -P .../tests/released/write_surface.py > surface.txt
"""

from __future__ import annotations

import sys
from pathlib import Path

import structlog
import trio

# Behind the modules of the release: only what it lacks is taken from here.
sys.path.append(str(Path(__file__).parents[1] / "support"))

from houses import short_folder
from surface import (
    api_document,
    command_surface,
    documented,
    json_surface,
    python_surface,
    route_surface,
    written,
)


def main() -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    pages = [Path("README.md"), *sorted(Path("docs").rglob("*.md"))]
    # Decision records of older releases tell what was true when they were written.
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages if "adr" not in page.parts)
    with short_folder() as place:
        routes = route_surface(trio.run(api_document, place))
    surface = command_surface() | json_surface() | routes | python_surface(documented(text))
    sys.stdout.write(written(surface))


if __name__ == "__main__":
    main()
