"""Finds the dbt exposures that read a table, which may show that the table is sent outside the organization."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final

from comity.libraries.export_detection import is_outside_exposure

EXPOSURE_REASON_PREFIX: Final = "the dbt exposure "


def find_dbt_exposures(manifest: Mapping[str, Any]) -> dict[str, dict[str, bool]]:
    """Map each dbt node's unique ID to the exposures that read it, each with whether it seems to be external.

    An exposure that depends on an ephemeral model reads the tables behind that model.
    """
    found = defaultdict[str, dict[str, bool]](dict)
    exposures: Mapping[str, Any] = manifest.get("exposures") or {}
    for exposure in exposures.values():
        is_outside = is_outside_exposure(exposure)
        queue: list[str] = list(exposure["depends_on"]["nodes"])
        for unique_id in queue:
            found[unique_id][exposure["name"]] = is_outside
            node = manifest["nodes"].get(unique_id, {})
            if node.get("config", {}).get("materialized") == "ephemeral":
                queue.extend(set(node["depends_on"]["nodes"]).difference(queue))
    return dict(found)


def describe_outside_exposure(exposures: Mapping[str, bool]) -> str:
    """Return why a table with these exposures looks like an export, or an empty string if it doesn't."""
    names = [name for name, is_outside in exposures.items() if is_outside]
    return f"{EXPOSURE_REASON_PREFIX}{min(names)} reads it" if names else ""
