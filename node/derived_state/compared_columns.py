"""Lists the classified input columns that a permitted step compares with its outputs to detect copied columns.

Spec: docs/spec/lineage.md section 6.1.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    Label,
    find_plain_column_keys,
    get_pattern_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.owners import find_applicable_transitions, find_class_waivers
from comity.node.client.column_schemas import ANY_INPUT, REPLACED, ColumnCopy, ComparedClass, ComparedColumns
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents, load_intent_state
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.record_limits import format_upgrade_hint
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.step_responses import get_tracked_intent
from comity.node.derived_state.undeclared_columns import compute_column_classes
from comity.protocol.bodies.execution import Intent, Permit, Transition, VoteRequest
from comity.protocol.decision_inputs.column_classes import compute_column_key, compute_matching_keys
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, resolve_obligation_columns
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

RECENT_INTENTS_MAX: Final = 16
"""The number of an asset's recent intents to search for column copies. Parallel and refused runs report none."""


def collect_columns_to_compare(core: CoalitionCore, intent: bytes) -> ComparedColumns:
    """Return the classified input columns that a step must compare with each permitted output to detect copies.

    All coalitions that decide on the step are included.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the intent is unknown.
    """
    linked = list_linked_intents(core, intent)
    classes = defaultdict[str, list[ComparedClass]](list)
    tables = set[tuple[str, tuple[str, ...]]]()
    for coalition, intent_id in linked:
        tracked = get_tracked_intent(coalition, intent_id)
        # A permit that has expired or was withdrawn since the step started still identifies the relevant columns.
        if tracked.permit is None:
            continue
        outputs = list_permitted_groups(tracked.intent.body, tracked.permit.body.claims)
        inputs = iter_permitted_inputs(coalition, tracked.intent, outputs)
        tables.update((version.body.asset, version.body.content.columns) for _, version in inputs)
        for output in outputs:
            for compared in _iter_classes_to_compare(coalition, tracked.intent, tracked.permit.body, output):
                classes[output.group.asset].append(compared)
    is_in_inputs = any(
        _may_have_class_column(*table, compared) for table in tables for compared in chain(*classes.values())
    )
    earlier: list[ColumnCopy] = []
    if is_in_inputs:
        for asset in classes:
            for linked_core, _ in linked:
                earlier.extend(_find_latest_column_copies(linked_core, asset))
    return ComparedColumns(dict(classes), is_in_inputs, earlier)


def _find_latest_column_copies(core: CoalitionCore, asset: str) -> list[ColumnCopy]:
    for intent in core.store.find_intent_ids(
        core.coalition, asset=asset, member=core.identity.member, limit=RECENT_INTENTS_MAX, by_arrival=True
    ):
        if copies := [copy for copy in load_intent_state(core, intent).column_copies if copy.asset == asset]:
            return copies
    return []


def _may_have_class_column(asset: str, columns: Sequence[str], compared: ComparedClass) -> bool:
    """Check whether a step's input may contain a column of a given class.

    If so, the step must check its outputs for copies of that column. If the input's materialization record lists no
    columns, the input is assumed to contain every column that is known to have the class.
    """
    keys = {bytes.fromhex(key) for name in (ANY_INPUT, asset) for key in compared.read.get(name, ())}
    return any(keys & compute_matching_keys(name) for name in columns) if columns else bool(keys)


def _iter_classes_to_compare(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: Permit, output: PermittedGroup
) -> Iterator[ComparedClass]:
    governance = require_governance(core)
    asset = output.group.asset
    upgrade = format_upgrade_hint(core.name) if governance.edition < Edition.FIFTH else ""
    classified = defaultdict[str, set[bytes]](set)
    for (name, _), keys in unpack_column_classes(governance, output.claim.state.column_classes).items():
        classified[name] |= keys
    for label, keys_read in sorted(_collect_inheritable_classes(core, intent, permit, output).items()):
        settled = classified[label[0]] | find_plain_column_keys(governance, asset, label)
        if ALL_COLUMNS_KEY not in settled:
            by_input = {name: _to_sorted_hex(keys) for name, keys in keys_read.items()}
            yield ComparedClass(label[0], by_input, _to_sorted_hex(settled), upgrade)
    replaced = set[bytes]()
    for obligation in output.claim.obligations:
        if obligation.code in REPLACEMENTS:
            columns = resolve_obligation_columns(obligation.parameters)
            replaced.update(compute_column_key(escape_column_name(column)) for column in columns)
    if replaced:
        plain = _to_sorted_hex(find_plain_column_keys(governance, asset, (REPLACED, asset)))
        yield ComparedClass(
            REPLACED, {ANY_INPUT: _to_sorted_hex(replaced)}, _to_sorted_hex(replaced), upgrade, plain
        )


def _collect_inheritable_classes(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: Permit, output: PermittedGroup
) -> dict[Label, dict[str, set[bytes]]]:
    """Return the classified input columns whose classes an output's columns could inherit.

    The result has the form `{class: {input asset: column keys}}`, where a column's key is a hash of its name.
    """
    governance = require_governance(core)
    asset = output.group.asset
    keys_read = {
        label: {ANY_INPUT: keys} for label, keys in get_pattern_column_classes(governance, asset).items()
    }
    waiving = _find_waiving_owners(core, governance, intent.body, permit, asset)
    # Deduplicate the inputs, because an asset's partitions are mostly identical in these respects.
    distinct_inputs = {
        (version_core, version.body.asset, version.body.content.columns, state.column_classes): version
        for version_core, version in iter_permitted_inputs(core, intent, [output])
        if (state := version.header.governance) is not None
        if not waiving.issuperset(state.owners)
    }
    for (version_core, name, *_), version in distinct_inputs.items():
        for (column_class, origin), keys in compute_column_classes(version_core, version).items():
            label = column_class, origin if version_core is core else ""
            keys_read.setdefault(label, {}).setdefault(name, set()).update(keys)
    return keys_read


def _find_waiving_owners(
    core: CoalitionCore, governance: Governance, intent: Intent, permit: Permit, asset: str
) -> set[str]:
    """Return the owners that have waived their data's column classes for a step's output.

    The output inherits no column classes from data that belongs only to these owners.
    """
    dependency_ids: list[bytes] = []
    for vote_request in core.record_set.get_all([permit.ask], VoteRequest):
        dependency_ids.extend(vote_request.body.relied)
    transitions = {record.id: record for record in core.record_set.get_all(dependency_ids, Transition)}
    active_transitions = find_applicable_transitions(
        asset, intent.purpose, transitions, governance.epoch, permit.t
    )
    return find_class_waivers(active_transitions, governance.edition)


def _to_sorted_hex(keys: Iterable[bytes]) -> list[str]:
    return sorted(key.hex() for key in keys)
