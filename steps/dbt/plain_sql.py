"""Applies a permit in plain SQL, which needs no secret and no temporary table, so that a view can store the result.

Only the outer `SELECT` is generated. The model's own SQL is never parsed or translated here. No expression parses text
that may be invalid, because a warehouse's error message would quote the value.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from comity.libraries.sql_tracing.dbt_dialects import DATE_KINDS, DIALECTS, LOCAL_ADAPTERS, ColumnKind
from comity.libraries.sql_tracing.dbt_support import (
    MONTH,
    OPERATION_KINDS,
    PREFIX,
    ROUND,
    YEAR,
    get_operation,
)
from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import FIXED, WITHOUT_FLAGGED, ColumnObligation
from comity.steps.dbt.adapters import build_cast
from comity.steps.enforcement.obligations import build_invalid_column_error
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.restricting import (
    RestrictedQuery,
    build_select_sql,
    build_typed_null_sql,
    plan_restriction,
    qualify_column,
    remove_small_groups,
)

_FALSE_FLAG_PATTERN: Final = r"^\s*(0|-?0+\.0+|[fF]([aA][lL][sS][eE])?|[nN][oO]?)\s*$"
_MONTH_PATTERN: Final = "-(0[1-9]|1[0-2])(-[0-3][0-9]([T ][0-9:.]+Z?)?)?"
_DATE_PATTERNS: Final = {YEAR: f"^[0-9]{{4}}({_MONTH_PATTERN})?$", MONTH: f"^[0-9]{{4}}{_MONTH_PATTERN}$"}
"""The strings from which a year or a month can be cut. A UTC offset isn't accepted, because it can change both."""
_EXACT_FLOAT_MAX: Final = 2**53
"""The magnitude from which floats can no longer represent every integer, and so can't be rounded exactly."""


