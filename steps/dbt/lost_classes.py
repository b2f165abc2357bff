"""Finds the columns of a model that would lose a class, from its compiled SQL and the real columns of its tables.

The permit rests on a forecast of the sources, which cannot know what a macro, a loop or a `*` stands for.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.node.client.sql.columns import ALL_COLUMNS
from comity.node.client.sql.sources import sql_sources
from comity.protocol.column_classes import KEY_BYTES, column_key, keys_of_name
from comity.protocol.spelling import column_spelled
from comity.steps.dbt.narrowing import require_anew
from comity.steps.tables.formats import unwritable

if TYPE_CHECKING:
    from comity.steps.dbt.internals import Model


def without_lost_classes(model: Model, permitted: PermittedOutput) -> PermittedOutput:
    """The plan of a model, which also withholds the columns that turn out to be made from a withheld class.

    Raises:
        UnwritableError: a column is made from a class that is not withheld, and its record would not say so.
    """
    if not any(each.read for each in permitted.classed) or model.kind in ("seed", "python"):
        return permitted
    # This refusal comes before the hooks of the model.
    require_anew(model, permitted)
    withheld = _keys(permitted.withheld_keys)
    classes = [(each.column_class, _keys(each.read), _keys(each.made)) for each in permitted.classed]
    more: set[str] = set()
    for name, sources in _sources(model):
        key, keys = _key(name), _all_keys(name)
        for given, read, made in () if keys & withheld else classes:
            classed = sorted(each for each in sources if each == ALL_COLUMNS or _all_keys(each) & read)
            if not classed or keys & made:
                continue
            if made <= withheld:
                more.add(key)
                break
            source = "a column" if classed[0] == ALL_COLUMNS else f"the column {classed[0]!r}"
            raise unwritable(
                "columns_undeclared",
                f"its column {name!r} may be made from {source} of the class {given}. This could not be seen before"
                " the run, so the record would lose the class. Name the column and its sources in the SQL, or give it"
                f" the class in its meta: {{comity: {{data_class: {given}}}}}",
            )
    return replace(permitted, withheld_keys="".join(sorted(withheld | more)))


def require_classed_history(model: Model, permitted: PermittedOutput, lacking: Collection[str]) -> None:
    """Check that older rows have no unclassed values in a column that is now withheld before it reaches the model.

    A column keeps the classes of the version before. But the table may be older than its records.

    Args:
        lacking: the columns that this run has withheld from the models that this model is made from.

    Raises:
        UnwritableError: they have.
    """
    if not lacking or permitted.columns or not model.adds_to_table():
        return
    unclassed = set(map(_key, lacking)).difference(*(_keys(each.made) for each in permitted.classed))
    for name in (each for each in model.engine.columns(model.name) if _key(each) in unclassed):
        if _has_values(model, model.name, name) and not _is_filled(model, name):
            raise unwritable(
                "columns_undeclared",
                f"its older rows have values in {name!r}, which a permit now withholds from its inputs. No record"
                " gives them a class. Run dbt with --full-refresh, or give the column its class in its meta:"
                " {comity: {data_class: CLASS}}",
            )


def _is_filled(model: Model, name: str) -> bool:
    """Whether today's query has values for a column, as from another input."""
    if model.kind == "python" or model.has_header:
        return False
    model.run_pre_hooks()
    return name in model.engine.columns(model.rows) and _has_values(model, model.rows, name)


def _has_values(model: Model, rows: str, name: str) -> bool:
    return model.engine.numbers(rows, [f"count({model.engine.quote(name)})"])[0] > 0


def _sources(model: Model) -> Iterable[tuple[str, Collection[str]]]:
    """The sources of each column of a model.

    Raises:
        UnwritableError: they cannot be known before the model is built.
    """
    if model.has_header:
        # The query may need its header, which dbt runs only together with it. So the database cannot be asked.
        found = sql_sources(model.sql, model.dialect)
        if not found.complete:
            cure = "Move its sql_header into a pre_hook"
            raise unwritable(
                "columns_undeclared",
                f"the sources of its columns cannot be read, and may have a class. {cure}",
            )
        return found.columns
    model.run_pre_hooks()

    @cache
    def columns_of(_: tuple[str, ...], table: str) -> list[str]:
        return list(model.engine.columns(table))

    return sql_sources(model.sql, model.dialect, columns_of, list(model.engine.columns(model.rows))).columns


def _key(name: str) -> str:
    return column_key(column_spelled(name)).hex()


def _all_keys(name: str) -> set[str]:
    return {key.hex() for key in keys_of_name(column_spelled(name))}


def _keys(joined: str) -> set[str]:
    return {joined[at : at + 2 * KEY_BYTES] for at in range(0, len(joined), 2 * KEY_BYTES)}
