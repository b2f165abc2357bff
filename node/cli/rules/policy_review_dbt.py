"""Checks the decisions in `comity policy review` against the manifest of a dbt project, if there is one."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.policy_dbt_comparison import DbtProject, compare_with_dbt, read_dbt_project
from comity.node.coalition.warnings import FileWarning
from comity.protocol.errors import ConfigError


def find_dbt_project(policy_path: Path) -> DbtProject:
    """Read the first manifest in the current directory, the policy's project, or one of that project's directories.

    If there is none, the result has no tables.
    """
    root = policy_path.resolve().parent.parent
    nested = sorted(file.parent for file in root.glob("*/dbt_project.yml"))
    for folder in (Path(), root, *nested):
        with suppress(ConfigError):
            return read_dbt_project(folder)
    return DbtProject([], [], {}, [])


def list_build_problems(policy_path: Path, project: DbtProject, member: str | None) -> list[FileWarning]:
    """Return the linter's warnings about the models and tests that would fail under a policy file."""
    if project.tables:
        # The linter and the build report invalid declarations.
        with suppress(ConfigError):
            warnings, _ = compare_with_dbt(read_policy(policy_path), project, member)
            return [w for w in warnings if w["code"] in ("dbt_not_enforceable", "dbt_test_masked")]
    return []
