"""Writes the classes and sources of columns into an intent: from definitions, found copies and older rows."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import (
    EVERY,
    get_column_labels,
    get_listed_column_classes,
    get_pattern_column_classes,
    get_policy_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.node.client.column_schemas import REPLACED, ColumnCopy
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import ColumnAnnotationSpec, OutputSpec, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.undeclared_columns import add_undeclared_columns
from comity.node.sql_tracing.columns import ALL_COLUMNS
from comity.protocol.bodies.execution import ColumnAnnotation, MaterializationRecord, PartitionGroup
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    WILDCARD,
    compute_column_key,
    compute_matching_keys,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name

SOURCES_IN_DOUBT_MAX: Final = 256
"""Classed columns that stand for `ALL_COLUMNS` in a note, so that an intent stays small. dbt's process finds
a class that is lost by this, and refuses the model."""


def add_column_annotations(
    core: CoalitionCore,
    classes: tuple[PartitionGroup, ...],
    outputs: Mapping[str, OutputSpec],
    supposed: Sequence[VerifiedInput] = (),
    copies: Sequence[ColumnCopy] = (),
) -> tuple[PartitionGroup, ...]:
    """The classes of an intent with the notes of their outputs. Records before the third edition cannot hold notes.

    Sources that have no class are left out. So the intent of a large dbt project stays small, and names few columns.

    Args:
        outputs: by whole asset id.
        supposed: inputs that count as made, beside those of the classes.
        copies: as `copies_counted` gives them.

    Raises:
        Refused: `form_invalid`, if a note names something that is not a class.
    """
    governance = core.holdings.get_governance()
    if governance is None or governance.edition < Edition.THIRD:
        return classes
    has_notes = any(form.column_notes or form.keeps_rows or form.is_unseen for form in outputs.values())
    if not copies and not has_notes:
        return classes
    classed: set[bytes] = set()
    held = core.holdings.get_all(
        {source for group in classes for source in group.inputs}, MaterializationRecord
    )
    read = (*held, *(source.actuation for source in supposed))
    states = {
        (record.body.asset, state.column_classes) for record in read if (state := record.header.governance)
    }
    for asset, entries in states:
        classed.update(
            *unpack_column_classes(governance, entries).values(),
            *get_policy_column_classes(governance, asset).values(),
        )
    noted: list[PartitionGroup] = []
    # Parents come before the outputs that are made from them.
    for group in classes:
        output = outputs[group.asset]
        own_copies = [copy for copy in copies if copy.asset == group.asset]
        forms = add_copy_sources_to_annotations(governance, output.column_notes, own_copies)
        classed.update(*get_pattern_column_classes(governance, group.asset).values())
        if any(ALL_COLUMNS in form.sources for form in forms):
            names = sorted(
                {
                    name
                    for name in _iter_input_column_names(core, governance, group, noted)
                    if compute_matching_keys(name) & classed
                }
            )
            in_doubt = [unescape_column_name(name) for name in names[:SOURCES_IN_DOUBT_MAX]]
            forms = [
                replace(form, sources=[*form.sources, *in_doubt]) if ALL_COLUMNS in form.sources else form
                for form in forms
            ]
        if output.keeps_rows and (output.columns is not None or not group.columns or group.listed):
            forms = _add_classes_from_retained_rows(core, governance, group, forms)
        notes = _build_column_annotations(group.asset, forms, classed, own_copies)
        classed.update(
            (compute_column_key(note.name) for note in notes),
            *get_listed_column_classes(governance, group.asset).values(),
        )
        for crossing in group.crossings:
            classed.update(*unpack_column_classes(governance, crossing.state.column_classes).values())
        noted.append(msgspec.structs.replace(group, column_notes=notes))
    return add_undeclared_columns(core, noted, outputs, supposed)


def get_applicable_column_copies(core: CoalitionCore, form: StepRequest) -> Sequence[ColumnCopy]:
    """The copies of columns that a coalition takes into account: none before the fifth edition."""
    return form.column_copies if core.holdings.edition >= Edition.FIFTH else ()


def add_copy_sources_to_annotations(
    governance: Governance, forms: Iterable[ColumnAnnotationSpec], copies: Iterable[ColumnCopy]
) -> list[ColumnAnnotationSpec]:
    """The notes of an output, in which each of its copies has its source, as if the definition declared it."""
    notes = list(forms)
    for copy in copies:
        note = next((note for note in notes if note.name == copy.column), ColumnAnnotationSpec(copy.column))
        # No class follows into a column that a policy lists with another class, so the note states the classes.
        key = compute_column_key(escape_column_name(copy.column))
        is_listed = any(key in keys for keys in get_listed_column_classes(governance, copy.asset).values())
        classes = [name for name in copy.classes if name != REPLACED] if is_listed else []
        notes = [other for other in notes if other is not note]
        notes.append(
            ColumnAnnotationSpec(copy.column, [*note.classes, *classes], [*note.sources, copy.source])
        )
    return notes


def _iter_input_column_names(
    core: CoalitionCore, governance: Governance, group: PartitionGroup, earlier: Sequence[PartitionGroup]
) -> Iterator[str]:
    """The names that columns of an output's inputs may have, through the outputs of the same intent, too."""
    reached, waiting = set[int](), [group]
    while waiting:
        output = waiting.pop()
        assets = [earlier[index].asset for index in output.parents]
        for version in core.holdings.get_all(
            {*output.inputs, *output.items[0].inputs}, MaterializationRecord
        ):
            yield from version.body.content.columns
            assets.append(version.body.asset)
        for rule in (rule for asset in assets for rule in governance.list_asset_rules(asset)):
            yield from (
                column.name for column in rule.list_column_classes() if not column.name.startswith(WILDCARD)
            )
        for index in set(output.parents) - reached:
            yield from (note.name for note in earlier[index].column_notes)
            reached.add(index)
            waiting.append(earlier[index])


