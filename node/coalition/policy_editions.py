"""Rejects a policy that is too large for a coalition's nodes, or that needs `comity coalition upgrade` first."""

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


def require_supported_policies(
    policies: Sequence[NamedPolicy], engines: Iterable[bytes], *, is_shared: bool = True
) -> None:
    """Check that an epoch's policies stay within the limits and features that its nodes support.

    Args:
        is_shared: Whether the epoch has more than one member.

    Raises:
        `ConfigError`: if a policy exceeds a limit or needs a newer feature. The message explains which one, and how to
            fix it.
    """
    edition = select_engine(engines, ENGINES)[1]
    upgrade_hint = (
        " Once all nodes run this version of Comity, run `comity coalition upgrade` to draft an epoch with"
        " higher limits and newer features."
    )
    for entry in policies:
        if is_shared and (
            declaring := [rule.pattern for rule in entry.policy.assets if rule.declared_recipient]
        ):
            raise ConfigError(
                f"Policy {entry.name} sets declared_recipient for {declaring[0]}, which would reveal that recipient to"
                " your partners. Move the setting to your organization's own policy."
            )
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
    """Check that every node that evaluates intents under `edition` can compile the given Cedar rules.

    An edition is a version of Comity's evaluation logic.

    Raises:
        `ConfigError`: if a rule needs a newer edition. The message identifies the first such rule and explains how to
            upgrade.
    """
    if rule := describe_unsupported_rule(rules, edition):
        raise ConfigError(
            f"{location}: {rule}, which the coalition's evaluation rules don't support yet. Once all nodes run"
            " this version of Comity, run `comity coalition upgrade`."
        )
