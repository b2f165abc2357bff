"""Applies a permit in SQL, in any engine: drops and masks columns, filters rows, and removes small groups.

The result has the same rows that `steps/enforcement/restriction.py` produces in memory.

Values are masked and filtered by the Python functions in `steps/enforcement/masking.py`, which each engine calls in its
own way. Pseudonym keys and filter list entries therefore never appear in a SQL statement. pandas and pyarrow are
imported only if the permit needs those functions.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from comity.node.client import PermittedOutput, WithheldData
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    PSEUDONYM,
    ROW_FILTERS,
    ColumnObligation,
    resolve_obligation_columns,
)
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    fold_case,
    plan_column_obligations,
    require_count_columns,
    resolve_count_obligations,
)
from comity.steps.enforcement.export_checks import validate_export_columns
from comity.steps.enforcement.nested_fields import require_no_unrestrictable_columns
from comity.steps.enforcement.obligations import (
    MIN_COUNT,
    MIN_GROUP_ROWS,
    NOT_ENFORCEABLE,
    PASSES_MAX,
    CountObligation,
    RestrictedTable,
    build_invalid_column_error,
    build_non_numeric_column_error,
    build_too_many_passes_error,
    map_person_id_columns,
    parse_count_obligations,
)
from comity.steps.engines.engine_base import ComputedColumn, Engine, generate_temp_name
from comity.steps.tables.formats import build_unwritable_error

VIEW_PASSES: Final = 8
"""The number of passes of small-group removal to add to a view at a time, if there are several grouping columns. Extra
passes are included because the view's future rows may need more.
"""
_PSEUDONYM_CHARS: Final = 34


@dataclass(frozen=True, slots=True)
class RestrictedQuery:
    """The rows of a query that remain after a permit is applied.

    Attributes:
        rows: A SQL table expression for the rows. It still has the withheld columns, which only `build_select` removes.
        names: All columns of the query.
        original_row_count: The number of rows that the query returned, or `None` if the permit removes no rows.
        is_staged: Whether `rows` is a temporary table, which doesn't need to be copied again before it is checked.
    """

    engine: Engine
    rows: str
    names: Sequence[str]
    withheld: Collection[str]
    original_row_count: int | None
    casts: Mapping[str, str]
    is_staged: bool

    def count_removed_rows(self, permitted_rows: str) -> int:
        """Return how many of the original query's rows are missing from the table expression `permitted_rows`."""
        return (
            0
            if self.original_row_count is None
            else max(0, self.original_row_count - self.engine.count_rows(permitted_rows))
        )

    def build_enum_warnings(self, table: str) -> list[str]:
        return [
            f"Column {name!r} is stored as text in {table}, so its values sort alphabetically instead of in the"
            " order of its enum type. An enum type lists all of its values, including any that the permit withholds."
            for name in self.casts
            if name not in self.withheld
        ]

    def build_select(self, placeholders: Collection[str] = ()) -> str:
        """Build the SELECT statement for the permitted rows and columns.

        Withheld columns that are listed in `placeholders` are kept, but contain only nulls.
        """
        columns = {name: qualify_column(self.engine, name) for name in self.names}
        columns |= {name: f"cast({columns[name]} as {kind})" for name, kind in self.casts.items()}
        columns |= {name: build_typed_null_sql(columns[name]) for name in self.withheld}
        names = [name for name in self.names if name not in self.withheld or name in placeholders]
        return build_select_sql(self.engine, {name: columns[name] for name in names}, self.rows)


