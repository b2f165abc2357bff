"""Restricts a dbt model's query to its permit, or rejects the model, so that withheld data is never built.

`steps/engines/restricting.py` generates the SQL. This module determines which models, seeds, and adapters dbt can build
from that SQL.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.steps.dbt.constraints import require_constraints_met
from comity.steps.enforcement.column_names import find_allowed_columns, find_replaced_columns
from comity.steps.enforcement.export_checks import validate_export_columns
from comity.steps.enforcement.obligations import (
    NOT_ENFORCEABLE,
    has_person_count_obligation,
    has_value_obligations,
    needs_restricting_engine,
    parse_count_obligations,
)
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.restricting import list_withheld_columns, restrict_query
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.internals import DbtModel


@dataclass(slots=True)
class ModelWithholding:
    """The columns and the number of rows that a permit withheld from a dbt model."""

    columns: set[str] = field(default_factory=set[str])
    rows: int = 0


def restrict_model_query(model: DbtModel, permitted: PermittedOutput) -> ModelWithholding:
    """Rewrite a model's query to return only permitted columns, rows, and values, and return what was withheld.

    Raises:
        `UnwritableError`: if the model can't be restricted, or the permit allows none of its data.
    """
    if model.kind in ("seed", "python"):
        _require_unrestricted_model(model, permitted)
        return ModelWithholding()
    require_full_rebuild(model, permitted)
    model.run_pre_hooks()
    engine = model.engine
    types = engine.get_column_types(model.subquery)
    try:
        parse_count_obligations(permitted.obligations)
    except UnwritableError as exc:
        raise build_unwritable_error(NOT_ENFORCEABLE, str(exc)) from exc
    withheld = set(list_withheld_columns(engine, types, permitted))
    if not withheld and not permitted.obligations:
        return ModelWithholding()
    if not engine.can_restrict:
        raise _build_unsupported_adapter_error(model, f"does not allow column {min(withheld)!r}")
    if keys := sorted(name for name in withheld if engine.fold_case(name) in model.key_columns):
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"The permit withholds column {keys[0]!r}, which dbt uses to match existing rows.",
        )
    if needed := model.find_self_referenced_column(sorted(withheld)):
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            f"The permit withholds column {needed!r}, which the model's query reads from its own table.",
        )
    required = model.get_required_columns(types)
    placeholders = [name for name in withheld if engine.fold_case(name) in required]
    try:
        with engine.translate_errors("The model's query failed", hide_values=bool(permitted.obligations)):
            build_query = (
                _build_temp_table_query if needs_python_functions(permitted) else _build_view_safe_query
            )
            model.sql, removed = build_query(model, permitted, placeholders)
            require_constraints_met(model, list(types), withheld, find_replaced_columns(types, permitted))
    except EngineUnavailableError:
        raise
    except EngineFailedError as exc:
        raise build_unwritable_error(NOT_ENFORCEABLE, str(exc)) from None
    return ModelWithholding(withheld, removed)


def needs_python_functions(permitted: PermittedOutput) -> bool:
    """Check whether applying a permit requires Python functions, which a database view can't contain.

    Python functions are needed to replace values (for example, by masking), to filter rows by value, and to count
    distinct people.
    """
    return has_value_obligations(permitted) or has_person_count_obligation(permitted)


def _build_view_safe_query(
    model: DbtModel, permitted: PermittedOutput, placeholders: Collection[str]
) -> tuple[str, int]:
    """Return a restricted query that can be stored in a view, and the number of rows that it removes."""
    restricted_query = restrict_query(model.engine, model.subquery, permitted, for_view=True)
    if model.has_contract or model.dialect != "duckdb":
        # Don't cast enum columns to text. A contract fixes its own types. In PostgreSQL, an enum is defined outside the
        # table, and an enum column doesn't accept text.
        restricted_query = replace(restricted_query, casts={})
    # Count the rows now, because a query that reads its own table returns different rows once the model is built.
    return restricted_query.build_select(placeholders), restricted_query.count_removed_rows(
        restricted_query.rows
    )


def _build_temp_table_query(
    model: DbtModel, permitted: PermittedOutput, placeholders: Collection[str]
) -> tuple[str, int]:
    """Write a model's restricted rows to a temporary table, and return a query on it and the number of removed rows.

    Using a temporary table means that dbt's statements and hooks never see a key or an original value.
    """
    engine, exists = model.engine, getattr(model.get_relation(), "type", "") == "table"
    try:
        restricted_query = restrict_query(
            engine, model.subquery, permitted, replaces=model.name if exists else ""
        )
        table = engine.create_temp_table(restricted_query.build_select(placeholders))
        engine.temporaries.remove(table)
    finally:
        # After an error, the database may reject every statement. The rollback then drops the tables instead.
        with suppress(Exception):
            engine.drop_temporaries()
        if isinstance(engine, DuckDBEngine):
            engine.unregister_udfs()
    engine.temporaries.append(table)
    return f"select * from {table}", restricted_query.count_removed_rows(table)


def require_adapter_support(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if the permit can't be enforced with the model's dbt adapter."""
    if model.has_direct_driver:
        return
    if needs_python_functions(permitted):
        raise _build_unsupported_adapter_error(model, f"requires {_format_value_obligation_codes(permitted)}")
    if not model.engine.can_restrict and needs_restricting_engine(permitted):
        raise _build_unsupported_adapter_error(model, "withholds some of the model's data")


