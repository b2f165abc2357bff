"""Refuses to issue an agent's credential while no rule withholds the policy's personal columns from agents."""

from __future__ import annotations

from typing import Final

from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.policy_templates import AGENT_RULE
from comity.node.coalition.protections import AssetProtections, build_example_asset_ids
from comity.node.derived_state.export_entries import is_export_entry
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.protocol.errors import ConfigError

_RULE_LINE: Final = " ".join(AGENT_RULE[AGENT_RULE.index("@id") :].split())


def require_agent_rule(signing: SigningContext) -> None:
    """Raise `ConfigError` if an agent could read a personal column of an internal asset."""
    try:
        file = signing.read_coalition_file()
    except ConfigError:
        # Whoever delegates a credential on their own machine has no copy of the policy.
        return
    policies = [policy for epoch in file.epochs[-1:] for policy in get_epoch_policies(file, epoch).values()]
    for policy in policies:
        for entry in policy.list_entries():
            has_personal = any(column.column_class == PERSONAL for column in entry.list_column_classes())
            if has_personal and not is_export_entry(entry) and not _is_protected(policy.rules, entry):
                raise ConfigError(
                    f"No credential was issued, because no rule withholds the personal columns of {entry.pattern}"
                    " from agents. If this agent may read personal data, pass --allow-personal. Otherwise, add this"
                    f" rule to the policy's Cedar file, and run `comity policy publish`: {_RULE_LINE}"
                )


def _is_protected(rules: str, entry: AssetRule) -> bool:
    """Check whether the rules always drop an entry's personal columns, or have a rule about them and about agents."""
    asset = build_example_asset_ids(entry.pattern)[0]
    protections = AssetProtections.from_rules(rules, entry, asset, [PERSONAL])
    is_for_agents = ("agent" in rule and PERSONAL in rule for rule in protections.conditional)
    return PERSONAL in protections.dropped or any(is_for_agents)
