"""Puts into an intent what the definitions of a step say about its columns: their classes, and their sources."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from comity.attestation.judgement.following import EVERY, listing, unpacked
from comity.attestation.judgement.lineage import Input
from comity.node.client.forms import ColumnNoteForm, OutputForm
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.protocol.column_classes import PLAIN, column_key
from comity.protocol.editions import Edition
from comity.protocol.execution import ColumnNote, ItemClass
from comity.protocol.spelling import column_spelled


def with_notes(
    core: Core,
    classes: tuple[ItemClass, ...],
    outputs: Mapping[str, OutputForm],
    supposed: Iterable[Input] = (),
) -> tuple[ItemClass, ...]:
    """The classes of an intent with the notes of their outputs. Records before the third edition cannot hold notes.

    Sources that have no class are left out. So the intent of a large dbt project stays small, and names few columns.

    Args:
        outputs: by whole asset id.
        supposed: inputs that count as made, beside those of the classes.

    Raises:
        Refused: `form_invalid`, if a note names something that is not a class.
    """
    governance = core.holdings.governance()
    if (
        governance is None
        or governance.edition < Edition.THIRD
        or not any(output.column_notes for output in outputs.values())
    ):
        return classes
    classed: set[bytes] = set()
    held = map(core.holdings.get, {each for group in classes for each in group.inputs})
    read = (*held, *(each.actuation for each in supposed))
    states = {
        (made.body.asset, state.column_classes) for made in read if made and (state := made.header.governance)
    }
    for asset, entries in states:
        classed.update(*unpacked(governance, entries).values(), *listing(governance, asset).values())
    noted: list[ItemClass] = []
    # Parents come before the outputs that are made from them.
    for group in classes:
        notes = _notes(group.asset, outputs[group.asset].column_notes, classed)
        classed.update((column_key(note.name) for note in notes), *listing(governance, group.asset).values())
        for crossing in group.crossings:
            classed.update(*unpacked(governance, crossing.state.column_classes).values())
        noted.append(msgspec.structs.replace(group, column_notes=notes))
    return tuple(noted)


def _notes(asset: str, forms: Iterable[ColumnNoteForm], classed: set[bytes]) -> tuple[ColumnNote, ...]:
    found: list[ColumnNote] = []
    for form in sorted(forms, key=lambda each: each.name):
        name, classes = column_spelled(form.name), sorted(set(form.classes) - {PLAIN})
        # The column's own name needs no note.
        sources = {each for each in map(column_spelled, form.sources) if column_key(each) != column_key(name)}
        kept = sorted(each for each in sources if EVERY in classed or column_key(each) in classed)
        if classes or kept:
            try:
                found.append(msgspec.convert({"name": name, "classes": classes, "sources": kept}, ColumnNote))
            except msgspec.ValidationError as exc:
                said = f"the column {form.name!r:.80} of {asset} has the classes {classes!r:.80}: {exc}"
                hint = "write a class in small letters, digits and _, as in personal"
                raise Refused("form_invalid", said, 422, hint) from exc
    return tuple(found)
