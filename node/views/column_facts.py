"""Reads what one version's records show about a column: whether it was stored, its mask, classes, and sources.

A version has a record in each coalition that decided on it. The step obeyed all of their permits, and a record for
partners omits some column names, so the facts are combined from all of the records.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from comity.attestation.evaluation.claims import PermittedPartition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.class_obligations import add_column_keys_to_obligations
from comity.node.derived_state.versions import Version
from comity.node.views.column_origins import find_column_spelling, get_recorded_labels
from comity.protocol.bodies.engine_media_types import is_written_externally, summarize_enforcement
from comity.protocol.decision_inputs.column_classes import fold_case, list_pre_join_names
from comity.protocol.decision_inputs.value_obligations import (
    REPLACEMENT_LABELS,
    REPLACEMENTS,
    build_column_obligations,
    describe_value_obligation,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name

ColumnStatus: TypeAlias = Literal["stored", "withheld", "not_allowed", "absent", "unlisted"]
"""What the records show about a column. `withheld` means that Comity removed it. `not_allowed` means that the table
lacks it and the permit forbids it, but no record says whether the step produced it. `unlisted` means that the record
lists no columns at all.
"""
EdgeKind: TypeAlias = Literal["declared", "detected", "name"]


@dataclass(frozen=True, slots=True)
class DecidedVersion:
    """A version's record in one coalition, with its permit and the policies of that time, if the node has them."""

    core: CoalitionCore
    version: Version
    permitted: PermittedPartition
    governance: Governance | None


@dataclass(frozen=True, slots=True)
class ColumnMask:
    """A replacement of a column's values. Unless `is_applied`, the records show only that the permit required it."""

    label: str
    description: str
    is_applied: bool


@dataclass(frozen=True, slots=True)
class ColumnFacts:
    """A column in one version. `classes` is `None` if the records don't show the column's classes."""

    asset: str
    column: str
    status: ColumnStatus
    classes: tuple[str, ...] | None
    mask: ColumnMask | None


def read_column_facts(version: Version, decided: Sequence[DecidedVersion], column: str) -> ColumnFacts:
    """Describe a column, given its escaped name. `decided` is empty if the version's permit is missing."""
    status, column = _read_status(version, decided, column)
    classes = {
        name
        for record in decided
        if record.governance is not None
        for name, _ in get_recorded_labels(
            record.governance,
            record.permitted,
            find_column_spelling(column, record.permitted.group.columns) or column,
        )
    }
    # A permit may omit the classes of a column that isn't written.
    is_complete = status == "stored" and bool(decided) and all(record.governance for record in decided)
    name = unescape_column_name(column)
    return ColumnFacts(
        version.body.asset,
        name,
        status,
        tuple(sorted(classes)) if is_complete or (classes and status != "absent") else None,
        _read_mask(version, decided, name, status) if status in ("stored", "unlisted") else None,
    )


def _read_status(
    version: Version, decided: Sequence[DecidedVersion], column: str
) -> tuple[ColumnStatus, str]:
    """Return a column's status, and its name as the records spell it."""
    stored = version.body.content.columns
    are_all_drops_named = False
    if column in stored:
        return "stored", column
    for body in (version.body, *(record.version.body for record in decided)):
        withheld, details = summarize_enforcement(body, [])
        if name := find_column_spelling(column, withheld):
            return "withheld", name
        are_all_drops_named |= details.get("columns_unnamed") == 0
    if name := find_column_spelling(column, stored):
        return "stored", name
    if not stored:
        return "unlisted", column
    is_forbidden = any(
        record.permitted.find_disallowed_columns([column])
        or record.permitted.find_withholding_classes(column)
        for record in decided
    )
    return "not_allowed" if is_forbidden and not are_all_drops_named else "absent", column


def read_column_masks(
    permits: Sequence[PermittedPartition], media_type: str, names: Sequence[str]
) -> dict[str, ColumnMask]:
    """Return the mask that a version's permits require for each of the given columns that has one."""
    obligations = (
        (obligation.code, obligation.parameters)
        for permitted in permits
        for obligation in add_column_keys_to_obligations(permitted)
        if obligation.code in REPLACEMENTS
    )
    try:
        required = {mask.column.casefold(): mask for mask in build_column_obligations(obligations, names)}
    except DecodeError:
        # No honest step writes under such a permit, but a partner can sign a record for it.
        return dict.fromkeys(
            names, ColumnMask("masked", "apply masks that are invalid or that conflict", is_applied=False)
        )
    is_applied = not is_written_externally(media_type) and not any(
        each.intent.run.is_adoption for each in permits
    )
    masks: dict[str, ColumnMask] = {}
    for name in names:
        if (mask := required.get(name.casefold())) is not None:
            parameters = {"column": "the column", **({mask.option: mask.value} if mask.option else {})}
            description = describe_value_obligation(mask.code, parameters)
            masks[name] = ColumnMask(REPLACEMENT_LABELS[mask.code], description, is_applied)
    return masks


def _read_mask(
    version: Version, decided: Sequence[DecidedVersion], name: str, status: ColumnStatus
) -> ColumnMask | None:
    permits = [record.permitted for record in decided]
    mask = read_column_masks(permits, version.body.content.media_type, [name]).get(name)
    return mask if mask is None or status == "stored" else replace(mask, is_applied=False)


def find_stated_sources(decided: Sequence[DecidedVersion], column: str) -> dict[str, EdgeKind]:
    """Return the input columns that a step declared or detected as a column's sources, by escaped name.

    An intent lists a detected source as a declared one too, so detection takes precedence. Only the writer's node
    knows about partial copies, and about copies of another coalition's columns.
    """
    folded = fold_case(column)
    declared = list[str]()
    detected = list[str]()
    for record in decided:
        for note in record.permitted.group.column_notes:
            if fold_case(note.name) == folded:
                declared += note.sources
                detected += note.copy_of
        detected += (
            escape_column_name(copy.source)
            for copy in load_intent_state(record.core, record.version.body.intent).column_copies
            if copy.asset == record.version.body.asset
            and fold_case(escape_column_name(copy.column)) == folded
        )
    detected_names = set(map(fold_case, detected))
    return {
        name: "detected" if fold_case(name) in detected_names else "declared"
        for name in (*declared, *detected)
    }


def iter_source_columns(
    column: str, stated: dict[str, EdgeKind], input_columns: Sequence[str]
) -> Iterator[tuple[str, EdgeKind]]:
    """Yield the columns of one input that are stated sources of a column or have its name, ignoring join suffixes."""
    kinds: dict[str, EdgeKind] = {fold_case(name): kind for name, kind in stated.items()}
    for name in input_columns:
        if kind := kinds.get(fold_case(name)):
            yield name, kind
    namesakes = (find_column_spelling(name, input_columns) for name in (column, *list_pre_join_names(column)))
    if (name := next(filter(None, namesakes), "")) and fold_case(name) not in kinds:
        yield name, "name"
