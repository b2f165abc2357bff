"""Names the columns that a mask or row filter applies to: those of its `class=`, and copies of masked columns.

A record then says which columns were changed.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from comity.protocol.bodies.execution import ColumnAnnotation
from comity.protocol.bodies.outcome import Obligation, Outcome, union
from comity.protocol.decision_inputs.column_classes import column_key
from comity.protocol.decision_inputs.value_obligations import (
    CONDITIONS,
    REPLACEMENTS,
    columns_of,
    for_columns,
)
from comity.protocol.serialization.name_escaping import column_as_written, column_spelled


class ColumnWithClasses(Protocol):
    """A column with its class in the bundle, and the classes that have followed it, each with its origin."""

    @property
    def name(self) -> str: ...
    @property
    def column_class(self) -> str: ...
    @property
    def followed(self) -> tuple[tuple[str, str], ...]: ...


def with_columns(
    obligation: Obligation, declared: Sequence[ColumnWithClasses], undeclared: Sequence[ColumnWithClasses]
) -> list[Obligation]:
    """The obligations for the declared columns of a class. If the columns are not known, it keeps its class.

    The step then looks the class up among its table's columns. A condition without its column lets no row through.
    """
    wanted = obligation.parameters.get("class")

    def has_class(column: ColumnWithClasses) -> bool:
        return wanted in (column.column_class, *(name for name, _ in column.followed))

    names_columns = {"column", "columns"} & obligation.parameters.keys()
    if wanted is None or names_columns or any(map(has_class, undeclared)):
        return [obligation]
    names = [column_as_written(column.name) for column in declared if has_class(column)]
    if not names and obligation.code in CONDITIONS:
        return [obligation]
    return [Obligation(obligation.code, named) for named in for_columns(obligation.parameters, names)]


def with_copies(outcome: Outcome, notes: Sequence[ColumnAnnotation]) -> Outcome:
    """An outcome whose replacements also name the copies of their columns."""
    copies = [note for note in notes if note.copy_of]
    if not copies:
        return outcome
    added: list[Obligation] = []
    for obligation in outcome.obligations:
        if obligation.code in REPLACEMENTS:
            replaced = {column_key(column_spelled(name)) for name in columns_of(obligation.parameters)}
            names = [note.name for note in copies if replaced.intersection(map(column_key, note.copy_of))]
            lacking = [column_as_written(name) for name in names if column_key(name) not in replaced]
            added += (
                Obligation(obligation.code, named) for named in for_columns(obligation.parameters, lacking)
            )
    if not added:
        return outcome
    return msgspec.structs.replace(outcome, obligations=union(outcome.obligations, tuple(added)))
