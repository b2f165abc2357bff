"""Identifies control changes, which are records of events that affect the auditing of a node.

The events are starting a new log, losing records, changing audit mode, and pruning. Each is a record of kind
`observation` that is stored only in the node's own log. The header's `subject` field contains a hash of the event type
(`claim`), so a reader can recognize a control change from the header alone.

Spec: docs/spec/logs.md section 5.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias, get_args

from comity.protocol.bodies.outcome import Parameter
from comity.protocol.serialization.identifiers import Timestamp, matches_type, sha256

ControlClaim: TypeAlias = Literal["log_begins", "records_lost", "audit_mode", "pruned"]
"""The possible values of `claim` in a control change record."""


def compute_control_subject(claim: ControlClaim) -> bytes:
    return sha256(f"comity control {claim}".encode())


CONTROL_CLAIMS_BY_SUBJECT: Final[dict[bytes, ControlClaim]] = {
    compute_control_subject(claim): claim for claim in get_args(ControlClaim)
}
"""The claim of each kind of control change, keyed by the subject in its record's header."""


def get_int_parameter(parameters: Mapping[str, Parameter], name: str) -> int:
    """Return a count or timestamp from a record's parameters, or 0 if it is missing or invalid."""
    value = parameters.get(name)
    return value if isinstance(value, int) and matches_type(value, Timestamp) else 0
