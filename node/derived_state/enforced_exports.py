"""Lists the exports that have a record, which a wildcard doesn't put in audit mode."""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import is_export
from comity.node.store.queries import iter_domain_assets


def list_enforced_exports(core: CoalitionCore) -> list[str]:
    """Return the IDs of this organization's exports that were written or adopted under a policy, in any coalition."""
    assets = set[str]()
    for coalition in core.coalitions.list_active_cores():
        assets.update(iter_domain_assets(coalition.store, core.identity.member, coalition.coalition))
    return sorted(asset for asset in assets if is_export(core, asset))
