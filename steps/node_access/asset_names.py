"""Checks the names that people give to the assets of a step, before its intent is submitted.

An asset that no policy covers is made without a record. So misspelled names, and assets of other organizations, must
not pass as ungoverned.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import msgspec

from comity.node.client import TermForm
from comity.protocol.identifiers import AssetId
from comity.protocol.spelling import asset_spelled, is_whole
from comity.steps.node_access.governed_assets import GovernedAssets

_SHOWN_MAX: Final = 80
_SOMEBODY: Final = "a.example"
"""Stands for the member when the name of an own asset is checked as a whole id."""


def name_problem(asset: str, governed: GovernedAssets | None) -> str:
    """Why a name is no asset's, or differs only in capitals from one that policy covers; empty if it is right."""
    try:
        msgspec.convert(asset_spelled(asset if is_whole(asset) else f"{_SOMEBODY}/{asset}"), AssetId)
    except msgspec.ValidationError:
        return (
            f"{asset[:_SHOWN_MAX]!r} is no name of an asset: write an own asset as 'released' or 'study/released',"
            " and a partner's asset with its member, as 'clinic-north.example/released'"
        )
    if governed is not None and not governed.name([asset]) and _folded(governed).name([asset.lower()]):
        return f"{asset!r} is another asset than the governed one, whose name has other capital letters"
    return ""


def not_ours(outputs: Iterable[str], governed: GovernedAssets | None) -> list[TermForm]:
    """A cause for each output that belongs to another organization: only its writer makes an asset."""
    member = governed.member if governed is not None else ""
    return [
        TermForm(
            "not_the_writer",
            {"asset": asset, "member": member},
            message=f"{asset} is another organization's asset: only {asset.partition('/')[0]} makes it",
        )
        for asset in outputs
        if is_whole(asset) and asset.partition("/")[0] not in own_members(governed)
    ]


def own_members(governed: GovernedAssets | None) -> set[str]:
    """The first parts of the whole ids of own assets."""
    return {governed.member, *governed.namespaces} if governed is not None else {""}


def _folded(governed: GovernedAssets) -> GovernedAssets:
    observed = replace(governed.observed, patterns=tuple(map(str.lower, governed.observed.patterns)))
    return replace(governed, patterns=[pattern.lower() for pattern in governed.patterns], observed=observed)
