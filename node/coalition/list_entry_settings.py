"""Compiles and validates `max_age` and `max_loss`, the settings of a list's own `[[assets]]` entry."""

from __future__ import annotations

import re
from collections.abc import Sequence

from comity.attestation.policy.rules import parse_rules
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.policy_file_keys import POLICY_EXPECTED_VALUE_HINTS, AssetEntry
from comity.node.coalition.protections import build_example_asset_ids
from comity.node.derived_state.list_settings import VALUE_PATTERNS, format_list_setting, parse_list_names
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, WITHOUT_LISTED
from comity.protocol.serialization.identifiers import get_member_id, matches_pattern
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument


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
        for name, filters in (("max_age", sorted(LIST_FILTERS)), ("max_loss", [WITHOUT_LISTED])):
            # Rules that don't compile are reported separately.
            if getattr(entry, name) is not None and not parse_rules(policy.rules).problems:
                _require_list_entry(document, ("assets", position, name), policy, position, filters)


def _require_list_entry(
    document: TomlDocument, key: KeyPath, policy: Policy, position: int, filters: Sequence[str]
) -> None:
    lists = sorted({name for code in filters for name in parse_list_names(policy.rules, code)})
    pattern = policy.assets[position].pattern
    member = get_member_id(build_example_asset_ids(pattern)[0])
    # A rule can refer to a list with or without its member.
    candidates = [*lists, *(f"{member}/{name}" for name in lists)]
    matching = [asset for asset in candidates if matches_pattern(pattern, asset)]
    earlier = [entry.pattern for entry in policy.assets[:position]]
    shadowing = [next((each for each in earlier if matches_pattern(each, asset)), "") for asset in matching]
    if "" in shadowing:
        return
    if shadowing:
        problem = (
            f"this setting never applies, because the earlier entry {unescape_asset_names(shadowing[0])} matches"
            " the list first. Move this entry above it."
        )
        raise document.build_error(key, problem)
    problem = f"this entry matches no list that this policy uses with `{'` or `'.join(filters)}`."
    if lists:
        names = format_truncated_list([unescape_asset_names(name) for name in lists])
        raise document.build_error(key, f"{problem} Move the setting to the list's own entry ({names}).")
    raise document.build_error(key, f"{problem} Remove the setting, or add the filter to an export's entry.")
