"""Decides whether a dbt command that has no permit must be guarded, so that it can't build protected models.

Such a command comes from a plain op, a Python asset, or a dbt step that is ungoverned or in audit mode. The dbt process
applies the guard (`steps/dbt/guard.py`), because only dbt knows what its arguments select.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import dagster as dg

from comity.dagster_bridge.introspection.dbt_executable import is_in_this_environment
from comity.dagster_bridge.introspection.dbt_projects import find_dbt_assets
from comity.dagster_bridge.introspection.export_detection import get_dbt_manifest
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import get_step_outputs_and_ancestors
from comity.node.client import NodeClient
from comity.node.client.relation_schemas import RelationsRequest
from comity.steps.dbt.offline_relations import look_up_relations
from comity.steps.dbt.plan import DbtGuard
from comity.steps.evidence.dbt_sources import read_project_name
from comity.steps.node_access.governed_assets import (
    fetch_governed_assets,
    read_governed_assets,
)
from comity.steps.node_access.node_location import NodeLocation

BUILD_COMMANDS: Final = frozenset({"build", "run", "seed", "snapshot", "retry", "clone"})


def build_dbt_guard(
    context: StepExecutionContext,
    command: Sequence[str],
    definitions: dg.Definitions | None,
    home: NodeLocation | None,
    get_client: Callable[[], NodeClient],
    preview: str,
) -> DbtGuard | None:
    """Return the guard for a command that may build models, or `None` if it can't build a protected one.

    Call this in the dbt project's directory, as `dagster-dbt` does.
    """
    assets = find_dbt_assets(definitions).values()
    outputs = get_step_outputs_and_ancestors(context)[0]
    names = defaultdict[str, list[str]](list)
    for asset in assets:
        names[asset.id].append(asset.name)
    governed = read_governed_assets(home) or fetch_governed_assets(get_client())
    candidates = sorted({*outputs, *(each.name for each in assets)})
    relations = look_up_relations(get_client, home, RelationsRequest(candidates, realm=preview))
    protected_projects = {
        write.build.model.split(".")[1] for write in relations.writes if "." in write.build.model
    } | {
        get_dbt_manifest(asset.spec.metadata).get("metadata", {}).get("project_name")
        for asset in assets
        if governed.is_any_enforced([asset.name])
    }
    is_required = bool(protected_projects)
    with suppress(ValueError, OSError):
        is_required = read_project_name(Path.cwd()) in protected_projects
    # Guarding replaces the executable, so leave alone an unrelated project that has its own installation of dbt.
    may_be_protected = bool(protected_projects) or outputs.isdisjoint(asset.name for asset in assets)
    if is_required or (may_be_protected and is_in_this_environment(command[0])):
        return DbtGuard(dict(names), sorted(outputs), governed, relations, is_required)
    return None
