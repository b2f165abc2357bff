"""Translates the `pattern` of an `[[assets]]` policy entry to a Cedar condition.

The translation is not direct, because Cedar's `*` wildcard also matches slashes.
"""

from __future__ import annotations

from collections.abc import Sequence

from comity.attestation.policy.releases import is_class_within
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.extracts import EXTRACTS
from comity.protocol.serialization.identifiers import are_patterns_overlapping
from comity.protocol.serialization.name_escaping import split_asset_name


def build_entry_condition(
    entry: AssetRule, earlier: Sequence[AssetRule], id_expression: str, prefix: str = ""
) -> str:
    """Build the Cedar `when` and `unless` clauses that limit a rule to the assets of one policy entry.

    The clauses don't check the entry's data class, so the rest of the rule must do that. They never miss an asset of
    the entry. A false positive is possible, but only for an asset whose name contains a segment of the entry's pattern
    twice.

    Args:
        id_expression: the Cedar expression for the asset's ID.
        prefix: text to prepend to each asset pattern in the clauses.
    """
    others = [other.pattern for other in earlier if is_class_within(other.data_class, entry.data_class)]
    # Exclude agent extracts, whose values have already been replaced. Row filters get a separate rule for extracts.
    others += [f"*/{EXTRACTS}/**"] if entry.pattern.endswith("**") and not prefix else []
    unless = (
        f"\nunless {{ {_build_strict_match(prefix + other, id_expression)} }}"
        for other in others
        if are_patterns_overlapping(other, entry.pattern)
    )
    return f"when {{ {_build_inclusive_match(prefix + entry.pattern, id_expression)} }}" + "".join(unless)


def _format_comparison(parts: Sequence[str], id_expression: str) -> str:
    text = "/".join(parts).replace("**", "*")
    return f'{id_expression} {"like" if "*" in text else "=="} "{text}"'


def _build_strict_match(pattern: str, id_expression: str) -> str:
    """Build a Cedar expression that is true only for assets that match `pattern`, with no false positives.

    The expression rules out IDs in which a single `*` would span more than one path segment.
    """
    parts = split_asset_name(pattern)
    end = len(split_asset_name(pattern.rstrip("*/"))) - 1 if parts[-1] == "**" else len(parts)
    longer = ([*parts[:index], "*", *parts[index:]] for index in range(end) if parts[index] == "*")
    return " && ".join(
        dict.fromkeys(
            [
                _format_comparison(parts, id_expression),
                *(f"!({_format_comparison(other, id_expression)})" for other in longer),
            ]
        )
    )


def _build_inclusive_match(pattern: str, id_expression: str) -> str:
    """Build a Cedar expression that is true for every asset that matches `pattern`, with no false negatives.

    Unlike `_build_strict_match`, this also covers an asset ID that repeats a literal segment of the pattern. For
    example, `*/exports/**` must match `a/exports/exports/b`.
    """
    parts = split_asset_name(pattern)
    if parts[-1] != "**" or "*" not in parts:
        return _build_strict_match(pattern, id_expression)
    literals = [part for part in parts[parts.index("*") : -1] if part != "*"]
    repeated = (
        f'{_format_comparison(parts, id_expression)} && {id_expression} like "*/{literal}*/{literal}/*"'
        for literal in literals[-1:]
    )
    return " || ".join([_build_strict_match(pattern, id_expression), *repeated])
