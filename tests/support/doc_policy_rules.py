"""The step "add this rule, and publish the policy" of the manual's pages."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path


def publish_rule(typed: Callable[[str], object], project: Path, rule: str) -> None:
    """Add a rule to those that `comity init` has written, and bring it into force."""
    with (project / "comity/policy.cedar").open("a") as rules:
        rules.write(rule)
    typed("comity policy publish")
