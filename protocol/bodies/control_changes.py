"""Identifies the records of events that affect the auditing of a node, which are called control changes.

There are four such events: the node starts a new log, loses records, changes audit mode, or prunes its store. Each
event is saved as a signed statement (a record of kind `observation`), only in the node's own log. The `subject` field
of the record's header contains a hash of the event's type, so a reader can recognize these records without decoding
their bodies.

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
