"""Matches the column names in a permit to those of a table, and rejects a table that lacks a required column.

The database engines and the permit checks share this module, which follows two rules:

- When a permit allows a column, the name must match exactly. The exception is a table in a database, which may change
  the case of names. For such a table, a difference in case is accepted if the match is unambiguous.
- When a permit restricts a column (through a class, mask, row filter, or minimum group size or count), the name matches
  case-insensitively. Classes and masks also match names with the suffixes that joins add, such as `email_x`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import product
from typing import TypeAlias

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import list_pre_join_names
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import (
    CLASS_KEYS,
    REPLACEMENTS,
    ROW_FILTERS,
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
"""A function that normalizes a column name in the way that a store does when it compares names."""

preserve_case: FoldName = str
fold_case: FoldName = str.casefold


def match_known_names(names: Sequence[str], known: Sequence[str], fold_name: FoldName) -> list[str]:
    """Return a table's column names, respelling each one that unambiguously matches a name in `known`."""
    unknown = set(names).difference(known)
    missing = set(known).difference(names)
    unknown_counts = Counter(map(fold_name, unknown))
    missing_counts = Counter(map(fold_name, missing))
    unambiguous = {
        folded_name
        for folded_name, count in missing_counts.items()
        if count == 1 and unknown_counts[folded_name] == 1
    }
    known_by_folded_name = {fold_name(name): name for name in missing if fold_name(name) in unambiguous}
    return [known_by_folded_name.get(fold_name(name), name) if name in unknown else name for name in names]


def find_allowed_columns(
    names: Sequence[str],
    permitted: PermittedOutput,
    fold_name: FoldName = preserve_case,
    withheld: Sequence[str] = (),
) -> dict[str, str]:
    """Return a table's permitted columns, each mapped to the spelling that the materialization record uses.

    A column with an empty name is never included.

    Args:
        withheld: the columns that Comity removed before the store received the table.
    """
    recorded = match_known_names(names, [*permitted.columns, *withheld], fold_name)
    allowed = set(permitted.filter_allowed_columns(filter(None, recorded)))
    return {name: known for name, known in zip(names, recorded, strict=True) if known in allowed}


