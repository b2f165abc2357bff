"""Lists the exports, filter lists, and sealed assets that have a record, which a wildcard doesn't put in audit mode."""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import list_lists_in_use
from comity.node.derived_state.sealing import is_asset_sealed
from comity.node.store.queries import iter_domain_assets


def list_enforced_exports(core: CoalitionCore) -> list[str]:
    """Return the IDs of this organization's exports, filter lists, and sealed assets that have a record."""
    assets = set[str]()
    sealed = set[str]()
    for coalition in core.coalitions.list_active_cores():
        recorded = list(iter_domain_assets(coalition.store, core.identity.member, coalition.coalition))
        assets.update(recorded)
        sealed.update(asset for asset in recorded if is_asset_sealed(coalition, asset))
    # A list in audit mode would stop the enforced exports that it filters.
    lists = list_lists_in_use(core)
    return sorted(asset for asset in assets if asset in sealed or asset in lists or is_export(core, asset))
