"""Builds the web UI's page of an asset's uses, from every coalition that has records of the asset."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.node.api.context import run_generator_incrementally
from comity.node.client.problems import RequestRefusedError
from comity.node.core.service import CoalitionService
from comity.node.views.uses import Period, collect_asset_uses, collect_derived_assets


async def build_uses_view(service: CoalitionService, name: str, period: Period) -> dict[str, Any]:
    """Return the first such coalition's uses, and those of any `others`. The selected coalition comes first.

    Raises:
        `RequestRefusedError`: the selected coalition's error, if no coalition can resolve `name`.
    """
    views = list[dict[str, Any]]()
    errors = list[RequestRefusedError]()
    for core in sorted(service.core.coalitions, key=lambda core: core is not service.core):
        try:
            direct = await run_generator_incrementally(service, collect_asset_uses(core, name, period))
            derived = await run_generator_incrementally(service, collect_derived_assets(core, name, period))
        except RequestRefusedError as error:
            errors.append(error)
            continue
        unknown = list(dict.fromkeys([*direct["unknown"], *derived["unknown"]]))
        shared_as = "" if core.is_sole_member else core.name
        views.append({**direct, "made": derived["made"], "unknown": unknown, "shared_as": shared_as})
    if not views:
        raise errors[0]
    # Each coalition's search for derived data continues into the other coalitions, so the results overlap.
    merged = {
        field: _merge_rows(row for view in views for row in view[field]) for field in ("made", "onward")
    }
    return {**views[0], **merged, "others": views[1:], "member": service.core.identity.member}


def _merge_rows(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Keep the most recent row for each asset and recipient."""
    latest: dict[tuple[str, str], dict[str, Any]] = {}
    for row in rows:
        key = (row["asset"], row.get("to", ""))
        latest[key] = max(latest.get(key, row), row, key=lambda candidate: candidate["last"])
    return list(latest.values())
