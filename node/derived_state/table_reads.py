"""Finds the governed assets that a step reads from a database or Spark table without declaring them.

The lookup uses the locations that the assets' writers have reported.
"""

from __future__ import annotations

from comity.node.client.step_schemas import TableReadRequest, TableReadResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, is_asset_governed, resolve_asset_id


def find_undeclared_assets(core: CoalitionCore, request: TableReadRequest) -> TableReadResponse:
    """Return the governed assets stored in a table that a step must declare as inputs before reading the table.

    Nothing needs to be declared in audit mode.

    Raises:
        `RequestRefusedError`: if an unavailable coalition may govern the table, or the locations can't be read.
    """
    audit_mode = core.read_audit_mode()
    outputs = [resolve_asset_id(core, name) for name in request.outputs]
    if all(map(audit_mode.covers, outputs)):
        return TableReadResponse([])
    assets = core.coalitions.node_state.find_assets_by_dataset(
        request.dataset.namespace, request.dataset.name
    )
    declared = {*outputs, *(resolve_asset_id(core, name) for name in request.inputs)}
    if declared.intersection(assets):
        return TableReadResponse([])
    enforced = [asset for asset in assets if not audit_mode.covers(asset)]
    core.coalitions.require_coalitions_available(enforced)
    coalitions = core.coalitions.list_active_cores()
    governed = [
        asset for asset in enforced if any(is_asset_governed(coalition, asset) for coalition in coalitions)
    ]
    return TableReadResponse([format_local_asset_name(core, asset) for asset in governed])
