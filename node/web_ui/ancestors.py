"""Builds the lineage of a version for display in the web UI, as the assets that it was derived from.

An asset may have hundreds of versions in a lineage, such as one for each day, so its versions are shown together. These
functions run on the node's worker thread.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from comity.node.core.core import CoalitionCore
from comity.node.views.lineage import ANCESTORS_MAX, build_lineage
from comity.protocol.serialization.name_escaping import unescape_column_name

if TYPE_CHECKING:
    from comity.node.client.version_responses import LineageVersion

Json: TypeAlias = Any

ASSETS_MAX: Final = 500
"""Maximum number of assets in one response, nearest first. Users browse them as a list, and the diagram shows fewer."""
LISTED_ITEMS_MAX: Final = 20
"""Maximum number of columns in one list, and of conditions for one asset. The rest are only counted."""


def build_lineage_view(core: CoalitionCore, target: bytes) -> Json:
    """Return the assets in a version's lineage, starting with its own asset, each with its input assets.

    Raises:
        `RequestRefusedError`: `not_found`.
    """
    chain = build_lineage(core, target)
    versions: dict[str, list[LineageVersion]] = {}
    for version in chain["actuations"]:
        versions.setdefault(version["asset"], []).append(version)
    asset_by_version = {version["actuation"]: version["asset"] for version in chain["actuations"]}
    assets = [
        _summarize_asset_versions(group) | {"inputs": _list_input_assets(asset, group, asset_by_version)}
        for asset, group in list(versions.items())[:ASSETS_MAX]
    ]
    return {
        "asset": chain["asset"],
        "partition": chain["partition"],
        "assets": assets,
        "gaps": chain.get("gaps", []),
        "warnings": chain.get("warnings", []),
        "assets_more": len(versions) - len(assets),
        "unknown": len(chain["missing"]),
        "older": len(chain["actuations"]) == ANCESTORS_MAX and not chain["complete"],
    }


def _summarize_asset_versions(group: list[LineageVersion]) -> Json:
    """Summarize one asset's versions in a lineage, including the decisions on them and their current states."""
    nearest = group[0]
    obligations = (obligation for version in group for obligation in version.get("obligations", ()))
    conditions = list(
        dict.fromkeys(obligation["message"] or obligation["code"] for obligation in obligations)
    )
    return {
        "asset": nearest["asset"],
        "member": nearest["member"],
        "actuation": nearest["actuation"],
        "versions": len(group),
        "generation": nearest["generation"],
        "partition": nearest["partition"],
        "partitions": len({version["partition"] for version in group}),
        "modes": dict(Counter(version.get("mode", "unknown") for version in group)),
        "left_out": _group_withheld_columns(group),
        "conditions": conditions[:LISTED_ITEMS_MAX],
        "conditions_count": len(conditions),
        "wrong": sum(version["state"] != "promoted" or bool(version["against"]) for version in group),
        "marked": sum(bool(version.get("marks")) for version in group),
    }


def _iter_withholding_evidence(version: LineageVersion) -> Iterator[tuple[str, str]]:
    """Yield a `(label, column)` pair for each column that a version's permit doesn't allow.

    The label, such as `withheld` or `absent`, says what the version's record shows about that column.
    """
    withheld = version.get("columns_withheld", ())
    not_allowed = version.get("columns_not_allowed", ())
    if "columns_unnamed" in version:
        yield from (("withheld", column) for column in withheld)
        yield from (("lacking", column) for column in not_allowed)
        return
    evidence = "absent" if version.get("enforcement") == "checked" else "lacking"
    is_unseen = not version["columns"] and version.get("enforcement") != "applied"
    yield from (("unseen" if is_unseen else evidence, column) for column in (*withheld, *not_allowed))


def _group_withheld_columns(group: list[LineageVersion]) -> list[Json]:
    """Group the columns that are not allowed in an asset's versions, for display.

    Columns are grouped by two properties: what the records show about the column (such as `withheld` or `absent`), and
    whether that is true of every version.
    """
    counts = Counter(pair for version in group for pair in dict.fromkeys(_iter_withholding_evidence(version)))
    columns: dict[tuple[str, bool], list[str]] = {}
    for (evidence, column), count in counts.items():
        columns.setdefault((evidence, count == len(group)), []).append(unescape_column_name(column))
    return [
        {"evidence": evidence, "in_all": in_all, "columns": names[:LISTED_ITEMS_MAX], "count": len(names)}
        for (evidence, in_all), names in columns.items()
    ]


def _list_input_assets(
    asset: str, group: list[LineageVersion], asset_by_version: Mapping[str, str]
) -> list[str]:
    """Return the distinct other assets that an asset's versions were derived from."""
    inputs: list[str] = []
    for version in group:
        inputs += version["inputs"]
        inputs += (source for crossing in version.get("crossings", ()) for source in crossing["actuations"])
    input_assets = dict.fromkeys(asset_by_version.get(source, asset) for source in inputs)
    return [name for name in input_assets if name != asset]
