"""What a page has people type: its console blocks, in their order, with the lines of output that it shows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

_BLOCK = re.compile(
    r"^```(console|python|yaml|sql|csv|toml|cedar|json)\n(.*?)^```$", re.MULTILINE | re.DOTALL
)
_WHOLE_FILE_LANGUAGES = ("python", "yaml")
"""Blocks that are always whole files. Others may show a part of one."""
_PROMPT = re.compile(r"(?P<who>[a-z-]*)\$ (?P<command>.+)")
_FILE_NAME_LEAD_IN = re.compile(r"[Aa]s `([^`]+)`:\s*\Z")


@dataclass(frozen=True)
class DocumentedCommand:
    """A command, who types it, and lines that its output has among others, in this order."""

    who: str
    command: str
    shown: tuple[str, ...] = ()

    def require_shown(self, output: str) -> None:
        """Check that the output has the lines of the page. Spaces are the terminal's."""
        rest = _normalize_whitespace(output)
        for line in self.shown:
            before, found, rest = rest.partition(_normalize_whitespace(line))
            assert found, f"{self.command}\ndoes not say {line!r} after {before!r} but:\n{output}"


@dataclass(frozen=True)
class DocumentedFile:
    """A file that the page has people write."""

    name: str
    text: str


def iter_page_steps(page: str) -> Iterator[DocumentedCommand | DocumentedFile]:
    """The commands and files of a page, in the order in which it names them."""
    for block in _BLOCK.finditer(page):
        if block[1] != "console":
            file_name_match = _FILE_NAME_LEAD_IN.search(page[: block.start()])
            if file_name_match is not None:
                yield DocumentedFile(file_name_match[1], block[2])
            else:
                assert block[1] not in _WHOLE_FILE_LANGUAGES, (
                    f"nothing says under which name to write this:\n{block[2]}"
                )
        else:
            yield from _parse_console_block(block[2].replace("\\\n", " "))


def find_placeholders(page: str) -> set[str]:
    """The words in capitals that a page says are to be replaced: the first column of its tables."""
    return set(re.findall(r"^\| `([A-Z]+)` \|", page, re.MULTILINE))


def _parse_console_block(block: str) -> Iterator[DocumentedCommand]:
    who, command, shown = "", "", list[str]()
    for line in block.splitlines():
        prompt = _PROMPT.fullmatch(line)
        if prompt is None:
            shown.append(line)
            continue
        if command:
            yield DocumentedCommand(who, command, tuple(shown))
        who, command, shown = prompt["who"], " ".join(prompt["command"].split()), []
    assert command, f"nothing is typed in this block:\n{block}"
    yield DocumentedCommand(who, command, tuple(shown))


def _normalize_whitespace(text: str) -> str:
    return " ".join(text.split())
