"""Warns in a dbt step about class declarations and policy entries that have no effect."""

from __future__ import annotations

from collections.abc import Callable

from comity.dagster_bridge.introspection.dbt_declarations import read_asset_declarations
from comity.dagster_bridge.introspection.export_detection import ExportHints
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclarationsRequest
from comity.node.client import NodeClient
from comity.protocol.serialization.name_escaping import escape_asset_name


def warn_about_ineffective_declarations(
    context: StepExecutionContext, get_client: Callable[[], NodeClient], hints: ExportHints
) -> None:
    """Have the node compare the step's whole dbt project with the active policies, and log its warning."""
    if context.assets_def is None:
        return
    written = hints.consumed_assets.union(
        escape_asset_name("/".join(key.path)) for key in hints.terminal_assets
    )
    try:
        tables = read_asset_declarations(context.assets_def)
        others = sorted(written.difference(table.asset for table in tables if table.is_built))
        warnings = get_client().check_dbt_declarations(DbtDeclarationsRequest(context.run_id, tables, others))
    except Exception as exc:  # noqa: BLE001  # neither the node nor the project's translator may stop the step
        warnings = [f"The dbt project's class declarations could not be compared with the policy: {exc}"]
    for warning in warnings:
        context.log.warning("Comity: %s", warning)
