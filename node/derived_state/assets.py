"""Adds or removes the member in an asset's name, and says whether a policy in force covers the asset."""

from __future__ import annotations

from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names

ADOPTION = ("comity", "adopt")
"""The orchestrator and the step of an intent that brings present data into lineage."""


def resolve_asset_id(core: CoalitionCore, name: str) -> str:
    """The whole id of an asset: a name without the domain of a present or former member is this organization's own."""
    return AssetName.from_user_input(name, core.identity.member, core.coalitions.collect_writer_domains()).id


def format_local_asset_name(core: CoalitionCore, asset: str) -> str:
    """The name of an asset as people here write it: an own one without the member."""
    return unescape_asset_names(asset.removeprefix(f"{core.identity.member}/"))


def require_governance(core: CoalitionCore) -> Governance:
    """The governance in force in a coalition.

    Raises:
        Refused: `governance_missing`.
    """
    governance = core.record_set.get_governance()
    if governance is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    return governance


def is_asset_governed(core: CoalitionCore, name: str) -> bool:
    """Whether a policy of a coalition covers an asset."""
    return require_governance(core).is_governed(resolve_asset_id(core, name))
