"""Writes an episode's restrictions as the policy files of the clinic's two coalitions."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from data_flow.exploration.expectations import LIST_FILTERS, MIN_GROUP_SIZE, Protection
from data_flow.exploration.layout import PURPOSES, UNLISTED_COLUMN, Layout
from data_flow.exploration.sample_data import build_source_table
from data_flow.policies import PERMITS, TAXONOMY

CLASS_RULE = """
@id("sensitive") @mode("restrict") @reason("personal")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "sensitive" && resource in DataClass::"outgoing" };
"""
AGENT_RULE = """
@id("agents-{role}") @mode("restrict") @reason("personal") @obliges("{code}(column=pid, list={asset}{period})")
forbid(principal, action == Action::"materialize", resource is Asset)
when {{ resource.name like "*/_extracts/*" }};
"""
FILTER_CODES = {"opt_out": "without_listed", "consent": "only_listed"}
GRACE_DAYS = 30
SCHEMAS = {"home": ("home", "joint"), "study": ("study", "joint", "partner")}


@dataclass(frozen=True)
class Policy:
    """The part of a coalition's policy that is specific to an episode."""

    settings: str = ""
    entries: str = ""
    rules: str = ""

    def write(self, folder: Path, coalition: str, number: int) -> None:
        """Write the files for `home` or `study`. `number` makes the policy differ from every earlier one."""
        text = f'name = "main"\nrules = "policy.cedar"\n{self.settings}{self.entries}'
        for schema in SCHEMAS[coalition]:
            text += f'[[assets]]\npattern = "*/{schema}/**"\ndata_class = "internal"\n'
        for purpose in ("research", f"other_{number}"):
            text += f'[[purposes]]\nname = "{purpose}"\n'
        folder.mkdir()
        (folder / "taxonomy.toml").write_text(TAXONOMY)
        (folder / "policy.toml").write_text(text)
        (folder / "policy.cedar").write_text(PERMITS + self.rules)


@dataclass(frozen=True)
class ListTerms:
    """How a policy refers to the lists: what follows their usual names, and their `max_age` if they have one."""

    suffix: str = ""
    max_age: str = ""


def build_policies(layout: Layout, protection: Protection, lists: ListTerms) -> dict[str, Policy]:
    """Return the policy of each coalition that governs the export. If both do, each has one of the restrictions."""
    combination = layout.combination
    if combination.governed_by != "joint":
        return {combination.governed_by: _build_policy(layout, protection, protection.restrictions, lists)}
    home_restrictions = protection.restrictions & {combination.restriction}
    study_restrictions = protection.restrictions - home_restrictions
    # A file can be sent only if it is closed in both coalitions.
    shared = combination.implied_restrictions & {"allowlist"}
    return {
        "home": _build_policy(layout, protection, home_restrictions | shared, lists),
        "study": _build_policy(layout, protection, study_restrictions | shared, lists),
    }


def _build_policy(
    layout: Layout, protection: Protection, restrictions: frozenset[str], lists: ListTerms
) -> Policy:
    settings = 'sealed = ["outgoing"]\n' if layout.combination.sealing == "on" else ""
    if "allowlist" in restrictions:
        settings += 'closed = ["outgoing"]\n'
    entry = f'[[assets]]\npattern = "*/{layout.export}"\ndata_class = "outgoing"\n'
    filters = restrictions & LIST_FILTERS

    def format_settings(names: frozenset[str]) -> str:
        return "".join(_format_setting(layout, protection, name, lists) + "\n" for name in sorted(names))

    own_restrictions = restrictions - filters if layout.combination.filters_upstream else restrictions
    entry += format_settings(own_restrictions)
    if layout.combination.feeds != "none":
        roster_columns = [name for name in _list_kept_columns(layout, protection) if name != UNLISTED_COLUMN]
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("roster")}"\ndata_class = "outgoing"\n'
        entry += f"keep = {json.dumps(roster_columns)}\n{format_settings(own_restrictions - {'allowlist'})}"
        entry += "".join(f'[[purposes]]\nname = "{layout.get_purpose(role)}"\n' for role in PURPOSES)
    if "allowlist" in layout.combination.implied_restrictions:
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("upload")}"\ndata_class = "outgoing"\n'
    if layout.has_filtered_source:
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("source")}"\ndata_class = "internal"\n'
        entry += format_settings(filters)
    for role in sorted(filters) if lists.max_age else ():
        entry += (
            f'[[assets]]\npattern = "*/{layout.get_asset(role + lists.suffix)}"\ndata_class = "internal"\n'
        )
        entry += f'max_age = "{lists.max_age}"\n'
    if "filtered" in layout.upstream_roles:
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("filtered")}"\ndata_class = "internal"\n'
        # After a policy change, the incremental model would have two IDs for each person.
        is_fixed = layout.combination.first_restrictions == layout.combination.restrictions
        upstream = LIST_FILTERS | ({"pseudonymize"} if is_fixed else set())
        entry += format_settings(restrictions & upstream)
    if "history" in layout.upstream_roles:
        # It shares the export's schema, so it needs an entry of its own.
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("history")}"\ndata_class = "internal"\n'
    if layout.combination.lineage == "hidden":
        entry += 'column_classes = { contact = ["email"] }\n'
    rules = CLASS_RULE if "class_rule" in restrictions else ""
    for role in sorted(filters) if layout.combination.filters_agents else ():
        period = f", within_days={GRACE_DAYS}" if layout.combination.grace == "running" else ""
        asset = layout.get_asset(role + lists.suffix)
        rules += AGENT_RULE.format(role=role, code=FILTER_CODES[role], asset=asset, period=period)
    return Policy(settings, entry, rules)


def _list_kept_columns(layout: Layout, protection: Protection) -> list[str]:
    columns = [*build_source_table(layout.combination).column_names, "batch"]
    if layout.uses_dbt:
        columns.append("visit")
    return [name for name in columns if name not in protection.withheld_columns]


def _format_setting(layout: Layout, protection: Protection, restriction: str, lists: ListTerms) -> str:
    if restriction in LIST_FILTERS:
        value = json.dumps(layout.get_asset(restriction + lists.suffix))
        if layout.combination.grace == "running":
            value = f"{{ list = {value}, within_days = {GRACE_DAYS} }}"
        return f"{FILTER_CODES[restriction]} = {{ pid = {value} }}"
    if restriction == "allowlist":
        return f"keep = {json.dumps(_list_kept_columns(layout, protection))}"
    if restriction == "class_rule":
        return (
            f"column_classes = {{ sensitive = {json.dumps(protection.list_withheld_columns(restriction))} }}"
        )
    if restriction in ("drop", "mask"):
        return f"{restriction} = {json.dumps(protection.list_withheld_columns(restriction))}"
    return {
        "pseudonymize": 'pseudonymize = ["pid"]',
        "generalize": 'generalize = { born = "year" }',
        "flag": 'without_flagged = ["refused"]',
        "min_group": f'min_group = {{ by = ["ward"], size = {MIN_GROUP_SIZE} }}',
    }[restriction]
