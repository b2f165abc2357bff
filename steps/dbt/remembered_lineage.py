"""Fetches the lineage that the node remembers for a step's dbt models, and saves what dbt has traced.

Remembered lineage only saves work, so a node that can't provide or save it doesn't fail the step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from comity.node.client import NodeClient, NodeError, StepRequest
from comity.node.client.model_lineage import ModelLineage, ModelLineageClient
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.node_access.retrying_client import RetryingClient


def fetch_model_lineage(client: NodeClient, names: Sequence[str]) -> dict[str, ModelLineage]:
    with suppress(NodeError):
        return {lineage.asset: lineage for lineage in ModelLineageClient(client).fetch_lineage(names)}
    return {}


def list_model_codes(request: StepRequest) -> dict[str, str]:
    return {escape_asset_name(spec.asset): spec.model_code for spec in request.outputs if spec.model_code}


def save_model_lineage(
    client: NodeClient, codes: Mapping[str, str], traced: Mapping[str, ModelLineage]
) -> None:
    """Save each traced model, keyed by asset name, under the digest of its code."""
    models = [replace(traced[name], asset=name, code=codes[name]) for name in traced if name in codes]
    with suppress(NodeError):
        ModelLineageClient(RetryingClient(client, 0.0)).save_lineage(models)
