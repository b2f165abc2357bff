"""Writes an episode's restrictions as the policy files of the clinic's two coalitions."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from data_flow.exploration.expectations import LIST_FILTERS, MIN_GROUP_SIZE, Protection
from data_flow.exploration.layout import Layout
from data_flow.exploration.sample_data import build_source_table
from data_flow.policies import PERMITS, TAXONOMY

CLASS_RULE = """
@id("sensitive") @mode("restrict") @reason("personal")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "sensitive" && resource in DataClass::"outgoing" };
"""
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


def build_policies(layout: Layout, protection: Protection) -> dict[str, Policy]:
    """Return the policy of each coalition that governs the export. If both do, each has one of the restrictions."""
    combination = layout.combination
    if combination.governed_by != "joint":
        return {combination.governed_by: _build_policy(layout, protection, protection.restrictions)}
    home_restrictions = protection.restrictions & {combination.restriction}
    return {
        "home": _build_policy(layout, protection, home_restrictions),
        "study": _build_policy(layout, protection, protection.restrictions - home_restrictions),
    }


def _build_policy(layout: Layout, protection: Protection, restrictions: frozenset[str]) -> Policy:
    settings = 'sealed = ["outgoing"]\n' if layout.combination.sealing == "on" else ""
    if "allowlist" in restrictions:
        settings += 'closed = ["outgoing"]\n'
    entry = f'[[assets]]\npattern = "*/{layout.export}"\ndata_class = "outgoing"\n'
    for restriction in sorted(restrictions):
        entry += _format_setting(layout, protection, restriction) + "\n"
    if "filtered" in layout.upstream_roles:
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("filtered")}"\ndata_class = "internal"\n'
        # After a policy change, the incremental model would have two IDs for each person.
        upstream = LIST_FILTERS | (
            {"pseudonymize"} if "policy_change" not in layout.combination.faults else set()
        )
        for restriction in sorted(restrictions & upstream):
            entry += _format_setting(layout, protection, restriction) + "\n"
    if layout.combination.lineage == "hidden":
        entry += f'[[assets]]\npattern = "*/{layout.get_asset("history")}"\ndata_class = "internal"\n'
        entry += 'column_classes = { contact = ["email"] }\n'
    return Policy(settings, entry, CLASS_RULE if "class_rule" in restrictions else "")


def _format_setting(layout: Layout, protection: Protection, restriction: str) -> str:
    if restriction == "allowlist":
        columns = [*build_source_table(layout.combination).column_names, "batch"]
        if layout.uses_dbt:
            columns.append("visit")
        return f"keep = {json.dumps([name for name in columns if name not in protection.withheld_columns])}"
    if restriction == "class_rule":
        return (
            f"column_classes = {{ sensitive = {json.dumps(protection.list_withheld_columns(restriction))} }}"
        )
    if restriction in ("drop", "mask"):
        return f"{restriction} = {json.dumps(protection.list_withheld_columns(restriction))}"
    return {
        "pseudonymize": 'pseudonymize = ["pid"]',
        "generalize": 'generalize = { born = "year" }',
        "opt_out": f'without_listed = {{ pid = "{layout.get_asset("opt_out")}" }}',
        "consent": f'only_listed = {{ pid = "{layout.get_asset("consent")}" }}',
        "flag": 'without_flagged = ["refused"]',
        "min_group": f'min_group = {{ by = ["ward"], size = {MIN_GROUP_SIZE} }}',
    }[restriction]
