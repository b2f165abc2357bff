"""Reads the node's notes on how steps in audit mode would have been decided."""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec

from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import ObservationRow
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.serialization.encoding import decode, encode
from comity.protocol.serialization.identifiers import sha256

ALIVE: Final = "alive"
GAP: Final = "gap"
UNGOVERNED: Final = "ungoverned"
"""The outcome of an asset that no policy covers."""


class AuditModeOutcome(msgspec.Struct, frozen=True):
    """How often a step that makes an asset would have had one outcome for one reason.

    Attributes:
        cause: the reason. If everything would have been permitted, it has no code.
        inputs: the governed inputs of the step that are under observation.
        of_others: those of them that only other assets of the same step are made from.
        beside: the inputs that the same run had made.
        read: all inputs of the step.
        hint: what to do, if neither the policy nor the page of the code says it.
        partitions: the number of partitions that were made, in all runs.
        since: when it was first seen, in whole seconds since 1970.
        noted: the exact time of the newest run. Equal for all reasons of one run.
        state: the governance state that the asset would have had.
        policy: the policy by which it was judged, as `compute_active_policy_digest` names it.
        own_store: whether a store of the project keeps the asset. A table there keeps its columns.
        unclassed: the declared columns that no policy lists, and that no class has reached.
        contacts: the columns whose values look personal, each with the kind of its values.
        newest_run: the digest of the newest run's id, to know its retry after a restart of the node.
    """

    outcome: str
    cause: CodedReason
    needs: list[CodedReason] = []
    inputs: list[str] = []
    of_others: list[str] = []
    beside: list[str] = []
    read: list[str] = []
    hint: str = ""
    partitions: int = 0
    runs: int = 0
    since: int = 0
    noted: float = 0.0
    state: bytes = b""
    policy: str = ""
    own_store: bool = False
    unclassed: list[str] = []
    contacts: dict[str, str] = {}
    newest_run: bytes = b""

    @property
    def reason_key(self) -> str:
        """Equal for equal reasons, whatever partition or version they are about."""
        column = self.cause.parameters.get("column", "")
        return f"{self.outcome} {self.cause.rule} {self.cause.code} {column}".rstrip()


def decode_audit_mode_outcome(row: ObservationRow) -> AuditModeOutcome:
    """The state of an observation.

    Raises:
        StoreError: it is damaged.
    """
    try:
        return msgspec.json.decode(row.state, type=AuditModeOutcome)
    except msgspec.DecodeError as exc:
        raise StoreError(f"The audit mode entry for {row.asset!r:.80} is corrupted in the store.") from exc


def compute_active_policy_digest(core: CoalitionCore) -> str:
    """A name for the taxonomy and the policies in force. Under another name, steps may be judged otherwise."""
    epoch = core.record_set.epoch.body
    return sha256(encode([epoch.taxonomy, *epoch.policies])).hex()


def get_predicted_governance_state(core: CoalitionCore, asset: str) -> GovernanceState | None:
    """The state that an asset under observation would have; None if nothing made it yet."""
    if core.read_audit_mode().covers(asset):
        for row in core.store.list_observations(asset):
            state = decode_audit_mode_outcome(row).state
            if state:
                with contextlib.suppress(DecodeError):
                    return decode(state, GovernanceState, BODY_BYTES_MAX)
    return None