def restrict_query(
    engine: Engine, rows: str, permitted: PermittedOutput, *, replaces: str = ""
) -> RestrictedQuery:
    """Apply a permit to a table or query in SQL.

    If the permit has obligations, this function may run the query immediately and store the rows in temporary tables.

    Args:
        replaces: The table that the result will be written to, if that table exists.

    Raises:
        `UnwritableError`: under the same conditions as `list_withheld_columns`, or if an obligation can't be met.
    """
    types = engine.get_column_types(rows)
    names = list(types)
    withheld, changes, groups = plan_restriction(engine, types, permitted)
    conditions = [change for change in changes if change.code in ROW_FILTERS]
    enum_columns = engine.get_enum_replacement_types(rows) if withheld or permitted.obligations else {}
    pseudonyms = [change for change in changes if change.code == PSEUDONYM] if replaces else []
    is_joined = engine.computes_via_join and any(change.code != FIXED for change in changes)
    is_read_again = bool(groups or conditions or is_joined)
    is_staged = bool(pseudonyms) and not is_read_again
    originals = {change: generate_temp_name() if is_staged else change.column for change in pseudonyms}
    if is_read_again or is_staged:
        # Run the query only once, because it may return different rows each time.
        read = set(names).difference(withheld)
        read.update((change.column for change in changes), *(group.columns for group in groups))
        columns = {name: qualify_column(engine, name) for name in names}
        columns |= {name: build_typed_null_sql(columns[name]) for name in names if name not in read}
        if is_staged:
            # A single table stores the new values, along with the original values that
            # `_reject_double_pseudonymization` inspects.
            columns |= {
                name: _build_pseudonym_or_null_sql(engine, change.column)
                for change, name in originals.items()
            }
            types = types | dict.fromkeys(originals.values(), engine.widest_types["text"])
        query = build_select_sql(engine, columns, rows)
        rows = f"({query})" if is_staged else engine.create_temp_table(query)
    original_row_count = engine.count_rows(rows) if groups or conditions else None
    values = (permitted.values or PermitValues()).for_output(permitted.asset)
    input_rows = rows
    rows = _filter_and_mask_rows(engine, rows, types, changes, values, groups)
    if is_staged:
        input_rows = rows = engine.create_temp_table(f"select * from {rows} comity_rows")
    if pseudonyms:
        _reject_double_pseudonymization(engine, input_rows, replaces, originals, values)
    if groups:
        rows = engine.create_temp_table(f"select * from {rows} comity_rows") if rows != input_rows else rows
        rows = remove_small_groups(engine, rows, engine.get_column_types(rows), groups, for_view=False)
    replaced = {change.column for change in changes if change.code not in ROW_FILTERS and change.option}
    casts = {
        name: type_name
        for name, type_name in enum_columns.items()
        if name not in replaced and (permitted.obligations or name in withheld)
    }
    return RestrictedQuery(engine, rows, names, withheld, original_row_count, casts, is_staged)


def plan_restriction(
    engine: Engine, types: Mapping[str, str], permitted: PermittedOutput
) -> tuple[list[str], list[ColumnObligation], list[CountObligation]]:
    """Return the columns that a permit removes from a query, its row filters and masks, and its minimum counts."""
    names = list(types)
    groups = resolve_count_obligations(list(types), permitted)
    withheld = list_withheld_columns(engine, types, permitted)
    require_count_columns(names, groups)
    needed = set(names).difference(withheld).union(*(group.group_columns for group in groups))
    return withheld, plan_column_obligations(names, permitted, needed), groups


def list_withheld_columns(engine: Engine, types: Mapping[str, str], permitted: PermittedOutput) -> list[str]:
    """Return the columns that the permit removes.

    Raises:
        `UnwritableError`: if no column would remain, or if a remaining column has nested fields that can't be
            restricted. For an export, errors from `validate_export_columns` also propagate.
    """
    validate_export_columns(list(types), permitted)
    allowed = find_allowed_columns(list(types), permitted, engine.fold_case)
    if not allowed:
        raise build_unwritable_error(
            "columns_none_permitted", "The permit does not allow any of the table's columns."
        )
    require_no_unrestrictable_columns(
        (name for name in allowed if engine.get_type_family(types[name]) == "nested"), permitted
    )
    return [name for name in types if name not in allowed]


