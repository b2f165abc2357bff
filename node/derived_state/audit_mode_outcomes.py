"""Reads what the node has stored about how steps in audit mode would have been decided."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

import msgspec

from comity.attestation.evaluation.inherited_classes import ALL_COLUMNS_KEY, unpack_column_classes
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import ObservationRow
from comity.protocol.decision_inputs.column_classes import PERSONAL, compute_matching_keys
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.serialization.encoding import decode, encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import escape_column_name

ALIVE: Final = "alive"
GAP: Final = "gap"
UNGOVERNED: Final = "ungoverned"
"""The outcome for an asset that no policy covers."""


class AuditModeOutcome(msgspec.Struct, frozen=True):
    """A count of how often a step in audit mode would have had one outcome, for one asset and one reason.

    Attributes:
        cause: the reason for the outcome. Its code is empty if everything would have been permitted.
        inputs: the step's governed inputs that are in audit mode.
        of_others: the subset of `inputs` that the step reads only to produce its other assets.
        beside: the inputs that were materialized in the same run.
        read: all inputs of the step.
        hint: advice for the user, if neither the policy nor the cause's help page explains what to do.
        partitions: the total number of partitions that were materialized across all runs.
        since: when this outcome was first seen, as a Unix timestamp in seconds.
        noted: the exact time of the latest run. All of an asset's outcomes from one run have the same value.
        state: the owners, classes, and restrictions that the asset would have had, in encoded form.
        policy: the digest of the policies that the step was evaluated against (see `compute_active_policy_digest`).
        own_store: whether the project saves the asset with its own storage code. In that case, a table that already
            exists retains its old columns.
        unclassed: the declared columns that no policy lists and that have not inherited a class.
        contacts: the columns whose values look personal, each mapped to the kind of its values.
        newest_run: the digest of the latest run's ID, used to recognize a retry of that run after the node restarts.
        is_reported: whether the step predicted this refusal, because the node can't.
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
    is_reported: bool = False

    @property
    def reason_key(self) -> str:
        """A key that identifies the outcome and its reason, regardless of the partition or version concerned."""
        column = self.cause.parameters.get("column", "")
        return f"{self.outcome} {self.cause.rule} {self.cause.code} {column}".rstrip()


def decode_audit_mode_outcome(row: ObservationRow) -> AuditModeOutcome:
    """Decode the outcome that is stored in an audit mode database row.

    Raises:
        `StoreError`: if the row is corrupted.
    """
    try:
        return msgspec.json.decode(row.state, type=AuditModeOutcome)
    except msgspec.DecodeError as exc:
        raise StoreError(f"The audit mode entry for {row.asset!r:.80} is corrupted in the store.") from exc


def compute_active_policy_digest(core: CoalitionCore) -> str:
    """Compute a digest that identifies the active taxonomy and policies. If it changes, decisions may change too."""
    epoch = core.record_set.epoch.body
    return sha256(encode([epoch.taxonomy, *epoch.policies])).hex()


def get_predicted_governance_state(core: CoalitionCore, asset: str) -> GovernanceState | None:
    """Return the owners, classes, and restrictions that an asset in audit mode would have under enforcement.

    Returns `None` if the asset has not been materialized yet.
    """
    if core.read_audit_mode().covers(asset):
        outcomes = map(decode_audit_mode_outcome, core.store.list_observations(asset))
        for outcome in sorted(outcomes, key=lambda each: each.noted, reverse=True):
            if state := outcome.state:
                with contextlib.suppress(DecodeError):
                    return decode(state, GovernanceState, BODY_BYTES_MAX)
    return None


def predict_personal_columns(core: CoalitionCore, asset: str, columns: Iterable[str]) -> set[str]:
    """Return the names in `columns` that would have the class `personal` in an asset that is in audit mode."""
    governance = core.record_set.get_governance()
    state = get_predicted_governance_state(core, asset)
    if governance is None or state is None:
        return set()
    classified = unpack_column_classes(governance, state.column_classes)
    keys = set[bytes]().union(*(keys for label, keys in classified.items() if label[0] == PERSONAL))
    return {
        name for name in columns if keys & {ALL_COLUMNS_KEY, *compute_matching_keys(escape_column_name(name))}
    }
