"""Signs and reads the node's records of control: a log's beginning, lost records, audit mode, pruning."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.store.queries import Store
from comity.protocol.bodies.control_changes import ControlClaim, control_subject
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.serialization.envelope import SignedRecord


def write_control(
    store: Store, author: SigningIdentity, now: int, claim: ControlClaim, parameters: Mapping[str, Parameter]
) -> SignedRecord:
    """Sign a change of control, and append it to the log. It is on disk when this returns."""
    body = Observation(salt=NO_SALT, claim=claim, parameters=dict(parameters))
    # The number tells equal statements of one second apart.
    record = author.write(
        "observation",
        body,
        now,
        subject=(control_subject(claim),),
        outcome="observed",
        number=store.leaf_count(),
    )
    store.put([record], own=True, durable=True)
    return record


def controls(store: Store, claim: ControlClaim) -> list[Observation]:
    """The changes of control of one claim that this node has signed, the oldest first."""
    return [body for _, _, body in placed_controls(store, claim)]


def placed_controls(store: Store, claim: ControlClaim) -> Iterator[tuple[int, int, Observation]]:
    """As `controls`, each after its place in the store and its time."""
    after = 0
    while page := store.filed(control_subject(claim), after):
        for record in page:
            header, body = record.read_header(), record.read(Observation)
            if header and header.key in store.node_keys and body and body.claim == claim:
                yield record.place, header.at, body
        after = page[-1].place
