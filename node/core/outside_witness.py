"""Sends checkpoints to external witnesses over HTTP, using the C2SP tlog-witness protocol, and reports failures.

These witnesses are configured in the `[witness] outside` setting. Each receives the checkpoints of the node's log in
every coalition, with proofs that the log has only grown.

A witness's URL may contain a secret, and a response may echo that secret, so error messages never quote a URL or a
response. Redirects are not followed.

Spec: docs/spec/logs.md section 3.
"""

from __future__ import annotations

import re
from dataclasses import replace
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

import trio

from comity.attestation.logs.notes import (
    COSIGNATURE_KEY_TYPE,
    NUMBER,
    SIGNATURE_KEY_TYPE,
    Verifier,
    parse_checkpoint,
    parse_note,
    parse_verifier,
)
from comity.attestation.logs.witness import AddCheckpointRequest
from comity.libraries.os_utils.outgoing_http import TIMEOUT_MESSAGE, HttpRoute
from comity.node.core.core import CoalitionCore
from comity.node.core.own_log import WitnessReply
from comity.node.core.witnessing import RESPONSE_TIMEOUT_S
from comity.protocol.errors import ConfigError
from comity.protocol.limits import NOTE_BYTES_MAX
from comity.protocol.serialization.identifiers import sha256

TIMEOUT_S: Final = RESPONSE_TIMEOUT_S - 2
"""The time limit for all requests in one round. A cosignature is still accepted if only the monitoring URL is slow."""
THREADS_MAX: Final = 2
"""One thread calls the witness, and another may still be waiting for a DNS server after it has timed out."""
_SIZE: Final = re.compile(rf"{NUMBER}\n".encode())
_INCONSISTENT_LOG_MESSAGE: Final = (
    "the witness reports that this log is inconsistent with the one it cosigned earlier. If the node's disk"
    " was reverted to an earlier state, run `comity key renew`"
)


class OutsideWitness:
    """An HTTP client for an external witness, which implements `Witness` for one coalition's log.

    The constructor's arguments are the validated fields of an `ExternalWitness`.
    """

    def __init__(self, core: CoalitionCore, key: str, url: str, monitor: str) -> None:
        # Some witness lists give the key the type of a log key, but cosignatures use their own key type.
        self._key = replace(parse_verifier(key), type=COSIGNATURE_KEY_TYPE)
        self._core = core
        self._url = url
        self._monitor = monitor or url
        self._threads = trio.CapacityLimiter(THREADS_MAX)
        self._is_first_request = True
        self.name = self._key.name

    async def request_cosignature(
        self,
        origin: str,
        request: AddCheckpointRequest | None,
        old_root: bytes,  # noqa: ARG002
    ) -> WitnessReply | str:
        reply = WitnessReply()
        deadline = trio.current_time() + TIMEOUT_S
        if request is not None:
            response = await self._call_endpoint(self._url, "add-checkpoint", request.to_bytes(), deadline)
            if isinstance(response, str):
                return response
            reply = self._parse_reply(origin, request, *response)
        # A reported size proves nothing. Only the node's own signature shows that its store is missing records.
        origins_to_fetch = [origin] if request is None or reply.problem == _INCONSISTENT_LOG_MESSAGE else []
        if self._is_first_request:
            origins_to_fetch += [log.origin for log in self._core.log.logs[-2:-1]]
        for log_origin in origins_to_fetch:
            path = f"{sha256(log_origin.encode()).hex()}/checkpoint"
            response = await self._call_endpoint(self._monitor, path, None, deadline)
            if isinstance(response, str):
                return response if request is None else reply
            if response[0] == HTTPStatus.OK:
                reply = replace(reply, stored_notes=(*reply.stored_notes, response[1]))
        self._is_first_request = False
        return reply

    def _parse_reply(
        self, origin: str, request: AddCheckpointRequest, status: int, body: bytes
    ) -> WitnessReply:
        if status == HTTPStatus.OK:
            return WitnessReply([self._key], body)
        if status in (HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY):
            # Some witnesses respond with 409 and no size if they have a different root hash.
            size = int(body) if status == HTTPStatus.CONFLICT and _SIZE.fullmatch(body) else request.old_size
            is_behind = request.old_size != size <= parse_checkpoint(parse_note(request.note)).size
            return WitnessReply(size=size, problem="" if is_behind else _INCONSISTENT_LOG_MESSAGE)
        if status in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
            key = Verifier(origin, SIGNATURE_KEY_TYPE, self._core.identity.signing_identity.signer.public_key)
            return WitnessReply(
                problem=(
                    f"the witness does not recognize this log (status {status}). Check its URL, and ask its"
                    f" operator to register the origin {origin} with the key {key}"
                )
            )
        return WitnessReply(problem=f"the witness returned status {status}. Check its URL")

    async def _call_endpoint(
        self, prefix: str, path: str, body: bytes | None, deadline: float
    ) -> tuple[int, bytes] | str:
        """Call one of the witness's HTTP endpoints, and return the status and body, or an error message."""
        url = urlsplit(prefix)
        try:
            route = HttpRoute(url._replace(path=f"{url.path.rstrip('/')}/{path}"))
        except ConfigError as exc:
            return str(exc)
        with trio.move_on_at(deadline):
            timeout_s = deadline - trio.current_time()
            return await trio.to_thread.run_sync(
                _send_http_request, route, body, timeout_s, abandon_on_cancel=True, limiter=self._threads
            )
        return f"{TIMEOUT_MESSAGE}{route}"


def _send_http_request(route: HttpRoute, body: bytes | None, timeout_s: float) -> tuple[int, bytes] | str:
    """Send a blocking HTTP request to a witness and return the status and body, or an error message."""
    try:
        response = route.send({}, body, timeout_s, NOTE_BYTES_MAX)
    except (ConnectionError, ConfigError) as exc:
        if str(exc) == TIMEOUT_MESSAGE:
            return f"{TIMEOUT_MESSAGE}{route}"
        return f"the witness is unreachable{route}: {exc}"
    if response.status == HTTPStatus.TOO_MANY_REQUESTS or response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return f"the witness is overloaded or had an internal error (status {response.status}){route}"
    return response.status, response.body
