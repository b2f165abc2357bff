"""The query of a model, narrowed to what its permit allows. Nothing that is withheld is ever built.

The obligations mean the same as in `tables/restriction.py`, which removes rows from tables in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from comity.dagster_bridge.dbt.plan import ModelPlan
from comity.dagster_bridge.tables.formats import UnwritableError
from comity.node.client import TermForm
from comity.protocol.column_classes import names_without
from comity.protocol.spelling import column_spelled
from comity.protocol.values import VALUE_OBLIGATIONS

if TYPE_CHECKING:
    from comity.dagster_bridge.dbt.internals import Model
    from comity.dagster_bridge.tables.restriction import Obliged

PASSES: Final = 8
"""Removing a group of one column can make a group of another column too small. So several columns need several passes.
Groups that are too small after the last pass are found when the built relation is checked."""

_WITH_NAN: Final = frozenset({"FLOAT", "DOUBLE", "NUMBER", "700", "701", "1700"})
"""The codes of types that have a NaN: those of DuckDB, and of PostgreSQL (float4, float8, numeric)."""


@dataclass(slots=True)
class Withheld:
    """The columns and the number of rows that a permit kept from a model."""

    columns: set[str] = field(default_factory=set[str])
    rows: int = 0


def narrow(model: Model, permitted: ModelPlan) -> Withheld:
    """Change the query of a model so that it has only permitted columns and rows.

    Raises:
        UnwritableError: the model cannot be narrowed, or nothing of it is permitted.
    """
    if model.kind in ("seed", "python"):
        known_obligations(permitted)
        _require_whole(model, permitted)
        return Withheld()
    model.run_pre_hooks()
    types = model.columns(model.sql)
    names = list(types)
    obligations = known_obligations(permitted, names, model.folded)
    allowed = permitted_names(names, permitted, model.folded)
    withheld = set(names) - set(allowed)
    if not withheld and not obligations:
        return Withheld()
    if not allowed:
        raise _refused("columns_none_permitted", permitted, "its permit allows none of its columns")
    if keys := sorted(name for name in withheld if model.folded(name) in model.keys):
        raise _refused(
            "restriction_not_enforceable",
            permitted,
            f"its permit withholds the column {keys[0]!r}, by which dbt finds its rows again",
        )
    if needed := model.needed_of_own(sorted(withheld)):
        raise _refused(
            "restriction_not_enforceable",
            permitted,
            f"its permit withholds the column {needed!r}, which its query reads from its own table",
        )
    rows = f"({model.sql}\n)"
    removed = 0
    if obligations:
        rows = f"({within_obligations(rows, types, obligations, model.quote)})"
        # A query that depends on its own table gives other rows once the model is built. So the rows are counted now.
        before, after = model.count_rows(f"({model.sql}\n)", rows)
        removed = before - after
    kept = model.columns_kept(names)
    columns = [
        _column(model.quote(name), empty=name in withheld)
        for name in names
        if model.folded(name) in kept or name in allowed
    ]
    model.sql = f"select {', '.join(columns)} from {rows} as comity_permitted"
    return Withheld(withheld, removed)


def _column(quoted: str, *, empty: bool) -> str:
    # A missing value of the same type. The database never computes the column.
    return f"case when false then {quoted} end as {quoted}" if empty else quoted


def permitted_names(
    names: Iterable[str], permitted: ModelPlan, folded: Callable[[str], str]
) -> dict[str, str]:
    """The names that the permit allows, each with its form in the permit. An empty list of columns does not limit them.

    Args:
        folded: the form in which the database compares names.
    """
    if permitted.withheld_keys:
        return {name: name for name in names_without(names, bytes.fromhex(permitted.withheld_keys))}
    allowed = {folded(column_spelled(name)): name for name in permitted.columns}
    found = {name: folded(column_spelled(name)) for name in names}
    return {name: allowed.get(form, name) for name, form in found.items() if not allowed or form in allowed}


def known_obligations(
    permitted: ModelPlan, names: Iterable[str] = (), folded: Callable[[str], str] = str
) -> list[Obliged]:
    """The obligations of a permit, which name columns as the given names do.

    Raises:
        UnwritableError: one is unknown or invalid.
    """
    if not permitted.obligations:
        return []
    from comity.dagster_bridge.tables.restriction import all_obliged

    if any(term.code in VALUE_OBLIGATIONS for term in permitted.obligations):
        raise _refused("restriction_not_enforceable", permitted, "dbt cannot replace values")
    try:
        found = all_obliged(permitted.obligations)
    except UnwritableError as exc:
        raise _refused("restriction_not_enforceable", permitted, str(exc)) from exc
    known = {folded(name): name for name in names}
    return [replace(each, column=known.get(folded(each.column), each.column)) for each in found]


def within_obligations(
    rows: str, types: dict[str, str], obligations: Sequence[Obliged], quote: Callable[[str], str]
) -> str:
    """A query for the rows that meet the obligations.

    Args:
        rows: a table, or a query in parentheses.
        types: the columns of these rows, with their types.

    Raises:
        UnwritableError: the rows lack a column.
    """
    from comity.dagster_bridge.tables.restriction import MIN_COUNT, require_columns

    require_columns(types, obligations)
    names = ", ".join(map(quote, types))
    # A missing number is no proof that it is enough. Databases take NaN for the largest number.
    lows = [
        f"cast({quote(each.column)} as double precision) between {each.least}"
        " and cast('infinity' as double precision)"
        for each in obligations
        if each.code == MIN_COUNT
    ]
    found = f"select {names} from {rows} as comity_rows where {' and '.join(lows) or 'true'}"
    groups = [each for each in obligations if each.code != MIN_COUNT]
    for _ in range(PASSES if len(groups) > 1 else len(groups)):
        counts = ", ".join(
            f"count(*) over (partition by {quote(each.column)}) as comity_{number}"
            for number, each in enumerate(groups)
        )
        large = " and ".join(
            f"comity_{number} >= {each.least} and {_in_a_group(quote(each.column), types[each.column])}"
            for number, each in enumerate(groups)
        )
        found = f"select {names} from (select *, {counts} from ({found}) as comity_rows) as comity_groups where {large}"
    return found


def _in_a_group(quoted: str, kind: str) -> str:
    """A row without a value is in no group. NaN counts as a missing value."""
    known = f"{quoted} is not null"
    return f"{known} and lower(cast({quoted} as varchar)) <> 'nan'" if kind in _WITH_NAN else known


def _require_whole(model: Model, permitted: ModelPlan) -> None:
    """Check that a permit withholds nothing of a model without a query.

    Raises:
        UnwritableError: it does, or this cannot be known before the model is built.
    """
    names = model.columns_before()
    if (
        permitted.obligations
        or not names
        or len(permitted_names(names, permitted, model.folded)) < len(names)
    ):
        what = "A seed" if model.kind == "seed" else "A Python model"
        hint = "" if names else ". Declare its columns in the project"
        raise _refused(
            "restriction_not_enforceable",
            permitted,
            f"its permit withholds a part of it. {what} cannot be narrowed before it is built{hint}",
        )


def _refused(code: str, permitted: ModelPlan, message: str) -> UnwritableError:
    return UnwritableError(
        TermForm(code, {"asset": permitted.asset}, message=f"{permitted.asset}: {message}")
    )
