"""Defines the base class for clients that extend an existing node client with the API routes of one feature."""

from __future__ import annotations

from comity.node.client.node_client import NodeClient


class DerivedClient(NodeClient):
    """A client that reuses the address, token, and coalition of an existing `NodeClient`."""

    def __init__(self, client: NodeClient) -> None:
        super().__init__(client.socket_path, client._token, client.timeout_s)  # noqa: SLF001  # attributes of the base class
        self._address, self._coalition = client._address, client._coalition  # noqa: SLF001
        self._token_file, self._local_node = client._token_file, client._local_node  # noqa: SLF001
