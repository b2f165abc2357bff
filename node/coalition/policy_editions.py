"""Refuses a policy that is too large for a coalition's nodes, or that needs `comity coalition upgrade` first."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.policy.rules import rule_beyond
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.derived_state.record_limits import in_words
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import PLAIN, key_in_policy, keys_of
from comity.protocol.decision_inputs.editions import BOUNDS, Edition, engine_for, excess
from comity.protocol.errors import ConfigError


def require_readable(policies: Sequence[NamedPolicy], engines: Iterable[bytes]) -> None:
    """Check that the nodes of an epoch can read its policies.

    Raises:
        ConfigError: saying what there is too much of, and what to do.
    """
    edition = engine_for(engines, ENGINES)[1]
    wider = (
        " Once all nodes run this version of Comity, run `comity coalition upgrade` to draft an epoch with"
        " higher limits and newer features."
    )
    for entry in policies:
        exceeded = excess(entry.policy, edition)
        if exceeded is not None:
            is_new = not exceeded.most and exceeded.what != "column_classes"
            problem = "requires a coalition upgrade" if is_new else "is too large"
            message = f"Policy {entry.name} {problem}: {in_words(exceeded)}."
            raise ConfigError(message if excess(entry.policy, max(BOUNDS)) else message + wider)
        if edition < Edition.FIFTH and (name := next(_exempt_from_a_class(entry.policy), "")):
            raise ConfigError(
                f"Policy {entry.name} requires a coalition upgrade. Without it, column {name} would keep its"
                f" class even though it is listed as `plain` (unclassified).{wider}"
            )
        require_known_rules(entry.policy.rules, edition, f"Policy {entry.name}")


def _exempt_from_a_class(policy: Policy) -> Iterator[str]:
    for rule in policy.entries():
        keys = {key_in_policy(column.name) for column in rule.column_classes if column.column_class != PLAIN}
        plain = (column.name for column in rule.column_classes if column.column_class == PLAIN)
        yield from (name for name in plain if keys & keys_of(name))


def require_known_rules(rules: str, edition: Edition, place: str) -> None:
    """Check that all nodes that judge by an edition can compile some rules.

    Raises:
        ConfigError: naming the first rule that needs a newer edition, and what to do.
    """
    if rule := rule_beyond(rules, edition):
        raise ConfigError(
            f"{place}: {rule}, which the coalition's evaluation rules don't support yet. Once all nodes run"
            " this version of Comity, run `comity coalition upgrade`."
        )
