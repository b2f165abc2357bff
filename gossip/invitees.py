"""Defines the interface through which an invitee, who is not yet a member, sends requests to the inviter's node.

The invitee's transport key is derived from the invitation's secret. The handshake therefore proves that the invitee
knows the secret, and the node needs to store only the public key. `gossip/libp2p_invitees.py` implements the interface.

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol, TypeAlias

import trio
from nacl.signing import SigningKey

from comity.gossip.transport import ConnectionFault, PeerName
from comity.protocol.errors import TransportError

InviteeHandler: TypeAlias = Callable[[bytes], Awaitable[bytes]]
"""Handles one request from an invitee. The same request can arrive twice if the connection closed before the response
was delivered.
"""


class InviteeRequestError(TransportError):
    """An invitee's request to the inviter's node received no response.

    The `fault` attribute gives the reason: the node could not be reached (`UNREACHABLE`), presented an unexpected key
    (`OTHER_KEY`), or did not recognize the invitee's key (`TURNED_AWAY`).
    """

    def __init__(self, fault: ConnectionFault, detail: str) -> None:
        super().__init__(detail)
        self.fault = fault


class InviteeRequestSender(Protocol):
    """A callable that sends one request from an invitee to the inviter's node and returns the response.

    It raises `InviteeRequestError` if there is no response.
    """

    async def __call__(self, payload: bytes, *, timeout_s: float) -> bytes: ...


class InviteeServer(Protocol):
    """A transport that can accept connections from invitees, who are not yet members of the coalition."""

    async def serve_invitee(
        self,
        invitee_key: bytes,
        handler: InviteeHandler,
        via: PeerName | None = None,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Handle requests from one invitee (an organization that is joining the coalition) until canceled.

        On cancellation, the invitee is disconnected, and its new connections are rejected.

        Args:
            via: A peer that should relay the invitee's connection to this node. This node repeats the relay request
                whenever that peer reconnects.
            task_status: Receives `False` if the `via` peer did not agree to the first relay request, and `True`
                otherwise.

        Raises:
            `ConfigError`: if the invitee's key is malformed, `via` is not a peer, or this transport has no networking.
        """
        ...


def derive_invitee_key(seed: bytes) -> bytes:
    """Derive an invitee's public transport key from its 32-byte seed."""
    return bytes(SigningKey(seed).verify_key)
