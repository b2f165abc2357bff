"""Build the manual into site/, check its links, and count its words. Exit with status 1 if a check fails."""

from __future__ import annotations

import argparse
import json
import sys

from manual import ROOT, reference
from manual.site import build_site, serve_site
from manual.words import count_words, find_long_guides


def main() -> int:
    """Generate, build, or serve the documentation according to the arguments, and return the exit status."""
    parser = argparse.ArgumentParser(prog="scripts/docs", description=__doc__)
    parser.add_argument(
        "--write",
        action="store_true",
        help="Regenerate the reference pages and the Helm chart's schema from the code first.",
    )
    parser.add_argument(
        "--serve",
        nargs="?",
        const=8000,
        type=int,
        metavar="PORT",
        help="Serve the site locally. The port defaults to 8000.",
    )
    parser.add_argument(
        "--json", action="store_true", help="Print each page's word count and any problems as JSON."
    )
    arguments = parser.parse_args()
    if arguments.write:
        for path, text in reference.generate_all_pages().items():
            path.write_text(text, encoding="utf-8")
    if arguments.serve is not None:
        return serve_site(ROOT, arguments.serve)

    pages = count_words(ROOT)
    words = sum(pages.values())
    problems = find_long_guides(pages)
    if failure := build_site(ROOT):
        problems.append(failure)
    if arguments.json:
        print(json.dumps({"words": words, "pages": pages, "problems": problems}))
    elif problems:
        print(*problems, sep="\n", file=sys.stderr)
    else:
        print(f"Built site/index.html ({words:,} words). No broken links were found.")
    return 1 if problems else 0


sys.exit(main())
