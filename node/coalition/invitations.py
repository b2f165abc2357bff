"""Opens, limits, and expires invitations on the inviter's node, and forwards the invitee's messages.

The node only passes messages between the invitee and the inviter's command, and signs nothing. See section 3 of
docs/spec/invitations.md.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from comity.gossip.invitees import InviteeServer
from comity.gossip.transport import Transport
from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.cards import Card, parse_card, read_card
from comity.node.coalition.coalition_file import (
    format_coalition_file,
    parse_coalition_file,
    read_coalition_file,
)
from comity.node.coalition.epoch_proposals import list_proposals
from comity.node.coalition.epoch_signing import find_node_certificate
from comity.node.coalition.invitation_messages import (
    REQUEST_BYTES_MAX,
    Founders,
    Invitation,
    InvitationFolder,
    InvitationOffer,
    InviteeRequest,
    InviterResponse,
    decode_invitation_message,
)
from comity.node.coalition.memberships import locate_coalition_directory
from comity.node.core.peers import build_peer_list
from comity.node.core.service import CoalitionService
from comity.node.node_dir.address import is_local
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.limits import SIGNING_S_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_responses import InvitationResponse

DIRECT_INVITATIONS_MAX: Final = 32
"""The maximum number of invitations at the node's own address, which is enough for every member of two coalitions.
Finished invitations are removed to make room.
"""
RELAYED_INVITATIONS_MAX: Final = 4
"""The maximum number of invitations through one relay, which is all that a relay accepts."""
PENDING_S_MAX: Final = 2 * SIGNING_S_MAX
"""How long after an invitation expires the members can still sign and the invitee can still fetch the coalition file.
"""
POLL_INTERVAL_S: Final = 5.0
"""The interval between checks for whether an invitation has expired."""
RESPONSE_DELAY_S: Final = 0.1
"""The delay before each response, which stops the holder of a code from keeping the node busy."""


class _InviteeTransport(Transport, InviteeServer, Protocol):
    """A peer-to-peer transport that also accepts connections from invitees."""


@dataclass(frozen=True, slots=True)
class InvitingCoalition:
    """The objects that a node needs in order to serve invitations over one coalition's network.

    Attributes:
        service: the service that runs the coalition on this node.
        transport: the coalition's network transport.
        addresses: a callback that returns every node's addresses, keyed by node name.
    """

    service: CoalitionService
    transport: _InviteeTransport
    addresses: Callable[[], dict[str, tuple[str, ...]]]


@dataclass
class InvitationServer:
    """The server for a node's open invitations. `coalitions` is keyed by coalition ID in hex."""

    home: NodeDirectory
    coalitions: Mapping[str, InvitingCoalition]
    nursery: trio.Nursery
    _open_invitations: dict[bytes, tuple[str | None, trio.CancelScope]] = field(
        default_factory=dict[bytes, tuple[str | None, trio.CancelScope]]
    )

    def resume(self) -> None:
        """Resume serving the invitations that an earlier node process left on disk."""
        for path in self.home.invitations.glob("*/invitation"):
            with suppress(ConfigError, ValueError):
                if invitation := InvitationFolder(path.parent).read(Invitation):
                    self.nursery.start_soon(self._serve, bytes.fromhex(path.parent.name), invitation)

    async def open(self, key: bytes, until: int, coalition: str) -> InvitationResponse:
        """Start accepting an invitee's connections, at this node's address or through a member that acts as a relay.

        Raises:
            `RequestRefusedError`: with the code `not_found` if the `comity coalition invite` command that created the
                invitation is not running, or `invitation_unreachable` if the invitee would have no way to reach this
                node.
        """
        folder = InvitationFolder.from_key(self.home, key)
        if not folder.is_command_running or key in self._open_invitations:
            raise RequestRefusedError(
                "not_found",
                "No running command is waiting for this invitation. The node opens an invitation only once,"
                " and only while the command that created it is running.",
                404,
                "comity coalition invite",
            )
        routes: list[tuple[str | None, bytes, tuple[str, ...]]] = [
            (None, b"", read_card(self.home.card).addresses)
        ]
        if (inviting_coalition := self.coalitions.get(coalition)) is not None:
            transport = inviting_coalition.transport
            service = inviting_coalition.service
            peers = await service.call(build_peer_list, service.core, inviting_coalition.addresses())
            direct = transport.get_connected_peers().difference(
                transport.get_relayed_peers(), service.former_peers
            )
            peers.sort(key=lambda peer: peer.name not in transport.get_dialed_peers())
            routes += [
                (peer.name, peer.transport_key, peer.addresses) for peer in peers if peer.name in direct
            ]
        problem = (
            "The invitee can't reach this node. It has no address, and no member with an address is"
            " currently relaying for it."
        )
        for via, via_key, addresses in sorted(routes, key=lambda route: all(map(is_local, route[2]))):
            if addresses and not await self._ensure_capacity(via):
                problem = "This node has too many open invitations."
            elif addresses:
                folder.write(invitation := Invitation(until, coalition, via))
                if await self.nursery.start(self._serve, key, invitation):
                    remote_addresses = [address for address in addresses if not is_local(address)]
                    return {
                        "via": via or "",
                        "via_key": via_key.hex(),
                        "addresses": remote_addresses or [*addresses],
                    }
                self._open_invitations.pop(key)[1].cancel()
        self._remove_invitation(key)
        raise RequestRefusedError(
            "invitation_unreachable",
            problem,
            409,
            "Ask another member to send the invitation, or try again later.",
        )

    async def _ensure_capacity(self, via: str | None) -> bool:
        """Make room for one more invitation by removing the oldest finished ones, and return whether there is room.

        Direct connections and each relay have separate limits. `via` is the relay, or `None` for a direct invitation.
        """
        same_route = [key for key, (other, _) in self._open_invitations.items() if other == via]
        limit = DIRECT_INVITATIONS_MAX if via is None else RELAYED_INVITATIONS_MAX
        for key in tuple(same_route):
            folder = InvitationFolder.from_key(self.home, key)
            if (
                len(same_route) >= limit
                and not folder.is_command_running
                and not await self._is_pending(folder)
            ):
                same_route.remove(key)
                self._remove_invitation(key)
                # Give the relay time to free the slot.
                await trio.sleep(RESPONSE_DELAY_S)
        return len(same_route) < limit

    def _remove_invitation(self, key: bytes) -> None:
        if key in self._open_invitations:
            self._open_invitations.pop(key)[1].cancel()
        shutil.rmtree(InvitationFolder.from_key(self.home, key).path, ignore_errors=True)

    async def _serve(
        self,
        key: bytes,
        invitation: Invitation,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Respond to an invitee's requests until the invitation code expires.

        The invitation stays open for longer if the invitee has signed the draft epoch and is waiting to be admitted.
        """
        inviting_coalition = self.coalitions.get(invitation.coalition)
        via = invitation.via if inviting_coalition else None
        inviting_coalition = inviting_coalition or next(iter(self.coalitions.values()))
        clock = inviting_coalition.service.core.clock
        folder = InvitationFolder.from_key(self.home, key)
        async with trio.open_nursery() as nursery:
            self._open_invitations[key] = via, nursery.cancel_scope
            handler = partial(self._handle_message, key, clock.now)
            try:
                task_status.started(
                    await nursery.start(inviting_coalition.transport.serve_invitee, key, handler, via)
                )
            except ConfigError:
                # The relay is no longer a member.
                task_status.started(False)
            while clock.now() < invitation.until + PENDING_S_MAX:
                if clock.now() >= invitation.until and not (
                    folder.is_command_running or await self._is_pending(folder)
                ):
                    break
                await trio.sleep(POLL_INTERVAL_S)
            self._remove_invitation(key)

    async def _is_pending(self, folder: InvitationFolder) -> bool:
        with suppress(ComityError, OSError):
            invitation = folder.read(Invitation)
            offer = folder.read(InvitationOffer)
            request = invitation.request if invitation else None
            if request and offer and request.signature and not request.ended:
                return await self._get_draft_status(offer, parse_card(request.newcomer.card)) is not None
        return False

    async def _handle_message(self, key: bytes, now: Callable[[], int], data: bytes) -> bytes:
        await trio.sleep(RESPONSE_DELAY_S)
        try:
            request = decode_invitation_message(
                data if len(data) <= REQUEST_BYTES_MAX else b"", InviteeRequest
            )
            card = request.newcomer.verify(key + read_card(self.home.card).transport_key)
        except ConfigError:
            return msgspec.msgpack.encode(InviterResponse("unreadable"))
        return msgspec.msgpack.encode(
            await self._handle_invitee_request(
                InvitationFolder.from_key(self.home, key), request, card, now()
            )
        )

    async def _handle_invitee_request(
        self, folder: InvitationFolder, request: InviteeRequest, card: Card, now: int
    ) -> InviterResponse:
        """Store any new information in an invitee's request, and return the invitation's current state.

        The first card that is received uses up the invitation code.
        """
        # Check the lock first, because the command exits only after it has proposed the draft.
        has_command = folder.is_command_running
        invitation = folder.read(Invitation)
        offer = folder.read(InvitationOffer)
        if invitation is None:
            return InviterResponse("withdrawn")
        stored_request = invitation.request
        is_open = has_command and now < invitation.until
        if stored_request is None:
            stored_request = InviteeRequest(request.newcomer, edition=request.edition) if is_open else None
        elif (
            stored_request.ended
            or replace(parse_card(stored_request.newcomer.card), addresses=card.addresses) != card
        ):
            return InviterResponse("used")
        elif stored_request.signature and request.ended == "joined":
            stored_request = msgspec.structs.replace(stored_request, ended="joined")
        elif not stored_request.signature and is_open and offer and (request.signature or request.ended):
            stored_request = request
        if stored_request != invitation.request:
            folder.write(msgspec.structs.replace(invitation, request=stored_request))
        is_signed = stored_request is not None and bool(stored_request.signature)
        progress = await self._get_draft_status(offer, card) if offer and is_signed else None
        if progress is None and not (is_open or (has_command and is_signed)):
            return InviterResponse("withdrawn" if now < invitation.until or is_signed else "expired")
        founders = folder.read(Founders) or Founders()
        if offer and not request.signature:
            return InviterResponse("offered", offer, founders=founders)
        return progress or InviterResponse("waiting", founders=founders)

    async def _get_draft_status(self, offer: InvitationOffer, card: Card) -> InviterResponse | None:
        """Return the status of the draft epoch that would admit an invitee to the coalition.

        Return `None` if the inviter has not signed that draft, or if the coalition chose a different draft as its next
        epoch.
        """
        offered_file = parse_coalition_file(offer.file)
        if offered_file.draft is None or offered_file.coalition is None:
            return None
        draft = offered_file.draft.id
        is_chosen = False
        if (inviting_coalition := self.coalitions.get(offered_file.coalition.hex())) is not None:
            core = inviting_coalition.service.core
            epoch_proposals, is_chosen = await inviting_coalition.service.call(
                lambda: (list_proposals(core), core.record_set.has_epoch(draft))
            )
            for proposal in epoch_proposals:
                if proposal["draft"] == draft.hex():
                    is_over = proposal["state"] in ("withdrawn", "ended")
                    return InviterResponse(
                        "withdrawn" if is_over else "proposed", missing=tuple(proposal["missing"])
                    )
        path = locate_coalition_directory(self.home, offered_file.coalition).coalition
        file = read_coalition_file(path) if path.exists() else None
        if file is None or all(epoch.id != draft for epoch in file.epochs):
            return InviterResponse("proposed") if is_chosen else None
        if card.member not in file.current_members:
            return None
        if find_node_certificate(file.records, card.node, card.node_key) is None:
            return InviterResponse("proposed")
        return InviterResponse("admitted", file=format_coalition_file(file))
