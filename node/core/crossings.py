"""Finds a step's intents across all of a node's coalitions, and their inputs from other coalitions.

An intent refers to cross-coalition inputs by an *origin*, an opaque ID that only the writer's node can resolve to
versions.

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
    """List all intents of the same step as `intent`, starting with the first, each paired with its coalition's core.

    A step has one intent in each coalition that decides on it.
    """
    if not core.coalitions.has_multiple:
        # With one coalition there can be no linked intents, so each request saves a read from the store.
        return [(core, intent)]
    core = core.coalitions.find_core_with_record(intent, core)
    ids = map(bytes.fromhex, load_intent_state(core, intent).together_with)
    return [(core.coalitions.find_core_with_record(linked, core), linked) for linked in ids] or [
        (core, intent)
    ]


def get_crossing_slots(core: BaseCore, intent: bytes) -> dict[bytes, list[VersionSlot]]:
    """Return the version slots of the cross-coalition inputs of one of this node's intents, keyed by origin.

    An origin is the opaque ID by which the intent refers to such an input.
    """
    intent_record = core.record_set.get(intent, Intent)
    if intent_record is None or not any(group.crossings for group in intent_record.body.classes):
        return {}
    return {bytes.fromhex(origin): slots for origin, slots in load_intent_state(core, intent).crossed.items()}


def _get_crossing_origins(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> set[bytes]:
    """Return the opaque IDs (origins) of the cross-coalition inputs of one of this organization's versions."""
    is_own = version.member == core.identity.member
    intent = core.record_set.get(version.body.intent, Intent) if is_own else None
    groups = (group for group in intent.body.classes if group.asset == version.body.asset) if intent else ()
    return {crossing.origin for group in groups for crossing in group.crossings}


def iter_cross_coalition_inputs(
    core: BaseCore, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[tuple[bytes, VersionSlot]]:
    """Yield `(origin, slot)` for each input from another coalition to one of this organization's versions.

    The origin is the opaque ID by which the version's intent refers to the input.
    """
    origins = _get_crossing_origins(core, version)
    if origins:
        for origin, slots in get_crossing_slots(core, version.body.intent).items():
            yield from ((origin, slot) for slot in slots if origin in origins)


def find_lost_origin(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """Return the origin ID of a version's cross-coalition inputs, if a restore or pruning has lost track of them.

    Only this organization's versions are checked. Returns `None` if nothing was lost, and empty bytes if there are
    several origins or the intent itself is gone.
    """
    if version.member == core.identity.member and core.record_set.get(version.body.intent) is None:
        return b""
    origins = _get_crossing_origins(core, version)
    if not origins or get_crossing_slots(core, version.body.intent):
        return None
    return origins.pop() if len(origins) == 1 else b""


def find_retained_rows_source(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """Return the ID of the previous version of a table if `version` may still contain its rows, or `None`.

    This applies only to this organization's versions, and only if a filter list was applied to their data.
    """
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
    """Compute the key that represents another coalition's version as an input in the store of `coalition`."""
    return sha256(encode([coalition, sha256(encode(list(slot)))]))
