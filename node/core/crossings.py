"""Finds a step's intents in all of a node's coalitions, and the inputs that come from another coalition.

An intent refers to an input from another coalition by its *origin*, an opaque ID. Only the writer's node can resolve an
origin to asset versions.

Spec: docs/spec/crossing.md sections 2 and 3.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.node.core.coalitions import BaseCore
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


def list_linked_intents[C: BaseCore](core: C, intent: bytes) -> list[tuple[C, bytes]]:
    """Given one of a step's intents, list all of that step's intents, starting with the step's first intent.

    A step has one intent in each coalition that votes on the step. Each item is a pair of the coalition's core (the
    object that manages its records) and the intent's ID.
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
    """Return the asset versions that one of this node's intents reads from other coalitions.

    Each version is given as a *slot*: its writer, asset, partition, and version number. The slots are keyed by
    *origin*, the opaque ID by which the intent refers to the input.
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
    """Yield `(origin, slot)` for each input that a version of this organization read from another coalition.

    The origin is the opaque ID by which the version's intent refers to the input. The slot is the input's writer,
    asset, partition, and version number.
    """
    origins = _get_crossing_origins(core, version)
    if origins:
        for origin, slots in get_crossing_slots(core, version.body.intent).items():
            yield from ((origin, slot) for slot in slots if origin in origins)


def find_lost_origin(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """Detect whether the node can no longer tell which inputs a version read from other coalitions.

    The version's intent refers to each such input by an opaque ID, called an *origin*. The node stores a mapping from
    origins to input versions, but restoring a backup or pruning the store can lose that mapping. Only this
    organization's versions are checked.

    Returns:
        `None` if nothing was lost. The lost origin, if there is exactly one. `b""` if several origins were lost, or if
            the intent itself is gone.
    """
    if version.member == core.identity.member and core.record_set.get(version.body.intent) is None:
        return b""
    origins = _get_crossing_origins(core, version)
    if not origins or get_crossing_slots(core, version.body.intent):
        return None
    return origins.pop() if len(origins) == 1 else b""


def find_retained_rows_source(core: BaseCore, version: VerifiedRecord[MaterializationRecord]) -> bytes | None:
    """Return the ID of a table's previous version, if the write that created `version` may have kept older rows.

    The result is `None` in any of these cases:

    - The write can't have kept any rows of the previous version.
    - Another organization wrote `version`.
    - No filter list was applied to the data in `version`.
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
    """Compute the key under which one coalition's store indexes an input version from another coalition."""
    return sha256(encode([coalition, sha256(encode(list(slot)))]))
