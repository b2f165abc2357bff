"""Defines the interface by which an invited newcomer (a guest) asks the inviter's node, before it is a member.

The guest's transport key derives from the secret of the invitation. The handshake thus proves the secret, and the
node keeps only the public key. `libp2p_invitees` is the adapter.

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
"""Answers one request of a guest. A request can come twice, if a connection ended before its answer."""


class InviteeRequestError(TransportError):
    """A guest got no answer. `fault` is `UNREACHABLE`, `OTHER_KEY` or `TURNED_AWAY`."""

    def __init__(self, fault: ConnectionFault, detail: str) -> None:
        super().__init__(detail)
        self.fault = fault


class InviteeRequestSender(Protocol):
    """Sends one request of a guest, and returns the answer. It raises `InviteeRequestError`."""

    async def __call__(self, payload: bytes, *, timeout_s: float) -> bytes: ...


class InviteeServer(Protocol):
    """A transport that can receive guests."""

    async def serve_invitee(
        self,
        invitee_key: bytes,
        handler: InviteeHandler,
        via: PeerName | None = None,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Answer one guest until cancelled. The guest is then disconnected, and turned away.

        Args:
            via: a peer that is asked to admit the guest and to relay it, again after each reconnect.
            task_status: gets False if that peer has not agreed at the first attempt, and otherwise True.

        Raises:
            ConfigError: the key is malformed, `via` is not a peer, or this transport has no connections.
        """
        ...


def derive_invitee_key(seed: bytes) -> bytes:
    """The public transport key of a guest's seed of 32 bytes."""
    return bytes(SigningKey(seed).verify_key)
