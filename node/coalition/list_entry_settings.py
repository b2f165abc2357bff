"""Compiles, validates, and recovers `max_age` and `max_loss`, the settings of a list's own `[[assets]]` entry."""

from __future__ import annotations

import re
from collections.abc import Sequence

from comity.attestation.policy.rules import parse_rules
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.policy_file_keys import POLICY_EXPECTED_VALUE_HINTS, AssetEntry
from comity.node.coalition.protections import build_example_asset_ids
from comity.node.derived_state.list_settings import (
    LIMITED_FILTERS,
    VALUE_PATTERNS,
    format_list_setting,
    list_limited_assets,
    list_limited_names,
    read_entry_list_settings,
)
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.serialization.identifiers import get_member_id, matches_pattern
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_document import TomlDocument


def compile_list_settings(
    document: TomlDocument, entries: Sequence[AssetEntry], assets: Sequence[AssetRule]
) -> str:
    """Return the Cedar text for the list settings of all entries, which is empty if there are none.

    Raises:
        `ConfigError`: if a value is invalid.
    """
    text = ""
    for position, (entry, asset) in enumerate(zip(entries, assets, strict=True)):
        for name, accepted in VALUE_PATTERNS.items():
            value: str | None = getattr(entry, name)
            if value is None:
                continue
            if not re.fullmatch(accepted, value):
                problem = f"{value!r:.80} is not {POLICY_EXPECTED_VALUE_HINTS[name]}"
                raise document.build_error(("assets", position, name), problem)
            text += format_list_setting(asset.pattern, name, value)
    return text


def require_settings_on_lists(document: TomlDocument, entries: Sequence[AssetEntry], policy: Policy) -> None:
    """Check that each list setting is on the entry of a list that the policy filters rows with.

    Raises:
        `ConfigError`: if a setting would have no effect.
    """
    for position, entry in enumerate(entries):
        for name in VALUE_PATTERNS:
            problem = _explain_misplaced_setting(policy, position, name) if getattr(entry, name) else ""
            # Rules that don't compile are reported separately.
            if problem and not parse_rules(policy.rules).problems:
                raise document.build_error(("assets", position, name), problem)


def _explain_misplaced_setting(policy: Policy, position: int, name: str) -> str:
    """Explain why a list setting would have no effect on the entry at `position`, or return `""` if it has one."""
    pattern = policy.assets[position].pattern
    member = get_member_id(build_example_asset_ids(pattern)[0])
    matching = [
        asset for asset in list_limited_assets(policy, name, member) if matches_pattern(pattern, asset)
    ]
    earlier = [entry.pattern for entry in policy.assets[:position]]
    shadowing = [next((each for each in earlier if matches_pattern(each, asset)), "") for asset in matching]
    if "" in shadowing:
        return ""
    if shadowing:
        return (
            f"this setting never applies, because the earlier entry {unescape_asset_names(shadowing[0])} matches"
            " the list first. Move this entry above it."
        )
    problem = (
        f"this entry matches no list that this policy uses with `{'` or `'.join(LIMITED_FILTERS[name])}`."
    )
    if names := [unescape_asset_names(each) for each in list_limited_names(policy, name)]:
        return f"{problem} Move the setting to the list's own entry ({format_truncated_list(names)})."
    return f"{problem} Remove the setting, or add the filter to an export's entry."


def recover_list_settings(policy: Policy, rules: str) -> tuple[str, list[dict[str, str]]]:
    """Split the Cedar text before a policy's generated rules into its handwritten part and each entry's list settings.

    If the settings wouldn't compile to the same text again, they remain in the handwritten part, where they also apply.
    """
    settings: list[dict[str, str]] = []
    compiled = ""
    for position, entry in enumerate(policy.assets):
        written = read_entry_list_settings(rules, entry.pattern)
        names = [name for name in VALUE_PATTERNS if name in written]
        own = {
            name: written[name] for name in names if not _explain_misplaced_setting(policy, position, name)
        }
        compiled += "".join(format_list_setting(entry.pattern, name, value) for name, value in own.items())
        settings.append(own)
    if not rules.endswith(compiled):
        return rules, [{} for _ in policy.assets]
    return rules.removesuffix(compiled), settings
