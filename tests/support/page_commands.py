"""The command lines that a page names, in its blocks and in its sentences."""

from __future__ import annotations

import re

from command_line import problem_of


def commands_in(text: str) -> list[str]:
    """The lines that a text has people type, in their order."""
    return re.findall(r"^\$ (comity .*)$", text, re.MULTILINE)


def problems_in(text: str) -> list[str]:
    """Why `comity` would not take these lines. A sentence may name a command without its arguments."""
    named = (problem_of(line) for line in re.findall(r"`(comity [^`]+)`", text))
    typed = map(problem_of, commands_in(text))
    return [*filter(None, typed), *(each for each in named if each and "Missing" not in each)]
