"""Finds the intents of a step in all of a node's coalitions, and the versions that have crossed into them.

Spec: docs/spec/crossing.md sections 2 and 3.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.core.coalitions import BaseCore, C
from comity.node.core.intent_state import IntentState, decode_intent_state
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord


def load_intent_state(core: BaseCore, intent: bytes) -> IntentState:
    row = core.store.get_intent(intent)
    return decode_intent_state(row.state) if row is not None else IntentState()


def list_linked_intents(core: C, intent: bytes) -> list[tuple[C, bytes]]:
    """All intents of the step of an intent, each with the core of its coalition, beginning with the first."""
    if not core.coalitions.has_multiple:
        # There can be no link, which saves each request a read of the store.
        return [(core, intent)]
    core = core.coalitions.find_core_with_record(intent, core)
    ids = map(bytes.fromhex, load_intent_state(core, intent).together_with)
    return [(core.coalitions.find_core_with_record(linked, core), linked) for linked in ids] or [
        (core, intent)
    ]


def get_crossing_slots(core: BaseCore, intent: bytes) -> dict[bytes, list[VersionSlot]]:
    """The versions behind each origin that an intent of this node names."""
    intent_record = core.record_set.get(intent, Intent)
    if intent_record is None or not any(group.crossings for group in intent_record.body.classes):
        return {}
    return {bytes.fromhex(origin): slots for origin, slots in load_intent_state(core, intent).crossed.items()}


def _get_crossing_origins(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> set[bytes]:
    """The origins of the crossings into a version of this organization."""
    is_own = version.member == core.identity.member
    intent = core.record_set.get(version.body.intent, Intent) if is_own else None
    groups = (group for group in intent.body.classes if group.asset == version.body.asset) if intent else ()
    return {crossing.origin for group in groups for crossing in group.crossings}


def iter_cross_coalition_inputs(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[tuple[bytes, VersionSlot]]:
    """The versions of other coalitions that a version of this organization is made from, each with its origin."""
    origins = _get_crossing_origins(core, version)
    if origins:
        for origin, slots in get_crossing_slots(core, version.body.intent).items():
            yield from ((origin, slot) for slot in slots if origin in origins)


def find_lost_origin(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """The origin of an own version, if a restore or a pruning has lost the versions behind it; otherwise None.

    It is empty if there are several, or if the intent is gone.
    """
    if version.member == core.identity.member and core.record_set.get(version.body.intent) is None:
        return b""
    origins = _get_crossing_origins(core, version)
    if not origins or get_crossing_slots(core, version.body.intent):
        return None
    return origins.pop() if len(origins) == 1 else b""


def find_retained_rows_source(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """The version before an own version of a table that may have kept its rows, if a list was applied to its data."""
    may_keep = version.member == core.identity.member and version.body.content.media_type.endswith(
        OLDER_ROWS_SUFFIX
    )
    state = version.header.governance if may_keep else None
    return (
        version.body.previous
        if state and any(rule.code in LIST_FILTERS for rule in state.restrictions)
        else None
    )


def compute_crossing_key(coalition: bytes, slot: VersionSlot) -> bytes:
    """Stands for a version of another coalition among the inputs in the store of `coalition`."""
    return sha256(encode([coalition, sha256(encode(list(slot)))]))
