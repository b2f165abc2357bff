"""Writes the `pattern` of an `[[assets]]` entry as a condition in Cedar, whose star also matches slashes."""

from __future__ import annotations

from collections.abc import Sequence

from comity.attestation.policy.releases import class_within
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.extracts import EXTRACTS
from comity.protocol.serialization.identifiers import patterns_overlap
from comity.protocol.serialization.name_escaping import parts_of


def condition_for(entry: AssetRule, earlier: Sequence[AssetRule], name: str, below: str = "") -> str:
    """The clauses of a rule for the assets of an entry, among those of its data class.

    The rule never misses such an asset. It can meet another asset only if a part of the pattern stands twice in that
    asset's name.

    Args:
        name: the expression for the asset's id.
        below: stands before each pattern.
    """
    others = [other.pattern for other in earlier if class_within(other.data_class, entry.data_class)]
    # An agent's extract has the replaced values already. Row filters get a rule of their own for it.
    others += [f"*/{EXTRACTS}/**"] if entry.pattern.endswith("**") and not below else []
    unless = (
        f"\nunless {{ {_surely(below + other, name)} }}"
        for other in others
        if patterns_overlap(other, entry.pattern)
    )
    return f"when {{ {_possibly(below + entry.pattern, name)} }}" + "".join(unless)


def _like(parts: Sequence[str], name: str) -> str:
    text = "/".join(parts).replace("**", "*")
    return f'{name} {"like" if "*" in text else "=="} "{text}"'


def _surely(pattern: str, name: str) -> str:
    """True only for assets of the pattern: no single star stands for two parts."""
    parts = parts_of(pattern)
    end = len(parts_of(pattern.rstrip("*/"))) - 1 if parts[-1] == "**" else len(parts)
    longer = ([*parts[:place], "*", *parts[place:]] for place in range(end) if parts[place] == "*")
    return " && ".join(dict.fromkeys([_like(parts, name), *(f"!({_like(other, name)})" for other in longer)]))


def _possibly(pattern: str, name: str) -> str:
    """True for all assets of the pattern. Below `**`, its words can stand again."""
    parts = parts_of(pattern)
    if parts[-1] != "**" or "*" not in parts:
        return _surely(pattern, name)
    words = [part for part in parts[parts.index("*") : -1] if part != "*"]
    twice = (f'{_like(parts, name)} && {name} like "*/{word}*/{word}/*"' for word in words[-1:])
    return " || ".join([_surely(pattern, name), *twice])
