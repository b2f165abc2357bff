"""Tests that an invitee can reach the inviting node, directly or through a relay, and nothing else."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import pytest
import trio
import trio.testing

from comity.gossip import libp2p_invitees
from comity.gossip.invitees import InviteeRequestError, InviteeRequestSender, derive_invitee_key
from comity.gossip.libp2p_host import (
    HANDSHAKE_BYTES_MAX,
    READ_COST_BYTES,
    build_host,
    derive_peer_id,
    run_host,
)
from comity.gossip.libp2p_invitees import INVITEE_CONNECTIONS_MAX, INVITEES_PER_PEER_MAX, connect_to_inviter
from comity.gossip.transport import ConnectionFault
from comity.protocol.errors import TransportError
from comity.protocol.limits import FRAME_BYTES_MAX
from gossip_listeners import echo_payload
from transport_harness import DEADLINE_S, TransportHarness, TransportNode, derive_public_key, derive_seed

SEED = derive_seed("guest")


async def reverse_payload(payload: bytes) -> bytes:
    if payload == b"fail":
        raise ValueError
    return payload[::-1]


class Invitation:
    """North expects a guest, who comes directly or through south."""

    def __init__(
        self, nursery: trio.Nursery, north: TransportNode, south: TransportNode, *, is_relayed: bool
    ) -> None:
        self.nursery = nursery
        self.north = north
        self.south = south
        self.is_relayed = is_relayed
        self.scope = trio.CancelScope()

    async def expect_invitee(self, seed: bytes = SEED) -> Any:
        async def receive(task_status: trio.TaskStatus[bool]) -> None:
            transport: Any = self.north.transport
            via = self.south.name if self.is_relayed else None
            with trio.CancelScope() as self.scope:
                await transport.serve_invitee(
                    derive_invitee_key(seed), reverse_payload, via, task_status=task_status
                )

        return await self.nursery.start(receive)

    def connect_invitee(
        self, seed: bytes = SEED, host: str = "north"
    ) -> AbstractAsyncContextManager[InviteeRequestSender]:
        if self.is_relayed:
            return connect_to_inviter(
                seed, derive_public_key(host), self.south.peer.addresses, self.south.key
            )
        return connect_to_inviter(seed, derive_public_key(host), self.north.peer.addresses)

    async def fault(self, seed: bytes = SEED, host: str = "north") -> ConnectionFault | None:
        try:
            async with self.connect_invitee(seed, host):
                return None
        except InviteeRequestError as exc:
            return exc.fault

    async def until(self, fault: ConnectionFault | None) -> None:
        with trio.fail_after(4 * DEADLINE_S):
            while await self.fault() is not fault:
                await trio.testing.wait_all_tasks_blocked(0.1)


@pytest.fixture(params=["direct", "relayed"])
async def invitation(request: pytest.FixtureRequest, nursery: trio.Nursery) -> Invitation:
    north, south = await TransportHarness("noise", nursery).start_pair(echo_payload, echo_payload)
    pending_invitation = Invitation(nursery, north, south, is_relayed=request.param == "relayed")
    assert await pending_invitation.expect_invitee() is True
    return pending_invitation


only_direct = pytest.mark.parametrize("invitation", ["direct"], indirect=True)
only_relayed = pytest.mark.parametrize("invitation", ["relayed"], indirect=True)


@pytest.mark.mostly_slow(2)
async def test_invitee_is_served_until_invitation_ends(
    invitation: Invitation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_invitees, "INVITEE_MESSAGES_PER_S", 10_000)
    large = bytes(range(256)) * 5_000
    async with invitation.connect_invitee() as send_request:
        assert await send_request(large, timeout_s=DEADLINE_S) == large[::-1]
        with pytest.raises(InviteeRequestError, match="without responding"):
            await send_request(b"fail", timeout_s=DEADLINE_S)
        assert await send_request(b"", timeout_s=DEADLINE_S) == b""
        invitation.scope.cancel()
        await invitation.until(ConnectionFault.TURNED_AWAY)
        with pytest.raises(InviteeRequestError) as caught:
            await send_request(b"ab", timeout_s=DEADLINE_S)
    assert caught.value.fault is ConnectionFault.TURNED_AWAY


async def test_wrong_secret_wrong_key_and_stopped_node_give_distinct_errors(invitation: Invitation) -> None:
    assert await invitation.fault(derive_seed("stranger")) is ConnectionFault.TURNED_AWAY
    assert await invitation.fault(host="west") is ConnectionFault.OTHER_KEY
    await (invitation.south if invitation.is_relayed else invitation.north).stop()
    assert await invitation.fault() is ConnectionFault.UNREACHABLE


@only_direct
async def test_invitee_cannot_open_member_connection(invitation: Invitation) -> None:
    inviter = invitation.north
    host = build_host(SEED, "noise")
    swarm: Any = host.get_network()
    swarm.members = frozenset({derive_peer_id(inviter.key)})
    async with run_host(host, swarm, ()):
        with pytest.raises(TransportError, match="mux"):
            await swarm.dial(inviter.peer.addresses[0], derive_peer_id(inviter.key))


@pytest.mark.slow
@only_direct
async def test_invitee_connections_request_rate_and_message_size_are_limited(
    invitation: Invitation,
) -> None:
    invitees = [
        libp2p_invitees._InviteeClient(
            SEED, [derive_public_key("north")], invitation.north.peer.addresses, trio.open_tcp_stream
        )
        for _ in range(INVITEE_CONNECTIONS_MAX + 1)
    ]
    oldest, *_, newest = [await invitee.open_connection() for invitee in invitees]
    started_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        for invitee in invitees[1:] * 3:
            nursery.start_soon(lambda invitee=invitee: invitee.send_request(b"a", timeout_s=DEADLINE_S))
    # Load can only make this longer.
    assert (
        trio.current_time() - started_at
        >= 2 * 3 * INVITEE_CONNECTIONS_MAX / libp2p_invitees.INVITEE_MESSAGES_PER_S
    )
    await newest.write((FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    for pipe in (oldest, newest):
        with trio.fail_after(DEADLINE_S), pytest.raises(TransportError):
            await pipe.read()
    for invitee in invitees:
        invitee.close()


@pytest.mark.slow
@only_relayed
async def test_relay_limits_invitees_per_member_and_requires_member_connection(
    invitation: Invitation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_invitees, "ADMIT_RETRY_DELAY_S", 0.1)
    north = invitation.north
    south = invitation.south
    south.transport.set_peers([])
    await invitation.until(ConnectionFault.TURNED_AWAY)
    south.transport.set_peers([north.peer])
    await invitation.until(None)
    accepted_flags = [
        await invitation.expect_invitee(derive_seed(f"guest {n}")) for n in range(INVITEES_PER_PEER_MAX)
    ]
    assert accepted_flags == [True] * (INVITEES_PER_PEER_MAX - 1) + [False]


@only_relayed
async def test_endless_handshake_through_relay_is_disconnected(
    invitation: Invitation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_invitees, "INVITEE_MESSAGES_PER_S", 10_000)
    south = invitation.south
    received_bytes = b""
    invitee = libp2p_invitees._InviteeClient(SEED, [south.key], south.peer.addresses, trio.open_tcp_stream)
    pipe = await invitee.open_connection()
    await pipe.write(b"\x13/multistream/1.0.0\n" + b"\x03/x\n" * 1_000)
    with suppress(TransportError):
        while True:
            received_bytes += await pipe.read()
    invitee.close()
    assert received_bytes.count(b"na\n") <= HANDSHAKE_BYTES_MAX["noise"] // READ_COST_BYTES
    assert await invitation.fault() is None
