"""Lists the classed input columns that a permitted step compares with its outputs, to find copies of columns.

Spec: docs/spec/lineage.md section 6.1.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from comity.attestation.evaluation.claims import PermittedGroup, permitted_classes
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import EVERY, Label, naming, plain_keys, unpacked
from comity.attestation.evaluation.owners import transitions_for
from comity.node.client.column_schemas import ANY_INPUT, REPLACED, ColumnCopy, ComparedClass, ComparedColumns
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import state_of, together
from comity.node.derived_state.assets import governance_in
from comity.node.derived_state.record_limits import upgrade_hint
from comity.node.derived_state.sealing import inputs_permitted
from comity.node.derived_state.step_responses import tracked_intent
from comity.node.derived_state.undeclared_columns import classes_of_version
from comity.protocol.bodies.execution import Intent, Permit, Transition, VoteRequest
from comity.protocol.decision_inputs.column_classes import column_key, keys_of
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, columns_of
from comity.protocol.serialization.name_escaping import column_spelled
from comity.protocol.serialization.verified import VerifiedRecord

RECENT_INTENTS: Final = 16
"""Intents for an asset among which its copies are looked up. Runs in parallel, and refused ones, name none."""


def compared_columns(core: CoalitionCore, intent: bytes) -> ComparedColumns:
    """The classes of each permitted output, in all coalitions of a step. Raises: Refused: `not_found`."""
    linked, classes = together(core, intent), defaultdict[str, list[ComparedClass]](list)
    tables = set[tuple[str, tuple[str, ...]]]()
    for coalition, intent_id in linked:
        tracked = tracked_intent(coalition, intent_id)
        # A permit that has lapsed or was withdrawn since the start still says which columns matter.
        if tracked.permit is None:
            continue
        outputs = permitted_classes(tracked.intent.body, tracked.permit.body.claims)
        inputs = inputs_permitted(coalition, tracked.intent, outputs)
        tables.update((version.body.asset, version.body.content.columns) for _, version in inputs)
        for output in outputs:
            for compared in _compared_classes(coalition, tracked.intent, tracked.permit.body, output):
                classes[output.group.asset].append(compared)
    is_in_inputs = any(
        _may_have(*table, compared) for table in tables for compared in chain(*classes.values())
    )
    assets = classes if is_in_inputs else ()
    earlier = [copy for asset in assets for coalition, _ in linked for copy in _last_copies(coalition, asset)]
    return ComparedColumns(dict(classes), is_in_inputs, earlier)


def _last_copies(core: CoalitionCore, asset: str) -> list[ColumnCopy]:
    for intent in core.store.asking(
        core.coalition, asset=asset, member=core.identity.member, limit=RECENT_INTENTS, by_arrival=True
    ):
        if copies := [copy for copy in state_of(core, intent).column_copies if copy.asset == asset]:
            return copies
    return []


def _may_have(asset: str, columns: Sequence[str], compared: ComparedClass) -> bool:
    """Whether an input may have a column of a class. Its record may name no columns."""
    keys = {bytes.fromhex(key) for name in (ANY_INPUT, asset) for key in compared.read.get(name, ())}
    return any(keys & keys_of(name) for name in columns) if columns else bool(keys)


def _compared_classes(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: Permit, output: PermittedGroup
) -> Iterator[ComparedClass]:
    governance, asset = governance_in(core), output.group.asset
    upgrade = upgrade_hint(core.name) if governance.edition < Edition.FIFTH else ""
    classed = defaultdict[str, set[bytes]](set)
    for (name, _), keys in unpacked(governance, output.claim.state.column_classes).items():
        classed[name] |= keys
    for label, read in sorted(_classes_read(core, intent, permit, output).items()):
        settled = classed[label[0]] | plain_keys(governance, asset, label)
        if EVERY not in settled:
            by_input = {name: _in_hex(keys) for name, keys in read.items()}
            yield ComparedClass(label[0], by_input, _in_hex(settled), upgrade)
    replacements = (term for term in output.claim.obligations if term.code in REPLACEMENTS)
    replaced = {
        column_key(column_spelled(name)) for term in replacements for name in columns_of(term.parameters)
    }
    if replaced:
        plain = _in_hex(plain_keys(governance, asset, (REPLACED, asset)))
        yield ComparedClass(REPLACED, {ANY_INPUT: _in_hex(replaced)}, _in_hex(replaced), upgrade, plain)


def _classes_read(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: Permit, output: PermittedGroup
) -> dict[Label, dict[str, set[bytes]]]:
    """For each class that would follow a declared source: the keys of its columns, by input."""
    governance, asset = governance_in(core), output.group.asset
    read = {label: {ANY_INPUT: keys} for label, keys in naming(governance, asset).items()}
    waiving = _waiving_owners(core, governance, intent.body, permit, asset)
    # The partitions of an asset are mostly alike.
    kinds = {
        (holder, version.body.asset, version.body.content.columns, state.column_classes): version
        for holder, version in inputs_permitted(core, intent, [output])
        if (state := version.header.governance) is not None
        if not waiving.issuperset(state.owners)
    }
    for (holder, name, *_), version in kinds.items():
        for (column_class, origin), keys in classes_of_version(holder, version).items():
            label = column_class, origin if holder is core else ""
            read.setdefault(label, {}).setdefault(name, set()).update(keys)
    return read


def _waiving_owners(
    core: CoalitionCore, governance: Governance, intent: Intent, permit: Permit, asset: str
) -> set[str]:
    """The owners who have waived their consent right over an output. No class follows from their data."""
    relied = (
        record for ask in core.holdings.get_all([permit.ask], VoteRequest) for record in ask.body.relied
    )
    transitions = {record.id: record for record in core.holdings.get_all(list(relied), Transition)}
    in_force = transitions_for(asset, intent.purpose, transitions, governance.epoch, permit.t)
    return {record.member for record in in_force if record.body.type == "release"}


def _in_hex(keys: Iterable[bytes]) -> list[str]:
    return sorted(key.hex() for key in keys)
