"""Splits the pages in docs/spec into sentences with their sections, for tests of the specification's rules.

Paragraphs, list items, and table rows are included, but example and code blocks are not. A table row counts as one
sentence.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SPEC = Path(__file__).resolve().parents[2] / "docs" / "spec"

_MUST_KEYWORD = re.compile(r"\bMUST\b")
# A sentence that cites these standards defines the keyword MUST, and doesn't state a requirement.
_KEYWORD_DEFINITION = re.compile(r"BCP 14|RFC 2119")
_HEADING = re.compile(r"^#+ (?P<title>.+)$")
_ITEM = re.compile(r"^ *(?:[0-9]+\.|[-*]) +(?=\S)")
_ROW = re.compile(r"^ *\|")
# A period ends a sentence if it is followed by a capital letter, inline code, or the end of the block. The periods in
# `e.g.` and `i.e.` don't.
_SENTENCE_END = re.compile(r"(?<!e\.g\.)(?<!i\.e\.)(?<=[.!?])[)*]*\s+(?=[A-Z`*(\[])")


@dataclass(frozen=True, slots=True)
class Sentence:
    """One sentence of the specification.

    Attributes:
        page: the page's file name, without the extension.
        section: the section's number, or its title if it has no number.
    """

    page: str
    section: str
    text: str

    @property
    def is_normative(self) -> bool:
        """Whether the sentence states a requirement with MUST or MUST NOT."""
        return bool(_MUST_KEYWORD.search(self.text)) and not _KEYWORD_DEFINITION.search(self.text)


def list_spec_pages() -> list[Path]:
    """Return the path of every page in the specification, sorted by name."""
    return sorted(SPEC.glob("*.md"))


def iter_page_sentences(page: str, text: str) -> Iterator[Sentence]:
    """Yield the sentences of one specification page in order, with line breaks replaced by spaces."""
    section, block = "", list[str]()
    fenced = False
    code_indent = 4

    def flush_block() -> Iterator[Sentence]:
        paragraph = " ".join(" ".join(block).split())
        block.clear()
        yield from (Sentence(page, section, part) for part in _SENTENCE_END.split(paragraph) if part)

    for line in [*text.splitlines(), ""]:
        indent = len(line) - len(line.lstrip(" "))
        if line.strip() and not block and not fenced:
            code_indent = min(code_indent, indent + 4)
        if line.lstrip().startswith("```"):
            fenced = not fenced
            yield from flush_block()
        elif fenced or (indent >= code_indent and not block and not _ROW.match(line)):
            continue
        elif heading := _HEADING.match(line):
            yield from flush_block()
            section = _parse_section_label(heading["title"]) or section
        elif not line.strip() or _ROW.match(line) or _ITEM.match(line):
            yield from flush_block()
            if _ROW.match(line):
                yield Sentence(page, section, " ".join(line.split()))
            elif line.strip():
                block.append(_ITEM.sub("", line))
                # A list item's own paragraphs are indented by four spaces, and its code blocks by eight.
                code_indent = indent + 8
        else:
            block.append(line)


def _parse_section_label(title: str) -> str:
    """Return a heading's section number, or its title if it has no number.

    Returns an empty string for the heading of a schema or an example, which belongs to the enclosing section.
    """
    number = re.match(r"(?:Step )?[0-9]+(?:\.[0-9]+)*", title)
    return number[0] if number else "" if title.startswith(("`", "Example")) else title


def list_spec_sentences() -> list[Sentence]:
    """Return every sentence of every page in the specification."""
    return [
        s
        for path in list_spec_pages()
        for s in iter_page_sentences(path.stem, path.read_text(encoding="utf-8"))
    ]
