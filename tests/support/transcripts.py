"""Extracts the commands, expected output, and files from a manual page, so that a test can follow the page."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

_BLOCK = re.compile(
    r"^```(console|python|yaml|sql|csv|toml|cedar|json)\n(.*?)^```$", re.MULTILINE | re.DOTALL
)
_WHOLE_FILE_LANGUAGES = ("python", "yaml")
"""The languages whose code blocks are always complete files. Blocks in other languages may show only part of a file."""
_PROMPT = re.compile(r"(?P<who>[a-z-]*)\$ (?P<command>.+)")
_FILE_NAME_LEAD_IN = re.compile(r"[Aa]s `([^`]+)`:\s*\Z")


@dataclass(frozen=True)
class DocumentedCommand:
    """A command from a manual page, the user who types it, and the lines that its output must contain in order."""

    who: str
    command: str
    expected_lines: tuple[str, ...] = ()

    def assert_output_matches(self, output: str) -> None:
        """Assert that `output` contains the lines that the manual page shows, in order, ignoring spacing."""
        rest = _normalize_whitespace(output)
        for line in self.expected_lines:
            before, match, rest = rest.partition(_normalize_whitespace(line))
            assert match, f"{self.command}\ndoes not say {line!r} after {before!r} but:\n{output}"


@dataclass(frozen=True)
class DocumentedFile:
    """A file that a manual page tells the reader to create."""

    name: str
    text: str


def iter_page_steps(page: str) -> Iterator[DocumentedCommand | DocumentedFile]:
    """Yield the commands and files in a manual page, in the order in which they appear."""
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
    """Return the uppercase placeholders that a manual page lists in the first column of its tables."""
    return set(re.findall(r"^\| `([A-Z]+)` \|", page, re.MULTILINE))


def _parse_console_block(block: str) -> Iterator[DocumentedCommand]:
    who = ""
    command = ""
    expected_lines = list[str]()
    for line in block.splitlines():
        prompt = _PROMPT.fullmatch(line)
        if prompt is None:
            expected_lines.append(line)
            continue
        if command:
            yield DocumentedCommand(who, command, tuple(expected_lines))
        who = prompt["who"]
        command = " ".join(prompt["command"].split())
        expected_lines = []
    assert command, f"nothing is typed in this block:\n{block}"
    yield DocumentedCommand(who, command, tuple(expected_lines))


def _normalize_whitespace(text: str) -> str:
    return " ".join(text.split())
