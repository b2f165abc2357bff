"""Reads and writes the settings `max_age` and `max_loss` of a list in a policy's Cedar text.

Each setting is a comment, such as `// comity-list-limit: */opt_outs max_age=26h`. It is signed with the policy, but
voters ignore it, so it needs no edition. The node that runs a filtered step enforces it (see `list_limits.py`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from comity.attestation.policy.rules import compile_rules
from comity.protocol.bodies.governance import Policy
from comity.protocol.errors import DecodeError

MAX_LOSS_PERCENT_DEFAULT: Final = 10
VALUE_PATTERNS: Final = {"max_age": "[1-9][0-9]{0,6}[smhd]", "max_loss": "(?:100|[1-9]?[0-9])%"}
"""The values that each setting accepts, as a regular expression."""
_UNIT_SECONDS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1}
# Don't reword the comment. It is compiled into signed policies.
_PREFIX: Final = "// comity-list-limit:"
_ASSIGNMENT: Final = "|".join(f"{name}={value}" for name, value in VALUE_PATTERNS.items())
_COMMENT: Final = re.compile(rf"^{_PREFIX} (\S+) ({_ASSIGNMENT})\r?$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class ListLimits:
    """The limits within which a list is trusted.

    Attributes:
        max_age_s: How long the list may be used after its last refresh, or `None` if there is no limit.
        max_loss_percent: The share of its entries that an opt-out list may lose without a confirmation.
    """

    max_age_s: int | None = None
    max_loss_percent: int = MAX_LOSS_PERCENT_DEFAULT


def format_list_setting(pattern: str, name: str, value: str) -> str:
    """Return the Cedar text for a setting of the policy entry that has the given pattern."""
    return f"\n{_PREFIX} {pattern} {name}={value}\n"


@lru_cache(maxsize=64)
def parse_list_settings(rules: str) -> tuple[tuple[str, str, str], ...]:
    """Return the entry's pattern, the name, and the value of each list setting in a policy's Cedar text."""
    settings: list[tuple[str, str, str]] = []
    for pattern, assignment in _COMMENT.findall(rules):
        name, _, value = assignment.partition("=")
        settings.append((pattern, name, value))
    return tuple(settings)


def read_policy_list_limits(policy: Policy, asset: str) -> ListLimits:
    """Return the limits that one policy sets for a list. As with other settings, only its first entry applies."""
    settings = parse_list_settings(policy.rules)
    entry = policy.find_entry(asset) if settings else None
    ages: list[int] = []
    shares: list[int] = []
    for pattern, name, value in settings:
        if entry is None or pattern != entry.pattern:
            continue
        number = int(value[:-1])
        if name == "max_age":
            ages.append(number * _UNIT_SECONDS[value[-1]])
        else:
            shares.append(number)
    return ListLimits(min(ages, default=None), min(shares, default=MAX_LOSS_PERCENT_DEFAULT))


def format_age(seconds: int) -> str:
    """Format a maximum age as it is written in `policy.toml`, in the largest unit that divides it."""
    unit = next(unit for unit, length in _UNIT_SECONDS.items() if seconds % length == 0)
    return f"{seconds // _UNIT_SECONDS[unit]}{unit}"


@lru_cache(maxsize=64)
def parse_list_names(rules: str, code: str) -> frozenset[str]:
    """Return the names of the lists that Cedar rules use with one kind of filter, such as `without_listed`."""
    if code not in rules:
        return frozenset()
    try:
        compiled = compile_rules(rules).rules
    except DecodeError:
        return frozenset()
    obligations = (obligation for rule in compiled for obligation in rule.effects.obliges)
    return frozenset(
        str(obligation.parameters.get("list")) for obligation in obligations if obligation.code == code
    )