def _reject_double_pseudonymization(
    engine: Engine, rows: str, table: str, originals: Mapping[ColumnObligation, str], values: PermitValues
) -> None:
    """Raise an error if a query reads pseudonyms from its own target table and would pseudonymize them again.

    The check compares values, so it also detects pseudonyms that are read through a view or a function.

    Args:
        originals: Maps each pseudonymization obligation to the column that contains the values to be pseudonymized.
    """
    from comity.steps.enforcement.masking import can_reuse_pseudonyms

    def build_pseudonym_subquery(source: str, column: str) -> str:
        text = _build_pseudonym_or_null_sql(engine, column)
        return f"(select {text} as pseudonym from {source} comity_rows where {text} is not null)"

    for change, original in originals.items():
        new = build_pseudonym_subquery(rows, original)
        if not engine.has_rows(new):
            continue
        if can_reuse_pseudonyms(change, values):
            continue
        stored = [
            name
            for other in originals
            for name in find_matching_columns(engine.get_column_types(table), other.column)
        ]
        if any(
            engine.has_rows(f"({new} intersect {build_pseudonym_subquery(table, name)})") for name in stored
        ):
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                f"The query reads pseudonyms from its own table {table} into column {change.column!r}."
                " Pseudonymizing them a second time would break joins. Select all rows from the inputs, or"
                " use partitions to add rows incrementally.",
                column=change.column,
            )


def _build_pseudonym_or_null_sql(engine: Engine, name: str) -> str:
    """Return SQL for a column's lowercase value if that value looks like a pseudonym, and for null otherwise."""
    text = engine.cast(qualify_column(engine, name), "text")
    lower = f"lower({text})"
    return (
        f"case when length({text}) = {_PSEUDONYM_CHARS} and {engine.build_pseudonym_test_sql(lower)} then"
        f" {lower} end"
    )


def build_withheld_report(columns: Collection[str], rows: int, permitted: PermittedOutput) -> RestrictedTable:
    """Build the report of the columns and rows that a permit withheld in a database engine.

    The report has one total of removed rows, instead of a count for each obligation.
    """
    filters = [
        (condition.code, name)
        for condition in permitted.obligations
        if condition.code in ROW_FILTERS
        for name in resolve_obligation_columns(condition.parameters)
        or [f"class {condition.parameters['class']}"]
    ]
    filters += [
        (obligation.code, name)
        for obligation in parse_count_obligations(permitted.obligations)
        for name in obligation.group_columns
    ]
    codes = ", ".join(dict.fromkeys(code for code, _ in filters))
    names = ", ".join(dict.fromkeys(name for _, name in filters))
    return RestrictedTable(None, tuple(sorted(columns)), (WithheldData(codes, names, rows),) if rows else ())


def _filter_and_mask_rows(
    engine: Engine,
    rows: str,
    types: Mapping[str, str],
    changes: Sequence[ColumnObligation],
    values: PermitValues,
    groups: Sequence[CountObligation],
) -> str:
    """Return SQL that applies a permit's row filters to a table or query, and then masks the remaining rows.

    A row that one filter removes never reaches a later filter or a mask.

    A minimum group size may count distinct people. In that case, the result also has a temporary copy of each person ID
    column, with the IDs normalized and unmasked.
    """
    persons = map_person_id_columns(groups)
    if not changes and not persons:
        return rows
    columns = {name: qualify_column(engine, name) for name in types}
    for index, change in enumerate(change for change in changes if change.code in ROW_FILTERS):
        if index and not engine.computes_via_join:
            # Materialize between filters, because an optimizer may evaluate them in any order, and a function may
            # reject a value.
            rows = engine.create_temp_table(f"select * from {rows} comity_rows")
        condition = _build_obligation_expression(engine, rows, types[change.column], change, values)
        rows = f"({build_select_sql(engine, columns, rows)} {condition.join} where {condition.expression})"
    new = {
        change.column: _build_obligation_expression(engine, rows, types[change.column], change, values)
        for change in changes
        if change.code not in ROW_FILTERS
    }
    new |= {
        id_column: _build_person_id_column(engine, rows, types[name], name)
        for name, id_column in persons.items()
    }
    columns |= {name: value.expression for name, value in new.items()}
    return f"({build_select_sql(engine, columns, rows)} {' '.join(value.join for value in new.values())})"


def _build_person_id_column(engine: Engine, rows: str, type_name: str, name: str) -> ComputedColumn:
    """Return the SQL for each row's person ID, normalized so that one person always has the same ID.

    Integer IDs are used as they are, because they have only one spelling.
    """
    if engine.get_type_family(type_name) == "whole":
        return ComputedColumn(qualify_column(engine, name))
    from comity.steps.enforcement.masking import normalize_person_ids
    from comity.steps.tables.arrow import redact_errors

    if engine.build_empty_array(rows, name) is None:
        raise build_invalid_column_error(ColumnObligation(MIN_GROUP_ROWS, name), f"its type is {type_name}")
    return engine.apply_python_function(
        rows, name, redact_errors(partial(normalize_person_ids, column=name)), engine.widest_types["text"]
    )


