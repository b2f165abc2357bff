"""Matches a permit's column names to a table's, by letter case and join endings, and refuses a missing column.

Every engine and every check asks here.

A name that lets data through means one column: the column that has exactly this name. A database may give a name
back in other letter case. Its column counts only if there is no doubt.

A name that hides data means every column that has it, in any letter case: a class, a replacement, a condition,
a group or a count. Classes and replacements also look at the endings that joins add, as in `email_x`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import product
from typing import TypeAlias

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import list_pre_join_names
from comity.protocol.decision_inputs.value_obligations import (
    CLASS_KEYS,
    CONDITIONS,
    REPLACEMENTS,
    ColumnObligation,
    resolve_obligation_columns,
)
from comity.steps.enforcement.obligations import (
    CountObligation,
    build_invalid_column_error,
    parse_column_obligations,
    parse_count_obligations,
    select_strictest_obligations,
)
from comity.steps.tables.formats import build_unwritable_error

FoldName: TypeAlias = Callable[[str], str]
"""Gives the form in which a store compares names."""

exact: FoldName = str
any_case: FoldName = str.casefold


def match_known_names(names: Sequence[str], known: Sequence[str], folded: FoldName) -> list[str]:
    """The names of a table's columns, each spelled as the known name that it stands for, if there is exactly one."""
    unknown, missing = set(names).difference(known), set(known).difference(names)
    unknown_forms, missing_forms = Counter(map(folded, unknown)), Counter(map(folded, missing))
    unambiguous = {form for form, count in missing_forms.items() if count == 1 and unknown_forms[form] == 1}
    spelled = {folded(name): name for name in missing if folded(name) in unambiguous}
    return [spelled.get(folded(name), name) if name in unknown else name for name in names]


def find_allowed_columns(
    names: Sequence[str], permitted: PermittedOutput, folded: FoldName = exact, withheld: Sequence[str] = ()
) -> dict[str, str]:
    """The columns that a permit allows, each with its name in the record. A record names no column without a name.

    Args:
        withheld: columns that Comity has taken out of the table before its store got it.
    """
    recorded = match_known_names(names, [*permitted.columns, *withheld], folded)
    allowed = set(permitted.filter_allowed_columns(filter(None, recorded)))
    return {name: known for name, known in zip(names, recorded, strict=True) if known in allowed}


def resolve_count_obligations(names: Sequence[str], permitted: PermittedOutput) -> list[CountObligation]:
    """The obligations about groups and counts, with a table's own names for their columns.

    An obligation is repeated for each column that matches in any letter case. A name that the table lacks stays.
    """
    obligations: list[CountObligation] = []
    for obliged in parse_count_obligations(permitted.obligations):
        spellings = [find_matching_columns(names, column) or [column] for column in obliged.group_columns]
        persons = find_matching_columns(filter(None, names), obliged.distinct) or [obliged.distinct]
        for grouping in product(*spellings):
            obligations.extend(
                replace(obliged.with_group_columns(grouping), distinct=name) for name in persons
            )
    return select_strictest_obligations(obligations)


def require_count_columns(names: Collection[str], obligations: Iterable[CountObligation]) -> None:
    """Raise `UnwritableError` if a table lacks a column by which an obligation groups or counts, withheld or not."""
    for obliged in obligations:
        column = next((name for name in obliged.columns if name not in names), None)
        if column is None:
            continue
        cure = "Add the column. Comity uses it for counting before withholding it."
        forms_groups = column in obliged.group_columns
        asks = f"requires {obliged.code} on" if forms_groups else "counts the people in each group by"
        problem = f"The permit {asks} {column!r}, but the table has no such column. {cure}"
        raise build_unwritable_error("obligation_column_missing", problem, column=column)


def find_matching_columns(names: Iterable[str], column: str) -> list[str]:
    """The columns that an obligation for a column covers."""
    return [name for name in names if any_case(name) == any_case(column)]


def resolve_column_obligations(names: Collection[str], permitted: PermittedOutput) -> list[ColumnObligation]:
    """The conditions and then the replacements of those columns that a table has, with the table's names for them."""
    changes = parse_column_obligations(permitted.obligations, names)
    return [
        replace(change, column=name)
        for change in changes
        for name in find_matching_columns(names, change.column)
    ]


def find_replaced_columns(names: Collection[str], permitted: PermittedOutput) -> set[str]:
    """The columns whose values a permit replaces."""
    return {
        change.column
        for change in resolve_column_obligations(names, permitted)
        if change.code not in CONDITIONS
    }


def find_filter_columns(names: Collection[str], permitted: PermittedOutput) -> list[str]:
    """The columns by which a permit leaves out rows."""
    terms = (term for term in permitted.obligations if term.code not in REPLACEMENTS)
    asked = (column for term in terms for column in resolve_obligation_columns(term.parameters, names))
    return [name for column in asked for name in find_matching_columns(names, column)]


def require_class_filter_columns(
    names: Collection[str], permitted: PermittedOutput, what: str, cure: str
) -> None:
    """Check that each condition for a class has a column. Raises: UnwritableError: `obligation_column_missing`."""
    for term in permitted.obligations:
        is_class_condition = term.code in CONDITIONS and CLASS_KEYS in term.parameters
        if is_class_condition and not resolve_obligation_columns(term.parameters, names):
            asked = f"The permit requires {term.code} on the class {term.parameters['class']}"
            raise build_unwritable_error(
                "obligation_column_missing", f"{asked}, but {what} has no column with that class. {cure}"
            )


def plan_column_obligations(
    names: Collection[str], permitted: PermittedOutput, needed: Collection[str]
) -> list[ColumnObligation]:
    """The changes to make in a table: all conditions, and the replacements of the columns that are needed.

    A condition always needs its column. If the permit lists no columns, a value could get through under another name.
    So the table must then have each replaced column, unless Comity knows a copy of it. The table must not have the
    unknown copy that a join makes: a real value beside a pseudonym undoes the pseudonym.
    A class follows its copies, so a replacement for a class needs no column.

    Raises:
        UnwritableError: `obligation_column_missing`, `obligation_column_invalid`.
    """
    require_class_filter_columns(
        names, permitted, "the table", "Include such a column in the returned table."
    )
    replaced = find_replaced_columns(names, permitted)
    for change in parse_column_obligations(permitted.obligations):
        if change.code in CONDITIONS:
            _require_obligation_column(
                change, names, " Add the column. Comity filters on it before any rule drops it."
            )
        elif not permitted.columns:
            _require_no_joined_copy(change, names, replaced)
            has_known_copy = bool(find_matching_columns(permitted.copied, change.column))
            if not has_known_copy:
                _require_obligation_column(change, names)
    changes = resolve_column_obligations(names, permitted)
    return [change for change in changes if change.code in CONDITIONS or change.column in needed]


def _require_obligation_column(change: ColumnObligation, names: Collection[str], advice: str = "") -> None:
    if not find_matching_columns(names, change.column):
        problem = f"The permit requires {change.code} on {change.column!r}, but the table has no such column."
        raise build_unwritable_error("obligation_column_missing", problem + advice, column=change.column)


def _require_no_joined_copy(
    change: ColumnObligation, names: Collection[str], replaced: Collection[str]
) -> None:
    """Check that no column such as `email_x` would keep the values that are replaced in `email`."""
    for name in names:
        if name not in replaced and any_case(change.column) in list_pre_join_names(any_case(name)):
            raise build_invalid_column_error(
                change,
                f"column {name!r} may be a copy of it created by a join, and would expose the original"
                f" values. Drop or rename {name!r}, or add it to the rule.",
            )
