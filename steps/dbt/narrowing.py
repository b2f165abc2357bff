"""The query of a model, narrowed to what its permit allows. Nothing that is withheld is ever built.

The obligations mean the same as in `permits/restriction.py`, which removes rows from tables in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from comity.node.client import PermittedOutput
from comity.protocol.value_obligations import VALUE_OBLIGATIONS
from comity.steps.permits.names import allowed_names, changes_for, groups_for, require_columns
from comity.steps.permits.obligations import (
    MIN_COUNT,
    NOT_ENFORCEABLE,
    PASSES_MAX,
    Obliged,
    changes_values,
    endless,
)
from comity.steps.tables.formats import UnwritableError, unwritable

if TYPE_CHECKING:
    from comity.steps.dbt.internals import Model

PASSES: Final = 8
"""Passes over the groups of several columns that a query gets at a time. The rows of a view may need more tomorrow."""

_WITH_NAN: Final = frozenset({"FLOAT", "DOUBLE", "NUMBER", "700", "701", "1700"})
"""The codes of types that have a NaN: those of DuckDB, and of PostgreSQL (float4, float8, numeric)."""


@dataclass(slots=True)
class Withheld:
    """The columns and the number of rows that a permit kept from a model."""

    columns: set[str] = field(default_factory=set[str])
    rows: int = 0
    table: str = ""
    """The temporary table from which the model is built, if the permit has obligations about values."""


def narrow(model: Model, permitted: PermittedOutput) -> Withheld:
    """Change the query of a model so that it has only permitted columns, rows and values.

    Raises:
        UnwritableError: the model cannot be narrowed, or nothing of it is permitted.
    """
    if model.kind in ("seed", "python"):
        _require_whole(model, permitted)
        return Withheld()
    require_anew(model, permitted)
    model.run_pre_hooks()
    types = model.columns(model.sql)
    names = list(types)
    try:
        obligations = groups_for(names, permitted, model.folded)
    except UnwritableError as exc:
        raise unwritable(NOT_ENFORCEABLE, str(exc)) from exc
    allowed = allowed_names(names, permitted, model.folded)
    withheld = set(names) - set(allowed)
    if not withheld and not permitted.obligations:
        return Withheld()
    if not allowed:
        raise unwritable("columns_none_permitted", "its permit allows none of its columns")
    if keys := sorted(name for name in withheld if model.folded(name) in model.keys):
        raise unwritable(
            NOT_ENFORCEABLE, f"its permit withholds the column {keys[0]!r}, by which dbt finds its rows again"
        )
    if needed := model.needed_of_own(sorted(withheld)):
        raise unwritable(
            NOT_ENFORCEABLE,
            f"its permit withholds the column {needed!r}, which its query reads from its own table",
        )
    rows = f"({model.sql}\n)"
    table, removed = "", 0
    if changes_values(permitted):
        counted_by = (each.column for each in obligations)
        table, removed = _changed(model, permitted, names, {*allowed, *counted_by})
        rows, types = table, model.columns(f"select * from {table}")
    if obligations:
        whole, rows = rows, without_small_groups(model, rows, types, obligations)
        # A query that depends on its own table gives other rows once the model is built. So the rows are counted now.
        before, after = model.count_rows(whole, rows)
        removed += before - after
    kept = model.columns_kept(names)
    built = [name for name in names if model.folded(name) in kept or name in allowed]
    kinds = _without_enums(model, rows, [name for name in built if obligations or name in withheld])
    columns = [_column(model.quote(name), kinds.get(name, ""), empty=name in withheld) for name in built]
    model.sql = f"select {', '.join(columns)} from {rows} as comity_permitted"
    return Withheld(withheld, removed, table)


def require_anew(model: Model, permitted: PermittedOutput) -> None:
    """Check that dbt builds a whole table from the query alone, if the permit has obligations about values.

    Nobody can tell whether older rows meet today's permit.

    Raises:
        UnwritableError: it does not.
    """
    if not changes_values(permitted):
        return
    if model.materialized not in ("table", "incremental"):
        cure = f"This model is materialized as {model.materialized}. Set materialized='table'"
    elif model.adds_to_table():
        cure = "dbt would add to the older rows. Run it with --full-refresh, or set materialized='table'"
    elif model.reads_itself:
        cure = "Its query reads the older rows of its own table. Remove {{ this }} from the query"
    elif model.has_header:
        cure = "Its query would run before its sql_header. Move the header into a pre_hook"
    else:
        return
    codes = ", ".join(sorted({term.code for term in permitted.obligations}.intersection(VALUE_OBLIGATIONS)))
    older = ". Until then, the older table or view stays as it is" if model.relation() is not None else ""
    said = f"its permit asks for {codes}, which needs a table that is built anew. {cure}{older}"
    raise unwritable(NOT_ENFORCEABLE, said)


def _changed(model: Model, permitted: PermittedOutput, names: list[str], needed: set[str]) -> tuple[str, int]:
    """A temporary table with the changed rows of a model, and the number of rows that conditions have left out."""
    from comity.steps.dbt.changed_rows import Changer

    values = permitted.values and permitted.values.of(permitted.asset)
    changer = Changer(model.driver_connection.cursor(), model.quote, values)
    table, before = changer.changed(model.sql, names, changes_for(names, permitted, needed), needed)
    return table, before - model.count_rows(table)[0]


def _without_enums(model: Model, rows: str, names: list[str]) -> dict[str, str]:
    """Other types for those of some columns whose type would list withheld values. A contract keeps its own types.

    In PostgreSQL an enum is no part of a table, and an older table takes no text for it.
    """
    if not names or model.dialect != "duckdb" or model.has_contract:
        return {}
    from comity.steps.dbt.changed_rows import without_labels

    kinds = without_labels(model.driver_connection.cursor(), rows)
    return {name: kinds[name] for name in names if name in kinds}


def _column(quoted: str, kind: str, *, empty: bool) -> str:
    value = f"cast({quoted} as {kind})" if kind else quoted
    if empty:
        # A missing value of the same type. The database never computes the column.
        return f"case when false then {value} end as {quoted}"
    return f"{value} as {quoted}" if kind else quoted


def without_small_groups(
    model: Model, rows: str, types: dict[str, str], obligations: Sequence[Obliged]
) -> str:
    """As `within_obligations`, in parentheses, and with as many passes as today's rows need."""
    kept = f"({within_obligations(rows, types, obligations, model.quote)})"
    if sum(each.code != MIN_COUNT for each in obligations) <= 1:
        return kept
    again = within_obligations("comity_kept", types, obligations, model.quote)
    lost = f"(select count(*) from comity_kept) - (select count(*) from ({again}) as comity_again)"
    for _ in range(PASSES_MAX // PASSES):
        if not model.numbers(f"with comity_kept as materialized {kept} select {lost}")[0]:
            return kept
        kept = f"({within_obligations(kept, types, obligations, model.quote)})"
    raise endless()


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
    for each in groups * (PASSES if len(groups) > 1 else 1):
        column = quote(each.column)
        counted = (
            f"select *, count(*) over (partition by {column}) as comity_count from ({found}) as comity_rows"
        )
        large = f"comity_count >= {each.least} and {_in_a_group(column, types[each.column])}"
        found = f"select {names} from ({counted}) as comity_groups where {large}"
    return found


def _in_a_group(quoted: str, kind: str) -> str:
    """A row without a value is in no group. NaN counts as a missing value."""
    known = f"{quoted} is not null"
    return f"{known} and lower(cast({quoted} as varchar)) <> 'nan'" if kind in _WITH_NAN else known


def _require_whole(model: Model, permitted: PermittedOutput) -> None:
    """Check that a permit withholds nothing of a model without a query.

    Raises:
        UnwritableError: it does, or this cannot be known before the model is built.
    """
    names = model.columns_before()
    if permitted.obligations or not names or len(allowed_names(names, permitted, model.folded)) < len(names):
        what = "A seed" if model.kind == "seed" else "A Python model"
        hint = "" if names else ". Declare its columns in the project"
        raise unwritable(
            NOT_ENFORCEABLE,
            f"its permit withholds a part of it. {what} cannot be narrowed before it is built{hint}",
        )
