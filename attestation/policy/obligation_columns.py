"""Works out which columns a mask or row filter applies to, so that records can show which columns were changed.

If the obligation targets a class (`class=`), it applies to the columns of that class. A mask also applies to copies of
the masked columns.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from comity.protocol.bodies.execution import ColumnAnnotation
from comity.protocol.bodies.outcome import Obligation, Outcome, merge_reasons
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.value_obligations import (
    REPLACEMENTS,
    ROW_FILTERS,
    can_list_column,
    expand_class_to_columns,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


class ColumnWithClasses(Protocol):
    """A column with the class that a policy assigns to it, and the classes that it inherited.

    Each inherited class is paired with the asset that it came from.
    """

    @property
    def name(self) -> str: ...
    @property
    def column_class(self) -> str: ...
    @property
    def inherited_classes(self) -> tuple[tuple[str, str], ...]: ...


def attach_obligation_columns(
    obligation: Obligation, declared: Sequence[ColumnWithClasses], undeclared: Sequence[ColumnWithClasses]
) -> list[Obligation]:
    """Expand an obligation that targets a column class into obligations that list that class's columns by name.

    The obligation is returned unchanged in two cases:

    - The output's columns aren't known. The running step then finds the columns of that class in its table.
    - The obligation is a row filter, and no column has the class. Such a filter lets no rows through.
    """
    target_class = obligation.parameters.get("class")

    def has_class(column: ColumnWithClasses) -> bool:
        return target_class in (column.column_class, *(name for name, _ in column.inherited_classes))

    column_parameters = {"column", "columns"} & obligation.parameters.keys()
    if target_class is None or column_parameters or any(map(has_class, undeclared)):
        return [obligation]
    names = [unescape_column_name(column.name) for column in declared if has_class(column)]
    if not names and obligation.code in ROW_FILTERS:
        return [obligation]
    return [
        Obligation(obligation.code, parameters)
        for parameters in expand_class_to_columns(obligation.parameters, names)
    ]


def _list_uncovered_copies(obligation: Obligation, notes: Sequence[ColumnAnnotation]) -> list[str]:
    """Return the escaped names of the copies of the columns that an obligation replaces, unless it lists them too."""
    if obligation.code not in REPLACEMENTS:
        return []
    replaced = {
        compute_column_key(escape_column_name(name))
        for name in resolve_obligation_columns(obligation.parameters)
    }
    names = [note.name for note in notes if replaced.intersection(map(compute_column_key, note.copy_of))]
    return [name for name in names if compute_column_key(name) not in replaced]


def find_unmaskable_copy(outcome: Outcome, notes: Sequence[ColumnAnnotation]) -> str:
    """Return the first copy of a replaced column whose name is too long for an obligation, or an empty string."""
    long_copies = [
        note for note in notes if note.copy_of and not can_list_column(unescape_column_name(note.name))
    ]
    if not long_copies:
        return ""
    names = (name for each in outcome.obligations for name in _list_uncovered_copies(each, long_copies))
    return min(names, default="")


def extend_to_copied_columns(outcome: Outcome, notes: Sequence[ColumnAnnotation]) -> Outcome:
    """Return `outcome` with its value replacements, such as masks, extended to copies of the replaced columns."""
    copies = [note for note in notes if note.copy_of]
    if not copies:
        return outcome
    added: list[Obligation] = []
    for obligation in outcome.obligations:
        uncovered_copies = map(unescape_column_name, _list_uncovered_copies(obligation, copies))
        added += (
            Obligation(obligation.code, parameters)
            for parameters in expand_class_to_columns(obligation.parameters, uncovered_copies)
        )
    if not added:
        return outcome
    return msgspec.structs.replace(outcome, obligations=merge_reasons(outcome.obligations, tuple(added)))
