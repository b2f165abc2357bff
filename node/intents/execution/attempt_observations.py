"""Signs the start and the failure of an export job's upload, in each of the version's coalitions.

The node's views read attempts from local state. These observations let an audit report prove the same facts offline.

Spec: docs/spec/execution.md section 3.3.
"""

from __future__ import annotations

import secrets

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import Attempt
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.deliveries import find_delivery
from comity.node.derived_state.recipients import list_recipients
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.store.state_rows import SignedDetailsRow
from comity.protocol.bodies.delivery_attempts import (
    ATTEMPT_CLAIMS,
    FAILURE_CLAIM,
    START_CLAIM,
    DeliveryAttempt,
    list_open_starts,
    read_attempt,
)
from comity.protocol.bodies.execution import Observation
from comity.protocol.limits import SALT_BYTES
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.verified import filter_by_body_type


def record_attempt_start(core: CoalitionCore, version: Version, attempt: Attempt) -> None:
    """Durably sign that a version's file may be sent from now on, unless that is already on record.

    Raises:
        `RequestRefusedError`: `form_invalid`, if a coalition no longer accepts this node's signature.
    """
    for coalition, record in list_records_across_coalitions(core, version):
        if find_delivery(coalition, record) or list_open_starts(_list_observations(coalition, record)):
            continue
        if not sign_observation(coalition, record, START_CLAIM, _save_details(coalition, attempt)):
            message = (
                f"The file can't be sent, because {coalition.name} no longer accepts this node's signature."
            )
            raise RequestRefusedError("form_invalid", message, 422, "To find the cause, run `comity doctor`.")


def record_attempt_failure(core: CoalitionCore, version: Version, attempt: Attempt) -> None:
    """Sign that a version's file wasn't sent. If that can't be signed, reports show the attempt as unconfirmed."""
    for coalition, record in list_records_across_coalitions(core, version):
        if find_delivery(coalition, record):
            continue
        observations = _list_observations(coalition, record)
        if not observations:
            # The file never passed its last check, so there is no start to end.
            sign_observation(coalition, record, FAILURE_CLAIM, _save_details(coalition, attempt))
        for start in list_open_starts(observations):
            sign_observation(coalition, record, FAILURE_CLAIM, start.shown)


def find_started_attempt(core: CoalitionCore, version: Version) -> DeliveryAttempt | None:
    """Return the details of a version's attempt that hasn't failed or, if there is none, of one that has."""
    observations = _list_observations(core, version)
    for observation in list_open_starts(observations) or observations:
        if (row := core.store.find(SignedDetailsRow, observation.shown)) is not None:
            return read_attempt(observation, row.details)
    return None


def _list_observations(core: CoalitionCore, version: Version) -> list[Observation]:
    """Return the starts and failures that this organization's node has signed about a version."""
    records = filter_by_body_type(Observation, core.record_set.list_by_subject(version.id))
    own = (record.body for record in records if (record.member, record.role) == (version.member, "node"))
    return [body for body in own if body.claim in ATTEMPT_CLAIMS]


def _save_details(core: CoalitionCore, attempt: Attempt) -> bytes:
    """Save an attempt's details under a new salt, and return their digest."""
    names = {each.entry.key: each.entry.name for each in list_recipients(core)}
    details = DeliveryAttempt(
        secrets.token_bytes(SALT_BYTES),
        attempt.destination,
        attempt.recipient,
        names.get(attempt.recipient, ""),
    )
    digest = details.compute_digest()
    core.store.save(SignedDetailsRow(digest, encode(details)))
    return digest


def sign_observation(core: CoalitionCore, version: Version, claim: str, digest: bytes | None) -> bytes | None:
    """Sign and durably store an observation about a version, and return its ID if the coalition accepted it."""
    record = core.identity.signing_identity.create_record(
        "observation",
        Observation(NO_SALT, claim, shown=digest),
        core.clock.now(),
        subject=(version.id,),
        outcome="observed",
    )
    is_admitted = core.admit_records([record], own=True, notify=False, durable=True).admitted
    return record.id if is_admitted else None
