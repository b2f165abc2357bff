"""Signs and reads the node's control records: the start of a log, lost records, audit mode, and pruning."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.store.queries import Store
from comity.protocol.bodies.control_changes import ControlClaim, compute_control_subject
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.serialization.envelope import SignedRecord


def write_control_record(
    store: Store,
    identity: SigningIdentity,
    now: int,
    claim: ControlClaim,
    parameters: Mapping[str, Parameter],
) -> SignedRecord:
    """Sign a control record, such as a change to audit mode, and durably append it to the node's log."""
    body = Observation(salt=NO_SALT, claim=claim, parameters=dict(parameters))
    # The number distinguishes identical statements that are made within the same second.
    record = identity.create_record(
        "observation",
        body,
        now,
        subject=(compute_control_subject(claim),),
        outcome="observed",
        number=store.count_leaves(),
    )
    store.put([record], own=True, durable=True)
    return record


def list_control_records(store: Store, claim: ControlClaim) -> list[Observation]:
    """List the bodies of this node's control records of one type, such as `audit_mode`, oldest first."""
    return [body for _, _, body in iter_control_records(store, claim)]


def iter_control_records(store: Store, claim: ControlClaim) -> Iterator[tuple[int, int, Observation]]:
    """Yield `(store position, time, body)` for this node's control records of one type, oldest first.

    Control records document events such as pruning and changes to audit mode.
    """
    after = 0
    while page := store.list_rows_by_subject(compute_control_subject(claim), after):
        for record in page:
            header = record.read_header()
            body = record.read_body(Observation)
            if header and header.key in store.node_keys and body and body.claim == claim:
                yield record.row_number, header.at, body
        after = page[-1].row_number
