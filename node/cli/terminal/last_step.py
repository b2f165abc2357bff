"""Rebuilds the step request that produced an asset's latest version.

`comity policy publish` and `comity node prune --snapshots` use the request to predict how the step would be decided
today.
"""

from __future__ import annotations

from dataclasses import replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from comity.node.client import InputSpec, NodeClient, NotFoundError, StepRequest
from comity.node.signing.step_options import StepOptions, build_step_request

if TYPE_CHECKING:
    from comity.node.client.version_responses import LineageVersion


def fetch_latest_lineage(client: NodeClient, asset: str) -> list[LineageVersion]:
    """Return an asset's most recently created version across all partitions, followed by that version's ancestors."""
    try:
        response: Any = client.get_lineage(asset)
    except NotFoundError:
        return []
    if "partitions" in response:
        newest = max(response["partitions"], key=itemgetter("made_at"))
        response = client.get_lineage(asset, newest["partition"])
    return list(response["actuations"])


def rebuild_step_request(asset: str, versions: list[LineageVersion]) -> StepRequest:
    newest = versions[0]
    inputs = [
        InputSpec(version["asset"], version["partition"])
        for version in versions
        if version["actuation"] in newest["inputs"]
    ]
    purpose = newest["governance"]["purpose"] if "governance" in newest else ""
    request = build_step_request(None, StepOptions((asset,), newest["partition"], purpose=purpose))
    return replace(request, inputs=inputs)
