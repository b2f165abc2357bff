"""Collects the column names that have a class in a table's lineage, to match them with the table's nested fields.

A version passes on only the classes of its top-level columns. If a step moves `email` into a struct, the class of that
name is therefore found only further upstream.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from comity.attestation.evaluation import inherited_classes
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.intents.drafting.deciding_coalitions import InputVersion
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import compute_exemption_key


def collect_upstream_classes(asset: str, versions: Iterable[InputVersion]) -> list[tuple[str, str]]:
    """Return each class in the lineage of an asset's versions, with the hex keys of the names that have the class.

    Names that the policy declares `plain` in `asset` are exempt.
    """
    ids = defaultdict[CoalitionCore, list[bytes]](list)
    for version in versions:
        for core, record in version.records.items():
            ids[core].append(record.id)
    classes: set[tuple[str, str]] = set()
    for core, own_ids in ids.items():
        governance = require_governance(core)
        exempt = inherited_classes.list_exempt_columns(governance, asset)
        for label, keys in _collect_labels(core, asset, own_ids).items():
            keys.difference_update(inherited_classes.find_plain_column_keys(governance, asset, label))
            keys.update(compute_exemption_key(asset, name) for name in exempt)
            classes.add((label[0], b"".join(sorted(keys)).hex()))
    return sorted(classes)


def _collect_labels(core: CoalitionCore, asset: str, ids: list[bytes]) -> inherited_classes.ColumnsByLabel:
    """Walk the lineage that this node has, following the inputs of only one version of each upstream asset."""
    governance = require_governance(core)
    labels: inherited_classes.ColumnsByLabel = defaultdict(set)
    pending = core.record_set.get_all(ids, MaterializationRecord)
    visited = {asset}
    while pending:
        record = pending.pop()
        state = record.header.governance
        found = [inherited_classes.unpack_column_classes(governance, state.column_classes if state else ())]
        for source in core.record_set.get_all(record.body.inputs, MaterializationRecord):
            if source.body.asset not in visited:
                visited.add(source.body.asset)
                pending.append(source)
                found.append(inherited_classes.get_policy_column_classes(governance, source.body.asset))
        for keys_by_label in found:
            for label, keys in keys_by_label.items():
                labels[label] |= keys
    return labels
