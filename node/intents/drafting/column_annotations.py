"""Adds annotations to an intent that state the classes and the source columns of its output columns.

The annotations come from asset definitions, from detected copies of columns, and from rows retained from earlier
versions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    ALL_COLUMNS_KEY,
    get_column_labels,
    get_listed_column_classes,
    get_pattern_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.node.client.column_schemas import REPLACED, ColumnCopy
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import ColumnAnnotationSpec, OutputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.mixed_builds import list_retainable_partitions
from comity.node.derived_state.model_lineage import list_output_annotations
from comity.node.derived_state.unclassified_inputs import collect_classified_keys
from comity.node.derived_state.undeclared_columns import add_undeclared_columns
from comity.protocol.bodies.execution import ColumnAnnotation, MaterializationRecord, PartitionGroup
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    WILDCARD,
    compute_column_key,
    compute_matching_keys,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import can_list_column
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name

WILDCARD_SOURCES_MAX: Final = 256
"""Maximum number of classified columns that `ALL_COLUMNS` expands to in an annotation, to keep intents small.

If this limit causes a class to be lost, the dbt process detects the loss and lists the sources itself.
"""


def add_column_annotations(
    core: CoalitionCore,
    partition_groups: tuple[PartitionGroup, ...],
    outputs: Mapping[str, OutputSpec],
    assumed_inputs: Sequence[VerifiedInput] = (),
    copies: Sequence[ColumnCopy] = (),
) -> tuple[PartitionGroup, ...]:
    """Annotate each output column in an intent with its classes and the input columns it is derived from.

    Input columns that have no class are omitted, so the intent of a large dbt project stays small and names few
    columns. Nothing is added if the coalition uses a protocol version below 3, whose records can't contain annotations.

    Args:
        outputs: The step's outputs, keyed by fully qualified asset ID.
        assumed_inputs: Inputs to treat as materialized, in addition to those that the intent lists.
        copies: The output columns found to be copies of input columns, as returned by `get_applicable_column_copies`.

    Returns:
        The intent's groups of output partitions, with the annotations added.

    Raises:
        `RequestRefusedError`: `form_invalid` if an annotation contains an invalid class name, or if a copy of a masked
            column has a name that is too long to mask.
    """
    governance = core.record_set.get_governance()
    if governance is None or governance.edition < Edition.THIRD:
        return partition_groups
    has_annotations = any(
        output.column_notes or output.model_code or output.keeps_rows or output.is_unseen
        for output in outputs.values()
    )
    if not copies and not has_annotations:
        return partition_groups
    input_records = core.record_set.get_all(
        {source for group in partition_groups for source in group.inputs}, MaterializationRecord
    )
    all_inputs = (*input_records, *(source.actuation for source in assumed_inputs))
    states = {
        (record.body.asset, state.column_classes)
        for record in all_inputs
        if (state := record.header.governance)
    }
    keys_by_asset = defaultdict[str, set[bytes]](set)
    for asset, entries in states:
        keys_by_asset[asset] |= collect_classified_keys(governance, asset, entries)
    classified_keys = set[bytes]().union(*keys_by_asset.values())
    assets_by_record = {record.id: record.body.asset for record in all_inputs}
    annotated_groups: list[PartitionGroup] = []
    # Each output's parents come before it in this list.
    for group in partition_groups:
        output = outputs[group.asset]
        own_copies = [copy for copy in copies if copy.asset == group.asset]
        annotation_specs = list_output_annotations(core, output)
        inputs = {partition_groups[index].asset for index in group.parents}
        inputs.update(assets_by_record[key] for key in group.collect_input_ids() & assets_by_record.keys())
        own_keys = collect_classified_keys(governance, group.asset)
        if not group.columns:
            input_keys = {AssetName.from_id(asset).path: keys_by_asset[asset] | own_keys for asset in inputs}
            input_keys.pop(AssetName.from_id(group.asset).path, None)
            annotation_specs = [_omit_unclassified_sources(spec, input_keys) for spec in annotation_specs]
        annotation_specs = add_copy_sources_to_annotations(governance, annotation_specs, own_copies)
        classified_keys.update(*get_pattern_column_classes(governance, group.asset).values())
        if any(ALL_COLUMNS in annotation_spec.sources for annotation_spec in annotation_specs):
            names = _iter_input_column_names(core, governance, group, annotated_groups)
            annotation_specs = _expand_wildcards(annotation_specs, names, classified_keys)
        if output.keeps_rows and (output.columns is not None or not group.columns or group.listed):
            annotation_specs = _add_classes_from_retained_rows(core, governance, group, annotation_specs)
        annotation_specs = _follow_own_columns(governance, group.asset, annotation_specs)
        annotations = _build_column_annotations(group.asset, annotation_specs, classified_keys, own_copies)
        own_keys.update(compute_column_key(annotation.name) for annotation in annotations)
        for crossing in group.crossings:
            own_keys.update(*unpack_column_classes(governance, crossing.state.column_classes).values())
        classified_keys |= own_keys
        keys_by_asset[group.asset].update(
            own_keys, *(keys_by_asset[asset] for asset in inputs - {group.asset})
        )
        annotated_groups.append(msgspec.structs.replace(group, column_notes=annotations))
    return add_undeclared_columns(core, annotated_groups, outputs, assumed_inputs)


def _omit_unclassified_sources(
    spec: ColumnAnnotationSpec, input_keys: Mapping[str, set[bytes]]
) -> ColumnAnnotationSpec:
    """Omit each source that has no class in the inputs that it is read from, whatever its name has in other inputs."""
    unclassified = set[str]()
    for source, assets in spec.inputs.items():
        keys = {ALL_COLUMNS_KEY, *compute_matching_keys(escape_column_name(source))}
        if assets and all(keys.isdisjoint(input_keys.get(asset, keys)) for asset in assets):
            unclassified.add(source)
    return replace(spec, sources=[source for source in spec.sources if source not in unclassified])


def _expand_wildcards(
    specs: Iterable[ColumnAnnotationSpec], input_columns: Iterable[str], classified_keys: set[bytes]
) -> list[ColumnAnnotationSpec]:
    names = sorted({name for name in input_columns if compute_matching_keys(name) & classified_keys})
    sources = [unescape_column_name(name) for name in names[:WILDCARD_SOURCES_MAX]]
    return [
        replace(spec, sources=[*spec.sources, *sources]) if ALL_COLUMNS in spec.sources else spec
        for spec in specs
    ]


def get_applicable_column_copies(core: CoalitionCore, request: StepRequest) -> Sequence[ColumnCopy]:
    """Return the output columns that a step reported as being copies of input columns.

    The result is empty if the coalition uses a protocol version below 5.
    """
    return request.column_copies if core.record_set.edition >= Edition.FIFTH else ()


def add_copy_sources_to_annotations(
    governance: Governance, annotation_specs: Iterable[ColumnAnnotationSpec], copies: Iterable[ColumnCopy]
) -> list[ColumnAnnotationSpec]:
    """Update an output's column annotations to show which input column each copied column came from.

    Each detected copy is treated as if the asset's definition had declared that input column as its source. The result
    is a new list.
    """
    annotations = list(annotation_specs)
    for copy in copies:
        annotation = next(
            (annotation for annotation in annotations if annotation.name == copy.column),
            ColumnAnnotationSpec(copy.column),
        )
        # A column that a policy lists with another class inherits no classes, so the annotation has to state them
        # explicitly.
        key = compute_column_key(escape_column_name(copy.column))
        is_listed = any(key in keys for keys in get_listed_column_classes(governance, copy.asset).values())
        classes = [name for name in copy.classes if name != REPLACED] if is_listed else []
        annotations = [other for other in annotations if other is not annotation]
        annotations.append(
            ColumnAnnotationSpec(
                copy.column, [*annotation.classes, *classes], [*annotation.sources, copy.source]
            )
        )
    return annotations


def _iter_input_column_names(
    core: CoalitionCore,
    governance: Governance,
    group: PartitionGroup,
    earlier_groups: Sequence[PartitionGroup],
) -> Iterator[str]:
    """Yield the column names that an output's inputs may have.

    If the output is derived from other outputs of the same intent, the inputs of those outputs are included too.
    """
    visited = set[int]()
    pending = [group]
    while pending:
        output = pending.pop()
        assets = [earlier_groups[index].asset for index in output.parents]
        for version in core.record_set.get_all(
            {*output.inputs, *output.items[0].inputs}, MaterializationRecord
        ):
            yield from version.body.content.columns
            assets.append(version.body.asset)
        for rule in (rule for asset in assets for rule in governance.list_asset_rules(asset)):
            yield from (
                column.name for column in rule.list_column_classes() if not column.name.startswith(WILDCARD)
            )
        for index in set(output.parents) - visited:
            yield from (annotation.name for annotation in earlier_groups[index].column_notes)
            visited.add(index)
            pending.append(earlier_groups[index])


def _add_classes_from_retained_rows(
    core: CoalitionCore,
    governance: Governance,
    group: PartitionGroup,
    annotation_specs: Iterable[ColumnAnnotationSpec],
) -> list[ColumnAnnotationSpec]:
    """Add the column classes of a table's earlier versions to the column annotations of its new version.

    Rows from the earlier versions may remain in the table, so their classes still apply.
    """
    versions = {item.previous for item in group.items if item.previous is not None}
    if group.items[0].partition:
        # All partitions are stored in the same table.
        versions.update(head.actuation for head in list_effective_heads(core, group.asset))
    else:
        previous = next(iter(core.record_set.get_all(versions, MaterializationRecord)), None)
        versions.update(each.id for each in list_retainable_partitions(core, group.asset, previous))
    older = {
        (state.column_classes, version.body.content.columns)
        for version in core.record_set.get_all(versions, MaterializationRecord)
        if (state := version.header.governance)
    }
    by_name = {annotation_spec.name: annotation_spec for annotation_spec in annotation_specs}
    for entries, columns in older:
        for name, labels in get_column_labels(governance, entries, columns, state_asset=group.asset).items():
            annotation_spec = by_name.get(unescape_column_name(name)) or ColumnAnnotationSpec(
                unescape_column_name(name)
            )
            by_name[annotation_spec.name] = replace(
                annotation_spec, classes=[*annotation_spec.classes, *(label for label, _ in labels)]
            )
    return list(by_name.values())


def _follow_own_columns(
    governance: Governance, asset: str, specs: Sequence[ColumnAnnotationSpec]
) -> list[ColumnAnnotationSpec]:
    """Give a column that is read from the output's own table the sources and classes of the columns that it reads.

    Voters look for a source only in the inputs, which don't include that table.
    """
    path = AssetName.from_id(asset).path
    if not any(path in assets for spec in specs for assets in spec.inputs.values()):
        return list(specs)
    by_name = defaultdict[str, list[ColumnAnnotationSpec]](list)
    for spec in specs:
        by_name[spec.name.lower()].append(spec)
    listed = set[str]()
    for rule in governance.list_asset_rules(asset):
        for column in rule.columns:
            name = unescape_column_name(column.name)
            listed.add(name)
            by_name[name.lower()].append(ColumnAnnotationSpec(name, [column.column_class]))
    followed: list[ColumnAnnotationSpec] = []
    for spec in specs:
        reached = [spec]
        for each in reached:
            for source in (name for name, assets in each.inputs.items() if path in assets):
                reached += [other for other in by_name[source.lower()] if other not in reached]
        sources = [source for each in reached for source in each.sources]
        # The policy's `columns` setting overrides inherited classes.
        classes = spec.classes if spec.name in listed else [name for each in reached for name in each.classes]
        followed.append(replace(spec, classes=classes, sources=sources))
    return followed


def _build_column_annotations(
    asset: str,
    annotation_specs: Iterable[ColumnAnnotationSpec],
    classified_keys: set[bytes],
    copies: Sequence[ColumnCopy],
) -> tuple[ColumnAnnotation, ...]:
    annotations: list[ColumnAnnotation] = []
    for annotation_spec in sorted(annotation_specs, key=lambda annotation_spec: annotation_spec.name):
        name = escape_column_name(annotation_spec.name)
        classes = sorted(set(annotation_spec.classes) - {PLAIN})
        # A source with the same name as the column needs no annotation.
        sources = {
            source
            for source in map(escape_column_name, annotation_spec.sources)
            if compute_column_key(source) != compute_column_key(name)
        }
        classified_sources = sorted(
            source
            for source in sources
            if ALL_COLUMNS_KEY in classified_keys or compute_matching_keys(source) & classified_keys
        )
        full_copies = [copy for copy in copies if copy.is_whole and copy.column == annotation_spec.name]
        _require_maskable_names(full_copies)
        # Column names from another coalition are not disclosed, unless an obligation has already named them.
        nameable_copies = (
            copy
            for copy in full_copies
            if REPLACED in copy.classes or escape_column_name(copy.source) in classified_sources
        )
        copy_of = sorted({escape_column_name(copy.source) for copy in nameable_copies})
        if classes or classified_sources or copy_of:
            fields = {"name": name, "classes": classes, "sources": classified_sources, "copy_of": copy_of}
            try:
                annotations.append(msgspec.convert(fields, ColumnAnnotation))
            except msgspec.ValidationError as exc:
                message = (
                    f"Invalid name or classes {classes!r:.80} for the column {annotation_spec.name!r:.80} of {asset}:"
                    f" {exc}"
                )
                hint = (
                    "Class names can contain only lowercase letters, digits, and underscores, as in"
                    " `personal`."
                )
                raise RequestRefusedError("form_invalid", message, 422, hint) from exc
    return tuple(annotations)


def _require_maskable_names(copies: Iterable[ColumnCopy]) -> None:
    """Refuse a copy of a masked column if no obligation can list the copy's name, because voters wouldn't mask it."""
    for copy in copies:
        if REPLACED in copy.classes and not can_list_column(copy.column):
            raise RequestRefusedError(
                "form_invalid",
                f"The column {copy.column!r:.80} of {copy.asset} is a copy of the masked column {copy.source!r:.80},"
                " but its name is too long for Comity to mask it too.",
                422,
                "Give the column a shorter name, or remove it. A name can have 255 characters, and each space or"
                " non-ASCII character counts as 7.",
            )
