"""Narrows a dbt model's query to its permit, or refuses the model, seed or adapter. Nothing withheld is ever built.

`engines/restricting.py` writes the SQL. This module knows which models dbt can build from it.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.steps.dbt.constraints import require_constraints_met
from comity.steps.enforcement.column_names import allowed_names, replaced_names
from comity.steps.enforcement.export_checks import require_decided
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    changes_values,
    count_obligations,
    counts_persons,
    needs_adapter,
)
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.restricting import restrict_query, withheld_columns
from comity.steps.tables.formats import UnwritableError, unwritable

if TYPE_CHECKING:
    from comity.steps.dbt.internals import DbtModel


@dataclass(slots=True)
class ModelWithholding:
    """The columns and the number of rows that a permit kept from a model."""

    columns: set[str] = field(default_factory=set[str])
    rows: int = 0


def narrow(model: DbtModel, permitted: PermittedOutput) -> ModelWithholding:
    """Change the query of a model so that it has only permitted columns, rows and values.

    Raises:
        UnwritableError: the model cannot be narrowed, or nothing of it is permitted.
    """
    if model.kind in ("seed", "python"):
        _require_whole(model, permitted)
        return ModelWithholding()
    require_anew(model, permitted)
    model.run_pre_hooks()
    engine = model.engine
    types = engine.columns(model.rows)
    try:
        count_obligations(permitted.obligations)
    except UnwritableError as exc:
        raise unwritable(NOT_ENFORCEABLE, str(exc)) from exc
    withheld = set(withheld_columns(engine, types, permitted))
    if not withheld and not permitted.obligations:
        return ModelWithholding()
    if not engine.can_restrict:
        raise _unsupported(model, f"does not allow column {min(withheld)!r}")
    if keys := sorted(name for name in withheld if engine.folded(name) in model.keys):
        raise unwritable(
            NOT_ENFORCEABLE,
            f"The permit withholds column {keys[0]!r}, which dbt uses to match existing rows.",
        )
    if needed := model.needed_of_own(sorted(withheld)):
        raise unwritable(
            NOT_ENFORCEABLE,
            f"The permit withholds column {needed!r}, which the model's query reads from its own table.",
        )
    kept = model.columns_kept(types)
    shape = [name for name in withheld if engine.folded(name) in kept]
    try:
        with engine.shielded("The model's query failed", hides=bool(permitted.obligations)):
            permitted_query = _query_from_table if is_computed(permitted) else _query_for_view
            model.sql, removed = permitted_query(model, permitted, shape)
            require_constraints_met(model, list(types), withheld, replaced_names(types, permitted))
    except EngineUnavailableError:
        raise
    except EngineFailedError as exc:
        raise unwritable(NOT_ENFORCEABLE, str(exc)) from None
    return ModelWithholding(withheld, removed)


def is_computed(permitted: PermittedOutput) -> bool:
    """Whether a permit needs functions of Python, which no view can keep: for values, or for the ids of persons."""
    return changes_values(permitted) or counts_persons(permitted)


def _query_for_view(model: DbtModel, permitted: PermittedOutput, shape: Collection[str]) -> tuple[str, int]:
    """A permitted query that a view can keep, and the number of rows that it leaves out."""
    part = restrict_query(model.engine, model.rows, permitted, lasts=True)
    if model.has_contract or model.dialect != "duckdb":
        # A contract keeps its own types. In PostgreSQL an enum is no part of a table, and takes no text.
        part = replace(part, casts={})
    # A query that depends on its own table gives other rows once the model is built. So the rows are counted now.
    return part.select(shape), part.rows_removed(part.rows)


def _query_from_table(model: DbtModel, permitted: PermittedOutput, shape: Collection[str]) -> tuple[str, int]:
    """As `_query_for_view`, from a temporary table. So dbt's statements and hooks meet no key and no original value."""
    engine, exists = model.engine, getattr(model.relation(), "type", "") == "table"
    try:
        part = restrict_query(engine, model.rows, permitted, replaces=model.name if exists else "")
        table = engine.temporary(part.select(shape))
        engine.temporaries.remove(table)
    finally:
        # After an error, the engine may take no statement. The rollback then drops the tables.
        with suppress(Exception):
            engine.drop_temporaries()
        if isinstance(engine, DuckDBEngine):
            engine.drop_functions()
    engine.temporaries.append(table)
    return f"select * from {table}", part.rows_removed(table)


def require_supported(model: DbtModel, permitted: PermittedOutput) -> None:
    """Check that a permit can be applied with the adapter of a model. Raises: UnwritableError: it cannot."""
    if model.has_driver:
        return
    if is_computed(permitted):
        raise _unsupported(model, f"requires {_value_codes(permitted)}")
    if not model.engine.can_restrict and needs_adapter(permitted):
        raise _unsupported(model, "withholds some of the model's data")


def _unsupported(model: DbtModel, what: str) -> UnwritableError:
    cure = (
        "Use dbt-duckdb or dbt-postgres. For Spark and Snowflake, use a Python asset that returns a"
        " comity.Query."
    )
    text = f"The permit {what}, but Comity cannot enforce that with the dbt {model.dialect} adapter"
    return unwritable(NOT_ENFORCEABLE, f"{text}. {cure}")


def _value_codes(permitted: PermittedOutput) -> str:
    codes = sorted({term.code for term in permitted.obligations}.intersection(VALUE_OBLIGATIONS))
    if counts_persons(permitted):
        codes.append("min_group_rows with `distinct`")
    return ", ".join(codes)


def require_anew(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the permit changes values or counts persons, unless dbt builds the table anew.

    Nobody can tell whether older rows meet today's permit. The query may use neither its own table nor a `sql_header`.
    """
    if not is_computed(permitted):
        return
    if model.materialized not in ("table", "incremental"):
        cure = f"This model is materialized as {model.materialized}. Set materialized='table'."
    elif model.adds_to_table():
        cure = (
            "dbt would add to the existing rows instead. Run dbt with --full-refresh, or set"
            " materialized='table'."
        )
    elif model.reads_itself:
        cure = "The model's query reads existing rows from its own table. Remove {{ this }} from the query."
    elif model.has_header:
        cure = "The model's query would run before its sql_header. Move the header into a pre_hook."
    else:
        return
    older = (
        " Until then, the existing table or view remains unchanged." if model.relation() is not None else ""
    )
    text = f"The permit requires {_value_codes(permitted)}, so the table must be fully rebuilt. {cure}{older}"
    raise unwritable(NOT_ENFORCEABLE, text)


def _require_whole(model: DbtModel, permitted: PermittedOutput) -> None:
    """Refuse a seed or Python model, unless its columns are known and all allowed, and the permit has no obligation."""
    names = model.columns_before()
    require_decided(names, permitted)
    may_be_whole = names and not permitted.obligations
    if may_be_whole and len(allowed_names(names, permitted, model.engine.folded)) == len(names):
        return
    what = "a seed" if model.kind == "seed" else "a Python model"
    hint = "" if names else " Declare its columns in the dbt project."
    text = (
        f"The permit withholds some of the data, but Comity cannot restrict {what} before it is built.{hint}"
    )
    raise unwritable(NOT_ENFORCEABLE, text)
