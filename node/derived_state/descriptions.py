"""Stores the descriptions of tables and columns. They are unsigned, and only this node's agents see them."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from comity.node.client.descriptions import AssetDescription
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.store.state_rows import DescriptionRow


def save_description(core: CoalitionCore, description: AssetDescription) -> None:
    asset = resolve_asset_id(core, description.asset)
    description = description.truncate()
    stored = find_description(core, asset)
    if (stored.text, stored.columns) != (description.text, description.columns):
        row = DescriptionRow(asset, core.clock.now(), msgspec.json.encode(description))
        core.coalitions.node_state.save(row)


def find_description(core: CoalitionCore, asset: str) -> AssetDescription:
    """Return the description of the asset with this full ID, which is empty if none is stored."""
    if row := core.coalitions.node_state.find(DescriptionRow, asset):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(row.description, type=AssetDescription)
    return AssetDescription(asset)
