"""Tells a step which of its inputs lack a class that a column of the same name has in another input or the output.

Voters match columns by name alone. If `users.name` is personal, `groups.name as group_name` would therefore become
personal in any model that joins the two. The intent leaves out such a source (see
`node/intents/drafting/column_annotations.py`), and this module lets the step confirm that from the permit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Final

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    get_policy_column_classes,
    unpack_column_classes,
)
from comity.node.client.step_schemas import ClassifiedColumnKeys, PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Claim, Intent, MaterializationRecord
from comity.protocol.decision_inputs.column_classes import KEY_BYTES, ClassifiedColumns

INPUT_VERSIONS_MAX: Final = 256
"""The number of an output's input versions above which they aren't loaded. Its sources then match by name alone."""


def collect_classified_keys(
    governance: Governance, asset: str, entries: Sequence[ClassifiedColumns] = ()
) -> set[bytes]:
    """Return the keys of the columns that have any class, according to an asset's state or to the policy."""
    recorded = unpack_column_classes(governance, entries)
    return set[bytes]().union(*recorded.values(), *get_policy_column_classes(governance, asset).values())


def add_unclassified_inputs(
    core: CoalitionCore, intent: Intent, claims: Sequence[Claim], outputs: list[PermittedOutput]
) -> list[PermittedOutput]:
    """Set `ClassifiedColumnKeys.absent` for each output that declares no columns."""
    if (governance := core.record_set.get_governance()) is None:
        return outputs
    states = {claim.index: claim.state.column_classes for claim in claims}

    @cache
    def get_keys(asset: str, entries: tuple[ClassifiedColumns, ...]) -> set[bytes]:
        return collect_classified_keys(governance, asset, entries)

    classed = {output.asset: output.classed for output in outputs}
    groups = [group for index, group in enumerate(intent.classes) if index in states and not group.columns]
    # The groups of a partitioned asset can have different inputs.
    counts = defaultdict[str, int](int)
    for group in intent.classes:
        counts[group.asset] += 1
    for group in groups:
        ids = group.collect_input_ids()
        if counts[group.asset] > 1 or len(ids) + len(group.parents) > INPUT_VERSIONS_MAX:
            continue
        by_input = defaultdict[str, set[bytes]](set)
        for index in group.parents:
            asset = intent.classes[index].asset
            by_input[asset] |= get_keys(asset, states[index]) if index in states else {ALL_COLUMNS_KEY}
        for version in core.record_set.get_all(ids, MaterializationRecord):
            state = version.header.governance
            asset = version.body.asset
            by_input[asset] |= get_keys(asset, state.column_classes) if state else {ALL_COLUMNS_KEY}
        own = get_keys(group.asset, ())
        classed[group.asset] = [_mark_absent(each, by_input, own) for each in classed.get(group.asset, ())]
    return [replace(output, classed=classed[output.asset]) for output in outputs]


def _mark_absent(
    entry: ClassifiedColumnKeys, by_input: dict[str, set[bytes]], own: set[bytes]
) -> ClassifiedColumnKeys:
    joined = bytes.fromhex(entry.read)
    read = {joined[at : at + KEY_BYTES] for at in range(0, len(joined), KEY_BYTES)} - own
    absent: dict[str, str] = {}
    for asset, keys in by_input.items():
        if ALL_COLUMNS_KEY not in keys and (missing := read - keys):
            absent[asset] = b"".join(sorted(missing)).hex()
    return replace(entry, absent=absent)
