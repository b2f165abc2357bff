"""Checks a dbt model's table or view against its permit."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import ColumnObligation
from comity.steps.dbt.plain_sql import PlainSql, count_matching_rows
from comity.steps.enforcement.checking import RowOrigin, find_permit_violation, require_within_permit
from comity.steps.enforcement.export_checks import ContactFindings
from comity.steps.enforcement.obligations import (
    MIN_COUNT,
    CountObligation,
)
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.restricting import build_count_test_sql, qualify_column

if TYPE_CHECKING:
    from comity.steps.dbt.model import DbtModel

_EVERY_ROW: Final = "1 = 1"


class BuiltRelation(EngineRows):
    """The table or view that dbt built for a model, wrapped so that it can be checked against a permit."""

    bookkeeping_columns: Collection[str] = ()
    """The columns that dbt or its adapter adds, which are allowed even if the permit doesn't list them."""
    traced_columns: Collection[str] | None = None
    """As in `DbtModel`."""

    def get_allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        dbt_columns = {name: "" for name in self.names if self.fold_name(name) in self.bookkeeping_columns}
        allowed = super().get_allowed_columns(permitted)
        return dbt_columns | {name: allowed[name] for name in allowed if not self._is_untraced(name)}

    def _is_untraced(self, name: str) -> bool:
        """Check whether a hook added a column. A timestamp is exempt, because hooks often record the load time."""
        if self.traced_columns is None or self.fold_name(name) in self.traced_columns:
            return False
        return not self.types[name].lower().startswith("timestamp")

    def require_columns_absent(self, names: Sequence[str]) -> None:
        """Raise an error if any of the given columns, which the permit withholds, contains a non-null value.

        A column that contains only nulls always passes. Its type isn't checked, because a dbt contract or an existing
        table may dictate the type.
        """
        super().require_columns_absent(self.list_non_empty_columns(names))

    def find_violation(self, permitted: PermittedOutput) -> CodedReason | None:
        """Return the way in which the rows violate a permit, or `None` if they comply.

        A violation is possible because the table may predate the permit, or a hook may have added data.
        """
        with self.engine.translate_errors(
            f"Cannot check {self.source}, which stays readable until you rebuild or drop it",
            hide_values=bool(permitted.obligations),
        ):
            self._prefetch(permitted)
            return find_permit_violation(self, permitted)

    def require_permitted(self, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` unless the rows comply with a permit."""
        self._prefetch(permitted)
        require_within_permit(self, permitted)

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        # Hudi's commit times and file names can look like card numbers.
        return {
            name: found
            for name, found in super().scan_for_pii(permitted).items()
            if not self._is_hudi_column(name)
        }

    def _is_hudi_column(self, name: str) -> bool:
        return name.startswith("_hoodie_") and name in self.bookkeeping_columns

    def _prefetch(self, permitted: PermittedOutput) -> None:
        """Load in advance whatever checking a permit will need."""

    def count_rows(self) -> int:
        return self.engine.count_rows(self.source)


class SqlCheckedRows(BuiltRelation):
    """A relation whose columns, masks, row filters, and group sizes are all checked by a single query.

    The shared permit check first runs without the database, to collect the conditions that it needs counted. A PII scan
    is a separate query.
    """

    def __init__(self, engine: Engine, rows: str, origin: RowOrigin, sql: PlainSql) -> None:
        super().__init__(engine, rows, origin)
        self._sql = sql
        self._is_collecting = False
        self._counts: dict[str, int] = {}

    def _prefetch(self, permitted: PermittedOutput) -> None:
        self._is_collecting = True
        find_permit_violation(self, permitted)
        conditions = list(self._counts)
        self._counts = {}
        self._is_collecting = False
        if conditions:
            self._count([*conditions, _EVERY_ROW])

    def _count(self, conditions: Sequence[str]) -> list[int]:
        missing = [condition for condition in conditions if condition not in self._counts]
        counts = (
            [0] * len(missing)
            if self._is_collecting
            else count_matching_rows(self.engine, self.source, missing)
        )
        self._counts.update(zip(missing, counts, strict=True))
        return [self._counts[condition] for condition in conditions]

    def count_rows(self) -> int:
        return self._counts[_EVERY_ROW] if _EVERY_ROW in self._counts else super().count_rows()

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        # In PostgreSQL, `is not null` would be false for a composite value that has a null field.
        counts = self._count([f"not ({qualify_column(self.engine, name)} is null)" for name in names])
        return [name for name, count in zip(names, counts, strict=True) if count]

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        del values
        test = self._sql.build_violation_test(column_obligation, self.types[column_obligation.column])
        return not self._count([test])[0]

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        if obligation.code == MIN_COUNT and self._sql.classify_type(self.types[obligation.column]) == "text":
            # Python validates counts that are stored as strings.
            return 0 if self._is_collecting else super().count_rows_below_minimum(obligation)
        return self._count([f"{build_count_test_sql(self.engine, self.types, obligation, {})} = 0"])[0]

    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        return {} if self._is_collecting else super().scan_for_pii(permitted)


def open_relation(
    model: DbtModel, *, uses_python: bool = False, origin: RowOrigin = "added_to"
) -> BuiltRelation:
    """Wrap a model's existing table or view, to be checked by the same implementation that restricted it."""
    model.describe_from_catalog_if_needed()
    relation = (
        BuiltRelation(model.engine, model.stored_rows, origin)
        if uses_python or not model.is_listed
        else SqlCheckedRows(model.engine, model.stored_rows, origin, model.plain_sql)
    )
    relation.bookkeeping_columns = model.bookkeeping_columns
    relation.traced_columns = model.traced_columns
    return relation
