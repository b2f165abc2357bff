"""Builds the manual into site/, checks its links, and counts its words. The status is 1 if a check fails."""

from __future__ import annotations

import argparse
import json
import sys

from manual import ROOT, reference
from manual.site import build_site, serve_site
from manual.words import count_words


def main() -> int:
    """Do what the arguments say, and return the exit status."""
    parser = argparse.ArgumentParser(prog="scripts/docs", description=__doc__)
    parser.add_argument("--write", action="store_true", help="first write the generated pages from the code")
    parser.add_argument("--serve", nargs="?", const=8000, type=int, metavar="PORT", help="serve the site")
    parser.add_argument("--json", action="store_true", help="print the words of each page, and the problems")
    arguments = parser.parse_args()
    if arguments.write:
        for path, text in reference.generated_pages().items():
            path.write_text(text, encoding="utf-8")
    if arguments.serve is not None:
        return serve_site(ROOT, arguments.serve)

    pages = count_words(ROOT)
    words = sum(pages.values())
    failure = build_site(ROOT)
    problems = [failure] if failure else []
    if arguments.json:
        print(json.dumps({"words": words, "pages": pages, "problems": problems}))
    elif problems:
        print(*problems, sep="\n", file=sys.stderr)
    else:
        print(f"Built site/index.html: no dead links, and {words:,} words.")
    return 1 if problems else 0


sys.exit(main())
