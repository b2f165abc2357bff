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
from comity.node.client import InvalidTokenError, NodeClient, NodeError, NodeUnreachableError
from comity.node.client.relation_schemas import RelationsRequest, RelationsResponse
from comity.node.client.stored_data_client import fetch_relations
from comity.protocol.errors import ConfigError
from comity.steps.dbt.plan import DbtGuard
from comity.steps.evidence.dbt_sources import read_project_name
from comity.steps.node_access.governed_assets import GovernedAssets

BUILD_COMMANDS: Final = frozenset({"build", "run", "seed", "snapshot", "retry", "clone"})


def build_dbt_guard(
    context: StepExecutionContext,
    command: Sequence[str],
    definitions: dg.Definitions | None,
    governed: GovernedAssets,
    get_client: Callable[[], NodeClient],
    preview: str,
) -> DbtGuard | None:
    """Return the guard for a command that may build models, or `None` if it can't build a protected one.

    Call this in the dbt project's directory, as `dagster-dbt` does.
    """
    assets, outputs = find_dbt_assets(definitions).values(), get_step_outputs_and_ancestors(context)[0]
    names = defaultdict[str, list[str]](list)
    for asset in assets:
        names[asset.id].append(asset.name)
    try:
        relations = fetch_relations(
            get_client(), RelationsRequest(sorted({*outputs, *(each.name for each in assets)}), realm=preview)
        )
    except (NodeError, ConfigError) as exc:
        if isinstance(exc, NodeUnreachableError | InvalidTokenError) and get_client().is_worker:
            raise
        context.log.warning(
            "Comity: Cannot check whether renamed dbt models would lose their protections: %s", exc
        )
        relations = RelationsResponse()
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