def add_person_id_column(
    engine: Engine, rows: str, types: Mapping[str, str], obligation: CountObligation
) -> str:
    """Return SQL that adds a column of normalized person IDs to a table or query, for counting distinct people.

    `count_rows_below_minimum` needs this column to check an obligation that sets a minimum number of people per group.
    """
    return _filter_and_mask_rows(engine, rows, types, (), PermitValues(), [obligation])


def _build_obligation_expression(
    engine: Engine, rows: str, type_name: str, change: ColumnObligation, values: PermitValues
) -> ComputedColumn:
    """Return the SQL for one column obligation: a row filter's test, or the column's masked value."""
    if change.code == FIXED and not change.option:
        return ComputedColumn(build_typed_null_sql(qualify_column(engine, change.column)))
    from comity.steps.enforcement.masking import build_row_filter, get_mask_value, replace_values
    from comity.steps.tables.arrow import redact_errors
    from comity.steps.tables.pandas_types import STRING_TYPES

    example = engine.build_empty_array(rows, change.column)
    if example is None:
        raise build_invalid_column_error(change, f"its type is {type_name}")
    if change.code in ROW_FILTERS:
        return engine.apply_python_function(
            rows, change.column, redact_errors(build_row_filter(change, values)), "boolean"
        )
    if change.code == FIXED:
        is_text = get_mask_value(example.type, change).type in STRING_TYPES
        return ComputedColumn(
            f"cast({engine.quote_literal(str(change.value))} as"
            f" {engine.widest_types['text'] if is_text else type_name})"
        )
    function = redact_errors(partial(replace_values, obligation=change, values=values))
    if function(example).type in STRING_TYPES or change.code == PSEUDONYM:
        type_name = engine.widest_types["text"]
    elif change.option == "to":
        type_name = engine.widest_types["whole"]
    return engine.apply_python_function(rows, change.column, function, type_name)