def _add_classes_from_retained_rows(
    core: CoalitionCore, governance: Governance, group: PartitionGroup, forms: Iterable[ColumnAnnotationSpec]
) -> list[ColumnAnnotationSpec]:
    """Notes that also give each column the classes that it has in the versions whose rows may stay in the table."""
    versions = {item.previous for item in group.items if item.previous is not None}
    if group.items[0].partition:
        # One table has all partitions.
        versions.update(head.actuation for head in list_effective_heads(core, group.asset))
    older = {
        (state.column_classes, version.body.content.columns)
        for version in core.holdings.get_all(versions, MaterializationRecord)
        if (state := version.header.governance)
    }
    by_name = {form.name: form for form in forms}
    for entries, columns in older:
        for name, labels in get_column_labels(governance, entries, columns, of=group.asset).items():
            form = by_name.get(unescape_column_name(name)) or ColumnAnnotationSpec(unescape_column_name(name))
            by_name[form.name] = replace(form, classes=[*form.classes, *(label for label, _ in labels)])
    return list(by_name.values())


def _build_column_annotations(
    asset: str, forms: Iterable[ColumnAnnotationSpec], classed: set[bytes], copies: Sequence[ColumnCopy]
) -> tuple[ColumnAnnotation, ...]:
    notes: list[ColumnAnnotation] = []
    for form in sorted(forms, key=lambda form: form.name):
        name, classes = escape_column_name(form.name), sorted(set(form.classes) - {PLAIN})
        # The column's own name needs no note.
        sources = {
            source
            for source in map(escape_column_name, form.sources)
            if compute_column_key(source) != compute_column_key(name)
        }
        kept = sorted(
            source for source in sources if EVERY in classed or compute_matching_keys(source) & classed
        )
        whole = [copy for copy in copies if copy.is_whole and copy.column == form.name]
        # Names of another coalition do not cross, unless an obligation has named them already.
        known = (
            copy for copy in whole if REPLACED in copy.classes or escape_column_name(copy.source) in kept
        )
        copy_of = sorted({escape_column_name(copy.source) for copy in known})
        if classes or kept or copy_of:
            fields = {"name": name, "classes": classes, "sources": kept, "copy_of": copy_of}
            try:
                notes.append(msgspec.convert(fields, ColumnAnnotation))
            except msgspec.ValidationError as exc:
                message = (
                    f"Invalid name or classes {classes!r:.80} for the column {form.name!r:.80} of {asset}:"
                    f" {exc}"
                )
                hint = (
                    "Class names can contain only lowercase letters, digits, and underscores, as in"
                    " `personal`."
                )
                raise RequestRefusedError("form_invalid", message, 422, hint) from exc
    return tuple(notes)
