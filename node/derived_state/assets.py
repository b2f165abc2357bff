"""Adds or removes the member in an asset's name, and says whether a policy in force covers the asset."""

from __future__ import annotations

from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.protocol.serialization.name_escaping import AssetName, assets_as_written

ADOPTION = ("comity", "adopt")
"""The orchestrator and the step of an intent that brings present data into lineage."""


def asset_id(core: CoalitionCore, name: str) -> str:
    """The whole id of an asset: a name without the domain of a present or former member is this organization's own."""
    return AssetName.typed(name, core.identity.member, core.coalitions.domains()).id


def named_here(core: CoalitionCore, asset: str) -> str:
    """The name of an asset as people here write it: an own one without the member."""
    return assets_as_written(asset.removeprefix(f"{core.identity.member}/"))


def governance_in(core: CoalitionCore) -> Governance:
    """The governance in force in a coalition.

    Raises:
        Refused: `governance_missing`.
    """
    governance = core.holdings.governance()
    if governance is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    return governance


def governs(core: CoalitionCore, name: str) -> bool:
    """Whether a policy of a coalition covers an asset."""
    return governance_in(core).governs(asset_id(core, name))
