"""The commands that messages suggest, and the `--coalition` or `--home` options that some of them need."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection
from typing import Final

from comity.node.messages.escaping import quote_for_shell

INSTALL_NODE_COMMAND: Final = (
    f"/path/to/comity/scripts/_uv pip install --python {quote_for_shell(sys.executable)} '.[node]'"
)
"""Installs or upgrades the `node` extra, which pip alone can't do on Python 3.14 or later."""


def _parse_command_list(text: str) -> frozenset[str]:
    return frozenset(" ".join(command.split()) for command in text.split(","))


COMMANDS_NEEDING_COALITION: Final = _parse_command_list(
    """audit, usage, node prune, coalition admit, coalition dismiss, coalition leave, coalition rekey, coalition roots,
    coalition show, coalition create-successor, coalition upgrade, coalition withdraw, credential issue, lineage link,
    lineage export, lineage show, owner-policy publish, policy publish, policy review, policy test, preview accept,
    reference endorse, reference publish, reference withdraw, release approve, release show, release withdraw,
    transition publish, transition withdraw, verification list, verification withdraw, waive"""
)
"""Commands that may need `--coalition` to select a coalition. Commands that act on all coalitions aren't listed."""
READ_ONLY_COMMANDS: Final = _parse_command_list(
    """audit, usage, uses, waiting, why, withheld, agent list, agent show, code list, code show, coalition list,
    coalition proposals, coalition roots, coalition show, credential list, credential revocations, decision list,
    decision show, intent explain, intent list, intent show, lineage export, lineage show, node doctor, node status,
    audit-mode report, policy test, record show, release list, transition list, verification list, worker list"""
)
"""Read-only commands.

They use the current directory's local node if no node directory is specified and the default one isn't set up.
"""
COMMANDS_NEEDING_HOME: Final = (COMMANDS_NEEDING_COALITION - READ_ONLY_COMMANDS) | _parse_command_list(
    """approve, ticket, agent narrow, agent resume, agent suspend, credential revoke, intent withdraw,
    verification publish, code author, code review, code withdraw, credential certify, invalidate"""
)
"""Commands that must be given a local node's directory explicitly."""

_COMMAND: Final = re.compile(r"(?<![^\s`(])comity ([a-z-]+)( [a-z-]+)?(?![\w/])")
_COMMAND_END: Final = re.compile(r"[`\n]| comity ")


def _match_command_name(match: re.Match[str], commands: Collection[str]) -> str:
    return next((name for name in (match[1] + (match[2] or ""), match[1]) if name in commands), "")


def find_command(text: str, commands: Collection[str]) -> str:
    """Return the first of `commands` that `text` suggests, or an empty string if there is none."""
    return next(filter(None, (_match_command_name(match, commands) for match in _COMMAND.finditer(text))), "")


def add_coalition_option(text: str, label: str) -> str:
    """Add `--coalition LABEL` to each command in `text` that needs it."""
    return add_option_to_commands(text, COMMANDS_NEEDING_COALITION, "--coalition", lambda: label)


def add_option_to_commands(
    text: str, commands: Collection[str], option: str, value: Callable[[], str]
) -> str:
    """Add an option to each occurrence of the given commands in `text` that doesn't already have it.

    Nothing is added if the option's value is empty.
    """

    def insert_option(match: re.Match[str]) -> str:
        name = _match_command_name(match, commands)
        rest = _COMMAND_END.split(text[match.end() :], maxsplit=1)[0]
        if not name or f" {option} " in rest or not (argument := value()):
            return match[0]
        return f"comity {name} {option} {quote_for_shell(argument)}{match[0].removeprefix(f'comity {name}')}"

    return _COMMAND.sub(insert_option, text)
