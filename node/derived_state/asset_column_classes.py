"""Looks up the classes that an asset's columns have under the active policies and in its latest records."""

from __future__ import annotations

from collections import defaultdict

from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.node.client.column_schemas import ColumnClassesRequest, ColumnClassesResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PLAIN, WILDCARD
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


def find_column_classes(core: CoalitionCore, request: ColumnClassesRequest) -> ColumnClassesResponse:
    """Return the classes of the requested columns, and of those that a policy or record lists, in all coalitions."""
    if len(request.columns) > COLUMNS_MAX:
        raise RequestRefusedError("form_invalid", f"Specify at most {COLUMNS_MAX:,} columns.", 422)
    asset, requested = resolve_asset_id(core, request.asset), set(map(escape_column_name, request.columns))
    assigned, recorded = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
    plain_by_policy: list[set[str]] = []
    for coalition in core.coalitions.list_active_cores():
        governance = require_governance(coalition)
        heads = {head.actuation for head in list_effective_heads(coalition, asset)}
        states = {
            (version.header.governance.column_classes, version.body.content.columns)
            for version in coalition.record_set.get_all(heads, MaterializationRecord)
            if version.header.governance
        }
        for entries, columns in states:
            for name, labels in get_column_labels(governance, entries, columns or requested, asset).items():
                recorded[name].update(label for label, _ in labels)
        for name, labels in get_column_labels(governance, (), requested, asset).items():
            assigned[name].update(label for label, _ in labels)
        for rule in governance.list_asset_rules(asset):
            plain_by_policy.append({column.name for column in rule.columns if column.column_class == PLAIN})
            for column in rule.list_column_classes():
                if column.column_class != PLAIN and not column.name.startswith(WILDCARD):
                    assigned[column.name].add(column.column_class)
    plain = set[str]().union(*plain_by_policy).intersection(*plain_by_policy)
    return ColumnClassesResponse(
        assigned={
            unescape_column_name(name): sorted(classes) for name, classes in assigned.items() if classes
        },
        recorded={
            unescape_column_name(name): sorted(classes) for name, classes in recorded.items() if classes
        },
        plain=sorted(map(unescape_column_name, plain)),
    )
