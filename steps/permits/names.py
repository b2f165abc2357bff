"""Which columns of a table a permit means. Every engine and every check asks here.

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
from comity.protocol.column_classes import stems
from comity.protocol.value_obligations import CLASS_KEYS, CONDITIONS, Change, columns_of
from comity.steps.permits.obligations import Obliged, all_obliged, changes_in, strictest, unfit
from comity.steps.tables.formats import unwritable

Folded: TypeAlias = Callable[[str], str]
"""Gives the form in which a store compares names."""

exact: Folded = str
any_case: Folded = str.casefold


def as_permitted(names: Sequence[str], known: Sequence[str], folded: Folded) -> list[str]:
    """The names of a table's columns, each spelled as the known name that it stands for, if there is exactly one."""
    unknown, missing = set(names).difference(known), set(known).difference(names)
    alike = Counter(map(folded, unknown)), Counter(map(folded, missing))
    spelled = {folded(name): name for name in missing if all(count[folded(name)] == 1 for count in alike)}
    return [spelled.get(folded(name), name) if name in unknown else name for name in names]


def allowed_names(
    names: Sequence[str], permitted: PermittedOutput, folded: Folded = exact, withheld: Sequence[str] = ()
) -> dict[str, str]:
    """The columns that a permit allows, each with its name in the record. A record names no column without a name.

    Args:
        withheld: columns that Comity has taken out of the table before its store got it.
    """
    recorded = as_permitted(names, [*permitted.columns, *withheld], folded)
    allowed = set(permitted.allowed(filter(None, recorded)))
    return {name: known for name, known in zip(names, recorded, strict=True) if known in allowed}


def groups_for(names: Sequence[str], permitted: PermittedOutput) -> list[Obliged]:
    """The obligations about groups and counts, for each column of a table that they name. Others keep their names."""
    return strictest(
        replace(obliged.grouped_by(grouping), distinct=distinct)
        for obliged in all_obliged(permitted.obligations)
        for grouping in product(*(named(names, column) or [column] for column in obliged.grouping))
        for distinct in named(filter(None, names), obliged.distinct) or [obliged.distinct]
    )


def require_columns(names: Collection[str], obligations: Iterable[Obliged]) -> None:
    """Check that a table has the columns that obligations refer to.

    Raises:
        UnwritableError: it lacks one.
    """
    for each, column in ((one, name) for one in obligations for name in one.columns if name not in names):
        cure = "add it. Comity counts by it before it withholds it"
        asks = (
            f"asks for {each.code} of" if column in each.grouping else "counts the persons of each group by"
        )
        said = f"the permit {asks} {column!r}, and the table has no such column: {cure}"
        raise unwritable("obligation_column_missing", said, column=column)


def named(names: Iterable[str], column: str) -> list[str]:
    """The columns that an obligation for a column covers."""
    return [name for name in names if any_case(name) == any_case(column)]


def changes_of_columns(names: Collection[str], permitted: PermittedOutput) -> list[Change]:
    """The conditions and then the replacements of those columns that a table has, with the table's names for them."""
    changes = changes_in(permitted.obligations, names)
    return [replace(each, column=name) for each in changes for name in named(names, each.column)]


def replaced_names(names: Collection[str], permitted: PermittedOutput) -> set[str]:
    """The columns whose values a permit replaces."""
    return {each.column for each in changes_of_columns(names, permitted) if each.code not in CONDITIONS}


def require_classes(names: Collection[str], permitted: PermittedOutput, what: str, cure: str) -> None:
    """Check that each condition for a class has a column. Raises: UnwritableError: `obligation_column_missing`."""
    for term in (term for term in permitted.obligations if term.code in CONDITIONS):
        if CLASS_KEYS in term.parameters and not columns_of(term.parameters, names):
            asked = f"the permit asks for {term.code} of the class {term.parameters['class']}"
            raise unwritable(
                "obligation_column_missing", f"{asked}, and {what} has no column of this class: {cure}"
            )


def changes_for(names: Collection[str], permitted: PermittedOutput, needed: Collection[str]) -> list[Change]:
    """The changes to make in a table: all conditions, and the replacements of the columns that are needed.

    If the permit lists no columns, a value could get through under another name. So a replaced column has to be there,
    or a known copy of it, and without the unknown copy that a join makes: a real value beside a pseudonym undoes it.
    A class follows its copies, so a replacement for a class needs no column.

    Raises:
        UnwritableError: `obligation_column_missing`, `obligation_column_invalid`.
    """
    require_classes(names, permitted, "the table", "return the table with that column")
    replaced = replaced_names(names, permitted)
    for change in changes_in(permitted.obligations):
        is_open = change.code not in CONDITIONS and not permitted.columns
        for name in names if is_open else ():
            if name not in replaced and any_case(change.column) in stems(any_case(name)):
                raise unfit(
                    change,
                    f"the column {name!r} may be a copy of it, as a join makes it, and would keep the real values."
                    " Drop or rename that column, or name it in the rule",
                )
        is_needed = is_open and not named(permitted.copied, change.column)
        if (is_needed or change.code in CONDITIONS) and not named(names, change.column):
            said = f"the permit asks for {change.code} of {change.column!r}, and the table has no such column"
            if change.code in CONDITIONS:
                said += ": add it. Comity filters by it before a rule drops it"
            raise unwritable("obligation_column_missing", said, column=change.column)
    return [
        each
        for each in changes_of_columns(names, permitted)
        if each.code in CONDITIONS or each.column in needed
    ]