@dataclass(frozen=True, slots=True)
class PlainSql:
    """Builds the SQL that applies and checks a permit, for one connection of a listed dbt adapter."""

    engine: Engine
    adapter: str

    def classify_type(self, type_name: str) -> ColumnKind:
        # Only the engine recognizes user-defined string types, such as PostgreSQL's enums.
        is_text = self.engine.get_type_family(type_name) == "text"
        return "text" if is_text else DIALECTS[self.adapter].classify_type(type_name)

    def cast(self, value: str, kind: ColumnKind) -> str:
        return build_cast(self.adapter, value, kind)

    def restrict_query(self, rows: str, permitted: PermittedOutput) -> RestrictedQuery:
        """Wrap a query so that it filters rows, then replaces values, and then removes small groups.

        The caller must already have checked that each obligation supports its column's type. The query is run if the
        permit may remove rows, or if dates are stored as strings or numbers.

        Raises:
            `UnwritableError`: if an obligation can't be met.
        """
        engine = self.engine
        types = self.engine.get_column_types(rows)
        withheld, changes, groups = plan_restriction(engine, types, permitted)
        filters = [change for change in changes if change.code == WITHOUT_FLAGGED]
        replacements = [change for change in changes if change.code != WITHOUT_FLAGGED]
        original_row_count = engine.count_rows(rows) if groups or filters else None
        columns = {name: qualify_column(engine, name) for name in types}
        if filters:
            tests = (self._build_unflagged_test(change.column, types[change.column]) for change in filters)
            rows = f"({build_select_sql(engine, columns, rows)} where {' and '.join(tests)})"
        if replacements:
            self._require_valid_dates(rows, types, replacements)
            columns |= {
                change.column: self._build_replacement(change, types[change.column])
                for change in replacements
            }
            rows = f"({build_select_sql(engine, columns, rows)})"
        casts = self._find_enum_casts(rows, types if permitted.obligations else withheld)
        if groups:
            rows = remove_small_groups(engine, rows, engine.get_column_types(rows), groups, for_view=True)
        return RestrictedQuery(
            engine, rows, list(types), withheld, original_row_count, casts, is_staged=False
        )

    def _find_enum_casts(self, rows: str, names: Collection[str]) -> dict[str, str]:
        """Return a string type for each of the given enum columns, because an enum type lists withheld values too."""
        enums = self.engine.get_enum_replacement_types(rows)
        return {name: type_name for name, type_name in enums.items() if name in names}

    def build_violation_test(self, change: ColumnObligation, type_name: str) -> str:
        """Return a SQL condition that is true for a stored row that violates a mask or a row filter.

        A null satisfies every mask. In a column whose type the mask can't have produced, only a null does.
        """
        value = qualify_column(self.engine, change.column)
        kind = self.classify_type(type_name)
        operation = get_operation(change)
        if kind not in OPERATION_KINDS.get(operation, ()) or (
            operation in (YEAR, MONTH) and kind in DATE_KINDS
        ):
            return f"not ({value} is null)"
        if operation == WITHOUT_FLAGGED:
            return f"not {self._build_unflagged_test(change.column, type_name)}"
        stored = value
        expected = self._build_replacement(change, type_name)
        if kind == "text":
            stored = self.cast(stored, "text")
            expected = self.cast(expected, "text")
        is_missing = self._build_missing_test(value, kind)
        return f"case when {is_missing} or {stored} = {expected} then 0 else 1 end = 1"

    def _build_missing_test(self, value: str, kind: ColumnKind) -> str:
        is_nan = f" or lower({self.cast(value, 'text')}) = 'nan'" if kind == "float" else ""
        return f"{value} is null{is_nan}"

    def _build_unflagged_test(self, column: str, type_name: str) -> str:
        value = qualify_column(self.engine, column)
        kind = self.classify_type(type_name)
        tests = [self._build_missing_test(value, kind)]
        if kind == "text":
            # The second pattern is needed where `^` and `$` match on every line.
            is_false, has_two_words = (
                self._build_match_test(value, pattern) for pattern in (_FALSE_FLAG_PATTERN, r"\S\s+\S")
            )
            has_word = self._build_match_test(value, r"\S")
            tests += [f"not {has_word}", f"({is_false} and not {has_two_words})"]
        elif kind not in DATE_KINDS:
            tests.append(f"not {value}" if kind == "boolean" else f"{value} = 0")
        return f"({' or '.join(tests)})"

    def _build_match_test(self, value: str, pattern: str) -> str:
        text = self.cast(value, "text")
        uncollated = self.engine.build_text_extraction_sql(text, self.engine.widest_types["text"])
        return self.engine.build_regex_match_sql(uncollated or text, pattern)

    def _build_replacement(self, change: ColumnObligation, type_name: str) -> str:
        value = qualify_column(self.engine, change.column)
        kind = self.classify_type(type_name)
        operation = get_operation(change)
        if not operation:
            return build_typed_null_sql(value)
        if kind == "decimal":
            type_name = DIALECTS[self.adapter].whole_decimal_type or type_name
        if change.code == FIXED and kind == "text":
            # The unused branch gives the constant the type of the column's text.
            mask = self.engine.quote_literal(str(change.value))
            return f"case when 1 = 0 then {self.cast(value, 'text')} else {mask} end"
        if change.code == FIXED:
            return f"cast({int(change.value)} as {type_name})"
        if operation == PREFIX:
            return DIALECTS[self.adapter].prefix.format(self.cast(value, "text"), int(change.value))
        if operation == ROUND:
            return self._build_rounding(value, type_name, int(change.value))
        return self._build_period(value, kind, operation)

    def _build_rounding(self, value: str, type_name: str, step: int) -> str:
        """Round a number down to a multiple of `step`. A finite float that is too large to round becomes null."""
        if self.classify_type(type_name) == "float":
            number = self.cast(value, "float")
            size = self.cast(str(step), "float")
            rounded = (
                f"case when abs({number}) < {_EXACT_FLOAT_MAX} then floor(floor({number}) / {size}) * {size}"
                f" when {number} - {number} = 0 then null else {number} end"
            )
            # Match the type that Python gives the column in the first build of an incremental model.
            return f"cast({rounded} as {type_name})" if self.adapter in LOCAL_ADAPTERS else rounded
        value = f"floor({value})" if self.classify_type(type_name) == "decimal" else value
        # Division would lose digits in warehouses that divide as floats. The remainder has the sign of the value.
        remainder = DIALECTS[self.adapter].remainder.format(value, self.cast(str(step), "integer"))
        return (
            f"cast({value} - {remainder} - case when {remainder} < 0 then {step} else 0 end as {type_name})"
        )

    def _build_period(self, value: str, kind: ColumnKind, operation: str) -> str:
        """Reduce a date to its year or month. A string or number that isn't a date becomes null."""
        dialect = DIALECTS[self.adapter]
        if kind == "integer":
            return self.cast(f"case when {value} between 1 and 9999 then {value} end", "integer")
        if kind == "text":
            prefix = dialect.prefix.format(
                self.cast(value, "text"), len("YYYY" if operation == YEAR else "YYYY-MM")
            )
            period = f"case when {self._build_match_test(value, _DATE_PATTERNS[operation])} then {prefix} end"
            return self.cast(period, "integer") if operation == YEAR else period
        day = dialect.to_utc.format(value) if kind == "timestamptz" else value
        year, month = (self.cast(f"extract({part} from {day})", "integer") for part in ("year", "month"))
        if operation == YEAR:
            return year
        return f"(lpad({self.cast(year, 'text')}, 4, '0') || '-' || lpad({self.cast(month, 'text')}, 2, '0'))"

    def _require_valid_dates(
        self, rows: str, types: Mapping[str, str], changes: Sequence[ColumnObligation]
    ) -> None:
        """Raise `UnwritableError` if a string or number that must be reduced to a year or month isn't a date."""
        tests = {
            change: f"{self.cast(qualify_column(self.engine, change.column), 'text')} <> ''"
            f" and {self._build_replacement(change, types[change.column])} is null"
            for change in changes
            if change.option == "to" and self.classify_type(types[change.column]) not in DATE_KINDS
        }
        for change, count in zip(tests, count_matching_rows(self.engine, rows, tests.values()), strict=True):
            if count:
                raise build_invalid_column_error(
                    change,
                    "it contains a value that is not a date in the format 1984-03-12. Cast the column to a date"
                    " in the model.",
                )


def count_matching_rows(engine: Engine, rows: str, conditions: Collection[str]) -> list[int]:
    """Count the rows that match each SQL condition, in a single query. A condition may use window functions."""
    if not conditions:
        return []
    flags = ",\n".join(
        f"case when {condition} then 1 else 0 end as comity_flag_{index}"
        for index, condition in enumerate(conditions)
    )
    sums = (f"sum(comity_flag_{index}) as comity_sum_{index}" for index in range(len(conditions)))
    return engine.compute_aggregates(f"(select\n{flags}\nfrom {rows} comity_rows)", sums)
