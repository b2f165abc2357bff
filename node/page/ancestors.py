"""The lineage of a version as the page draws it: the data sets that it was made from. Functions of the core.

An asset may have hundreds of versions in a lineage, such as one for each day. They are told together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from comity.node.core.core import CoalitionCore
from comity.node.views.lineage import ANCESTORS_MAX, lineage
from comity.protocol.writing.spelling import column_as_written

if TYPE_CHECKING:
    from comity.node.client.version_answers import MadeVersion

Json: TypeAlias = Any

ASSETS_MAX: Final = 500
"""Data sets in one answer, the nearest. Somebody looks through a list, and a drawing has fewer."""
NAMED_MAX: Final = 20
"""Columns in one list, and conditions of one data set. The others are counted."""


def ancestors(core: CoalitionCore, target: bytes) -> Json:
    """Return the data sets behind a version, its own first, each with the data sets that it was made from.

    Raises:
        Refused: `not_found`.
    """
    found = lineage(core, target)
    versions: dict[str, list[MadeVersion]] = {}
    for made in found["actuations"]:
        versions.setdefault(made["asset"], []).append(made)
    asset_of = {made["actuation"]: made["asset"] for made in found["actuations"]}
    assets = [
        _told(group) | {"inputs": _inputs(asset, group, asset_of)}
        for asset, group in list(versions.items())[:ASSETS_MAX]
    ]
    return {
        "asset": found["asset"],
        "partition": found["partition"],
        "assets": assets,
        "assets_more": len(versions) - len(assets),
        "unknown": len(found["missing"]),
        "older": len(found["actuations"]) == ANCESTORS_MAX and not found["complete"],
    }


def _told(group: list[MadeVersion]) -> Json:
    """Return one data set, with what was decided on its versions and what became of them."""
    nearest = group[0]
    terms = (term for made in group for term in made.get("obligations", ()))
    conditions = list(dict.fromkeys(term["message"] or term["code"] for term in terms))
    return {
        "asset": nearest["asset"],
        "member": nearest["member"],
        "actuation": nearest["actuation"],
        "versions": len(group),
        "generation": nearest["generation"],
        "partition": nearest["partition"],
        "partitions": len({made["partition"] for made in group}),
        "modes": dict(Counter(made.get("mode", "unknown") for made in group)),
        "left_out": _left_out(group),
        "conditions": conditions[:NAMED_MAX],
        "conditions_count": len(conditions),
        "wrong": sum(made["state"] != "promoted" or bool(made["against"]) for made in group),
        "marked": sum(bool(made.get("marks")) for made in group),
    }


def _evidence(made: MadeVersion) -> str:
    """Return what a version's record shows about the columns that its permit does not allow."""
    if made.get("enforcement") == "applied":
        return "withheld"
    if not made["columns"]:
        return "unseen"
    return "absent" if "columns_not_allowed" in made else "withheld"


def _left_out(group: list[MadeVersion]) -> list[Json]:
    """Return the columns that permits do not allow, by their evidence and by whether it holds for all versions."""
    counts = Counter(
        (_evidence(made), column)
        for made in group
        for column in dict.fromkeys(made.get("columns_not_allowed", made.get("columns_withheld", ())))
    )
    columns: dict[tuple[str, bool], list[str]] = {}
    for (evidence, column), count in counts.items():
        columns.setdefault((evidence, count == len(group)), []).append(column_as_written(column))
    return [
        {"evidence": evidence, "in_all": in_all, "columns": names[:NAMED_MAX], "count": len(names)}
        for (evidence, in_all), names in columns.items()
    ]


def _inputs(asset: str, group: list[MadeVersion], asset_of: Mapping[str, str]) -> list[str]:
    """Return the other data sets that these versions were made from, each once."""
    named = (
        asset_of.get(each, asset)
        for made in group
        for each in (*made["inputs"], *(i for c in made.get("crossings", ()) for i in c["actuations"]))
    )
    return [each for each in dict.fromkeys(named) if each != asset]