def remove_small_groups(
    engine: Engine,
    rows: str,
    types: Mapping[str, str],
    obligations: Sequence[CountObligation],
    *,
    for_view: bool,
) -> str:
    """Return SQL that removes the rows that fall below a permit's minimum group sizes or minimum counts.

    Removing one group can make another too small, so the removal is repeated until all minimums are met.

    Raises:
        `UnwritableError`: if the rows lack a required column, or some group is still too small after the last allowed
            pass.
    """
    require_count_columns(types, obligations)
    _require_numeric_counts(engine, rows, types, obligations)
    groups = [obligation for obligation in obligations if obligation.code != MIN_COUNT]
    if len(groups) <= 1:
        return filter_by_count_obligations(engine, rows, types, obligations)
    passes = VIEW_PASSES if for_view else 1
    for _ in range(PASSES_MAX // passes):
        rows = filter_by_count_obligations(engine, rows, types, [*obligations, *groups * (passes - 1)])
        rows = rows if for_view else engine.create_temp_table(f"select * from {rows} comity_rows")
        if not count_rows_below_minimum(engine, rows, types, groups):
            return rows
    raise build_too_many_passes_error()


def filter_by_count_obligations(
    engine: Engine, rows: str, types: Mapping[str, str], obligations: Sequence[CountObligation]
) -> str:
    """Return SQL for the rows that remain after one pass of each obligation about group sizes or counts.

    Raises:
        `UnwritableError`: if the rows lack a required column.
    """
    require_count_columns(types, obligations)
    names = ", ".join(map(engine.quote_identifier, types))
    keep_flag = "comity_stays"
    while keep_flag in map(fold_case, types):
        keep_flag += "_"
    persons = map_person_id_columns(obligations)
    for obligation in sorted(obligations, key=lambda obligation: obligation.code != MIN_COUNT):
        flagged = (
            f"select comity_rows.*, {build_count_test_sql(engine, types, obligation, persons)} as {keep_flag} from"
            f" {rows} comity_rows"
        )
        rows = f"(select {names} from ({flagged}) comity_rows where {keep_flag} = 1)"
    return rows


def count_rows_below_minimum(
    engine: Engine, rows: str, types: Mapping[str, str], obligations: Sequence[CountObligation]
) -> int:
    """Count the rows that violate a minimum group size or minimum count obligation.

    A row violates the first kind if its group is too small, and the second if its value in a column of counts is too
    low.
    """
    _require_numeric_counts(engine, rows, types, obligations)
    keep_flag = " * ".join(
        build_count_test_sql(engine, types, obligation, map_person_id_columns(obligations))
        for obligation in obligations
    )
    flagged = f"(select {keep_flag} as comity_stays from {rows} comity_rows)"
    return engine.compute_aggregates(flagged, ["sum(1 - comity_stays)"])[0]


def _require_numeric_counts(
    engine: Engine, rows: str, types: Mapping[str, str], obligations: Sequence[CountObligation]
) -> None:
    """Reject count columns that aren't numeric, because engines differ in how they cast strings and times."""
    for name in (obligation.column for obligation in obligations if obligation.code == MIN_COUNT):
        if (kind := engine.get_type_family(types[name])) == "text":
            from comity.steps.enforcement.restriction import cast_to_floats
            from comity.steps.tables.arrow import pa

            for values in engine.iter_distinct_values(rows, name):
                cast_to_floats(pa.chunked_array([values]), name)
        elif kind in ("time", "zoned", "nested"):
            raise build_non_numeric_column_error(name)


def build_count_test_sql(
    engine: Engine, types: Mapping[str, str], obligation: CountObligation, persons: Mapping[str, str]
) -> str:
    """Return a SQL expression that is 1 if a row meets an obligation about group sizes or counts, and 0 otherwise."""
    if obligation.code == MIN_COUNT:
        column = qualify_column(engine, obligation.column)
        number = f"cast({column} as integer)" if types[obligation.column].lower() == "boolean" else column
        # A missing count doesn't prove that the minimum is met. The upper bound excludes NaN, which engines treat as
        # the largest number.
        most = engine.cast("'Infinity'", "fraction")
        test = f"{engine.cast(number, 'fraction')} between {obligation.minimum} and {most}"
    else:
        keys = list[str]()
        tests = list[str]()
        for name in obligation.group_columns:
            column = qualify_column(engine, name)
            kind = engine.get_type_family(types[name])
            text = engine.cast(column, "text")
            if kind == "fraction" and engine.dialect == "bigquery":
                # BigQuery can't partition by a float. Adding zero turns -0 into 0.
                column = engine.cast(f"{column} + 0", "text")
            keys.append(f"{engine.build_exact_match_key_sql(text)}, {column}" if kind == "text" else column)
            # A row with a null value belongs to no group. NaN is treated as null.
            tests += [f"lower({text}) <> 'nan'"] if kind == "fraction" else []
        group = ", ".join(keys)
        counts = (
            f"count({qualify_column(engine, name)}) over (partition by {group})"
            for name in obligation.group_columns
        )
        test = " and ".join([*(f"{count} >= {obligation.minimum}" for count in counts), *tests])
        if obligation.person_column:
            # Few engines can count distinct values in a window. A value's ascending and descending ranks add up to that
            # count plus one.
            person = qualify_column(engine, persons[obligation.person_column])
            over = f"over (partition by {group}"
            ranks = (
                f"dense_rank() {over} order by {person} {direction})"
                for direction in ("asc nulls first", "desc nulls last")
            )
            has_null = f"max(case when {person} is null then 1 else 0 end) {over})"
            test += f" and {' + '.join(ranks)} - {has_null} > {obligation.minimum}"
    return f"(case when {test} then 1 else 0 end)"


def qualify_column(engine: Engine, name: str) -> str:
    return f"comity_rows.{engine.quote_identifier(name)}"


def build_typed_null_sql(column: str) -> str:
    """Return SQL for a null of the same type as `column`, without the engine ever evaluating the column."""
    return f"case when 1 = 0 then {column} end"


def build_select_sql(engine: Engine, columns: Mapping[str, str], rows: str) -> str:
    select_list = ", ".join(
        f"{column} as {engine.quote_identifier(name)}" for name, column in columns.items()
    )
    return f"select {select_list} from {rows} comity_rows"
