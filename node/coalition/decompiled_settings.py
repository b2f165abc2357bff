"""Recovers entry settings, such as `mask`, from the Cedar rules that `entry_settings.py` generated for them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from comity.attestation.policy.rules import parse_rules
from comity.node.coalition.cedar_patterns import build_entry_condition
from comity.node.coalition.entry_settings import REPLACEMENT_SETTINGS
from comity.node.coalition.export_settings import CLASS_PREFIX
from comity.node.coalition.protections import DROPPED
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.extracts import EXTRACTS
from comity.protocol.decision_inputs.value_obligations import OWN, ROW_FILTERS
from comity.protocol.serialization.name_escaping import (
    escape_column_name,
    unescape_asset_names,
    unescape_column_name,
)

RENAMED_SUFFIX: Final = "_replaced"
"""The suffix that the compiler adds to a column class whose values are replaced instead of dropped."""
_VERBS: Final = "|".join(("drop", *REPLACEMENT_SETTINGS, *ROW_FILTERS, "min_group", "min_count"))
_GENERATED_RULE: Final = re.compile(
    rf'\n@id\("(?P<id>[^"]+)"\) @mode\("restrict"\) @reason\("(?P<verb>{_VERBS})"\)(?: @obliges\(".*"\))?\n'
    r'forbid\(principal, action == Action::"\w+", resource in DataClass::"(?P<data_class>[^"]+)"\)\n'
    r"(?P<classes>when \{ resource\.column_class .*\n)?(?P<condition>when .*(?:\nunless .*)*);\n"
)
_GENERATED_SENTENCE: Final = re.compile(
    r".*?:(\d{1,5}) (?:filters rows by|removes small \w+ \w+|\w+) (.*?)\.?"
)


@dataclass(slots=True)
class RecoveredSetting:
    """One setting of an `[[assets]]` entry.

    Attributes:
        line: the line on which the author wrote the setting, or 0 if it is unknown.
        values: the value for each column or class. It is `None` for a column that was only listed.
    """

    line: int = 0
    values: dict[str, Any] = field(default_factory=dict[str, Any])

    def to_toml_value(self, verb: str) -> Any:
        if verb == "min_group":
            return {"by": list(self.values), **next(iter(self.values.values()), dict[str, Any]())}
        if all(value is None for value in self.values.values()):
            return list(self.values)
        default = "" if verb == "mask" else OWN
        return {name: default if value is None else value for name, value in self.values.items()}


def recover_settings(policy: Policy) -> tuple[str, list[dict[str, RecoveredSetting]]]:
    """Split a policy's rules into its handwritten Cedar text and the settings of each entry, keyed by their names."""
    positions = dict(_iter_entry_conditions(policy))
    start = len(policy.rules)
    matches: list[re.Match[str]] = []
    for match in reversed(list(_GENERATED_RULE.finditer(policy.rules))):
        if match.end() != start or (match["data_class"], match["condition"]) not in positions:
            break
        start = match.start()
        matches.insert(0, match)
    rules = {parsed.rule.id: parsed.rule for parsed in parse_rules(policy.rules).rules}
    settings: list[dict[str, RecoveredSetting]] = [{} for _ in policy.assets]
    for match in matches:
        position = positions[match["data_class"], match["condition"]]
        if position is None or match["id"] not in rules:
            continue
        entry = policy.assets[position]
        setting = settings[position].setdefault(match["verb"], RecoveredSetting())
        if match["verb"] == "drop":
            setting.values = dict.fromkeys(_list_dropped(entry, match["classes"] or ""))
        for obligation in rules[match["id"]].effects.obliges:
            value = _recover_value(match["verb"], obligation)
            setting.values |= dict.fromkeys(_list_targets(obligation), value)
        _restore_layout(setting, entry, policy.sentences.get(match["id"], ""))
    return policy.rules[:start], settings


def _iter_entry_conditions(policy: Policy) -> Iterator[tuple[tuple[str, str], int | None]]:
    """Yield each data class and condition that a generated rule can have, with the position of its entry.

    The position is `None` for a rule that only repeats a row filter for agents' extracts.
    """
    for position, entry in enumerate(policy.assets):
        earlier = policy.assets[:position]
        extracts = build_entry_condition(entry, earlier, "resource.name", f"*/{EXTRACTS}/")
        yield (entry.data_class, extracts), None
        for expression in ("resource.name", "resource.asset.name"):
            yield (entry.data_class, build_entry_condition(entry, earlier, expression)), position


def _list_dropped(entry: AssetRule, clause: str) -> list[str]:
    names = [unescape_column_name(c.name) for c in entry.column_classes if c.column_class == DROPPED]
    classes = re.findall(r'"([^"]+)"', clause)
    return names + [CLASS_PREFIX + name for name in classes if name != DROPPED or not names]


def _list_targets(obligation: Obligation) -> list[str]:
    parameters = obligation.parameters
    if "class" in parameters:
        return [CLASS_PREFIX + str(parameters["class"]).removesuffix(RENAMED_SUFFIX)]
    if "column" in parameters:
        return [unescape_column_name(str(parameters["column"]))]
    return list(map(unescape_column_name, str(parameters.get("columns", "")).split("|")))


def _recover_value(verb: str, obligation: Obligation) -> Any:
    options: dict[str, Any] = {}
    for name, value in obligation.parameters.items():
        if name not in ("class", "column", "columns"):
            options[name] = unescape_column_name(value) if isinstance(value, str) else value
    if verb == "min_group":
        return {"size": options.pop("rows", 0), **options}
    if "text" in options:
        return str(options["text"]).encode("utf-16-be", "surrogatepass").decode("utf-16-be", "replace")
    if "list" in options:
        options["list"] = unescape_asset_names(str(options["list"]))
    if len(options) == 1 and options.keys().isdisjoint(("first", "step")):
        return next(iter(options.values()))
    return options or None


def _restore_layout(setting: RecoveredSetting, entry: AssetRule, sentence: str) -> None:
    """Restore a setting's line number and the order of its columns, both of which are part of the signed policy."""
    order = list(entry.export.replaced if entry.export else ())
    if match := _GENERATED_SENTENCE.fullmatch(sentence):
        setting.line = int(match[1])
        order = match[2].split(", ") + order
    ranks = {name: rank for rank, name in enumerate(dict.fromkeys(order))}
    names = sorted(setting.values, key=lambda name: ranks.get(escape_column_name(name), len(ranks)))
    setting.values = {name: setting.values[name] for name in names}
