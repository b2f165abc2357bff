"""Recognizes the parts of a coalition's rules that Comity generated and the inviter didn't change.

`comity coalition join` summarizes those parts. The comparisons are exact, so an invitee sees every other part in full
before signing. The arguments are parts of the result of `summarize_epoch`.
"""

from __future__ import annotations

import tomllib
from typing import Any

from comity.node.client.local_node import POLICY_FILE
from comity.node.coalition.initial_policy import RULES_FILE, TAXONOMY_FILE, generate_shared_policy_files


def _generate_standard_file(name: str) -> str:
    return generate_shared_policy_files("standard", (), "research", is_closed=True)[name]


def has_standard_authority_classes(governance: Any) -> bool:
    classes = tomllib.loads(_generate_standard_file(TAXONOMY_FILE))["classes"]
    defaults: dict[str, object] = {"issuers": [], "within": ""}
    expected = {entry["name"]: defaults | entry for entry in classes}
    return {entry["name"]: entry for entry in governance["classes"]} == expected


def has_standard_rule_text(policy: Any) -> bool:
    return bool(policy["text"] == _generate_standard_file(RULES_FILE))


def has_standard_column_classes(policy: Any) -> bool:
    names = tomllib.loads(_generate_standard_file(POLICY_FILE))["column_classes"]["personal"]
    actual = {(column["name"], column["class"]) for column in policy["column_classes"]}
    return actual == {(name, "personal") for name in names}
