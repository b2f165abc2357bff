"""Looks up the classes that an asset's columns have under the active policies and in its latest records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from comity.attestation.evaluation.inherited_classes import Label, get_column_labels
from comity.node.client.column_schemas import ColumnClassesRequest, ColumnClassesResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import require_governance, resolve_asset_id
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


def find_column_classes(core: CoalitionCore, request: ColumnClassesRequest) -> ColumnClassesResponse:
    """Return the classes of the requested columns, and of those that a policy or record lists, in all coalitions."""
    if len(request.columns) > COLUMNS_MAX:
        raise RequestRefusedError("form_invalid", f"Specify at most {COLUMNS_MAX:,} columns.", 422)
    asset = resolve_asset_id(core, request.asset)
    requested = set(map(escape_column_name, request.columns))
    by_coalition: list[set[tuple[str, str]]] = []
    recorded = set[tuple[str, str]]()
    has_partners = False
    is_recorded = False
    plain_by_policy: list[set[str]] = []
    for coalition in core.coalitions.list_active_cores():
        governance = require_governance(coalition)
        heads = {head.actuation for head in list_effective_heads(coalition, asset)}
        is_recorded |= bool(heads)
        states = {
            (version.header.governance.column_classes, version.body.content.columns)
            for version in coalition.record_set.get_all(heads, MaterializationRecord)
            if version.header.governance
        }
        for entries, columns in states:
            recorded |= _flatten(get_column_labels(governance, entries, columns or requested, asset))
        if not governance.is_governed(asset):
            continue
        has_partners |= not coalition.is_sole_member
        assigned = _flatten(get_column_labels(governance, (), requested, asset))
        for rule in governance.list_asset_rules(asset):
            plain_by_policy.append({column.name for column in rule.columns if column.column_class == PLAIN})
            assigned.update((column.name, column.column_class) for column in rule.list_column_classes())
        by_coalition.append(assigned)
    plain = set[str]().union(*plain_by_policy).intersection(*plain_by_policy)
    anywhere = set[tuple[str, str]]().union(*by_coalition)
    return ColumnClassesResponse(
        classes=_group_by_column(anywhere | recorded),
        assigned=_group_by_column(anywhere.intersection(*by_coalition)),
        plain=sorted(map(unescape_column_name, plain)),
        must_hide_sources=has_partners and core.coalitions.has_multiple,
        is_recorded=is_recorded,
    )


def _flatten(labels: Mapping[str, Iterable[Label]]) -> set[tuple[str, str]]:
    return {(name, column_class) for name in labels for column_class, _ in labels[name]}


def _group_by_column(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    classes: dict[str, list[str]] = {}
    for name, column_class in sorted(pairs):
        if column_class != PLAIN:
            classes.setdefault(unescape_column_name(name), []).append(column_class)
    return classes
