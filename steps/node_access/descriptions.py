"""Sends the descriptions of built or adopted assets to the node. A failure to save them never fails a step."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from comity.node.client import NodeClient
from comity.node.client.descriptions import AssetDescription
from comity.node.client.model_lineage import ModelLineageClient
from comity.protocol.errors import ComityError
from comity.steps.node_access.retrying_client import RetryingClient


def send_descriptions(client: NodeClient, descriptions: Iterable[AssetDescription], realm: str) -> None:
    with suppress(ComityError):
        ModelLineageClient(RetryingClient(client, 0.0)).save_descriptions(descriptions, realm)
