"""Schedules a node's checkpoints, selects its witnesses, and requests their cosignatures with timeouts and retries.

No decision ever waits for this task.

Spec: docs/spec/logs.md section 3.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import trio

from comity.attestation.logs.origins import build_cosigner_verifier
from comity.attestation.logs.witness import AddCheckpointRequest
from comity.attestation.state_machines.node_certificates import list_valid_certificates
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import (
    list_cosigned_notes,
    list_node_certificates,
    list_valid_node_certificates,
)
from comity.node.core.own_log import SIGN_EVERY_S, WitnessReply
from comity.node.core.service import CoalitionService
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    CosignatureFrame,
    CosignFrame,
    ProblemFrame,
    decode_response,
    encode_frame,
)

POLL_INTERVAL_S: Final = 3.0
"""How often to poll the log. New records don't wake this task, so that it adds no cost to a decision."""
RESPONSE_TIMEOUT_S: Final = 10.0
"""How long a witness has to respond."""
SHUTDOWN_TIMEOUT_S: Final = 2.0
"""How long witnesses have to cosign the final checkpoint of a node that is shutting down."""
STARTUP_GRACE_S: Final = 60.0
"""How long after startup a node waits before signing a checkpoint, unless all witnesses respond sooner."""
NO_RESPONSE_MESSAGE: Final = "the witness is not responding"
_REFUSAL_MESSAGES: Final = {
    "frame_wrong": "the witness runs a version of Comity that does not support cosigning",
    "certificate_ended": "the witness reports that this node's certificate is no longer valid",
}


class Witness(Protocol):
    """A currently reachable witness that can be asked to cosign checkpoints."""

    @property
    def name(self) -> str: ...

    async def request_cosignature(
        self, origin: str, request: AddCheckpointRequest | None, old_root: bytes
    ) -> WitnessReply | str:
        """Ask the witness to cosign a checkpoint, and return its reply or a message that explains why there is none.

        If `request` is `None`, the witness only reports which checkpoints of the log it has.
        """
        ...


@dataclass(frozen=True, slots=True)
class _PeerWitness:
    """Another member's node acting as a witness, reached over a coalition's peer connection."""

    service: CoalitionService
    node: str

    @property
    def name(self) -> str:
        return self.node.removeprefix("spiffe://")

    async def request_cosignature(
        self,
        origin: str,  # noqa: ARG002
        request: AddCheckpointRequest | None,
        old_root: bytes,
    ) -> WitnessReply | str:
        service = self.service
        frame = CosignFrame(
            request.to_bytes() if request else b"",
            old_root,
            await service.call(list_cosigned_notes, service.core),
        )
        data = await service.send_peer_request(self.node, encode_frame(frame), RESPONSE_TIMEOUT_S)
        return (
            await service.call(parse_peer_witness_reply, service.core, self.node, data)
            if data is not None
            else NO_RESPONSE_MESSAGE
        )


def parse_peer_witness_reply(core: CoalitionCore, node: str, data: bytes) -> WitnessReply:
    """Parse the response of another member's node to a request to cosign a checkpoint."""
    try:
        response = decode_response(data)
    except DecodeError:
        return WitnessReply(problem="the witness's response cannot be parsed")
    if not isinstance(response, CosignatureFrame):
        code = response.code if isinstance(response, ProblemFrame) else ""
        return WitnessReply(problem=_REFUSAL_MESSAGES.get(code, ""))
    keys = [
        build_cosigner_verifier(node, certificate.key)
        for certificate in list_valid_node_certificates(core, node)
    ]
    return WitnessReply(keys, response.line, response.held, size=0)


