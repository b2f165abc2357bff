"""The entry point of `comity adopt` for a Dagster project."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from comity.dagster_bridge.stored_data.project import open_stored_project
from comity.node.client.version_responses import AdoptionReport
from comity.steps.stored_data.adoption import adopt_project


def adopt(values: Mapping[str, Any], say: Callable[[str], None]) -> AdoptionReport:
    """Load the project, and adopt its selected assets. `values` contains the fields of `SelectionOptions`."""
    with open_stored_project(values) as project:
        return adopt_project(project, say)
