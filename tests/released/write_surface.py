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

from in_process_nodes import create_short_temp_dir
from surface import (
    build_command_surface,
    build_json_surface,
    build_python_surface,
    build_route_surface,
    fetch_openapi_document,
    find_documented_names,
    format_surface,
)


def main() -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    pages = [Path("README.md"), *sorted(Path("docs").rglob("*.md"))]
    # Decision records of older releases tell what was true when they were written.
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages if "adr" not in page.parts)
    with create_short_temp_dir() as directory:
        routes = build_route_surface(trio.run(fetch_openapi_document, directory))
    surface = (
        build_command_surface()
        | build_json_surface()
        | routes
        | build_python_surface(find_documented_names(text))
    )
    sys.stdout.write(format_surface(surface))


if __name__ == "__main__":
    main()
