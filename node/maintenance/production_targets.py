"""Proposes the `production_targets` setting from the target names in a project's dbt profiles, for `comity init`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from comity.node.node_dir.private_files import write_file
from comity.protocol.decision_inputs.column_classes import split_into_words
from comity.protocol.serialization.toml_values import format_toml_value

_PRODUCTION: Final = re.compile(r"(?<!\bpre )(?<!\bnon )\b(prod|production|prd|live)\b|^(blue|green)$")
_DEVELOPMENT: Final = re.compile(
    r"\b(dev|develop(ment|er)?|local|test(ing)?|ci|pr|preview|sandbox|qa|uat|stag(e|ing)|stg"
    r"|(pre|non) ?prod(uction)?)\b"
)


def propose_production_targets(profiles: Sequence[tuple[str, Sequence[str]]]) -> tuple[list[str], bool]:
    """Return the targets to list, and whether the current target of every profile is among them.

    `profiles` has the current target and all target names of each profile. Unrecognized names, such as those of
    tenants, are listed. The list is empty unless there are both development and production targets.
    """
    words = {name: " ".join(split_into_words(name)).lower() for _, names in profiles for name in names}
    production = {name for name, text in words.items() if _PRODUCTION.search(text)}
    development = {name for name, text in words.items() if _DEVELOPMENT.search(text)} - production
    if not (production and development):
        return [], False
    targets = sorted(name for name in words.keys() - development if name and name.isprintable())
    return targets, all(current in targets for current, _ in profiles)


def write_production_targets(config: Path, targets: Sequence[str]) -> None:
    """Replace the commented-out example in a newly generated `node.toml`."""
    line = f"production_targets = {format_toml_value(tuple(targets))}"
    text = re.sub(r"(?m)^# production_targets = .*", lambda _: line, config.read_text(encoding="utf-8"))
    write_file(config, text.encode(), replace=True)
