"""Checks an export job's report that it uploaded a version's file, and signs it in each of the version's coalitions.

The upload has already happened, so neither the permit's expiry nor the current policy is a reason to refuse the report.

Spec: docs/spec/execution.md section 3.3.
"""

from __future__ import annotations

import secrets

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.delivery_schemas import DeliveryRequest, DeliveryResponse, ExportRoute
from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.deliveries import find_delivery, find_route
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.intents.execution.attempt_observations import find_started_attempt
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM, Delivery
from comity.protocol.bodies.execution import Content, Observation
from comity.protocol.limits import INT_MAX, SALT_BYTES
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import PRODUCTION


def record_delivery(core: CoalitionCore, version: Version, request: DeliveryRequest) -> DeliveryResponse:
    """Sign a version's delivery, and return the record in the given coalition. A repeated report changes nothing.

    Raises:
        `RequestRefusedError`: `form_invalid`, if the report doesn't match the version, its route, or an earlier report.
    """
    route = require_route(core, version)
    if request.destination != route.destination:
        raise _build_error("The version was permitted for a different destination.")
    digest = parse_hex_id(request.sha256, "sha256")
    if not _matches_content(version.body.content, route, digest, request.size):
        raise _build_error("The hash or size of the uploaded file differs from the version's record.")
    attempt = find_started_attempt(core, version)
    recipient = (attempt.recipient, attempt.recipient_name) if attempt is not None else ("", "")
    records: list[bytes] = []
    for coalition, record in list_records_across_coalitions(core, version):
        delivery = Delivery(
            secrets.token_bytes(SALT_BYTES),
            route.destination,
            digest,
            request.size,
            *recipient,
            key_fingerprint=route.key.fingerprint if route.key is not None else "",
            name_in_zip=route.name_in_zip,
        )
        records.append(_sign_delivery(coalition, record, delivery))
    return DeliveryResponse(records[0].hex())


def require_route(core: CoalitionCore, version: Version) -> ExportRoute:
    """Return the route of a version that `comity export` can send, or refuse the request with `form_invalid`."""
    route = find_route(core, version.body.intent)
    header = version.header
    if route is None or (header.member, header.outcome, header.realm) != (
        core.identity.member,
        "promoted",
        PRODUCTION,
    ):
        message = "The version is not a production version that `comity export` committed on this node."
        raise RequestRefusedError("form_invalid", message, 422)
    return route


def _matches_content(content: Content, route: ExportRoute, digest: bytes, size: int) -> bool:
    """Compare the uploaded bytes with the record, which has the hash of the file before it is packed or encrypted."""
    if route.key is not None:
        # The recorded bytes themselves would be plaintext.
        return 0 < size <= INT_MAX and digest != content.digest
    if route.name_in_zip or (route.is_gzipped and content.media_type in ("text/csv", LAYOUT_MEDIA_TYPE)):
        return 0 < size <= INT_MAX
    return not content.salted and (digest, size) == (content.digest, content.size)


def _sign_delivery(core: CoalitionCore, version: Version, delivery: Delivery) -> bytes:
    """Sign and store a delivery in one coalition unless it already has one, and return the record's ID."""
    if (found := find_delivery(core, version)) is not None:
        earlier_record, earlier = found
        if (earlier.sha256, earlier.size) != (delivery.sha256, delivery.size):
            raise _build_error(
                "A delivery of this version was already reported, with a different hash or size."
            )
        return earlier_record.id
    body = Observation(NO_SALT, DELIVERY_CLAIM, shown=delivery.compute_digest())
    record = core.identity.signing_identity.create_record(
        "observation", body, core.clock.now(), subject=(version.id,), outcome="observed"
    )
    with core.store.open_batch(durable=True):
        if not core.admit_records([record], own=True, notify=False).admitted:
            raise _build_error(f"The coalition {core.name} no longer accepts this node's signature.")
        core.store.save(DeliveryRow(version.id, record.id, encode(delivery)))
    return record.id


def _build_error(reason: str) -> RequestRefusedError:
    return RequestRefusedError("form_invalid", f"The node can't confirm the delivery. {reason}", 422)
