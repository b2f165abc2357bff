"""Give an obligation about values the columns of its class, so that a record says which columns were changed.

Spec: docs/spec/policy.md section 6.6.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from comity.protocol.outcome import Obligation
from comity.protocol.spelling import column_as_written
from comity.protocol.values import CONDITIONS, for_columns

if TYPE_CHECKING:
    from comity.attestation.policy.engine import ColumnFacts


def with_columns(
    obligation: Obligation, declared: Sequence[ColumnFacts], undeclared: Sequence[ColumnFacts]
) -> list[Obligation]:
    """The obligations for the declared columns of a class. If the columns are not known, it keeps its class.

    No step can meet an obligation that names a class. So a condition without its column lets no row through.
    """
    wanted = obligation.parameters.get("class")

    def has_class(column: ColumnFacts) -> bool:
        return wanted in (column.column_class, *(name for name, _ in column.followed))

    if (
        wanted is None
        or {"column", "columns"} & obligation.parameters.keys()
        or any(map(has_class, undeclared))
    ):
        return [obligation]
    names = [column_as_written(each.name) for each in declared if has_class(each)]
    if not names and obligation.code in CONDITIONS:
        return [obligation]
    return [Obligation(obligation.code, each) for each in for_columns(obligation.parameters, names)]
