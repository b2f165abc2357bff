"""The query of a model, narrowed to what its permit allows. Nothing that is withheld is ever built.

The obligations mean the same as in `permits/restriction.py`, which removes rows from tables in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from comity.node.client import TermForm
from comity.node.client.value_forms import PermitValues
from comity.protocol.column_classes import names_without
from comity.protocol.spelling import column_spelled
from comity.protocol.values import CONDITIONS, VALUE_OBLIGATIONS, Change
from comity.steps.dbt.plan import ModelPlan
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.steps.dbt.internals import Model
    from comity.steps.permits.obligations import Obliged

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
    table: str = ""
    """The temporary table from which the model is built, if the permit has obligations about values."""


def narrow(model: Model, permitted: ModelPlan, values: PermitValues | None = None) -> Withheld:
    """Change the query of a model so that it has only permitted columns, rows and values.

    Raises:
        UnwritableError: the model cannot be narrowed, or nothing of it is permitted.
    """
    if model.kind in ("seed", "python"):
        known_obligations(permitted)
        _require_whole(model, permitted)
        return Withheld()
    require_anew(model, permitted)
    model.run_pre_hooks()
    types = model.columns(model.sql)
    names = list(types)
    obligations = known_obligations(permitted, names, model.folded)
    allowed = permitted_names(names, permitted, model.folded)
    withheld = set(names) - set(allowed)
    if not withheld and not permitted.obligations:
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
    table, removed = "", 0
    if _changes_values(permitted):
        counted_by = (each.column for each in obligations)
        table, removed = _changed(model, permitted, values, names, {*allowed, *counted_by})
        rows, types = table, model.columns(f"select * from {table}")
    if obligations:
        whole, rows = rows, f"({within_obligations(rows, types, obligations, model.quote)})"
        # A query that depends on its own table gives other rows once the model is built. So the rows are counted now.
        before, after = model.count_rows(whole, rows)
        removed += before - after
    kept = model.columns_kept(names)
    built = [name for name in names if model.folded(name) in kept or name in allowed]
    kinds = _without_enums(model, rows, [name for name in built if obligations or name in withheld])
    columns = [_column(model.quote(name), kinds.get(name, ""), empty=name in withheld) for name in built]
    model.sql = f"select {', '.join(columns)} from {rows} as comity_permitted"
    return Withheld(withheld, removed, table)


def _changes_values(permitted: ModelPlan) -> bool:
    return any(term.code in VALUE_OBLIGATIONS for term in permitted.obligations)


def require_anew(model: Model, permitted: ModelPlan) -> None:
    """Check that dbt builds a whole table from the query alone, if the permit has obligations about values.

    Nobody can tell whether older rows meet today's permit.

    Raises:
        UnwritableError: it does not.
    """
    if not _changes_values(permitted):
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
    raise _refused("restriction_not_enforceable", permitted, said)


def _changed(
    model: Model, permitted: ModelPlan, values: PermitValues | None, names: list[str], needed: set[str]
) -> tuple[str, int]:
    """A temporary table with the changed rows of a model, and the number of rows that conditions have left out."""
    from comity.steps.dbt.changed_rows import Changer
    from comity.steps.permits.obligations import changes_in
    from comity.steps.permits.replacing import for_table

    try:
        found = for_table(changes_in(permitted.obligations), names, is_listed=bool(permitted.columns))
        changes = [each for each in found if each.code in CONDITIONS or each.column in needed]
        changer = Changer(
            model.driver_connection.cursor(), model.quote, values and values.of(permitted.asset)
        )
        table, before = changer.changed(model.sql, names, changes, needed)
    except UnwritableError as exc:
        raise UnwritableError(replace(exc.cause, message=f"{permitted.asset}: {exc.cause.message}")) from None
    return table, before - model.count_rows(table)[0]


def require_changed(model: Model, permitted: ModelPlan, values: PermitValues | None) -> None:
    """Check the values of a built table. A condition can be checked only if its column has the original values.

    Raises:
        UnwritableError: the table has values or rows that the permit does not allow.
    """
    from comity.steps.dbt.changed_rows import Changer
    from comity.steps.permits.obligations import changes_in

    allowed = permitted_names(model.columns(f"select * from {model.name}"), permitted, model.folded)
    changes = [
        Change(each.code, name, each.how, each.amount)
        for each in changes_in(permitted.obligations)
        for name in allowed
        if name.casefold() == each.column.casefold()
    ]
    replacing = {each.column for each in changes if each.code not in CONDITIONS}
    checked = (each for each in changes if each.code not in CONDITIONS or each.column not in replacing)
    changer = Changer(model.driver_connection.cursor(), model.quote, values and values.of(permitted.asset))
    changer.require_changed(model.name, checked)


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
    # A missing value of the same type. The database never computes the column.
    return (
        f"case when false then {value} end as {quoted}"
        if empty
        else f"{value} as {quoted}"
        if kind
        else quoted
    )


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
    """The obligations of a permit about groups and counts, which name columns as the given names do.

    Raises:
        UnwritableError: one is unknown or invalid.
    """
    if not permitted.obligations:
        return []
    from comity.steps.permits.obligations import all_obliged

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
    from comity.steps.permits.obligations import MIN_COUNT
    from comity.steps.permits.restriction import require_columns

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
