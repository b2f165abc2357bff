"""The entry point of `comity inspect` for a Dagster project."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from comity.dagster_bridge.stored_data.project import open_stored_project
from comity.node.client.version_responses import InspectionReport
from comity.steps.stored_data.inspection import inspect_project


def inspect(values: Mapping[str, Any], say: Callable[[str], None]) -> InspectionReport:
    """Load the project, and inspect its selected assets. `values` contains the fields of `SelectionOptions`."""
    with open_stored_project(values) as project:
        return inspect_project(project, say)