class WitnessTask:
    """A background task that signs checkpoints of one coalition's log and has the witnesses cosign them.

    Args:
        outside: the external witnesses that the settings specify.
        by_partners: applies only if the coalition has a single member. If true, the members of the node's other
            coalitions act as witnesses for this log.
    """

    def __init__(
        self, service: CoalitionService, outside: Sequence[Witness] = (), *, by_partners: bool = False
    ) -> None:
        self._service = service
        self._core = service.core
        self._log = service.core.log
        self._outside = outside
        self._by_partners = by_partners
        self._started_at = self._core.clock.monotonic()
        self._responded: set[str] = set()
        self._requested_at: dict[str, float] = {}
        self._witness_locks: dict[str, trio.Lock] = {}
        self._first_response_event = trio.Event()
        service.on_peer_connected = self._on_peer_connected
        self._log.witnesses = self._get_witness_problems

    def _get_witness_problems(self) -> dict[str, str]:
        reachable = {witness.name for witness in self._list_reachable_witnesses()}
        return {
            name: self._log.problems.get(name, "") if name in reachable else NO_RESPONSE_MESSAGE
            for name in self.list_witness_names()
        }

    def _list_witness_services(self) -> list[CoalitionService]:
        """List the services of the coalitions whose members act as witnesses for this log."""
        services = (
            self._service.list_all_services()
            if self._by_partners and self._core.is_sole_member
            else [self._service]
        )
        return [
            service
            for service in services
            if service.core.coalitions.get_membership_status(service.core) == "member"
        ]

    def list_witness_names(self) -> list[str]:
        """List the names of all witnesses, whether or not they are reachable. This runs in the worker thread."""
        now = self._core.clock.now()
        own = self._core.identity.member
        nodes = set[str]()
        for service in self._list_witness_services():
            for record in list_valid_certificates(service.core.record_set, now):
                if record.member != own:
                    nodes.add(record.body.node.removeprefix("spiffe://"))
        return [*sorted(nodes), *(witness.name for witness in self._outside)]

    def _list_reachable_witnesses(self) -> list[Witness]:
        peers: dict[str, _PeerWitness] = {}
        for service in reversed(self._list_witness_services()):
            for node in sorted(service.get_connected_nodes()):
                peers[node] = _PeerWitness(service, node)
        return [*peers.values(), *self._outside] if self._log.origin else []

    def _sign_checkpoint_if_due(self, *, at_once: bool = False) -> None:
        """Sign a checkpoint if one is due.

        After startup, this first waits until all witnesses have responded or a grace period has passed. Their responses
        may reveal that the node's disk was reverted to an earlier state, in which case nothing is signed.
        """
        has_waited = self._core.clock.monotonic() >= self._started_at + STARTUP_GRACE_S
        may_sign = not self._core.is_disk_reverted and (
            has_waited or self._responded.issuperset(self.list_witness_names())
        )
        if may_sign and self._log.sign_checkpoint(at_once=at_once):
            self._requested_at.clear()

    def _is_awaiting_reply(self, name: str) -> bool:
        """Check whether a witness has yet to respond, or has yet to cosign the latest checkpoint."""
        return name not in self._responded or name in self._log.problems or self._log.needs_cosignature(name)

    def _sign_and_pick_witnesses(self) -> list[tuple[Witness, bool]]:
        """Sign a checkpoint if one is due, and return the witnesses to contact now.

        Returns a list of `(witness, send_checkpoint)` pairs. A witness that is another member's node is contacted even
        if it has nothing to cosign, so that the two nodes can compare the checkpoints that they have seen.
        """
        self._sign_checkpoint_if_due()
        now = self._core.clock.monotonic()
        due = list[tuple[Witness, bool]]()
        for witness in self._list_reachable_witnesses():
            # Retry quickly after startup, when a peer may not have the certificate for a new key yet.
            at = self._requested_at.get(witness.name)
            if at is None or now > at + min(SIGN_EVERY_S, at - self._started_at):
                self._requested_at[witness.name] = now
                due.append((witness, self._is_awaiting_reply(witness.name)))
        return [
            (witness, send_checkpoint)
            for witness, send_checkpoint in due
            if send_checkpoint or isinstance(witness, _PeerWitness)
        ]

    async def run(self) -> None:
        """Sign checkpoints and have them cosigned until canceled. A slow witness doesn't delay the others."""
        async with trio.open_nursery() as nursery:
            while True:
                self._first_response_event = trio.Event()
                for witness, send_checkpoint in await self._service.call(self._sign_and_pick_witnesses):
                    nursery.start_soon(
                        partial(self._contact_witness, witness, send_checkpoint=send_checkpoint)
                    )
                with trio.move_on_after(POLL_INTERVAL_S):
                    await self._first_response_event.wait()

    async def _on_peer_connected(self, node: str) -> None:
        """Request a cosignature from a peer that has just connected.

        This happens before this node pulls the peer's records, and therefore before this node votes.
        """
        await self._request_cosignatures(
            lambda name: name == node.removeprefix("spiffe://"), RESPONSE_TIMEOUT_S
        )

    async def refresh_cosignatures(self) -> dict[str, str]:
        """Sign a checkpoint of all records and have it cosigned immediately, in preparation for a report.

        Returns each witness's name mapped to its problem, or to an empty string if it has none.
        """
        await self._request_cosignatures(
            lambda name: name not in self._responded and name not in self._log.problems, RESPONSE_TIMEOUT_S
        )
        await self._service.call(
            lambda: self._core.is_disk_reverted or self._log.sign_checkpoint(at_once=True)
        )
        contacted = await self._request_cosignatures(lambda _: True, RESPONSE_TIMEOUT_S)
        names = await self._service.call(self.list_witness_names)
        return {
            name: self._log.problems.get(name, "") if name in contacted else NO_RESPONSE_MESSAGE
            for name in names
        }

    async def publish_final_checkpoint(self) -> None:
        """Sign the final checkpoint of a node that is shutting down, and send it to the witnesses."""
        await self._service.call(partial(self._sign_checkpoint_if_due, at_once=True))
        await self._request_cosignatures(self._log.needs_cosignature, SHUTDOWN_TIMEOUT_S)

    async def _request_cosignatures(self, should_contact: Callable[[str], bool], within_s: float) -> set[str]:
        """Send the latest checkpoint to the reachable witnesses that `should_contact` selects.

        Returns the names of those witnesses.
        """
        chosen = await self._service.call(
            lambda: [w for w in self._list_reachable_witnesses() if should_contact(w.name)]
        )

        async def contact_with_timeout(witness: Witness) -> None:
            with trio.move_on_after(within_s) as limit:
                await self._contact_witness(witness, send_checkpoint=True)
            if limit.cancelled_caught:
                self._log.problems[witness.name] = NO_RESPONSE_MESSAGE

        async with trio.open_nursery() as nursery:
            for witness in chosen:
                nursery.start_soon(contact_with_timeout, witness)
        return {witness.name for witness in chosen}

    async def _contact_witness(self, witness: Witness, *, send_checkpoint: bool) -> None:
        async with self._witness_locks.setdefault(witness.name, trio.Lock()):
            await self._service.run_and_log_errors(
                witness.name, partial(self._exchange_checkpoint, witness, send_checkpoint=send_checkpoint)
            )

    async def _exchange_checkpoint(self, witness: Witness, *, send_checkpoint: bool) -> None:
        """Send the latest checkpoint to a witness, retrying once if the witness knows an unexpected log size."""
        name = witness.name
        call = self._service.call
        core = self._core
        for _ in range(2):
            request, old_root = (
                await call(self._log.build_cosign_request, name) if send_checkpoint else None
            ) or (None, b"")
            reply = await witness.request_cosignature(self._log.origin, request, old_root)
            if isinstance(reply, str):
                self._log.problems[name] = reply
                return
            own_certificates = await call(list_node_certificates, core, core.identity.node)
            if not await call(self._log.process_witness_reply, name, request, reply, own_certificates):
                break
        if name not in self._responded:
            self._responded.add(name)
            self._first_response_event.set()
