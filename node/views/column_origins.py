"""Finds the classes of an output's column and the upstream column that each class came from, for `comity why`."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.evaluation.claims import (
    PermittedGroup,
    find_permitted_partition,
    list_permitted_groups,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    Label,
    get_column_labels,
    get_listed_column_classes,
    get_pattern_column_classes,
    list_exempt_columns,
)
from comity.node.client.column_schemas import ColumnCopy
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.core.heads import list_effective_heads
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup, Permit
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    compute_column_key,
    compute_matching_keys,
    fold_case,
    list_pre_join_names,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import ColumnOrigin, CopiedColumn, InheritanceStep

VERSIONS_MAX: Final = 200
"""The maximum number of upstream versions to search for the column in which a class originated."""
_Path: TypeAlias = "tuple[InheritanceStep, ...]"


def find_column_origins(
    core: CoalitionCore,
    governance: Governance,
    intent: Intent,
    permit: Permit,
    output: PermittedGroup,
    column: str,
) -> list[ColumnOrigin]:
    """Return the classes of a column under a permit, each with the asset and column in which it originated.

    `column` must be spelled as it is in signed records.
    """
    group = output.group
    labels = get_recorded_labels(governance, output, column)
    is_dropped = column in group.columns and column not in output.list_allowed_columns()
    if is_dropped and not _is_listed_by_all_policies(governance, group.asset, column):
        # An output's state omits the declared columns that were dropped.
        labels |= _collect_input_labels(
            core, governance, list_permitted_groups(intent, permit.claims), output, column
        )
    start = _Table(output, intent, permit)
    paths = _find_origin_paths(core, governance, start, column) if labels else {}
    if untraced := {name for name, _ in labels} - {name for name, _ in paths}:
        by_name = _find_origin_paths(core, governance, start, column, by_name=True)
        paths |= {label: path for label, path in by_name.items() if label[0] in untraced}
    origins: list[ColumnOrigin] = []
    for name, asset in sorted(_replace_untraced_patterns(governance, labels, paths)):
        origin: ColumnOrigin = {"data_class": name, "asset": asset, "column": ""}
        if path := paths.get((name, asset)):
            origin["column"] = path[-1]["column"] if path[-1]["asset"] else ""
            origin["path"] = list(path)
        elif path is not None:
            origin["column"] = unescape_column_name(column)
            by_policy = _get_listed_labels(governance, asset, column) | _get_pattern_labels(
                governance, asset, column
            )
            origin["is_from_policy"] = (name, asset) in by_policy
        origins.append(origin)
    return origins


def _replace_untraced_patterns(
    governance: Governance, labels: set[Label], traced: Collection[Label]
) -> set[Label]:
    """Replace the labels that come from the name patterns of assets that aren't known to have a matching column.

    An asset passes on its patterns whatever its columns are, so such a label doesn't identify an origin. It is replaced
    by the traced labels of the same class or, if the class has no other label, by one without an asset. A label whose
    asset didn't fit in a record is replaced in the same way.
    """
    untraced = {
        label
        for label in labels.difference(traced)
        if not label[1] or label in get_pattern_column_classes(governance, label[1])
    }
    classes = {name for name, _ in untraced}
    remaining = (labels - untraced) | {label for label in traced if label[0] in classes}
    return remaining | {(name, "") for name in classes - {name for name, _ in remaining}}


def get_recorded_labels(governance: Governance, output: PermittedGroup, column: str) -> set[Label]:
    """Return the classes that a permit and its policies show for a column, without reading the inputs' records."""
    group = output.group
    labels = _get_direct_labels(governance, group, column)
    if not group.columns or column in output.list_allowed_columns():
        names = [column] if group.columns else [column, *list_pre_join_names(column)]
        labels.update(
            *get_column_labels(
                governance, output.claim.state.column_classes, names, state_asset=group.asset
            ).values()
        )
    return labels


