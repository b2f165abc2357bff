"""Adds or removes the member prefix in an asset's name, and checks whether an active policy covers the asset."""

from __future__ import annotations

from collections.abc import Container

from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names


def resolve_asset_id(core: CoalitionCore, name: str) -> str:
    """Return the full ID of an asset from its name.

    A name that doesn't start with the domain of a current or former member refers to this organization's asset.
    """
    return AssetName.from_user_input(name, core.identity.member, core.coalitions.collect_writer_domains()).id


def format_local_asset_name(core: CoalitionCore, asset: str) -> str:
    """Format an asset ID as local users write it, omitting the member prefix for this organization's assets."""
    return unescape_asset_names(asset.removeprefix(f"{core.identity.member}/"))


def require_governance(core: CoalitionCore) -> Governance:
    """Return a coalition's active taxonomy and policies.

    Raises:
        `RequestRefusedError`: with the code `governance_missing`, if the node has not received them yet.
    """
    governance = core.record_set.get_governance()
    if governance is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    return governance


def is_asset_governed(core: CoalitionCore, name: str) -> bool:
    """Check whether any of a coalition's policies covers the named asset."""
    return require_governance(core).is_governed(resolve_asset_id(core, name))


def list_unrecorded_coalitions(
    core: CoalitionCore, asset: str, recorded: Container[CoalitionCore]
) -> list[str]:
    """Return the names of the coalitions that govern an asset, other than those that have `recorded` its version."""
    return [
        coalition.name
        for coalition in core.coalitions.list_active_cores()
        if coalition not in recorded and is_asset_governed(coalition, asset)
    ]
