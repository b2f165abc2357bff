"""Rejects new or edited rules that pass an unknown parameter to a built-in need or obligation.

A rule that is already published is exempt while it is unchanged, so that it doesn't block other changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from comity.attestation.policy.rules import ParsedRule, parse_rules
from comity.attestation.policy.term_parameters import iter_unknown_parameters
from comity.node.coalition.governance_files import NamedPolicy
from comity.protocol.bodies.governance import Policy
from comity.protocol.errors import ConfigError


def describe_unknown_parameters(rules: str, published: Iterable[str] = ()) -> list[str]:
    """Describe each unknown parameter in the Cedar `rules`, except in a rule that a `published` text also has."""
    affected = [parsed for parsed in parse_rules(rules).rules if any(iter_unknown_parameters(parsed.rule))]
    if not affected:
        return []
    unchanged: set[tuple[str, ...]] = set()
    for text in published:
        unchanged.update(map(_list_tokens, parse_rules(text).rules))
    messages: list[str] = []
    for parsed in affected:
        if _list_tokens(parsed) not in unchanged:
            messages += (unknown.problem for unknown in iter_unknown_parameters(parsed.rule))
    return messages


def _list_tokens(parsed: ParsedRule) -> tuple[str, ...]:
    """Return a rule's source without its layout and comments."""
    return tuple(token.text for token in parsed.statement.tokens)


def require_known_parameters(location: str, rules: str, published: Iterable[str] = ()) -> None:
    """Raise `ConfigError` if a rule that isn't in one of the `published` texts has an unknown parameter."""
    if messages := describe_unknown_parameters(rules, published):
        raise ConfigError(
            f"{location} can't be published: {'; '.join(messages)}. Remove or correct each unknown parameter."
        )


def require_known_policy_parameters(policies: Sequence[NamedPolicy], published: Mapping[str, Policy]) -> None:
    """Check the rules of an epoch's policies, given the previous epoch's policies by name.

    Raises:
        `ConfigError`: if a new or edited rule has an unknown parameter.
    """
    names = {entry.name for entry in policies}
    for entry in policies:
        # A policy whose name is gone may have been renamed.
        earlier = [old.rules for name, old in published.items() if name == entry.name or name not in names]
        require_known_parameters(f"Policy {entry.name}", entry.policy.rules, earlier)
