"""Extracts and validates the `comity` commands in a documentation page, both in console blocks and inline."""

from __future__ import annotations

import re

from command_line import find_usage_error


def extract_commands(text: str) -> list[str]:
    """Return the `comity` commands that follow a `$` prompt in `text`, in order."""
    return re.findall(r"^\$ (comity .*)$", text, re.MULTILINE)


def find_invalid_commands(text: str) -> list[str]:
    """Return an error message for each `comity` command in `text` that the CLI would reject.

    An inline command may omit its required arguments.
    """
    inline_errors = (find_usage_error(line) for line in re.findall(r"`(comity [^`]+)`", text))
    block_errors = map(find_usage_error, extract_commands(text))
    return [
        *filter(None, block_errors),
        *(error for error in inline_errors if error and "Missing" not in error),
    ]
