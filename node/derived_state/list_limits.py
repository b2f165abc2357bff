"""Finds the strictest `max_age` and `max_loss` that the node's active policies set for a list."""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.list_settings import (
    MAX_LOSS_PERCENT_DEFAULT,
    ListLimits,
    parse_list_names,
    read_policy_list_limits,
)
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED


def find_list_limits(core: CoalitionCore, asset_id: str) -> ListLimits:
    """Return the strictest limits for a list across the node's active coalitions and their policies.

    A policy or an owner's rules that use an opt-out list without setting `max_loss` count with the default. A larger
    share therefore applies only if all of them allow it, and one coalition can't loosen another one's filter.
    """
    ages: list[int] = []
    shares: list[int] = []
    for coalition in core.coalitions.list_active_cores():
        for bundle in coalition.policies:
            limits = read_policy_list_limits(bundle.policy, asset_id)
            if limits.max_age_s is not None:
                ages.append(limits.max_age_s)
            if _uses_opt_out_list(core, bundle.policy.rules, asset_id):
                shares.append(limits.max_loss_percent)
        for record in coalition.record_set.list_by_type(OwnerPolicy):
            is_used = _uses_opt_out_list(core, record.body.rules, asset_id)
            if is_used and not coalition.record_set.state.find_successors(record):
                shares.append(MAX_LOSS_PERCENT_DEFAULT)
    return ListLimits(min(ages, default=None), min(shares, default=MAX_LOSS_PERCENT_DEFAULT))


def _uses_opt_out_list(core: CoalitionCore, rules: str, asset_id: str) -> bool:
    return any(resolve_asset_id(core, name) == asset_id for name in parse_list_names(rules, WITHOUT_LISTED))
