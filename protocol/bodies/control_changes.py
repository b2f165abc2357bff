"""Names the records in which a node states a change of control: a new log, lost records, audit mode, or pruning.

Each is an `observation` that only the node's own log holds.
The subject of such a record stands for its claim. So its header alone shows a reader that the record matters.

Spec: docs/spec/logs.md section 5.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias, get_args

from comity.protocol.bodies.outcome import Parameter
from comity.protocol.serialization.identifiers import Timestamp, matches_type, sha256

ControlClaim: TypeAlias = Literal["log_begins", "records_lost", "audit_mode", "pruned"]
"""The claims of these records."""


def compute_control_subject(claim: ControlClaim) -> bytes:
    return sha256(f"comity control {claim}".encode())


CONTROL_CLAIMS_BY_SUBJECT: Final[dict[bytes, ControlClaim]] = {
    compute_control_subject(claim): claim for claim in get_args(ControlClaim)
}
"""The claims, by their subjects."""


def get_int_parameter(parameters: Mapping[str, Parameter], name: str) -> int:
    """A count or a time among the parameters of a record; 0 if it has none."""
    value = parameters.get(name)
    return value if isinstance(value, int) and matches_type(value, Timestamp) else 0
