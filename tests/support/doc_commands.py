"""The command lines that a page names, in its blocks and in its sentences."""

from __future__ import annotations

import re

from command_line import find_usage_error


def extract_commands(text: str) -> list[str]:
    """The lines that a text has people type, in their order."""
    return re.findall(r"^\$ (comity .*)$", text, re.MULTILINE)


def find_invalid_commands(text: str) -> list[str]:
    """Why `comity` would not take these lines. A sentence may name a command without its arguments."""
    inline_errors = (find_usage_error(line) for line in re.findall(r"`(comity [^`]+)`", text))
    block_errors = map(find_usage_error, extract_commands(text))
    return [*filter(None, block_errors), *(each for each in inline_errors if each and "Missing" not in each)]