def find_column_spelling(column: str, names: Collection[str]) -> str:
    """Return the name that matches `column` exactly, or else case-insensitively, or an empty string if none does."""
    folded = fold_case(column)
    return column if column in names else next((name for name in names if fold_case(name) == folded), "")


def list_column_copies(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[CopiedColumn]:
    """List the output columns that a step found to be copies of other columns.

    If the original column belongs to another coalition's data, only the node that ran the step can list the copy.
    """
    copies = load_intent_state(core, intent.id).column_copies or [
        ColumnCopy(group.asset, unescape_column_name(note.name), unescape_column_name(source), [])
        for group in intent.body.classes
        for note in group.column_notes
        for source in note.copy_of
    ]
    return [
        {"asset": copy.asset, "column": copy.column, "source": copy.source, "message": copy.describe()}
        for copy in copies
    ]


def _is_listed_by_all_policies(governance: Governance, asset: str, column: str) -> bool:
    """Check whether all policies explicitly list `column` in their entries for `asset`.

    A column that all policies list inherits no classes from upstream columns.
    """
    rules = (bundle.find_asset_rule(asset) for bundle in governance.policies)
    listed = [{entry.name for entry in rule.columns} if rule else set[str]() for rule in rules]
    return all(column in names for names in listed)


def _get_direct_labels(governance: Governance, group: PartitionGroup, column: str) -> set[Label]:
    """Return the classes that a policy or the asset's definition assigns directly to one of the asset's columns."""
    key = compute_column_key(column)
    declared = {
        name for note in group.column_notes if compute_column_key(note.name) == key for name in note.classes
    }
    listed = _get_listed_labels(governance, group.asset, column)
    return listed | {(name, group.asset) for name in declared - {PLAIN}}


def _get_listed_labels(governance: Governance, asset: str, column: str) -> set[Label]:
    key = compute_column_key(column)
    return {label for label, keys in get_listed_column_classes(governance, asset).items() if key in keys}


def _get_pattern_labels(governance: Governance, asset: str, column: str) -> set[Label]:
    """Return the classes that the name patterns in an asset's policy entries assign to one of its columns."""
    if find_column_spelling(column, list_exempt_columns(governance, asset)):
        return set()
    patterns = get_pattern_column_classes(governance, asset)
    keys = compute_matching_keys(column)
    return {label for label, pattern_keys in patterns.items() if not pattern_keys.isdisjoint(keys)}


def _find_source_names(group: PartitionGroup, names: Iterable[str]) -> frozenset[str]:
    """Return the names that the given output columns may have had in the step's input tables."""
    variants = {variant for name in names for variant in (name, *list_pre_join_names(name))}
    keys = set(map(compute_column_key, variants))
    return frozenset(variants).union(
        *(n.sources for n in group.column_notes if compute_column_key(n.name) in keys)
    )


def _collect_input_labels(
    core: CoalitionCore,
    governance: Governance,
    outputs: list[PermittedGroup],
    output: PermittedGroup,
    column: str,
) -> set[Label]:
    if governance.edition < Edition.THIRD:
        return set()
    states = [
        *(
            version.header.governance
            for version in core.record_set.get_all(output.get_input_ids(), MaterializationRecord)
        ),
        *(crossing.state for crossing in output.group.crossings),
        *(parent.claim.state for parent in outputs if parent.claim.index in output.group.parents),
    ]
    names = _find_source_names(output.group, [column])
    labeled = (get_column_labels(governance, keys, names) for keys in {s.column_classes for s in states if s})
    return {label for by_name in labeled for labels in by_name.values() for label in labels}


@dataclass(frozen=True, slots=True)
class _Table:
    """An output on the way to a class's origin. `version` is `None` if the output has no record."""

    output: PermittedGroup
    intent: Intent
    permit: Permit
    version: MaterializationRecord | None = None


def _iter_input_tables(core: CoalitionCore, table: _Table) -> Iterator[_Table]:
    """Yield an output's inputs, including the other outputs of its step that it reads."""
    group = table.output.group
    ids = table.version.inputs if table.version else sorted(group.collect_input_ids())
    versions = [record.body for record in core.record_set.get_all(ids, MaterializationRecord)]
    for version in versions:
        if found := find_permitted_partition(version, core.record_set.get):
            yield _Table(found, found.intent, found.permit, version)
    recorded = {version.asset for version in versions}
    for claim in (claim for claim in table.permit.claims if claim.index in group.parents):
        parent = PermittedGroup(table.intent.classes[claim.index], claim)
        if parent.group.asset not in recorded:
            heads = [head.actuation for head in list_effective_heads(core, parent.group.asset)[-1:]]
            latest = next((r.body for r in core.record_set.get_all(heads, MaterializationRecord)), None)
            found = find_permitted_partition(latest, core.record_set.get) if latest else None
            yield _Table(
                parent, table.intent, table.permit, latest if found and found.permit == table.permit else None
            )


def _find_origin_paths(
    core: CoalitionCore, governance: Governance, start: _Table, column: str, *, by_name: bool = False
) -> dict[Label, _Path]:
    """Map each class of a column to the path to where it was assigned, nearest first.

    The search can follow only the intermediate versions that this node has records for.

    Args:
        by_name: Whether to also follow names that no record lists. Within a step, an output passes on the classes of
            all of its inputs' columns. An entry's name patterns also apply to inputs that have no record.
    """
    origins: dict[Label, _Path] = {}
    queue = deque[tuple[_Table, dict[str, _Path]]]([(start, {column: ()})])
    seen = set[tuple[str, str, bytes, frozenset[str]]]()
    while queue and len(seen) < VERSIONS_MAX:
        table, paths = queue.popleft()
        group = table.output.group
        upstream: dict[str, _Path] = {}
        for name, path in paths.items():
            labels = _get_direct_labels(governance, group, name)
            if not path or (table.version and table.version.content.columns and not path[-1]["is_absent"]):
                labels |= _get_pattern_labels(governance, group.asset, name)
            origins |= dict.fromkeys(labels - origins.keys(), path)
            for source in sorted(_find_source_names(group, [name])):
                upstream.setdefault(source, path)
                if by_name and not group.parents and not group.collect_input_ids():
                    step: InheritanceStep = {
                        "asset": "",
                        "column": unescape_column_name(source),
                        "is_absent": False,
                    }
                    labels = _get_pattern_labels(governance, group.asset, source)
                    origins |= dict.fromkeys(labels - origins.keys(), (*path, step))
        for parent in islice(_iter_input_tables(core, table), VERSIONS_MAX):
            allows_absent = by_name and parent.permit == table.permit
            extended = _extend_paths(governance, parent, upstream, allows_absent=allows_absent)
            version = parent.version
            key = (
                parent.output.group.asset,
                version.partition if version else "",
                parent.permit.intent,
                frozenset(extended),
            )
            if extended and key not in seen:
                seen.add(key)
                queue.append((parent, extended))
    return origins


def _extend_paths(
    governance: Governance, table: _Table, paths: dict[str, _Path], *, allows_absent: bool
) -> dict[str, _Path]:
    """Continue the paths that lead to an input's columns. The keys are the columns' names."""
    columns = table.version.content.columns if table.version else ()
    by_key = {compute_column_key(name): name for name in columns}
    extended: dict[str, _Path] = {}
    for source, path in paths.items():
        name = by_key.get(compute_column_key(source), source)
        is_absent = bool(columns) and name not in columns
        if not is_absent or (allows_absent and get_recorded_labels(governance, table.output, name)):
            asset = table.output.group.asset
            extended[name] = (
                *path,
                {"asset": asset, "column": unescape_column_name(name), "is_absent": is_absent},
            )
    return extended