def require_unambiguous_names(names: Sequence[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if one name in an allowlist matches two columns, which differ only in case."""
    if not permitted.has_allowlist:
        return
    spellings: dict[str, str] = {}
    for name in permitted.filter_allowed_columns(names):
        other = spellings.setdefault(fold_case(name), name)
        if other != name and not {name, other}.issubset(permitted.columns):
            raise build_unwritable_error(
                "column_not_permitted",
                f"The columns {other!r} and {name!r} differ only in case, so Comity can't tell which one the"
                " policy allows. Rename or remove the one that shouldn't be exported.",
                column=name,
            )


def resolve_count_obligations(names: Sequence[str], permitted: PermittedOutput) -> list[CountObligation]:
    """Return a permit's minimum group size and count obligations, with column names spelled as in the table.

    Names are matched case-insensitively. If several of the table's columns match a name, the obligation is repeated for
    each of them. If none matches, the permit's spelling is kept.
    """
    obligations: list[CountObligation] = []
    for obligation in parse_count_obligations(permitted.obligations):
        spellings = [find_matching_columns(names, column) or [column] for column in obligation.group_columns]
        person_id_columns = find_matching_columns(filter(None, names), obligation.person_column) or [
            obligation.person_column
        ]
        for grouping in product(*spellings):
            obligations.extend(
                replace(obligation.with_group_columns(grouping), person_column=name)
                for name in person_id_columns
            )
    return select_strictest_obligations(obligations)


def require_count_columns(names: Collection[str], obligations: Iterable[CountObligation]) -> None:
    """Raise `UnwritableError` if a table lacks a column that a minimum group size or minimum count depends on.

    The column is required even if the permit withholds it, because Comity counts before it drops the column.
    """
    for obligation in obligations:
        column = next((name for name in obligation.columns if name not in names), None)
        if column is None:
            continue
        remedy = "Add the column. Comity uses it for counting before withholding it."
        forms_groups = column in obligation.group_columns
        requirement = (
            f"requires {get_setting_name(obligation.code)} on"
            if forms_groups
            else "counts the people in each group by"
        )
        problem = f"The permit {requirement} {column!r}, but the table has no such column. {remedy}"
        raise build_unwritable_error("obligation_column_missing", problem, column=column)


def find_matching_columns(names: Iterable[str], column: str) -> list[str]:
    """Return the names that match `column` case-insensitively, and that an obligation on it therefore covers."""
    return [name for name in names if fold_case(name) == fold_case(column)]


def resolve_column_obligations(names: Collection[str], permitted: PermittedOutput) -> list[ColumnObligation]:
    """Return the row filters and then the value replacements that apply to a table, using its own column names."""
    resolved: list[ColumnObligation] = []
    for obligation in parse_column_obligations(permitted.obligations, names):
        matching = find_matching_columns(names, obligation.column)
        resolved.extend(replace(obligation, column=name) for name in matching)
    return resolved


def find_replaced_columns(names: Collection[str], permitted: PermittedOutput) -> set[str]:
    """Return the columns in `names` whose values the permit replaces."""
    return {
        column_obligation.column
        for column_obligation in resolve_column_obligations(names, permitted)
        if column_obligation.code not in ROW_FILTERS
    }


def find_needed_columns(names: Sequence[str], permitted: PermittedOutput) -> set[str]:
    """Return the columns that a permit allows, filters rows by, or counts."""
    changes = resolve_column_obligations(names, permitted)
    needed = {change.column for change in changes if change.code in ROW_FILTERS}
    needed.update(permitted.filter_allowed_columns(names))
    for obligation in resolve_count_obligations(names, permitted):
        needed.update(obligation.columns)
    return needed


def find_subject_column(names: Sequence[str], permitted: PermittedOutput) -> str:
    """Return the column by which an output's entry has it indexed, or `""` unless the table has exactly one such."""
    terms = permitted.values.people.get(permitted.asset) if permitted.values is not None else None
    if terms is None or not terms.subject:
        return ""
    matches = [name for name in names if fold_case(name) == fold_case(terms.subject)]
    return matches[0] if len(matches) == 1 else ""


def find_filter_columns(names: Collection[str], permitted: PermittedOutput) -> list[str]:
    """Return the columns in `names` that the permit uses to filter out rows."""
    filter_columns: list[str] = []
    for obligation in permitted.obligations:
        if obligation.code not in REPLACEMENTS:
            for column in resolve_obligation_columns(obligation.parameters, names):
                filter_columns.extend(find_matching_columns(names, column))
    return filter_columns


def require_class_filter_columns(
    names: Collection[str], permitted: PermittedOutput, table_description: str, remedy: str
) -> None:
    """Check that the table has a column for each row filter that refers to a class.

    Raises:
        `UnwritableError`: with the cause `obligation_column_missing`.
    """
    for obligation in permitted.obligations:
        is_class_condition = obligation.code in ROW_FILTERS and CLASS_KEYS in obligation.parameters
        if is_class_condition and not resolve_obligation_columns(obligation.parameters, names):
            requirement = (
                f"The permit requires {obligation.code} on the class {obligation.parameters['class']}"
            )
            raise build_unwritable_error(
                "obligation_column_missing",
                f"{requirement}, but {table_description} has no column with that class. {remedy}",
            )


def plan_column_obligations(
    names: Collection[str], permitted: PermittedOutput, needed: Collection[str]
) -> list[ColumnObligation]:
    """Return the row filters and masks to apply to a table, after checking that its columns allow them.

    All row filters are returned, and the table must have the column that each filter reads. Masks (any replacement of
    values) are returned only for the columns that the caller lists in `needed`.

    If the permit has no allowlist, unmasked values could be written under another column name. Two more rules then
    apply:

    - Each column that the permit masks by name must be in the table, unless the permit already identifies a copy of
      that column. This rule doesn't apply to a mask on a class, because copies of a column inherit its class.
    - A duplicate column from a join, such as `email_x`, must be masked too. Otherwise it would show the real value next
      to its pseudonym.

    With an allowlist, a masked column may be missing, unless its name is a misspelling of an unmasked column's.

    Raises:
        `UnwritableError`: with the cause `obligation_column_missing` or `obligation_column_invalid`.
    """
    require_class_filter_columns(
        names, permitted, "the table", "Include such a column in the returned table."
    )
    replaced = find_replaced_columns(names, permitted)
    for column_obligation in parse_column_obligations(permitted.obligations):
        if column_obligation.code in ROW_FILTERS:
            _require_obligation_column(
                column_obligation, names, " Add the column. Comity filters on it before any rule drops it."
            )
        elif not permitted.columns:
            _require_no_joined_copy(column_obligation, names, replaced)
            has_known_copy = bool(find_matching_columns(permitted.copied, column_obligation.column))
            if not has_known_copy:
                _require_obligation_column(column_obligation, names)
    _reject_misspelled_mask(names, permitted, replaced)
    column_obligations = resolve_column_obligations(names, permitted)
    return [
        column_obligation
        for column_obligation in column_obligations
        if column_obligation.code in ROW_FILTERS or column_obligation.column in needed
    ]


def _reject_misspelled_mask(
    names: Collection[str], permitted: PermittedOutput, replaced: Collection[str]
) -> None:
    missing = [
        obligation.column
        for obligation in parse_column_obligations(permitted.obligations)
        if not find_matching_columns((*names, *permitted.copied), obligation.column)
    ]
    if not missing:
        return
    from comity.node.client.misspellings import find_misspelled_mask

    unchanged = [name for name in permitted.filter_allowed_columns(names) if name not in replaced]
    if cause := find_misspelled_mask(missing, unchanged):
        raise build_unwritable_error(cause.code, cause.message, column=str(cause.parameters["column"]))


def _require_obligation_column(
    column_obligation: ColumnObligation, names: Collection[str], advice: str = ""
) -> None:
    if not find_matching_columns(names, column_obligation.column):
        problem = (
            f"The permit requires {get_setting_name(column_obligation.code)} on {column_obligation.column!r},"
            " but the table has no such column."
        )
        raise build_unwritable_error(
            "obligation_column_missing", problem + advice, column=column_obligation.column
        )


def _require_no_joined_copy(
    column_obligation: ColumnObligation, names: Collection[str], replaced: Collection[str]
) -> None:
    """Check that no join duplicate, such as `email_x`, would expose the values that are replaced in `email`."""
    for name in names:
        if name not in replaced and fold_case(column_obligation.column) in list_pre_join_names(
            fold_case(name)
        ):
            raise build_invalid_column_error(
                column_obligation,
                f"column {name!r} may be a copy of it created by a join, and would expose the original"
                f" values. Drop or rename {name!r}, or add it to the rule.",
            )
