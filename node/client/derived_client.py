"""Defines the base class for clients that extend an existing node client with the API routes of one feature."""

from __future__ import annotations

from comity.node.client.node_client import NodeClient


class DerivedClient(NodeClient):
    """A client that reuses the address, token, and coalition of an existing `NodeClient`."""

    def __init__(self, client: NodeClient) -> None:
        self._copy_settings(client)