def _build_unsupported_adapter_error(model: DbtModel, what: str) -> UnwritableError:
    fix = (
        "Use dbt-duckdb or dbt-postgres. For Spark and Snowflake, use a Python asset that returns a"
        " comity.Query."
    )
    text = f"The permit {what}, but Comity cannot enforce that with the dbt {model.dialect} adapter"
    return build_unwritable_error(NOT_ENFORCEABLE, f"{text}. {fix}")


def _format_value_obligation_codes(permitted: PermittedOutput) -> str:
    codes = sorted({obligation.code for obligation in permitted.obligations}.intersection(VALUE_OBLIGATIONS))
    if has_person_count_obligation(permitted):
        codes.append("min_group_rows with `distinct`")
    return ", ".join(codes)


def require_full_rebuild(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a permit can only be enforced by a full rebuild, and dbt won't do one.

    A full rebuild is required if the permit replaces values, filters rows by value, or counts distinct people, because
    there is no way to tell whether older rows comply. With such a permit, the model's query must also not read its own
    table or use a `sql_header`.
    """
    if not needs_python_functions(permitted):
        return
    if model.materialized not in ("table", "incremental"):
        fix = f"This model is materialized as {model.materialized}. Set materialized='table'."
    elif model.will_add_to_existing_table():
        fix = (
            "dbt would add to the existing rows instead. Run dbt with --full-refresh, or set"
            " materialized='table'."
        )
    elif model.reads_itself:
        fix = "The model's query reads existing rows from its own table. Remove {{ this }} from the query."
    elif model.has_header:
        fix = "The model's query would run before its sql_header. Move the header into a pre_hook."
    else:
        return
    existing_table_note = (
        " Until then, the existing table or view remains unchanged."
        if model.get_relation() is not None
        else ""
    )
    text = (
        f"The permit requires {_format_value_obligation_codes(permitted)},"
        f" so the table must be fully rebuilt. {fix}{existing_table_note}"
    )
    raise build_unwritable_error(NOT_ENFORCEABLE, text)


def _require_unrestricted_model(model: DbtModel, permitted: PermittedOutput) -> None:
    """Reject a seed or Python model unless its columns are known and all allowed, and its permit has no obligations."""
    names = model.list_static_columns()
    validate_export_columns(names, permitted)
    may_be_unrestricted = names and not permitted.obligations
    if may_be_unrestricted and len(find_allowed_columns(names, permitted, model.engine.fold_case)) == len(
        names
    ):
        return
    what = "a seed" if model.kind == "seed" else "a Python model"
    hint = "" if names else " Declare its columns in the dbt project."
    text = (
        f"The permit withholds some of the data, but Comity cannot restrict {what} before it is built.{hint}"
    )
    raise build_unwritable_error(NOT_ENFORCEABLE, text)
