"""Collects the mistakes in a parsed dbt project that stop a model before any SQL runs."""

from __future__ import annotations

from typing import Any

from comity.node.client import CodedReason
from comity.steps.dbt.mistyped_classes import find_mistyped_classes
from comity.steps.dbt.model_variables import find_unapproved_variables
from comity.steps.dbt.own_sources import find_unlinked_readers
from comity.steps.dbt.plan import DbtPlan


def find_project_problems(plan: DbtPlan, manifest: Any) -> dict[str, CodedReason]:
    """Return a cause for each of the plan's models that must not be built, keyed by unique ID."""
    causes = find_unapproved_variables(plan, manifest)
    causes |= find_mistyped_classes(plan, manifest)
    causes |= find_unlinked_readers(plan, manifest)
    return causes
