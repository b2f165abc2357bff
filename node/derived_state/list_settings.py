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
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, WITHOUT_LISTED
from comity.protocol.errors import DecodeError

MAX_LOSS_PERCENT_DEFAULT: Final = 10
VALUE_PATTERNS: Final = {"max_age": "[1-9][0-9]{0,6}[smhd]", "max_loss": "(?:100|[1-9]?[0-9])%"}
"""The values that each setting accepts, as a regular expression."""
LIMITED_FILTERS: Final = {"max_age": tuple(sorted(LIST_FILTERS)), "max_loss": (WITHOUT_LISTED,)}
"""The filters whose lists each setting applies to."""
_UNIT_SECONDS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1}
# Don't reword the comment. It is compiled into signed policies.
_PREFIX: Final = "// comity-list-limit:"
_ASSIGNMENT: Final = "|".join(f"{name}={value}" for name, value in VALUE_PATTERNS.items())
_COMMENT: Final = re.compile(rf"\n?^{_PREFIX} (\S+) ({_ASSIGNMENT})\r?$\n?", re.MULTILINE)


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


def strip_list_settings(rules: str) -> str:
    return _COMMENT.sub("", rules)


@lru_cache(maxsize=64)
def _parse_list_settings(rules: str) -> list[tuple[str, str]]:
    return _COMMENT.findall(rules)


def read_entry_list_settings(rules: str, pattern: str) -> dict[str, str]:
    """Return the list settings of the policy entry with the given pattern, as they are written in `policy.toml`."""
    settings: dict[str, str] = {}
    for entry, assignment in _parse_list_settings(rules):
        name, _, value = assignment.partition("=")
        if entry == pattern:
            # A Cedar file that an earlier release decompiled can repeat a setting.
            settings[name] = min(settings.get(name, value), value, key=parse_setting_value)
    return settings


def parse_setting_value(value: str) -> int:
    """Convert an age to seconds, or a share to percent."""
    return int(value[:-1]) * _UNIT_SECONDS.get(value[-1], 1)


def read_policy_list_limits(policy: Policy, asset: str) -> ListLimits:
    """Return the limits that one policy sets for a list. As with other settings, only its first entry applies."""
    entry = policy.find_entry(asset) if _parse_list_settings(policy.rules) else None
    settings = read_entry_list_settings(policy.rules, entry.pattern) if entry is not None else {}
    values = {name: parse_setting_value(value) for name, value in settings.items()}
    return ListLimits(values.get("max_age"), values.get("max_loss", MAX_LOSS_PERCENT_DEFAULT))


def format_age(seconds: int) -> str:
    """Format a maximum age as it is written in `policy.toml`, in the largest unit that divides it."""
    unit = next(unit for unit, length in _UNIT_SECONDS.items() if seconds % length == 0)
    return f"{seconds // _UNIT_SECONDS[unit]}{unit}"


def list_limited_assets(policy: Policy, name: str, member: str) -> list[str]:
    """Return the possible IDs of a member's lists that a policy uses in a way to which the setting `name` applies.

    A rule can refer to a list with or without its member, so both readings of each name are included.
    """
    lists = list_limited_names(policy, name)
    return [*lists, *(f"{member}/{each}" for each in lists)]


def list_limited_names(policy: Policy, name: str) -> list[str]:
    return sorted({each for code in LIMITED_FILTERS[name] for each in parse_list_names(policy.rules, code)})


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
