"""Performs the manual's recurring instruction "add this rule, and publish the policy" for documentation tests."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path


def publish_rule(typed: Callable[[str], object], project: Path, rule: str) -> None:
    """Append a Cedar rule to the rules that `comity init` generated, and publish the policy."""
    with (project / "comity/policy.cedar").open("a") as rules:
        rules.write(rule)
    typed("comity policy publish")
