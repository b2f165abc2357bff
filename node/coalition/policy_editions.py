"""Refuses a policy that is too large for a coalition's nodes, or that needs `comity coalition upgrade` first."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.policy.rules import describe_unsupported_rule
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.derived_state.record_limits import describe_exceeded_limit
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    compute_matching_keys,
    compute_policy_column_key,
)
from comity.protocol.decision_inputs.editions import (
    EDITION_LIMITS,
    Edition,
    find_limit_violation,
    select_engine,
)
from comity.protocol.errors import ConfigError


def require_supported_policies(policies: Sequence[NamedPolicy], engines: Iterable[bytes]) -> None:
    """Check that the nodes of an epoch can read its policies.

    Raises:
        ConfigError: saying what there is too much of, and what to do.
    """
    edition = select_engine(engines, ENGINES)[1]
    upgrade_hint = (
        " Once all nodes run this version of Comity, run `comity coalition upgrade` to draft an epoch with"
        " higher limits and newer features."
    )
    for entry in policies:
        exceeded = find_limit_violation(entry.policy, edition)
        if exceeded is not None:
            is_new = not exceeded.limit and exceeded.what != "column_classes"
            problem = "requires a coalition upgrade" if is_new else "is too large"
            message = f"Policy {entry.name} {problem}: {describe_exceeded_limit(exceeded)}."
            raise ConfigError(
                message if find_limit_violation(entry.policy, max(EDITION_LIMITS)) else message + upgrade_hint
            )
        if edition < Edition.FIFTH and (name := next(_iter_class_exempt_columns(entry.policy), "")):
            raise ConfigError(
                f"Policy {entry.name} requires a coalition upgrade. Without it, column {name} would keep its"
                f" class even though it is listed as `plain` (unclassified).{upgrade_hint}"
            )
        require_supported_rules(entry.policy.rules, edition, f"Policy {entry.name}")


def _iter_class_exempt_columns(policy: Policy) -> Iterator[str]:
    for rule in policy.list_entries():
        keys = {
            compute_policy_column_key(column.name)
            for column in rule.column_classes
            if column.column_class != PLAIN
        }
        plain = (column.name for column in rule.column_classes if column.column_class == PLAIN)
        yield from (name for name in plain if keys & compute_matching_keys(name))


def require_supported_rules(rules: str, edition: Edition, location: str) -> None:
    """Check that all nodes that judge by an edition can compile some rules.

    Raises:
        ConfigError: naming the first rule that needs a newer edition, and what to do.
    """
    if rule := describe_unsupported_rule(rules, edition):
        raise ConfigError(
            f"{location}: {rule}, which the coalition's evaluation rules don't support yet. Once all nodes run"
            " this version of Comity, run `comity coalition upgrade`."
        )
